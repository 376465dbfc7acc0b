//! Remembers the groups that may not be complete on all copies, because a recovery compares only
//! these.

use super::{DiskCore, Incoming, counter};
use crate::api::Version;
use crate::contents::Contents;
use crate::format::log::{Record, RecordKind};
use crate::format::places::SlotPlaces;
use crate::message::{WriteHead, WriteMode, Writer};
use cluster::{Epoch, MirrorId, VecSet};
use std::collections::BTreeMap;

/// A group that may not be complete on all members.
#[derive(Clone, Debug)]
pub(crate) struct Uncertain {
    pub head: WriteHead,
    /// Contents of the slots. After a restart, those that are not in the log are missing. Until
    /// then all stay in memory. The block may have later contents by now, and a recovery that is
    /// interrupted must not leave these on another copy.
    pub data: Contents,
    pub places: SlotPlaces,
    pub epoch: Epoch,
    /// Sequence number of the group's record.
    pub sequence: u64,
}

impl DiskCore {
    /// Takes back the completion of a group that a recovery has written again. If that recovery
    /// ends early, the next one must find the group, because only some copies have its new
    /// versions. The writer announces its complete groups again after each recovery.
    pub(super) fn reopen_renewed(&mut self, record: &Record) {
        // The records of a recovery call no group complete.
        if record.kind == RecordKind::Write
            && record.completed_upto == 0
            && let Some(upto) = self.completed.get_mut(&(record.mirror, record.writer))
        {
            *upto = record.wseq.saturating_sub(1).min(*upto);
        }
    }

    /// Remembers a record's group as uncertain, unless its writer has completed it.
    pub(super) fn note_uncertain(&mut self, record: &Record, data: Contents, live: bool) {
        let completed = self.completed.get(&(record.mirror, record.writer));
        if completed.is_some_and(|upto| *upto >= record.wseq) {
            return;
        }

        let key = (record.writer, record.wseq);
        let groups = self.uncertain.entry(record.mirror).or_default();
        if record.kind == RecordKind::Carry {
            if let Some(group) = groups.get_mut(&key) {
                group.sequence = record.sequence;
                return;
            }
            if live {
                // The group became certain while its carry record was being written.
                return;
            }
        }

        let head = WriteHead {
            mirror: record.mirror,
            mode: WriteMode::Normal,
            writer: record.writer,
            wseq: record.wseq,
            completed_upto: record.completed_upto,
            clock: 0,
            fresh_data: false,
            slots: record.slots.iter().map(|logged| logged.slot).collect(),
        };
        let group = Uncertain {
            head,
            data,
            places: record.places.clone(),
            epoch: record.epoch,
            sequence: record.sequence,
        };
        groups.insert(key, group);
    }

    /// Records that a writer's groups are complete on all members up to a number.
    pub(crate) fn complete(&mut self, mirror: MirrorId, writer: Writer, upto: u64) {
        let known = self.completed.entry((mirror, writer)).or_default();
        if *known >= upto {
            return;
        }
        *known = upto;
        if let Some(groups) = self.uncertain.get_mut(&mirror) {
            while let Some((key, _)) = groups.range((writer, 0)..=(writer, upto)).next() {
                let key = *key;
                groups.remove(&key);
            }
        }
    }

    /// Makes groups of a mirror certain. If `writer` is `None`, this covers all writers.
    pub(crate) fn forget(&mut self, mirror: MirrorId, writer: Option<Writer>) {
        let Some(writer) = writer else {
            let groups = self.uncertain.remove(&mirror).unwrap_or_default();
            for slot in groups.values().flat_map(|group| &group.head.slots) {
                let lowest = self.abandoned_from.entry(mirror).or_insert(u64::MAX);
                *lowest = counter(slot.version).min(*lowest);
            }
            self.completed.retain(|(other, _), _| *other != mirror);
            return;
        };

        if let Some(groups) = self.uncertain.get_mut(&mirror) {
            groups.retain(|(other, _), _| *other != writer);
        }
        self.completed.remove(&(mirror, writer));
    }

    /// Whether a version on a syncing copy may belong to a group that reached no other copy.
    pub(crate) fn may_be_abandoned(&self, mirror: MirrorId, version: Version) -> bool {
        let lowest = self.abandoned_from.get(&mirror);
        lowest.is_some_and(|lowest| counter(version) >= *lowest)
    }

    /// Writers with uncertain groups in a mirror.
    pub(crate) fn uncertain_writers(&self, mirror: MirrorId) -> VecSet<Writer> {
        self.uncertain
            .get(&mirror)
            .into_iter()
            .flat_map(|g| g.keys().map(|(w, _)| *w))
            .collect()
    }

    /// Uncertain groups of a mirror that follow `after`, in order.
    pub(crate) fn uncertain_after(
        &self,
        mirror: MirrorId,
        after: Option<(Writer, u64)>,
    ) -> impl Iterator<Item = &Uncertain> + use<'_> {
        use std::ops::Bound::{Excluded, Unbounded};
        let from = after.map_or(Unbounded, Excluded);
        self.uncertain
            .get(&mirror)
            .into_iter()
            .flat_map(move |g| g.range((from, Unbounded)).map(|(_, u)| u))
    }

    /// Whether a block's version belongs to an uncertain group.
    pub(crate) fn is_uncertain(&self, mirror: MirrorId, index: u32, version: Version) -> bool {
        let groups = self.uncertain.get(&mirror);
        let mut groups = groups
            .into_iter()
            .flat_map(BTreeMap::values)
            .filter(|u| u.epoch == version.epoch());
        groups.any(|u| {
            u.head
                .slots
                .iter()
                .any(|s| s.version == version && (s.index..s.index + s.len).contains(&index))
        })
    }

    /// Returns carry records for the uncertain groups whose records are before `upto`. Once they
    /// are at the head of the log, it can be freed up to `upto`.
    pub(crate) fn carry(&self, upto: u64) -> Vec<Incoming> {
        self.uncertain
            .values()
            .flat_map(BTreeMap::values)
            .filter(|g| g.sequence < upto)
            .map(|g| Incoming {
                kind: RecordKind::Carry,
                data: Contents::default(),
                head: g.head.clone(),
                places: g.places.clone(),
                epoch: g.epoch,
                is_syncing: false,
            })
            .collect()
    }
}
