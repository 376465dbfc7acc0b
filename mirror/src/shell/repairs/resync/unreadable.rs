//! Decides what a syncing copy does with the blocks that no source can supply.
//!
//! The copy keeps its own block if something proves that block current. Otherwise it marks the
//! block as lost, so that it never serves outdated contents. The marker keeps these contents
//! (`repairs::older`).

use super::Work;
use crate::format::digest;
use crate::message::{Damage, Request};
use crate::repairs::verdict::{CopyState, Evidence, StoredBlock, Verdict};
use cluster::BlockNo;

impl Work<'_> {
    /// Returns what the copy must write for these blocks, and reports the lost ones. `None` if the
    /// resync must try again.
    pub(super) async fn settle_unreadable(&self, theirs: &[Evidence]) -> Option<Vec<StoredBlock>> {
        let mirror = self.mirror;
        let ours = self
            .read_own(theirs, &|blocks| Request::Reread { mirror, blocks })
            .await?;
        let older = self
            .read_own(theirs, &|blocks| Request::ReadOlder { mirror, blocks })
            .await?;
        let equal = self.with_equal_contents(theirs, &ours).await?;

        let mut writes = Vec::new();
        for ((theirs, ours), older) in theirs.iter().zip(&ours).zip(&older) {
            let index = theirs.index;
            if equal.contains(&index) || self.is_current(theirs, ours) {
                self.note_source_damage(index);
            } else if let Verdict::Lost(damage) = theirs.verdict() {
                let older = ours.current().or(older.current());
                let epoch = self.view.epoch();
                writes.push(StoredBlock::marker(mirror, index, damage, epoch, older));
                self.client
                    .report_lost(BlockNo::new(mirror, index), damage.owner());
            } else {
                writes.push(StoredBlock::blank(index));
            }
        }
        Some(writes)
    }

    /// Reads the same blocks from the copy here.
    async fn read_own(
        &self,
        blocks: &[Evidence],
        request: &(dyn Fn(Vec<u32>) -> Request + Sync),
    ) -> Option<Vec<Evidence>> {
        let mut own = Vec::from_iter(blocks.iter().map(|b| Evidence::new(b.index, false)));
        self.inquiry()
            .read_from(self.disk, &mut own, &|_| true, request)
            .await;
        own.iter().all(|block| !block.is_incomplete).then_some(own)
    }

    /// Whether the tags and the bitmaps prove that the copy has a block's current state.
    fn is_current(&self, theirs: &Evidence, ours: &Evidence) -> bool {
        let is_free_there = theirs
            .states()
            .all(|(_, state)| state == CopyState::DamagedButFree);
        match (ours.verdict(), theirs.verdict()) {
            (Verdict::NeverWritten, _) => is_free_there,
            (Verdict::Intact(own), _) if is_free_there && !own.is_in_use() => true,
            (Verdict::Intact(own), Verdict::Lost(damage)) => {
                let version = own.slot.version;
                // The copy gets each write of this epoch from its writer.
                let is_later = version.epoch() >= self.view.epoch()
                    && version.counter() > damage.version.counter();
                let is_same = damage.tag.is_some() && version.counter() == damage.version.counter();
                is_later || is_same
            }
            (Verdict::Intact(own), Verdict::NeverWritten) => self.fills_hole(own),
            _ => false,
        }
    }

    /// Whether the sources lack a block because an earlier release has left holes in them. The
    /// other explanation is a write that reached only this copy, and was never acknowledged.
    fn fills_hole(&self, own: &StoredBlock) -> bool {
        let config = &self.view.config;
        let version = own.slot.version;
        let mut sources = self.sources.iter();
        own.is_in_use()
            && config.rollbacks.is_filled(self.mirror, self.disk)
            && !self
                .copy
                .disk
                .with(|core| core.may_be_abandoned(self.mirror, version))
            && sources.all(|s| config.may_have_hole_for(self.mirror, s.disk, version.epoch()))
    }

    /// If a source has lost only the tag of a block, its contents show whether the copy's block is
    /// current. Returns the blocks for which they do.
    async fn with_equal_contents(
        &self,
        theirs: &[Evidence],
        ours: &[Evidence],
    ) -> Option<Vec<u32>> {
        let mut equal = Vec::new();
        for source in &self.sources {
            let mut questions = Vec::new();
            for (theirs, ours) in theirs.iter().zip(ours) {
                if let Some(own) = ours.current()
                    && let Some(data) = &own.data
                    && let Verdict::Lost(newest) = theirs.verdict()
                    && newest.version.counter() <= own.slot.version.counter()
                    && theirs.state_on(source.disk).is_some_and(may_have_contents)
                {
                    questions.push((theirs.index, Some(digest(data))));
                }
            }
            equal.extend(self.inquiry().with_contents(source.disk, questions).await?);
        }
        Some(equal)
    }
}

/// Whether a source's current contents may lie below its damaged or outdated tag. A marker of a
/// lost tag covers only what the disk had before its own resync.
fn may_have_contents(state: CopyState) -> bool {
    matches!(state, CopyState::Damaged(damage) if damage == Damage::OF_TAG || damage.tag.is_some())
}
