//! Reports files that lost write-behind data, with their paths if they have any, so that administrators can check them.
//!
//! Programs get `EIO`, which `sld` keeps track of. These reports are for administrators. They are bounded: only some of many
//! files are named, but all are counted.

use super::node::{Node, PulsarFs};
use crate::events::{EventLog, Kind};
use cluster::Cluster;
use fs::Ino;
use sld::ObjectId;
use std::fmt::Write;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The maximum number of files listed for one loss.
const NAMED_MAX: usize = 100;
/// The timeout for resolving a path. The cluster must readmit the node first.
const PATH_TIME_MAX: Duration = Duration::from_secs(30);

/// The same timeout during shutdown, when the daemon can read only cached data.
const LAST_WORDS: Duration = Duration::from_millis(200);
/// If the daemon has been unable to flush for this long, it exits without flushing.
const STUCK: Duration = Duration::from_secs(2);
/// The same timeout if exiting would lose changes. They must survive a short network failure.
const STUCK_WITH_CHANGES: Duration = Duration::from_secs(5);
/// How often the daemon checks whether it can flush.
const LOOK: Duration = Duration::from_millis(100);

/// Reports a loss and returns at once. The names of the files follow as they are found.
pub(super) fn tell(node: &Weak<Node>, fs: &Weak<PulsarFs>, name: &str, files: Vec<Ino>) {
    let (Some(node), Some(fs)) = (node.upgrade(), fs.upgrade()) else { return };
    if files.is_empty() {
        return;
    }
    let events = node.events().clone();
    events.add(Kind::Lost, true, summary(name, files.len()));
    let name = name.to_owned();
    node.spawn(async move { tell_names(&events, &fs, &name, &files, PATH_TIME_MAX).await });
}

/// The data that programs have written to the open file systems of this node. Used during shutdown.
pub(super) struct Written {
    cluster: Arc<dyn Cluster>,
    filesystems: Vec<(String, Arc<PulsarFs>)>,
}

impl Written {
    /// `filesystems` are the open ones, with their names.
    pub(super) fn to(filesystems: Vec<(String, Arc<PulsarFs>)>, cluster: Arc<dyn Cluster>) -> Written {
        Written { cluster, filesystems }
    }

    /// Returns once the daemon has been unable to flush for so long that it should give up.
    pub(super) async fn is_stuck(&self) {
        let is_stuck = || {
            let disks = self.filesystems.iter().map(|(_, fs)| fs.disk());
            let mut changed = disks.filter(|disk| disk.status().dirty_bytes > 0).peekable();
            if changed.peek().is_some() {
                return changed.all(|disk| disk.is_stuck_for() >= STUCK_WITH_CHANGES);
            }
            self.cluster.now().since(self.cluster.lease_until()) >= STUCK
        };
        while !is_stuck() {
            tokio::time::sleep(LOOK).await;
        }
    }

    /// Reports data that is not durable, and never will be.
    pub(super) async fn tell_lost(&self, events: &EventLog) {
        for (name, fs) in &self.filesystems {
            let files = fs.disk().dirty_objects().into_iter().filter_map(|object| match object {
                ObjectId::Inode(ino) => Some(Ino(ino)),
                _ => None,
            });
            let files: Vec<Ino> = files.collect();
            if !files.is_empty() {
                let count = files.len();
                let text = format!(
                    "{name}: data written on this node to {count} file(s) and not yet fsync'd is lost: pulsard could not flush it before it stopped"
                );
                events.add(Kind::Lost, true, text);
                sld::with_last_known(tell_names(events, fs, name, &files, LAST_WORDS)).await;
            }
        }
    }
}

async fn tell_names(events: &EventLog, fs: &Arc<PulsarFs>, name: &str, files: &[Ino], mut patience: Duration) {
    for ino in files.iter().take(NAMED_MAX) {
        let path = match tokio::time::timeout(patience, fs.path_of(*ino)).await {
            Ok(Ok(path)) => path,
            Ok(Err(_)) => None,
            Err(_) => {
                // The next lookup would block for the same reason.
                patience = Duration::ZERO;
                None
            }
        };
        events.add(Kind::Lost, true, named(name, *ino, path.as_deref()));
    }
    if let Some(more) = files.len().checked_sub(NAMED_MAX).filter(|more| *more > 0) {
        events.add(Kind::Lost, true, format!("{name}: {more} more files lost data; they are not listed"));
    }
}

fn summary(name: &str, count: usize) -> String {
    format!(
        "{name}: data written on this node to {count} file(s) and not yet fsync'd is lost; each file reports EIO once, at fsync or close"
    )
}

fn named(name: &str, ino: Ino, path: Option<&[u8]>) -> String {
    match path {
        Some(path) => format!("{name}: the newest data of {} (inode {}) is lost", show_path(path), ino.0),
        None => format!("{name}: the newest data of inode {} is lost (path unknown)", ino.0),
    }
}

/// Makes a path printable, since it may hold any byte. Unprintable ones are escaped, so that no file name can look like another
/// event.
pub(crate) fn show_path(path: &[u8]) -> String {
    format!("/{}", show_name(path))
}

/// Escapes the unprintable bytes of a name that a user has chosen.
pub(super) fn show_name(name: &[u8]) -> String {
    let mut shown = String::new();
    for chunk in name.utf8_chunks() {
        for c in chunk.valid().chars() {
            if c.is_control() || c == '\\' {
                let _ = write!(shown, "{}", c.escape_default());
            } else {
                shown.push(c);
            }
        }
        for byte in chunk.invalid() {
            let _ = write!(shown, "\\x{byte:02x}");
        }
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_paths_are_unambiguous() {
        assert_eq!(named("data", Ino(7), Some(b"a/\xc3\xa4")), "data: the newest data of /a/ä (inode 7) is lost");
        assert_eq!(named("data", Ino(7), Some(b"a\nb\\\xff")), "data: the newest data of /a\\nb\\\\\\xff (inode 7) is lost");
        assert_eq!(named("data", Ino(7), None), "data: the newest data of inode 7 is lost (path unknown)");
        assert!(summary("data", 12).starts_with("data: data written on this node to 12 file(s)"));
    }
}
