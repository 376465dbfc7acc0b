//! Takes the snapshots that cover only some directories.
//!
//! Such a directory needs a quota of its own, as its *border*. A *stray* is a file below it that
//! belongs to none of its quota projects. A snapshot covers a stray only if that is marked.
//!
//! Invariants:
//! - No project changes between the last look at the quotas and the snapshot point.
//! - A directory gets its first snapshot only after a search has marked its strays.
//!
//! Excludes: the snapshot point (`points`), and the scope itself (`fs::snapshot`).

use crate::base::in_full;
use crate::base::task_locks::begin_projects;
use crate::snapshots::SnapshotTopic;
use crate::snapshots::points::{HOLD_MAX, Wanted};
use cluster::FsId;
use cluster::config::{
    Expiry, Life, Origin, SCOPE_PATHS_MAX, ScopePart, Snapshot, SnapshotScope, Title,
};
use failure::{Context, Failure, Outcome, bail};
use fs::upkeep::check::Progress;
use fs::{FileSystem, FsError};
use reports::names::show_name;
use reports::rules::scope_paths::removal_command;
use reports::volumes::{TOP, name_in};
use sld::TokenSet;
use std::sync::Arc;
use tokio::time::timeout;

const TOO_LARGE: &str = "these paths are too long, or have too many quotas inside; name fewer, or \
                         take a snapshot of the whole file system";

/// A scope that the next snapshot can have. No quota comes or goes while this value lives.
#[derive(Clone)]
pub struct PreparedScope {
    id: FsId,
    fs: Arc<FileSystem>,
    scope: SnapshotScope,
    /// The incarnation that holds the lock.
    life: Life,
    _projects_lock: Arc<TokenSet>,
}

impl PreparedScope {
    /// Records the paths of a schedule that this scope leaves out.
    ///
    /// # Errors
    /// If the scope becomes too large.
    pub(super) fn leave_out(mut self, paths: Vec<String>) -> Outcome<PreparedScope> {
        self.scope.left_out = paths;
        if !self.scope.fits() {
            bail!("{TOO_LARGE}");
        }
        Ok(self)
    }

    /// Keeps the directories on the scope's paths from moving. Returns the scope, and the tokens
    /// that the caller must keep for as long as it needs that.
    pub(super) async fn pin(&self) -> Outcome<(SnapshotScope, TokenSet)> {
        let paths = self.scope.paths().join(", ");
        let pinned = timeout(HOLD_MAX, self.fs.pin_scope(&self.scope))
            .await
            .context(|| format!("another node keeps using the directories above {paths}"))?;
        if self.fs.disk().life() != self.life {
            bail!("this node was cut off meanwhile");
        }
        pinned.context(|| format!("cannot find {paths} any more"))
    }
}

/// A search for strays, with the hidden snapshot that it reads. While that snapshot exists, the
/// operations mark all new strays. It ends with this value.
struct StraySearch {
    topic: Arc<SnapshotTopic>,
    id: FsId,
    fs: Arc<FileSystem>,
    snapshot: Snapshot,
}

impl StraySearch {
    /// Marks the files at or below the paths in `within` that belong to no quota project of their
    /// directory, so that its snapshots cover them too. The inner error says why the directories
    /// cannot have a snapshot of their own.
    async fn mark_strays(
        &self,
        within: &[Vec<u8>],
        progress: Progress<'_>,
    ) -> Outcome<Outcome<()>> {
        let paths = self.snapshot.scope.paths().join(", ");
        let what = || format!("cannot take a snapshot of {paths}");
        match self.fs.mark_strays(&self.snapshot, within, progress).await {
            Err(error) if error.is_damage() || error == fs::snapshot::FOREIGN_DIRECTORY => {
                Ok(Err(error).context(what))
            }
            marked => marked.context(what).map(Ok),
        }
    }

