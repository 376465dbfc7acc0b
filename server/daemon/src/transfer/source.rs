//! Compares snapshots, and writes streams.

use super::outlet::Outlet;
use super::{Meter, Opened};
use cluster::config::{Origin, Snapshot, Work, is_within};
use failure::{Context, Failure, Outcome, bail};
use fs::transfer::record::{Path, Subject, Version};
use fs::transfer::{Difference, Request, Scope};
use fs::{Attributes, FileKind, FsError};
use reports::answer::Answer;
use reports::names::show_path;
use reports::rules::scope_paths::normal_paths;
use reports::size::human;
use reports::transfer::{Change, DifferenceLine, FoundDirectory};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWrite};
use tokio::net::UnixStream;
use tokio::sync::mpsc;

/// The number of batches that wait for the reader.
const BATCHES_MAX: usize = 4;

/// A stream to write.
pub(super) struct Stream {
    pub(super) from: Option<Snapshot>,
    pub(super) to: Snapshot,
    pub(super) scope: Scope,
    /// The sender fills in the subject and the source of its header.
    pub(super) request: Request,
}

/// What a stream has carried.
pub(super) struct Sent {
    pub(super) bytes: u64,
    /// Whether it reports files that the source cannot read.
    pub(super) has_gaps: bool,
}

pub(super) fn version(snapshot: &Snapshot) -> Version {
    Version {
        name: snapshot.title.name.clone(),
        uuid: snapshot.title.uuid,
        taken: snapshot.title.taken,
    }
}

/// Whether the receiver of a replication compares the present with this snapshot before each run.
/// Each run takes a whole snapshot anyway, and a scope would make it read all inodes of the copy.
fn is_base_of_runs(snapshot: &Snapshot) -> bool {
    matches!(
        snapshot.title.origin,
        Origin::Received {
            is_replica: true,
            ..
        }
    )
}

fn line(difference: &Difference, scope: &Scope) -> DifferenceLine {
    let show = |path: &Path| {
        show_path(
            &path
                .names()
                .fold(scope.dir.clone(), |above, name| above.join(name))
                .0,
        )
    };
    let (change, to) = match difference {
        Difference::Added(_) => (Change::Added, None),
        Difference::Removed(_) => (Change::Removed, None),
        Difference::Modified(_) => (Change::Modified, None),
        Difference::Unreadable(_) => (Change::Unreadable, None),
        Difference::Renamed(_, to) => (Change::Renamed, Some(show(to))),
    };
    DifferenceLine {
        change,
        path: show(difference.path()),
        to,
    }
}

impl Opened {
    /// Holds a snapshot until the client closes its end of the socket, or dies.
    pub(super) async fn hold_for_clone(&self, name: &str, mut socket: UnixStream) -> Outcome<()> {
        let hold = self.hold(&self.named(name)?, Work::Clone).await;
        self.node.spawn(async move {
            let _ = socket.read_u8().await;
            drop(hold);
        });
        Ok(())
    }

    /// The type of a path in a snapshot, or in the present.
    pub(super) async fn kind(
        &self,
        snapshot: Option<&Snapshot>,
        path: &Path,
    ) -> Outcome<Option<FileKind>> {
        Ok(self.find(snapshot, path).await?.map(|found| found.kind))
    }

    /// The live directory at a path.
    pub(super) async fn find_directory(&self, path: &Path) -> Outcome<Option<FoundDirectory>> {
        let found = self.find(None, path).await?;
        let directory = found.filter(|found| found.kind == FileKind::Directory);
        Ok(directory.map(|found| self.identify(&found)))
    }

    /// The file of any type at a path in a snapshot.
    pub(super) async fn find_in_snapshot(
        &self,
        snapshot: &str,
        path: &Path,
    ) -> Outcome<Option<FoundDirectory>> {
        let found = self.find(Some(&self.named(snapshot)?), path).await?;
        Ok(found.map(|found| self.identify(&found)))
    }

