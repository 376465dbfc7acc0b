//! Counts the saves of a store, so that a node which was restored from an image can be told from
//! one that was only off. Pure.
//!
//! Invariants:
//! - A count leaves its node only after it is durable. So no power failure looks like a restore.
//! - A process counts only after it has caught up with a leader. So a restored node cannot overtake
//!   the count that exposes it, however often it restarts.
//!
//! Excludes: what a node concludes from the counts (`raft::cold_start`).

use crate::store::{Batch, Saved};
use cluster::VecMap;
use cluster::config::Position;
use cluster::node::StorePosition;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// A store saves for the sake of the counts at most once in so many ticks. A witness learns
/// of a write from the writer's next count, so its peers have saved its own within thrice that
/// time.
pub(crate) const COUNT_TICKS: u64 = 200;

/// How far a store has got.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SaveCount {
    /// Rises when the node leaves a restore behind, and so passes each count of the lost time.
    leaps: u64,
    saves: u64,
}

impl SaveCount {
    fn next(self) -> SaveCount {
        SaveCount {
            saves: self.saves.saturating_add(1),
            ..self
        }
    }

    /// The position of the store with this [`Saved::memory`].
    pub(crate) fn position_of(self, memory: u32) -> StorePosition {
        let count = [self.leaps, self.saves];
        StorePosition { memory, count }
    }

    fn leap(self) -> SaveCount {
        SaveCount {
            leaps: self.leaps.saturating_add(1),
            saves: 0,
        }
    }
}

/// The id of a store in Raft: its node, and its [`Saved::memory`].
pub(crate) type StoreId = u64;

/// The last write of each disk, by the identity in its label.
pub(crate) type DiskPositions = VecMap<[u8; 16], Position>;

/// The counts that a store keeps.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    pub(crate) own: SaveCount,
    /// The highest count of each store that this node has heard of, also of its own.
    pub(crate) heard: VecMap<StoreId, SaveCount>,
    /// Whether this node was restored, and no recovery has dealt with its disks yet.
    pub(crate) doubts_disks: bool,
}

impl Counts {
    /// Whether a store with this count has once had a higher one.
    pub(crate) fn expose(&self, store: StoreId, count: SaveCount) -> bool {
        self.heard.get(&store).is_some_and(|heard| *heard > count)
    }

    /// Continues above all that anybody is known to remember of this store.
    pub(crate) fn leap(&mut self, me: StoreId) {
        let heard = self.heard.get(&me).copied().unwrap_or_default();
        self.own = self.own.max(heard).leap();
    }
}

/// What a process leaves for its successor, in a place that ends with the machine's boot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunNote {
    /// See [`Saved::memory`].
    pub(crate) memory: u32,
    pub(crate) count: SaveCount,
    pub(crate) positions: DiskPositions,
}

/// What a [`RunNote`] proves about the time since the node's last process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Continuity {
    /// Nothing: the machine has booted, perhaps from an image.
    #[default]
    Unknown,
    /// Only the daemon has restarted.
    Unbroken,
    /// The store is the same, but a disk lacks writes.
    OldDisk,
    /// The store has had a higher count.
    OldStore,
}

impl Continuity {
    pub(crate) fn shows_restore(self) -> bool {
        matches!(self, Continuity::OldDisk | Continuity::OldStore)
    }
}

impl RunNote {
    /// The note of a process that has left this store, and has written to no disk.
    pub fn of(saved: &Saved) -> RunNote {
        RunNote {
            memory: saved.memory,
            count: saved.counts.own,
            positions: VecMap::new(),
        }
    }

    /// Compares the note with the store and the disks that a new process finds.
    pub(crate) fn compare(&self, saved: &Saved, disks: &DiskPositions) -> Continuity {
        let count = saved.counts.own;
        if self.memory != saved.memory {
            return Continuity::Unknown;
        }
        if count < self.count {
            return Continuity::OldStore;
        }

        // With `pulsar recover`, the administrator has accepted the disks as they are.
        let has_leapt = count.leaps > self.count.leaps;
        let is_old = |(disk, noted)| disks.get(disk).is_some_and(|found| found < noted);
        if !has_leapt && self.positions.iter().any(is_old) {
            return Continuity::OldDisk;
        }
        Continuity::Unbroken
    }
}

/// Keeps the counts of one process, and decides when its store saves them.
pub(crate) struct Counter {
    me: StoreId,
    /// Its own count includes the saves that are not durable yet.
    counts: Counts,
    durable: SaveCount,
    /// The own count after each batch that is being made durable, oldest first.
    saving: VecDeque<SaveCount>,
    /// Whether the cluster's data has changed since the own count has last risen.
    has_new_data: bool,
    /// Whether the store lacks some of the counts.
    is_unsaved: bool,
    /// The first tick at which the store may save for the sake of the counts.
    next_save: u64,
}

impl Counter {
    pub(crate) fn new(me: StoreId, counts: Counts) -> Counter {
        Counter {
            me,
            durable: counts.own,
            counts,
            saving: VecDeque::new(),
            has_new_data: false,
            is_unsaved: false,
            next_save: 0,
        }
    }

