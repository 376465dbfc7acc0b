//! Lets a restore put a directory into another project, whenever its node may crash.
//!
//! The restore first stores an account that looks like a dissolved project of that directory, and
//! that no inode names. Whoever ends the markings then gives the tree the project of its place.
//!
//! Invariant: the account is durable before the move, and nobody else ends its marking meanwhile.
//!
//! Excludes: the marking (`projects`), and the removal of the account (`forget`).

use super::PROJECTS_TASK;
use super::quota_file::{Account, Project, QuotaFile};
use crate::charges::Who;
use crate::error::Result;
use crate::ops::{FileSystem, load_even_removed};
use crate::store::inode::Ino;
use crate::store::transaction::Source;
use sld::{Mode, ObjectId, TokenSet};

/// The moves of one restore across the borders of projects.
#[derive(Default)]
pub(crate) struct Crossings {
    /// They share one account, so that many moves do not swell the quota file.
    account: Option<Who>,
}

/// A move that the quota file knows of.
pub(crate) struct Crossing {
    _task_lock: TokenSet,
}

impl Crossings {
    /// Announces that a directory, which may be a removed one, gets a name in another. Returns
    /// `None` if it crosses no border.
    pub(crate) async fn begin(
        &mut self,
        fs: &FileSystem,
        dir: Ino,
        above: Ino,
    ) -> Result<Option<Crossing>> {
        if !fs.has_quotas() || departure(fs, dir, above).await?.is_none() {
            return Ok(None);
        }

        let id = fs.disk().calls().map_or(0, |(_, id)| id.0);
        let task = ObjectId::Task(id, PROJECTS_TASK);
        let task_lock = fs.disk().acquire(&[(task, Mode::Exclusive)]).await?;
        // An earlier marking can still change both projects.
        fs.mark_projects(&mut |_, _, _| {}).await?;

        if let Some(project) = departure(fs, dir, above).await? {
            self.store(fs, project).await?;
        }
        Ok(Some(Crossing {
            _task_lock: task_lock,
        }))
    }

    async fn store(&mut self, fs: &FileSystem, project: Project) -> Result<()> {
        let mut quota_file = QuotaFile::open(fs, Mode::Exclusive).await?;
        let who = match self.account {
            Some(who) => who,
            None => next_project(&quota_file.accounts().await?),
        };
        let account = Account {
            project: Some(project),
            ..Account::default()
        };

        quota_file.set(who, &account).await?;
        quota_file.save().await?;
        self.account = Some(who);
        Ok(())
    }
}

impl Crossing {
    /// Marks the directory and all below it.
    pub(crate) async fn end(self, fs: &FileSystem) -> Result<()> {
        fs.mark_projects(&mut |_, _, _| {}).await
    }
}

/// The record for a directory that leaves its project. `None` if it stays there.
async fn departure(fs: &FileSystem, dir: Ino, above: Ino) -> Result<Option<Project>> {
    let read = async || {
        let _tokens = fs.tokens(&[(dir.object(), Mode::Shared)]).await?;
        load_even_removed(Source::disk(fs.disk()), dir).await
    };
    let inode = fs.again(read).await?;
    if inode.project == fs.inode(above).await?.project {
        return Ok(None);
    }

    Ok(Some(Project {
        dir,
        generation: inode.generation,
        parent: inode.project,
        is_dissolved: true,
        is_marked: false,
    }))
}

fn next_project(accounts: &[(Who, Account)]) -> Who {
    let mut last = 0;
    for (who, _) in accounts {
        if let Who::Project(id) = who {
            last = last.max(*id);
        }
    }
    Who::Project(last.saturating_add(1))
}
