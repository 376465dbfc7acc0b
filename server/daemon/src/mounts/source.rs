//! The source of a mount: a file system (`data`), one of its snapshots (`data@NAME`), or the shares
//! of a file server (`data+shares`).

use cluster::config::SnapshotPoint;
use failure::{Failure, Outcome};
use node::Node;

/// Ends the source of a file server's mount. No search for a mount of the file system finds that.
pub(super) const BORDER_SUFFIX: &str = "+shares";

/// The file system or the snapshot that a mount shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Source<'a> {
    /// The name of the file system.
    pub fs: &'a str,
    /// The name of the snapshot, unless the mount shows the live files.
    pub snapshot: Option<&'a str>,
    /// Whether the mount is that of a file server, and shows only its shares.
    pub has_border: bool,
}

impl<'a> Source<'a> {
    /// Splits the text that `mount` has got.
    pub fn of(text: &'a str) -> Source<'a> {
        let (fs, snapshot) = match text.split_once('@') {
            Some((fs, name)) => (fs, Some(name)),
            None => (text, None),
        };
        let bordered = fs.strip_suffix(BORDER_SUFFIX);
        Source {
            fs: bordered.unwrap_or(fs),
            snapshot,
            has_border: bordered.is_some(),
        }
    }

    /// The number of the snapshot that has the name now.
    pub(super) async fn pin(self, node: &Node) -> Outcome<Option<SnapshotPoint>> {
        let Source {
            fs,
            snapshot: Some(name),
            ..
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
