//! Sorts the write-behind out after an absence of the node: drops some sets of objects, and submits
//! the others again.
//!
//! Invariant: a version that has survived the node's death is not written again. Its block would go
//! back in time, or its free would hit a block that another node has allocated since.
//!
//! Excludes: which sets may stay (`shell::returning`).

use super::ties::SetId;
use super::{FlushId, Settled, Submission, Ticket, Version, VersionId, WriteBack};
use crate::api::{Content, Extent, ObjectId, WriteClass};
use crate::tokens::message::{region_of, region_of_object};
use cluster::{BlockNo, MirrorId};
use std::collections::{BTreeMap, BTreeSet};

/// Dirty objects that stay or go together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TiedSet {
    /// The objects with versions.
    pub objects: BTreeSet<ObjectId>,
    /// The mirrors in which the versions write or free blocks.
    pub mirrors: BTreeSet<MirrorId>,
    /// The regions of their new blocks. These look free to the other nodes.
    pub allocates_in: BTreeSet<ObjectId>,
    /// The inodes whose frees have reached the disks. Another node may have given such a number to
    /// a new file in their region.
    pub freed: BTreeSet<ObjectId>,
    /// See [`crate::Operation::is_of_service`].
    pub is_of_service: bool,
    /// The projects in which the objects have changed under a tenancy. `None` stands for those that
    /// have had none.
    pub tenancies: BTreeSet<Option<u32>>,
}

impl TiedSet {
    /// All whose use by another node can cost the set.
    pub fn needs(&self) -> impl Iterator<Item = ObjectId> {
        let own = self.objects.iter().chain(&self.allocates_in).copied();
        own.chain(self.frees_in())
    }

    /// Whether the uses of other nodes cost the set. `leased_anew` has the used regions in which
    /// they may have found its freed inodes.
    pub fn conflicts_with(
        &self,
        used: &BTreeSet<ObjectId>,
        leased_anew: &BTreeSet<ObjectId>,
    ) -> bool {
        !self.objects.is_disjoint(used)
            || !self.allocates_in.is_disjoint(used)
            || self.frees_in().any(|region| leased_anew.contains(&region))
    }

    fn frees_in(&self) -> impl Iterator<Item = ObjectId> {
        self.freed.iter().copied().filter_map(region_of_object)
    }
}

/// The effects of dropped versions.
#[derive(Debug, Default)]
pub struct Dropped {
    /// The blocks that programs will miss, each with its object.
    pub lost: Vec<(BlockNo, ObjectId)>,
    /// The objects that had unsaved changes.
    pub unsaved: Vec<ObjectId>,
    /// All blocks that the versions would have written or freed.
    pub blocks: Vec<Extent>,
    /// The flushes that have waited for a lost block.
    pub broken: BTreeSet<FlushId>,
    /// The flushes that have nothing left to wait for. Some of them are broken.
    pub flushed: Vec<FlushId>,
}

fn frees_inode(v: &Version) -> bool {
    v.content == Content::Free && v.object == ObjectId::Inode(v.block.pack())
}

impl WriteBack {
    /// Records the counter with which a group has left this node.
    pub fn sent(&mut self, ticket: Ticket, counter: u64) {
        if counter > 0 && self.tickets.contains_key(&ticket) {
            self.counters.insert(ticket, counter);
        }
    }

    /// All sets. `is_new` says whether this node has allocated some blocks, and they are not
    /// durable yet. `counter_of` has the counters on the disks for the blocks `in_doubt` of the
    /// objects that are `freeing`.
    pub fn sets(
        &self,
        is_new: &dyn Fn(Extent) -> bool,
        counter_of: &dyn Fn(BlockNo) -> u64,
    ) -> Vec<TiedSet> {
        let sent = self
            .counters
            .iter()
            .filter_map(|(ticket, counter)| Some((self.tickets.get(ticket)?, *counter)));
        let sent = BTreeMap::from_iter(
            sent.flat_map(|(ids, counter)| ids.iter().map(move |id| (*id, counter))),
        );
        let mut sets: BTreeMap<SetId, TiedSet> = BTreeMap::new();
        for (id, v) in &self.versions {
            let set = sets.entry(self.ties.set_of(v.object)).or_default();
            let object = self.objects.get(&v.object);
            set.objects.insert(v.object);
            set.mirrors.insert(v.block.mirror);
            if is_new(v.extent()) {
                set.allocates_in.insert(region_of(v.block));
            }

            let has_freed = frees_inode(v)
                && sent
                    .get(id)
                    .is_some_and(|counter| counter_of(v.block) >= *counter);
            if has_freed || object.is_some_and(|object| object.freed.is_some()) {
                set.freed.insert(v.object);
            }

            set.is_of_service |= self.is_of_service(v.object);
            set.tenancies
                .insert(object.and_then(|object| object.tenancy));
        }

        sets.into_values().collect()
    }

