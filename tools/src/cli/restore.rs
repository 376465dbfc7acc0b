//! `pulsar snapshot diff` and `pulsar snapshot restore`.
//!
//! The daemon does the work of a restore. This command finds its scope, asks for consent, and keeps
//! a receiver out meanwhile.

mod hold;
mod unused;

pub(super) use hold::SourceHold;
pub(super) use unused::require_unused;

use super::cluster::CHANGE;
use super::consent::Consent;
use super::directories::{self, Past, Preference};
use super::send::{ask, ask_text, inner_path};
use super::{DaemonChoice, inner_paths, preview, snapshot_names};
use crate::show::json;
use clap::Args;
use cluster::config::is_within;
use daemon::control::Request;
use daemon::control::client::Client;
use daemon::control::transfer::{BesidePrograms, Order, RestoreOrder};
use daemon::mounts::table::{mounted, mounted_at};
use failure::{Context, Outcome, bail};
use fs::transfer::Scope;
use fs::transfer::receive::Omissions;
use fs::transfer::record::{Path as Inner, Subject};
use linux::Device;
use linux::mounts::Mounted;
use reports::answer::Answer;
use reports::names::show_path;
use reports::preview::{Changes, show_time};
use reports::size::human;
use reports::status::SCHEMA_VERSION;
use reports::transfer::{
    Change, DifferenceLine, FlawedFile, RestoreReport, SnapshotId, TransferReport,
};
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
    /// Compare only this directory: a path below a mount or from the root of the file system, or
    /// FS:/PATH
    #[arg(long, value_name = "PATH")]
    dir: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Debug, Args)]
pub(super) struct RestoreArgs {
    /// Name of the file system, or FS@SNAPSHOT
    fs: String,
    /// The snapshot to return to
    snapshot: Option<PathBuf>,
    /// A file or directory: a path below a mount or from the root of the file system, or FS:/PATH
    /// [default: all that the snapshot covers]
    path: Option<PathBuf>,
    /// Only show what would change
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Take no snapshot of the present first. The restore then needs less space, and cannot be
    /// undone
    #[arg(long)]
    no_save: bool,
    /// Do not ask. The command asks only on a terminal
    #[arg(long, short)]
    yes: bool,
    /// Restore even while programs, services or containers use the files. That can ruin their data
    #[arg(long)]
    force: bool,
    /// Restore even without space for new change times. A backup by date then misses the files
    #[arg(long)]
    allow_old_times: bool,
    /// ZFS needs this to roll back past later snapshots. A restore keeps them
    #[arg(short = 'r', hide = true)]
    _past_later: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The fate of the state that a restore replaces.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Present {
    /// No snapshot keeps it.
    Goes,
    /// A snapshot keeps it for 14 days.
    Expires,
    /// A snapshot keeps it until an administrator deletes that.
    Stays,
}

impl Present {
    fn of(no_save: bool) -> Present {
        if no_save {
            Present::Goes
        } else {
            Present::Expires
        }
    }
}

/// The choices of a restore.
#[derive(Clone, Copy)]
pub(super) struct Manner {
    present: Present,
    beside_programs: BesidePrograms,
    needs_new_times: bool,
}

impl Manner {
    /// What the flags of a command ask for.
    pub(super) fn of(no_save: bool, force: bool, allow_old_times: bool) -> Manner {
        Manner {
            present: Present::of(no_save),
            beside_programs: if force {
                BesidePrograms::Proceed
            } else {
                BesidePrograms::Refuse
            },
            needs_new_times: !allow_old_times,
        }
    }