    /// Whether this finished search has covered the directory `part` of a scope, and its marks are
    /// still valid.
    fn has_searched(&self, prepared: &PreparedScope, part: &ScopePart) -> bool {
        // The hidden snapshot ends with its incarnation, and a revert may undo the marks.
        let revert = prepared.fs.disk().last_revert();
        let has_lasted = self.id == prepared.id
            && self.snapshot.passing_for() == Some(prepared.life)
            && !revert.has_changed(self.snapshot.number);
        let is_same = |searched: &ScopePart| {
            searched.top() == part.top() && searched.projects == part.projects
        };
        has_lasted && self.snapshot.scope.directories().any(is_same)
    }
}

impl Drop for StraySearch {
    /// Deletes the hidden snapshot in the background.
    fn drop(&mut self) {
        let topic = self.topic.clone();
        let id = self.id;
        let numbers = [self.snapshot.number].into();
        self.topic.base.spawn(async move {
            if let Err(error) = topic.delete_snapshots(id, numbers).await {
                tracing::warn!("cannot delete the hidden snapshot of a search: {error}");
            }
        });
    }
}

fn no_directory(name: &str, path: &str) -> Failure {
    Failure::new(format!(
        "{name} has no directory {path}, or that path leads through a symbolic link"
    ))
}

/// The error for a directory that has no quota of its own.
fn needs_border(name: &str, path: &str) -> Failure {
    Failure::new(format!(
        "{path} of {name} has no quota of its own, and a snapshot needs one as its border; run \
         'pulsar quota set DIR' with that directory in a mount, which sets no limit. A hard link \
         or the rename of a directory across the border then fails with EXDEV: 'mv' copies \
         instead, but some programs give up"
    ))
}

/// The parts that one path adds to a scope: its directory, and for a volume also the file with the
/// volume's settings.
async fn parts_at(fs: &FileSystem, name: &str, path: &str) -> Outcome<Vec<ScopePart>> {
    // Messages, events and the status all show the path as it is.
    if path.contains(char::is_control) {
        let shown = show_name(path.as_bytes());
        bail!("{shown} has a control character; rename it first");
    }
    if path.split('/').any(|step| step == "..") {
        bail!("write {path} without '..'");
    }
    let mut parts = match fs.directory_part(path).await {
        Ok(Some(part)) => vec![part],
        Ok(None) => return Err(needs_border(name, path)),
        Err(FsError::NotFound | FsError::NotDirectory) => return Err(no_directory(name, path)),
        Err(error) => bail!("cannot take a snapshot of {path}: {error}"),
    };

    // A removed volume comes back from its snapshot with its size and its options.
    if let Some(volume) = name_in(path) {
        let spec = format!("{TOP}{volume}/volume.json");
        let is_file = |found: fs::Attributes| found.kind == fs::FileKind::File;
        match fs.lookup_path(spec.as_bytes()).await.map(is_file) {
            Ok(false) | Err(FsError::NotFound) => {}
            // After any other error, `file_part` tries again and reports it.
            _ => {
                let part = fs.file_part(&spec).await;
                parts.push(part.context(|| format!("cannot find {spec}"))?);
            }
        }
    }
    Ok(parts)
}

/// The directories of a schedule, divided by whether they can have a snapshot now.
#[derive(Default)]
pub(crate) struct SortedPaths {
    pub fit: Vec<String>,
    pub unfit: Vec<String>,
    /// The reason for the first unfit one.
    pub why: Option<Failure>,
}

/// Divides directories into those that can have a snapshot now, and those that cannot because they
/// are missing, damaged or without a quota of their own.
///
/// # Errors
/// If it cannot tell. A passing error must not cost a directory the snapshot of a whole period.
pub(super) async fn sort_paths(
    fs: &FileSystem,
    name: &str,
    paths: &[String],
) -> Outcome<SortedPaths> {
    let mut sorted = SortedPaths::default();
    for path in paths {
        let why = match fs.directory_part(path).await {
            Ok(Some(_)) => {
                sorted.fit.push(path.clone());
                continue;
            }
            Ok(None) => needs_border(name, path),
            Err(FsError::NotFound | FsError::NotDirectory) => no_directory(name, path),
            Err(error) if error.is_damage() || error == fs::snapshot::FOREIGN_DIRECTORY => {
                Failure::new(format!("cannot take a snapshot of {path}: {error}"))
            }
            Err(error) => bail!("cannot find {path}: {error}"),
        };
        sorted.unfit.push(path.clone());
        sorted.why.get_or_insert(why);
    }
    Ok(sorted)
}

