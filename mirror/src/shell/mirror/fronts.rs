//! The fronts of this node's disks, for the administrator's commands.

use super::Mirror;
use crate::format::halves::FrontId;
use crate::shell::devices::fronts::ssd::{Front, Ssd};
use crate::shell::disk::front::MoveProgress;
use cluster::{BoxFuture, DiskId};
use std::io;
use std::sync::Arc;

impl Mirror {
    /// The front of a disk that is open here, even if it has failed.
    pub fn front_of(&self, id: DiskId) -> Option<Arc<Front>> {
        self.server.open_disk(id).ok()?.front()
    }

    /// Whether a disk works here without this front. After a failure, only its back knows.
    pub fn works_without(&self, id: DiskId, front: FrontId) -> bool {
        let Ok(disk) = self.server.open_disk(id) else {
            return false;
        };
        !disk.is_faulted() && disk.front().is_none_or(|own| own.id() != front)
    }

    /// The number of blocks that a front of a disk needs.
    pub fn front_blocks(&self, id: DiskId) -> io::Result<u64> {
        Ok(self.server.open_disk(id)?.front_blocks())
    }

    /// Makes the move of a disk's front fail at its next step. Returns false if there is none.
    pub fn cancel_move(&self, id: DiskId) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            match self.server.open_disk(id) {
                Ok(disk) => disk.cancel_move().await,
                Err(_) => false,
            }
        })
    }

    /// Moves a disk's front to a new one on an SSD, or else back to the disk. The disk serves
    /// meanwhile. The caller must await the end, and then remove the unused front from its SSD.
    pub fn move_front<'a>(
        &self,
        id: DiskId,
        to: Option<(Arc<Ssd>, FrontId)>,
        progress: MoveProgress<'a>,
    ) -> BoxFuture<'a, io::Result<()>> {
        let disk = self.server.open_disk(id);
        Box::pin(async move {
            let disk = disk?;
            disk.move_front(to, progress).await
        })
    }
}
