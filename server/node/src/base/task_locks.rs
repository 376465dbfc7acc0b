//! The tokens by which the nodes take turns at the long tasks of a file system.

use cluster::FsId;
use failure::{Context, Failure, Outcome};
use fs::FileSystem;
use fs::upkeep::check::Progress;
use sld::{Mode, ObjectId, Purpose, TokenSet};
use std::time::Duration;
use tokio::time::timeout;

/// The collector's number among the tasks of a file system.
pub(crate) const TASK: u32 = 1;

/// How long the collector waits for its token, which another node may hold.
const LOCK_TIME_MAX: Duration = Duration::from_secs(10);

/// The interval between two signs of life during a wait.
pub(crate) const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

/// Marks the files below each new or removed directory quota with the project that they count
/// against now.
pub(crate) async fn mark_projects(
    fs: &FileSystem,
    purpose: Purpose,
    progress: Progress<'_>,
) -> Outcome<()> {
    let what = || "cannot mark the files of a quota".to_owned();
    // Upkeep would wait for an absent node, even to find that it has no work.
    if fs.has_unmarked().await.context(what)? {
        fs.for_purpose(purpose)
            .mark_projects(progress)
            .await
            .context(what)?;
    }
    Ok(())
}

/// Takes the token that allows changes to the projects of directory quotas. Then finishes any
/// marking of files that a crash has interrupted.
pub(crate) async fn begin_projects(
    id: FsId,
    fs: &FileSystem,
    progress: Progress<'_>,
) -> Outcome<TokenSet> {
    let task_lock = Task::Projects.task_lock(id, fs, progress).await?;
    mark_projects(fs, Purpose::Upkeep, progress).await?;
    Ok(task_lock)
}

/// The refusal for a second collector on the file system with this name.
pub(crate) fn busy(name: &str) -> Failure {
    Failure::new(format!(
        "garbage collection is already running on {name}; see 'pulsar gc status'"
    ))
}

/// The tasks of a file system that one node runs at a time. The collector is number 1, and `sld`
/// has number 4 for early data.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Task {
    Expiry = 2,
    Quotas = 3,
    /// A holder of `Quotas` may take this one too, but not the reverse.
    Projects = fs::quota::PROJECTS_TASK as isize,
    Compaction = 6,
}

impl Task {
    /// Takes the task's token. It waits as long as another holder has it, and reports that as
    /// progress.
    pub(crate) async fn task_lock(
        self,
        id: FsId,
        fs: &FileSystem,
        progress: Progress<'_>,
    ) -> Outcome<TokenSet> {
        let wanted = [(ObjectId::Task(id.0, self as u32), Mode::Exclusive)];
        loop {
            match timeout(PROGRESS_INTERVAL, fs.disk().acquire(&wanted)).await {
                Ok(tokens) => return tokens.context(|| "cannot begin".into()),
                Err(_) => progress("waiting for the same work of a daemon", 0, 0),
            }
        }
    }
}

/// Takes the token of the file system's only collector. Fails if it does not get it within
/// `LOCK_TIME_MAX`.
pub(crate) async fn lock_collector(fs: &FileSystem, id: FsId, name: &str) -> Outcome<TokenSet> {
    let task_lock = [(ObjectId::Task(id.0, TASK), Mode::Exclusive)];
    match tokio::time::timeout(LOCK_TIME_MAX, fs.disk().acquire(&task_lock)).await {
        Ok(tokens) => tokens.context(|| "cannot start garbage collection".into()),
        Err(_) => Err(busy(name)),
    }
}
