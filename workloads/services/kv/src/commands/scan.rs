//! The commands that list keys, fields and members. A scan returns each one that exists from its
//! start to its end.

use super::{Call, is};
use crate::glob::Glob;
use crate::numbers;
use crate::reply::{Outcome, Reply, SYNTAX};
use crate::table::SHARDS;
use bytes::Bytes;
use std::ops::Range;

fn cursor(word: &[u8]) -> Outcome<usize> {
    std::str::from_utf8(word)
        .ok()
        .and_then(|text| text.parse().ok())
        .ok_or_else(|| Reply::error("ERR invalid cursor"))
}

/// A cursor of `SCAN` counts the shards of all partitions.
pub(crate) fn partition_of_cursor(word: &[u8], partitions: u16) -> u16 {
    cursor(word).map_or(0, |cursor| {
        (cursor / SHARDS).min(usize::from(partitions) - 1) as u16
    })
}

struct Options<'a> {
    pattern: Glob<'a>,
    count: usize,
    kind: Option<&'a [u8]>,
}

fn options(words: &[Bytes]) -> Outcome<Options<'_>> {
    let mut options = Options {
        pattern: Glob::ALL,
        count: 10,
        kind: None,
    };
    for pair in words.chunks(2) {
        match pair {
            [name, pattern] if is(name, "match") => options.pattern = Glob::new(pattern)?,
            [name, kind] if is(name, "type") => options.kind = Some(kind),
            [name, count] if is(name, "count") => {
                options.count = usize::try_from(numbers::whole(count)?)
                    .ok()
                    .filter(|count| *count > 0)
                    .ok_or(SYNTAX)?;
            }
            _ => return Err(SYNTAX),
        }
    }

    Ok(options)
}

fn page(next: usize, items: Vec<Reply>) -> Reply {
    Reply::Array(vec![Reply::text(next.to_string()), Reply::Array(items)])
}

pub(super) fn all_keys(call: &mut Call<'_>) -> Outcome {
    let mut pattern = Glob::new(&call.words[1])?;
    let names = (0..SHARDS)
        .flat_map(|shard| call.table().shard(shard, call.db))
        .map(|(name, _)| name);
    Ok(Reply::Array(Reply::values(
        pattern.select(names, |name| name)?,
    )))
}

pub(super) fn keys(call: &mut Call<'_>) -> Outcome {
    let mut next = cursor(&call.words[1])?;
    let mut options = options(&call.words[2..])?;
    let share = call.share();
    let mut seen = 0;
    let mut found = Vec::new();
    while next / SHARDS == usize::from(share.index) && seen < options.count {
        for (name, value) in call.table().shard(next % SHARDS, call.db) {
            seen += 1;
            if options.pattern.matches(name)?
                && options.kind.is_none_or(|kind| is(kind, value.kind()))
            {
                found.push(Reply::Bulk(name.clone()));
            }
        }
        next += 1;
    }

    Ok(page(
        if next < usize::from(share.count) * SHARDS {
            next
        } else {
            0
        },
        found,
    ))
}

/// The next places in a hash or a set. A removal moves the last element to an earlier place, so the
/// scan runs backwards.
fn places<'a>(call: &Call<'a>, length: usize) -> Outcome<(Range<usize>, Glob<'a>)> {
    let cursor = cursor(&call.words[2])?;
    let options = options(&call.words[3..])?;
    let end = if cursor == 0 {
        length
    } else {
        cursor.min(length)
    };
    if options.kind.is_some() {
        Err(SYNTAX)
    } else {
        Ok((end.saturating_sub(options.count)..end, options.pattern))
    }
}

pub(super) fn fields(call: &mut Call<'_>) -> Outcome {
    let Some(fields) = call.hash()? else {
        return Ok(page(0, Vec::new()));
    };
    let (places, mut pattern) = places(call, fields.len())?;
    let found = pattern
        .select(&fields[places.clone()], |(name, _)| name)?
        .into_iter();
    Ok(page(
        places.start,
        Reply::values(found.flat_map(|(name, value)| [name, value])),
    ))
}

pub(super) fn members(call: &mut Call<'_>) -> Outcome {
    let Some(members) = call.set()? else {
        return Ok(page(0, Vec::new()));
    };
    let (places, mut pattern) = places(call, members.len())?;
    Ok(page(
        places.start,
        Reply::values(pattern.select(&members[places.clone()], |member| member)?),
    ))
}
