//! Reads the directory arguments of all commands: a path below a mount, or `FS:/PATH`.
//!
//! Commands that name their file system also take a path from its root. Where that reading and the
//! one below a mount differ, and both are possible, no command guesses.
//!
//! Excludes: the steps of a path, and its links (`inner_paths`).

use super::restore::mounts_of;
use super::send::{ask, inner_path};
use super::{DaemonChoice, inner_paths};
use cluster::config::{DirectoryId, is_within};
use daemon::control::client::Client;
use daemon::control::transfer::Order;
use daemon::mounts::table::mounted;
use failure::{Cause, Context, EXIT_USAGE, Failure, Outcome, bail};
use fs::transfer::record::Path as Inner;
use linux::Device;
use reports::answer::Answer;
use reports::names::{show_name, show_path};
use reports::transfer::{FoundDirectory, TransferReport};
use std::ffi::OsStr;
use std::fmt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use volumes::Handle;

/// A live directory in the cluster.
pub(super) struct Directory {
    pub(super) fs: String,
    pub(super) path: Inner,
    /// The inode number that programs see, unless it is the root.
    pub(super) number: u64,
    pub(super) id: DirectoryId,
}

impl fmt::Display for Directory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.fs, show_path(&self.path.0))
    }
}

impl Directory {
    /// Its `FS:/PATH` without escapes, for code that reads it again.
    pub(super) fn source(&self) -> Outcome<String> {
        Ok(format!("{}:{}", self.fs, as_text(&self.path)?))
    }
}

/// How a command that names its file system prefers to read a path without `FS:`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Preference {
    /// A path below a mount of the whole file system means the file there.
    Mount,
    /// A path begins at the root, if only that reading is possible. Scripts for `--dir` rely on
    /// this.
    Root,
}

/// Where a command can still find a path that the live tree has lost.
#[derive(Clone, Copy)]
pub(super) enum Past<'a> {
    /// In the snapshots with these names.
    Snapshots(&'a [String]),
    /// Among these paths of schedules, and above them.
    Scheduled(&'a [String]),
}

/// A mount of this machine's daemon, or of one of its directories.
pub(super) struct Mount {
    pub(super) fs: String,
    pub(super) dir: PathBuf,
    pub(super) device: Device,
    /// The directory that it shows, from the root of the file system.
    shows: PathBuf,
    /// Whether the daemon lists it. All others are binds.
    is_whole: bool,
    is_read_only: bool,
}

impl Mount {
    /// The path within the file system of an absolute path below this mount.
    pub(super) fn inner(&self, full: &Path) -> Outcome<Inner> {
        inner_path(
            &self
                .shows
                .join(full.strip_prefix(&self.dir).unwrap_or(full)),
        )
    }
}

/// Any user can name a directory, so its control characters must not reach a terminal.
pub(super) fn show_dir(dir: &Path) -> String {
    show_name(dir.as_os_str().as_bytes())
}

fn usage(text: String) -> Failure {
    Failure::new(text).code(EXIT_USAGE)
}

/// A path with its first slash, for the records that keep only text.
pub(super) fn as_text(path: &Inner) -> Outcome<String> {
    match str::from_utf8(&path.0) {
        Ok(text) => Ok(format!("/{text}")),
        Err(_) => Err(usage(format!(
            "{} is not in UTF-8; rename it first",
            show_path(&path.0)
        ))),
    }
}

/// Whether an argument has the form `FS:/PATH`.
pub(super) fn names_filesystem(text: &Path) -> bool {
    let text = text.as_os_str().as_bytes();
    let first_slash = text.iter().position(|byte| *byte == b'/');
    first_slash.is_some_and(|at| at > 1 && text[at - 1] == b':')
}

/// The file system and the path of `FS:/PATH`. `FS@SNAPSHOT:/PATH` leads into `.snapshots`.
pub(super) fn split(text: &Path) -> Outcome<Option<(String, Inner)>> {
    if !names_filesystem(text) {
        return Ok(None);
    }

    let handle = text.to_str().map(str::parse::<Handle>).transpose();
    let handle = handle.map_err(|error| Failure::from(error).code(EXIT_USAGE))?;
    let Some(Handle::Directory { fs, snapshot, path }) = handle else {
        return Err(usage(format!(
            "{} is not in UTF-8; give its path below a mount",
            show_dir(text)
        )));
    };

    let mut top = PathBuf::new();
    if let Some(snapshot) = snapshot {
        top.extend([fs::snapshot::DIRECTORY, &snapshot]);
    }
    Ok(Some((fs, inner_path(&top.join(path))?)))
}

/// The daemon's mounts that this process sees, and all binds of them.
pub(super) fn mounts(client: &Client) -> Outcome<Vec<Mount>> {
    let wholes = mounts_of(client)?;
    let mut all = Vec::new();
    for mount in mounted()? {
        let Some(whole) = wholes.iter().find(|whole| whole.device == mount.device) else {
            continue;
        };
        if let Ok(shows) = mount.root.strip_prefix(&whole.root) {
            all.push(Mount {
                fs: whole.name().into(),
                dir: mount.dir.clone(),
                device: mount.device,
                shows: shows.into(),
                is_whole: wholes.contains(&mount),
                is_read_only: mount.has("ro"),
            });
        }
    }
    Ok(all)
}

/// The mount in which an absolute path ends.
fn innermost<'a>(mounts: &'a [Mount], full: &Path) -> Option<&'a Mount> {
    let above = mounts.iter().filter(|mount| full.starts_with(&mount.dir));
    above.max_by_key(|mount| mount.dir.components().count())
}

