//! Tells long work whether its earlier commits still stand.
//!
//! No program misses the changes of upkeep, so no flush reports their loss.

use crate::error::Result;
use cluster::Epoch;
use cluster::config::Life;
use sld::{Disk, DiskError, FlushTarget};

/// Lasts until the cluster declares this node dead, or the file system reverts.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Continuity {
    pub(crate) life: Life,
    epoch: Epoch,
}

impl Continuity {
    pub(crate) fn begin(disk: &dyn Disk) -> Continuity {
        Continuity {
            life: disk.life(),
            epoch: disk.epoch(),
        }
    }

    /// Fails with `Reverted` or `Lost` if it has ended.
    pub(crate) fn check(self, disk: &dyn Disk) -> Result<()> {
        self.check_archive(disk)?;
        if disk.life() != self.life {
            return Err(DiskError::Lost.into());
        }
        Ok(())
    }

    /// Makes all commits durable, and then checks. The loss of a program's data does not count,
    /// because the disk repeats that until the program asks, which may be never.
    pub(crate) async fn flush(self, disk: &dyn Disk) -> Result<()> {
        match disk.flush_quietly(&[FlushTarget::All]).await {
            Ok(()) | Err(DiskError::Lost) => self.check(disk),
            Err(error) => Err(error.into()),
        }
    }

    /// Like `check`, for work that only reads. That survives the node's absence.
    pub(crate) fn check_archive(self, disk: &dyn Disk) -> Result<()> {
        if disk.last_revert().abandons(self.epoch) {
            return Err(DiskError::Reverted.into());
        }
        Ok(())
    }
}
