//! Reads the truth about suspect names, and sweeps the watched inodes after a gap.
//!
//! Invariant: no read counts as a use, not even a listing. So it costs an absent node none of its
//! unwritten changes.

use super::select::{self, NO_DIRECTORY};
use crate::caller::Watches;
use crate::event_state::reported::{Finding, Gap, NameKey, Suspect};
use crate::requests::context::Context;
use fs::feed::File;
use fs::ops::{AFTER_DOTS, Detail};
use fs::{Attributes, DirEntry, FileKind, FileSystem, FsError, Ino, Time};
use fuser::INodeNo;
use sld::{Mode, Purpose};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// One step has about this many results at most.
pub(super) const STEP_MAX: usize = 4096;
/// The pause between two questions while the masters learn which files are open.
const UNTIL_KNOWN: Duration = Duration::from_millis(100);

pub(super) enum Seen {
    Suspect(Suspect, Finding),
    /// A name whose file has changed since the gap began.
    Newer {
        born: Time,
        finding: Finding,
    },
    /// A watched inode has changed.
    Changed {
        file: File,
        /// See [`Finding::is_open`].
        is_open: bool,
    },
    /// A watched inode no longer exists.
    Gone(File),
}

fn file_of(attributes: &Attributes) -> File {
    File {
        ino: attributes.ino,
        generation: attributes.generation,
        kind: attributes.kind,
    }
}

/// The file system for look-ups that accept only the kernel's generation of an inode.
fn reader(cx: &Context, ino: Ino) -> FileSystem {
    let request = cx.for_request();
    request.ino(INodeNo(cx.identity.node(ino)));
    request.fs.for_purpose(Purpose::Events)
}

/// Whether a program has a file open for writing through this mount.
fn is_written_here(cx: &Context, file: File) -> bool {
    cx.cache.sizes(file.ino.0, |_| ()).is_some()
}

fn finding(cx: &Context, dir: File, name: Vec<u8>, file: Option<File>, at: Instant) -> Finding {
    let is_written_here = file.is_some_and(|file| is_written_here(cx, file));
    Finding {
        dir,
        name,
        file,
        is_written_here,
        is_open: is_written_here,
        at,
    }
}

pub(super) async fn recheck(cx: &Context, suspects: Vec<(NameKey, Suspect)>) -> Vec<Seen> {
    let mut seen = Vec::new();
    for (key, suspect) in suspects {
        let at = Instant::now();
        let fs = reader(cx, key.directory);
        let file = match fs.lookup(key.directory, &key.name).await {
            Ok(found) => Some(file_of(&found)),
            Err(FsError::NotFound | FsError::NotDirectory | FsError::Stale) => None,
            Err(error) => {
                tracing::debug!(%error, "cannot check the last event of a name");
                continue;
            }
        };

        let cached = select::directory(cx, key.directory);
        let dir = suspect.dir.or(cached).unwrap_or(File {
            ino: key.directory,
            ..NO_DIRECTORY
        });
        // The look-up may have read a later directory with the same number.
        let is_same = dir.ino == cx.fs.root() || cached.is_none_or(|cached| cached == dir);
        let file = file.filter(|_| is_same);
        let finding = finding(cx, dir, key.name, file, at);
        seen.push(Seen::Suspect(suspect, finding));
    }
    seen
}

/// Only the exclusive token tells, so this is for files that would get `IN_CLOSE_WRITE`.
pub(super) async fn is_open_elsewhere(cx: &Context, file: File) -> bool {
    let fs = cx.fs.for_purpose(Purpose::Events);
    let object = file.ino.object();
    let wants = [(object, Mode::Exclusive)];
    while let Ok(token) = fs.disk().acquire(&wants).await {
        if let Some(is_open) = fs.disk().open_elsewhere(object) {
            return is_open;
        }
        drop(token);
        tokio::time::sleep(UNTIL_KNOWN).await;
    }
    true
}