    fn is_forced(self) -> bool {
        self.beside_programs == BesidePrograms::Proceed
    }
}

/// What an order to the daemon does.
enum Step {
    Plan,
    Change { later_paths: Vec<String> },
}

/// A part of a file system of this machine's daemon.
pub(super) struct Site {
    pub(super) client: Client,
    pub(super) fs: String,
    scope: Scope,
}

/// The mounts of a daemon that this process sees.
pub(super) fn mounts_of(client: &Client) -> Outcome<Vec<Mounted>> {
    let status =
        expect_answer!(client.call(Request::Status, CHANGE)?, Answer::Status(status) => status);
    status
        .mounts
        .iter()
        .filter_map(|mount| mounted_at(Path::new(&mount.dir)).transpose())
        .collect()
}

fn device(dir: &Path) -> Outcome<Device> {
    Ok(Device::of(
        dir.metadata()
            .context(|| format!("cannot open {}", dir.display()))?
            .dev(),
    ))
}

impl Site {
    /// Finds a directory, if it lies on Pulsar.
    pub(super) fn of(place: &DaemonChoice, dir: &Path) -> Outcome<Option<Site>> {
        let device = device(dir)?;
        let dir = dir
            .canonicalize()
            .context(|| format!("cannot open {}", dir.display()))?;
        let above = mounted()?
            .into_iter()
            .filter(|mount| mount.device == device && dir.starts_with(&mount.dir));
        let Some(mount) = above.max_by_key(|mount| mount.dir.components().count()) else {
            return Ok(None);
        };

        let client = place.client()?;
        let mounts = directories::mounts(&client)?;
        let is_it = |own: &&directories::Mount| own.device == device && own.dir == mount.dir;
        let Some(own) = mounts.iter().rfind(is_it) else {
            let mount = mount.dir.display();
            bail!(
                "another daemon serves {mount}; name its settings with --config or PULSAR_CONFIG"
            );
        };

        Ok(Some(Site {
            client,
            fs: own.fs.clone(),
            scope: Scope {
                dir: own.inner(&dir)?,
                only: None,
            },
        }))
    }

    /// Whether it is the whole file system.
    pub(super) fn is_root(&self) -> bool {
        self.scope == Scope::default()
    }

    /// Its path within the file system.
    pub(super) fn dir(&self) -> String {
        show_path(&self.scope.dir.0)
    }

    /// Makes the changes through a mount durable. Many kernels do not pass `syncfs` on.
    pub(super) fn sync(&self, root: &OwnedFd) -> std::io::Result<()> {
        rustix::fs::syncfs(root)?;
        self.client
            .call(Request::FlushIfPossible, FLUSH_TIME_MAX)
            .map(drop)
            .map_err(std::io::Error::other)
    }

    /// The epoch of the file system's last revert.
    pub(super) fn last_revert(&self) -> Outcome<cluster::Epoch> {
        let fs = self.fs.clone();
        let answer = ask(&self.client, Order::LastRevert { fs })?;
        expect_answer!(answer, Answer::Transfer(TransferReport::LastRevert(at)) => Ok(at))
    }

    /// The snapshots from which a stream can start, newest first.
    pub(super) fn bases(&self) -> Outcome<Vec<SnapshotId>> {
        let answer = ask(
            &self.client,
            Order::Bases {
                fs: self.fs.clone(),
                dir: self.scope.dir.clone(),
            },
        )?;
        expect_answer!(answer, Answer::Transfer(TransferReport::Bases(bases)) => Ok(bases))
    }

    /// Compares two snapshots. `None` stands for the present.
    pub(super) fn diff(
        &self,
        sides: (Option<String>, Option<String>),
    ) -> Outcome<Vec<DifferenceLine>> {
        let answer = ask(
            &self.client,
            Order::Diff {
                fs: self.fs.clone(),
                sides,
                scope: self.scope.clone(),
            },
        )?;
        expect_answer!(answer, Answer::Transfer(TransferReport::Differences(lines)) => Ok(lines))
    }

    /// Counts the changes since a snapshot.
    pub(super) fn changes_since(&self, snapshot: &str) -> Outcome<Changes> {
        let order = Order::Changes {
            fs: self.fs.clone(),
            snapshot: snapshot.into(),
            dir: self.scope.dir.clone(),
        };
        let answer = ask(&self.client, order)?;
        expect_answer!(answer, Answer::Transfer(TransferReport::Changes(all)) => Ok(all))
    }

    /// Takes the snapshot of a stream that has arrived, and returns its name.
    pub(super) fn keep(&self, subject: &Subject) -> Outcome<String> {
        ask_text(
            &self.client,
            Order::Received {
                fs: self.fs.clone(),
                dir: self.scope.dir.clone(),
                subject: subject.clone(),
            },
        )
    }