impl SnapshotTopic {
    /// Finds the scope of some directories, and prepares them for a snapshot. The paths must be
    /// [normal](reports::rules::scope_paths::normal_paths). The inner error says why only a whole
    /// snapshot can cover them.
    ///
    /// # Errors
    /// If the cluster cannot take any snapshot now.
    pub async fn prepare_scope(
        self: &Arc<Self>,
        name: &str,
        paths: &[String],
        progress: Progress<'_>,
    ) -> Outcome<Outcome<PreparedScope>> {
        let within = Vec::from_iter(paths.iter().map(|path| path.as_bytes().to_vec()));
        self.prepare_scope_within(name, paths, &within, progress)
            .await
    }

    /// Like [`SnapshotTopic::prepare_scope`], for a hidden snapshot of which only the paths in
    /// `within` will be read. It searches only those for strays, the files outside the quota
    /// projects of their directory. So one file does not cost a search of its whole directory.
    ///
    /// # Errors
    /// If the cluster cannot take any snapshot now.
    pub async fn prepare_scope_within(
        self: &Arc<Self>,
        name: &str,
        paths: &[String],
        within: &[Vec<u8>],
        progress: Progress<'_>,
    ) -> Outcome<Outcome<PreparedScope>> {
        let planned = match self.find_scope(name, paths, progress).await? {
            Ok(planned) => planned,
            refused => return Ok(refused),
        };
        let Some(search) = self.begin_search(&planned, None).await? else {
            return Ok(Ok(planned));
        };

        // A search can take an hour, and new volumes and other snapshots need the lock meanwhile.
        drop(planned);
        if let Err(why) = search.mark_strays(within, progress).await? {
            return Ok(Err(why));
        }

        // A directory whose quotas have changed needs a second search. That one keeps the lock, so
        // no third one can follow.
        let prepared = match self.find_scope(name, paths, progress).await? {
            Ok(prepared) => prepared,
            refused => return Ok(refused),
        };
        match self.begin_search(&prepared, Some(&search)).await? {
            Some(second) => {
                let marked = second.mark_strays(within, progress).await?;
                Ok(marked.map(|()| prepared))
            }
            None => Ok(Ok(prepared)),
        }
    }

    /// Looks up the directories of a scope, and takes the lock that keeps their quotas from coming
    /// or going. The inner error says why they cannot have a snapshot of their own. Unlike
    /// [`SnapshotTopic::prepare_scope`], this does not search their files.
    pub(super) async fn find_scope(
        &self,
        name: &str,
        paths: &[String],
        progress: Progress<'_>,
    ) -> Outcome<Outcome<PreparedScope>> {
        let (id, fs) = self.mounts.filesystem_until_revert(name).await?;
        if let Err(outside) = self.base.until_member().await {
            return Ok(Err(outside));
        }
        if paths.len() > SCOPE_PATHS_MAX {
            return Ok(Err(Failure::new(format!(
                "a snapshot has at most {SCOPE_PATHS_MAX} paths; name a directory above them"
            ))));
        }

        let projects_lock = begin_projects(id, &fs, progress).await?;
        let life = fs.disk().life();
        let mut scope = SnapshotScope::default();
        for path in paths {
            match parts_at(&fs, name, path).await {
                Ok(parts) => scope.parts.extend(parts),
                Err(why) => return Ok(Err(why)),
            }
        }
        if !scope.fits() {
            return Ok(Err(Failure::new(TOO_LARGE)));
        }

        Ok(Ok(PreparedScope {
            id,
            fs,
            scope,
            life,
            _projects_lock: Arc::new(projects_lock),
        }))
    }

