//! The commands for hashes.

use super::{Call, wrong_arity};
use crate::numbers;
use crate::reply::{Outcome, Reply};
use crate::table::{Effect, Value};
use bytes::Bytes;
use indexmap::IndexMap;

impl Call<'_> {
    pub(super) fn hash(&self) -> Outcome<Option<&IndexMap<Bytes, Bytes>>> {
        self.typed(1, |value| {
            if let Value::Hash(fields) = value {
                Some(&**fields)
            } else {
                None
            }
        })
    }

    fn field(&self, word: usize) -> Outcome<Option<&Bytes>> {
        Ok(self
            .hash()?
            .and_then(|fields| fields.get(&self.words[word])))
    }

    fn fields(&self) -> Outcome<usize> {
        Ok(self.hash()?.map_or(0, IndexMap::len))
    }
}

pub(super) fn length(call: &mut Call<'_>) -> Outcome {
    call.fields().map(Reply::count)
}

pub(super) fn exists(call: &mut Call<'_>) -> Outcome {
    Ok(Reply::count(call.field(2)?.is_some()))
}

pub(super) fn get(call: &mut Call<'_>) -> Outcome {
    call.field(2).map(Reply::value)
}

pub(super) fn get_many(call: &mut Call<'_>) -> Outcome {
    (2..call.words.len())
        .map(|word| call.field(word).map(Reply::value))
        .collect::<Outcome<_>>()
        .map(Reply::Array)
}

pub(super) fn all(call: &mut Call<'_>) -> Outcome {
    Ok(Reply::Map(Reply::values(
        call.hash()?
            .into_iter()
            .flatten()
            .flat_map(|(name, value)| [name, value]),
    )))
}

pub(super) fn names(call: &mut Call<'_>) -> Outcome {
    Ok(Reply::Array(Reply::values(
        call.hash()?.into_iter().flat_map(IndexMap::keys),
    )))
}

pub(super) fn values(call: &mut Call<'_>) -> Outcome {
    Ok(Reply::Array(Reply::values(
        call.hash()?.into_iter().flat_map(IndexMap::values),
    )))
}

pub(super) fn set(call: &mut Call<'_>) -> Outcome {
    if call.words.len() % 2 == 1 {
        return Err(wrong_arity(call.name));
    }
    let before = call.fields()?;
    call.apply(Effect::SetFields(call.key(1), call.words[2..].into()));
    Ok(Reply::count(call.fields()? - before))
}

pub(super) fn set_new(call: &mut Call<'_>) -> Outcome {
    if call.field(2)?.is_some() {
        Ok(Reply::Integer(0))
    } else {
        set(call)
    }
}

pub(super) fn remove(call: &mut Call<'_>) -> Outcome {
    let before = call.fields()?;
    if call
        .hash()?
        .is_some_and(|fields| call.words[2..].iter().any(|name| fields.contains_key(name)))
    {
        call.apply(Effect::RemoveFields(call.key(1), call.words[2..].into()));
    }
    Ok(Reply::count(before - call.fields()?))
}

pub(super) fn add(call: &mut Call<'_>) -> Outcome {
    let step = call.whole(3)?;
    let old = call
        .field(2)?
        .map_or(Some(0), |text| numbers::integer(text));
    let sum = numbers::sum(
        old.ok_or_else(|| Reply::error("ERR hash value is not an integer"))?,
        step,
    )?;
    call.apply(Effect::SetFields(
        call.key(1),
        vec![call.words[2].clone(), sum.to_string().into()],
    ));
    Ok(Reply::Integer(sum))
}
