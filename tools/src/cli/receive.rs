//! `pulsar receive`: applies a stream to a directory. Only a directory on Pulsar needs a daemon, which takes its snapshots.

use super::Place;
use super::restore::{Site, warn_of};
use crate::show::json;
use clap::Args;
use cluster::config::HAS_GAPS;
use fs::ops::LOST_AND_FOUND;
use fs::transfer::receive::{ReceiveError, Target, TargetState};
use fs::transfer::record::{Decoder, Subject};
use nix::poll::{PollFd, PollFlags, poll};
use node::failure::{Context, EXIT_USAGE, Failure, Outcome, bail};
use node::report::names::show_name;
use node::report::size::human;
use node::report::status::SCHEMA_VERSION;
use node::report::transfer::{DifferenceLine, PartialStream, SnapshotId, TargetReport};
use std::cell::Cell;
use std::io::{self, BufReader, IsTerminal, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

/// The number of foreign changes that a refusal names.
const CHANGES_SHOWN: usize = 3;
/// How long a replication's stream may pause. sshd notices a dead source only after hours, and the receiver locks the target.
const SILENCE_MAX_MS: u16 = 60_000;

/// An input that fails after some milliseconds of silence.
struct Impatient<'a, F>(F, &'a Cell<Option<u16>>);

impl<F: AsFd> Read for Impatient<'_, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if poll(&mut [PollFd::new(self.0.as_fd(), PollFlags::POLLIN)], self.1.get())? == 0 {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "the source has fallen silent"));
        }
        Ok(rustix::io::read(&self.0, buffer)?)
    }
}

#[derive(Clone, Debug, Args)]
pub(super) struct ReceiveArgs {
    /// The directory, on any file system. The first stream needs an empty or a new one
    pub(super) dir: PathBuf,
    /// Only print what the directory has received
    #[arg(long)]
    state: bool,
    /// Undo the changes that others have made in a directory on Pulsar. A snapshot keeps them. Skip the files that the directory refuses
    #[arg(long, conflicts_with = "state")]
    pub(super) force: bool,
    /// Only drop the stream that has arrived in part
    #[arg(long, conflicts_with_all = ["state", "force"])]
    drop: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    pub(super) login: super::login::Login,
}

fn report(place: &Place, dir: &Path) -> Outcome<TargetReport> {
    let TargetState { current, running, has_gaps, .. } = TargetState::of(dir).context(|| dir.display().to_string())?;
    let partial = running.map(|(Subject { from, to, .. }, position)| PartialStream {
        from: from.as_ref().map(SnapshotId::from),
        to: (&to).into(),
        position,
        version: Some(1),
        is_staged: false,
        is_full: false,
    });
    let site = if dir.exists() { Site::of(place, dir)? } else { None };
    let snapshots = site.map(|site| site.bases()).transpose()?.unwrap_or_default();
    let current = current.as_ref().map(SnapshotId::from);
    Ok(TargetReport {
        schema_version: SCHEMA_VERSION,
        current,
        partial,
        snapshots,
        has_gaps,
        versions: vec![1],
        ..TargetReport::default()
    })
}

fn print_state(dir: &Path, TargetReport { current, partial, .. }: &TargetReport) {
    let name = |id: &SnapshotId| show_name(id.name.as_bytes());
    match (partial, current) {
        (Some(PartialStream { from, to, position, .. }), _) => {
            let from = from.as_ref().map(|from| format!(" --from {}", name(from))).unwrap_or_default();
            say!("{} has a part of {1}; continue with 'pulsar send FS@{1}{from} --resume {position}'", dir.display(), name(to));
        }
        (None, Some(current)) => say!("{} has {}", dir.display(), name(current)),
        (None, None) => say!("{} has received nothing", dir.display()),
    }
}

/// Drops the collector's changes. After a crash it moves files to `lost+found`, and that must not stop a replication.
fn foreign(mut changes: Vec<DifferenceLine>) -> Vec<DifferenceLine> {
    let is_rescued = |path: &String| path.split('/').nth(1).is_some_and(|top| top.as_bytes() == LOST_AND_FOUND);
    if changes.extract_if(.., |line| is_rescued(&line.path) && line.to.iter().all(is_rescued)).count() > 0 {
        changes.retain(|line| line.path != "/");
    }
    changes
}

/// Refuses the first stream of a replication into its own file system. Each run would copy the copy again.
fn refuse_own_source(site: &Site, target: &Target<'_>, subject: &Subject) -> Outcome<()> {
    let (is_first, sent) = (subject.is_replica && subject.from.is_none(), SnapshotId::from(&subject.to));
    if is_first && !target.continues(subject) && site.bases()?.iter().any(|own| own.uuid == sent.uuid) {
        bail!("it lies in the file system that the replication copies; choose a directory outside");
    }
    Ok(())
}

