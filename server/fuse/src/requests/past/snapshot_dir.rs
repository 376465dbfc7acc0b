//! The *snapshot directories*, named `.snapshots`, with one entry for each snapshot.
//!
//! That of the root exists while there is a snapshot. That of an [anchor](super::anchors) always
//! exists, and has the anchor as it was in each snapshot that shows it. A real entry of that name
//! hides either, and listings omit both.

use super::Sink;
use super::site::{Shown, Site};
use crate::kernel::cached::{Moment, ReplyKind};
use crate::kernel::snapshot_nodes::SNAPSHOT_DIR;
use crate::mount_state::Anchored;
use crate::requests::context::Context;
use crate::requests::names::entry_reply::EntryReply;
use crate::requests::names::publish::Occasion;
use crate::requests::translate::errno;
use bytes::Bytes;
use cluster::config::{DirectoryId, Snapshot, SnapshotPoint, Snapshots};
use fs::ops::Detail;
use fs::snapshot::DIRECTORY;
use fs::{Attributes, DirEntry, FileKind, FsError, Ino, Result};
use fuser::{FileAttr, Generation, INodeNo};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

/// The lifetime of a snapshot directory and its names. Nothing invalidates them, and a script may
/// soon give a name to another snapshot.
const BRIEF: Duration = Duration::from_millis(10);
/// The cookies of `.` and `..` come before those of the snapshots.
const DOTS: u64 = 2;
/// The link count of a directory whose subdirectories nobody has counted. `find` knows this value.
const UNKNOWN_LINKS: u32 = 1;

/// Whether a snapshot directory would have this name.
pub(crate) fn is_name_of_snapshot_dir(name: &[u8]) -> bool {
    name == DIRECTORY.as_bytes()
}

impl Context {
    /// Whether there is a snapshot. Another node may have told a program of one before this node
    /// has heard the end of its snapshot point.
    async fn has_snapshots(&self) -> bool {
        self.fs.disk().until_snapshot_point().await;
        self.fs.disk().snapshots().shown().next().is_some()
    }

    /// The snapshot directory that a live directory has, unless a real entry hides it.
    async fn snapshot_dir_in(&self, dir: INodeNo) -> Result<Option<Shown>> {
        if self.nfs_border().is_some() {
            return Ok(None);
        }
        let directory = match self.fs.attributes(self.ino(dir)).await {
            Err(FsError::Stale) => return Ok(None),
            found => found?,
        };
        if directory.nlink > 0 && self.is_anchor(directory.directory_id()) {
            return Ok(Some(self.snapshot_dir(Some(directory.directory_id()))));
        }

        let exists = self.identity.is_root(dir) && self.has_snapshots().await;
        Ok(exists.then(|| self.snapshot_dir(None)))
    }

    /// Answers a look-up of `.snapshots` that has found no real entry.
    pub(crate) async fn find_snapshot_dir(
        self: &Arc<Self>,
        start: Moment,
        dir: INodeNo,
        reply: EntryReply,
    ) {
        match self.snapshot_dir_in(dir).await {
            Ok(Some(found)) => self.enter(start, found, reply),
            Ok(None) => self.missing(start, dir, DIRECTORY.as_bytes(), reply),
            Err(error) => reply.error(errno(&error)),
        }
    }

    /// Refuses to remove, move or replace a snapshot directory, as if it were a mount point.
    pub(crate) async fn spare_snapshot_dir(&self, dir: INodeNo, name: &[u8]) -> Result<()> {
        // The box keeps the futures of all other calls small.
        if is_name_of_snapshot_dir(name) && Box::pin(self.has_snapshot_dir(dir)).await? {
            Err(FsError::Busy)
        } else {
            Ok(())
        }
    }

    async fn has_snapshot_dir(&self, dir: INodeNo) -> Result<bool> {
        let name = DIRECTORY.as_bytes();
        Ok(self.snapshot_dir_in(dir).await?.is_some()
            && self.fs.leads_to(self.ino(dir), name).await == Ok(None))
    }

