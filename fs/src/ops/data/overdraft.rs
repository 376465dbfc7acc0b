//! Lets the stores into a mapping exceed a quota. They have succeeded long before their pages come
//! back, so a refusal would reach no program.
//!
//! Invariant: these stores take no account more than `OVERDRAFT_MAX` beyond its limit.
//!
//! Excludes: the refusal of further page faults, which stops the program (the mount).

use super::reserved::has_blocks_for;
use crate::charges::{Amount, Demand, Payer, Transfer};
use crate::store::inode::Inode;
use crate::store::transaction::Source;
use crate::{FileSystem, FsError, Ino, Result};
use cluster::{BLOCK_SIZE, BoxFuture};
use std::ops::Range;

/// 1 GiB, in blocks. Linux lets a FUSE mount keep less than that unwritten, so only a user who
/// evades the quota gets there.
const OVERDRAFT_MAX: i64 = 1 << 18;

fn more_blocks(inode: &Inode, blocks: i64) -> Demand {
    let amount = Amount { blocks, files: 0 };
    let payer = Payer {
        project: inode.project,
        uid: inode.uid,
        gid: inode.gid,
    };
    Demand {
        transfers: vec![Transfer(payer, amount)],
        is_limited: true,
    }
}

impl FileSystem {
    /// Whether all accounts of a file are still within their overdraft.
    pub(super) async fn can_overdraw(&self, ino: Ino) -> Result<bool> {
        let demand = more_blocks(&self.inode(ino).await?, 1);
        Ok(self.shares.state.lock().overdraft(&demand) < OVERDRAFT_MAX)
    }

    /// Whether this node could add so many bytes to a file without a further share of its quotas.
    pub fn has_share_for(&self, ino: Ino, bytes: u32) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move {
            let blocks = bytes.div_ceil(BLOCK_SIZE as u32);
            let demand = more_blocks(&self.inode(ino).await?, blocks.into());
            Ok(self.shares.state.lock().has_shares_for(&demand))
        })
    }

    /// Whether these bytes of a file lack blocks, and neither its quotas nor the disk have one.
    pub fn lacks_space_for(&self, ino: Ino, bytes: Range<u64>) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move {
            let (tokens, inode) = self.load_to_read(ino).await?;
            let bytes = bytes.start..bytes.end.min(inode.size);
            let source = Source::disk(self.disk());
            if bytes.is_empty() || has_blocks_for(source, &inode, &bytes).await? {
                return Ok(false);
            }
            drop(tokens);

            if self.has_quotas() {
                match self.refill(&more_blocks(&inode, 1)).await {
                    Err(FsError::OverQuota) => return Ok(true),
                    covered => covered?,
                }
            }
            Ok(!self.disk().has_space(1).await?)
        })
    }
}
