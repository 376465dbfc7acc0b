//! Sets and reports quotas, and counts their use after a crash.
//!
//! Invariants:
//! - Only the holder of one token counts, and only the holder of another one changes projects.
//! - A first limit is set after the count of its account, unless its directory is empty.
//! - A command returns after all nodes have returned their old shares.
//!
//! Excludes: the accounts and the shares (`fs::quota`).

pub(super) mod accounts;
pub(super) mod jobs;
mod lost_limits;
mod volumes;

use crate::base::task_locks::{Task, begin_projects, mark_projects};
use crate::base::{Answers, in_full, tell};
use crate::space::SpaceTopic;
use crate::space::tenancies::CurrentTenants;
use cluster::FsId;
use failure::{Context, Outcome, bail};
use fs::quota::{Account, Limit, Who};
use fs::upkeep::check::Progress;
use fs::{FileSystem, FsError, Ino};
use reports::answer::Answer;
use reports::quotas::{NewLimit, QuotaList, QuotaOrder, QuotaStatus, Subject};
use reports::status::{BLOCK, SCHEMA_VERSION};
use sld::Purpose;
use std::sync::Arc;
use std::time::Duration;

/// The interval between two looks at the free space during a count.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A count stops if less than one block in this many is available, because its snapshot could make
/// overwrites and removals fail.
const COUNT_SPACE_DIVISOR: u64 = 200;

/// The account of the files that lie in no directory with a quota.
const ROOT_PROJECT: Who = Who::Project(0);

/// The account of a directory, a user or a group. `None` for a directory that has no account. A
/// user or a group without an id stands for the limit that applies to all of them.
async fn who_is(fs: &FileSystem, subject: Subject) -> Outcome<Option<Who>> {
    Ok(match subject {
        Subject::Root => Some(ROOT_PROJECT),
        Subject::Directory(dir) => fs
            .project_at(fs.inode_with(dir))
            .await
            .context(|| "cannot use the directory".into())?
            .map(Who::Project),
        Subject::User(id) => Some(Who::User(id.unwrap_or(Who::EVERY))),
        Subject::Group(id) => Some(Who::Group(id.unwrap_or(Who::EVERY))),
    })
}

/// The account of a directory, a user or a group, if it has a limit. Such an account has been
/// counted.
async fn limited_account(fs: &FileSystem, subject: Subject) -> Outcome<Option<Who>> {
    let accounts = fs
        .accounts()
        .await
        .context(|| "cannot read the accounts".into())?;
    if accounts.is_empty() {
        return Ok(None);
    }

    let has_limit = |account: &Account| account.limit.unwrap_or_default() != Limit::default();
    let who = who_is(fs, subject).await?;
    Ok(who.filter(|who| {
        accounts
            .iter()
            .any(|(own, account)| own == who && has_limit(account))
    }))
}

/// Describes an account for reports. Returns `None` for a directory that is gone, and for a user or
/// a group with neither files nor a limit.
async fn status_of(fs: &FileSystem, who: Who, account: &Account) -> Option<QuotaStatus> {
    let limit = account.limit.unwrap_or_default();
    let single_id = |id| (id != Who::EVERY).then_some(id);
    let (subject, path) = match who {
        ROOT_PROJECT => (Subject::Root, Some("/".into())),
        Who::Project(_) => {
            let project = account.project.filter(|project| !project.is_dissolved)?;
            // The inode may belong to another file by now.
            fs.attributes(project.dir)
                .await
                .ok()
                .filter(|dir| dir.generation == project.generation)?;
            let path = fs.path_of(project.dir).await.ok()??;
            (
                Subject::Directory(fs.number_of(project.dir)),
                Some(format!("/{}", String::from_utf8_lossy(&path))),
            )
        }
        _ if account.used.files == 0 && limit == Limit::default() => return None,
        Who::User(user) => (Subject::User(single_id(user)), None),
        Who::Group(group) => (Subject::Group(single_id(group)), None),
    };

    // A negative use is shown as 0.
    let blocks = u64::try_from(account.used.blocks).unwrap_or(0);
    let files = u64::try_from(account.used.files).unwrap_or(0);
    let limit_bytes = limit.blocks.map(|blocks| blocks.saturating_mul(BLOCK));
    Some(QuotaStatus {
        subject,
        path,
        used_bytes: blocks * BLOCK,
        limit_bytes,
        files,
        limit_files: limit.files,
    })
}

async fn require_space_to_count(fs: &FileSystem) -> Outcome<()> {
    let usage = fs.disk().usage().await;
    if usage.is_ok_and(|usage| usage.available() < usage.blocks / COUNT_SPACE_DIVISOR) {
        bail!("the count of the quotas needs 0.5 % of free space; remove some files");
    }
    Ok(())
}

