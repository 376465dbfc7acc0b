//! Makes `umount DIRECTORY` flush.
//!
//! The kernel sends no SYNCFS when it unmounts, and the FUSE library answers DESTROY by itself. But
//! the program first asks for the type of the file system if it gets an absolute path. So the
//! daemon flushes before it answers that STATFS.
//!
//! Invariant: the program continues if the cluster cannot write, so that a machine can always shut
//! down.
//!
//! Excludes: the other forms of the command, which run the helper `umount.fuse.pulsarfs` (the crate
//! `tools`).

use super::context::Context;
use crate::caller::Thread;
use std::time::Duration;

/// The longest wait for a cluster that seems able to write.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(60);

impl Context {
    /// Makes this node's changes durable if the thread belongs to `umount`.
    pub(crate) async fn serve_umount_command(&self, thread: u32) {
        if Thread(thread).is_umount() {
            let fs = self.fs.clone();
            let _ = tokio::time::timeout(
                FLUSH_TIME_MAX,
                self.close_with(async move { fs.sync().await }),
            )
            .await;
        }
    }
}
