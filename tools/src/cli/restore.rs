//! `pulsar snapshot diff` and `pulsar snapshot restore`.
//!
//! A restore takes a snapshot of the present. It then applies the stream from that one to the older one, through a mount.

use super::cluster::CHANGE;
use super::send::{ask, ask_text, inner_path, with_stream};
use super::{Place, snapshot_names};
use crate::show::json;
use clap::Args;
use daemon::control::Request;
use daemon::control::client::Client;
use daemon::mounts::table::{mounted, mounted_at};
use daemon::transfer::Order;
use fs::transfer::Scope;
use fs::transfer::receive::{Omissions, Target};
use fs::transfer::record::{Decoder, Subject};
use linux::Device;
use linux::mounts::Mounted;
use node::failure::{Context, EXIT_USAGE, Failure, Outcome, bail};
use node::report::answer::Answer;
use node::report::names::show_path;
use node::report::status::SCHEMA_VERSION;
use node::report::transfer::{DifferenceLine, SnapshotId, TransferReport};
use rustix::fs::IFlags;
use std::ffi::OsStr;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long the daemon may take to make the changes of this node durable.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(600);

#[derive(Clone, Debug, Args)]
pub(super) struct DiffArgs {
    /// Name of the file system, or FS@FROM
    fs: String,
    /// The first snapshot
    from: Option<String>,
    /// The second snapshot [default: the present]
    to: Option<String>,
    /// Compare only this directory, as a path from the root of the file system
    #[arg(long, value_name = "PATH")]
    dir: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Debug, Args)]
pub(super) struct RestoreArgs {
    /// Name of the file system, or FS@SNAPSHOT. This node must have mounted it
    fs: String,
    /// The snapshot to return to
    snapshot: Option<PathBuf>,
    /// A file or directory, as a path below the mount point or from the root of the file system [default: all]
    path: Option<PathBuf>,
    /// Only show what would change
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// A part of a file system of this machine's daemon.
pub(super) struct Site {
    pub(super) client: Client,
    pub(super) fs: String,
    scope: Scope,
}

/// The mounts of a daemon that this process sees.
pub(super) fn mounts_of(client: &Client) -> Outcome<Vec<Mounted>> {
    let status = expect_answer!(client.call(Request::Status, CHANGE)?, Answer::Status(status) => status);
    status.mounts.iter().filter_map(|mount| mounted_at(Path::new(&mount.dir)).transpose()).collect()
}

fn device(dir: &Path) -> Outcome<Device> {
    Ok(Device::of(dir.metadata().context(|| format!("cannot open {}", dir.display()))?.dev()))
}

impl Site {
    /// Finds a directory, if it lies on Pulsar.
    pub(super) fn of(place: &Place, dir: &Path) -> Outcome<Option<Site>> {
        let (device, dir) = (device(dir)?, dir.canonicalize().context(|| format!("cannot open {}", dir.display()))?);
        let above = mounted()?.into_iter().filter(|mount| mount.device == device && dir.starts_with(&mount.dir));
        let Some(mount) = above.max_by_key(|mount| mount.dir.components().count()) else { return Ok(None) };
        // The mount may be a bind mount of a subdirectory. The daemon's own one shows the root.
        let (client, full) = (place.client()?, mount.root.join(dir.strip_prefix(&mount.dir).unwrap_or(&dir)));
        let whole = mounts_of(&client)?.into_iter().find(|whole| whole.device == device);
        let Some((inside, fs)) = whole.and_then(|whole| Some((full.strip_prefix(&whole.root).ok()?, whole.name().to_owned())))
        else {
            let mount = mount.dir.display();
            bail!("another daemon serves {mount}; name its settings with --config or PULSAR_CONFIG");
        };
        Ok(Some(Site { client, fs, scope: Scope { dir: inner_path(inside)?, only: None } }))
    }

    /// Whether it is the whole file system.
    pub(super) fn is_root(&self) -> bool {
        self.scope == Scope::default()
    }

    /// Makes the changes through a mount durable. Many kernels do not pass `syncfs` on.
    pub(super) fn sync(&self, root: &OwnedFd) -> std::io::Result<()> {
        rustix::fs::syncfs(root)?;
        self.client.call(Request::FlushIfPossible, FLUSH_TIME_MAX).map(drop).map_err(std::io::Error::other)
    }

    /// The snapshots from which a stream can start, newest first.
    pub(super) fn bases(&self) -> Outcome<Vec<SnapshotId>> {
        let answer = ask(&self.client, Order::Bases { fs: self.fs.clone(), dir: self.scope.dir.clone() })?;
        expect_answer!(answer, Answer::Transfer(TransferReport::Bases(bases)) => Ok(bases))
    }

    /// Compares two snapshots. `None` stands for the present.
    pub(super) fn diff(&self, sides: (Option<String>, Option<String>)) -> Outcome<Vec<DifferenceLine>> {
        let answer = ask(&self.client, Order::Diff { fs: self.fs.clone(), sides, scope: self.scope.clone() })?;
        expect_answer!(answer, Answer::Transfer(TransferReport::Differences(lines)) => Ok(lines))
    }

    /// Takes the snapshot of a stream that has arrived, and returns its name.
    pub(super) fn keep(&self, subject: &Subject) -> Outcome<String> {
        ask_text(&self.client, Order::Received { fs: self.fs.clone(), dir: self.scope.dir.clone(), subject: subject.clone() })
    }

