//! Lets the cluster read its disks before a command relies on them.

use super::consent::Consent;
use daemon::control::Request;
use daemon::control::client::{Client, QUICK};
use failure::Outcome;
use reports::answer::{Answer, ProbeScope};
use reports::status::{Problem, Severity};

/// Returns the disks that may have failed, and prints those that no node could test.
pub(super) fn doubts(client: &Client, scope: ProbeScope) -> Outcome<Vec<Problem>> {
    let answer = client.call(
        Request::ProbeDisks(scope),
        reports::rules::limits::PROBE_TIME_MAX + QUICK,
    )?;
    let all = expect_answer!(answer, Answer::Probed { doubts } => doubts);
    let (notes, doubts): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|one| one.level == Severity::Ok);
    for note in notes {
        tell!("note: {}", note.what);
    }
    Ok(doubts)
}

/// Warns of such disks before a stop or a drain. Fails only if the user declines to go on.
pub(super) fn check(client: &Client, scope: ProbeScope, consent: Consent) -> Outcome<()> {
    let consequence = match scope {
        ProbeScope::Drain(_) => "The drain may then have to move the only copy of some data.",
        _ => "Programs on all nodes may have to wait for some data until this node is back.",
    };

    // A daemon that is frozen or absent must not hold the command up.
    if client.try_call(Request::Ping, QUICK).is_err() {
        return Ok(());
    }
    let doubts = doubts(client, scope).unwrap_or_default();
    if doubts.is_empty() {
        return Ok(());
    }

    for doubt in doubts {
        tell!("warning: {}", doubt.what);
    }
    consent.obtain(&[consequence.into()])
}
