//! Remembers the blocks of a disk whose reads have gone wrong. A drive can retry a bad sector for
//! minutes, and serves nobody meanwhile, so each such read must teach us something new.
//!
//! Invariants:
//! - A block stalls its drive at most three times: in a run, alone, and in a second attempt.
//! - Only an error of the block's own second attempt is final. A delay never is.
//! - A write ends all suspicion. A read that began before it concludes nothing final.
//!
//! Excludes: the reads (`shell::devices::wary`), and the repair (`shell::repairs::bad_sectors`).

use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::Range;

/// The most blocks that one disk remembers.
const BLOCKS_MAX: usize = 16_384;

/// How hard a caller has tried to read some blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadAttempt {
    First,
    /// The block has failed alone, and its disk has passed a test since then.
    Second,
}

/// A read that goes to the device.
pub(crate) struct StartedRead {
    blocks: Range<u64>,
    attempt: ReadAttempt,
    number: u64,
}

/// What to do about a request for some blocks.
pub(crate) enum ReadPlan {
    AskDevice(StartedRead),
    /// The caller must go to another copy, or read the blocks one by one.
    Refuse,
    /// These are the contents.
    Answer(Bytes),
}

/// The result of a read, if it is worth remembering.
pub(crate) enum ReadEnd {
    Succeeded,
    /// The contents came after the disk had dropped out.
    SucceededLate(Bytes),
    FailedSlowly,
    /// The error came at once, but the caller had gone.
    FailedUnseen,
}

#[derive(PartialEq, Eq)]
enum Finding {
    /// The trouble may lie in a neighbour, or in the whole device.
    Unproven,
    FailedOnce,
    FailedTwice,
    /// The block can be read, but never in time. Its readers get these contents.
    Late(Bytes),
}

struct Suspect {
    finding: Finding,
    /// The number of the last read that had begun when the suspicion arose.
    since: u64,
    /// Whether `take_new` has yet to return the block.
    is_new: bool,
}

/// The suspect blocks of one disk, by their places on its device.
#[derive(Default)]
pub(crate) struct SuspectBlocks {
    blocks: BTreeMap<u64, Suspect>,
    reads: u64,
}

impl SuspectBlocks {
    pub(crate) fn contains(&self, at: u64) -> bool {
        self.blocks.contains_key(&at)
    }

    pub(crate) fn has_failed_twice(&self, at: u64) -> bool {
        let suspect = self.blocks.get(&at);
        suspect.is_some_and(|suspect| suspect.finding == Finding::FailedTwice)
    }

    pub(crate) fn plan(&mut self, blocks: Range<u64>, attempt: ReadAttempt) -> ReadPlan {
        if let Some((_, suspect)) = self.blocks.range(blocks.clone()).next() {
            match &suspect.finding {
                _ if blocks.end - blocks.start > 1 => return ReadPlan::Refuse,
                Finding::Unproven => {}
                Finding::FailedOnce if attempt == ReadAttempt::Second => {}
                Finding::FailedOnce | Finding::FailedTwice => return ReadPlan::Refuse,
                Finding::Late(contents) => return ReadPlan::Answer(contents.clone()),
            }
        }

        self.reads += 1;
        ReadPlan::AskDevice(StartedRead {
            blocks,
            attempt,
            number: self.reads,
        })
    }

    pub(crate) fn note(&mut self, read: &StartedRead, end: ReadEnd) {
        if matches!(end, ReadEnd::Succeeded) {
            self.forget(read.blocks.clone());
            return;
        }

        self.add(read.blocks.clone());
        let Range { start, end: behind } = read.blocks;
        let Some(suspect) = self.blocks.get_mut(&start).filter(|_| start + 1 == behind) else {
            return;
        };

        // A write during the read would have removed the entry.
        let is_unwritten = suspect.since < read.number;
        match end {
            ReadEnd::SucceededLate(contents) if is_unwritten => {
                suspect.finding = Finding::Late(contents);
            }
            ReadEnd::FailedSlowly if is_unwritten && read.attempt == ReadAttempt::Second => {
                suspect.finding = Finding::FailedTwice;
            }
            ReadEnd::FailedSlowly if suspect.finding == Finding::Unproven => {
                suspect.finding = Finding::FailedOnce;
            }
            _ => {}
        }
    }

    /// Suspects some blocks. If the memory is full, it forgets the unproven ones first.
    pub(crate) fn add(&mut self, blocks: Range<u64>) {
        for at in blocks {
            if self.contains(at) {
                continue;
            }
            if self.blocks.len() == BLOCKS_MAX {
                self.blocks
                    .retain(|_, old| old.finding != Finding::Unproven);
            }
            if self.blocks.len() == BLOCKS_MAX {
                self.blocks.clear();
            }

            let suspect = Suspect {
                finding: Finding::Unproven,
                since: self.reads,
                is_new: true,
            };
            self.blocks.insert(at, suspect);
        }
    }

    pub(crate) fn forget(&mut self, blocks: Range<u64>) {
        while let Some((&at, _)) = self.blocks.range(blocks.clone()).next() {
            self.blocks.remove(&at);
        }
    }

    /// Allows one more second attempt for each block, because a weak sector sometimes recovers.
    pub(crate) fn allow_retries(&mut self) {
        for suspect in self.blocks.values_mut() {
            if suspect.finding == Finding::FailedTwice {
                suspect.finding = Finding::FailedOnce;
            }
        }
    }

    /// Returns the blocks that have become suspects since the last call, in order.
    pub(crate) fn take_new(&mut self) -> Vec<u64> {
        let mut new = Vec::new();
        for (at, suspect) in &mut self.blocks {
            if std::mem::take(&mut suspect.is_new) {
                new.push(*at);
            }
        }
        new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(suspects: &mut SuspectBlocks) -> StartedRead {
        match suspects.plan(5..6, ReadAttempt::Second) {
            ReadPlan::AskDevice(read) => read,
            _ => panic!("the device gets no read"),
        }
    }

    fn late() -> ReadEnd {
        ReadEnd::SucceededLate(Bytes::from_static(b"old"))
    }

    #[test]
    fn late_contents_serve_until_a_write() {
        let mut suspects = SuspectBlocks::default();
        suspects.add(0..8);
        let read = start(&mut suspects);
        suspects.note(&read, late());
        let plan = suspects.plan(5..6, ReadAttempt::First);
        assert!(matches!(plan, ReadPlan::Answer(_)));

        suspects.forget(5..6);
        start(&mut suspects);
    }

    #[test]
    fn overtaken_reads_conclude_nothing() {
        for end in [late(), ReadEnd::FailedSlowly] {
            let mut suspects = SuspectBlocks::default();
            suspects.add(0..8);
            let read = start(&mut suspects);
            suspects.forget(5..6);
            suspects.note(&read, end);
            start(&mut suspects);
        }
    }

    #[test]
    fn a_full_memory_keeps_proven_errors() {
        let mut suspects = SuspectBlocks::default();
        suspects.add(0..8);
        let read = start(&mut suspects);
        suspects.note(&read, ReadEnd::FailedSlowly);
        suspects.add(0..2 * BLOCKS_MAX as u64);
        assert!(suspects.has_failed_twice(5) && suspects.blocks.len() <= BLOCKS_MAX);
    }
}
