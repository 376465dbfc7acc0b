//! `pulsar receive`: applies a stream to a directory. Only a directory on Pulsar needs a daemon,
//! which takes its snapshots.

use super::consent::Consent;
use super::restore::{Present, Site, warn_of};
use super::{DaemonChoice, preview};
use crate::show::json;
use clap::{Args, ValueEnum};
use cluster::config::TargetPlace;
use cluster::ids::hex;
use daemon::control::transfer::RoleOrder;
use daemon::transfer::{without_damaged, without_rescued};
use failure::{Cause, Context, EXIT_USAGE, Failure, Outcome, bail};
use fs::transfer::OWN_DIRECTORY;
use fs::transfer::receive::{ReceiveError, Target, TargetState};
use fs::transfer::record::{Beginning, Decoder, Record, Subject, VERSIONS, Version};
use fs::transfer::step::{Note, Purpose, StreamStep, Wants};
use nix::poll::{PollFd, PollFlags, poll};
use reports::names::show_name;
use reports::replicas::NOT_MOUNTED;
use reports::size::human;
use reports::status::SCHEMA_VERSION;
use reports::transfer::{
    FlawedFile, Flaws, PartialStream, SnapshotId, TargetFailure, TargetReport,
};
use std::cell::Cell;
use std::io::{self, BufReader, IsTerminal, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;

/// The number of foreign changes that a refusal names.
const CHANGES_SHOWN: usize = 3;
/// The number of skipped and of differing files that a report names.
const FILES_SHOWN: usize = 10;
/// After a stream that has taken longer, the receiver looks for foreign changes again.
const CHECK_AGAIN_AFTER: Duration = Duration::from_secs(5);
/// How long a replication's stream may pause. sshd notices a dead source only after hours, and the
/// receiver locks the target.
const SILENCE_MAX_MS: u16 = 60_000;

/// An input that fails after some milliseconds of silence.
struct Impatient<'a, F>(F, &'a Cell<Option<u16>>);

impl<F: AsFd> Read for Impatient<'_, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if poll(
            &mut [PollFd::new(self.0.as_fd(), PollFlags::POLLIN)],
            self.1.get(),
        )? == 0
        {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "the source has fallen silent",
            ));
        }
        Ok(rustix::io::read(&self.0, buffer)?)
    }
}

/// Where the source has found the directory in a file system of Pulsar.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Expected {
    Inner,
    Root,
}

#[derive(Clone, Debug, Args)]
pub(super) struct ReceiveArgs {
    /// The directory: a path on any file system, or FS:/PATH. The first stream needs an empty or a
    /// new one
    pub(super) dir: PathBuf,
    /// Only print what the directory has received. A stream that has arrived gets its last step
    /// first
    #[arg(long)]
    state: bool,
    /// Undo the changes that others have made in a directory on Pulsar. A snapshot keeps them. Skip
    /// the files that the directory refuses. Replace a stream that has arrived in part
    #[arg(long, conflicts_with = "state")]
    pub(super) force: bool,
    /// Change the files while the stream arrives. That needs no space to stage, but a break leaves
    /// the copy between two snapshots
    #[arg(long, conflicts_with_all = ["state", "drop", "lacks"])]
    in_place: bool,
    /// Only print, as JSON, what the directory asks of the next stream of its replication
    #[arg(long, conflicts_with_all = ["state", "drop", "force"])]
    lacks: bool,
    /// Only drop the stream that has arrived in part
    #[arg(long, conflicts_with_all = ["state", "force"])]
    drop: bool,
    /// Only remove .pulsar-receive/aside, with the files that streams have moved there. This works
    /// in a replica too
    #[arg(long, conflicts_with_all = ["state", "force", "drop", "lacks", "in_place", "json"])]
    pub(super) empty_aside: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Let a replica expect a stream at this interval
    #[arg(long, hide = true, value_name = "SECONDS")]
    every_s: Option<u64>,
    /// Refuse the stream unless the directory still lies on Pulsar
    #[arg(long, hide = true, value_name = "PLACE")]
    expect: Option<Expected>,
    /// Only print, as JSON, what a forced stream would overwrite
    #[arg(long, hide = true, conflicts_with_all = ["state", "drop", "force", "lacks", "empty_aside"])]
    preview: bool,
    /// The identity of the snapshot from which that stream would start
    #[arg(long, hide = true, requires = "preview", value_name = "UUID")]
    since: Option<String>,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    pub(super) login: super::login::Login,
}

