//! Tells why `sync` does not work as usual on a mount that gets no SYNCFS. The call itself can
//! report nothing.

use fuse::{OnSyncTrouble, SyncTrouble};
use node::Node;
use reports::events::Kind;
use reports::names::show_name;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

/// The callback for the mount on a directory.
pub(crate) fn reporter(node: &Arc<Node>, dir: &Path) -> OnSyncTrouble {
    let node = Arc::downgrade(node);
    let dir = show_name(dir.as_os_str().as_bytes());
    Arc::new(move |trouble| {
        let text = match trouble {
            SyncTrouble::GaveUp => format!(
                "a sync has returned although changes are not on the disks, because this node \
                 cannot write; the changes in {dir} stay queued, so keep the machine running, and \
                 see 'pulsar status'"
            ),
            SyncTrouble::NoTripwire(error) => format!(
                "each change waits for the disks, because sync would not reach the mount \
                 otherwise; pulsar-helper cannot use {dir}: {error}"
            ),
        };
        if let Some(node) = node.upgrade() {
            node.events().warn(Kind::Mount, text);
        }
    })
}
