//! `pulsar restart`.

use super::Place;
use super::cluster::{CHANGE, start, unexpected, warn_of_setup};
use crate::control::client::{NoAnswer, QUICK};
use crate::control::{Answer, Request};
use crate::failure::{Failure, Outcome};
use std::time::Duration;

const POLL: Duration = Duration::from_millis(20);

pub(super) fn run(place: &Place) -> Outcome<u8> {
    let client = place.client()?;
    match client.try_call(Request::Restart, CHANGE) {
        Err(NoAnswer::Broken(_)) => {}
        Err(NoAnswer::NotRunning(..)) => return start(place),
        Err(other) => return Err(other.into()),
        Ok(Answer::Error { message }) => {
            let why =
                if message.contains("unknown variant") { "the running version cannot hand over its mounts" } else { &message };
            return Err(Failure::new(format!(
                "{why}\npulsard keeps running. 'pulsar stop' and 'pulsar start' also restart it, but programs then lose their open files"
            )));
        }
        Ok(other) => return Err(unexpected(&other)),
    }
    while matches!(client.try_call(Request::Ping, QUICK), Err(NoAnswer::Starting | NoAnswer::Broken(_))) {
        std::thread::sleep(POLL);
    }
    match client.call(Request::Resumed, CHANGE)? {
        Answer::Done { text } => say!("{text}"),
        other => return Err(unexpected(&other)),
    }
    warn_of_setup(place);
    Ok(0)
}
