//! Tells of an open that has waited in vain for the stores of another node. The program itself only
//! gets `EBUSY`.

use cluster::FsId;
use fuse::{OnRefusedOpen, RefusedOpen};
use node::Node;
use node::report::events::Kind;
use node::report::names::show_name;
use std::sync::Arc;
use tokio::runtime::Handle;

/// The callback for the mounts of a file system.
pub(crate) fn reporter(node: &Arc<Node>, fs: FsId) -> OnRefusedOpen {
    let node = Arc::downgrade(node);
    let runtime = Handle::current();
    Arc::new(move |refused| {
        if let Some(node) = node.upgrade() {
            runtime.spawn(tell(node, fs, refused));
        }
    })
}

fn program(pid: u32, name: Option<String>) -> String {
    match name {
        Some(name) => format!("process {pid} ({})", show_name(name.as_bytes())),
        None => "a program".into(),
    }
}

/// Other users see an event only up to its first path. So the programs follow the file.
async fn tell(node: Arc<Node>, fs: FsId, refused: RefusedOpen) {
    let config = node.config();
    let Some(fs) = config.filesystems.get(&fs).map(|fs| &fs.name) else {
        return;
    };
    let path = match node.filesystem(fs).await {
        Ok((_, opened)) => opened.path_of(refused.ino).await.ok().flatten(),
        Err(_) => None,
    };
    let file = path.map_or_else(
        || format!("(inode {})", refused.ino),
        |path| show_name(&path),
    );

    let RefusedOpen { storer, .. } = refused;
    let place = config
        .nodes
        .get(&storer.node)
        .map_or("?", |other| &other.name);
    let fate = if refused.has_failed {
        "has failed with EBUSY"
    } else {
        "waits"
    };
    let text = format!(
        "an open {fate}, because another node has mapped the file: in {fs}:/{file}, \
         {} on node {place} has stores that it has neither synced nor unmapped, and {} has waited \
         {} s for that; run both on one node, or, if they share the file on purpose, run 'pulsar \
         fs set {fs} mappings=shared'",
        program(storer.pid, storer.name),
        program(refused.pid, refused.name),
        refused.waited.as_secs(),
    );
    node.events().add(Kind::Mount, refused.has_failed, text);
}
