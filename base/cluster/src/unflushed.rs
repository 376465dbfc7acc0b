//! Keeps the writes that a file or a device must repeat after a flush that found no space. The
//! disks and the Raft store share this rule.
//!
//! Invariants:
//! - After a failed flush, every write since the last good flush is repeated before the next one.
//!   The kernel may have dropped what it could not write, and reports that only once.
//! - A flush whose caller has stopped waiting may have failed, so it counts as failed.
//!
//! Excludes: the wait for space. A disk waits in a task, and the Raft store in a thread.

use bytes::Bytes;
use std::io;

/// Whether an error means that there is no space at the moment.
pub fn is_no_space(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// The writes that no flush has covered yet. They are numbered from 1. Only one flush may be in
/// flight.
#[derive(Debug, Default)]
pub struct Unflushed {
    flushed: u64,
    /// Whether a flush has begun, and has failed or not returned yet.
    in_doubt: bool,
    writes: Vec<(u64, Vec<Bytes>)>,
}

impl Unflushed {
    /// Records a write that has succeeded.
    pub fn push(&mut self, at: u64, parts: Vec<Bytes>) {
        self.writes.push((at, parts));
    }

    /// The number of the last write.
    pub fn last(&self) -> u64 {
        self.flushed + self.writes.len() as u64
    }

    /// The number of the last durable write.
    pub fn flushed(&self) -> u64 {
        self.flushed
    }

    /// The place and the contents of each write, oldest first.
    pub fn writes(&self) -> Vec<(u64, Vec<Bytes>)> {
        self.writes.clone()
    }

    /// Returns the number of the last write, and whether the caller must first repeat the writes.
    pub fn begin_flush(&mut self) -> (u64, bool) {
        (self.last(), std::mem::replace(&mut self.in_doubt, true))
    }

    /// Records that a flush has made the writes up to this number durable.
    pub fn cover(&mut self, last: u64) {
        self.writes.drain(..(last - self.flushed) as usize);
        self.flushed = last;
        self.in_doubt = false;
    }
}
