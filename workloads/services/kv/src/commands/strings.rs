//! The commands for strings and counters.

use super::keys::{self, Form};
use super::{Call, is, wrong_arity};
use crate::numbers;
use crate::reply::{OK, Outcome, Reply, SYNTAX};
use crate::table::{Effect, Millis, Value};
use bytes::Bytes;

/// The size limit of a string that `APPEND` makes.
const BYTES_MAX: usize = 32 << 20;

impl Call<'_> {
    fn string(&self, word: usize) -> Outcome<Option<&Bytes>> {
        self.typed(word, |value| {
            if let Value::String(text) = value {
                Some(text)
            } else {
                None
            }
        })
    }

    /// Like [`Call::deadline`], and the number must be above zero.
    fn later_deadline(&self, form: Form, word: &[u8]) -> Outcome<Option<Millis>> {
        let number = Some(numbers::whole(word)?).filter(|number| *number > 0);
        self.deadline(form, number.ok_or_else(|| self.invalid_deadline())?)
    }

    /// Replaces the first key's value, and keeps its deadline.
    fn update(&mut self, text: impl Into<Bytes>) {
        self.apply(Effect::Set(self.key(1), text.into(), self.old_deadline()));
    }
}

pub(super) fn get(call: &mut Call<'_>) -> Outcome {
    call.string(1).map(Reply::value)
}

pub(super) fn get_many(call: &mut Call<'_>) -> Outcome {
    Ok(Reply::Array(
        (1..call.words.len())
            .map(|word| call.string(word).map_or(Reply::Nil, Reply::value))
            .collect(),
    ))
}

pub(super) fn length(call: &mut Call<'_>) -> Outcome {
    Ok(Reply::count(call.string(1)?.map_or(0, Bytes::len)))
}

pub(super) fn take(call: &mut Call<'_>) -> Outcome {
    let old = get(call)?;
    keys::remove(call).map(|_| old)
}

pub(super) fn swap(call: &mut Call<'_>) -> Outcome {
    let old = get(call)?;
    set_many(call).map(|_| old)
}

pub(super) fn get_and_expire(call: &mut Call<'_>) -> Outcome {
    match &call.words[2..] {
        [] => get(call),
        [option] if is(option, "persist") => {
            get(call).and_then(|old| keys::persist(call).map(|_| old))
        }
        [option, time] => {
            let form = Form::of(option).ok_or(SYNTAX)?;
            let old = get(call)?;
            if old != Reply::Nil {
                call.end_at(call.later_deadline(form, time)?);
            }
            Ok(old)
        }
        _ => Err(SYNTAX),
    }
}

pub(super) fn set(call: &mut Call<'_>) -> Outcome {
    let mut must_exist = None;
    let mut gets = false;
    let mut keeps = false;
    let mut time = None;
    let mut options = call.words[3..].iter();
    while let Some(option) = options.next() {
        match Form::of(option) {
            Some(form) if !keeps && time.is_none_or(|(other, _)| other == form) => {
                time = Some((form, options.next().ok_or(SYNTAX)?));
            }
            None if is(option, "nx") && must_exist != Some(true) => must_exist = Some(false),
            None if is(option, "xx") && must_exist != Some(false) => must_exist = Some(true),
            None if is(option, "get") => gets = true,
            None if is(option, "keepttl") && time.is_none() => keeps = true,
            _ => return Err(SYNTAX),
        }
    }

    let deadline = time
        .map(|(form, word)| call.later_deadline(form, word))
        .transpose()?;
    let old = gets.then(|| get(call)).transpose()?;
    if must_exist.is_some_and(|must| must != call.exists(1)) {
        return Ok(old.unwrap_or(Reply::Nil));
    }

    match deadline {
        Some(None) => call.end_at(None),
        _ if keeps => call.update(call.words[2].clone()),
        _ => call.apply(Effect::Set(
            call.key(1),
            call.words[2].clone(),
            deadline.flatten(),
        )),
    }

    Ok(old.unwrap_or(OK))
}

pub(super) fn set_expiring(call: &mut Call<'_>, form: Form) -> Outcome {
    call.apply(Effect::Set(
        call.key(1),
        call.words[3].clone(),
        call.later_deadline(form, &call.words[2])?,
    ));
    Ok(OK)
}

/// The places of the keys among pairs of keys and values.
fn pairs(call: &Call<'_>) -> Outcome<impl Iterator<Item = usize> + use<>> {
    if call.words.len() % 2 == 1 {
        Ok((1..call.words.len()).step_by(2))
    } else {
        Err(wrong_arity(call.name))
    }
}

pub(super) fn set_many(call: &mut Call<'_>) -> Outcome {
    for word in pairs(call)? {
        call.apply(Effect::Set(
            call.key(word),
            call.words[word + 1].clone(),
            None,
        ))
    }
    Ok(OK)
}

pub(super) fn set_many_new(call: &mut Call<'_>) -> Outcome {
    if pairs(call)?.any(|word| call.exists(word)) {
        Ok(Reply::Integer(0))
    } else {
        set_many(call).map(|_| Reply::Integer(1))
    }
}

pub(super) fn append(call: &mut Call<'_>) -> Outcome {
    let length = call.string(1)?.map_or(0, Bytes::len) + call.words[2].len();
    if length > BYTES_MAX {
        return Err(Reply::error(format!(
            "ERR string exceeds maximum allowed size ({} MiB)",
            BYTES_MAX >> 20
        )));
    }
    call.apply(Effect::Append(call.key(1), call.words[2].clone()));
    Ok(Reply::count(length))
}

pub(super) fn add(call: &mut Call<'_>, step: i64) -> Outcome {
    let sum = numbers::sum(
        call.string(1)?.map_or(Ok(0), |text| numbers::whole(text))?,
        step,
    )?;
    call.update(sum.to_string());
    Ok(Reply::Integer(sum))
}

pub(super) fn subtract(call: &mut Call<'_>) -> Outcome {
    add(
        call,
        call.whole(2)?
            .checked_neg()
            .ok_or_else(|| Reply::error("ERR decrement would overflow"))?,
    )
}

pub(super) fn add_fraction(call: &mut Call<'_>) -> Outcome {
    let read = |text: &Bytes| {
        numbers::fraction(text).ok_or_else(|| Reply::error("ERR value is not a valid float"))
    };
    let sum = numbers::sum_of_fractions(
        call.string(1)?.map_or(Ok(0.0), read)?,
        read(&call.words[2])?,
    );
    call.update(sum.ok_or_else(|| Reply::error("ERR increment would produce NaN or Infinity"))?);
    get(call)
}
