//! Makes a directory a project, or dissolves one. Both mark the inodes below it, while programs use
//! them.
//!
//! A walk marks each directory before it lists it. So new inodes inherit the mark, and a rename can
//! hide a name only for one pass.

use super::quota_file::{Account, Project, QuotaFile};
use crate::charges::{DEPTH_MAX, Who};
use crate::error::{FsError, Result};
use crate::ops::{Detail, DirEntry, FileSystem, Locks};
use crate::snapshot::FOREIGN_DIRECTORY;
use crate::store::continuity::Continuity;
use crate::store::inode::{FileKind, Ino};
use crate::store::parents;
use crate::store::transaction::Duty;
use crate::upkeep::check::{Progress, damage};
use cluster::config::{ProjectSet, ScopePart};
use cluster::{BoxFuture, VecSet};
use sld::Mode;
use std::collections::{BTreeMap, BTreeSet};
use std::iter::successors;

/// The number of names that a walk keeps in memory for one directory.
const PORTION: usize = 1024;
/// The number of tokens for which a marking asks together.
const TOKENS_AT_ONCE: usize = 512;

/// The number of the task whose token lets one caller at a time change projects.
pub const PROJECTS_TASK: u32 = 5;

/// Knows the tenants of a file system's projects.
pub trait Tenants: Sync {
    /// Whether a project has a tenant, even one that this node has yet to hear of. Returns `None`
    /// if no majority answers in time. The caller may hold tokens.
    fn has_tenant(&self, project: u32) -> BoxFuture<'_, Option<bool>>;
}

/// A walk that moves inodes from one project to another.
struct Marking {
    from: u32,
    to: u32,
    marked: u64,
    /// The other projects that the walk has met.
    inner: BTreeSet<u32>,
}

async fn change_in(
    mut quota_file: QuotaFile<'_>,
    id: u32,
    change: &(dyn Fn(&mut Account, &mut Project) + Sync),
) -> Result<()> {
    let mut account = quota_file.account(Who::Project(id)).await?;
    let mut project = account.project.ok_or(FsError::Stale)?;
    let parent = project.parent;
    change(&mut account, &mut project);
    if project.parent != parent && account.used.files != 0 {
        // Its use moves to other accounts, although no inode changes.
        quota_file.call_for_count().await?;
    }

    quota_file
        .set(
            Who::Project(id),
            &Account {
                project: Some(project),
                ..account
            },
        )
        .await?;
    quota_file.save().await
}

/// A project, and all projects inside it.
fn family(accounts: &[(Who, Account)], top: u32) -> VecSet<u32> {
    let mut inner = BTreeMap::<u32, Vec<u32>>::new();
    for (who, account) in accounts {
        if let Who::Project(id) = who
            && let Some(project) = account.project.filter(|project| !project.is_dissolved)
        {
            inner.entry(project.parent).or_default().push(*id);
        }
    }

    let mut found = vec![top];
    let mut next = 0;
    while let Some(id) = found.get(next) {
        found.extend(inner.remove(id).unwrap_or_default());
        next += 1;
    }
    found.into_iter().collect()
}

impl FileSystem {
    /// The project that a directory has of its own, by the accounts alone. So its inode may be
    /// damaged.
    pub(crate) async fn own_project(&self, dir: Ino, generation: u64) -> Result<Option<u32>> {
        let is_own = |project: Project| {
            project.dir == dir && project.generation == generation && !project.is_dissolved
        };
        for (who, account) in self.accounts().await? {
            if let Who::Project(id) = who
                && account.project.is_some_and(is_own)
            {
                return Ok(Some(id));
            }
        }
        Ok(None)
    }

