//! The reason for a service's state. The code decides by the variant, and only a report or a log
//! shows the sentence.
//!
//! The records of the resource groups and the messages of the supervisors carry the sentence,
//! because older versions read and write them too. This file alone turns a sentence back into its
//! variant.
//!
//! Invariants:
//! - The sentence of a variant never changes.
//! - Of two variants whose sentences begin alike, the longer beginning stands first.

use reports::status::ServiceState;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Defines each variant together with its sentence, so that the two directions cannot differ.
macro_rules! reasons {
    (
        whole { $($whole:ident = $sentence:literal,)* }
        begun { $($begun:ident = $start:literal,)* }
    ) => {
        /// Why a service is in its state. As text, it ends a sentence about the service.
        #[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(from = "String", into = "String")]
        pub enum Reason {
            /// The state needs no reason.
            #[default]
            None,
            $(#[doc = concat!("The service ", $sentence, ".")] $whole,)*
            $(#[doc = concat!("The service ", $start, "…")] $begun(String),)*
            /// A sentence from a program's parent, or from another version.
            Other(String),
        }

        impl fmt::Display for Reason {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                match self {
                    Reason::None => Ok(()),
                    $(Reason::$whole => f.write_str($sentence),)*
                    $(Reason::$begun(rest) => write!(f, "{}{rest}", $start),)*
                    Reason::Other(text) => f.write_str(text),
                }
            }
        }

        impl From<String> for Reason {
            fn from(text: String) -> Reason {
                match &*text {
                    "" => return Reason::None,
                    $($sentence => return Reason::$whole,)*
                    _ => {}
                }
                $(if let Some(rest) = text.strip_prefix($start) {
                    return Reason::$begun(rest.into());
                })*
                Reason::Other(text)
            }
        }
    };
}

reasons! {
    whole {
        AboutToStart = "is about to start",
        NotReady = "is not ready yet",
        FailsCheck = "is not ready, because its check fails",
        HeldUp = "fails its check, which does not count while its files wait for a disk or \
                  another node",
        Maintained = "is in maintenance",
        Stopping = "is stopping",
        Stopped = "is stopped",
        Leaving = "leaves its node",
        Retiring = "waits for the end of a change; repeat the command if it was interrupted",
        NoOwner = "waits for its next owner",
        NodeDead = "was killed, because the cluster has declared its node dead",
        Reverted = "was killed, because a file system that it uses has gone back to other copies",
        SupervisorSilent = "was killed, because its keeper did not answer",
        SupervisorDead = "was killed, because its keeper has died",
        Unkillable = "has a process that survives SIGKILL",
        Restoring = "returns to its checkpoint",
        ReadingLog = "reads its log",
        Stalled = "answers no call, because it waits for its disks",
        NoMajority = "waits for a majority of its members",
    }
    begun {
        AwaitsPromotion = "waits for the promotion of ",
        WaitsFor = "waits for ",
        Follows = "follows ",
        NoNode = "has no eligible node: ",
        NoSupervisor = "has no keeper: ",
        CannotStart = "cannot start: ",
        CannotRunBeside = "cannot run beside ",
        Escaped = "has left its control group: ",
        Late = "was not ready within ",
        Failed = "has failed: ",
        FailedChecks = "has failed ",
        Lost = "has lost its ",
        CannotRestore = "cannot continue from its checkpoint: ",
        NoFirstCheckpoint = "cannot start, because its first checkpoint fails: ",
        NoMembers = "has no working members, because the program ",
    }
}

impl From<Reason> for String {
    fn from(reason: Reason) -> String {
        reason.to_string()
    }
}

/// The state of a service, with its reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ExplainedState {
    pub state: ServiceState,
    pub reason: Reason,
}

impl ExplainedState {
    pub(crate) fn new(state: ServiceState, reason: Reason) -> ExplainedState {
        ExplainedState { state, reason }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The sentences are those of version 0.2.0, whose supervisors and records a later daemon
    /// meets.
    #[test]
    fn old_sentences_pass_in_both_directions() {
        let all = [
            ("", Reason::None),
            ("has a process that survives SIGKILL", Reason::Unkillable),
            ("waits for its next owner", Reason::NoOwner),
            ("waits for db", Reason::WaitsFor("db".into())),
            ("has failed: x", Reason::Failed("x".into())),
            (
                "has failed 3 checks in a row",
                Reason::FailedChecks("3 checks in a row".into()),
            ),
            (
                "cannot continue from its checkpoint: x",
                Reason::CannotRestore("x".into()),
            ),
            (
                "cannot start, because its first checkpoint fails: x",
                Reason::NoFirstCheckpoint("x".into()),
            ),
            (
                "has exited with code 1",
                Reason::Other("has exited with code 1".into()),
            ),
        ];
        for (sentence, reason) in all {
            assert_eq!(serde_json::to_value(&reason).unwrap(), sentence);
            assert_eq!(
                serde_json::from_value::<Reason>(sentence.into()).unwrap(),
                reason
            );
        }
    }
}
