//! The commands for sets.

use super::Call;
use crate::reply::{Outcome, Reply, SYNTAX};
use crate::table::{Effect, Value};
use crate::{LogSpace, numbers};
use bytes::Bytes;
use indexmap::IndexSet;
use std::collections::BTreeMap;

impl Call<'_> {
    pub(super) fn set(&self) -> Outcome<Option<&IndexSet<Bytes>>> {
        self.typed(1, |value| {
            if let Value::Set(members) = value {
                Some(&**members)
            } else {
                None
            }
        })
    }

    fn members(&self) -> Outcome<usize> {
        Ok(self.set()?.map_or(0, IndexSet::len))
    }

    /// The number of the command's members that the set has.
    fn known(&self) -> Outcome<usize> {
        Ok(self.set()?.map_or(0, |members| {
            self.words[2..]
                .iter()
                .filter(|member| members.contains(*member))
                .count()
        }))
    }
}

pub(super) fn length(call: &mut Call<'_>) -> Outcome {
    call.members().map(Reply::count)
}

pub(super) fn has(call: &mut Call<'_>) -> Outcome {
    call.known().map(Reply::count)
}

pub(super) fn all(call: &mut Call<'_>) -> Outcome {
    Ok(Reply::Set(Reply::values(call.set()?.into_iter().flatten())))
}

pub(super) fn add(call: &mut Call<'_>) -> Outcome {
    let before = call.members()?;
    if call.known()? < call.words.len() - 2 {
        call.apply(Effect::AddMembers(call.key(1), call.words[2..].into()));
    }
    Ok(Reply::count(call.members()? - before))
}

pub(super) fn remove(call: &mut Call<'_>) -> Outcome {
    let before = call.members()?;
    if call.known()? > 0 {
        call.apply(Effect::RemoveMembers(call.key(1), call.words[2..].into()));
    }
    Ok(Reply::count(before - call.members()?))
}

pub(super) fn pop(call: &mut Call<'_>) -> Outcome {
    let count = match &call.words[2..] {
        [] => None,
        [count] => Some(numbers::count(count)?),
        _ => return Err(SYNTAX),
    };

    // The log names each member that leaves, so the size of the request does not bound its record.
    if call.partition.free_space < LogSpace::Plenty {
        return Err(call.partition.refusal());
    }

    let seed = [call.table().version().0, call.now().0].map(u64::to_le_bytes);
    let chosen = call
        .set()?
        .map(|members| choose(members, count.unwrap_or(1), seed.as_flattened()))
        .unwrap_or_default();
    let reply = if count.is_some() {
        Reply::Set(Reply::values(&chosen))
    } else {
        Reply::value(chosen.first())
    };
    if !chosen.is_empty() {
        call.apply(Effect::RemoveMembers(call.key(1), chosen));
    }

    Ok(reply)
}

/// Takes the first steps of a shuffle, without a copy of the set.
fn choose(members: &IndexSet<Bytes>, count: usize, seed: &[u8]) -> Vec<Bytes> {
    let mut random = blake3::Hasher::new().update(seed).finalize_xof();
    let mut moved = BTreeMap::new();
    let pick = |last: usize| {
        let mut bytes = [0; 8];
        random.fill(&mut bytes);
        let at = (u64::from_le_bytes(bytes) % (last as u64 + 1)) as usize;
        let filler = *moved.get(&last).unwrap_or(&last);
        members[moved.insert(at, filler).unwrap_or(at)].clone()
    };
    (0..members.len()).rev().take(count).map(pick).collect()
}
