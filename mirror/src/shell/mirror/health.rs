//! The calls with which a node checks and heals blocks on all their current copies.

use super::Mirror;
use crate::api::{MirrorError, Tag};
use crate::message::READ_BLOCKS_MAX;
use crate::repairs::verdict::Verdict;
use crate::shell::client::Client;
use crate::shell::client::inquiry::Inquiry;
use crate::shell::repairs::cross_check::{self, CrossCheck, CrossCheckDamage};
use crate::shell::server::lost_news::LostNews;
use cluster::{BlockNo, BoxFuture, MirrorId};
use std::collections::{BTreeMap, BTreeSet};

/// What the current copies together have of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockHealth {
    /// The block can be read, or it no longer exists.
    Intact,
    /// No current copy has its newest version.
    Lost {
        /// Its tag, unless that is lost too.
        tag: Option<Tag>,
        /// The tag of the older version that [`Mirror::accept_older`] can bring back, if any.
        older: Option<Tag>,
    },
    /// A current copy is out of reach.
    Unknown,
}

/// Sorts blocks into requests, each for one mirror.
fn requests(blocks: &[BlockNo]) -> Vec<(MirrorId, Vec<u32>)> {
    let sorted = Vec::from_iter(BTreeSet::from_iter(blocks));
    let mut requests = Vec::new();
    for of_mirror in sorted.chunk_by(|a, b| a.mirror == b.mirror) {
        for some in of_mirror.chunks(READ_BLOCKS_MAX) {
            let indexes = some.iter().map(|block| block.index).collect();
            requests.push((some[0].mirror, indexes));
        }
    }
    requests
}

impl Mirror {
    /// This node's news for the cluster's list of lost blocks.
    pub fn lost_news(&self) -> &LostNews {
        &self.server.lost_news
    }

    /// Reads all current copies of some blocks, and repairs the bad ones. Unlike a read, it neither
    /// reports lost blocks nor waits for absent copies. The results have the order of the blocks.
    pub fn recheck(&self, blocks: Vec<BlockNo>) -> BoxFuture<'_, Vec<BlockHealth>> {
        Box::pin(async move {
            let mut found = BTreeMap::new();
            for (mirror, indexes) in requests(&blocks) {
                if let Ok(view) = self.client.ready().await {
                    found.extend(self.client.inquiry(&view, mirror).recheck(indexes).await);
                }
            }
            let health = |block| found.get(block).copied().unwrap_or(BlockHealth::Unknown);
            blocks.iter().map(health).collect()
        })
    }

    /// Makes the older versions readable that some lost blocks keep. Returns the blocks for which
    /// it has done so. All others stay as they are, also those with a copy that is out of reach.
    pub fn accept_older(&self, blocks: Vec<BlockNo>) -> BoxFuture<'_, Vec<BlockNo>> {
        Box::pin(async move {
            let mut accepted = Vec::new();
            for (mirror, indexes) in requests(&blocks) {
                if let Ok(view) = self.client.ready().await
                    && let Some(some) = self
                        .client
                        .inquiry(&view, mirror)
                        .accept_older(&indexes)
                        .await
                {
                    accepted.extend(some.iter().map(|index| BlockNo::new(mirror, *index)));
                }
            }
            accepted
        })
    }

    /// Gives each current copy of a region the intact blocks of the others. Reports the blocks that
    /// none of them has, and returns what remains damaged. Waits while a copy is out of reach.
    ///
    /// # Errors
    /// If the mirror is gone, or the node stops.
    pub fn cross_check<'a>(
        &'a self,
        mirror: MirrorId,
        region: u32,
        check: &'a CrossCheck,
    ) -> BoxFuture<'a, Result<CrossCheckDamage, MirrorError>> {
        Box::pin(cross_check::run(&self.client, mirror, region, check))
    }
}

impl Inquiry<'_> {
    async fn recheck(&self, indexes: Vec<u32>) -> Vec<(BlockNo, BlockHealth)> {
        let mut found = Vec::new();
        let mut existing = Vec::new();
        for index in indexes {
            let block = BlockNo::new(self.mirror, index);
            match Client::check_block(self.view, block) {
                Ok(()) => existing.push(index),
                Err(_) => found.push((block, BlockHealth::Intact)),
            }
        }

        let all = self.mend(&existing).await.evidence;
        let older = self.older_versions(&all).await;
        for evidence in all {
            let health = match (evidence.verdict(), &older) {
                (Verdict::Intact(_) | Verdict::NeverWritten, _) => BlockHealth::Intact,
                (Verdict::Lost(damage), Some(older)) => {
                    let kept = older.iter().find(|o| o.block.slot.index == evidence.index);
                    BlockHealth::Lost {
                        tag: damage.tag,
                        older: kept.map(|kept| kept.block.slot.tag),
                    }
                }
                (Verdict::Lost(_) | Verdict::Unknown, _) => BlockHealth::Unknown,
            };
            found.push((BlockNo::new(self.mirror, evidence.index), health));
        }
        found
    }
}
