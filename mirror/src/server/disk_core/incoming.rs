//! A group or a note on its way into the log, with the blocks that it touches.

use crate::api::Kind;
use crate::contents::Contents;
use crate::format::log::{RecordKind, SKIPPED_MAX};
use crate::format::places::SlotPlaces;
use crate::format::{Addr, tag_block_of};
use crate::message::{Slot, WriteHead, WriteMode, Writer};
use cluster::config::CopyMap;
use cluster::{BLOCK_SIZE, Epoch, MirrorId};
use std::ops::Range;

/// A group or a note for the log.
#[derive(Clone, Debug)]
pub(crate) struct Incoming {
    pub kind: RecordKind,
    pub head: WriteHead,
    pub data: Contents,
    pub places: SlotPlaces,
    /// The epoch in which the server accepted it.
    pub epoch: Epoch,
    /// Whether the copy is being synced.
    pub is_syncing: bool,
}

impl Incoming {
    /// Creates a note that groups of a mirror are certain. If `writer` is `None`, it covers all
    /// writers.
    pub(crate) fn forget(mirror: MirrorId, writer: Option<Writer>, epoch: Epoch) -> Incoming {
        let head = WriteHead {
            mirror,
            mode: WriteMode::Normal,
            writer: writer.unwrap_or_default(),
            wseq: 0,
            completed_upto: 0,
            clock: 0,
            fresh_data: false,
            slots: Vec::new(),
        };
        Incoming {
            kind: RecordKind::Forget,
            head,
            data: Contents::default(),
            places: SlotPlaces::default(),
            epoch,
            is_syncing: false,
        }
    }

    /// Creates a write that resets blocks, as if they had never been written. `None` if the map has
    /// no place for one of them.
    pub(crate) fn clearing(
        mirror: MirrorId,
        map: &CopyMap,
        blocks: &[u32],
        epoch: Epoch,
    ) -> Option<Incoming> {
        let blank = |index: &u32| Slot {
            index: *index,
            len: 1,
            ..Slot::default()
        };
        let mut incoming = Incoming::forget(mirror, None, epoch);
        incoming.kind = RecordKind::Write;
        incoming.head.mode = WriteMode::Clear;
        incoming.head.slots = blocks.iter().map(blank).collect();
        incoming.places = SlotPlaces::of(map, &incoming.head.slots)?;
        Some(incoming)
    }

    /// Maximum number of blocks that it can take in the log.
    pub(crate) fn log_blocks_max(&self) -> u64 {
        let skipped = if self.has_runs() {
            SKIPPED_MAX / BLOCK_SIZE
        } else {
            0
        };
        // A block of the head holds 64 slots. The two spare blocks cover the record's fixed part,
        // the positions, and the rounding.
        let head = 2 + self.head.slots.len() / 63 + skipped;
        (head + self.data.count()) as u64
    }

    /// Whether it writes runs. These take little space in the log, but change many tags.
    pub(crate) fn has_runs(&self) -> bool {
        self.kind == RecordKind::Write && self.head.slots.iter().any(Slot::is_run)
    }

    /// Whether a slot's contents may bypass the log. A recovery needs a writer's structures exactly
    /// as they were sent.
    pub(super) fn may_bypass(&self, slot: &Slot) -> bool {
        self.head.fresh_data
            && slot.has_data
            && (matches!(slot.tag.kind, Kind::Data | Kind::Kept)
                || self.head.mode != WriteMode::Normal)
    }

    /// The blocks that it writes, with neighbours on the disk joined.
    pub(crate) fn spans(&self) -> impl Iterator<Item = Range<Addr>> {
        let mut areas = self.head.slots.iter().map(|slot| self.places.area(slot));
        let mut next = areas.next();
        std::iter::from_fn(move || {
            let mut span = next.take()?;
            for area in areas.by_ref() {
                if area.start != span.end {
                    next = Some(area);
                    break;
                }
                span.end = area.end;
            }
            Some(span)
        })
    }

    pub(crate) fn tag_blocks(&self) -> impl Iterator<Item = u32> {
        self.spans()
            .flat_map(|span| tag_block_of(span.start)..=tag_block_of(span.end - 1))
    }
}
