//! `pulsar quota`.

use super::DaemonChoice;
use super::cluster::{CHANGE, unexpected};
use super::directories::{self, show_dir};
use super::snapshot::ask;
use crate::show::tables::Narrow;
use crate::show::{json, table, table_with};
use clap::{Args, Subcommand};
use cluster::numbering::{Numbering, split_key};
use daemon::control::Request;
use daemon::mounts::table::mounted;
use failure::{Context, EXIT_USAGE, Failure, Outcome, bail};
use nix::unistd::{Gid, Group, Uid, User};
use reports::answer::Answer;
use reports::quotas::{NewLimit, QuotaList, QuotaOrder, QuotaStatus, Subject};
use reports::size::{Size, human, refuse_plus};
use reports::status::SCHEMA_VERSION;
use serde::Serialize;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The root of a mount without a hidden root has this inode number.
const FUSE_ROOT: u64 = 1;
/// Scripts count these columns from both ends, so a new one belongs in the middle.
const HEADS: [&str; 6] = ["WHO", "USED", "FULL", "LIMIT", "FILES", "FILE LIMIT"];

#[derive(Debug, Subcommand)]
pub(super) enum QuotaCommand {
    /// Set the limits of a directory, a user or a group. A quota without a limit only measures the
    /// use, so that 'pulsar du' needs no scan
    Set {
        #[command(flatten)]
        owner: Owner,
        /// The limit on space, such as 500G, or 'none' [default: as before]
        #[arg(long, value_parser = size_limit)]
        size: Option<NewLimit>,
        /// The limit on files and directories, such as 50k or 1M, or 'none' [default: as before]
        #[arg(long, value_name = "N", value_parser = files_limit)]
        files: Option<NewLimit>,
    },
    /// List the use and the limits of directories, users and groups. An ordinary user sees their
    /// own
    #[command(alias = "ls")]
    List {
        /// Name of the file system, or a directory in it [default: all file systems]
        #[arg(value_name = "FS|DIR")]
        target: Option<PathBuf>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Remove a quota
    Remove(Owner),
    /// Count all files again. The cluster does that by itself after a crash
    Recount {
        /// Name of the file system, or a directory in it
        #[arg(value_name = "FS|DIR")]
        target: PathBuf,
    },
    /// Give up the limits that a repair has lost, so that accounts without a limit can grow again
    Ack {
        /// Name of the file system, or a directory in it
        #[arg(value_name = "FS|DIR")]
        target: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(super) struct Owner {
    /// The name of a file system, or a directory: a path with a slash below a mount, or FS:/PATH
    #[arg(value_name = "FS|DIR")]
    target: PathBuf,
    /// This user, by name or number, in the whole file system
    #[arg(long, group = "who", value_parser = user)]
    user: Option<u32>,
    /// This group, by name or number, in the whole file system
    #[arg(long, group = "who", value_parser = group)]
    group: Option<u32>,
    /// Each user but root who has no quota of their own
    #[arg(long, group = "who")]
    every_user: bool,
    /// Each group but root's that has no quota of its own
    #[arg(long, group = "who")]
    every_group: bool,
}

fn size_limit(text: &str) -> Result<NewLimit, String> {
    if text.trim().eq_ignore_ascii_case("none") {
        return Ok(NewLimit::Unlimited);
    }
    match text.parse()? {
        Size(bytes @ ..4096) => Err(format!(
            "{bytes} bytes is less than a block; add a unit, as in 500G, or write 'none'"
        )),
        Size(bytes) => Ok(NewLimit::Of(bytes)),
    }
}

fn files_limit(text: &str) -> Result<NewLimit, String> {
    refuse_plus(text)?;
    let lower = text.trim().to_ascii_lowercase().replace('_', "");
    let units = [('k', 1e3), ('m', 1e6), ('g', 1e9)];
    let (number, unit) = units
        .into_iter()
        .find_map(|(mark, unit)| Some((lower.strip_suffix(mark)?, unit)))
        .unwrap_or((&lower, 1.0));
    match number
        .trim_end()
        .parse::<f64>()
        .map(|number| (number * unit).round())
    {
        _ if lower == "none" => Ok(NewLimit::Unlimited),
        // "1.000" means a thousand in many countries.
        Ok(files) if (1.0..1e15).contains(&files) && (number != lower || !number.contains('.')) => {
            Ok(NewLimit::Of(files as u64))
        }
        _ => Err(format!(
            "'{text}' is not a number of files; write 5000, 50k, 1M or 'none'"
        )),
    }
}

fn id_of(text: &str, kind: &str, by_name: Option<u32>) -> Result<u32, String> {
    let id = by_name
        .or_else(|| text.parse().ok())
        .filter(|id| *id != u32::MAX);
    id.ok_or_else(|| {
        format!("this machine knows no {kind} '{text}'; give a name that it knows, or a number")
    })
}

fn user(text: &str) -> Result<u32, String> {
    id_of(
        text,
        "user",
        User::from_name(text)
            .ok()
            .flatten()
            .map(|user| user.uid.as_raw()),
    )
}

fn group(text: &str) -> Result<u32, String> {
    id_of(
        text,
        "group",
        Group::from_name(text)
            .ok()
            .flatten()
            .map(|group| group.gid.as_raw()),
    )
}

/// The place of a directory in the cluster.
pub(super) struct Location {
    pub(super) fs: String,
    pub(super) subject: Subject,
    pub(super) is_in_snapshot: bool,
}

impl Location {
    pub(super) fn of(dir: &Path) -> Outcome<Location> {
        let found = std::fs::metadata(dir).context(|| format!("cannot find {}", show_dir(dir)))?;
        let device = linux::Device::of(found.dev());
        let mut mounts = mounted()?;
        mounts.retain(|mount| mount.device == device);
        let Some(mount) = mounts.first() else {
            bail!("{} is not in a mount of Pulsar", show_dir(dir));
        };
        if !found.is_dir() {
            bail!("{} is not a directory", show_dir(dir));
        }

        let fs = mount.name().to_owned();
        Ok(Location {
            is_in_snapshot: fs.contains('@') || is_in_snapshots(dir, found.ino(), &mounts),
            fs,
            subject: match found.ino() {
                FUSE_ROOT => Subject::Root,
                inode => Subject::Directory(inode),
            },
        })
    }
}

/// Whether a directory on these mounts is `.snapshots`, or lies below it.
fn is_in_snapshots(dir: &Path, inode: u64, mounts: &[linux::mounts::Mounted]) -> bool {
    let has_slot = |numbering: Numbering| split_key(numbering.key(inode)).0 != 0;
    if has_slot(Numbering::Plain) || !has_slot(Numbering::Mixed) {
        return has_slot(Numbering::Plain);
    }

    // In an older file system, a live directory in a far mirror can have such a number too.
    let Ok(path) = dir.canonicalize() else {
        return true;
    };
    let has_name = |path: &Path| path.iter().any(|name| name == fs::snapshot::DIRECTORY);
    let is_bound =
        |mount: &linux::mounts::Mounted| path.starts_with(&mount.dir) && has_name(&mount.root);
    has_name(&path) || mounts.iter().any(is_bound)
}

/// The file system of a directory that can have a quota, and the directory.
fn locate(dir: &Path) -> Outcome<(String, Subject)> {
    let location = Location::of(dir)?;
    if location.is_in_snapshot {
        bail!("{} is in a snapshot, which has no quotas", show_dir(dir));
    }
    Ok((location.fs, location.subject))
}

/// A word without a slash is a file system, so the working directory never changes what a command
/// means.
fn resolve(place: &DaemonChoice, target: &Path) -> Outcome<(String, Subject)> {
    if directories::names_filesystem(target) {
        let found = directories::find(&place.client()?, target)?;
        let is_root = found.path.0.is_empty();
        let subject = if is_root {
            Subject::Root
        } else {
            Subject::Directory(found.number)
        };
        return Ok((found.fs, subject));
    }

    match target.to_str() {
        Some(name) if !name.contains('/') && ![".", ".."].contains(&name) => {
            Ok((name.into(), Subject::Root))
        }
        _ => locate(target),
    }
}

/// The file system of a target. Ordinary users may not ask the daemon for a directory.
fn filesystem_of(place: &DaemonChoice, target: &Path) -> Outcome<String> {
    match directories::split(target)? {
        Some((fs, _)) => Ok(fs),
        None => Ok(resolve(place, target)?.0),
    }
}

impl Owner {
    fn resolve(&self, place: &DaemonChoice) -> Outcome<(String, Subject)> {
        let (fs, dir) = resolve(place, &self.target)?;
        let person = match *self {
            Owner { user: Some(_), .. }
            | Owner {
                every_user: true, ..
            } => Subject::User(self.user),
            Owner { group: Some(_), .. }
            | Owner {
                every_group: true, ..
            } => Subject::Group(self.group),
            _ => return Ok((fs, dir)),
        };

        if self.target != Path::new(&fs) {
            let text = format!(
                "the quota of a user or a group holds in the whole file system; write {fs} \
                 instead of the directory"
            );
            return Err(Failure::new(text).code(EXIT_USAGE));
        }
        Ok((fs, person))
    }
}

pub(super) fn run(place: &DaemonChoice, command: QuotaCommand) -> Outcome<u8> {
    let (fs, order) = match command {
        QuotaCommand::Set { owner, size, files } => {
            let (fs, subject) = owner.resolve(place)?;
            (
                fs,
                QuotaOrder::Set {
                    subject,
                    bytes: size.unwrap_or_default(),
                    files: files.unwrap_or_default(),
                },
            )
        }
        QuotaCommand::Remove(owner) => owner
            .resolve(place)
            .map(|(fs, subject)| (fs, QuotaOrder::Remove(subject)))?,
        QuotaCommand::List { target: None, json } => return list_all(place, json),
        QuotaCommand::List {
            target: Some(target),
            json: as_json,
        } => {
            let list = list(place, filesystem_of(place, &target)?, None)?;
            if as_json {
                json(&list)?
            } else {
                show(&list)
            }
            return Ok(0);
        }
        QuotaCommand::Recount { target } => (filesystem_of(place, &target)?, QuotaOrder::Recount),
        QuotaCommand::Ack { target } => (filesystem_of(place, &target)?, QuotaOrder::Acknowledge),
    };

    match ask(place, Request::Quotas(fs, order))? {
        Answer::Quotas(list) => show(&list),
        Answer::Done { text } => say!("{text}"),
        other => return Err(unexpected(&other)),
    }
    Ok(0)
}

pub(super) fn list(place: &DaemonChoice, fs: String, only: Option<Subject>) -> Outcome<QuotaList> {
    let request = Request::Quotas(fs, QuotaOrder::List(only));
    // `ask` begins with a request that the public socket does not answer.
    let answer = if Uid::effective().is_root() {
        ask(place, request)?
    } else {
        place.client()?.call(request, CHANGE)?
    };
    expect_answer!(answer, Answer::Quotas(list) => Ok(list))
}

/// The accounts of the file systems that have some, by name.
#[derive(Serialize)]
struct AllQuotas {
    schema_version: u32,
    filesystems: BTreeMap<String, QuotaList>,
}

/// A file system that fails hides no other.
fn list_all(place: &DaemonChoice, as_json: bool) -> Outcome<u8> {
    let answer = place.client()?.call(Request::Status, CHANGE)?;
    let status = expect_answer!(answer, Answer::Status(status) => status);
    let mut filesystems = BTreeMap::new();
    let mut code = 0;
    for fs in status.filesystems.into_iter().filter(|fs| fs.formatted) {
        match list(place, fs.name.clone(), None) {
            Ok(list) if list.accounts.is_empty() => {}
            Ok(list) => {
                filesystems.insert(fs.name, list);
            }
            Err(failure) => {
                tell!("cannot list the quotas of {}: {}", fs.name, failure.message);
                code = failure.code;
            }
        }
    }

    if as_json {
        json(&AllQuotas {
            schema_version: SCHEMA_VERSION,
            filesystems,
        })?;
    } else if !filesystems.is_empty() {
        let rows = filesystems.iter().flat_map(|(fs, list)| {
            list.accounts
                .iter()
                .map(move |account| [vec![fs.clone()], row(account)].concat())
        });
        let narrow = Narrow {
            name: 1,
            ..Narrow::DEFAULT
        };
        table_with(narrow, &[&["FS"][..], &HEADS].concat(), rows);
        if let Some(list) = filesystems.values().find(|list| list.is_counting) {
            warn_of_count(list);
        }
    } else if code == 0 {
        say!("no quotas");
    }

    Ok(code)
}

pub(super) fn name_of(account: &QuotaStatus) -> String {
    let named = |kind, id: u32, name: Option<String>| {
        format!("{kind} {}", name.unwrap_or_else(|| id.to_string()))
    };
    match account.subject {
        Subject::Root | Subject::Directory(_) => account
            .path
            .as_deref()
            .unwrap_or_default()
            .escape_debug()
            .to_string(),
        Subject::User(None) => "every user".into(),
        Subject::Group(None) => "every group".into(),
        Subject::User(Some(id)) => named(
            "user",
            id,
            User::from_uid(Uid::from_raw(id))
                .ok()
                .flatten()
                .map(|user| user.name),
        ),
        Subject::Group(Some(id)) => named(
            "group",
            id,
            Group::from_gid(Gid::from_raw(id))
                .ok()
                .flatten()
                .map(|group| group.name),
        ),
    }
}

fn row(account: &QuotaStatus) -> Vec<String> {
    let is_default = matches!(account.subject, Subject::User(None) | Subject::Group(None));
    let [used, files] = [human(account.used_bytes), account.files.to_string()]
        .map(|own| if is_default { "-".into() } else { own });
    let limits = [
        account.limit_bytes.map(human),
        account.limit_files.map(|files| files.to_string()),
    ];
    let [limit, files_limit] = limits.map(|limit| limit.unwrap_or_else(|| "none".into()));

    // Only an account at its limit shows 100 %.
    let full = account.fullness().into_iter().flatten().reduce(f64::max);
    let full = full.map_or_else(
        || "-".into(),
        |part| format!("{}%", (100.0 * part + 1e-9).floor()),
    );
    vec![name_of(account), used, full, limit, files, files_limit]
}

fn show(list: &QuotaList) {
    if list.accounts.is_empty() {
        say!("no quotas");
    } else {
        table(&HEADS, list.accounts.iter().map(row));
    }
    warn_of_count(list);
}

pub(super) fn warn_of_count(list: &QuotaList) {
    if list.is_counting {
        tell!("these figures may lack some changes until the cluster has counted the files");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_read_as_people_type_them() {
        assert_eq!(
            ["1M", "50 k", "1.5m", "7"].map(files_limit),
            [1_000_000, 50_000, 1_500_000, 7].map(|n| Ok(NewLimit::Of(n)))
        );
        assert!(
            ["0", "-1", "1.000", "1,000", "many", "inf"]
                .into_iter()
                .all(|bad| files_limit(bad).is_err())
        );
        assert_eq!(
            (size_limit("5 GiB"), size_limit("None")),
            (Ok(NewLimit::Of(5 << 30)), Ok(NewLimit::Unlimited))
        );
        assert!(size_limit("500").is_err_and(|why| why.contains("add a unit")));
    }
}