/// Fails as soon as the file system has too little space for a count. It never returns `Ok`.
async fn until_full(fs: &FileSystem) -> Outcome<()> {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        require_space_to_count(fs).await?;
    }
}

/// Gives a directory an account of its own (a project), unless it has one, and marks the files
/// below the directory as members of it.
async fn make_project(
    topic: &SpaceTopic,
    id: FsId,
    fs: &FileSystem,
    dir: Ino,
    purpose: Purpose,
    progress: Progress<'_>,
) -> Outcome<Who> {
    let _lock = begin_projects(id, fs, progress).await?;
    if let Some(who) = who_is(fs, Subject::Directory(fs.number_of(dir))).await? {
        return Ok(who);
    }
    let tenants = CurrentTenants { topic, fs: id };
    let project = fs
        .add_project(dir, &tenants)
        .await
        .context(|| "cannot change the quota".into())?;
    mark_projects(fs, purpose, progress).await?;
    Ok(Who::Project(project))
}

fn cannot_change() -> String {
    "cannot change the quota".into()
}

/// Changes an account's limits for space and for the number of files.
async fn set_limit(fs: &FileSystem, who: Who, bytes: NewLimit, files: NewLimit) -> Outcome<()> {
    let change = |old: Limit| {
        Some(Limit {
            blocks: bytes.after(old.blocks, BLOCK),
            files: files.after(old.files, 1),
        })
    };
    fs.change_limit(who, &change).await.context(cannot_change)
}

impl SpaceTopic {
    /// Carries out an order for the quotas of a file system.
    pub async fn order_quotas(
        self: &Arc<Self>,
        name: &str,
        order: QuotaOrder,
        answers: &Answers,
    ) -> Outcome<Answer> {
        self.snapshots
            .unless_out(
                name,
                answers,
                Box::pin(self.follow_quota_order(name, order, answers)),
            )
            .await
    }

    /// Carries out an order. After a new limit it answers with that account, and after a recount
    /// with all accounts.
    async fn follow_quota_order(
        self: &Arc<Self>,
        name: &str,
        order: QuotaOrder,
        answers: &Answers,
    ) -> Outcome<Answer> {
        let (id, fs) = self.mounts.filesystem_until_revert(name).await?;
        let shown_subject = match order {
            QuotaOrder::List(only) => return self.list_quotas(&fs, only).await.map(Answer::Quotas),
            QuotaOrder::Set { subject, .. } => Some(subject),
            QuotaOrder::Acknowledge => {
                return lost_limits::acknowledge(name, id, fs, answers).await;
            }
            QuotaOrder::Recount | QuotaOrder::Remove(_) if !fs.has_quotas() => {
                bail!("{name} has no quotas")
            }
            QuotaOrder::Recount | QuotaOrder::Remove(_) => None,
        };

        let topic = self.clone();
        let task_fs = fs.clone();
        let answers = answers.clone();
        in_full(async move {
            topic
                .change_quotas(id, &task_fs, order, &mut tell(&answers))
                .await
        })
        .await?;
        match order {
            QuotaOrder::Remove(_) => Ok(Answer::done("the quota is removed")),
            _ => self
                .list_quotas(&fs, shown_subject)
                .await
                .map(Answer::Quotas),
        }
    }

    /// The accounts that use more than their limits allow. It returns none if it cannot read them.
    pub async fn accounts_above_limits(&self, fs: &FileSystem) -> Vec<QuotaStatus> {
        let is_above = |account: &QuotaStatus| {
            let exceeds = |used: u64, limit: Option<u64>| limit.is_some_and(|limit| used > limit);
            exceeds(account.used_bytes, account.limit_bytes)
                || exceeds(account.files, account.limit_files)
        };

        let mut list = self.list_quotas(fs, None).await.unwrap_or_default();
        list.accounts.retain(is_above);
        list.accounts
    }

    /// Lists all accounts, or only that of one subject. The figures include the newest changes of
    /// all nodes.
    async fn list_quotas(&self, fs: &FileSystem, only: Option<Subject>) -> Outcome<QuotaList> {
        let what = || "cannot read the accounts".to_owned();
        let mut list = QuotaList {
            schema_version: SCHEMA_VERSION,
            ..QuotaList::default()
        };
        if !fs.has_quotas() {
            return Ok(list);
        }

        // `Some(None)` is a directory without an account, so it selects nothing.
        let wanted = if let Some(subject) = only {
            Some(who_is(fs, subject).await?)
        } else {
            None
        };
        fs.recall_shares().await.context(what)?;

        for (who, account) in fs.accounts().await.context(what)? {
            if wanted.is_none_or(|wanted| wanted == Some(who)) {
                list.accounts.extend(status_of(fs, who, &account).await);
            }
        }

        Ok(QuotaList {
            is_counting: self.needs_count(fs).await.context(what)?,
            ..list
        })
    }