fn state_of(dir: &Path) -> Outcome<TargetState> {
    TargetState::of(dir).context(|| dir.display().to_string())
}

fn flaws(state: &TargetState) -> Flaws {
    let shown = |note: &Note| FlawedFile {
        path: show_name(note.path.as_bytes()),
        reason: show_name(note.reason.as_bytes()),
    };
    let lacks = |is_skipped| {
        state
            .tally
            .lacks
            .values()
            .filter(move |lack| lack.is_skipped == is_skipped)
    };
    let notes = |is_skipped| lacks(is_skipped).filter_map(|lack| lack.note.as_ref());
    let (verified, found) = &state.differences;
    let differing = if *verified > 0 {
        Vec::from_iter(found)
    } else {
        notes(false).take(FILES_SHOWN).collect()
    };

    Flaws {
        skipped: lacks(true).count() as u64,
        first_skipped: notes(true).take(FILES_SHOWN).map(shown).collect(),
        unreadable: state.unreadable(),
        refused_owners: state.tally.refused.owners,
        refused_attributes: state.tally.refused.attributes,
        differences: state.pending().max(*verified),
        first_differences: differing.into_iter().map(shown).collect(),
        moved_aside: state.tally.moved_aside,
    }
}

/// Says how a copy falls short of its snapshot.
pub(super) fn flaw_lines(flaws: &Flaws) -> Vec<String> {
    let counts = [
        (
            flaws
                .skipped
                .saturating_sub(flaws.first_skipped.len() as u64),
            "further files are skipped",
        ),
        (
            flaws
                .differences
                .saturating_sub(flaws.first_differences.len() as u64),
            "further files differ",
        ),
        (
            flaws.refused_owners,
            "files lack their owner, group or set-id bits; only root can set those",
        ),
        (
            flaws.refused_attributes,
            "files lack access lists, extended attributes or flags that the target refuses",
        ),
    ];

    let files = flaws
        .first_skipped
        .iter()
        .map(|file| format!("skipped {file}"));
    let files = files.chain(flaws.first_differences.iter().map(ToString::to_string));
    files
        .chain(
            counts
                .iter()
                .filter(|(count, _)| *count > 0)
                .map(|(count, text)| format!("{count} {text}")),
        )
        .collect()
}

fn report(place: &DaemonChoice, dir: &Path) -> Outcome<TargetReport> {
    let state = state_of(dir)?;
    let partial = state.partial().map(|partial| PartialStream {
        from: partial.subject.from.as_ref().map(SnapshotId::from),
        to: (&partial.subject.to).into(),
        position: partial.position,
        version: Some(partial.version),
        is_staged: !state.is_in_place(),
        is_full: partial.is_full,
    });

    let site = if dir.exists() {
        Site::of(place, dir)?
    } else {
        None
    };
    let flaws = flaws(&state);
    Ok(TargetReport {
        schema_version: SCHEMA_VERSION,
        current: state.current.as_ref().map(SnapshotId::from),
        partial,
        snapshots: site
            .map(|site| site.bases())
            .transpose()?
            .unwrap_or_default(),
        has_gaps: state.has_gaps || flaws.skipped > 0,
        versions: VERSIONS.into(),
        flaws,
        pending: state.pending(),
        is_torn: state.is_torn,
        compared: state.compared.as_ref().map(SnapshotId::from),
        exclude: state.exclude,
        place: None,
        knows_previews: true,
        source: (state.numbered_by != [0; 16]).then(|| hex(&state.numbered_by)),
        as_of: state.current.as_ref().map(|current| current.taken),
        keeps_when_torn: true,
    })
}

fn print_state(dir: &Path, state: &TargetState) {
    let dir = dir.display();
    let name = |text: &str| show_name(text.as_bytes());
    match (state.partial(), &state.current) {
        (Some(partial), current) => {
            let whole = current
                .as_ref()
                .filter(|_| !state.is_in_place() && !state.is_torn);
            let whole = whole
                .map(|current| format!(" beside the whole {}", name(&current.name)))
                .unwrap_or_default();
            // Window rc.4: its `send` writes version 1 by default, and no later one can.
            let sender = if partial.version == 1 {
                " of 1.0.0-rc.4, or drop it with 'pulsar receive --drop'"
            } else {
                ""
            };
            say!(
                "{dir} has a part of {}{whole}; continue with '{}'{sender}",
                name(&partial.subject.to.name),
                name(&partial.command())
            );
        }
        _ if state.is_torn => {
            say!("{dir} lies between two snapshots; 'pulsar replicate verify --repair' fixes it")
        }
        (None, Some(current)) => say!("{dir} has {}", name(&current.name)),
        (None, None) => say!("{dir} has received nothing"),
    }
}