    fn identify(&self, found: &Attributes) -> FoundDirectory {
        FoundDirectory {
            number: self.fs.number_of(found.ino),
            id: found.directory_id(),
        }
    }

    async fn find(&self, snapshot: Option<&Snapshot>, path: &Path) -> Outcome<Option<Attributes>> {
        let found = match snapshot {
            Some(snapshot) => Box::pin(self.fs.as_of(snapshot).lookup_path(&path.0)).await,
            None => self.fs.lookup_path(&path.0).await,
        };
        match found {
            Err(FsError::NotFound | FsError::NotDirectory) => Ok(None),
            found => found
                .map(Some)
                .context(|| format!("cannot find {} in {}", show_path(&path.0), self.name)),
        }
    }

    /// Fails unless a snapshot shows a path with all below it.
    pub(super) fn require_covered(&self, snapshot: &Snapshot, path: &Path) -> Outcome<()> {
        if snapshot.scope.has_path(&path.0) {
            return Ok(());
        }
        bail!(
            "{}@{} covers only {}, and not all of {}; name a path that it covers",
            self.name,
            snapshot.title.name,
            snapshot.scope.paths().join(", "),
            show_path(&path.0)
        )
    }

    async fn require_directory(&self, snapshot: &Snapshot, dir: &Path) -> Outcome<()> {
        if self.kind(Some(snapshot), dir).await? == Some(FileKind::Directory) {
            return Ok(());
        }

        let at = if snapshot.passing_for().is_some() {
            String::new()
        } else {
            format!("@{}", snapshot.title.name)
        };
        Err(Failure::new(format!(
            "{}{at} has no directory {}",
            self.name,
            show_path(&dir.0)
        )))
    }

    /// Whether a snapshot cannot read a directory, or shows that in the middle of a repair.
    pub(super) async fn has_lost(&self, snapshot: &Snapshot, dir: &Path) -> bool {
        let found = self.fs.as_of(snapshot).intact_directory(dir).await;
        found.is_err_and(|error| error.is_damage())
    }

    pub(super) async fn diff(
        &self,
        (from, to): &(Option<String>, Option<String>),
        scope: &Scope,
        meter: &Meter,
    ) -> Outcome<Vec<DifferenceLine>> {
        let find = |name: &Option<String>| name.as_deref().map(|name| self.named(name));
        let from = find(from).transpose()?;
        let to = find(to).transpose()?;
        let named = Vec::from_iter(from.iter().chain(&to));
        let mut holds = Vec::new();
        for snapshot in &named {
            holds.push(self.hold(snapshot, Work::Diff).await);
        }

        for snapshot in &named {
            let is_whole = self.fs.require_no_lapse(snapshot);
            is_whole.map_err(|error| self.explain("compare", error))?;
        }

        let dirs = self.covered_by_all(&named, scope)?;
        let paths = if named.iter().any(|own| is_base_of_runs(own)) {
            vec![Path::default()]
        } else {
            dirs.clone().unwrap_or_else(|| vec![scope.path()])
        };
        let from = self.side(from, &paths, meter).await?;
        let to = self.side(to, &paths, meter).await?;

        let sides = [&from.snapshot, &to.snapshot];
        let mut lines = Vec::new();
        let Some(dirs) = dirs else {
            return self.diff_within(sides, scope, meter).await;
        };
        for dir in dirs {
            lines.extend(self.diff_directory(sides, dir, meter).await?);
        }
        Ok(lines)
    }

