//! `Change`: the record of one change, as the mounts of all nodes get it with `events=on`.
//!
//! Invariant: a decoded record has only names that a directory can have. So no record leads a mount
//! out of its directory.
//!
//! Excludes: how records travel (`sld::feed`), and the events that they cause (`fuse`).

use super::call::Call;
use super::directory::{Entry, check_name};
use super::format::Time;
use super::inode::{FileKind, Ino, Inode};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sld::Feed;
use sld::feed::{Origin, Repeats};
use smallvec::SmallVec;

/// Most records have fewer bytes.
const USUAL_BYTES: usize = 256;

/// An inode of any kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct File {
    /// Its number.
    pub ino: Ino,
    /// Tells it from other inodes that have had the number.
    pub generation: u64,
    /// Its type.
    pub kind: FileKind,
}

impl File {
    pub(crate) fn of(inode: &Inode) -> File {
        File {
            ino: inode.ino,
            generation: inode.generation,
            kind: inode.kind(),
        }
    }

    pub(crate) fn behind(entry: &Entry) -> File {
        File {
            ino: entry.ino,
            generation: entry.generation,
            kind: entry.kind,
        }
    }
}

/// A name that a change makes or removes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Name {
    /// Its directory.
    pub dir: File,
    /// The name itself.
    pub name: Vec<u8>,
    /// The directory's `ctime` after the change. It orders the changes of different nodes.
    pub changed: Time,
}

/// A name that a changed inode has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// Its directory.
    pub dir: Ino,
    /// The hash of the name.
    pub hash: u64,
    /// The name, if the inode has kept it. Otherwise see [`crate::FileSystem::linked_name`].
    pub name: Option<Vec<u8>>,
}

/// The names in an inode's own block. These are all, unless it has dozens.
fn links_of(inode: &Inode) -> Vec<Link> {
    let mut links = Vec::with_capacity(inode.parents.len());
    for parent in &inode.parents {
        // The root's record names the root itself.
        if parent.dir != inode.ino.0 {
            links.push(Link {
                dir: Ino(parent.dir),
                hash: parent.hash,
                name: inode.name_of(*parent).map(|name| name.to_vec()),
            });
        }
    }
    links
}

/// One change of a file system. Add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant explains its fields")]
pub enum Change {
    /// A new or restored inode has got its name.
    Create { file: File, at: Name },
    /// An existing inode has got a name.
    Link { file: File, at: Name },
    /// An inode has lost a name.
    Delete { file: File, at: Name },
    /// An inode has moved. `replaced` had its new name before.
    Move {
        file: File,
        from: Name,
        to: Name,
        replaced: Option<File>,
    },
    /// `file` has moved, and `other` has moved the opposite way.
    Exchange {
        file: File,
        from: Name,
        to: Name,
        other: File,
    },
    /// The contents, the size, or the modification time alone have changed.
    Modify { file: File, links: Vec<Link> },
    /// Other attributes have changed, or extended ones.
    Attrib { file: File, links: Vec<Link> },
    /// A program has closed a file that it had open for writing.
    Close { file: File, links: Vec<Link> },
}

impl Change {
    pub(crate) fn modify(inode: &Inode) -> Change {
        Change::Modify {
            file: File::of(inode),
            links: links_of(inode),
        }
    }

    pub(crate) fn attrib(inode: &Inode) -> Change {
        Change::Attrib {
            file: File::of(inode),
            links: links_of(inode),
        }
    }

    pub(crate) fn close(inode: &Inode) -> Change {
        Change::Close {
            file: File::of(inode),
            links: links_of(inode),
        }
    }

    /// The inode that the change is about.
    pub fn file(&self) -> File {
        match self {
            Change::Create { file, .. }
            | Change::Link { file, .. }
            | Change::Delete { file, .. }
            | Change::Move { file, .. }
            | Change::Exchange { file, .. }
            | Change::Modify { file, .. }
            | Change::Attrib { file, .. }
            | Change::Close { file, .. } => *file,
        }
    }

    /// Hands the record to the followers. The mount of the call does not get it.
    pub(crate) fn publish(&self, feed: &Feed, call: Option<&Call>) {
        let mount = call.and_then(|call| call.mount);
        let origin = mount.map(|mount| Origin(mount.0));
        let repeats = match self {
            Change::Modify { .. } => Repeats::Merge,
            _ => Repeats::Stay,
        };
        let mut bytes = SmallVec::<u8, USUAL_BYTES>::new();
        postcard::to_extend(self, &mut bytes).expect("a record is plain data");
        feed.append(origin, repeats, Bytes::copy_from_slice(&bytes));
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Change> {
        let change = postcard::from_bytes(bytes).ok()?;
        let is_valid = match &change {
            Change::Create { at, .. } | Change::Link { at, .. } | Change::Delete { at, .. } => {
                is_name(&at.name)
            }
            Change::Move { from, to, .. } | Change::Exchange { from, to, .. } => {
                is_name(&from.name) && is_name(&to.name)
            }
            Change::Modify { links, .. }
            | Change::Attrib { links, .. }
            | Change::Close { links, .. } => links
                .iter()
                .all(|link| link.name.as_deref().is_none_or(is_name)),
        };
        is_valid.then_some(change)
    }
}

fn is_name(name: &[u8]) -> bool {
    check_name(name).is_ok() && name != b"." && name != b".."
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::testing::fuzz::{encode, ones};

    #[test]
    fn no_record_names_a_path() {
        let decodes = |name: &str| {
            let at = Name {
                name: name.into(),
                ..ones()
            };
            Change::decode(&encode(&Change::Delete { file: ones(), at })).is_some()
        };
        assert!(decodes("a"));
        for name in ["", ".", "..", "/a", "a/b", "a\0"] {
            assert!(!decodes(name), "{name:?}");
        }
    }
}