/// The failure with these words, and with the cause of the error.
fn failure_of(error: &ReceiveError, message: String) -> Failure {
    Failure {
        cause: error.is_lack_of_space().then_some(Cause::TargetFull),
        ..Failure::new(message)
    }
}

// Window rc.4: its sources search these messages for "No space left", "quota exceeded", "The copy
// is unchanged" and "; --force".
fn explain(error: ReceiveError) -> Failure {
    match error {
        ReceiveError::NoSpace {
            needed,
            free,
            may_fit_in_place,
        } => {
            let remedy = if may_fit_in_place {
                "Delete snapshots there, add space, or use --in-place, which changes the copy \
                 while the stream arrives"
            } else {
                "Delete snapshots there, or add space; --in-place would not fit either"
            };
            let needed = human(needed);
            let free = human(free);
            let message = format!(
                "it needs at least {needed} to stage the stream, and has {free}: No space left on \
                 device. The copy is unchanged"
            );
            failure_of(&error, message).with_remedy(format!(". {remedy}"))
        }
        ReceiveError::File(..) => failure_of(&error, error.to_string())
            .with_remedy("; --force skips such files, and deletes what it cannot move in the copy"),
        _ => failure_of(&error, error.to_string()),
    }
}

/// Refuses the first stream of a replication into its own file system. Each run would copy the copy
/// again.
fn refuse_own_source(site: &Site, target: &Target<'_>, subject: &Subject) -> Outcome<()> {
    let is_first = subject.is_replica && subject.from.is_none();
    let sent = SnapshotId::from(&subject.to);
    let has_come = target.continues(subject)
        || target
            .state
            .current
            .as_ref()
            .is_some_and(|snapshot| snapshot.uuid == subject.to.uuid);
    if is_first && !has_come && site.bases()?.iter().any(|base| base.uuid == sent.uuid) {
        bail!("it lies in the file system that the replication copies; choose a directory outside");
    }
    Ok(())
}

/// Makes sure that a directory on Pulsar equals the snapshot from which a stream starts.
fn prepare(site: &Site, target: &mut Target<'_>, subject: &Subject, force: bool) -> Outcome<()> {
    refuse_own_source(site, target, subject)?;
    let is_in_place = target.state.is_in_place();
    let Some(from) = subject
        .from
        .as_ref()
        .filter(|_| !is_in_place || force && !target.continues(subject))
    else {
        return Ok(());
    };

    let wanted = SnapshotId::from(from);
    let is_base = target
        .state
        .base()
        .is_some_and(|base| base.uuid == from.uuid);
    let Some(SnapshotId { name, .. }) = site
        .bases()?
        .into_iter()
        .find(|base| base.uuid == wanted.uuid)
    else {
        if is_base && !force && target.state.compared.is_none() {
            let name = show_name(from.name.as_bytes());
            bail!(
                "its snapshot {name} is deleted or has reverted, so it cannot check for changes; \
                 if programs have worked there, copy their files first. --force skips the check, \
                 and moves them to {OWN_DIRECTORY}/aside"
            );
        }
        return Ok(());
    };

    let (changes, mut is_damaged) = without_damaged(site.diff((Some(name.clone()), None))?);
    let mut changes = without_rescued(changes);
    let is_of_stream =
        || Outcome::Ok(is_base && super::role::only_streams_wrote(&site.client, &site.fs)?);

    // No program can write in a replica. Between two streams, only a repair changes its files.
    let is_between_streams = !is_in_place && !target.state.is_torn;
    if !changes.is_empty() && is_between_streams && !force && is_of_stream()? {
        changes.clear();
        is_damaged = true;
    }

    if !changes.is_empty() && !force {
        let some =
            Vec::from_iter(changes.iter().take(CHANGES_SHOWN).map(ToString::to_string)).join(", ");
        let count = changes.len();
        bail!(
            "it has {count} changes since {name} ({some}); if that site is in production, \
             replicate the other way. After a drill or a broken reversal, --force undoes them, and \
             keeps them in a snapshot"
        );
    }

    if !changes.is_empty() {
        let present = if is_of_stream()? {
            Present::Expires
        } else {
            Present::Stays
        };
        let restored = site.restore(&name, present)?;
        is_damaged |= restored.damaged > 0;
        let saved = restored.saved.unwrap_or_default();
        match changes.len() {
            1 => tell!("the snapshot {saved} keeps the change that was undone"),
            count => tell!("the snapshot {saved} keeps the {count} changes that were undone"),
        }
    }

    if !changes.is_empty() || !is_base || is_in_place || target.state.is_torn {
        target.finish(from, &subject.dir).map_err(explain)?;
    }
    if is_damaged {
        doubt(target)?;
    }
    Ok(())
}