    fn order_restore(&self, snapshot: &str, manner: Manner, step: Step) -> Outcome<RestoreReport> {
        let only_plans = matches!(step, Step::Plan);
        let later_paths = match step {
            Step::Plan => Vec::new(),
            Step::Change { later_paths } => later_paths,
        };
        let order = RestoreOrder {
            snapshot: snapshot.into(),
            scope: self.scope.clone(),
            saves: manner.present != Present::Goes,
            keeps_forever: manner.present == Present::Stays,
            beside_programs: manner.beside_programs,
            needs_new_times: manner.needs_new_times,
            only_plans,
            later_paths,
        };
        let answer = ask(
            &self.client,
            Order::Restore {
                fs: self.fs.clone(),
                order,
            },
        )?;
        let report =
            expect_answer!(answer, Answer::Transfer(TransferReport::Restored(report)) => report);
        if report.old_change_times > 0 {
            tell!(
                "warning: a full backup is due: {} has no space for new change times, so a backup \
                 by date skips {} of the restored files",
                self.fs,
                report.old_change_times
            );
        }
        Ok(report)
    }

    /// Returns all files to a snapshot, except damaged ones. A replication can mend those.
    pub(super) fn restore(&self, snapshot: &str, present: Present) -> Outcome<RestoreReport> {
        // No program can write in a replica, and each stream changes the files beneath its readers.
        let undoes_programs =
            present == Present::Stays && !super::role::is_replica(&self.client, &self.fs)?;
        let manner = Manner {
            present,
            beside_programs: if undoes_programs {
                BesidePrograms::RefuseForStream
            } else {
                BesidePrograms::Proceed
            },
            // A stream has no flag that could override the refusal.
            needs_new_times: false,
        };

        let later_paths = Vec::new();
        let report = self.order_restore(snapshot, manner, Step::Change { later_paths })?;
        if let Some(first) = report.failures.first() {
            let text = format!(
                "{} files cannot return to {snapshot}; {first}",
                report.failed
            );
            if report.failed > report.damaged {
                bail!("{text}");
            }
            tell!("warning: {text}");
        }
        Ok(report)
    }

    fn refuse_part_of_replica(&self) -> Outcome<()> {
        if !self.is_root() && super::role::is_replica(&self.client, &self.fs)? {
            bail!(
                "{} is a replica, so only a restore of all files can change it; copy the files out \
                 of .snapshots",
                self.fs
            );
        }
        Ok(())
    }

    fn services_at(&self, path: &Inner) -> Outcome<preview::Services> {
        let path = Path::new(OsStr::from_bytes(&path.0));
        preview::services(&self.client, &self.fs, path)
    }

    /// How a question or a refusal names a path.
    fn part(&self, path: &Inner) -> String {
        if self.is_root() {
            "ALL".into()
        } else {
            show_path(&path.0)
        }
    }

    /// Fails if a path has the directory of a running service, unless the restore is forced.
    fn require_no_service(&self, path: &Inner, manner: Manner) -> Outcome<()> {
        if manner.is_forced() {
            return Ok(());
        }
        let services = self.services_at(path)?;
        if !services.within.is_empty() {
            bail!(
                "the restore of {} of {} would change the files of running services: {}. Stop \
                 them with 'pulsar ha stop', name a path outside their directories, or add --force",
                self.part(path),
                self.fs,
                services.within.join(", ")
            );
        }
        Ok(())
    }