    /// Takes a hidden snapshot of those directories of a scope that need a search for strays, the
    /// files outside their quota projects. It skips those that the `finished` search has covered.
    /// Returns `None` if no directory needs a search.
    async fn begin_search(
        self: &Arc<Self>,
        prepared: &PreparedScope,
        finished: Option<&StraySearch>,
    ) -> Outcome<Option<StraySearch>> {
        let mut unsearched = prepared.clone();
        unsearched.scope.parts.clear();
        for part in prepared.scope.directories() {
            if finished.is_some_and(|search| search.has_searched(prepared, part)) {
                continue;
            }
            let may_have_strays = prepared.fs.may_have_strays(part).await;
            if may_have_strays.context(|| format!("cannot read {}", part.path))? {
                unsearched.scope.parts.push(part.clone());
            }
        }
        if unsearched.scope.parts.is_empty() {
            return Ok(None);
        }

        // This runs to its end even if the client leaves, so the snapshot always gets the
        // `StraySearch` that deletes it.
        let topic = self.clone();
        in_full(async move {
            let id = unsearched.id;
            let fs = unsearched.fs.clone();
            let origin = Origin::Comparison(unsearched.life);
            let snapshot = topic
                .take_scoped(unsearched, String::new(), origin, None)
                .await?;
            Ok(Some(StraySearch {
                topic,
                id,
                fs,
                snapshot,
            }))
        })
        .await
    }

    /// Like [`SnapshotTopic::take_snapshot`], for a snapshot with a scope.
    ///
    /// # Errors
    /// If the name is bad or taken, a directory has moved, or the cluster cannot flush.
    pub async fn take_scoped(
        self: &Arc<Self>,
        scope: PreparedScope,
        name: String,
        origin: Origin,
        expiry: Option<Expiry>,
    ) -> Outcome<Snapshot> {
        let id = scope.id;
        let wanted = Wanted {
            title: Title {
                name,
                uuid: self.base.host.random(),
                // The time is filled in when the writers have stopped.
                taken: 0,
                origin,
            },
            quota_file: None,
            expiry,
            scope: Some(scope),
        };
        self.make_snapshot(id, wanted).await
    }

    /// Fails if the quota of a directory must stay, because a snapshot or a running schedule covers
    /// that directory and needs the quota as its border.
    pub(crate) async fn require_unneeded_border(
        &self,
        id: FsId,
        fs: &FileSystem,
        dir: fs::Ino,
    ) -> Outcome<()> {
        let config = self.base.config();
        let all = config.snapshots_of(id);
        let name = config.filesystems.get(&id).map_or("", |info| &info.name);
        let fs::Ino(inode) = dir;
        let needs_it =
            |snapshot: &&Snapshot| snapshot.scope.directories().any(|part| part.top() == inode);
        if let Some(snapshot) = all.shown().find(needs_it) {
            bail!(
                "the snapshot {name}@{} needs this quota as its border; delete the snapshots of \
                 the directory first ('pulsar snapshot list {name}'), or lift only the limits \
                 with 'pulsar quota set DIR --size none --files none'",
                snapshot.title.name
            );
        }

        for schedule in all
            .scoped_schedules
            .iter()
            .filter(|scoped| !scoped.is_paused)
        {
            for path in &schedule.paths {
                let found = fs.lookup_path(path.as_bytes()).await;
                if found.is_ok_and(|found| found.ino == dir) {
                    bail!(
                        "a schedule of snapshots needs this quota as its border; first run '{}'",
                        removal_command(name, &schedule.paths)
                    );
                }
            }
        }
        Ok(())
    }
}

impl Wanted {
    /// The scope that the snapshot is to have.
    pub(super) fn planned_scope(&self) -> SnapshotScope {
        match &self.scope {
            Some(prepared) => prepared.scope.clone(),
            None => SnapshotScope::default(),
        }
    }
}
