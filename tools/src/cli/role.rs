//! The receiver's side of a replica's role: its admission, its report about the directory, and
//! `pulsar replicate promote`.
//!
//! Invariant: an admitted receiver ends with its admission. A new daemon would take it for an
//! ordinary program.

use super::DaemonChoice;
use super::consent::Consent;
use super::receive::{ReceiveArgs, flaw_lines, preview_drop, settle};
use super::restore::{Site, mounts_of};
use super::send::{ask_text, call};
use cluster::config::Role;
use daemon::control::client::Client;
use daemon::control::transfer::{Applicant, Order, RoleOrder};
use failure::{Context, Outcome, bail};
use fs::ops::LOST_AND_FOUND;
use fs::transfer::OWN_DIRECTORY;
use fs::transfer::record::Subject;
use reports::answer::Answer;
use reports::names::show_name;
use reports::replicas::{PlaceReport, SiteReport};
use reports::transfer::TransferReport;
use rustix::fs::{Access, FlockOperation};
use std::io::Read;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;
use tokio::time::Instant;

/// How long a promotion waits for the end of a receiver. One that has lost its source ends after a
/// minute.
const RECEIVER_TIME_MAX: Duration = Duration::from_secs(75);

fn ask_role(client: &Client, fs: &str, order: RoleOrder, fd: Option<OwnedFd>) -> Outcome<Answer> {
    let fs = fs.into();
    call(client, Order::Role { fs, order }, fd)
}

/// Returns the socket that keeps the admission of this process, if it needs one.
fn apply(client: &Client, fs: &str, order: RoleOrder) -> Outcome<Option<UnixStream>> {
    let (own, theirs) = UnixStream::pair().context(|| "cannot create a socket".into())?;
    let answer = ask_role(client, fs, order, Some(theirs.into()))?;
    Ok(matches!(answer, Answer::Done { text } if !text.is_empty()).then_some(own))
}

/// Whether a directory has no names but the receiver's own directory and an empty `lost+found`.
fn is_empty(dir: &Path) -> bool {
    let is_spare = |entry: std::fs::DirEntry| match entry.file_name().as_bytes() {
        LOST_AND_FOUND => entry
            .path()
            .read_dir()
            .is_ok_and(|mut names| names.next().is_none()),
        name => name == OWN_DIRECTORY.as_bytes(),
    };
    dir.read_dir()
        .is_ok_and(|mut names| names.all(|entry| entry.is_ok_and(is_spare)))
}

/// Gets the right to write into a directory, if that is the root of a replica. It lasts until this
/// process ends.
pub(super) fn admit(
    place: &DaemonChoice,
    args: &ReceiveArgs,
    subject: Option<&Subject>,
) -> Outcome<()> {
    let site = if args.dir.exists() {
        Site::of(place, &args.dir)?
    } else {
        None
    };
    let Some(site) = site.filter(Site::is_root) else {
        return Ok(());
    };

    let is_new = || !args.dir.join(OWN_DIRECTORY).exists() && is_empty(&args.dir);
    let applicant = Applicant {
        base: subject
            .and_then(|subject| subject.from.as_ref())
            .map(|from| from.uuid),
        first: subject
            .filter(|subject| subject.is_replica && subject.from.is_none() && is_new())
            .map(|subject| subject.to.uuid),
        force: args.force,
        is_restricted: args.login.restrict,
    };

    if let Some(mut socket) = apply(&site.client, &site.fs, RoleOrder::Admit(applicant))? {
        let dir = args.dir.display().to_string();
        let watcher = std::thread::Builder::new().spawn(move || {
            let mut why = String::new();
            let _ = socket.read_to_string(&mut why);
            let why = if why.is_empty() {
                "its daemon has stopped; the next run continues"
            } else {
                &why
            };
            let _ = std::io::Write::write_all(
                &mut std::io::stderr(),
                format!("pulsar: cannot receive into {dir}: {why}\n").as_bytes(),
            );
            std::process::exit(1);
        });
        watcher.context(|| "cannot start a thread".into())?;
    }

    Ok(())
}

/// Gives an order about a replica's upkeep. No stream depends on its success.
pub(super) fn tend(site: Option<&Site>, order: RoleOrder) {
    if let Some(site) = site.filter(|site| site.is_root())
        && let Err(why) = ask_role(&site.client, &site.fs, order, None)
    {
        tell!("warning: {why}");
    }
}