    /// The directories within a scope that some snapshots all cover. `None` if they cover all of
    /// it.
    fn covered_by_all(&self, sides: &[&Snapshot], scope: &Scope) -> Outcome<Option<Vec<Path>>> {
        let top = scope.path();
        let is_covered = |path: &[u8]| sides.iter().all(|side| side.scope.has_path(path));
        if is_covered(&top.0) {
            return Ok(None);
        }

        let mut dirs = Vec::from_iter(sides.iter().flat_map(|side| side.scope.paths()));
        dirs.retain(|dir| is_within(dir.as_bytes(), &top.0) && is_covered(dir.as_bytes()));
        if dirs.is_empty() {
            for side in sides {
                self.require_covered(side, &top)?;
            }
        }
        let inner = |dir: String| Path(dir[1..].to_owned().into());
        Ok(Some(normal_paths(&dirs).into_iter().map(inner).collect()))
    }

    async fn may_have_directory(&self, snapshot: &Snapshot, dir: &Path) -> Outcome<bool> {
        let is_lost = self.has_lost(snapshot, dir).await;
        Ok(is_lost || self.kind(Some(snapshot), dir).await? == Some(FileKind::Directory))
    }

    /// Compares a directory of a scoped snapshot, which the other side may lack.
    async fn diff_directory(
        &self,
        sides: [&Snapshot; 2],
        dir: Path,
        meter: &Meter,
    ) -> Outcome<Vec<DifferenceLine>> {
        let had_it = self.may_have_directory(sides[0], &dir).await?;
        let mut scope = Scope { dir, only: None };
        if had_it && self.may_have_directory(sides[1], &scope.dir).await? {
            return self.diff_within(sides, &scope, meter).await;
        }

        if let Some((above, name)) = scope.dir.split()
            && self.may_have_directory(sides[0], &above).await?
            && self.may_have_directory(sides[1], &above).await?
        {
            scope = Scope {
                dir: above,
                only: Some(name),
            };
            return self.diff_within(sides, &scope, meter).await;
        }
        let difference = if had_it {
            Difference::Removed(Path::default())
        } else {
            Difference::Added(Path::default())
        };
        Ok(vec![line(&difference, &scope)])
    }

    async fn diff_within(
        &self,
        [from, to]: [&Snapshot; 2],
        scope: &Scope,
        meter: &Meter,
    ) -> Outcome<Vec<DifferenceLine>> {
        for side in [from, to] {
            if self.has_lost(side, &scope.dir).await {
                return Ok(vec![line(&Difference::Unreadable(Path::default()), scope)]);
            }
            self.require_directory(side, &scope.dir).await?;
        }
        let differences = self
            .fs
            .diff(from, to, scope, &mut |text, done, total| {
                meter.set(text, done, total)
            })
            .await;
        let differences = differences.map_err(|error| self.explain("compare", error))?;

        Ok(differences
            .iter()
            .map(|difference| line(difference, scope))
            .collect())
    }

    pub(super) fn explain(&self, verb: &str, error: FsError) -> Failure {
        let why = if error == FsError::Stale {
            "somebody has deleted a snapshot meanwhile".into()
        } else {
            error.to_string()
        };
        Failure::new(format!(
            "cannot {verb} the snapshots of {}: {why}",
            self.name
        ))
    }

    /// The part that a restore of a path covers. A directory is its own top, so that no name
    /// crosses the border of its quota.
    pub(super) async fn locate(&self, snapshot: &str, path: &Path) -> Outcome<Scope> {
        let shown = show_path(&path.0);
        let fs = &self.name;
        let named = self.named(snapshot)?;
        self.require_covered(&named, path)?;
        let is_whole = self.fs.require_no_lapse(&named);
        is_whole.map_err(|error| self.explain("restore", error))?;
        let Some(then) = self.kind(Some(&named), path).await? else {
            bail!(
                "{fs}@{snapshot} has no {shown}; 'pulsar snapshot diff {fs} {snapshot}' lists the \
                 changes"
            );
        };

        self.refuse_removed_volume(&named, path).await?;

        let stays_directory =
            then == FileKind::Directory && self.kind(None, path).await? == Some(then);
        let Some((dir, name)) = path.split().filter(|_| !stays_directory) else {
            return Ok(Scope {
                dir: path.clone(),
                only: None,
            });
        };

        if self.kind(None, &dir).await? != Some(FileKind::Directory) {
            let remedy = if named.scope.has_path(&dir.0) {
                "restore that, or create it first"
            } else {
                "create it first"
            };
            bail!("the directory {} is gone; {remedy}", show_path(&dir.0));
        }

        Ok(Scope {
            dir,
            only: Some(name),
        })
    }

