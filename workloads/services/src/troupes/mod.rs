//! Troupes: replicas of a program that reads a line, and answers with a line.
//!
//! A troupe has one resource group for its *leader*, and one for each *member*. The leader logs
//! each call, sends it to the members, and logs the reply of their majority as the call's
//! *verdict*.
//!
//! - The cores: `log` has the calls and verdicts, `voter` counts the replies and plans each
//!   member's next step, and [`member`] runs a program for the leader. `trial` says when a member
//!   tries a replay.
//! - `leader` runs the first two in its owner's daemon, and `http` serves the callers on each node.
//! - `shell` is the shim of a member.

mod command;
mod http;
mod leader;
mod log;
pub mod member;
mod report;
pub(crate) mod shell;
mod trial;
mod voter;

pub(crate) use leader::lead;

use crate::base::Services;
use crate::catalog::Edition;
use crate::checkpoints::checkpointer::Checkpointer;
use crate::machine::Trial;
use crate::messages::figures::Phase;
use crate::messages::shim::{FromShim, ToShim};
use crate::name::Name;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::convert::Infallible;
use std::time::Duration;

/// The size limit of a call, and of a reply.
pub const LINE_BYTES_MAX: usize = 1 << 20;
/// The size limit of an id.
const ID_BYTES_MAX: usize = 256;
/// How long a caller waits for a majority.
pub(crate) const PATIENCE: Duration = Duration::from_secs(24 * 3600);

/// One request to a troupe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// The troupe executes each id once.
    id: Option<Bytes>,
    line: Bytes,
    /// The troupes that wait for this call.
    callers: Vec<Name>,
}

impl Call {
    /// A call from outside. One line break may end the line.
    ///
    /// # Errors
    /// If the line or the id is none.
    pub fn new(id: Option<&[u8]>, line: &[u8]) -> Result<Call, String> {
        let line = line
            .strip_suffix(b"\r\n")
            .or_else(|| line.strip_suffix(b"\n"))
            .unwrap_or(line);
        if line.len() > LINE_BYTES_MAX || line.contains(&b'\n') {
            return Err("a call must be one line of at most 1 MiB".into());
        }
        if id.is_some_and(|id| !(1..=ID_BYTES_MAX).contains(&id.len())) {
            return Err(format!("an id must have 1 to {ID_BYTES_MAX} bytes"));
        }

        // The ids that the cluster makes begin with other words.
        Ok(Call {
            id: id.map(|id| [b"user ", id].concat().into()),
            line: Bytes::copy_from_slice(line),
            callers: Vec::new(),
        })
    }
}

/// Why a call has no reply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// Its id belongs to another line.
    Conflict,
    /// It has no effect, for this reason.
    Void(String),
    /// The log has reached its limit, or the pool has no space.
    Full,
    /// The troupe does not exist, or has not answered in time.
    Unknown,
}

impl std::fmt::Display for Refusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Refusal::Conflict => write!(f, "an earlier call had this id, and another line"),
            Refusal::Void(why) => write!(f, "the call is void, because {why}"),
            Refusal::Full => write!(
                f,
                "the call has no effect, because its log or the pool is full; see 'pulsar status'"
            ),
            Refusal::Unknown => write!(
                f,
                "the troupe does not answer; repeat the call with the same id"
            ),
        }
    }
}

/// The answer to a call.
pub type Answer = Result<Bytes, Refusal>;

impl Services {
    pub(crate) async fn call_troupe(
        &self,
        name: &Name,
        born: Edition,
        call: &Call,
        patience: Duration,
    ) -> Answer {
        let answer = async {
            self.calls
                .call(name, born, postcard::to_vec(call).ok()?.into(), patience)
                .await
        };
        answer
            .await
            .and_then(|bytes| postcard::from_bytes(&bytes).ok())
            .unwrap_or(Err(Refusal::Unknown))
    }
}

/// Passes the leader's orders on to a member's shim, one at a time.
pub(crate) async fn relay(checkpointer: Checkpointer) -> Infallible {
    let services = &checkpointer.services;
    let mut inbox = services
        .calls
        .open(&checkpointer.service.name, checkpointer.term);
    let mut order = None;
    loop {
        checkpointer.report(|inside| inside.phase = Phase::Unknown);
        let mut pipe = checkpointer.attach().await;
        let hello = pipe.from.recv().await;
        if !matches!(hello, Some(FromShim::Hello(born, _)) if born == checkpointer.service.born) {
            tokio::time::sleep(Duration::from_millis(200)).await;
            continue;
        }

        checkpointer.report(|inside| inside.phase = Phase::Running);
        loop {
            if order.is_none() {
                order = tokio::select! {
                    biased;
                    _ = pipe.from.recv() => break,
                    Some(order) = inbox.recv() => Some(order),
                };
            }

            let Some(call) = &order else { break };
            let may_copy = services.criu() == Some(Trial::Passed);
            let _ = pipe
                .to
                .send(ToShim::Order(call.body.clone(), may_copy))
                .await;
            let Some(FromShim::Member(report)) = pipe.from.recv().await else {
                break;
            };

            services.calls.answer(call, report);
            order = None;
        }
    }
}
