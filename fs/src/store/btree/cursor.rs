//! Walks through the entries of a tree in order. It descends once for each leaf, and only when the
//! caller wants an entry of that leaf.

use super::{Host, Leaf, leaf};
use crate::error::{FsError, Result};
use crate::store::transaction::Source;
use bytes::Bytes;

/// A place between two entries. The tree must not change while it exists.
pub(crate) struct Cursor<'a> {
    source: Source<'a>,
    host: &'a Host,
    leaf: Leaf,
    /// The key that has led to the leaf.
    key: u64,
    /// The slot of the next entry.
    index: usize,
}

impl<'a> Cursor<'a> {
    /// The place before the entries with keys from `key` on.
    pub(crate) async fn at(source: Source<'a>, host: &'a Host, key: u64) -> Result<Cursor<'a>> {
        let leaf = leaf(source, host, key).await?;
        let index = leaf.node.search(key).unwrap_or_else(|index| index);
        Ok(Cursor {
            source,
            host,
            leaf,
            key,
            index,
        })
    }

    /// The next entry. The walk ends with the leaf that covers the key before `end`.
    pub(crate) async fn next_entry(&mut self, end: u64) -> Result<Option<(u64, Bytes)>> {
        while self.index >= self.leaf.node.len() {
            match self.leaf.high {
                Some(high) if high > self.key && high < end => {
                    *self = Cursor::at(self.source, self.host, high).await?;
                }
                _ => return Ok(None),
            }
        }

        let damaged = || FsError::corrupt(self.leaf.block, "damaged slot in a tree");
        let value = self.leaf.node.value(self.index).ok_or_else(damaged)?;
        let key = self.leaf.node.key(self.index);
        self.index += 1;
        Ok(Some((key, value)))
    }
}