    pub(crate) fn durable(&self) -> SaveCount {
        self.durable
    }

    /// The counts that this node may tell its peers.
    pub(crate) fn public(&self) -> Counts {
        Counts {
            own: self.durable,
            ..self.counts.clone()
        }
    }

    /// Whether somebody remembers a higher count of this store.
    pub(crate) fn is_restored(&self) -> bool {
        self.exposes(self.me, self.counts.own)
    }

    /// See [`Counts::expose`].
    pub(crate) fn exposes(&self, store: StoreId, count: SaveCount) -> bool {
        self.counts.expose(store, count)
    }

    /// Notes a count that a store has had.
    pub(crate) fn hear(&mut self, store: StoreId, count: SaveCount) {
        let is_own = store == self.me;
        let heard = self.counts.heard.get(&store).copied().unwrap_or_default();
        if count <= heard || is_own && count <= self.counts.own {
            return;
        }

        self.counts.heard.insert(store, count);
        self.is_unsaved = true;
        if is_own {
            // The proof must outlive a reboot, because the peer that has it may not return.
            self.counts.doubts_disks = true;
            self.next_save = 0;
        }
    }

    /// See [`Counts::doubts_disks`].
    pub(crate) fn doubts_disks(&self) -> bool {
        self.counts.doubts_disks
    }

    pub(crate) fn trust_disks(&mut self) {
        self.counts.doubts_disks = false;
        self.is_unsaved = true;
        self.next_save = 0;
    }

    /// Forgets the stores of nodes that have left the cluster.
    pub(crate) fn retain(&mut self, is_listed: impl Fn(StoreId) -> bool) {
        let me = self.me;
        let heard = &mut self.counts.heard;
        heard.retain(|store, _| *store == me || is_listed(*store));
    }

    pub(crate) fn note_new_data(&mut self) {
        self.has_new_data = true;
    }

    /// Leaves a restore behind.
    pub(crate) fn leap(&mut self) {
        self.counts.leap(self.me);
        self.is_unsaved = true;
        self.next_save = 0;
    }

    /// Returns a batch for the sake of the counts, if one is due. New counts of the peers alone do
    /// not raise the own one, or an idle cluster would never stop saving.
    pub(crate) fn due_batch(&mut self, now: u64, may_count: bool) -> Option<Batch> {
        let must_count = may_count && self.has_new_data;
        if now < self.next_save || !(must_count || self.is_unsaved) {
            return None;
        }

        self.next_save = now + COUNT_TICKS;
        let mut batch = Batch::default();
        self.add_to(&mut batch, must_count);
        Some(batch)
    }

    /// Lets a batch that will be durable save the counts too.
    pub(crate) fn add_to(&mut self, batch: &mut Batch, is_counted: bool) {
        if is_counted {
            self.counts.own = self.counts.own.next();
            self.has_new_data = false;
        }
        self.is_unsaved = false;
        batch.counts = Some(self.counts.clone());
    }

    /// Notes that the store has got a batch, with or without counts.
    pub(crate) fn begin_save(&mut self, batch: &Batch) {
        let before = self.saving.back().copied().unwrap_or(self.durable);
        let after = batch.counts.as_ref().map_or(before, |counts| counts.own);
        self.saving.push_back(after);
    }

    /// The oldest batch is durable.
    pub(crate) fn saved(&mut self) {
        if let Some(count) = self.saving.pop_front() {
            self.durable = count;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::ids::Epoch;

    fn store(saves: u64) -> Saved {
        let mut saved = Saved::default();
        saved.counts.own.saves = saves;
        saved
    }

    fn disk_at(sequence: u64) -> DiskPositions {
        let epoch = Epoch(3);
        [([1; 16], Position { epoch, sequence })].into()
    }

    #[test]
    fn a_note_tells_restarts_from_restores() {
        let note = RunNote {
            positions: disk_at(20),
            ..RunNote::of(&store(5))
        };
        let found = |saves, sequence| note.compare(&store(saves), &disk_at(sequence));
        assert_eq!(found(5, 20), Continuity::Unbroken);
        assert_eq!(found(6, 21), Continuity::Unbroken, "the note may lag");
        assert_eq!(found(5, 19), Continuity::OldDisk);
        assert_eq!(found(4, 20), Continuity::OldStore);

        let without_disk = note.compare(&store(5), &VecMap::new());
        assert_eq!(without_disk, Continuity::Unbroken);
        let mut recovered = store(4);
        recovered.counts.leap(1);
        assert_eq!(note.compare(&recovered, &disk_at(1)), Continuity::Unbroken);
        let replaced = Saved {
            memory: 7,
            ..store(0)
        };
        assert_eq!(note.compare(&replaced, &disk_at(20)), Continuity::Unknown);
    }

    #[test]
    fn only_a_durable_count_is_public() {
        let mut counter = Counter::new(1, Counts::default());
        counter.note_new_data();
        let batch = counter.due_batch(0, true).unwrap();
        counter.begin_save(&batch);
        assert_eq!(counter.public().own, SaveCount::default());

        counter.saved();
        assert_eq!(counter.public().own, batch.counts.unwrap().own);
    }
}
