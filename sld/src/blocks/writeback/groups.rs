//! Gathers wanted versions into groups for the mirrors, and settles the groups that have become
//! durable.

use super::{Settled, Submission, Ticket, Version, VersionId, WriteBack};
use crate::api::{Content, ObjectId, RUN_MAX, WriteClass};
use crate::planted::Bug;
use cluster::{BLOCK_SIZE, Instant, MirrorId, VecMap};
use mirror::{BlockWrite, Tag, WriteGroup};

/// Up to this many blocks of fresh data are logged like other contents. The disk writes them twice,
/// but saves a seek.
const FRESH_LOGGED: usize = 16;

/// Fresh data of one mirror, for one group.
#[derive(Default)]
struct Fresh {
    ids: Vec<VersionId>,
    blocks: usize,
}

impl WriteBack {
    /// Sets whether the file system has an outdated copy that could take over. The answer must be
    /// at least as new as the last group that has become durable.
    pub fn set_has_older_copy(&mut self, has_older_copy: bool) {
        self.has_older_copy = has_older_copy;
    }

    /// Returns the groups that can be submitted now. The caller must submit them, in this order.
    pub fn pump(&mut self) -> Vec<Submission> {
        let mut out = Vec::new();
        // The last run of fresh data for each mirror.
        let mut runs: VecMap<MirrorId, Fresh> = VecMap::new();
        for (block, id) in std::mem::take(&mut self.fresh) {
            let run = runs.entry(block.mirror).or_default();
            let blocks = self.versions.get(&id).map_or(0, |v| v.weight());
            if run.blocks + blocks > RUN_MAX as usize {
                let full = std::mem::take(run);
                // Even a short run bypasses the log here, because the disk seeks for the next one.
                self.submit(full.ids, full.blocks + blocks, &mut out);
            }
            run.ids.push(id);
            run.blocks += blocks;
        }

        let mirrors: Vec<MirrorId> = self.queue.keys().copied().collect();
        for mirror in mirrors {
            while let Some((_, set)) = self
                .queue
                .get(&mirror)
                .and_then(|levels| levels.first_key_value())
            {
                if !set.iter().all(|id| self.ready(*id)) {
                    break;
                }

                let mut ids: Vec<VersionId> = set.iter().copied().collect();
                for id in &ids {
                    if let Some((key, weight)) =
                        self.versions.get(id).map(|v| (v.key(), v.weight()))
                    {
                        self.unqueue(*id, key, weight);
                    }
                }

                let mut fresh = runs.remove(&mirror).unwrap_or_default();
                if !self.can_join(&fresh, &ids) {
                    let alone = std::mem::take(&mut fresh);
                    self.submit(alone.ids, alone.blocks, &mut out);
                }

                ids.extend(fresh.ids);
                self.submit(ids, fresh.blocks, &mut out);
            }
        }

        for run in runs.into_values() {
            self.submit(run.ids, run.blocks, &mut out);
        }
        out
    }

    /// Whether fresh data can be in the same group as other versions. Then both need one flush
    /// instead of two.
    fn can_join(&self, fresh: &Fresh, others: &[VersionId]) -> bool {
        // A group has at most one version of a block.
        let is_only = |v: &Version| match v.len {
            1 => self
                .chains
                .get(&v.block)
                .is_none_or(|chain| chain.len() == 1),
            _ => self.only_run(v.extent()).is_some(),
        };
        fresh.blocks == 0
            || fresh.blocks + self.all_of(others).map(Version::weight).sum::<usize>()
                <= WriteGroup::BLOCKS_MAX
                && self.all_of(&fresh.ids).all(is_only)
    }

    fn all_of<'a>(&'a self, ids: &'a [VersionId]) -> impl Iterator<Item = &'a Version> {
        ids.iter()
            .filter_map(|id| self.versions.get(id).map(Box::as_ref))
    }

    /// Whether no version in another mirror must become durable first.
    pub(super) fn ready(&self, id: VersionId) -> bool {
        if self.planted.is(Bug::IgnoreCrossEdges) {
            return true;
        }
        let Some(v) = self.versions.get(&id) else {
            return true;
        };

        let mirror = v.block.mirror;
        v.deps
            .iter()
            .filter_map(|d| self.versions.get(d))
            .all(|d| d.block.mirror == mirror)
            && v.data_of.iter().all(|(o, upto)| {
                let sets = self.objects.get(o).into_iter().flat_map(|o| o.data.iter());
                sets.filter(|(m, _)| **m != mirror)
                    .all(|(_, set)| set.first().is_none_or(|first| first > upto))
            })
    }