/// Makes sure that a directory on Pulsar equals the snapshot from which a stream starts.
fn prepare(site: &Site, target: &mut Target<'_>, subject: &Subject, force: bool) -> Outcome<()> {
    refuse_own_source(site, target, subject)?;
    let is_partial = target.state.running.is_some();
    let Some(from) = subject.from.as_ref().filter(|_| !target.continues(subject) && (force || !is_partial)) else {
        return Ok(());
    };
    let (wanted, is_current) = (SnapshotId::from(from), target.state.current.as_ref().is_some_and(|own| own.uuid == from.uuid));
    let Some(SnapshotId { name, .. }) = site.bases()?.into_iter().find(|base| base.uuid == wanted.uuid) else {
        if is_current && !force {
            let name = show_name(from.name.as_bytes());
            bail!("its snapshot {name} is deleted or has reverted, so it cannot check for changes; --force skips the check");
        }
        return Ok(());
    };
    let changes = foreign(site.diff((Some(name.clone()), None))?);
    if !changes.is_empty() && !force {
        let some = Vec::from_iter(changes.iter().take(CHANGES_SHOWN).map(ToString::to_string)).join(", ");
        let count = changes.len();
        bail!(
            "it has {count} changes since {name} ({some}); after a fail-over, replicate the other way. \
             Otherwise --force undoes them, and keeps them in a snapshot"
        );
    }
    if !changes.is_empty() {
        let saved = site.restore(target, &name)?;
        eprintln!("the snapshot {saved} keeps the {} changes that were undone", changes.len());
    }
    if force || !is_current {
        target.finish(from, &subject.dir).map_err(|error| Failure::new(error.to_string()))?;
    }
    Ok(())
}

/// Returns the name of the snapshot, and the size of the stream.
fn receive(place: &Place, args @ ReceiveArgs { dir, force, .. }: &ReceiveArgs) -> Outcome<(String, u64)> {
    let plain = |error: &dyn std::fmt::Display| Failure::new(error.to_string());
    let patience = Cell::new(None);
    let input = BufReader::with_capacity(256 << 10, Impatient(std::io::stdin(), &patience));
    let (mut stream, subject, skipped) = Decoder::open(input).map_err(|error| plain(&error))?;
    patience.set(subject.is_replica.then_some(SILENCE_MAX_MS));
    if subject.from.is_none() && !dir.exists() {
        std::fs::create_dir(dir).context(|| "cannot create it".into())?;
    }
    super::role::admit(place, args, Some(&subject))?;
    let site = Site::of(place, dir)?;
    let sync = |root: &OwnedFd| site.as_ref().map_or_else(|| Ok(rustix::fs::syncfs(root)?), |site| site.sync(root));
    let mut target = Target::open(dir, &sync).map_err(|error| plain(&error))?;
    target.may_skip = *force;
    site.iter().try_for_each(|site| prepare(site, &mut target, &subject, *force))?;
    let omissions = target.receive(&mut stream, &subject, skipped).map_err(|error| match &target.state.running {
        Some((_, position)) if error.is_of_stream() => Failure::new(format!("{error}; send it again with --resume {position}")),
        _ if matches!(error, ReceiveError::File(..)) => {
            Failure::new(format!("{error}; --force skips such files, and deletes what it cannot move in the copy"))
        }
        _ => plain(&error),
    })?;
    let name = site.as_ref().map_or_else(|| Ok(show_name(subject.to.name.as_bytes())), |site| site.keep(&subject))?;
    target.finish(&subject.to, &subject.dir).map_err(|error| plain(&error))?;
    warn_of(omissions);
    Ok((name, stream.bytes))
}

/// Brings a directory to its last whole state, without a link: it finishes a stream that has arrived, or drops a partial one.
/// The report has `partial` or `is_torn` if no such state is left.
pub(super) fn settle(place: &Place, dir: &Path) -> Outcome<TargetReport> {
    let before = report(place, dir)?;
    if let (Some(site), Some(current), Some(_)) = (Site::of(place, dir)?, &before.current, &before.partial)
        && let Some(base) = before.snapshots.iter().find(|base| base.uuid == current.uuid)
    {
        let sync = |root: &OwnedFd| site.sync(root);
        site.restore(&mut Target::open(dir, &sync).map_err(|error| Failure::new(error.to_string()))?, &base.name)?;
    }
    report(place, dir)
}

pub(super) fn run(place: &Place, args: &ReceiveArgs) -> Outcome<u8> {
    let dir = &args.dir;
    if args.drop {
        super::role::admit(place, args, None)?;
        settle(place, dir)?;
    } else if !args.state {
        if std::io::stdin().is_terminal() {
            return Err(Failure::new("the input must be a stream of 'pulsar send'; --state needs none").code(EXIT_USAGE));
        }
        let (name, bytes) = receive(place, args).context(|| format!("cannot receive into {}", dir.display()))?;
        if !args.json {
            say!("{} has {name}, after a stream of {}", dir.display(), human(bytes));
        }
    }
    if args.json {
        return json(&TargetReport { place: Some(super::role::describe(place, args)?), ..report(place, dir)? }).map(|()| 0);
    }
    if args.state || args.drop {
        print_state(dir, &report(place, dir)?);
    }
    if TargetState::of(dir).is_ok_and(|state| state.has_gaps) {
        eprintln!("warning: {HAS_GAPS}");
    }
    Ok(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use node::report::transfer::Change;

    #[test]
    fn a_silent_source_ends_the_input() {
        let ((reader, mut writer), patience, mut all) = (io::pipe().unwrap(), Cell::new(Some(1)), Vec::new());
        io::Write::write_all(&mut writer, b"begin").unwrap();
        let error = Impatient(reader, &patience).read_to_end(&mut all).unwrap_err();
        assert_eq!((error.kind(), &all[..]), (io::ErrorKind::TimedOut, &b"begin"[..]));
    }

    #[test]
    fn rescued_files_are_no_foreign_changes() {
        let count = |paths: &[&str]| {
            foreign(
                paths.iter().map(|path| DifferenceLine { change: Change::Modified, path: (*path).into(), to: None }).collect(),
            )
            .len()
        };
        assert_eq!(count(&["/", "/lost+found", "/lost+found/state.json"]), 0);
        assert_eq!(count(&["/lost+found/a", "/d/lost+found", "/lost+founder"]), 2);
        assert_eq!(count(&["/"]), 1);
    }
}
