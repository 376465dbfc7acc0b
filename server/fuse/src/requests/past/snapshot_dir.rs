//! The *snapshot directory*, `.snapshots` in the root, with one entry for each snapshot.
//!
//! It exists while there is a snapshot and the root has no real entry of that name. Listings of the
//! root omit it.

use super::Sink;
use super::site::Shown;
use crate::kernel::cached::{Moment, ReplyKind};
use crate::kernel::snapshot_nodes::SNAPSHOT_DIR;
use crate::requests::context::Context;
use crate::requests::names::entry_reply::EntryReply;
use crate::requests::names::publish::Occasion;
use crate::requests::translate::errno;
use bytes::Bytes;
use cluster::config::{Snapshot, SnapshotPoint};
use fs::ops::Detail;
use fs::snapshot::DIRECTORY;
use fs::{DirEntry, FileKind, FsError, Ino, Result};
use fuser::{Errno, FileAttr, Generation, INodeNo};
use std::time::{Duration, UNIX_EPOCH};

/// The lifetime of the snapshot directory and its names. Nothing invalidates them, and a script may
/// soon give a name to another snapshot.
const BRIEF: Duration = Duration::from_millis(10);
/// The cookies of `.` and `..` come before those of the snapshots.
const DOTS: u64 = 2;

impl Context {
    /// Whether the snapshot directory would have this name.
    pub(crate) fn is_place_of_snapshot_dir(&self, dir: INodeNo, name: &[u8]) -> bool {
        name == DIRECTORY.as_bytes() && self.identity.is_root(dir)
    }

    /// Whether there is a snapshot. Another node may have told a program of one before this node
    /// has heard the end of its snapshot point.
    async fn has_snapshots(&self) -> bool {
        self.fs.disk().until_snapshot_point().await;
        self.fs.disk().snapshots().shown().next().is_some()
    }

    /// Answers a look-up at the snapshot directory's place that has found no real entry.
    pub(crate) async fn find_snapshot_dir(&self, start: Moment, reply: EntryReply) {
        if self.has_snapshots().await {
            self.enter(start, self.snapshot_dir(), reply)
        } else {
            reply.error(Errno::ENOENT)
        }
    }

    /// Refuses to remove, move or replace the snapshot directory, as if it were a mount point.
    pub(crate) async fn spare_snapshot_dir(&self, dir: INodeNo, name: &[u8]) -> Result<()> {
        // The box keeps the futures of all other calls small.
        if self.is_place_of_snapshot_dir(dir, name) && Box::pin(self.has_snapshot_dir()).await {
            Err(FsError::Busy)
        } else {
            Ok(())
        }
    }

    async fn has_snapshot_dir(&self) -> bool {
        self.has_snapshots().await
            && self.fs.leads_to(self.fs.root(), DIRECTORY.as_bytes()).await == Ok(None)
    }

    pub(super) fn snapshot_dir(&self) -> Shown {
        let all = self.fs.disk().snapshots();
        let taken = all
            .shown()
            .next_back()
            .map_or(0, |newest| newest.title.taken);
        let time = UNIX_EPOCH
            .checked_add(Duration::from_secs(taken))
            .unwrap_or(UNIX_EPOCH);
        let nlink = 2 + all.with_slots().count() as u32;
        let blank = self
            .identity
            .unknown(Ino(SNAPSHOT_DIR.0), FileKind::Directory);
        let attributes = FileAttr {
            perm: 0o555,
            nlink,
            atime: time,
            mtime: time,
            ctime: time,
            ..blank
        };

        Shown {
            attributes,
            lifetime: BRIEF,
            generation: Generation(0),
            snapshot: SnapshotPoint(0),
        }
    }

    pub(super) async fn look_in_snapshot_dir(
        &self,
        start: Moment,
        thread: u32,
        name: &[u8],
        reply: EntryReply,
    ) {
        match name {
            b"." => self.enter(start, self.snapshot_dir(), reply),
            b".." => {
                let nameless = Occasion::entry(start, thread, ReplyKind::Ordinary, None);
                self.entry(nameless, self.fs.attributes(self.fs.root()).await, reply)
                    .await;
            }
            _ => match self.find_in_snapshot_dir(name).await {
                Ok(found) => self.enter(start, found, reply),
                Err(error) => reply.error(errno(&error)),
            },
        }
    }

    async fn find_in_snapshot_dir(&self, name: &[u8]) -> Result<Shown> {
        let disk = self.fs.disk();
        let name = str::from_utf8(name).map_err(|_| FsError::NotFound)?;
        if disk.snapshots().named(name).is_none() {
            disk.until_snapshot_point().await;
        }

        let all = disk.snapshots();
        let snapshot = all
            .with_slots()
            .find(|snapshot| snapshot.title.name == name)
            .ok_or(FsError::NotFound)?;
        let is_deleted = || {
            disk.snapshots()
                .first_in(snapshot.number..=snapshot.number)
                .is_none()
        };
        self.show_root(snapshot).await.map_err(|error| {
            if is_deleted() {
                FsError::NotFound
            } else {
                error
            }
        })
    }

    async fn show_root(&self, snapshot: &Snapshot) -> Result<Shown> {
        let root = self.root_of(snapshot);
        Ok(Shown {
            lifetime: BRIEF,
            ..self.show(&root, &root.view.attributes(root.ino).await?)
        })
    }

    /// Lists the snapshots, oldest first. A damaged one does not hide the others.
    pub(super) async fn list_snapshot_dir(&self, offset: u64, detail: Detail, sink: Sink<'_>) {
        self.fs.disk().until_snapshot_point().await;
        let all = self.fs.disk().snapshots();
        let root = self.fs.root();
        let kind = FileKind::Directory;
        let mut pass_on = |name: &str, next_cookie, shown| {
            let name = Bytes::copy_from_slice(name.as_bytes());
            next_cookie <= offset
                || sink(
                    &DirEntry {
                        ino: root,
                        name,
                        generation: 0,
                        kind,
                        next_cookie,
                        attributes: None,
                    },
                    shown,
                )
        };

        if !pass_on(".", 1, self.snapshot_dir())
            || !pass_on(
                "..",
                DOTS,
                self.stand_in(SnapshotPoint(0), self.identity.shown(root), kind),
            )
        {
            return;
        }

        let cookie = |snapshot: &Snapshot| DOTS + u64::from(snapshot.number.0);
        for snapshot in Vec::from_iter(
            all.with_slots()
                .filter(|snapshot| cookie(snapshot) > offset),
        ) {
            let found = if detail == Detail::Names {
                None
            } else {
                self.show_root(snapshot).await.ok()
            };
            let shown = found.unwrap_or_else(|| {
                let number = self.past_number(&self.root_of(snapshot), root);
                self.stand_in(snapshot.number, number, kind)
            });
            if !pass_on(&snapshot.title.name, cookie(snapshot), shown) {
                return;
            }
        }
    }
}
