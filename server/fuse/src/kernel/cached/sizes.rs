//! The sizes that the kernel may have cached for a file that is open for writing.
//!
//! A write with `RWF_APPEND` arrives as a plain write at the cached size, and only `/proc` shows
//! the flag. This record spares most writes that look.
//!
//! Invariant: the offset of such a write lies in `lowest..=highest`. Only a change through this
//! kernel raises `lowest`, because the inode's lock orders it against appends. Attributes can
//! overtake a write whose offset the kernel has chosen already.

use super::ends::Zeros;
use super::{Data, KernelCache};
use fuser::FileHandle;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// After a write has missed the end of its file, so many further ones do not try it. A large write
/// that misses can send its data twice.
const ASKS_AFTER_MISS: u8 = 64;
/// How long after a new size a write may arrive that has begun at the old one.
const WRITE_ARRIVES: Duration = Duration::from_secs(1);
/// The record keeps this many old sizes.
const REPLACED_MAX: usize = 64;

/// The check that the daemon makes for a write that may carry `RWF_APPEND`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AppendCheck {
    /// Nothing, because the write does not begin at the cached size.
    Needless,
    /// Write only if the file ends at the offset. The flag then makes no difference.
    TryEnd,
    /// Look at the caller's system call.
    AskCaller,
}

#[derive(Debug, Default)]
pub(crate) struct Sizes {
    lowest: u64,
    highest: u64,
    /// The size that the kernel has got last.
    latest: u64,
    /// The sizes before it since the last change through this kernel, each with its end.
    replaced: VecDeque<(u64, Instant)>,
    pub(super) zeros: Zeros,
    /// The number of handles that can write.
    writers: u32,
    asks_left: u8,
    /// The handles whose last caller has not waited for its write.
    asynchronous: Vec<FileHandle>,
}

impl Sizes {
    /// The kernel takes this size for certain.
    pub(crate) fn set(&mut self, size: u64) {
        self.lowest = size;
        self.highest = size;
        self.latest = size;
        self.replaced.clear();
    }

    /// The kernel may take this size, or keep its own.
    pub(crate) fn offer(&mut self, size: u64) {
        self.lowest = self.lowest.min(size);
        self.highest = self.highest.max(size);
        if size != self.latest {
            if self.replaced.len() == REPLACED_MAX {
                self.replaced.pop_front();
            }
            self.replaced.push_back((self.latest, Instant::now()));
            self.latest = size;
        }
    }

    /// The kernel raises its size to the end of a change. Returns whether that may be a new one.
    pub(crate) fn raise(&mut self, end: u64) -> bool {
        let may_rise = self.may_rise_to(end);
        self.lowest = self.lowest.max(end);
        self.highest = self.highest.max(end);
        self.latest = self.latest.max(end);
        self.replaced.retain(|(size, _)| *size >= end);
        may_rise
    }

    /// Whether a write that arrives now may have found the kernel with exactly this size.
    pub(crate) fn was_recent_end(&self, offset: u64) -> bool {
        let is_it =
            |(size, until): &(u64, Instant)| *size == offset && until.elapsed() < WRITE_ARRIVES;
        offset == self.latest || self.replaced.iter().any(is_it)
    }

    /// Whether `was_recent_end` holds for an offset below a size that the kernel has.
    pub(crate) fn has_recent_end_below(&self, size: u64) -> bool {
        let counts = |(end, until): &(u64, Instant)| *end < size && until.elapsed() < WRITE_ARRIVES;
        self.replaced.iter().any(counts)
    }

    /// No write is left that has found the kernel with less than this size before a time.
    pub(crate) fn forget_ends(&mut self, size: u64, before: Instant) {
        self.replaced
            .retain(|(end, until)| *end >= size || *until > before);
    }

    /// Whether a change with this end may raise the kernel's size.
    pub(crate) fn may_rise_to(&self, end: u64) -> bool {
        end > self.lowest
    }

    pub(crate) fn check(&mut self, offset: u64) -> AppendCheck {
        if offset < self.lowest || offset > self.highest {
            return AppendCheck::Needless;
        }
        if self.asks_left == 0 {
            return AppendCheck::TryEnd;
        }
        self.asks_left -= 1;
        AppendCheck::AskCaller
    }

    /// Records that a write has not found the end of the file at its offset.
    pub(crate) fn missed_end(&mut self) {
        self.asks_left = ASKS_AFTER_MISS;
    }

    pub(crate) fn is_asynchronous(&self, handle: FileHandle) -> bool {
        self.asynchronous.contains(&handle)
    }

    pub(crate) fn set_asynchronous(&mut self, handle: FileHandle, is_asynchronous: bool) {
        self.asynchronous.retain(|other| *other != handle);
        if is_asynchronous {
            self.asynchronous.push(handle);
        }
    }
}

impl KernelCache {
    /// Counts a handle that can write. `found` is what its `open` has found, if that is known.
    pub(crate) fn add_writer(&self, ino: u64, found: Option<Data>) {
        let mut shard = self.shard(ino).lock();
        let Some(inode) = shard.get_mut(&ino) else {
            return;
        };

        let is_cached =
            |found: &Data| !inode.is_doubtful(*found) && inode.confirmed() <= Some(found.version);
        let cached = found.filter(is_cached);
        let zeros = Zeros::of(inode);
        let sizes = inode.rest().sizes.get_or_insert_with(|| Sizes {
            lowest: cached.map_or(0, |data| data.size),
            highest: cached.map_or(u64::MAX, |data| data.size),
            latest: found.map_or(u64::MAX, |data| data.size),
            zeros,
            ..Sizes::default()
        });
        sizes.writers += 1;
    }

    pub(crate) fn remove_writer(&self, ino: u64, handle: FileHandle) {
        self.count_down(ino, |rest| {
            let Some(sizes) = &mut rest.sizes else { return };
            sizes.set_asynchronous(handle, false);
            sizes.writers -= 1;
            if sizes.writers == 0 {
                rest.sizes = None;
            }
        });
    }

    /// Whether the daemon works on a change of a file. `is_changing` also counts the last change of
    /// a thread that has made no request since.
    pub(crate) fn has_running_change(&self, ino: u64) -> bool {
        let shard = self.shard(ino).lock();
        let replies = shard.get(&ino).and_then(|inode| inode.replies());
        replies.is_some_and(|replies| replies.has_running_change())
    }

    /// Uses a file's record. Returns `None` if no handle can write to the file.
    pub(crate) fn sizes<T>(&self, ino: u64, act: impl FnOnce(&mut Sizes) -> T) -> Option<T> {
        let mut shard = self.shard(ino).lock();
        shard.get_mut(&ino)?.sizes_mut().map(act)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_possible_sizes_need_a_check() {
        let mut sizes = Sizes::default();
        sizes.raise(10);
        assert_eq!(sizes.check(9), AppendCheck::Needless);
        assert_eq!(sizes.check(10), AppendCheck::TryEnd);
        assert_eq!(sizes.check(20), AppendCheck::Needless);

        sizes.offer(20);
        sizes.missed_end();
        for _ in 0..ASKS_AFTER_MISS {
            assert_eq!(sizes.check(10), AppendCheck::AskCaller);
        }
        assert_eq!(sizes.check(20), AppendCheck::TryEnd);
    }
}