    /// The snapshot directory of an anchor, or else that of the root.
    pub(super) fn snapshot_dir(&self, anchor: Option<DirectoryId>) -> Shown {
        let all = self.fs.disk().snapshots();
        let taken = all
            .shown()
            .next_back()
            .map_or(0, |newest| newest.title.taken);
        let time = UNIX_EPOCH
            .checked_add(Duration::from_secs(taken))
            .unwrap_or(UNIX_EPOCH);

        let anchored = anchor.map(|anchor| Anchored { anchor, old: None });
        let (node, nlink) = match anchored {
            Some(anchored) => (self.anchored_nodes.node_of(anchored), UNKNOWN_LINKS),
            None => (SNAPSHOT_DIR, 2 + all.with_slots().count() as u32),
        };
        let blank = self.identity.unknown(Ino(node.0), FileKind::Directory);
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
            anchored,
        }
    }

    pub(super) async fn look_in_snapshot_dir(
        &self,
        start: Moment,
        thread: u32,
        (node, name): (INodeNo, &[u8]),
        reply: EntryReply,
    ) {
        let anchor = match self.anchor_of(node) {
            Ok(anchor) => anchor,
            Err(error) => return reply.error(errno(&error)),
        };

        match name {
            b"." => self.enter(start, self.snapshot_dir(anchor), reply),
            b".." => {
                let nameless = Occasion::entry(start, thread, ReplyKind::Ordinary, None);
                self.entry(nameless, self.above_snapshot_dir(anchor).await, reply)
                    .await;
            }
            _ => match self.find_in_snapshot_dir(anchor, name).await {
                Ok(found) => self.enter(start, found, reply),
                Err(error) => reply.error(errno(&error)),
            },
        }
    }

    async fn above_snapshot_dir(&self, anchor: Option<DirectoryId>) -> Result<Attributes> {
        match anchor {
            Some(anchor) => self.fs.find_directory(anchor).await?.ok_or(FsError::Stale),
            None => self.fs.attributes(self.fs.root()).await,
        }
    }

    /// The name of a snapshot in a snapshot directory that shows it. An anchor's has the short
    /// name, unless that belongs to another snapshot there.
    async fn name_in<'a>(
        &self,
        anchor: Option<DirectoryId>,
        all: &Snapshots,
        snapshot: &'a Snapshot,
    ) -> &'a str {
        let Some(short) = anchor.and(snapshot.short_name()) else {
            return &snapshot.title.name;
        };

        let is_rival = |other: &&Snapshot| {
            let is_older = other.number < snapshot.number;
            other.title.name == short || is_older && other.short_name() == Some(short)
        };
        for rival in Vec::from_iter(all.with_slots().filter(is_rival)) {
            if !matches!(self.show_top(anchor, rival).await, Ok(None)) {
                return &snapshot.title.name;
            }
        }
        short
    }

    async fn find_in_snapshot_dir(
        &self,
        anchor: Option<DirectoryId>,
        name: &[u8],
    ) -> Result<Shown> {
        let disk = self.fs.disk();
        let name = str::from_utf8(name).map_err(|_| FsError::NotFound)?;
        let may_have_name = |snapshot: &&Snapshot| {
            snapshot.title.name == name || snapshot.short_name() == Some(name)
        };
        if !disk.snapshots().shown().any(|own| may_have_name(&own)) {
            disk.until_snapshot_point().await;
        }

        let all = disk.snapshots();
        for snapshot in Vec::from_iter(all.with_slots().filter(may_have_name)) {
            if self.name_in(anchor, &all, snapshot).await != name {
                continue;
            }
            let is_deleted = || disk.snapshots().numbered(snapshot.number).is_none();
            match self.show_top(anchor, snapshot).await {
                Ok(Some(found)) => return Ok(found),
                Err(error) if !is_deleted() => return Err(error),
                Ok(None) | Err(_) => {}
            }
        }
        Err(FsError::NotFound)
    }

    /// The place of a snapshot's entry in a snapshot directory.
    fn top_of(&self, anchor: Option<DirectoryId>, snapshot: &Snapshot) -> Site {
        let root = self.root_of(snapshot);
        Site {
            ino: anchor.map_or(root.ino, |anchor| Ino(anchor.ino)),
            anchor,
            ..root
        }
    }

    /// A snapshot's entry in a snapshot directory. It has none if it does not show the anchor.
    async fn show_top(
        &self,
        anchor: Option<DirectoryId>,
        snapshot: &Snapshot,
    ) -> Result<Option<Shown>> {
        let top = self.top_of(anchor, snapshot);
        let found = match anchor {
            Some(anchor) => self.fs.find_directory_in(snapshot, anchor).await?,
            None => Some(top.view.attributes(top.ino).await?),
        };
        Ok(found.map(|found| Shown {
            lifetime: BRIEF,
            ..self.show(&top, &found)
        }))
    }

    /// Lists the snapshots, oldest first. A damaged one does not hide the others.
    pub(super) async fn list_snapshot_dir(
        &self,
        anchor: Option<DirectoryId>,
        offset: u64,
        detail: Detail,
        sink: Sink<'_>,
    ) {
        self.fs.disk().until_snapshot_point().await;
        let all = self.fs.disk().snapshots();
        let above = anchor.map_or(self.fs.root(), |anchor| Ino(anchor.ino));
        let kind = FileKind::Directory;
        let mut pass_on = |name: &str, next_cookie, shown| {
            let name = Bytes::copy_from_slice(name.as_bytes());
            next_cookie <= offset
                || sink(
                    &DirEntry {
                        ino: above,
                        name,
                        generation: 0,
                        kind,
                        next_cookie,
                        attributes: None,
                    },
                    shown,
                )
        };

        if !pass_on(".", 1, self.snapshot_dir(anchor))
            || !pass_on(
                "..",
                DOTS,
                self.stand_in(SnapshotPoint(0), self.identity.shown(above), kind),
            )
        {
            return;
        }

        let cookie = |snapshot: &Snapshot| DOTS + u64::from(snapshot.number.0);
        for snapshot in Vec::from_iter(
            all.with_slots()
                .filter(|snapshot| cookie(snapshot) > offset),
        ) {
            // Only a read tells whether a snapshot shows an anchor.
            let mut found = None;
            if detail != Detail::Names || anchor.is_some() {
                match self.show_top(anchor, snapshot).await {
                    Ok(None) => continue,
                    read => found = read.ok().flatten(),
                }
            }
            let shown = found.unwrap_or_else(|| {
                let top = self.top_of(anchor, snapshot);
                self.stand_in(snapshot.number, self.past_number(&top, top.ino, kind), kind)
            });

            let name = self.name_in(anchor, &all, snapshot).await;
            if !pass_on(name, cookie(snapshot), shown) {
                return;
            }
        }
    }
}
