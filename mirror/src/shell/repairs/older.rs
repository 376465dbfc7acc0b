//! Reads, passes on and accepts the older versions that lost blocks keep.
//!
//! A returning copy may have an intact block that no current copy can read. If nothing proves that
//! the block is unchanged, it must not serve, but it may be all that is left of a file. So the
//! marker of the loss keeps its tag and contents (`TagEntry::has_older_version`).
//!
//! Invariant: only [`Inquiry::accept_older`] makes an older version readable.

use crate::api::Version;
use crate::message::{Damage, Request};
use crate::repairs::verdict::{CopyState, Evidence, StoredBlock, Verdict};
use crate::shell::client::inquiry::{Inquiry, Reader, Replacement};
use cluster::DiskId;

/// A lost block for which a copy keeps an older version.
pub(crate) struct OlderVersion {
    pub block: StoredBlock,
    /// The disks that keep it.
    holders: Vec<DiskId>,
    /// The state of the lost block on each current copy.
    copies: Vec<(DiskId, CopyState)>,
    damage: Damage,
}

impl Inquiry<'_> {
    /// Finds the older versions of those blocks that are lost. `None` if a copy does not answer.
    pub(crate) async fn older_versions(&self, all: &[Evidence]) -> Option<Vec<OlderVersion>> {
        let mut lost = Vec::new();
        let mut kept = Vec::new();
        for evidence in all {
            if let Verdict::Lost(damage) = evidence.verdict() {
                lost.push((evidence, damage));
                kept.push(Evidence::new(evidence.index, false));
            }
        }

        let mirror = self.mirror;
        let request = |blocks| Request::ReadOlder { mirror, blocks };
        for disk in self.view.config.in_sync_disks(mirror) {
            self.read_from(disk, &mut kept, &|_| true, &request).await;
        }

        let mut versions = Vec::new();
        for ((evidence, damage), kept) in lost.into_iter().zip(kept) {
            if kept.is_incomplete {
                return None;
            }
            let holders = kept.states().filter(|(_, state)| state.is_readable());
            let holders = holders.map(|(disk, _)| disk).collect();
            if let Some((_, block)) = kept.newest {
                versions.push(OlderVersion {
                    block,
                    holders,
                    copies: evidence.states().collect(),
                    damage,
                });
            }
        }
        Some(versions)
    }

    /// Gives the staying copies the older versions that only the going ones have. `None` if the
    /// caller must try again.
    pub(crate) async fn pass_on_older(&self, all: &[Evidence], going: &[DiskId]) -> Option<()> {
        let mut writes = Vec::new();
        for older in self.older_versions(all).await? {
            if older.holders.iter().any(|disk| !going.contains(disk)) {
                continue;
            }

            let index = older.block.slot.index;
            let epoch = self.view.epoch();
            let kept = Some(&older.block);
            let marker = StoredBlock::marker(self.mirror, index, older.damage, epoch, kept);
            for (disk, state) in older.copies {
                if !going.contains(&disk) {
                    writes.push(Replacement::of((disk, state), &marker));
                }
            }
        }

        let count = writes.len();
        (self.replace(writes).await.len() == count).then_some(())
    }

    /// Makes the older versions of lost blocks readable, and returns these blocks. One copy is
    /// enough for that, because reads repair the others. `None` if a copy does not answer.
    pub(crate) async fn accept_older(&self, blocks: &[u32]) -> Option<Vec<u32>> {
        let sources = self.client.sources(self.view, self.mirror, 0);
        let all = self.read(Reader::Scrub, &sources, blocks.to_vec()).await;
        if all.iter().any(|block| block.verdict() == Verdict::Unknown) {
            return None;
        }

        let mut writes = Vec::new();
        for older in self.older_versions(&all).await? {
            // The present epoch lets the resync of an absent copy find the block.
            let counter = older.damage.version.counter();
            let version = Version::new(self.view.epoch(), counter);
            let block = older.block.with_version(self.mirror, version);
            for copy in older.copies {
                writes.push(Replacement::of(copy, &block));
            }
        }

        let written = self.replace(writes).await;
        let mut accepted = Vec::from_iter(written.iter().map(|one| one.block.slot.index));
        accepted.sort_unstable();
        accepted.dedup();
        Some(accepted)
    }
}
