//! Finds the scope of a snapshot that covers only some directories.
//!
//! A commit knows only an inode's project. So each file below such a directory must be in one of
//! the directory's projects, or else be marked as a *stray*, which all snapshots cover. Operations
//! mark the strays that they make. A search before the first snapshot of a directory marks the
//! older ones.
//!
//! Invariant: no directory on a path of the scope moves between the look at it and the snapshot
//! point.
//!
//! Excludes: the rule of coverage (`cluster::config`), the projects of a directory (`quota`), and
//! the mark of an inode that moves (`store::keep`).

use super::REQUEST_INODES;
use crate::error::{FsError, Result, present};
use crate::ops::{AFTER_DOTS, Detail, DirEntry, FileSystem, Locks};
use crate::planted::{self, Bug};
use crate::store::continuity::Continuity;
use crate::store::directory;
use crate::store::inode::{FileKind, Ino};
use crate::store::parents;
use crate::store::transaction::{Duty, Source};
use crate::upkeep::check::{Progress, damage};
use crate::upkeep::frozen::Frozen;
use cluster::config::{InodePlace, ProjectSet, ScopePart, Snapshot, SnapshotScope, is_within};
use cluster::{BoxFuture, VecSet};
use sld::{FlushTarget, Mode, TokenSet};

/// How often a scope is looked up again while programs keep moving its directories.
const PIN_TRIES_MAX: usize = 8;

/// The error of a search that has met a directory of another project.
pub const FOREIGN_DIRECTORY: FsError = FsError::Invalid(
    "a directory inside it counts towards another quota, as after an earlier repair; remove its \
     quota and set it again",
);

impl FileSystem {
    /// The scope of the snapshot that this file system shows. `None` for the live files.
    pub(crate) fn shown_scope(&self) -> Option<&SnapshotScope> {
        let disk: &dyn std::any::Any = self.disk();
        disk.downcast_ref::<Frozen>()?.scope()
    }

    /// Whether this is a scoped snapshot, and a name lies beside the paths to its directories.
    pub(crate) fn hides(&self, dir: Ino, name: &[u8]) -> bool {
        self.shown_scope()
            .is_some_and(|scope| scope.hides(dir.0, name))
    }

    /// The inodes along a path, from the root on.
    async fn inodes_along(&self, path: &str) -> Result<Vec<u64>> {
        let mut at = self.root();
        let mut inodes = vec![at.0];
        for name in path.split('/').filter(|name| !name.is_empty()) {
            at = self.lookup(at, name.as_bytes()).await?.ino;
            inodes.push(at.0);
        }
        Ok(inodes)
    }

    /// Describes a single file as a part of a scope.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, those of the disk.
    pub fn file_part<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Result<ScopePart>> {
        Box::pin(async move {
            Ok(ScopePart {
                path: path.into(),
                inodes: self.inodes_along(path).await?,
                projects: ProjectSet::default(),
            })
        })
    }