    /// The project whose directory this is, if it has one.
    ///
    /// # Errors
    /// `NotDirectory`, `Stale`, those of the disk.
    pub fn project_at(&self, dir: Ino) -> BoxFuture<'_, Result<Option<u32>>> {
        Box::pin(async move {
            let inode = self.for_look_up().inode(dir).await?;
            if !inode.is_directory() {
                return Err(FsError::NotDirectory);
            }

            let own = self.own_project(dir, inode.generation).await?;
            Ok(own.or((dir == self.root()).then_some(0)))
        })
    }

    /// Describes a directory as a part of a scope. Returns `None` if it has no quota of its own.
    /// The caller must hold the right to change projects, and must have finished all markings.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, [`FOREIGN_DIRECTORY`], those of the disk.
    pub fn directory_part<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Result<Option<ScopePart>>> {
        Box::pin(async move {
            let mut part = self.file_part(path).await?;
            let top = Ino(part.top());
            let Some(project @ 1..) = self.project_at(top).await? else {
                return Ok(None);
            };
            if self.for_look_up().inode(top).await?.project != project {
                return Err(FOREIGN_DIRECTORY);
            }

            part.projects = ProjectSet::of(&family(&self.accounts().await?, project));
            Ok(Some(part))
        })
    }

    /// Whether an inode lies in a directory whose tenancy keeps all other nodes out.
    ///
    /// # Errors
    /// `Stale`, those of the disk.
    pub fn is_exclusive_here(&self, ino: Ino) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move {
            let snapshots = self.disk().snapshots();
            if snapshots.tenancies.is_empty() {
                return Ok(false);
            }

            let inode = self.for_look_up().inode(ino).await?;
            let node = self.disk().life().0;
            Ok(snapshots.tenancies.is_alone(node, inode.project))
        })
    }

    /// The project on which a tenancy of a directory rests. All inodes below the directory must
    /// name it, or they would pass the fence.
    ///
    /// # Errors
    /// `Invalid` if the directory has no such project; `Stale`, those of the disk.
    pub fn project_for_tenant(&self, dir: Ino) -> BoxFuture<'_, Result<u32>> {
        Box::pin(async move {
            let inode = self.for_look_up().inode(dir).await?;
            let accounts = self.accounts().await?;
            let is_own = |project: &Project| {
                project.dir == dir
                    && project.generation == inode.generation
                    && !project.is_dissolved
            };
            let own = accounts
                .iter()
                .find(|(who, _)| *who == Who::Project(inode.project));
            let is_inner = |(_, other): &(Who, Account)| {
                other.project.is_some_and(|inner| {
                    inner.parent == inode.project && (other.used.files != 0 || !inner.is_marked)
                })
            };

            match own.and_then(|(_, account)| account.project).filter(is_own) {
                None => Err(FsError::Invalid(
                    "it has no quota of its own; see 'pulsar quota set'",
                )),
                Some(own) if !own.is_marked => {
                    Err(FsError::Invalid("its quota is not complete yet; try again"))
                }
                Some(_) if accounts.iter().any(is_inner) => Err(FsError::Invalid(
                    "a directory inside it has a quota; see 'pulsar quota list' and 'pulsar quota \
                     remove'",
                )),
                Some(_) => Ok(inode.project),
            }
        })
    }

    /// Opens the quota file for a change that moves inodes out of a project. These would pass the
    /// fence of a tenancy.
    ///
    /// The question comes under the token, and a new tenant reads the quota file after its grant.
    /// So one of the two sees the other.
    async fn open_to_split(&self, project: u32, tenants: &dyn Tenants) -> Result<QuotaFile<'_>> {
        let quota_file = QuotaFile::open(self, Mode::Exclusive).await?;
        // The root's project takes no tenant.
        if project == 0 {
            return Ok(quota_file);
        }

        match tenants.has_tenant(project).await {
            Some(false) => Ok(quota_file),
            Some(true) => Err(FsError::Invalid(
                "the directory belongs to a volume that is in use; see 'pulsar volume list'",
            )),
            None => Err(FsError::Invalid(
                "no majority answers; see 'pulsar status', and try again",
            )),
        }
    }

    /// Whether a directory has no name in it.
    pub fn has_no_names(&self, dir: Ino) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move {
            let mut is_empty = true;
            let mut note = |_| {
                is_empty = false;
                false
            };
            self.read_directory_unnoticed(dir, 2, &mut note, Detail::Attributes)
                .await?;
            Ok(is_empty)
        })
    }

    /// Whether [`FileSystem::mark_projects`] has work.
    pub fn has_unmarked(&self) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move {
            Ok(self
                .accounts()
                .await?
                .iter()
                .any(|(_, account)| account.project.is_some_and(|project| !project.is_marked)))
        })
    }

    /// Gives a directory a project, which [`FileSystem::mark_projects`] must fill. Only one caller
    /// may change projects at a time, and it must finish all earlier markings first.
    ///
    /// # Errors
    /// `Invalid` if projects would nest too deeply, or in one with a tenant; `NoSpace`, `Stale`,
    /// those of the disk.
    pub fn add_project<'a>(
        &'a self,
        dir: Ino,
        tenants: &'a dyn Tenants,
    ) -> BoxFuture<'a, Result<u32>> {
        Box::pin(async move {
            if let Some(id) = Box::pin(self.revive_project(dir)).await? {
                return Ok(id);
            }

            let inode = self.inode(dir).await?;
            let mut quota_file = self.open_to_split(inode.project, tenants).await?;
            let parent_of = |(who, account): (Who, Account)| match who {
                Who::Project(id @ 1..) => Some((id, account.project.unwrap_or_default().parent)),
                _ => None,
            };
            let parents = BTreeMap::from_iter(
                quota_file
                    .accounts()
                    .await?
                    .into_iter()
                    .filter_map(parent_of),
            );
            let chain =
                |id: &u32| successors(Some(*id), |id| parents.get(id).copied()).take(DEPTH_MAX + 1);
            let inner_depth = parents
                .keys()
                .filter_map(|id| chain(id).position(|id| id == inode.project))
                .max()
                .unwrap_or(0);
            let id = parents.last_key_value().map_or(1, |(last, _)| last + 1);

            // All projects beside the new one might lie below it.
            if quota_file.chain(inode.project).await?.len() + inner_depth >= DEPTH_MAX {
                return Err(FsError::Invalid("quotas nest at most 31 deep"));
            }

            let project = Project {
                dir,
                generation: inode.generation,
                parent: inode.project,
                ..Project::default()
            };
            quota_file
                .set(
                    Who::Project(id),
                    &Account {
                        project: Some(project),
                        ..Account::default()
                    },
                )
                .await?;
            quota_file.save().await.map(|()| id)
        })
    }

    /// Gives a directory its project back if a repair has dropped that one's record. The inodes
    /// still name it.
    async fn revive_project(&self, dir: Ino) -> Result<Option<u32>> {
        let inode = self.inode(dir).await?;
        let id = inode.project;
        if id == 0 {
            return Ok(None);
        }
        let above = self.lookup(dir, b"..").await?.ino;
        let parent = self.inode(above).await?.project;

        let who = Who::Project(id);
        let mut quota_file = QuotaFile::open(self, Mode::Exclusive).await?;
        let mut account = quota_file.account(who).await?;
        let around = quota_file.chain(parent).await?;
        let is_top = around.iter().all(|(outer, _)| *outer != who);
        if account.project.is_some() || !is_top {
            return Ok(None);
        }

        account.project = Some(Project {
            dir,
            generation: inode.generation,
            parent,
            is_dissolved: false,
            is_marked: true,
        });
        quota_file.set(who, &account).await?;
        // The projects around it have not paid for its inodes since the repair.
        quota_file.call_for_count().await?;
        quota_file.save().await?;
        self.recall_shares().await?;
        Ok(Some(id))
    }

    /// Returns the directories whose projects have lost their records to the projects around them.
    /// The caller must hold the right to change projects.
    ///
    /// # Errors
    /// `NoSpace`, those of the disk. A later call continues.
    pub fn dissolve_lost_projects<'a>(
        &'a self,
        progress: Progress<'a>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut known = BTreeSet::from([Who::Project(0)]);
            for (who, account) in self.accounts().await? {
                known.extend(account.project.map(|_| who));
            }

            let mut seen = 0;
            let mut pending = vec![(self.root(), 2)];
            while let Some((dir, cookie)) = pending.pop() {
                let entries = self.portion_of(dir, cookie, &mut pending).await?;
                for entry in entries.iter().filter(|it| it.kind == FileKind::Directory) {
                    let Ok(inode) = damage(self.inode(entry.ino).await)? else {
                        continue;
                    };
                    if !known.contains(&Who::Project(inode.project)) {
                        Box::pin(self.join_project(entry.ino, inode.project)).await?;
                    }
                    pending.push((entry.ino, 2));
                }
                seen += entries.len() as u64;
                progress(
                    "searching for directories that have lost their quotas",
                    seen,
                    0,
                );
            }
            Ok(())
        })
    }

    /// Removes the limits of a project. [`FileSystem::mark_projects`] must then return its inodes
    /// to the project around it.
    pub fn dissolve_project<'a>(
        &'a self,
        id: u32,
        tenants: &'a dyn Tenants,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let quota_file = self.open_to_split(id, tenants).await?;
            change_in(quota_file, id, &|account, project| {
                account.limit = None;
                project.is_dissolved = true;
                project.is_marked = false;
            })
            .await
        })
    }

    async fn change_project(
        &self,
        id: u32,
        change: &(dyn Fn(&mut Account, &mut Project) + Sync),
    ) -> Result<()> {
        change_in(QuotaFile::open(self, Mode::Exclusive).await?, id, change).await
    }

    /// Finishes all markings. Only one caller may do that at a time.
    ///
    /// # Errors
    /// `NoSpace`, those of the disk. A later call continues.
    pub fn mark_projects<'a>(&'a self, progress: Progress<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            for (who, account) in self.accounts().await? {
                let Who::Project(id) = who else {
                    continue;
                };
                let Some(project) = account.project.filter(|project| !project.is_marked) else {
                    continue;
                };

                let (from, to) = if project.is_dissolved {
                    (id, project.parent)
                } else {
                    (project.parent, id)
                };
                let mut marking = Marking {
                    from,
                    to,
                    marked: 0,
                    inner: BTreeSet::new(),
                };
                let continuity = Continuity::begin(self.disk());

                if self
                    .inode(project.dir)
                    .await
                    .is_ok_and(|dir| dir.generation == project.generation)
                {
                    while self.mark_tree(project.dir, &mut marking, progress).await? {}
                    if project.is_dissolved {
                        // A restore may have moved the directory across a border (`crossing`).
                        let _ = damage(Box::pin(self.join_project(project.dir, to)).await)?;
                    }
                }

                self.recall_shares().await?;
                for inner in marking.inner {
                    let adopt = |_: &mut Account, inner: &mut Project| {
                        if inner.parent == from {
                            inner.parent = to;
                        }
                    };
                    let _ = damage(self.change_project(inner, &adopt).await)?;
                }

                self.recall_shares().await?;
                // An earlier loss of a program is no reason to mark again.
                let _ = self.disk().flush_quietly(&[sld::FlushTarget::All]).await;
                continuity.check(self.disk())?;

                self.change_project(id, &|_, project| project.is_marked = true)
                    .await?;
            }
            Ok(())
        })
    }

    /// Lists some names of a directory, and adds the place of its further ones to `pending`.
    async fn portion_of(
        &self,
        dir: Ino,
        cookie: u64,
        pending: &mut Vec<(Ino, u64)>,
    ) -> Result<Vec<DirEntry>> {
        let mut entries = Vec::new();
        let mut take = |entry| {
            entries.push(entry);
            entries.len() < PORTION
        };
        let listing = self.read_directory_unnoticed(dir, cookie, &mut take, Detail::Attributes);
        match damage(listing.await) {
            Ok(_) | Err(FsError::NotDirectory) => {}
            Err(error) => return Err(error),
        }

        let last = entries.get(PORTION - 1);
        pending.extend(last.map(|last| (dir, last.next_cookie)));
        Ok(entries)
    }

    /// Returns whether the pass has marked anything.
    async fn mark_tree(
        &self,
        top: Ino,
        marking: &mut Marking,
        progress: Progress<'_>,
    ) -> Result<bool> {
        let before = marking.marked;
        let mut seen = 0;
        let mut pending = Vec::new();
        pending.extend(
            Box::pin(self.mark(None, top, marking))
                .await?
                .then_some((top, 2)),
        );

        while !pending.is_empty() {
            // Small directories share their requests for tokens.
            let mut entries = Vec::new();
            while entries.len() < TOKENS_AT_ONCE
                && let Some((dir, cookie)) = pending.pop()
            {
                let portion = self.portion_of(dir, cookie, &mut pending).await?;
                entries.extend(portion.into_iter().map(|entry| (dir, entry)));
            }

            for some in entries.chunks(TOKENS_AT_ONCE) {
                Box::pin(self.fetch_for_marks(some, marking.from)).await;
                for (dir, entry) in some {
                    if Box::pin(self.mark(Some(*dir), entry.ino, marking)).await?
                        && entry.kind == FileKind::Directory
                    {
                        pending.push((entry.ino, 2));
                    }
                    seen += 1;
                    progress("marking files", seen, 0);
                }
            }
        }

        Ok(marking.marked > before)
    }

    /// Fetches the exclusive tokens of those entries that still name a project. Programs on other
    /// nodes keep the others. It ignores errors, because `mark` meets them again.
    async fn fetch_for_marks(&self, entries: &[(Ino, DirEntry)], from: u32) {
        let mut unmarked = Vec::new();
        for (_, entry) in entries {
            let found = self.inode(entry.ino).await;
            if found.is_ok_and(|inode| inode.project == from) {
                unmarked.push(entry.ino);
            }
        }
        let _ = self.await_exclusive(&unmarked).await;
    }

    /// Marks an inode if it is still in a directory. Returns whether it has the new project.
    async fn mark(&self, dir: Option<Ino>, ino: Ino, marking: &mut Marking) -> Result<bool> {
        let Ok(inode) = damage(self.inode(ino).await)? else {
            return Ok(false);
        };

        if inode.project != marking.from {
            // A restore may have brought this file's directory into the scope of a snapshot.
            let is_stray = inode.project != marking.to && !inode.is_directory();
            if is_stray && self.disk().snapshots().has_scopes() {
                Box::pin(self.mark_stray(ino)).await?;
            }
            marking.inner.extend(
                (inode.project != marking.to && inode.is_directory()).then_some(inode.project),
            );
            return Ok(inode.project == marking.to);
        }

        if inode.is_directory() {
            // The marks below a directory rely on the move that has brought it here, and a crash
            // must not undo only that. The caller notices a loss by the node's incarnation.
            let moved = [sld::FlushTarget::Block(ino.block())];
            let _ = self.disk().flush_quietly(&moved).await;
        }

        let from = marking.from;
        let to = marking.to;
        let is_marked =
            damage(self.patiently(|| self.try_mark(dir, ino, from, to)).await)? == Ok(true);
        marking.marked += u64::from(is_marked);
        Ok(is_marked)
    }

    async fn try_mark(&self, dir: Option<Ino>, ino: Ino, from: u32, to: u32) -> Result<bool> {
        let mut work = self
            .begin_for(
                Duty::Upkeep,
                &mut Locks::new([(ino.object(), Mode::Exclusive)]),
            )
            .await?;
        let mut inode = self.load(work.tx.source(), ino).await?;
        let records = parents::all(work.tx.source(), &inode).await?;
        if inode.project != from
            || dir.is_some_and(|dir| records.iter().all(|record| record.dir != dir.0))
        {
            return Ok(false);
        }

        inode.project = to;
        inode.write(&mut work.tx, &[]);
        work.commit_expendable().await.map(|_| true)
    }
}

