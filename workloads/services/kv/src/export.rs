//! Writes a partition as commands for `redis-cli --pipe`.

use crate::table::{Effect, Millis, Snapshot};
use crate::{Protocol, Reply};
use bytes::{Bytes, BytesMut};

fn command(out: &mut BytesMut, name: &'static str, words: impl IntoIterator<Item = Bytes>) {
    Reply::Array(
        [name.into()]
            .into_iter()
            .chain(words)
            .map(Reply::Bulk)
            .collect(),
    )
    .encode(Protocol::Resp2, out);
}

impl Snapshot {
    /// The commands that make these keys in another store, or in Redis. They replace keys of the
    /// same names.
    pub fn export(&self) -> impl Iterator<Item = BytesMut> + Send {
        let left = |deadline: Millis| {
            Bytes::from(deadline.0.saturating_sub(self.now.0).max(1).to_string())
        };
        let mut last = None;
        self.effects().filter_map(move |effect| {
            let (name, key, words) = match effect {
                Effect::Set(key, text, None) => ("SET", key, vec![text]),
                Effect::Set(key, text, Some(deadline)) => {
                    ("SET", key, vec![text, "PX".into(), left(deadline)])
                }
                Effect::Append(key, text) => ("APPEND", key, vec![text]),
                Effect::Deadline(key, Some(deadline)) => ("PEXPIRE", key, vec![left(deadline)]),
                Effect::SetFields(key, words) => ("HSET", key, words),
                Effect::AddMembers(key, members) => ("SADD", key, members),
                Effect::Push(key, _, items) => ("RPUSH", key, items),
                _ => return None,
            };

            let mut out = BytesMut::new();
            let before = last.replace(key.clone());
            if before.as_ref().is_none_or(|before| before.db != key.db) {
                command(&mut out, "SELECT", [key.db.to_string().into()]);
            }

            if name != "SET" && before.as_ref() != Some(&key) {
                command(&mut out, "DEL", [key.name.clone()]);
            }
            command(&mut out, name, [key.name].into_iter().chain(words));
            Some(out)
        })
    }
}