    /// The inodes that the versions free.
    pub fn freeing(&self) -> BTreeSet<ObjectId> {
        self.versions
            .values()
            .filter(|v| frees_inode(v))
            .map(|v| v.object)
            .collect()
    }

    /// The blocks of these objects that the disks may or may not have got.
    pub fn in_doubt(&self, objects: &BTreeSet<ObjectId>) -> Vec<Extent> {
        let sent = self
            .counters
            .keys()
            .filter_map(|ticket| self.tickets.get(ticket))
            .flatten();
        sent.filter_map(|id| self.versions.get(id))
            .filter(|v| objects.contains(&v.object))
            .map(|v| v.extent())
            .collect()
    }

    /// Whether a service has changed an object since it was last clean.
    pub fn is_of_service(&self, object: ObjectId) -> bool {
        self.objects
            .get(&object)
            .is_some_and(|dirty| dirty.is_of_service)
    }

    /// Drops the versions of all objects but the `kept` ones, which must be whole sets. Only the
    /// `missed` ones count as lost. The caller must then call `resume`.
    pub fn keep_only(&mut self, kept: &BTreeSet<ObjectId>, missed: &BTreeSet<ObjectId>) -> Dropped {
        let mut dropped = Dropped::default();
        let mut lost = BTreeMap::new();
        let mut ids = Vec::new();
        for (id, v) in self
            .versions
            .iter()
            .filter(|(_, v)| !kept.contains(&v.object))
        {
            if missed.contains(&v.object) {
                lost.insert(v.block, v.object);
                dropped.broken.extend(&v.flushes);
            }
            dropped.blocks.push(v.extent());
            ids.push(*id);
        }

        let mut settled = Settled::default();
        for id in ids {
            self.remove(id, &mut settled);
            self.refused.remove(&id);
        }
        dropped.blocks.extend(
            settled
                .freed
                .into_iter()
                .map(|(start, _)| Extent { start, len: 1 }),
        );
        Dropped {
            lost: lost.into_iter().collect(),
            flushed: settled.flushed,
            unsaved: settled.saved,
            ..dropped
        }
    }

    /// Settles the versions that the disks have got, and returns the rest of each group under a new
    /// ticket. The caller must submit these before any others. `counter_of` has the counters on the
    /// disks for all blocks `in_doubt`.
    pub fn resume(&mut self, counter_of: &dyn Fn(BlockNo) -> u64) -> (Settled, Vec<Submission>) {
        let mut settled = Settled::default();
        let mut again = Vec::new();
        let counters = std::mem::take(&mut self.counters);
        self.acked_early.clear();
        for (ticket, ids) in std::mem::take(&mut self.tickets) {
            let mut rest = Vec::new();
            let mut fresh_blocks = 0;
            for id in ids {
                let Some(v) = self.versions.get(&id) else {
                    continue;
                };
                if counters
                    .get(&ticket)
                    .is_some_and(|counter| self.has_survived((id, v), *counter, counter_of))
                {
                    self.settle_version(id, &mut settled);
                } else {
                    fresh_blocks += if v.class == WriteClass::FreshData {
                        v.weight()
                    } else {
                        0
                    };
                    // The disks judge the claims again.
                    self.refused.remove(&id);
                    rest.push(id);
                }
            }

            if !rest.is_empty() {
                self.submit(rest, fresh_blocks, &mut again);
            }
        }

        (settled, again)
    }

    /// A block has a higher counter if a later group has survived too, or if another node has
    /// allocated it after this free.
    fn has_survived(
        &self,
        (id, v): (VersionId, &Version),
        counter: u64,
        counter_of: &dyn Fn(BlockNo) -> u64,
    ) -> bool {
        let len = self.refused.get(&id).copied().unwrap_or(v.len);
        len > 0
            && Extent {
                start: v.block,
                len,
            }
            .blocks()
            .all(|block| counter_of(block) >= counter)
    }
}