    /// Sets a limit, removes a quota, or counts again. It takes the token of the count, unless a
    /// new limit needs no count. At the end all nodes return their shares, so that the change binds
    /// them.
    async fn change_quotas(
        self: &Arc<Self>,
        id: FsId,
        fs: &FileSystem,
        order: QuotaOrder,
        progress: Progress<'_>,
    ) -> Outcome<()> {
        self.base.until_member().await?;
        if let QuotaOrder::Set {
            subject,
            bytes,
            files,
        } = order
            && let Some(who) = self
                .account_without_count(id, fs, subject, progress)
                .await?
        {
            self.note_limit_kind(id, who).await?;
            set_limit(fs, who, bytes, files).await?;
            return fs.recall_shares().await.context(cannot_change);
        }

        let _lock = Task::Quotas.task_lock(id, fs, progress).await?;
        match order {
            QuotaOrder::Set {
                subject,
                bytes,
                files,
            } => {
                let who = self.counted_account(id, fs, subject, progress).await?;
                self.note_limit_kind(id, who).await?;
                set_limit(fs, who, bytes, files).await?;
            }
            QuotaOrder::Remove(subject) => self.remove_quota(id, fs, subject, progress).await?,
            QuotaOrder::Recount => {
                fs.call_for_count().await.context(cannot_change)?;
                self.complete_accounts(id, fs, progress).await?;
            }
            QuotaOrder::List(_) | QuotaOrder::Acknowledge => {}
        }

        fs.recall_shares().await.context(cannot_change)
    }

    /// Finds or makes the account of a subject whose new limit need not wait for a count: one that
    /// has a limit already, or an empty directory. Returns `None` for other subjects.
    async fn account_without_count(
        &self,
        id: FsId,
        fs: &FileSystem,
        subject: Subject,
        progress: Progress<'_>,
    ) -> Outcome<Option<Who>> {
        // After a crash, refusals come early until the count ends. So a higher limit must not wait
        // for that count.
        if let Some(who) = limited_account(fs, subject).await? {
            return Ok(Some(who));
        }

        // After a repair, only a count tells which numbers of projects are in use.
        if let Subject::Directory(dir) = subject
            && fs.has_quotas()
            && fs.has_no_names(fs.inode_with(dir)).await == Ok(true)
            && fs.lost_limits().await.is_ok_and(|lost| lost.is_empty())
        {
            let dir = fs.inode_with(dir);
            let project = make_project(self, id, fs, dir, Purpose::Ordinary, progress).await?;
            return Ok(Some(project));
        }
        Ok(None)
    }

    /// Finds or makes the account of a subject, and completes its count. The caller holds the token
    /// of the count.
    async fn counted_account(
        self: &Arc<Self>,
        id: FsId,
        fs: &FileSystem,
        subject: Subject,
        progress: Progress<'_>,
    ) -> Outcome<Who> {
        if self.base.config().snapshots_of(id).quota_file.is_none() {
            require_space_to_count(fs).await?;
            let file = fs.make_quota_file().await.context(cannot_change)?;
            self.snapshots.snapshot_for_count(id, Some(file)).await?;
        }

        // A new project may lie in one whose marking a crash has interrupted. And if this count
        // fails, the directory has not become a project in vain.
        self.complete_accounts(id, fs, progress).await?;
        let who = match (who_is(fs, subject).await?, subject) {
            (None, Subject::Directory(dir)) => {
                make_project(self, id, fs, fs.inode_with(dir), Purpose::Upkeep, progress).await?
            }
            (who, _) => who.unwrap_or(ROOT_PROJECT),
        };
        self.complete_accounts(id, fs, progress).await?;
        Ok(who)
    }

