//! Lets versions pass others that wait for another mirror.
//!
//! `pump` submits whole levels, which makes few groups. But the inode of a large file may wait
//! minutes for its data to cross a slow network. It must not hold up the `fsync` of an unrelated
//! file in its level, or in a higher one.
//!
//! Invariant: if one version of an object stays behind, so do its others in the same level and
//! above. So the result is the same as if only the other objects had been flushed.

use super::{Submission, VersionId, WriteBack};
use crate::api::ObjectId;
use cluster::MirrorId;
use std::collections::BTreeSet;

impl WriteBack {
    /// Like `pump`, but also submits the parts of levels that need not wait. It examines all
    /// waiting versions, so the caller calls it only now and then.
    pub fn overtake(&mut self) -> Vec<Submission> {
        let mut out = self.pump();
        for (mirror, levels) in self.queue.clone() {
            let mut held = BTreeSet::new();
            for level in levels.into_values() {
                let ids = self.unhindered(mirror, level, &mut held);
                for id in &ids {
                    if let Some((key, weight)) =
                        self.versions.get(id).map(|v| (v.key(), v.weight()))
                    {
                        self.unqueue(*id, key, weight);
                    }
                }
                if !ids.is_empty() {
                    self.submit(ids, 0, &mut out);
                }
            }
        }

        out
    }

    /// Returns the versions of a level that can go now. Adds the objects of the others to `held`.
    fn unhindered(
        &self,
        mirror: MirrorId,
        mut level: BTreeSet<VersionId>,
        held: &mut BTreeSet<ObjectId>,
    ) -> Vec<VersionId> {
        loop {
            let before = level.len();
            level.retain(|id| {
                let Some(v) = self.versions.get(id) else {
                    return false;
                };

                let stays_behind = |other: &VersionId| {
                    let other = self.versions.get(other);
                    other.is_some_and(|w| {
                        w.block.mirror == mirror && w.ticket.is_none() && held.contains(&w.object)
                    })
                };
                let older = self
                    .chains
                    .get(&v.block)
                    .into_iter()
                    .flatten()
                    .filter(|other| *other < id);
                let waits = held.contains(&v.object)
                    || !self.ready(*id)
                    || v.deps.iter().chain(older).any(stays_behind)
                    || v.data_of.iter().any(|(object, _)| held.contains(object));
                if waits {
                    held.insert(v.object);
                }
                !waits
            });

            // Merged versions can come after later ones.
            if level.len() == before {
                return level.into_iter().collect();
            }
        }
    }
}