    /// The stream that a command asks for.
    pub(super) fn stream(
        &self,
        from: Option<&str>,
        to: &str,
        scope: Option<Scope>,
        request: Request,
    ) -> Outcome<Stream> {
        let from = from.map(|name| self.named(name)).transpose()?;
        let to = self.named(to)?;

        // The other site knows such a snapshot as the contents of that directory, and the whole
        // file system would not fit it.
        if let Some(Snapshot { title, .. }) = from.as_ref().filter(|_| scope.is_none())
            && let Origin::Received { dir, .. } = &title.origin
            && dir != "/"
        {
            let name = &title.name;
            let whole = "or '--dir /' for the whole file system";
            bail!("{name} has arrived in the directory {dir}; add '--dir {dir}', {whole}");
        }

        let scope = scope.unwrap_or_default();
        for snapshot in from.iter().chain([&to]) {
            self.require_covered(snapshot, &scope.path())
                .map_err(|why| Failure::new(format!("{why} with --dir")))?;
        }

        Ok(Stream {
            from,
            to,
            scope,
            request,
        })
    }

    /// Writes the stream of `pulsar send`. The answer is a warning, or empty.
    pub(super) async fn send_by_hand(
        &self,
        stream: &Stream,
        to: impl AsyncWrite + Unpin,
        meter: &Meter,
    ) -> Outcome<Answer> {
        if !self.send(stream, to, Duration::MAX, meter).await?.has_gaps {
            return Ok(Answer::done(""));
        }
        Ok(Answer::done(format!(
            "the stream lacks some files that {} cannot read; 'pulsar receive' names them",
            self.name
        )))
    }

    /// Writes a stream. The reader may take nothing for up to `patience`.
    pub(super) async fn send(
        &self,
        stream: &Stream,
        to: impl AsyncWrite + Unpin,
        patience: Duration,
        meter: &Meter,
    ) -> Outcome<Sent> {
        let Stream {
            from,
            scope,
            request,
            ..
        } = stream;
        let mut holds = Vec::new();
        for snapshot in from.iter().chain([&stream.to]) {
            if snapshot.passing_for().is_none() {
                holds.push(self.hold(snapshot, Work::Send).await);
            }
            self.require_directory(snapshot, &scope.dir).await?;
        }

        let is_replica = matches!(stream.to.title.origin, Origin::Replication(_));
        let subject = Subject {
            from: from.as_ref().map(version),
            to: version(&stream.to),
            dir: scope.dir.clone(),
            is_replica,
        };
        let (sink, batches) = mpsc::channel(BATCHES_MAX);
        let written = &AtomicU64::new(0);
        let sending = async move {
            let mut progress = |text: &str, done, total| match written.load(Ordering::Relaxed) {
                0 => meter.set(text, done, total),
                bytes => meter.set(&format!("{} sent", human(bytes)), done, total),
            };
            let sides = (from.as_ref(), &stream.to);
            let mut request = request.clone();
            request.header.subject = subject;
            request.header.source = self.uuid();
            let sent = self
                .fs
                .send_steps(sides, scope, &request, &sink, &mut progress);
            sent.await.map_err(|error| self.explain("send", error))
        };

        let outlet = Outlet {
            to,
            patience,
            is_alive: &|| self.node.cluster().lease_valid(),
            written,
            meter,
        };
        let writing = outlet.drain(batches);
        let (has_gaps, _) = tokio::try_join!(sending, writing)?;
        let bytes = written.load(Ordering::Relaxed);
        Ok(Sent { bytes, has_gaps })
    }
}