/// The kernel's inodes that `is_wanted` picks by their numbers. Those of snapshots stay out,
/// because the live tree would call them removed.
fn kernel_inodes(cx: &Context, is_wanted: impl Fn(u64) -> bool) -> Vec<File> {
    let root = cx.identity.root_node().0;
    let mut files = Vec::new();
    if is_wanted(root) {
        files.push(File {
            ino: cx.fs.root(),
            generation: 0,
            kind: FileKind::Directory,
        });
    }
    for (_, known) in cx.mount_state.known() {
        let is_live = !cx.is_past(INodeNo(known.node));
        if is_live && known.node != root && is_wanted(known.node) {
            let kind = if known.is_file {
                FileKind::File
            } else {
                known.kind.unwrap_or(FileKind::Directory)
            };
            files.push(File {
                ino: Ino(known.node),
                generation: known.generation,
                kind,
            });
        }
    }
    files
}

/// Compares an inode of the kernel with a time.
async fn change_of(cx: &Context, file: File, since: Time) -> Option<Seen> {
    match reader(cx, file.ino).attributes(file.ino).await {
        Ok(found) if found.ctime < since => None,
        Ok(found) if found.nlink > 0 => Some(Seen::Changed {
            file: file_of(&found),
            is_open: is_written_here(cx, file),
        }),
        Ok(found) => Some(Seen::Gone(file_of(&found))),
        Err(FsError::Stale | FsError::NotFound) => Some(Seen::Gone(file)),
        Err(error) => {
            tracing::debug!(%error, "cannot check a watched inode");
            None
        }
    }
}

/// Takes inodes for changed whatever their times say.
pub(super) async fn revisit(cx: &Context, inodes: BTreeSet<Ino>) -> Vec<Seen> {
    let mut seen = Vec::new();
    if !inodes.is_empty() {
        for file in kernel_inodes(cx, |node| inodes.contains(&cx.identity.ino(INodeNo(node)))) {
            seen.extend(change_of(cx, file, Time::default()).await);
        }
    }
    seen
}

/// The search for the changes of a gap.
pub(super) struct Sweep {
    pub(super) gap: Gap,
    watched: Vec<File>,
    /// A changed directory, and the cookie at which its listing continues.
    listing: Option<(File, u64)>,
}

impl Sweep {
    pub(super) fn new(cx: &Context, gap: Gap, watches: &Watches) -> Sweep {
        Sweep {
            gap,
            watched: kernel_inodes(cx, |node| watches.is_watched(node)),
            listing: None,
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.watched.is_empty() && self.listing.is_none()
    }

    pub(super) async fn step(&mut self, cx: &Context, seen: &mut Vec<Seen>) {
        while seen.len() < STEP_MAX {
            if let Some((directory, cookie)) = self.listing.take() {
                self.list(cx, directory, cookie, seen).await;
                continue;
            }

            let Some(file) = self.watched.pop() else {
                return;
            };
            let change = change_of(cx, file, self.gap.since).await;
            if let Some(Seen::Changed { file, .. }) = change
                && file.kind == FileKind::Directory
            {
                self.listing = Some((file, AFTER_DOTS));
            }
            seen.extend(change);
        }
    }

    async fn list(&mut self, cx: &Context, directory: File, cookie: u64, seen: &mut Vec<Seen>) {
        let at = Instant::now();
        let mut take = |entry: DirEntry| {
            if let Some(found) = entry.attributes
                && found.ctime >= self.gap.since
            {
                let name = entry.name.to_vec();
                seen.push(Seen::Newer {
                    born: found.btime,
                    finding: finding(cx, directory, name, Some(file_of(&found)), at),
                });
            }

            let is_full = seen.len() >= STEP_MAX;
            self.listing = is_full.then_some((directory, entry.next_cookie));
            !is_full
        };

        let fs = reader(cx, directory.ino);
        let listing =
            fs.read_directory_unnoticed(directory.ino, cookie, &mut take, Detail::Attributes);
        if let Err(error) = listing.await {
            tracing::debug!(%error, "cannot list a watched directory");
        }
    }
}
