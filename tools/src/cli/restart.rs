//! `pulsar restart`.

use super::cluster::{say_done, unexpected, warn_of_setup};
use super::consent::Consent;
use super::upgrade::Obstacle;
use super::{DaemonChoice, probes, start};
use daemon::control::Request;
use daemon::control::client::{Client, NoAnswer, QUICK};
use daemon::process::log_file;
use daemon::settings::Settings;
use failure::{Cause, Failure, Outcome};
use reports::answer::{Answer, ProbeScope};
use std::time::Duration;

const KEEPS_RUNNING: &str = "pulsard keeps running";
/// After an obstacle, the program at the daemon's path is a danger.
const KEEPS_RUNNING_OLD: &str = "pulsard keeps running. If this version is installed already, put \
                                 the previous one back, because the next start would use this one";
const POLL: Duration = Duration::from_millis(20);
/// The new daemon may wait for other nodes that restart, and then for the proof of its locks.
pub(super) const RESUME_TIME_MAX: Duration = Duration::from_secs(150);

pub(super) fn run(place: &DaemonChoice) -> Outcome<u8> {
    let client = place.client()?;
    if !replace_daemon(place, &client)? {
        return start::run(place);
    }
    let answer = client.call_with(Request::Resumed, None, RESUME_TIME_MAX, tell_note)?;
    say_done(answer).inspect(|_| warn_of_setup(place))
}

fn tell_note(answer: Answer) {
    if let Answer::Note { text } = answer {
        tell!("{text}");
    }
}

/// Lets the daemon hand over, and waits until the next one answers. Returns false if none runs.
pub(super) fn replace_daemon(place: &DaemonChoice, client: &Client) -> Outcome<bool> {
    // The daemon reports the mistakes in its settings. It also judges its cluster's level itself,
    // with the program that it would run.
    if let Ok(settings) = Settings::load(&place.config_file())
        && let Some(survivors @ Obstacle::Survivors(_)) = Obstacle::find(&settings)?
    {
        return Err(survivors.refusal(KEEPS_RUNNING_OLD));
    }

    probes::check(client, ProbeScope::Stop, Consent { yes: true })?;
    wait_for_absent(client);
    match client.try_call(Request::Restart, daemon::STOP_TIME_MAX) {
        Err(NoAnswer::Broken(_)) => {}
        Err(NoAnswer::NotRunning(..)) => return Ok(false),
        Err(other) => return Err(other.into()),
        Ok(Answer::Error { message, cause }) => {
            return Err(explain(Client::failure(message, cause)));
        }
        Ok(other) => return Err(unexpected(&other)),
    }

    loop {
        match client.try_call(Request::Ping, QUICK) {
            Err(NoAnswer::Starting | NoAnswer::Broken(_)) => std::thread::sleep(POLL),
            Err(NoAnswer::NotRunning(..)) => return Err(failed_start(place)),
            _ => return Ok(true),
        }
    }
}

/// Most refusals mean that the next daemon could not start, so a stop is no way out.
fn explain(refusal: Failure) -> Failure {
    let obstacle = match refusal.cause {
        Some(Cause::UnknownRequest) => Some(Obstacle::OlderCluster),
        _ => Obstacle::behind(&refusal.message),
    };
    match obstacle {
        Some(obstacle) => obstacle.refusal(KEEPS_RUNNING_OLD),
        None => Failure::new(format!("{refusal}\n{KEEPS_RUNNING}")),
    }
}

/// This is a request of its own, so that an administrator who interrupts the wait gets no restart.
fn wait_for_absent(client: &Client) {
    // The restart reports each failure.
    let _ = client.call_with(
        Request::WaitForAbsent,
        None,
        reports::rules::limits::ABSENCE_TIME_MAX + QUICK,
        tell_note,
    );
}

fn failed_start(place: &DaemonChoice) -> Failure {
    match Settings::load(&place.config_file()) {
        Ok(settings) => Failure::new(format!(
            "the new pulsard has failed to start; 'journalctl -u pulsard' or {} says \
             why\nPrograms wait for at most {} s (hold_s), as after a crash. Correct the cause, \
             and run 'pulsar start'",
            log_file(&settings).display(),
            settings.hold_s
        )),
        Err(e) => e,
    }
}
