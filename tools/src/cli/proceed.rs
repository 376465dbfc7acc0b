//! `pulsar proceed`: ends the wait of a cold start, because no absent node has anything newer.
//!
//! Excludes: a cluster without a majority (`recover`).

use super::DaemonChoice;
use super::cluster::unexpected;
use super::consent::Consent;
use daemon::control::Request;
use daemon::control::client::Client;
use failure::Outcome;
use reports::answer::Answer;
use reports::problem::ProblemCode;
use reports::status::Status;
use std::time::Duration;

/// The daemon waits for its admission to the cluster.
const TIME_MAX: Duration = Duration::from_secs(60);
/// A daemon that has just started needs about 7 s to find out that it must wait.
const POLLS: u32 = 40;
const POLL: Duration = Duration::from_millis(250);

pub(super) fn run(place: &DaemonChoice, consent: Consent) -> Outcome<u8> {
    let client = place.client()?;
    let status = settled_status(&client)?;
    if status.current {
        say!("the cluster is running, and waits for no node: nothing was changed");
        return Ok(0);
    }

    let mut problems = status.problems.iter();
    if let Some(wait) = problems.find(|problem| problem.is(ProblemCode::ColdStart)) {
        let risk = "If an absent node has newer data after all, programs see old files, and you \
                    must discard the writes of one side when that node returns.";
        consent.obtain(&[wait.what.to_string(), risk.to_owned()])?;
    }

    match client.call(Request::Proceed, TIME_MAX)? {
        Answer::Done { text } => say!("{text}"),
        other => return Err(unexpected(&other)),
    }
    Ok(0)
}

/// The status once the node runs or waits, or else the last one.
fn settled_status(client: &Client) -> Outcome<Box<Status>> {
    let mut polls = 0;
    loop {
        let status = match client.call(Request::Status, TIME_MAX)? {
            Answer::Status(status) => status,
            other => return Err(unexpected(&other)),
        };
        let mut problems = status.problems.iter();
        let waits = problems.any(|problem| problem.is(ProblemCode::ColdStart));
        polls += 1;
        if status.current || waits || polls == POLLS {
            return Ok(status);
        }
        std::thread::sleep(POLL);
    }
}
