//! State machine of one disk: the version of each block, the place of its contents, and the
//! contents of the log.
//!
//! The shell (`shell::disk`) does the I/O between the steps. For writes the steps are: `missing`,
//! load tag blocks, `plan`, write home blocks, flush unless the plan is hasty, append records,
//! flush, `commit`. For each slice of a checkpoint they are: `checkpoint_begin`, write, flush,
//! `checkpoint_end`, write the label, flush, `release`.
//!
//! This file has the state and the label. The steps are in `plan`, `apply` and `checkpoint`. `tags`
//! has the cache of tag blocks, `uncertain` the groups that other copies may lack, and `flight` the
//! batches between `plan` and `commit`.
//!
//! Invariants:
//! - Everything that is visible (tags, bitmap, overlay) is durable: `commit` runs only after the
//!   flush.
//! - For each block and writer, a write of an earlier group never replaces one of a later group.
//!   The counter of a version is fixed when its group is first sent. The epoch of a version is the
//!   one in which the write was last confirmed.
//! - The counters of successive writers of a block grow (Lamport), so the higher counter wins.
//!   If the counters are equal, the copy keeps the write of the later epoch.
//! - While a copy is being synced, writes replace whatever it has of older epochs. Only writes of
//!   recovery do not.
//! - A record stays in the log until its blocks are home and its group is certain or carried
//!   forward.
//! - At home, no block and no tag is older than the log's tail. Either may be newer, or torn by a
//!   crash, but only if a record from the tail on restores it.
//!
//! Excludes: the right to write (`server` fences by epoch), I/O.

mod apply;
mod checkpoint;
mod flight;
mod incoming;
mod plan;
mod tags;
mod uncertain;

pub(crate) use checkpoint::Checkpoint;
#[cfg(test)]
pub(crate) use flight::UNBROKEN_BLOCKS_MAX;
pub(crate) use flight::{APPENDS_MAX, FlightBug};
pub(crate) use incoming::Incoming;
pub(crate) use plan::Plan;
pub(crate) use tags::{LOST, Lookup, has_lost};

use crate::api::Version;
use crate::devices::speed::Speed;
use crate::format::bitmap::Bitmap;
use crate::format::log::{LogState, Mark};
use crate::format::log_note::LogDamage;
use crate::format::summary::Summary;
use crate::format::{Addr, FEATURE_POSITIONS, FEATURES_OF_MEMBERS, Geometry, Label};
use crate::message::Writer;
use crate::repairs::positions::{Positions, Timeline};
use crate::server::debt::Debt;
use bytes::Bytes;
use cluster::{Epoch, MirrorId, VecMap};
use flight::Flight;
use lru::LruCache;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tags::TagBlock;
use uncertain::Uncertain;

/// Counter part of a version.
pub(crate) fn counter(version: Version) -> u64 {
    version.0 as u64
}

/// A bug that a test can plant. Each breaks a rule of the maps, and needs debug assertions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MapBug {
    /// Fresh contents with neighbouring indexes share one write.
    JoinsByIndex,
    /// The fingerprint of a region covers the addresses up to those of the next region.
    FingerprintsAcrossBorders,
    /// One read of tags covers a whole range of indexes.
    TagsAcrossBorders,
    /// A record of the log does not say that its copy is scattered.
    UnmarkedRecords,
    /// The clearing of a trimmed region forgets all uncertain groups of its mirror.
    ForgetsLiveGroups,
    /// A recovery writes the slots of a trimmed region as if their copy lay in one piece.
    KeepsTrimmedSlots,
    /// A rolled-back copy serves the blocks of the former users of its places.
    KeepsForeignBlocks,
}

#[derive(Clone)]
struct Pending {
    data: Bytes,
    sequence: u64,
}

