//! Retires the kernel's old inode before a reply gives its number to another generation.
//!
//! A request names an inode only by its number. The kernel drops the old inode when it processes
//! the reply with the new one. Until then, requests for both generations would look the same. So
//! the daemon keeps expecting the old generation during two steps:
//!
//! 1. It spoils the handles that are open, as after lost locks.
//! 2. One of its threads makes the kernel mark the old inode as bad, and waits for the calls that
//!    hold its lock (`Probe::retire`). This covers working directories and `O_PATH` descriptors,
//!    which have no handle.
//!
//! The number itself must stay: it is also `st_ino`, and part of the file handles that all nodes
//! accept.
//!
//! Excludes: the check of the generation (`fs::Call`).

use crate::requests::context::Context;
use fs::{Attributes, FsError, Ino};
use fuser::INodeNo;
use std::time::Duration;

/// The longest wait for the kernel. A rename can hold the old inode's lock while it waits for the
/// caller's directory.
const RETIRE_MAX: Duration = Duration::from_secs(3);

impl Context {
    /// The generation that the kernel has for an inode's number, if it is another one.
    pub(crate) fn other_generation(&self, ino: Ino, generation: u64) -> Option<u64> {
        let node = self.identity.node(ino);
        if self.identity.is_root(INodeNo(node)) {
            return None;
        }
        self.cache
            .generation(node)
            .filter(|known| *known != generation)
    }

    /// Call this before a thread gets an inode. Returns the generation that it has retired, if any.
    ///
    /// # Errors
    /// `Stale` if the inode is gone, and the kernel already has its successor.
    pub(crate) async fn retire_other(
        &self,
        thread: u32,
        ino: Ino,
        generation: u64,
    ) -> Result<Option<u64>, FsError> {
        self.settle_loss(ino);
        let retired = self.retire_in_kernel(thread, ino, generation).await?;
        self.spare_successor(ino, generation).await;
        Ok(retired)
    }

    async fn retire_in_kernel(
        &self,
        thread: u32,
        ino: Ino,
        generation: u64,
    ) -> Result<Option<u64>, FsError> {
        let opened = self.handles.last_opened();
        let Some(other) = self.other_generation(ino, generation) else {
            return Ok(None);
        };

        // The box keeps the futures of all other look-ups small.
        Box::pin(async {
            let current = self.fs.attributes(ino).await;
            if current.is_ok_and(|now| now.generation == other) {
                return Err(FsError::Stale);
            }

            self.echoes.retire(ino.0, other).await;
            if self.fs.is_open(ino) {
                self.loss_guard.retire(ino, opened);
            }
            if !self.invalidator.recognise(thread) {
                let retiring = self.invalidator.retire(ino.0, other);
                let _ = tokio::time::timeout(RETIRE_MAX, retiring).await;
            }
            Ok(Some(other))
        })
        .await
    }

    /// Like `retire_other`, for the result of an operation that finds or creates an inode.
    pub(crate) async fn introduce(
        &self,
        thread: u32,
        result: Result<Attributes, FsError>,
    ) -> Result<Attributes, FsError> {
        let found = result?;
        self.retire_other(thread, found.ino, found.generation)
            .await?;
        self.purge_before_size(thread, &found).await;
        Ok(found)
    }
}
