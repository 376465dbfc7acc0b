//! Finds the blocks in which a copy differs from its source.

use super::Work;
use crate::api::Version;
use crate::format::TagEntry;
use crate::message::TagState;
use cluster::Epoch;
use std::collections::BTreeMap;

/// A block that the comparison of tags has not settled.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Finding {
    Differs,
    /// The tags agree. But a disk that has failed before may have a block's tag without its
    /// contents.
    Doubtful,
}

impl Work<'_> {
    /// Finds the blocks of a range that may differ from those of a source, in ascending order.
    pub(super) async fn compare(&self, first: u32, count: u32) -> Option<Vec<(u32, Finding)>> {
        let since = self.since;
        let mut theirs = self.changes_at_sources(first, count).await?;
        let is_unchanged = self.copy.is_unchanged(first, count, since);
        if theirs.is_empty() && is_unchanged {
            return Some(Vec::new());
        }

        let is_doubtful = self.is_doubtful();
        let is_blank = is_unchanged && since == Epoch(0) && !is_doubtful;
        let ours = if is_blank {
            vec![Some(TagEntry::default()); count as usize]
        } else {
            let _turn = self.copy.disk.governor.turn(self.chore).await;
            self.copy.tags(first, count).await.ok()?
        };

        let mut findings = Vec::new();
        for (ours, index) in ours.into_iter().zip(first..) {
            let theirs = theirs.remove(&index);
            let differs = match (ours, theirs) {
                (None, _) | (_, Some(TagState::Damaged)) => true,
                (Some(o), _) if o.lost => true,
                (Some(o), Some(theirs)) => theirs != TagState::Written(o.version, o.checksum),
                (Some(o), None) => o.version > Version(0) && o.version.epoch() >= since,
            };
            if differs {
                findings.push((index, Finding::Differs));
            } else if is_doubtful && ours.is_some_and(|o| o.has_data) {
                findings.push((index, Finding::Doubtful));
            }
        }

        Some(findings)
    }

    /// A returning copy asks all sources, because one with an outdated tag would call a changed
    /// block unchanged. A new copy reads each block, and so notices such a tag by itself.
    async fn changes_at_sources(&self, first: u32, count: u32) -> Option<BTreeMap<u32, TagState>> {
        let inquiry = self.inquiry();
        let is_new = self.view.config.background.is_new(self.mirror, self.disk);
        let mut united = None::<BTreeMap<u32, TagState>>;
        for source in &self.sources {
            let changes = inquiry.changes(source.disk, first..first + count, self.since);
            let Some(changes) = changes.await else {
                continue;
            };
            if is_new {
                return Some(changes);
            }

            let united = united.get_or_insert_default();
            for (index, state) in changes {
                if *united.entry(index).or_insert(state) != state {
                    united.insert(index, TagState::Damaged);
                }
            }
        }
        united
    }
}