/// Asks for a comparison of a copy on which damage or a repair has left its traces.
fn doubt(target: &mut Target<'_>) -> Outcome<()> {
    tell!("warning: the copy was damaged or repaired, so its replication compares all its files");
    target.doubt_contents().map_err(explain)
}

/// Locks a directory for some work.
fn with_target<T>(
    place: &DaemonChoice,
    dir: &Path,
    work: impl FnOnce(Option<&Site>, &mut Target<'_>) -> Outcome<T>,
) -> Outcome<T> {
    let site = Site::of(place, dir)?;
    let known_revert = site.as_ref().map(Site::last_revert).transpose()?;
    let has_reverted = || -> Outcome<bool> {
        Ok(site.as_ref().map(Site::last_revert).transpose()? > known_revert)
    };
    let sync = |root: &OwnedFd| {
        let Some(site) = &site else {
            return Ok(rustix::fs::syncfs(root)?);
        };
        let synced = site.sync(root);

        // A revert undoes durable changes too, so the receiver must not store its position.
        if has_reverted().map_err(std::io::Error::other)? {
            return Err(std::io::Error::other(sld::DiskError::Reverted));
        }
        synced
    };

    let mut target = Target::open(dir, &sync).map_err(explain)?;
    if site.is_some() {
        target.expect_snapshots();
    } else {
        target.use_marker();
    }

    // A stream that continues keeps the value of its beginning, which `complete` compares.
    if let Some(known) = known_revert
        && target.state.partial().is_none()
    {
        target.state.known_revert = known.0;
    }

    // A revert breaks the open files, whose errors do not name it.
    let result = work(site.as_ref(), &mut target);
    if result.is_err() && matches!(has_reverted(), Ok(true)) {
        bail!("{}", sld::DiskError::Reverted);
    }
    result
}

/// Runs the last step of a stream that has arrived, and returns the name of its snapshot.
fn complete(site: Option<&Site>, target: &mut Target<'_>) -> Outcome<Option<String>> {
    let Some((subject, omissions)) = target.last_step().map_err(explain)? else {
        return Ok(None);
    };

    // A revert can undo the stream's data, and spare the record of its arrival. The snapshot below
    // comes later, so nothing else would show that.
    if let Some(last) = site.map(Site::last_revert).transpose()?
        && last.0 > target.state.known_revert
    {
        target.state.known_revert = last.0;
        doubt(target)?;
    }

    let name = site.map_or_else(
        || Ok(show_name(subject.to.name.as_bytes())),
        |site| site.keep(&subject),
    )?;
    let before = target.state.tally.moved_aside;
    target.finish(&subject.to, &subject.dir).map_err(explain)?;
    warn_of(omissions);

    if let count @ 1.. = target.state.tally.moved_aside.saturating_sub(before) {
        tell!(
            "warning: {count} files of the copy differed from the source's, and have moved to \
             .pulsar-receive/aside"
        );
    }
    Ok(Some(name))
}

/// Reads the rest of a stream that the target has already.
fn drain(stream: &mut Decoder<impl Read>, version: u32) -> Result<(), ReceiveError> {
    while !if version == 1 {
        stream.record()? == Record::End
    } else {
        stream.step()? == StreamStep::End
    } {}
    Ok(())
}

/// Takes a stream to its end, and returns the name of its snapshot.
fn take(
    site: Option<&Site>,
    target: &mut Target<'_>,
    stream: &mut Decoder<impl Read>,
    beginning: &Beginning,
) -> Outcome<String> {
    let subject = &beginning.header.subject;
    let force = target.may_skip;
    let name = show_name(subject.to.name.as_bytes());
    let compares = matches!(beginning.header.purpose, Purpose::Compare(_));
    let completed = match complete(site, target) {
        Err(_) if force && !target.continues(subject) => None,
        completed => completed?,
    };
    let has_it = target.state.partial().is_none()
        && target
            .state
            .current
            .as_ref()
            .is_some_and(|current| current.uuid == subject.to.uuid);

    if has_it && !compares && (completed.is_some() || beginning.skipped > 0) {
        return drain(stream, beginning.version)
            .map(|()| completed.unwrap_or(name))
            .map_err(explain);
    }

    if let Some(site) = site {
        prepare(site, target, subject, force)?;
    }

    let checked = Instant::now();
    let omissions =
        target
            .take(stream, beginning)
            .map_err(|error| match target.state.partial() {
                Some(_) if error.is_of_stream() && !compares && subject.is_replica => {
                    Failure::new(format!("{error}; the next run continues it"))
                }
                Some(partial) if error.is_of_stream() && !compares => Failure::new(format!(
                    "{error}; send it again with --resume {}",
                    partial.position
                )),
                Some(partial) if partial.is_full => failure_of(&error, error.to_string())
                    .with_remedy("; free some space there, or let --force begin anew"),
                _ => explain(error),
            })?;
    warn_of(omissions);
    if compares {
        return Ok(name);
    }

    // After a fail-over, programs may have begun to write meanwhile.
    if checked.elapsed() > CHECK_AGAIN_AFTER
        && !force
        && let Some(site) = site
    {
        prepare(site, target, subject, false)?;
    }
    target.commit().map_err(explain)?;
    Ok(complete(site, target)?.unwrap_or(name))
}

/// Says what the return of a directory to one of its snapshots would undo.
fn preview_return(place: &DaemonChoice, dir: &Path, to: &Version) -> Outcome<Vec<String>> {
    let Some(site) = Site::of(place, dir)? else {
        return Ok(Vec::new());
    };
    let mut lines = match site.bases()?.iter().find(|base| base.uuid == hex(&to.uuid)) {
        Some(base) => preview::of_rollback(&site, &base.name)?,
        None => Vec::new(),
    };
    if !lines.is_empty() {
        lines.extend(super::volume::warning_of_tenants(
            place,
            &site.fs,
            &site.dir(),
        ));
    }
    Ok(lines)
}

/// Says what a stream with `--force` would overwrite.
fn preview_force(place: &DaemonChoice, dir: &Path, subject: &Subject) -> Outcome<Vec<String>> {
    let state = state_of(dir)?;
    let continues = state
        .partial()
        .is_some_and(|partial| partial.subject == *subject);
    match &subject.from {
        _ if continues && state.is_in_place() => Ok(Vec::new()),
        Some(from) => preview_return(place, dir, from),
        None if is_broken(&state) => Ok(vec![format!(
            "{} lies between two snapshots, and has {}. This DELETES them first.",
            dir.display(),
            preview::contents(dir)
        )]),
        None => Ok(Vec::new()),
    }
}

/// Says what the drop of a broken stream would undo.
pub(super) fn preview_drop(place: &DaemonChoice, dir: &Path) -> Outcome<Vec<String>> {
    let state = state_of(dir)?;
    match &state.current {
        Some(current) if is_broken(&state) => preview_return(place, dir, current),
        _ => Ok(Vec::new()),
    }
}

/// Whether a stream has changed the copy, and cannot end without its source.
fn is_broken(state: &TargetState) -> bool {
    state.is_torn || state.is_in_place() && !state.has_arrived()
}

/// Fails if the directory has lost its mount since the source has asked for its state.
fn require_mounted(place: &DaemonChoice, args: &ReceiveArgs) -> Outcome<()> {
    let expected = match args.expect {
        None => return Ok(()),
        Some(Expected::Inner) => TargetPlace::Inner,
        Some(Expected::Root) => TargetPlace::Root,
    };
    if super::role::describe(place, args)?.kind() < expected {
        bail!("{NOT_MOUNTED}");
    }
    Ok(())
}

/// Returns the name of the snapshot, and the size of the stream.
fn receive(
    place: &DaemonChoice,
    args @ ReceiveArgs {
        dir,
        force,
        in_place,
        ..
    }: &ReceiveArgs,
) -> Outcome<(String, u64)> {
    let patience = Cell::new(None);
    let input = BufReader::with_capacity(256 << 10, Impatient(std::io::stdin(), &patience));
    let (mut stream, mut beginning) =
        Decoder::begin(input).map_err(|error| explain(error.into()))?;
    let subject = beginning.header.subject.clone();
    let purpose = &mut beginning.header.purpose;
    patience.set(subject.is_replica.then_some(SILENCE_MAX_MS));

    if *purpose == Purpose::Stage && *in_place {
        *purpose = Purpose::InPlace;
    }

    require_mounted(place, args)?;
    if subject.from.is_none()
        && !dir.exists()
        && !matches!(purpose, Purpose::Compare(how) if !how.mends)
    {
        std::fs::create_dir(dir).context(|| "cannot create it".into())?;
    }

    // The source of a replication has asked already.
    if *force && args.every_s.is_none() {
        args.consent
            .obtain_in_pipe(&preview_force(place, dir, &subject)?)?;
    }

    super::role::admit(place, args, Some(&subject))?;
    with_target(place, dir, |site, target| {
        // The directory is open now, so no later unmount can divert the stream.
        require_mounted(place, args)?;
        target.may_skip = *force;
        take(site, target, &mut stream, &beginning).map(|name| (name, stream.bytes))
    })
}

/// Finishes a stream that has arrived, or drops a partial one. A directory on Pulsar then returns
/// to its last snapshot. A snapshot keeps what that undoes, unless only the stream has written.
/// That one would keep a full target full.
fn drop_partial(
    site: Option<&Site>,
    target: &mut Target<'_>,
    only_streams_wrote: bool,
) -> Outcome<()> {
    if let Err(why) = complete(site, target) {
        tell!("warning: the last step of the stream fails, so it is dropped: {why}");
    }
    if target.state.partial().is_some() {
        target.drop_run().map_err(explain)?;
    }

    let Some(site) = site else {
        return Ok(());
    };
    let Some(current) = target.state.current.clone() else {
        return Ok(());
    };
    let true = target.state.is_torn else {
        return Ok(());
    };

    let wanted = SnapshotId::from(&current);
    let source = target.state.source.clone();
    if let Some(base) = site.bases()?.iter().find(|base| base.uuid == wanted.uuid) {
        let present = if only_streams_wrote {
            Present::Goes
        } else {
            Present::Stays
        };
        let restored = site.restore(&base.name, present)?;
        if let Some(saved) = restored.saved {
            tell!("the snapshot {saved} keeps the changes that were undone");
        }
        target.finish(&current, &source).map_err(explain)?;
        if restored.damaged > 0 {
            doubt(target)?;
        }
    }
    Ok(())
}

/// Keeps a source from continuing its stream in a directory that a restore is about to change.
pub(super) fn forget_partial(place: &DaemonChoice, dir: &Path) -> Outcome<()> {
    // Any user can make such a directory, and must not stop a restore with it.
    let is_own = dir
        .join(OWN_DIRECTORY)
        .symlink_metadata()
        .is_ok_and(|about| about.uid() == rustix::process::geteuid().as_raw());
    if !is_own
        || !TargetState::of(dir).is_ok_and(|state| state.partial().is_some() || state.is_torn)
    {
        return Ok(());
    }

    with_target(place, dir, |_, target| {
        target.forget_stream().map_err(explain)
    })
    .context(|| format!("cannot restore in {}", dir.display()))
}

/// Brings a directory to its last whole state, without a link: it finishes a stream that has
/// arrived, or drops a partial one. The report has `partial` or `is_torn` if no such state is left.
/// A part of the first stream stays, because nothing else is there.
pub(super) fn settle(
    place: &DaemonChoice,
    dir: &Path,
    only_streams_wrote: bool,
) -> Outcome<TargetReport> {
    let state = state_of(dir)?;
    if state.current.is_some() && (state.partial().is_some() || state.is_torn) {
        with_target(place, dir, |site, target| {
            drop_partial(site, target, only_streams_wrote)
        })?;
    } else if state.has_arrived() {
        with_target(place, dir, complete)?;
    }
    report(place, dir)
}

/// `--empty-aside`.
fn empty_aside(place: &DaemonChoice, args: &ReceiveArgs) -> Outcome<()> {
    let dir = &args.dir;
    if !args.consent.yes && std::io::stdin().is_terminal() {
        super::leave::confirm(&format!(
            "This deletes all files in {}/{OWN_DIRECTORY}/aside.",
            dir.display()
        ))?;
    }

    let what = || dir.display().to_string();
    super::role::admit(place, args, None).context(what)?;
    with_target(place, dir, |_, target| {
        target.empty_aside().map_err(explain)
    })
    .context(what)
}

/// `--lacks`.
fn print_lacks(dir: &Path) -> Outcome<()> {
    let state = state_of(dir)?;
    let wants = Wants {
        source: state.numbered_by,
        lacks: state.tally.lacks,
    };
    let text = serde_json::to_string(&wants).context(|| "cannot print the list".into())?;
    say_verbatim!("{text}");
    Ok(())
}

/// Applies the stream on the standard input.
fn take_stream(place: &DaemonChoice, args: &ReceiveArgs) -> Outcome<()> {
    if std::io::stdin().is_terminal() {
        let text = "the input must be a stream of 'pulsar send'; --state needs none";
        return Err(Failure::new(text).code(EXIT_USAGE));
    }

    let dir = args.dir.display();
    let received = receive(place, args);
    if let Err(failure) = &received
        && let Some(cause @ Cause::TargetFull) = failure.cause
        && args.json
    {
        json(&TargetFailure {
            schema_version: SCHEMA_VERSION,
            cause,
            remedy: failure.remedy.clone(),
        })?;
    }

    let (name, bytes) = received.context(|| format!("cannot receive into {dir}"))?;
    if !args.json {
        say!("{dir} has {name}, after a stream of {}", human(bytes));
    }
    Ok(())
}

/// `--drop`.
fn drop_stream(place: &DaemonChoice, args: &ReceiveArgs) -> Outcome<()> {
    args.consent.obtain(&preview_drop(place, &args.dir)?)?;
    super::role::admit(place, args, None)?;
    with_target(place, &args.dir, |site, target| {
        let only_streams_wrote = match site {
            Some(site) => super::role::only_streams_wrote(&site.client, &site.fs)?,
            None => false,
        };
        drop_partial(site, target, only_streams_wrote)
    })?;
    Ok(())
}

pub(super) fn run(place: &DaemonChoice, args: &ReceiveArgs) -> Outcome<u8> {
    let dir = &args.dir;
    if args.empty_aside {
        empty_aside(place, args)?;
        return Ok(0);
    }
    if args.preview {
        json(&preview::of_target(place, dir, args.since.as_deref())?)?;
        return Ok(0);
    }
    if args.lacks {
        print_lacks(dir)?;
        return Ok(0);
    }

    let before = TargetState::of(dir).unwrap_or_default();
    let takes_stream = !args.state && !args.drop;
    if takes_stream {
        take_stream(place, args)?;
    } else if args.drop && (before.partial().is_some() || before.is_torn) {
        drop_stream(place, args)
            .context(|| format!("cannot drop the stream in {}", dir.display()))?;
    } else if before.has_arrived() {
        let admitted = super::role::admit(place, args, None);
        if let Err(why) = admitted.and_then(|()| with_target(place, dir, complete)) {
            tell!("warning: the last step of the stream has not ended: {why}");
        }
    }

    if let Some(every_s) = args.every_s {
        super::role::tend(Site::of(place, dir)?.as_ref(), RoleOrder::Expect(every_s));
    }

    if args.json {
        json(&TargetReport {
            place: Some(super::role::describe(place, args)?),
            ..report(place, dir)?
        })?;
        return Ok(0);
    }

    let state = state_of(dir)?;
    if !takes_stream {
        print_state(dir, &state);
    }

    let has_gaps = |state: &TargetState| state.has_gaps || flaws(state).skipped > 0;
    if has_gaps(&state) {
        tell!(
            "warning: the copy lacks files that the target has refused; each run of a replication \
             tries them again"
        );
    }

    for line in &flaw_lines(&flaws(&state)) {
        tell!("warning: {line}");
    }

    // A script must learn of the first gap, unless it has allowed gaps.
    let has_first_gap =
        !has_gaps(&before) && (has_gaps(&state) || state.pending() > before.pending());
    Ok(u8::from(takes_stream && !args.force && has_first_gap))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_source_ends_the_input() {
        let (reader, mut writer) = io::pipe().unwrap();
        let patience = Cell::new(Some(1));
        let mut all = Vec::new();
        io::Write::write_all(&mut writer, b"begin").unwrap();
        let error = Impatient(reader, &patience)
            .read_to_end(&mut all)
            .unwrap_err();
        assert_eq!(
            (error.kind(), &all[..]),
            (io::ErrorKind::TimedOut, &b"begin"[..])
        );
    }
}