#[derive(Clone)]
pub(crate) struct DiskCore {
    /// The areas in logical blocks. See `segments`.
    pub geometry: Geometry,
    uuid: [u8; 16],
    label: Label,
    log: LogState,
    /// Start of each record, from the tail on.
    marks: VecDeque<Mark>,
    /// Everything up to this record is durable.
    durable: u64,
    pub bitmap: Bitmap,
    pub summary: Summary,
    tags: LruCache<u32, TagBlock>,
    tags_max: usize,
    tags_dirty: usize,
    /// Unreadable tag blocks that were not reported yet, with the error.
    tags_lost: Vec<(u32, String)>,
    /// The blocks whose tags look intact, but are older than their contents.
    outdated_tags: BTreeSet<Addr>,
    changes: u64,
    /// Grows when a tag block leaves the cache that was written in this generation. Only then can
    /// a read of the tag table be outdated without the cache knowing better.
    generation: u64,
    overlay: BTreeMap<Addr, Pending>,
    debt: Debt,
    pub speed: Speed,
    writing_home: BTreeSet<Addr>,
    pub flight: Flight,
    uncertain: VecMap<MirrorId, BTreeMap<(Writer, u64), Uncertain>>,
    completed: VecMap<(MirrorId, Writer), u64>,
    /// An epoch, and the last group of each writer that was accepted in it.
    pub accepted: (Epoch, VecMap<(MirrorId, Writer), u64>),
    clock: u64,
    timeline: Timeline,
    /// Whether this incarnation of the node has written the last position of the timeline.
    pub continues_timeline: bool,
    /// How far all disks have got. The next batch or label makes this durable.
    pub heard: Positions,
    /// Set on open if part of the log cannot be read. The disk may then lack acknowledged writes.
    pub is_doubtful: bool,
    pub log_damage: LogDamage,
    /// The number of free blocks before the tail that a replay from the older label would need.
    pub older_label_blocks: u64,
    /// Set on open if the record behind the end of the log lacks some of its contents. The caller
    /// must erase it before any write. Otherwise the same contents could arrive later, and revive
    /// it.
    pub has_torn_record: bool,
    /// A planted bug: hasty records do not say so.
    #[cfg(test)]
    pub hides_haste: bool,
    /// A planted bug: a damaged tag looks as if its block was never written.
    pub hides_damaged_tags: bool,
    pub map_bug: Option<MapBug>,
    /// For each mirror, the lowest counter of the groups that were uncertain when its copy began to
    /// sync. The other copies may rightly lack these writes.
    abandoned_from: VecMap<MirrorId, u64>,
    /// See `MirrorOptions::is_offline`.
    pub is_offline: bool,
    /// See `MirrorOptions::may_discard`.
    pub may_discard: bool,
    /// Number of writes that were skipped because their counter was unexpectedly lower than the
    /// block's.
    pub conflicts: u64,
}

/// The smallest cache of tag blocks.
const TAG_BLOCKS_MIN: usize = 64;

impl DiskCore {
    /// Creates the state from a label. The caller must load the bitmap.
    pub(crate) fn new(label: Label, tags_max: usize) -> Self {
        let tail = Mark {
            pos: label.tail_pos,
            sequence: label.tail_sequence,
            chain: label.tail_chain,
        };
        let geometry = label.logical_geometry();
        DiskCore {
            geometry,
            uuid: label.uuid,
            log: LogState::new(label.ring_blocks(), tail),
            marks: VecDeque::new(),
            durable: tail.sequence - 1,
            bitmap: Bitmap::new(geometry.bitmap_blocks),
            summary: Summary::new(&label),
            tags: LruCache::unbounded(),
            tags_max: tags_max.max(TAG_BLOCKS_MIN),
            tags_dirty: 0,
            tags_lost: Vec::new(),
            outdated_tags: BTreeSet::new(),
            changes: 0,
            generation: 0,
            overlay: BTreeMap::new(),
            debt: Debt::default(),
            speed: Speed::default(),
            writing_home: BTreeSet::new(),
            flight: Flight::default(),
            uncertain: VecMap::new(),
            completed: VecMap::new(),
            accepted: (Epoch(0), VecMap::new()),
            clock: label.clock,
            timeline: label.timeline.clone(),
            continues_timeline: false,
            heard: label.heard.clone(),
            label,
            is_doubtful: false,
            log_damage: LogDamage::default(),
            older_label_blocks: 0,
            has_torn_record: false,
            #[cfg(test)]
            hides_haste: false,
            hides_damaged_tags: false,
            map_bug: None,
            abandoned_from: VecMap::new(),
            is_offline: false,
            may_discard: true,
            conflicts: 0,
        }
    }

