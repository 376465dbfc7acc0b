//! The files of the mode `cold-starts`, and the programs that keep reading them.
//!
//! Each version overwrites the last one in place. So a file stays readable whichever mirrors
//! revert.

use crate::jobs::Shell;
use crate::snapshots::within;
use crate::world::FS_NAME;
use fs::FileSystem;
use node::Node;
use oracle::op::{Op, pattern};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

const FILE_BYTES: u32 = 4096;
const READ_INTERVAL: Duration = Duration::from_secs(2);

/// What one read has returned.
#[derive(Debug)]
pub(super) struct Reading {
    pub reader: String,
    pub file: usize,
    pub contents: Option<Vec<u8>>,
    /// Whether the cluster had reported a loss by then.
    pub is_loss_reported: bool,
}

impl Reading {
    pub(super) fn has_version(&self, version: usize) -> bool {
        self.contents == Some(pattern(fill_of(version), 0, FILE_BYTES as usize))
    }
}

fn fill_of(version: usize) -> u32 {
    1 + version as u32
}

fn shell_in(fs: &Arc<FileSystem>, file: usize) -> Shell {
    Shell::new(Some(fs.clone()), &format!("d{file}"))
}

async fn mount(node: &Arc<Node>) -> Result<Arc<FileSystem>, String> {
    let opened = within("a mount", node.mounts.filesystem(FS_NAME)).await?;
    Ok(opened.map_err(|failure| failure.message)?.1)
}

/// Writes a version of a file durably. The version 0 creates it, in a directory of its own.
pub(super) async fn write(node: &Arc<Node>, file: usize, version: usize) -> Result<(), String> {
    let fs = mount(node).await?;
    let mut shell = shell_in(&fs, file);
    if version == 0 {
        let path = String::new();
        shell.must(Op::Mkdir { path, mode: 0o755 }).await?;
    }

    shell.open("f").await?;
    let overwrite = Op::Write {
        slot: 0,
        offset: 0,
        len: FILE_BYTES,
        fill: fill_of(version),
    };
    shell.must(overwrite).await?;
    shell.close().await;

    let synced = within("a sync", fs.sync()).await?;
    synced.map_err(|error| format!("a sync fails: {error}"))
}

pub(super) async fn read(node: &Arc<Node>, file: usize) -> Result<Reading, String> {
    let fs = mount(node).await?;
    let contents = shell_in(&fs, file).read().await?;

    let config = node.config();
    let id = config.fs_named(FS_NAME).map(|(id, _)| id);
    Ok(Reading {
        reader: config.node_name(node.cluster().local()),
        file,
        contents,
        is_loss_reported: id.is_some_and(|id| config.has_unacknowledged_loss(id)),
    })
}

/// Reads a file again and again. An error shows nothing of the past, so it does not count.
pub(super) async fn keep_reading(node: Arc<Node>, file: usize, out: Arc<Mutex<Vec<Reading>>>) {
    loop {
        if let Ok(reading) = read(&node, file).await {
            out.lock().push(reading);
        }
        tokio::time::sleep(READ_INTERVAL).await;
    }
}