    /// Keeps the paths of a scope as they are, for as long as the tokens live. Returns the scope
    /// with the inodes that lie along its paths now.
    ///
    /// # Errors
    /// `NotFound` if one of its directories has gone from its path; `Again`; those of the disk.
    pub fn pin_scope<'a>(
        &'a self,
        planned: &'a SnapshotScope,
    ) -> BoxFuture<'a, Result<(SnapshotScope, TokenSet)>> {
        Box::pin(async move {
            let mut scope = planned.clone();
            for _ in 0..PIN_TRIES_MAX {
                let mut inodes = VecSet::new();
                for part in &mut scope.parts {
                    let top = part.top();
                    part.inodes = self.inodes_along(&part.path).await?;
                    if part.is_directory() && part.top() != top {
                        return Err(FsError::NotFound);
                    }
                    inodes.extend(part.inodes.iter().copied());
                }

                let wants = inodes.iter().map(|ino| (Ino(*ino).object(), Mode::Shared));
                let tokens = self.tokens(&Vec::from_iter(wants)).await?;
                if present(self.is_in_place(&scope).await)? == Some(true) {
                    return Ok((scope, tokens));
                }
            }
            Err(FsError::Again)
        })
    }

    /// Whether the paths of a scope still lead along its inodes. The caller holds their tokens.
    async fn is_in_place(&self, scope: &SnapshotScope) -> Result<bool> {
        let source = Source::disk(self.disk());
        for part in &scope.parts {
            for ((dir, name), below) in part.steps().zip(&part.inodes[1..]) {
                let dir = self.load(source, Ino(dir)).await?;
                let below = self.load(source, Ino(*below)).await?;
                if !dir.is_directory() {
                    return Ok(false);
                }

                let hash = self.hash.of(name);
                let (bucket, _) = directory::bucket(source, &dir, hash).await?;
                let mut has_name = false;
                for entry in bucket.of(name).filter(|entry| entry.ino == below.ino) {
                    let record = entry.record(dir.ino, hash);
                    has_name |= parents::contains(source, &below, record).await?;
                }
                if !has_name {
                    return Ok(false);
                }
            }

            // A new directory may have got the number of a removed one.
            let top = self.load(source, Ino(part.top())).await?;
            let is_right = if part.is_directory() {
                part.projects.contains(top.project)
            } else {
                !top.is_directory()
            };
            if !is_right {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether a directory may have strays without a mark. It has none if a snapshot has the same
    /// part, because the operations have marked all new ones since.
    pub fn may_have_strays<'a>(&'a self, part: &'a ScopePart) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let snapshots = self.disk().snapshots();
            let revert = self.disk().last_revert();
            let is_same =
                |known: &ScopePart| known.top() == part.top() && known.projects == part.projects;
            let is_known = snapshots
                .shown()
                .filter(|snapshot| !revert.has_changed(snapshot.number))
                .any(|snapshot| snapshot.scope.directories().any(is_same));
            Ok(!is_known && !self.has_no_names(Ino(part.top())).await?)
        })
    }

    /// Marks the strays in the directories of a scoped snapshot, and makes that durable. The search
    /// reads the snapshot, so no rename can hide a file from it. It covers only the paths in
    /// `within`, so it proves nothing for a later snapshot unless these are the scope's own.
    ///
    /// # Errors
    /// [`FOREIGN_DIRECTORY`]; damage of a directory; those of the disk.
    pub fn mark_strays<'a>(
        &'a self,
        snapshot: &'a Snapshot,
        within: &'a [Vec<u8>],
        progress: Progress<'a>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let continuity = Continuity::begin(self.disk());
            // The scope would hide the very inodes that the search must find.
            let unscoped = Snapshot {
                scope: SnapshotScope::default(),
                ..snapshot.clone()
            };
            let view = self.on(Frozen::as_of(self.shared_disk(), &unscoped));

            let mut seen = 0;
            for part in snapshot.scope.directories() {
                let mut pending = self.begin_search(&view, part, within).await?;
                while let Some((dir, cookie)) = pending.pop() {
                    let entries = view.some_entries(dir, cookie).await?;
                    if let Some(last) = entries.get(REQUEST_INODES - 1) {
                        pending.push((dir, last.next_cookie));
                    }

                    for entry in &entries {
                        self.mark_if_stray(&view, part, entry.ino, entry.kind)
                            .await?;
                        if entry.kind == FileKind::Directory {
                            pending.push((entry.ino, AFTER_DOTS));
                        }
                    }
                    seen += entries.len() as u64;
                    progress("searching for hard links across the border", seen, 0);
                }
            }

            // An earlier loss of a program is no reason to search again.
            let _ = self.disk().flush_quietly(&[FlushTarget::All]).await;
            self.require_snapshots(&[snapshot.number])?;
            continuity.check(self.disk())
        })
    }

    /// Marks those of the paths that are strays of this part, and returns its directories to
    /// search.
    async fn begin_search(
        &self,
        view: &FileSystem,
        part: &ScopePart,
        within: &[Vec<u8>],
    ) -> Result<Vec<(Ino, u64)>> {
        let own = part.path.as_bytes();
        if within.iter().any(|path| is_within(own, path)) {
            return Ok(vec![(Ino(part.top()), AFTER_DOTS)]);
        }

        let mut directories = Vec::new();
        for path in within.iter().filter(|path| is_within(path, own)) {
            let found = match view.lookup_path(path).await {
                Err(FsError::NotFound | FsError::NotDirectory) => continue,
                found => found?,
            };
            self.mark_if_stray(view, part, found.ino, found.kind)
                .await?;
            if found.kind == FileKind::Directory {
                directories.push((found.ino, AFTER_DOTS));
            }
        }
        Ok(directories)
    }

    /// Lists the next entries of a snapshot's directory, and fetches their inodes.
    async fn some_entries(&self, dir: Ino, cookie: u64) -> Result<Vec<DirEntry>> {
        self.check_complete(dir).await?;
        let mut entries = Vec::new();
        let mut take = |entry| {
            entries.push(entry);
            entries.len() < REQUEST_INODES
        };
        self.read_directory_unnoticed(dir, cookie, &mut take, Detail::Names)
            .await?;

        let blocks = Vec::from_iter(entries.iter().map(|entry| entry.ino.block()));
        self.disk().preload(&blocks).await;
        Ok(entries)
    }

    async fn mark_if_stray(
        &self,
        view: &FileSystem,
        part: &ScopePart,
        ino: Ino,
        kind: FileKind,
    ) -> Result<()> {
        // A stray that has changed since the snapshot point has no old version.
        match damage(view.inode(ino).await)? {
            Ok(inode) if part.projects.contains(inode.project) => Ok(()),
            Ok(_) if kind == FileKind::Directory => Err(FOREIGN_DIRECTORY),
            Err(error) if kind == FileKind::Directory => Err(error),
            _ if planted::is(Bug::SearchIgnoresStrays) => Ok(()),
            _ => self.mark_stray(ino).await,
        }
    }

    /// Makes all later snapshots cover a file, unless it is gone or damaged.
    pub(crate) async fn mark_stray(&self, ino: Ino) -> Result<()> {
        let mark = || async move {
            let mut locks = Locks::new([(ino.object(), Mode::Exclusive)]);
            let mut work = self.begin_for(Duty::Upkeep, &mut locks).await?;
            let mut inode = self.load(work.tx.source(), ino).await?;
            if inode.age.moved != InodePlace::STRAY && !inode.is_directory() {
                inode.age.moved = InodePlace::STRAY;
                inode.write(&mut work.tx, &[]);
            }
            work.commit_expendable().await.map(drop)
        };
        damage(self.patiently(mark).await).map(drop)
    }
}