    pub(crate) fn has_bug(&self, bug: MapBug) -> bool {
        cfg!(debug_assertions) && self.map_bug == Some(bug)
    }

    pub(crate) fn label(&self) -> &Label {
        &self.label
    }

    pub(crate) fn log(&self) -> &LogState {
        &self.log
    }

    /// See [`LogState::shorten`]. The caller must write the label before the next record.
    pub(crate) fn shorten_log(&mut self, blocks: u64) -> bool {
        self.flight.is_empty() && self.log.shorten(blocks)
    }

    /// The highest counter seen so far.
    pub(crate) fn clock(&self) -> u64 {
        self.clock
    }

    pub(crate) fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    /// Whether the disk is as an earlier release has left it, and its node was no member since. The
    /// node may still go back to that release, so the label stays as it is.
    pub(crate) fn awaits_upgrade(&self) -> bool {
        self.label.features & FEATURES_OF_MEMBERS != FEATURES_OF_MEMBERS && !self.is_offline
    }

    /// Returns the label that ends [`DiskCore::awaits_upgrade`], if the disk needs one.
    pub(crate) fn upgraded_label(&self) -> Option<Label> {
        self.awaits_upgrade().then(|| Label {
            generation: self.label.generation + 1,
            features: self.label.features | FEATURES_OF_MEMBERS,
            ..self.label.clone()
        })
    }

    fn may_relabel(&self) -> bool {
        !self.is_offline && !self.awaits_upgrade()
    }

    /// A replay and an offline repair also meet disks that lack the feature.
    fn keeps_positions(&self) -> bool {
        self.label.features & FEATURE_POSITIONS != 0
    }

    /// Returns a label that says that the disk took part in an epoch's recovery, with these copies.
    /// `None` if the current label already covers that epoch.
    pub(crate) fn label_of(&self, epoch: Epoch, copies: u64) -> Option<Label> {
        let generation = self.label.generation + 1;
        // After an offline repair, a later epoch would make the disk's node think that it has lost
        // its Raft state.
        (self.label.epoch < epoch && self.may_relabel()).then(|| Label {
            generation,
            epoch,
            copies,
            timeline: self.timeline.clone(),
            heard: self.heard.clone(),
            log_note: self.label.log_note.after_recovery(self.durable),
            ..self.label.clone()
        })
    }

    /// Returns the next label with a change. `None` if that changes nothing.
    pub(crate) fn label_with(&self, change: impl FnOnce(&mut Label)) -> Option<Label> {
        let mut label = self.label.clone();
        change(&mut label);
        (label != self.label && self.may_relabel()).then(|| Label {
            generation: label.generation + 1,
            ..label
        })
    }

    /// Adopts a durable label that changes nothing about the log.
    pub(crate) fn relabel(&mut self, label: Label) {
        self.geometry = label.logical_geometry();
        self.bitmap.grow(self.geometry.bitmap_blocks);
        self.older_label_blocks = 0;
        self.label = label;
    }

    /// Asserts what must hold between steps.
    #[cfg(test)]
    pub(crate) fn check_invariants(&self) {
        use crate::server::debt::Stretch;

        assert_eq!(
            self.tags_dirty,
            self.tags.iter().filter(|(_, t)| t.dirty != 0).count()
        );
        assert_eq!(
            self.marks.len() as u64,
            self.log.head().sequence - self.log.tail().sequence
        );

        if let Some(first) = self.marks.front() {
            assert_eq!(*first, self.log.tail());
        }
        for group in self.uncertain.values().flat_map(BTreeMap::values) {
            assert!(
                group.sequence >= self.log.tail().sequence,
                "an uncertain group's record was released"
            );
        }

        for (block, tags) in &self.tags {
            assert!(tags.dirty == 0 || self.debt.has(Stretch::of_tags(*block)));
        }
        for (addr, pending) in &self.overlay {
            assert!(self.debt.has(Stretch::of_data(*addr)));
            assert!(
                pending.sequence >= self.log.tail().sequence,
                "contents that are not home were released"
            );
        }
    }
}
