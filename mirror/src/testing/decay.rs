//! Sectors of a [`SimDisk`] that go bad. Most stay bad until they are written again, as on a drive
//! that replaces them with spares.
//!
//! Excludes: faults of whole disks and of single calls ([`Fault`](super::Fault)).

use super::{SimDisk, State, zero};
use bytes::Bytes;
use cluster::BLOCK_SIZE;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

/// The way in which a sector goes bad.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decay {
    /// Each read that touches it fails at once.
    Error,
    /// Each read that touches it fails after this time. A rotating disk serves no other call
    /// meanwhile.
    SlowError(Duration),
    /// Like `Error`, but no write cures it, because the drive has no spare left.
    Worn,
    /// It reads as zeros.
    Zeros,
    /// It reads as random bytes.
    Garbage,
    /// It reads as it did before its last change. This needs [`SimDisk::remember_old_contents`].
    OldContents,
}

/// The bad sectors of one disk.
#[derive(Default)]
pub(super) struct BadSectors {
    all: BTreeMap<u64, Decay>,
    /// The number of reads that have touched one.
    reads: u64,
    /// The contents of each block before its last change, if a test has asked for them.
    pub(super) old_contents: Option<BTreeMap<u64, Bytes>>,
}

impl BadSectors {
    pub(super) fn insert(&mut self, block: u64, decay: Decay) {
        self.all.insert(block, decay);
    }

    pub(super) fn clear(&mut self) {
        self.all.clear();
    }

    /// The time for which the drive retries a read of these blocks. It gives up at the first error.
    pub(super) fn retry_time(&self, blocks: Range<u64>) -> Duration {
        for (_, decay) in self.all.range(blocks) {
            if let Decay::SlowError(time) = decay {
                return *time;
            }
        }
        Duration::ZERO
    }

    /// Counts a read of these blocks if it touches a bad sector.
    pub(super) fn count_read(&mut self, blocks: Range<u64>) {
        if self.all.range(blocks).next().is_some() {
            self.reads += 1;
        }
    }

    pub(super) fn fail_read(&self, blocks: Range<u64>) -> bool {
        let mut touched = self.all.range(blocks);
        touched.any(|(_, decay)| matches!(decay, Decay::Error | Decay::SlowError(_) | Decay::Worn))
    }
}

impl State {
    /// Heals a block that is about to get new contents, and remembers its present ones.
    pub(super) fn before_write(&mut self, block: u64, new: &Bytes) {
        if self.bad.all.get(&block) != Some(&Decay::Worn) {
            self.bad.all.remove(&block);
        }
        if self.bad.old_contents.is_none() {
            return;
        }

        let old = self.current(block);
        if old != *new
            && let Some(old_contents) = &mut self.bad.old_contents
        {
            old_contents.insert(block, old);
        }
    }
}

impl SimDisk {
    /// From now on, keeps what each block had before its last change.
    pub fn remember_old_contents(&self) {
        let mut state = self.shared.state.lock();
        state.bad.old_contents.get_or_insert_default();
    }

    /// Makes a sector bad until it is written again.
    pub fn spoil(&self, block: u64, decay: Decay) {
        match decay {
            Decay::Error | Decay::SlowError(_) | Decay::Worn => {}
            Decay::Zeros => self.poke(block, zero()),
            Decay::Garbage => self.poke(block, self.garbage()),
            Decay::OldContents => self.poke(block, self.old_contents(block)),
        }
        self.shared.state.lock().bad.insert(block, decay);
    }

    /// Whether a sector has gone bad, and has not been written since.
    #[must_use]
    pub fn is_spoiled(&self, block: u64) -> bool {
        self.shared.state.lock().bad.all.contains_key(&block)
    }

    /// The number of reads that have touched a bad sector, also if their callers have not waited.
    #[must_use]
    pub fn reads_of_bad_sectors(&self) -> u64 {
        self.shared.state.lock().bad.reads
    }

    /// Like [`SimDisk::fork`], but the unreadable sectors stay unreadable. They fail at once there.
    #[must_use]
    pub fn fork_with_errors(&self) -> SimDisk {
        let copy = self.fork();
        let bad = &self.shared.state.lock().bad;
        for block in bad.all.keys() {
            if bad.fail_read(*block..block + 1) {
                copy.spoil(*block, Decay::Error);
            }
        }
        copy
    }

    fn garbage(&self) -> Bytes {
        let mut state = self.shared.state.lock();
        let words = std::iter::repeat_with(|| state.rng.next_u64());
        words.flat_map(u64::to_le_bytes).take(BLOCK_SIZE).collect()
    }

    fn old_contents(&self, block: u64) -> Bytes {
        let state = self.shared.state.lock();
        let all = state.bad.old_contents.as_ref();
        let all = all.expect("the test has called `remember_old_contents`");
        all.get(&block).cloned().unwrap_or_else(zero)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::BlockDevice;
    use tokio::time::Instant;

    const RETRY: Duration = Duration::from_secs(40);

    fn block(byte: u8) -> Bytes {
        Bytes::from(vec![byte; BLOCK_SIZE])
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_heals_each_bad_sector() {
        let disk = SimDisk::new(8, 1);
        disk.remember_old_contents();
        disk.write(0, vec![block(1); 4]).await.unwrap();
        disk.write(0, vec![block(2); 4]).await.unwrap();
        disk.spoil(0, Decay::Zeros);
        disk.spoil(1, Decay::OldContents);
        disk.spoil(2, Decay::Garbage);
        disk.spoil(3, Decay::SlowError(RETRY));

        let began = Instant::now();
        assert_eq!(disk.read(0, 1).await.unwrap(), block(0));
        assert_eq!(disk.read(1, 1).await.unwrap(), block(1));
        assert_ne!(disk.read(2, 1).await.unwrap(), block(2));
        assert!(began.elapsed() < RETRY);
        assert!(disk.read(0, 4).await.is_err());
        assert!(began.elapsed() >= RETRY);

        disk.write(0, vec![block(3); 4]).await.unwrap();
        assert!(disk.read(0, 4).await.is_ok());
        assert!(!disk.is_spoiled(3));
        assert_eq!(disk.reads_of_bad_sectors(), 4);
    }
}
