//! The commands for lists. The blocking ones never wait here: the client's session repeats them.

use super::{Call, is, wrong_arity};
use crate::numbers;
use crate::reply::{OK, Outcome, Reply, SYNTAX};
use crate::table::{Effect, End, Value};
use bytes::Bytes;
use std::collections::VecDeque;
use std::ops::Range;

impl Call<'_> {
    fn list(&self, word: usize) -> Outcome<Option<&VecDeque<Bytes>>> {
        self.typed(word, |value| {
            if let Value::List(items) = value {
                Some(&**items)
            } else {
                None
            }
        })
    }

    fn items(&self) -> Outcome<usize> {
        Ok(self.list(1)?.map_or(0, VecDeque::len))
    }

    /// Removes items from an end of a list, and returns them.
    fn take(&mut self, word: usize, end: End, count: usize) -> Outcome<Vec<Bytes>> {
        let items = self.list(word)?.into_iter().flatten().cloned();
        let taken: Vec<Bytes> = if end == End::Left {
            items.take(count).collect()
        } else {
            items.rev().take(count).collect()
        };
        if !taken.is_empty() {
            self.apply(Effect::Pop(self.key(word), end, taken.len()));
        }
        Ok(taken)
    }

    /// The items between the third and the fourth word. Negative numbers count from the end.
    fn span(&self) -> Outcome<Range<usize>> {
        let first = self.whole(2)?;
        let last = self.whole(3)?;
        let length = self.items()? as i64;
        let [first, last] = [first, last].map(|at| if at < 0 { at + length } else { at });
        let first = first.clamp(0, length);
        Ok(first as usize..last.saturating_add(1).clamp(first, length) as usize)
    }
}

pub(super) fn length(call: &mut Call<'_>) -> Outcome {
    call.items().map(Reply::count)
}

pub(super) fn item(call: &mut Call<'_>) -> Outcome {
    let Some(items) = call.list(1)? else {
        return Ok(Reply::Nil);
    };
    let at = call.whole(2)?;
    Ok(Reply::value(
        usize::try_from(if at < 0 { at + items.len() as i64 } else { at })
            .ok()
            .and_then(|at| items.get(at)),
    ))
}

pub(super) fn range(call: &mut Call<'_>) -> Outcome {
    let span = call.span()?;
    Ok(Reply::Array(
        call.list(1)?
            .map(|items| Reply::values(items.range(span)))
            .unwrap_or_default(),
    ))
}

pub(super) fn trim(call: &mut Call<'_>) -> Outcome {
    let span = call.span()?;
    let length = call.items()?;
    for (end, count) in [(End::Left, span.start), (End::Right, length - span.end)] {
        if count > 0 {
            call.apply(Effect::Pop(call.key(1), end, count));
        }
    }
    Ok(OK)
}

pub(super) fn push(call: &mut Call<'_>, end: End) -> Outcome {
    call.list(1)?;
    call.apply(Effect::Push(call.key(1), end, call.words[2..].into()));
    length(call)
}

pub(super) fn pop(call: &mut Call<'_>, end: End) -> Outcome {
    match &call.words[2..] {
        [] => Ok(Reply::value(call.take(1, end, 1)?.first())),
        [count] => {
            let count = numbers::count(count)?;
            let exists = call.exists(1);
            Ok(if exists {
                Reply::Array(Reply::values(&call.take(1, end, count)?))
            } else {
                Reply::NilArray
            })
        }
        _ => Err(wrong_arity(call.name)),
    }
}

/// Takes an item from the first of several lists that has one.
pub(super) fn pop_first(call: &mut Call<'_>, end: End) -> Outcome {
    for word in 1..call.words.len() - 1 {
        if let Some(item) = call.take(word, end, 1)?.first() {
            return Ok(Reply::Array(Reply::values([&call.words[word], item])));
        }
    }
    Ok(Reply::NilArray)
}

pub(super) fn move_item(call: &mut Call<'_>) -> Outcome {
    let end = |word| {
        [("left", End::Left), ("right", End::Right)]
            .into_iter()
            .find(|(name, _)| is(word, name))
            .ok_or(SYNTAX)
    };
    transfer(call, end(&call.words[3])?.1, end(&call.words[4])?.1)
}

pub(super) fn transfer(call: &mut Call<'_>, from: End, to: End) -> Outcome {
    let Some(item) = call
        .list(1)?
        .and_then(|items| {
            if from == End::Left {
                items.front()
            } else {
                items.back()
            }
        })
        .cloned()
    else {
        return Ok(Reply::Nil);
    };

    call.list(2)?;
    // In this order, a list that rotates is never empty, and keeps its deadline.
    call.apply(Effect::Push(call.key(2), to, vec![item.clone()]));
    call.apply(Effect::Pop(call.key(1), from, 1));
    Ok(Reply::Bulk(item))
}

pub(super) fn remove(call: &mut Call<'_>) -> Outcome {
    let count = call.whole(2)?;
    let value = &call.words[3];
    let most = usize::try_from(count.unsigned_abs())
        .ok()
        .filter(|most| *most > 0)
        .unwrap_or(usize::MAX);
    let equal = call
        .list(1)?
        .into_iter()
        .flatten()
        .filter(|item| *item == value);
    let (end, found) = if count < 0 {
        (End::Right, equal.rev().take(most).count())
    } else {
        (End::Left, equal.take(most).count())
    };
    if found > 0 {
        call.apply(Effect::RemoveItems(call.key(1), end, found, value.clone()));
    }

    Ok(Reply::count(found))
}
