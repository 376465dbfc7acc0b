//! Checks whether a large reservation can fit before it starts. Otherwise it would take all free
//! space and then fail.

use super::{BS, blocks_of};
use crate::{FileSystem, Ino, Result};
use sld::{DiskError, FlushTarget};

/// Number of blocks up to which a reservation starts without this check: 64 MiB.
const LARGE: u64 = 64 * 1024 * 1024 / BS;

impl FileSystem {
    /// Whether there may be space for the bytes `from..to` of a file.
    pub(super) async fn may_fit(&self, ino: Ino, from: u64, to: u64) -> Result<bool> {
        let wanted = blocks_of(to) - from / BS;
        if wanted <= LARGE {
            return Ok(true);
        }

        // Count as if all blocks that the file has were in this range.
        let wanted = wanted.saturating_sub(self.inode(ino).await?.blocks);
        if wanted <= self.disk().usage().await?.available() {
            return Ok(true);
        }
        if self.disk().usage().await?.is_partial {
            return Err(DiskError::OutOfReach.into());
        }

        // Removed files give their space back when their removal is durable.
        self.let_go(true).await;
        self.free_removed().await;
        match self.disk().flush_quietly(&[FlushTarget::All]).await {
            Ok(()) | Err(DiskError::Lost) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(self.disk().has_space(wanted).await?)
    }
}
