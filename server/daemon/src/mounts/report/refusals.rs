//! Tells of an open that has waited in vain for the stores of another node, and of a page fault
//! without space. The programs themselves only get `EBUSY` and `SIGBUS`.

use cluster::FsId;
use fs::Ino;
use fuse::{OnRefusal, Refusal, RefusedOpen};
use node::Node;
use reports::events::Kind;
use reports::names::show_name;
use std::sync::Arc;
use tokio::runtime::Handle;

/// The callback for the mounts of a file system.
pub(crate) fn reporter(node: &Arc<Node>, fs: FsId) -> OnRefusal {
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
async fn tell(node: Arc<Node>, fs: FsId, refusal: Refusal) {
    let config = node.config();
    let Some(fs) = config.filesystems.get(&fs).map(|fs| &fs.name) else {
        return;
    };
    match refusal {
        Refusal::Open(refused) => tell_open(&node, fs, refused).await,
        Refusal::Fault { ino, pid, name } => {
            let text = format!(
                "a program gets SIGBUS, because its mapped file has used up a quota or the free \
                 space: in {fs}:/{}, {} has touched a hole; its earlier stores are kept, even \
                 beyond the quota; free some space or raise the quota, and run it again",
                path_of(&node, fs, ino).await,
                program(pid, name),
            );
            node.events().warn(Kind::Mount, text);
        }
    }
}

async fn path_of(node: &Node, fs: &str, ino: Ino) -> String {
    let path = match node.mounts.filesystem(fs).await {
        Ok((_, opened)) => opened.path_of(ino).await.ok().flatten(),
        Err(_) => None,
    };
    path.map_or_else(|| format!("(inode {ino})"), |path| show_name(&path))
}

async fn tell_open(node: &Node, fs: &str, refused: RefusedOpen) {
    let file = path_of(node, fs, refused.ino).await;
    let config = node.config();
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