impl FileSystem {
    /// Makes a directory, and all below it, leave a project for that of the directory above it. A
    /// directory with a project of its own keeps that.
    async fn join_project(&self, dir: Ino, from: u32) -> Result<()> {
        let above = match self.lookup(dir, b"..").await {
            Err(FsError::NotFound) => return Ok(()),
            found => found?.ino,
        };
        let to = self.inode(above).await?.project;
        if from == to {
            return Ok(());
        }

        let mut marking = Marking {
            from,
            to,
            marked: 0,
            inner: BTreeSet::new(),
        };
        let is_own = self.project_at(dir).await? == Some(from);
        if is_own {
            marking.inner.insert(from);
        }

        while !is_own && self.mark_tree(dir, &mut marking, &mut |_, _, _| {}).await? {}
        for inner in marking.inner {
            let chain = QuotaFile::open(self, Mode::Shared).await?.chain(to).await?;
            // Projects must not nest in a circle, or too deeply.
            let may_move = chain.len() < DEPTH_MAX / 2
                && chain.iter().all(|(who, _)| *who != Who::Project(inner));
            let adopt = |_: &mut Account, inner: &mut Project| {
                inner.parent = if may_move && (is_own || inner.parent == from) {
                    to
                } else {
                    inner.parent
                };
            };
            self.recall_shares().await?;
            let _ = damage(self.change_project(inner, &adopt).await)?;
        }

        Ok(())
    }
}
