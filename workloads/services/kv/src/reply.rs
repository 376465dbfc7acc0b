//! The replies to commands, and their two encodings.

use bytes::{BufMut, Bytes};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::fmt::Write;

/// A version of the Redis protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Protocol {
    /// Every connection begins with this one.
    #[default]
    Resp2,
    /// `HELLO 3` selects this one.
    Resp3,
}

/// A reply. The log stores replies, so new variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// A missing value.
    Nil,
    /// A missing list of values.
    NilArray,
    /// A short word, such as `OK`.
    Status(Cow<'static, str>),
    /// An error. Its first word names its kind.
    Error(Cow<'static, str>),
    /// A number.
    Integer(i64),
    /// A value.
    Bulk(Bytes),
    /// Several replies.
    Array(Vec<Reply>),
    /// The members of a set.
    Set(Vec<Reply>),
    /// Names and values alternate.
    Map(Vec<Reply>),
}

/// The result of a command. The error is a [`Reply::Error`].
pub(crate) type Outcome<T = Reply> = Result<T, Reply>;

pub(crate) const OK: Reply = Reply::Status(Cow::Borrowed("OK"));
pub(crate) const SYNTAX: Reply = Reply::Error(Cow::Borrowed("ERR syntax error"));
pub(crate) const WRONG_TYPE: Reply = Reply::Error(Cow::Borrowed(
    "WRONGTYPE Operation against a key holding the wrong kind of value",
));
pub(crate) const CROSS_SLOT: Reply = Reply::Error(Cow::Borrowed(
    "CROSSSLOT Keys in request don't hash to the same slot",
));

/// The part of a client's word that an error repeats.
pub(crate) fn excerpt(word: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&word[..word.len().min(128)])
}

impl Reply {
    pub(crate) fn error(text: impl Into<Cow<'static, str>>) -> Reply {
        Reply::Error(text.into())
    }

    pub(crate) fn text(text: impl Into<String>) -> Reply {
        Reply::Bulk(text.into().into())
    }

    pub(crate) fn count(count: impl TryInto<i64>) -> Reply {
        Reply::Integer(count.try_into().unwrap_or(i64::MAX))
    }

    pub(crate) fn value(value: Option<&Bytes>) -> Reply {
        value.cloned().map_or(Reply::Nil, Reply::Bulk)
    }

    pub(crate) fn values<'a>(values: impl IntoIterator<Item = &'a Bytes>) -> Vec<Reply> {
        values.into_iter().cloned().map(Reply::Bulk).collect()
    }

    /// About the length of its encoding.
    pub(crate) fn size(&self) -> usize {
        8 + match self {
            Reply::Nil | Reply::NilArray | Reply::Integer(_) => 0,
            Reply::Status(text) | Reply::Error(text) => text.len(),
            Reply::Bulk(value) => value.len(),
            Reply::Array(items) | Reply::Set(items) | Reply::Map(items) => {
                items.iter().map(Reply::size).sum()
            }
        }
    }

    /// Appends the encoding.
    pub fn encode(&self, protocol: Protocol, out: &mut bytes::BytesMut) {
        let mut head =
            |kind: char, number: &dyn std::fmt::Display| _ = write!(out, "{kind}{number}\r\n");
        match (self, protocol) {
            (Reply::Nil | Reply::NilArray, Protocol::Resp3) => head('_', &""),
            (Reply::Nil, _) => head('$', &-1),
            (Reply::NilArray, _) => head('*', &-1),
            // A line break would let a client's words pass as a further reply.
            (Reply::Status(text), _) => head('+', &text.replace(['\r', '\n'], " ")),
            (Reply::Error(text), _) => head('-', &text.replace(['\r', '\n'], " ")),
            (Reply::Integer(number), _) => head(':', number),
            (Reply::Bulk(value), _) => {
                head('$', &value.len());
                out.put_slice(value);
                out.put_slice(b"\r\n");
            }
            (Reply::Array(items) | Reply::Set(items) | Reply::Map(items), _) => {
                match (self, protocol) {
                    (Reply::Set(_), Protocol::Resp3) => head('~', &items.len()),
                    (Reply::Map(_), Protocol::Resp3) => head('%', &(items.len() / 2)),
                    _ => head('*', &items.len()),
                }
                for item in items {
                    item.encode(protocol, out);
                }
            }
        }
    }
}
