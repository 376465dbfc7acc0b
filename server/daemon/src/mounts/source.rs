//! The source of a mount: a file system (`data`), or one of its snapshots (`data@NAME`).

use cluster::config::SnapshotPoint;
use failure::{Failure, Outcome};
use node::Node;

/// The file system or the snapshot that a mount shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Source<'a> {
    /// The name of the file system.
    pub fs: &'a str,
    /// The name of the snapshot, unless the mount shows the live files.
    pub snapshot: Option<&'a str>,
}

impl<'a> Source<'a> {
    /// Splits the text that `mount` has got.
    pub fn of(text: &'a str) -> Source<'a> {
        text.split_once('@').map_or(
            Source {
                fs: text,
                snapshot: None,
            },
            |(fs, name)| Source {
                fs,
                snapshot: Some(name),
            },
        )
    }

    /// The number of the snapshot that has the name now.
    pub(super) async fn pin(self, node: &Node) -> Outcome<Option<SnapshotPoint>> {
        let Source {
            fs,
            snapshot: Some(name),
        } = self
        else {
            return Ok(None);
        };

        let opened = node.mounts.filesystem(fs).await?.1;
        // Another node may have taken the snapshot just now.
        opened.disk().until_snapshot_point().await;
        let unknown = || {
            Failure::new(format!(
                "{fs} has no snapshot named {name:?}; 'pulsar snapshot list {fs}' shows the names"
            ))
        };
        opened
            .disk()
            .snapshots()
            .named(name)
            .map(|snapshot| Some(snapshot.number))
            .ok_or_else(unknown)
    }
}
