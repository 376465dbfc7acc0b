//! The commands for keys of any type, and their deadlines.

use super::{Call, is};
use crate::reply::{OK, Outcome, Reply, SYNTAX, excerpt};
use crate::table::{Effect, Millis};

/// The way in which a client names a deadline.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    /// Seconds from now.
    In,
    InMs,
    /// Seconds since 1970.
    At,
    AtMs,
}

impl Form {
    pub(super) fn of(option: &[u8]) -> Option<Form> {
        let all = [
            ("ex", Form::In),
            ("px", Form::InMs),
            ("exat", Form::At),
            ("pxat", Form::AtMs),
        ];
        all.into_iter()
            .find(|(name, _)| is(option, name))
            .map(|(_, form)| form)
    }
}

impl Call<'_> {
    pub(super) fn invalid_deadline(&self) -> Reply {
        Reply::error(format!(
            "ERR invalid expire time in '{}' command",
            self.name
        ))
    }

    /// Puts a deadline on the partition's clock. `None` if it is over. Only the clock of the
    /// client's own node gives meaning to a date.
    pub(super) fn deadline(&self, form: Form, number: i64) -> Outcome<Option<Millis>> {
        let ms = number.checked_mul(if matches!(form, Form::In | Form::At) {
            1000
        } else {
            1
        });
        let date = ms.and_then(|ms| {
            ms.checked_add(if matches!(form, Form::In | Form::InMs) {
                self.wall
            } else {
                0
            })
        });
        let left = date
            .ok_or_else(|| self.invalid_deadline())?
            .saturating_sub(self.wall);
        Ok((left > 0).then(|| Millis(self.now().0.saturating_add_signed(left))))
    }

    /// Gives the first key a deadline, or removes it if that is over.
    pub(super) fn end_at(&mut self, deadline: Option<Millis>) {
        self.apply(if deadline.is_some() {
            Effect::Deadline(self.key(1), deadline)
        } else {
            Effect::Remove(self.key(1))
        });
    }

    /// The deadline of the first key.
    pub(super) fn old_deadline(&self) -> Option<Millis> {
        self.table().get(&self.key(1))?.deadline
    }
}

pub(super) fn count(call: &mut Call<'_>) -> Outcome {
    Ok(Reply::count(
        call.table()
            .counts()
            .get(usize::from(call.db))
            .copied()
            .unwrap_or(0),
    ))
}

pub(super) fn exist(call: &mut Call<'_>) -> Outcome {
    Ok(Reply::count(
        (1..call.words.len())
            .filter(|word| call.exists(*word))
            .count(),
    ))
}

pub(super) fn kind(call: &mut Call<'_>) -> Outcome {
    Ok(Reply::Status(
        call.table()
            .get(&call.key(1))
            .map_or("none", |entry| entry.value.kind())
            .into(),
    ))
}

pub(super) fn remove(call: &mut Call<'_>) -> Outcome {
    let mut removed = 0;
    for word in 1..call.words.len() {
        if call.exists(word) {
            call.apply(Effect::Remove(call.key(word)));
            removed += 1;
        }
    }
    Ok(Reply::Integer(removed))
}

pub(super) fn flush(call: &mut Call<'_>, db: Option<u8>) -> Outcome {
    match call.words {
        [_] => {}
        [_, mode] if is(mode, "sync") || is(mode, "async") => {}
        _ => return Err(SYNTAX),
    }
    call.apply(Effect::Flush(db));
    Ok(OK)
}

pub(super) fn rename(call: &mut Call<'_>) -> Outcome {
    if !call.exists(1) {
        return Err(Reply::error("ERR no such key"));
    }
    call.apply(Effect::Rename(call.key(1), call.key(2)));
    Ok(OK)
}

pub(super) fn rename_new(call: &mut Call<'_>) -> Outcome {
    if call.exists(1) && call.exists(2) {
        Ok(Reply::Integer(0))
    } else {
        rename(call).map(|_| Reply::Integer(1))
    }
}

pub(super) fn expire(call: &mut Call<'_>, form: Form) -> Outcome {
    let options = &call.words[3..];
    let names = ["nx", "xx", "gt", "lt"];
    if let Some(other) = options
        .iter()
        .find(|option| !names.iter().any(|name| is(option, name)))
    {
        return Err(Reply::error(format!(
            "ERR Unsupported option {}",
            excerpt(other)
        )));
    }

    let [nx, xx, gt, lt] = names.map(|name| options.iter().any(|option| is(option, name)));
    if nx && (xx || gt || lt) {
        return Err(Reply::error(
            "ERR NX and XX, GT or LT options at the same time are not compatible",
        ));
    }
    if gt && lt {
        return Err(Reply::error(
            "ERR GT and LT options at the same time are not compatible",
        ));
    }

    let new = call.deadline(form, call.whole(2)?)?;
    let applies = call.exists(1)
        && match call.old_deadline() {
            None => !xx && !gt,
            old => !nx && (!gt || new > old) && (!lt || new < old),
        };
    if applies {
        call.end_at(new);
    }
    Ok(Reply::count(applies))
}

pub(super) fn persist(call: &mut Call<'_>) -> Outcome {
    let has_deadline = call.old_deadline().is_some();
    if has_deadline {
        call.apply(Effect::Deadline(call.key(1), None));
    }
    Ok(Reply::count(has_deadline))
}

pub(super) fn time_left(call: &mut Call<'_>, unit_ms: u64) -> Outcome {
    Ok(match call.old_deadline() {
        Some(deadline) => Reply::count(
            deadline
                .0
                .saturating_sub(call.now().0)
                .saturating_add(unit_ms / 2)
                / unit_ms,
        ),
        None => Reply::Integer(if call.exists(1) { -1 } else { -2 }),
    })
}
