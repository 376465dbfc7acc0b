//! `pulsar start`. It returns when the mounts answer, because a script starts their programs next.
//!
//! Invariants:
//! - The wait touches no mount, so it ends in time even without a majority.
//! - Only the daemon decides the exit code. The first node of a cluster starts before the others.

use super::cluster::warn_of_setup;
use super::{DaemonChoice, volume};
use crate::unit;
use daemon::control::Request;
use daemon::control::client::{Client, NoAnswer, QUICK};
use daemon::mounts::{self, table};
use daemon::settings::Settings;
use failure::Outcome;
use reports::answer::Answer;
use reports::events::Kind;
use reports::status::Severity;
use reports::tenancies::Broken;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// The longest wait for the mounts.
const MOUNTS_TIME_MAX: Duration = Duration::from_secs(10);
/// How often the command asks the daemon meanwhile.
const POLL: Duration = Duration::from_millis(50);

pub(super) fn run(place: &DaemonChoice) -> Outcome<u8> {
    let file = place.config_file();
    Settings::require_not_removed(&file)?;
    // systemd would only say that the unit has failed.
    if let Ok(settings) = Settings::load(&file) {
        daemon::clones::check(&settings.state_dir)?;
    }

    let started = unit::start(&file, place.in_netns.as_deref(), false);
    // A node that was offline learns of its removal during the start, or soon after it.
    Settings::require_not_removed(&file)?;
    if started? {
        say!("pulsard has started");
    } else {
        say!("pulsard is already running");
    }

    if let Ok(settings) = Settings::load(&file) {
        wait_for_mounts(place, &settings);
        daemon::clones::check(&settings.state_dir)?;
    }
    Settings::require_not_removed(&file)?;
    warn_of_setup(place);
    Ok(0)
}

#[expect(clippy::disallowed_methods, reason = "the limit is in real time")]
pub(super) fn wait_for_mounts(place: &DaemonChoice, settings: &Settings) {
    let client = Client::of(settings);
    let began = Instant::now();
    loop {
        let broken = match client.try_call(Request::Broken { follow: false }, QUICK) {
            Ok(Answer::Broken(broken)) => Some(broken),
            // The daemon cannot tell, or this user may not ask.
            Ok(_) | Err(NoAnswer::NotAllowed(_)) => return,
            Err(_) if Settings::require_not_removed(&place.config_file()).is_err() => return,
            Err(_) => None,
        };
        let pending = pending_mounts(place, settings, broken);
        if pending.is_empty() {
            return;
        }

        if began.elapsed() >= MOUNTS_TIME_MAX {
            let dirs = Vec::from_iter(pending.iter().map(|dir| dir.display().to_string()));
            let why = reason(&client, &dirs);
            let dirs = dirs.join(", ");
            return tell!("warning: programs cannot use {dirs} yet: {why}");
        }
        std::thread::sleep(POLL);
    }
}

/// The directories whose mounts are not back. `broken` is the daemon's report, if it has answered.
fn pending_mounts(
    place: &DaemonChoice,
    settings: &Settings,
    broken: Option<Broken>,
) -> Vec<PathBuf> {
    let mut pending = mounts::recorded(&settings.state_dir);
    // A mount that the daemon serves can still be read-only, or lack its binds.
    let Some(Broken { mounts: live, .. }) = broken.filter(|broken| !broken.is_restoring) else {
        return pending;
    };
    pending.retain(|dir| live.iter().all(|mount| mount.dir != *dir));

    // The driver of the volumes restores the mounts of `FS:/PATH` afterwards.
    let directories = volume::open(place).map(|volumes| volumes.mounted_directories());
    for dir in directories.unwrap_or_default() {
        if let Ok(Some(there)) = table::mounted_at(&dir)
            && live
                .iter()
                .all(|mount| mount.device != there.device.to_string())
        {
            pending.push(dir);
        }
    }
    pending
}

/// Says why the mounts on these directories are not back.
fn reason(client: &Client, dirs: &[String]) -> String {
    let writes = match client.try_call(Request::Status, QUICK) {
        Ok(Answer::Status(status)) => Some(status.writes_accepted),
        Ok(_) => None,
        Err(silence) => return silence.to_string(),
    };
    if let Some(writes) = writes.filter(|writes| writes.level > Severity::Warning) {
        return format!(
            "pulsard waits for its cluster, and then restores the mounts by itself; see 'pulsar \
             status'\nare writes accepted? {}",
            writes.text
        );
    }

    let mut why = "pulsard has not restored them yet; see 'pulsar status'".to_owned();
    let events = Request::Events {
        since: 0,
        follow: false,
    };
    let _ = client.call_with(events, None, QUICK, |answer| {
        if let Answer::Event(event) = answer
            && event.kind == Kind::Mount
            && event.bad
            && dirs.iter().any(|dir| event.is_of_mount(dir))
        {
            why = event.text;
        }
    });
    why
}