/// Asks the daemon, which follows no link.
fn look_up(client: &Client, fs: &str, path: &Inner) -> Outcome<Option<FoundDirectory>> {
    let order = Order::FindDirectory {
        fs: fs.into(),
        path: path.clone(),
    };
    let answer = ask(client, order)?;
    expect_answer!(answer, Answer::Transfer(TransferReport::Directory(found)) => Ok(found))
}

/// Whether a command could act on a path, as a live directory or in its past.
fn is_known(client: &Client, fs: &str, path: &Inner, past: Past) -> Outcome<bool> {
    if look_up(client, fs, path)?.is_some() {
        return Ok(true);
    }

    let snapshots = match past {
        Past::Snapshots(names) => names,
        Past::Scheduled(dirs) => {
            return Ok(dirs.iter().any(|dir| is_within(dir.as_bytes(), &path.0)));
        }
    };
    for snapshot in snapshots {
        let order = Order::FindInSnapshot {
            fs: fs.into(),
            snapshot: snapshot.clone(),
            path: path.clone(),
        };
        let answer = ask(client, order)?;
        let found =
            expect_answer!(answer, Answer::Transfer(TransferReport::Directory(found)) => found);
        if found.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Fails unless a path on this machine leads to a directory that the daemon has found. Another node
/// may have moved the directory of a bind, or another mount may cover it.
fn require_same(local: &Path, mount: &Mount, found: Option<&Directory>) -> Outcome<()> {
    let seen = local.metadata();
    let seen = seen.context(|| format!("cannot find {}", show_dir(local)))?;
    let is_same = |found: &Directory| found.path.0.is_empty() || found.number == seen.ino();
    if Device::of(seen.dev()) == mount.device && found.is_some_and(is_same) {
        return Ok(());
    }
    bail!(
        "cannot tell which directory of {0} is at {1}; write it as {0}:/PATH",
        mount.fs,
        show_dir(local)
    );
}

fn directory_at(client: &Client, fs: &str, path: &Inner) -> Outcome<Option<Directory>> {
    let found = look_up(client, fs, path)?;
    Ok(found.map(|FoundDirectory { number, id }| Directory {
        fs: fs.into(),
        path: path.clone(),
        number,
        id,
    }))
}

fn require_directory(client: &Client, fs: &str, path: &Inner) -> Outcome<Directory> {
    let shown = show_path(&path.0);
    if fs.contains('@') {
        bail!("{shown} of {fs} is in a snapshot; name a live directory");
    }
    if let Some(found) = directory_at(client, fs, path)? {
        return Ok(found);
    }

    let snapshot_dir = fs::snapshot::DIRECTORY.as_bytes();
    if path.names().any(|name| name == snapshot_dir) {
        bail!("{shown} of {fs} is in a snapshot; name a live directory");
    }
    bail!("{fs} has no directory {shown}, or that path leads through a symbolic link");
}

/// Finds a live directory of any file system. `FS:/PATH` needs no mount.
pub(super) fn find(client: &Client, text: &Path) -> Outcome<Directory> {
    if let Some((fs, path)) = split(text)? {
        return require_directory(client, &fs, &path);
    }

    let mounts = mounts(client)?;
    let mut full = inner_paths::absolute(text)?;
    if innermost(&mounts, &full).is_none() {
        let dirs = Vec::from_iter(mounts.iter().map(|mount| mount.dir.as_path()));
        full = inner_paths::beyond_link(&dirs, text).unwrap_or(full);
    }
    let Some(mount) = innermost(&mounts, &full) else {
        return Err(usage(format!(
            "{} is in no mount of this node; give a path below a mount, or FS:/PATH",
            show_dir(&full)
        )));
    };

    let found = require_directory(client, &mount.fs, &mount.inner(&full)?)?;
    require_same(&full, mount, Some(&found))?;
    Ok(found)
}

/// The path within the file system `fs` that an argument means. It need not exist any more.
pub(super) fn within(
    client: &Client,
    fs: &str,
    text: &Path,
    preference: Preference,
    past: Past,
) -> Outcome<Inner> {
    match split(text)? {
        Some((own, path)) if own == fs => return Ok(path),
        Some(_) => {
            return Err(usage(format!(
                "{} is not in {fs}; one command takes one file system",
                show_dir(text)
            )));
        }
        None => {}
    }

    let mut mounts = mounts(client)?;
    mounts.retain(|mount| mount.fs == fs);
    let wholes = mounts.iter().filter(|mount| mount.is_whole);
    let wholes = Vec::from_iter(wholes.map(|mount| mount.dir.as_path()));
    let read = |text: &Path| match preference {
        Preference::Mount => inner_paths::within(&wholes, text),
        Preference::Root => inner_path(text),
    };

    let preferred = read(text);
    let full = inner_paths::absolute(text)?;
    let Some(mount) = innermost(&mounts, &full) else {
        return preferred;
    };
    let below = mount.inner(&full)?;
    if preferred.as_ref() == Ok(&below) {
        return preferred;
    }

    let exists = |path: &Inner| is_known(client, fs, path, past);
    let choose = || -> Outcome<Inner> {
        if let Ok(preferred) = &preferred {
            let is_possible = if preference == Preference::Root && text.is_relative() {
                exists(preferred)? || !exists(&below)?
            } else {
                // The file itself may be one that only a snapshot has.
                exists(&read(&mount.dir)?)?
            };

            let [first, second] = [preferred, &below].map(|path| show_path(&path.0));
            let doubt = format!("{} can mean {fs}:{first} or {fs}:{second}", show_dir(text));
            if is_possible && (preference == Preference::Mount || exists(&below)?) {
                return Err(usage(format!("{doubt}; write one of these")));
            }
            if is_possible {
                return Ok(preferred.clone());
            }
        }

        if !mount.is_whole {
            let top = directory_at(client, fs, &mount.inner(&mount.dir)?)?;
            require_same(&mount.dir, mount, top.as_ref())?;
        }
        Ok(below.clone())
    };
    match choose() {
        // Window rc.4: its daemon runs until somebody restarts it, and finds no directories.
        Err(failure) if failure.cause == Some(Cause::UnknownRequest) => preferred,
        chosen => chosen,
    }
}

/// The path on this machine that an argument means, for a command that works through a mount.
pub(super) fn on_this_machine(place: &DaemonChoice, text: &Path) -> Outcome<PathBuf> {
    let Some((fs, path)) = split(text)? else {
        return Ok(text.into());
    };
    let path = Path::new(OsStr::from_bytes(&path.0));

    // A bind can have lost its directory, and the long paths are the private ones of the driver of
    // the volumes.
    let mut mounts = mounts(&place.client()?)?;
    mounts.retain(|mount| mount.fs == fs);
    mounts.sort_by_key(|mount| {
        let length = mount.dir.as_os_str().len();
        (mount.is_read_only, !mount.is_whole, length)
    });
    for mount in &mounts {
        if let Ok(rest) = path.strip_prefix(&mount.shows)
            && mount.dir.exists()
        {
            return Ok(mount.dir.components().chain(rest.components()).collect());
        }
    }
    bail!(
        "no mount on this machine shows {}; run 'pulsar mount {fs} DIR' first",
        show_dir(text)
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_first_name_is_a_filesystem() {
        let read = |text: &str| {
            let found = split(Path::new(text)).unwrap();
            found.map(|(fs, path)| format!("{fs} {}", as_text(&path).unwrap()))
        };
        for (text, meaning) in [
            ("data:/", "data /"),
            ("data:/home//a:/b/./", "data /home/a:/b"),
            ("data@10:30:/home", "data /.snapshots/10:30/home"),
        ] {
            assert_eq!(read(text).as_deref(), Some(meaning));
        }
        for local in ["data", "data:home", "./data:/home", "/mnt/a:/b", ":/a", "/"] {
            assert_eq!(read(local), None);
        }
        for bad in ["data:/home/../etc", "a b:/home", "data:/\u{1b}"] {
            assert_eq!(split(Path::new(bad)).unwrap_err().code, EXIT_USAGE);
        }
    }
}