    /// Fails unless the administrator accepts what the restore of a path would overwrite.
    fn confirm(&self, path: &Inner, snapshot: &str, manner: Manner) -> Outcome<()> {
        let fs = &self.fs;
        let part = self.part(path);
        let services = self.services_at(path)?;
        let RestoreReport {
            added,
            modified,
            removed,
            as_of,
            ..
        } = self.order_restore(snapshot, manner, Step::Plan)?;
        let mut lines = Vec::new();
        if self.is_root() || modified + removed > 0 {
            let time = as_of
                .map(|time| format!(" of {}", show_time(time)))
                .unwrap_or_default();
            let fate = if manner.present == Present::Goes {
                "The present is lost"
            } else {
                "A snapshot keeps the present for 14 days"
            };
            lines.push(format!(
                "This returns {part} of {fs} to {snapshot}{time}: {added} files come back, \
                 {modified} change, and {removed} newer ones go. {fate}."
            ));
        }

        if !services.around.is_empty() {
            lines.push(format!(
                "warning: {part} lies in the directory of running services: {}. A restore of their \
                 open files can ruin their data; 'pulsar ha stop' stops them.",
                services.around.join(", ")
            ));
        }
        if super::role::is_replica(&self.client, fs)? {
            lines.push(format!(
                "This promotes {fs}, which then refuses its source."
            ));
        }
        Consent::default().obtain(&lines)
    }
}

/// Says what a target has refused.
pub(super) fn warn_of(
    Omissions {
        owners,
        attributes,
        skipped,
    }: Omissions,
) {
    if let Some((count, first)) = skipped {
        tell!("warning: the target has refused {count} changes; the first: {first}");
    }
    if owners > 0 {
        tell!(
            "warning: {owners} of these files lack their owner, group or set-id bits; only root \
             can set those"
        );
    }

    if attributes > 0 {
        tell!(
            "warning: {attributes} files lack extended attributes or flags that the target refuses"
        );
    }
}

fn print(differences: &[DifferenceLine], as_json: bool) -> Outcome<u8> {
    if as_json {
        json(&serde_json::json!({ "schema_version": SCHEMA_VERSION, "differences": differences }))?;
    } else {
        for line in differences {
            say_verbatim!("{line}");
        }
    }

    let is_unreadable = |line: &DifferenceLine| line.change == Change::Unreadable;
    if differences.iter().any(is_unreadable) {
        bail!(
            "the list is incomplete, because the names with '?' are damaged or were repaired; \
             'pulsar fsck' says more"
        );
    }
    Ok(0)
}

pub(super) fn diff(
    place: &DaemonChoice,
    DiffArgs {
        fs,
        from,
        to,
        dir,
        json,
    }: DiffArgs,
) -> Outcome<u8> {
    let (fs, from, to) = snapshot_names::sides(&fs, from, to)?;
    let client = place.client()?;
    let sides = Vec::from_iter([&from].into_iter().chain(&to).cloned());
    let past = Past::Snapshots(&sides);
    let dir = match dir {
        Some(dir) if dir.is_absolute() => {
            directories::within(&client, &fs, &dir, Preference::Mount, past)?
        }
        Some(dir) => directories::within(&client, &fs, &dir, Preference::Root, past)?,
        None => Inner::default(),
    };
    let site = Site {
        client,
        fs,
        scope: Scope { dir, only: None },
    };
    let differences = site.diff((Some(from), to))?;
    warn_of_left_out(place, &site.fs, &sides, &site.scope.dir.0)?;
    print(&differences, json)
}

fn print_result(what: &str, snapshot: &str, report: &RestoreReport) {
    let RestoreReport {
        saved,
        failed,
        failures,
        above_limits,
        ..
    } = report;
    for FlawedFile { path, reason } in failures {
        tell!("cannot restore {path}: {reason}");
    }

    for account in above_limits {
        let name = super::quota::name_of(account);
        let used = human(account.used_bytes);
        tell!(
            "warning: {name} is above its quota now, with {used} in {} files; 'pulsar quota set' \
             raises it",
            account.files
        );
    }

    let kept = saved
        .as_ref()
        .map(|saved| format!("; the snapshot {saved} keeps the state before"))
        .unwrap_or_default();
    let advice = if report.damaged == *failed {
        "take the damaged files from another snapshot, a second site or a backup"
    } else {
        "remove the cause, and run it again"
    };
    match failed {
        0 => say!("{what} is as in {snapshot} again{kept}"),
        1 => tell!("pulsar: {what} is as in {snapshot}, except for 1 name; {advice}{kept}"),
        _ => tell!("pulsar: {what} is as in {snapshot}, except for {failed} names; {advice}{kept}"),
    }
}

/// A restore would move a removed volume back out of the trash, and not notice the files that the
/// removal deletes meanwhile.
fn finish_removals(place: &DaemonChoice, fs: &str) {
    if let Ok(volumes) = super::volume::open(place)
        && volumes
            .filesystems()
            .is_ok_and(|all| all.iter().any(|name| name == fs))
        && let Err(error) = volumes.tidy(fs)
    {
        tell!("warning: {error}");
    }
}

/// Fails unless the administrator accepts what [`directory`] would overwrite.
pub(super) fn confirm_directory(
    place: &DaemonChoice,
    fs: &str,
    snapshot: &str,
    dir: &Path,
    manner: Manner,
) -> Outcome<()> {
    let client = place.client()?;
    let mut mounts = mounts_of(&client)?;
    mounts.retain(|mount| mount.name() == fs);
    let dirs = Vec::from_iter(mounts.iter().map(|mount| mount.dir.as_path()));
    let (path, scope) = locate(&client, fs, snapshot, &dirs, dir)?;
    let site = Site {
        client,
        fs: fs.into(),
        scope,
    };
    site.refuse_part_of_replica()?;
    site.require_no_service(&path, manner)?;
    site.confirm(&path, snapshot, manner)
}

/// Restores the directory of a volume below a mount, without a question. The caller has its
/// tenancy.
pub(super) fn directory(
    place: &DaemonChoice,
    fs: &str,
    snapshot: &str,
    dir: &Path,
    manner: Manner,
) -> Outcome<u8> {
    let args = RestoreArgs {
        fs: fs.into(),
        snapshot: Some(snapshot.into()),
        path: Some(dir.into()),
        dry_run: false,
        no_save: manner.present == Present::Goes,
        yes: true,
        force: manner.is_forced(),
        allow_old_times: !manner.needs_new_times,
        _past_later: false,
        json: false,
    };
    restore_beside(place, args, true)
}

/// Finds the path that the user means inside the file system, and its scope. `dirs` has the mounts
/// of that file system.
fn locate(
    client: &Client,
    fs: &str,
    snapshot: &str,
    dirs: &[&Path],
    path: &Path,
) -> Outcome<(Inner, Scope)> {
    let past = Past::Snapshots(&[snapshot.into()]);
    let located = directories::within(client, fs, path, Preference::Mount, past)?;
    scope_of(client, fs, snapshot, located).or_else(|why| {
        let linked = inner_paths::through_link(dirs, path);
        match linked.filter(|_| !directories::names_filesystem(path)) {
            Some(linked) => scope_of(client, fs, snapshot, linked),
            None => Err(why),
        }
    })
}

/// The live path for a path inside the file system, and its scope.
fn scope_of(client: &Client, fs: &str, snapshot: &str, path: Inner) -> Outcome<(Inner, Scope)> {
    let path = inner_paths::live(path, snapshot);
    let order = Order::Locate {
        fs: fs.into(),
        snapshot: snapshot.into(),
        path: path.clone(),
    };
    let located = ask(client, order).map_err(|mut why| {
        // The directory may have had another name then, so only the user can choose.
        if let Some(live) = inner_paths::likely_live(&path) {
            let live = show_path(&live.0);
            why.message += &format!(
                "; for a file in the .snapshots of a directory, name its own path, such as \
                 {fs}:{live}"
            );
        }
        why
    })?;
    let scope = expect_answer!(located, Answer::Transfer(TransferReport::Scope(scope)) => scope);
    Ok((path, scope))
}

fn result_as_json(path: &str, snapshot: &str, report: &RestoreReport) -> serde_json::Value {
    serde_json::json!({
        "schema_version": SCHEMA_VERSION,
        "path": path,
        "snapshot": snapshot,
        "saved": report.saved,
        "failed": report.failed,
        "failures": report.failures,
        "above_limits": report.above_limits,
        "old_change_times": report.old_change_times,
    })
}

/// The directories of a snapshot that covers only some.
fn covered(place: &DaemonChoice, fs: &str, snapshot: &str) -> Outcome<Vec<String>> {
    let all = super::snapshot::list(place, fs.into(), false)?.snapshots;
    let found = all.into_iter().find(|own| own.name == snapshot);
    Ok(found.map(|own| own.paths).unwrap_or_default())
}

/// Names the directories within `dir` that a schedule has left out of these snapshots. The output
/// would otherwise look as if they were unchanged, or restored too.
fn warn_of_left_out(place: &DaemonChoice, fs: &str, names: &[String], dir: &[u8]) -> Outcome<()> {
    let all = super::snapshot::list(place, fs.into(), false)?.snapshots;
    for (at, snapshot) in all.iter().enumerate() {
        if !names.contains(&snapshot.name) {
            continue;
        }
        for path in &snapshot.left_out {
            if !is_within(path.as_bytes(), dir) {
                continue;
            }
            let advice = match all[..at].iter().rfind(|own| own.paths.contains(path)) {
                Some(last) => format!("the earlier snapshot {} has it", last.name),
                None => format!("see 'pulsar snapshot list {fs}'"),
            };
            let name = &snapshot.name;
            tell!("warning: {name} lacks {path}, so this command leaves it out; {advice}");
        }
    }
    Ok(())
}

/// Warns if a revert may have changed the snapshot that is about to replace the present.
fn warn_if_reverted(place: &DaemonChoice, fs: &str, snapshot: &str) -> Outcome<()> {
    let all = super::snapshot::list(place, fs.into(), false)?.snapshots;
    if all
        .iter()
        .any(|own| own.name == snapshot && own.has_reverted)
    {
        tell!(
            "warning: {fs} has reverted since {snapshot} was taken; if a copy was stale at that \
             time, the snapshot can mix older and newer contents"
        );
    }
    Ok(())
}

/// Warns if the present of a scoped snapshot's directory has needed a whole snapshot. The same
/// command with that snapshot would not just undo the restore, but return all files.
fn warn_if_saved_whole(place: &DaemonChoice, fs: &str, snapshot: &str, saved: &str, path: &str) {
    let is_whole = |name| covered(place, fs, name).map(|paths| paths.is_empty());
    // The restore has succeeded, so the lack of a warning must not fail it.
    if matches!(is_whole(snapshot), Ok(false)) && matches!(is_whole(saved), Ok(true)) {
        tell!(
            "warning: {saved} covers all of {fs}, because {path} could not have a snapshot of its \
             own; see 'pulsar quota list'. To undo the restore, name that path too"
        );
    }
}

/// The paths that a restore changes, each with its part of the file system. Without `path`, they
/// are all that the snapshot covers.
fn targets(
    place: &DaemonChoice,
    fs: &str,
    snapshot: &str,
    path: Option<PathBuf>,
    mounts: &[Mounted],
) -> Outcome<Vec<(Inner, Site)>> {
    let client = place.client()?;
    let mut found = Vec::new();
    if let Some(path) = path {
        let dirs = Vec::from_iter(mounts.iter().map(|mount| mount.dir.as_path()));
        found.push(locate(&client, fs, snapshot, &dirs, &path)?);
    } else {
        let mut paths = covered(place, fs, snapshot)?;
        warn_of_left_out(place, fs, &[snapshot.into()], b"/")?;
        if paths.is_empty() {
            paths.push("/".into());
        }
        // These paths begin at the root of the file system, even if a mount has the same one.
        for path in paths {
            let path = inner_path(Path::new(&path))?;
            found.push(scope_of(&client, fs, snapshot, path)?);
        }
    }

    let mut targets = Vec::new();
    for (located, scope) in found {
        let client = place.client()?;
        let fs = fs.into();
        targets.push((located, Site { client, fs, scope }));
    }
    Ok(targets)
}

pub(super) fn restore(place: &DaemonChoice, args: RestoreArgs) -> Outcome<u8> {
    let ignores_tenants = args.force;
    restore_beside(place, args, ignores_tenants)
}

fn restore_beside(place: &DaemonChoice, args: RestoreArgs, ignores_tenants: bool) -> Outcome<u8> {
    let RestoreArgs {
        fs,
        snapshot,
        path,
        dry_run,
        no_save,
        yes,
        force,
        allow_old_times,
        json: as_json,
        ..
    } = args;
    let (fs, snapshot, path) = snapshot_names::with_path(&fs, snapshot, path)?;
    let mut mounts = mounts_of(&place.client()?)?;
    mounts.retain(|mount| mount.name() == fs);
    let targets = targets(place, &fs, &snapshot, path, &mounts)?;
    warn_if_reverted(place, &fs, &snapshot)?;
    if dry_run {
        let mut lines = Vec::new();
        for (_, site) in &targets {
            lines.extend(site.diff((None, Some(snapshot.clone())))?);
        }
        return print(&lines, as_json);
    }

    let _hold = SourceHold::take(place, &fs, &snapshot, force)?;

    // Nothing changes before the administrator has accepted all of it.
    let manner = Manner::of(no_save, force, allow_old_times);
    for (located, site) in &targets {
        site.refuse_part_of_replica()?;
        super::volume::require_no_tenant(place, &fs, &show_path(&located.0), ignores_tenants)?;
        site.require_no_service(located, manner)?;
        if !yes {
            site.confirm(located, &snapshot, manner)?;
        } else if targets.len() > 1 && !force {
            // A program in the last directory must not stop the command after the first one.
            site.order_restore(&snapshot, manner, Step::Plan)?;
        }
    }

    let mut results = Vec::new();
    let mut has_failures = false;
    let others = targets.iter().skip(1);
    let mut later_paths = Vec::from_iter(others.map(|(located, _)| show_path(&located.0)));
    for (located, site) in &targets {
        let path = show_path(&located.0);
        let inner = Path::new(OsStr::from_bytes(&located.0));
        let _announcement = super::volume::announce_restore(place, &fs, inner);
        // A tenant or a service may have come since the first look.
        super::volume::require_no_tenant(place, &fs, &path, ignores_tenants)?;
        site.require_no_service(located, manner)?;
        clear_the_way(place, site, &path, &snapshot, manner, &mounts)?;

        let later_paths = std::mem::take(&mut later_paths);
        let report = site.order_restore(&snapshot, manner, Step::Change { later_paths })?;
        has_failures |= report.failed > 0;
        // Programs can take the space for the change times after the plan.
        has_failures |= report.old_change_times > 0 && !allow_old_times;
        if let Some(saved) = &report.saved {
            warn_if_saved_whole(place, &fs, &snapshot, saved, &path);
        }
        if as_json {
            results.push(result_as_json(&path, &snapshot, &report));
        } else {
            print_result(&format!("{path} of {fs}"), &snapshot, &report);
        }
    }

    match &results[..] {
        [] => {}
        [only] => json(only)?,
        _ => json(&serde_json::json!({"schema_version": SCHEMA_VERSION, "restores": results}))?,
    }
    Ok(has_failures.into())
}

/// Ends the work that would disturb the restore of a path: a replication into it, a partial stream,
/// and the removals of volumes.
fn clear_the_way(
    place: &DaemonChoice,
    site: &Site,
    path: &str,
    snapshot: &str,
    manner: Manner,
    mounts: &[Mounted],
) -> Outcome<()> {
    let mount = mounts.iter().find(|mount| !mount.has("ro"));
    let dir = mount.map(|mount| mount.dir.join(OsStr::from_bytes(&site.scope.dir.0)));
    if super::role::is_replica(&site.client, &site.fs)? {
        // A restore that is refused must not end the replication.
        site.order_restore(snapshot, manner, Step::Plan)?;
        if let Some(text) = super::role::promote_as_it_is(&site.client, &site.fs)? {
            tell!("{text}");
        }
        if let Some(dir) = &dir {
            super::role::until_unlocked(dir)?;
        }
    }

    if site.scope.only.is_none()
        && let Some(dir) = &dir
    {
        super::receive::forget_partial(place, dir)?;
    }
    if site.is_root() || path == "/volumes" {
        finish_removals(place, &site.fs);
    }
    Ok(())
}