    /// Removes the limit of a user, a group or the root. For any other directory it dissolves the
    /// account, and marks the files anew. The caller holds the token of the count.
    async fn remove_quota(
        self: &Arc<Self>,
        id: FsId,
        fs: &FileSystem,
        subject: Subject,
        progress: Progress<'_>,
    ) -> Outcome<()> {
        let Some(who) = who_is(fs, subject).await? else {
            bail!("the directory has no quota of its own; see 'pulsar quota list'");
        };
        // Project 0 is the root, whose account stays.
        let Who::Project(project @ 1..) = who else {
            return fs.change_limit(who, &|_| None).await.context(cannot_change);
        };

        self.snapshots.delete_counts(id).await?;
        let task_lock = begin_projects(id, fs, progress).await?;
        if let Subject::Directory(dir) = subject {
            self.snapshots
                .require_unneeded_border(id, fs, fs.inode_with(dir))
                .await?;
        }
        let tenants = CurrentTenants {
            topic: self,
            fs: id,
        };
        fs.dissolve_project(project, &tenants)
            .await
            .context(cannot_change)?;
        fs.recall_shares().await.context(cannot_change)?;
        mark_projects(fs, Purpose::Upkeep, progress).await?;
        drop(task_lock);

        // A full file system must get rid of a quota too. The upkeep counts when there is space.
        if require_space_to_count(fs).await.is_ok() {
            self.complete_accounts(id, fs, progress).await?;
        }
        Ok(())
    }

    /// Whether the accounts may be wrong, after a daemon's end, a revert or `quota recount`, or
    /// some files are not yet marked with their new project.
    async fn needs_count(&self, fs: &FileSystem) -> Result<bool, FsError> {
        let unsettled = fs.open_slots().await?;
        let config = self.base.config();
        let has_lost_changes = unsettled
            .into_iter()
            .any(|incarnation| config.has_ended(incarnation));
        Ok(has_lost_changes || fs.has_unmarked().await?)
    }

    /// Makes the accounts exact: it marks the remaining files with their projects, and then counts
    /// if the quota file calls for it. The caller holds the token of [`Task::Quotas`].
    async fn complete_accounts(
        self: &Arc<Self>,
        id: FsId,
        fs: &FileSystem,
        progress: Progress<'_>,
    ) -> Outcome<()> {
        // A marking takes no space, unless the snapshot of an earlier count is left.
        self.snapshots.delete_counts(id).await?;
        // Taking this lock finishes the interrupted markings.
        drop(begin_projects(id, fs, progress).await?);
        let counted = self.count(id, fs, progress).await;
        self.snapshots.delete_counts(id).await.and(counted)
    }

    /// Removes the accounts of directories that are gone for good.
    async fn forget_accounts(&self, id: FsId, fs: &FileSystem) -> Outcome<()> {
        let what = || "the accounts are out of reach".to_owned();
        self.note_older_limits(id, fs).await?;
        let dead = fs.dead_projects().await.context(what)?;
        if dead.is_empty() {
            return Ok(());
        }

        let no_progress = &mut |_: &str, _, _| {};
        let _lock = Task::Quotas.task_lock(id, fs, no_progress).await?;
        // Only an exact account proves that no inode names its project.
        fs.recall_shares().await.context(what)?;
        if self.needs_count(fs).await.context(what)? {
            Ok(())
        } else {
            fs.forget_projects(&dead).await.context(what)
        }
    }

    /// Corrects the accounts by counting the files in a new snapshot. It does nothing unless the
    /// quota file calls for a count, and fails if the space runs out. The caller deletes the
    /// snapshot.
    async fn count(
        self: &Arc<Self>,
        id: FsId,
        fs: &FileSystem,
        progress: Progress<'_>,
    ) -> Outcome<()> {
        let what = || "cannot count the files".to_owned();
        // The quota file lists each daemon that may have changes which the accounts lack. A revert
        // or a recount adds an entry that counts as ended.
        let unsettled = fs.open_slots().await.context(what)?;
        let before = self.base.config();
        let had_ended = |incarnation| before.has_ended(incarnation);
        if !unsettled.iter().copied().any(had_ended) {
            return Ok(());
        }

        require_space_to_count(fs).await?;
        let counted = async {
            let snapshot = self.snapshots.snapshot_for_count(id, None).await?;
            fs.count(&snapshot, &unsettled, &had_ended, progress)
                .await
                .context(what)
        };
        tokio::select! {
            biased;
            counted = counted => counted,
            full = until_full(fs) => full,
        }
    }

    /// Settles this node's changes for good, so that the end of this daemon calls for no count.
    pub async fn close_accounts(&self) {
        let must_close = true;
        for fs in self.mounts.opened() {
            if let Err(error) = fs.tend_shares(must_close).await {
                tracing::warn!(
                    %error,
                    "cannot settle the quotas, so the cluster will count them again"
                );
            }
        }
    }

    /// Gives back this node's shares of all quotas, or only of one, because another node needs
    /// them.
    pub(crate) async fn return_shares(&self, id: FsId, only: Option<Who>) {
        let Some(fs) = self.mounts.if_open(id) else {
            return;
        };
        if let Err(error) = fs.return_shares(only).await {
            tracing::warn!(%error, "cannot return this node's shares of the quotas");
        }
    }
}
