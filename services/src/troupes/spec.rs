//! The part of a description that concerns troupes.

use crate::Unknown;
use crate::spec::{Mistake, Spec, TIME_MAX};
use serde::{Deserialize, Serialize};
use std::time::Duration;

const REPLICAS_MAX: u16 = 9;

/// The members of a troupe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TroupeSpec {
    /// Their number, which never changes.
    pub replicas: u16,
    /// The key of the labels that must differ between their nodes.
    pub spread: Option<String>,
    /// How long each may take for one call.
    pub timeout: Duration,
    /// How long the seat of a dead node's member waits for that node.
    pub replace_after: Duration,
    /// The keys of later versions.
    #[serde(flatten)]
    pub unknown: Unknown,
}

impl Default for TroupeSpec {
    fn default() -> TroupeSpec {
        TroupeSpec {
            replicas: 3,
            spread: None,
            timeout: Duration::from_secs(10),
            replace_after: Duration::from_secs(30),
            unknown: Unknown::default(),
        }
    }
}

impl TroupeSpec {
    pub(crate) fn check(&self, spec: &Spec) -> Result<(), Mistake> {
        let is_key =
            |key: &String| !key.is_empty() && key.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        Err(match self {
            _ if spec.command.is_empty() => Mistake::new("", "it needs a command"),
            _ if !(1..=REPLICAS_MAX).contains(&self.replicas) => {
                Mistake::new("replicas", format!("it can have 1 to {REPLICAS_MAX} members"))
            }
            _ if self.timeout.is_zero() || self.timeout > TIME_MAX => {
                Mistake::new("timeout", "the timeout must be above zero, and at most a day")
            }
            _ if self.replace_after > TIME_MAX => Mistake::new("replace_after", "the time must be at most a day"),
            TroupeSpec { spread: Some(key), .. } if !is_key(key) => {
                Mistake::new("spread", format!("{key:?} is no key of a label, such as rack"))
            }
            _ => return Ok(()),
        })
    }
}

/// Refuses a change under which a replay would run a troupe's old calls without a trial.
pub(crate) fn check_change(old: &Spec, new: &Spec) -> Result<(), Mistake> {
    match old.differences(new).into_iter().find(|(key, restarts)| old.troupe.is_some() && *restarts && *key != "command") {
        Some((key, _)) => {
            Err(Mistake::new(key, format!("the {key} of a troupe never changes; put what changes into the command")))
        }
        None => Ok(()),
    }
}