    /// Makes one group of some versions of one mirror. From now on they must not change.
    pub(super) fn submit(
        &mut self,
        ids: Vec<VersionId>,
        fresh_blocks: usize,
        out: &mut Vec<Submission>,
    ) {
        let fresh_data = fresh_blocks > FRESH_LOGGED;
        let ticket = Ticket(self.id());
        let mut writes = Vec::with_capacity(ids.len());
        let mut claims = Vec::new();
        let mut mirror = MirrorId(0);
        for id in &ids {
            if let Some(v) = self.versions.get_mut(id) {
                v.ticket = Some(ticket);
                mirror = v.block.mirror;
                // The outdated copy may lack the new blocks. If it takes over, the repair needs the
                // old ones, which it finds by their tags.
                if v.class == WriteClass::FreeAfterMove && self.has_older_copy {
                    self.refused.insert(*id, 0);
                    continue;
                }

                let (tag, data) = match &v.content {
                    Content::Data(block) => (v.tag, Some(block.clone())),
                    Content::Zeros => (v.tag, None),
                    Content::Free => (Tag::default(), None),
                };
                writes.push(BlockWrite {
                    block: v.block,
                    len: v.len,
                    tag,
                    data,
                });
                v.add_claim(&mut claims);
            }
        }

        debug_assert!(writes.len() <= WriteGroup::BLOCKS_MAX);
        self.tickets.insert(ticket, ids);
        out.push(Submission {
            ticket,
            mirror,
            group: WriteGroup { writes, fresh_data },
            claims,
        });
    }

    /// Handles a group that has become durable.
    ///
    /// Acknowledgements of one mirror are settled in the order of submission, whatever the order of
    /// their arrival. Otherwise a block's newer version could be settled first, and the older one
    /// would be mistaken for the newest contents.
    pub fn acked(&mut self, ticket: Ticket) -> Settled {
        let mut settled = Settled::default();
        let Some(mirror) = self.mirror_of(ticket) else {
            return settled;
        };
        self.acked_early.insert(ticket);
        self.settle_in_order(mirror, &mut settled);
        settled
    }

    fn settle_in_order(&mut self, mirror: MirrorId, settled: &mut Settled) {
        while let Some(first) = self
            .tickets
            .keys()
            .copied()
            .find(|t| self.mirror_of(*t) == Some(mirror))
            && self.acked_early.remove(&first)
        {
            self.counters.remove(&first);
            for id in self.tickets.remove(&first).into_iter().flatten() {
                self.settle_version(id, settled);
            }
        }
    }

    /// When the oldest version of a submitted group was committed.
    pub fn born(&self, ticket: Ticket) -> Option<Instant> {
        Some(
            self.versions
                .get(self.tickets.get(&ticket)?.iter().min()?)?
                .born,
        )
    }

    /// The mirror to which a group was submitted.
    fn mirror_of(&self, ticket: Ticket) -> Option<MirrorId> {
        let first = self.tickets.get(&ticket)?.first()?;
        self.versions.get(first).map(|v| v.block.mirror)
    }

    pub(super) fn settle_version(&mut self, id: VersionId, settled: &mut Settled) {
        let Some(mut v) = self.remove(id, settled) else {
            return;
        };

        self.drop_refused(id, &mut v, settled);
        settled.durable.extend(v.extent().blocks());
        let current = v.extent().blocks().filter(|block| !self.has(*block));
        match &v.content {
            Content::Data(data) => {
                let part = |n: u32, len: u32| {
                    data.slice(n as usize * BLOCK_SIZE..(n + len) as usize * BLOCK_SIZE)
                };
                if v.len > 1 && !self.touches(v.extent()) {
                    settled
                        .clean
                        .push((v.block, v.object, v.tag, part(0, v.len)));
                } else {
                    let places = current.map(|block| (block, block.index - v.block.index));
                    settled.clean.extend(
                        places.map(|(block, n)| (block, v.object, v.tag.nth(n), part(n, 1))),
                    );
                }
            }
            // Such blocks are rarely read, so they must not displace others from the cache.
            Content::Zeros => {}
            Content::Free => {
                let is_dirty = self
                    .objects
                    .get(&v.object)
                    .is_some_and(|o| !o.all.is_empty());
                let (own, others): (Vec<_>, _) = current
                    .partition(|block| is_dirty && v.object == ObjectId::Inode(block.pack()));
                settled
                    .freed
                    .extend(others.into_iter().map(|block| (block, v.object)));
                if let Some(block) = own.first() {
                    self.objects.entry(v.object).or_default().freed = Some(*block);
                }
            }
        }
    }
}