    /// Returns to a snapshot. Returns the name of the snapshot that keeps the present.
    pub(super) fn restore(&self, target: &mut Target<'_>, snapshot: &str) -> Outcome<String> {
        let (fs, scope) = (self.fs.clone(), Some(self.scope.clone()));
        let saved = ask_text(&self.client, Order::SavePresent { fs: fs.clone() })?;
        let order = Order::Send { fs, from: Some(saved.clone()), to: snapshot.into(), scope, position: 0 };
        let restored = with_stream(&self.client, order, |stream| {
            let opened = Decoder::open(std::io::BufReader::new(stream)).map_err(Into::into);
            opened.and_then(|(mut stream, ..)| target.restore(&mut stream)).map_err(|error| Failure::new(error.to_string()))
        });
        let advice =
            |failure| format!("the restore has stopped halfway: {failure}. Run it again; {saved} keeps the state before it");
        warn_of(restored.map_err(|failure| Failure::new(advice(failure)))?);
        Ok(saved)
    }
}

/// Says what a target has refused.
pub(super) fn warn_of(Omissions { owners, attributes, skipped }: Omissions) {
    if let Some((count, first)) = skipped {
        eprintln!("warning: the target has refused {count} changes; the first: {first}");
    }
    if owners > 0 {
        eprintln!("warning: {owners} of these files lack their owner, group or set-id bits; only root can set those");
    }
    if attributes > 0 {
        eprintln!("warning: {attributes} files lack extended attributes or flags that the target refuses");
    }
}

fn print(differences: &[DifferenceLine], as_json: bool) -> Outcome<u8> {
    if as_json {
        json(&serde_json::json!({ "schema_version": SCHEMA_VERSION, "differences": differences }))?;
    } else {
        differences.iter().for_each(|line| say!("{line}"));
    }
    Ok(0)
}

pub(super) fn diff(place: &Place, DiffArgs { fs, from, to, dir, json }: DiffArgs) -> Outcome<u8> {
    let (fs, from, to) = snapshot_names::sides(&fs, from, to)?;
    let site = Site { client: place.client()?, fs, scope: Scope { dir: inner_path(&dir.unwrap_or_default())?, only: None } };
    print(&site.diff((Some(from), to))?, json)
}

/// The path within a file system with these mount points. A relative one begins in the working directory, so `.` is not the root.
fn within<'a>(mut mounts: impl Iterator<Item = &'a Path>, path: &Path) -> Outcome<fs::transfer::record::Path> {
    let full = std::path::absolute(path).context(|| format!("cannot find {}", path.display()))?;
    match mounts.find_map(|mount| full.strip_prefix(mount).ok()) {
        None if path.is_relative() => {
            let text = format!("{} is in no mount of this file system; a path from its root begins with '/'", full.display());
            Err(Failure::new(text).code(EXIT_USAGE))
        }
        inside => inner_path(inside.unwrap_or(path)),
    }
}

pub(super) fn restore(place: &Place, RestoreArgs { fs, snapshot, path, dry_run, json: as_json }: RestoreArgs) -> Outcome<u8> {
    let (fs, snapshot, path) = snapshot_names::with_path(&fs, snapshot, path)?;
    let (client, path) = (place.client()?, path.unwrap_or_else(|| "/".into()));
    let mounts = Vec::from_iter(mounts_of(&client)?.into_iter().filter(|mount| mount.name() == fs));
    let path = within(mounts.iter().map(|mount| mount.dir.as_path()), &path)?;
    let located = ask(&client, Order::Locate { fs: fs.clone(), snapshot: snapshot.clone(), path: path.clone() })?;
    let scope = expect_answer!(located, Answer::Transfer(TransferReport::Scope(scope)) => scope);
    let site = Site { client, fs, scope };
    if dry_run {
        return print(&site.diff((None, Some(snapshot)))?, as_json);
    }
    let Some(mount) = mounts.iter().find(|mount| !mount.has("ro")) else {
        bail!("a restore needs a writable mount on this node; run 'pulsar mount {} DIR' first", site.fs);
    };
    let dir = mount.dir.join(OsStr::from_bytes(&site.scope.dir.0));
    if device(&dir)? != mount.device {
        bail!("another mount covers {}; unmount it first", dir.display());
    }
    let flags = std::fs::File::open(&dir).ok().and_then(|dir| rustix::fs::ioctl_getflags(dir).ok());
    if flags.is_some_and(|flags| flags.intersects(IFlags::IMMUTABLE | IFlags::APPEND)) {
        bail!("{0} is immutable or append-only; run 'chattr -i -a {0}' first", dir.display());
    }
    if super::role::is_replica(&site.client, &site.fs)? {
        if !site.is_root() {
            bail!("{} is a replica, so only a restore of all files can change it; copy the files out of .snapshots", site.fs);
        }
        super::role::promote_as_it_is(&site.client, &site.fs)?.into_iter().for_each(|text| eprintln!("{text}"));
        super::role::until_unlocked(&dir)?;
    }
    let sync = |root: &OwnedFd| site.sync(root);
    let mut target = Target::open(&dir, &sync).context(|| format!("cannot restore in {}", dir.display()))?;
    let (saved, path) = (site.restore(&mut target, &snapshot)?, show_path(&path.0));
    if as_json {
        json(&serde_json::json!({ "schema_version": SCHEMA_VERSION, "path": path, "snapshot": snapshot, "saved": saved }))?;
    } else {
        say!("{path} of {} is as in {snapshot} again; the snapshot {saved} keeps the state before", site.fs);
    }
    Ok(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dot_means_the_working_directory() {
        let here = std::env::current_dir().unwrap();
        let find = |mount: &Path, path: &str| within([mount].into_iter(), Path::new(path)).ok();
        let inner = |path: &Path| inner_path(path).ok();
        assert_eq!(find(here.parent().unwrap(), "."), inner(Path::new(here.file_name().unwrap())));
        let mount = here.join("mount");
        assert_eq!([".", "etc", "/etc"].map(|path| find(&mount, path)), [None, None, inner(Path::new("etc"))]);
    }
}
