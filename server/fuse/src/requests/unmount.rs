//! Makes an unmount flush.
//!
//! The kernel sends no SYNCFS when it unmounts. For a mount with a loop device it sends DESTROY,
//! and waits for the reply, so the daemon flushes before that. For other mounts it sends nothing,
//! and neither does it while a container still has the mount. But the program `umount` first asks
//! for the type of the file system if it gets an absolute path. So the daemon also flushes before
//! it answers that STATFS.
//!
//! Invariant: the caller continues if the cluster cannot write, so that a machine can always shut
//! down.
//!
//! Excludes: the other forms of the command, which run the helper `umount.fuse.pulsarfs` (the crate
//! `tools`).

use super::context::Context;
use crate::caller::Thread;
use std::sync::{Arc, mpsc};
use std::time::Duration;

/// The longest wait for a cluster that seems able to write.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(60);
/// The longest wait for the end of a tripwire, which would keep the superblock.
const TRIPWIRE_TIME_MAX: Duration = Duration::from_secs(2);

impl Context {
    /// Makes this node's changes durable if the thread belongs to `umount`.
    pub(crate) async fn serve_umount_command(&self, thread: u32) {
        if Thread(thread).is_umount() {
            self.flush_if_possible().await;
            tokio::select! {
                biased;
                _ = tokio::time::timeout(TRIPWIRE_TIME_MAX, self.remove_tripwires()) => {}
                () = self.is_stuck() => {}
            }
        }
    }

    /// Makes this node's changes durable while the kernel waits in `umount(2)`. Blocks its thread.
    pub(crate) fn serve_destroy(self: &Arc<Self>) {
        // The library also reports an abort in this way. Nobody waits then, and the flush would
        // only delay the release of the mount's locks.
        if self.invalidator.device().is_disconnected() {
            return;
        }

        // `block_on` would panic if the runtime shut down meanwhile.
        let (is_running, ended) = mpsc::channel::<()>();
        let cx = self.clone();
        // A task flushes, and this FUSE thread waits for its end.
        self.runtime.spawn(async move {
            cx.flush_if_possible().await;
            drop(is_running);
        });
        let _ = ended.recv();
    }

    async fn flush_if_possible(&self) {
        let fs = self.fs.clone();
        let flush = self.close_with(async move { fs.sync().await });
        let _ = tokio::time::timeout(FLUSH_TIME_MAX, flush).await;
    }
}