/// Describes a directory for a source that may want to replicate into it.
pub(super) fn describe(place: &DaemonChoice, args: &ReceiveArgs) -> Outcome<PlaceReport> {
    let dir = &args.dir;
    let exists = args.dir.exists();
    let above = dir
        .parent()
        .filter(|above| !above.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    let nearest = if exists { dir } else { above };
    let site = if nearest.exists() {
        Site::of(place, nearest)?
    } else {
        None
    };
    let is_root = exists && site.as_ref().is_some_and(Site::is_root);
    let inner = site.as_ref().filter(|_| exists).map(Site::dir);
    let site = site
        .map(|site| site_of(&site.client, &site.fs))
        .transpose()?
        .flatten();
    let obstacle = match rustix::fs::access(nearest.join("."), Access::WRITE_OK) {
        Err(error) => Some(std::io::Error::from(error).to_string()),
        Ok(())
            if !is_root
                && site
                    .as_ref()
                    .and_then(|site| site.role)
                    .is_some_and(|role| role.is_read_only()) =>
        {
            Some("it lies in a replica".into())
        }
        Ok(()) => None,
    };

    let obstacle = obstacle.map(|why| {
        format!(
            "cannot write in {}: {why}",
            show_name(nearest.as_os_str().as_bytes())
        )
    });
    Ok(PlaceReport {
        is_empty: !exists || is_empty(dir),
        obstacle,
        is_restricted: args.login.restrict,
        is_root,
        dir: inner,
        site,
        checks_mount: true,
    })
}

/// Makes a replica writable as it is. Returns a sentence about that, unless the file system is no
/// replica.
pub(super) fn promote_as_it_is(client: &Client, fs: &str) -> Outcome<Option<String>> {
    Ok(match ask_role(client, fs, RoleOrder::Promote, None)? {
        Answer::Done { text } if !text.is_empty() => Some(text),
        _ => None,
    })
}

fn site_of(client: &Client, fs: &str) -> Outcome<Option<SiteReport>> {
    let answer = ask_role(client, fs, RoleOrder::Describe, None)?;
    Ok(
        if let Answer::Transfer(TransferReport::Site(site)) = answer {
            Some(site)
        } else {
            None
        },
    )
}

/// Whether a file system is a replica.
pub(super) fn is_replica(client: &Client, fs: &str) -> Outcome<bool> {
    Ok(site_of(client, fs)?
        .and_then(|site| site.role)
        .is_some_and(Role::is_read_only))
}

/// Whether a file system has been a replica ever since its last whole state. Otherwise it may have
/// what programs wrote.
pub(super) fn only_streams_wrote(client: &Client, fs: &str) -> Outcome<bool> {
    Ok(site_of(client, fs)?.is_some_and(|site| site.has_received_in_this_role))
}

/// Waits until no receiver works in a directory.
pub(super) fn until_unlocked(dir: &Path) -> Outcome<()> {
    let Ok(own) = std::fs::File::open(dir.join(OWN_DIRECTORY)) else {
        return Ok(());
    };

    let began = Instant::now();
    while rustix::fs::flock(&own, FlockOperation::NonBlockingLockExclusive).is_err() {
        if began.elapsed() > RECEIVER_TIME_MAX {
            bail!(
                "a receiver hangs in {}; 'pulsar locks' names it. End it, and repeat this command",
                dir.display()
            );
        }
        std::thread::sleep(Duration::from_millis(100));
    }

    Ok(())
}

/// Refuses the source of a replica, returns the replica to its last whole state, and only then lets
/// programs write.
pub(super) fn promote(place: &DaemonChoice, fs: &str, consent: Consent) -> Outcome<String> {
    let client = place.client()?;
    if site_of(&client, fs)?.is_some_and(|site| site.role == Some(Role::Promoted)) {
        return Ok(format!("{fs} is promoted already"));
    }

    let Some(dir) = mounts_of(&client)?
        .into_iter()
        .find(|mount| mount.name() == fs && !mount.has("ro"))
        .map(|mount| mount.dir)
    else {
        bail!(
            "a promotion needs a mount of {fs} without 'ro' on this node; run 'pulsar mount {fs} \
             DIR' first"
        );
    };

    consent.obtain(&preview_drop(place, &dir)?)?;
    let only_streams_wrote = only_streams_wrote(&client, fs)?;
    let Some(_admission) = apply(&client, fs, RoleOrder::BeginPromotion)? else {
        bail!("pulsard has not admitted the promotion of {fs}; try again");
    };
    until_unlocked(&dir)?;

    let report = settle(place, &dir, only_streams_wrote)
        .context(|| format!("{fs} refuses its source, but stays read-only"))?;
    let promoted = ask_text(
        &client,
        Order::Role {
            fs: fs.into(),
            order: RoleOrder::Promote,
        },
    )?;
    let promoted = match report.current {
        _ if report.partial.is_some() || report.is_torn => {
            format!("{promoted}\nwarning: it has only a part of its last stream")
        }
        Some(last) => format!(
            "{promoted}; the last run that it has is {}",
            show_name(last.name.as_bytes())
        ),
        None => promoted,
    };

    Ok(flaw_lines(&report.flaws)
        .iter()
        .fold(promoted, |all, line| format!("{all}\nwarning: {line}")))
}
