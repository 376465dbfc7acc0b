//! `pulsar shutdown`. It returns when the nodes have begun, because its own machine goes off too.

use super::DaemonChoice;
use super::cluster::{CHANGE, say_done};
use super::consent::Consent;
use daemon::control::Request;
use daemon::control::client::QUICK;
use failure::Outcome;

pub(super) fn run(place: &DaemonChoice, consent: Consent) -> Outcome<u8> {
    let client = place.client()?;
    client.call(Request::Ping, QUICK)?;
    consent
        .obtain(&["This stops all programs, and powers off all machines of the cluster.".into()])?;
    say_done(client.call(Request::Shutdown, CHANGE)?)
}
