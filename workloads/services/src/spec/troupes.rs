//! The part of a description that concerns troupes.

use super::{Mistake, Spec, TIME_MAX};
use crate::unknown::Unknown;
use serde::{Deserialize, Serialize};
use std::time::Duration;

const REPLICAS_MAX: u16 = 9;
/// The default of `max_log`.
pub(crate) const LOG_BYTES: u64 = 256 << 20;
const LOG_BYTES_MIN: u64 = 1 << 20;

/// The members of a troupe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TroupeSpec {
    /// Their number, which never changes.
    pub replicas: u16,
    /// The key of the labels that must differ between their nodes.
    pub spread: Option<String>,
    /// How long each may take for one call.
    pub timeout: Duration,
    /// How long the resource group of a dead node's member waits for that node.
    pub replace_after: Duration,
    /// The size at which its log takes no further call. In the catalog, only a troupe of an older
    /// version has none.
    #[serde(default)]
    pub max_log: Option<u64>,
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
            max_log: None,
            unknown: Unknown::default(),
        }
    }
}

impl TroupeSpec {
    pub(crate) fn check(&self, spec: &Spec) -> Result<(), Mistake> {
        let is_key = |key: &String| {
            !key.is_empty()
                && key
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        };
        Err(match self {
            _ if spec.command.is_empty() => Mistake::new("", "it needs a command"),
            _ if !(1..=REPLICAS_MAX).contains(&self.replicas) => Mistake::new(
                "replicas",
                format!("it can have 1 to {REPLICAS_MAX} members"),
            ),
            _ if self.timeout.is_zero() || self.timeout > TIME_MAX => Mistake::new(
                "timeout",
                "the timeout must be above zero, and at most a day",
            ),
            _ if self.replace_after > TIME_MAX => {
                Mistake::new("replace_after", "the time must be at most a day")
            }
            _ if self.max_log.is_some_and(|bytes| bytes < LOG_BYTES_MIN) => Mistake::new(
                "max_log",
                "the log needs at least 1M; write a size like 256M or 2G",
            ),
            TroupeSpec {
                spread: Some(key), ..
            } if !is_key(key) => Mistake::new(
                "spread",
                format!("{key:?} is no key of a label, such as rack"),
            ),
            _ => return Ok(()),
        })
    }
}

/// Gives a troupe the default limit of its log, unless it has lived without one.
pub(crate) fn limit_log(old: Option<&Spec>, new: &mut Spec) {
    let had_none = old
        .and_then(|old| old.troupe.as_ref())
        .is_some_and(|troupe| troupe.max_log.is_none());
    if let Some(troupe) = new.troupe.as_mut().filter(|_| !had_none) {
        troupe.max_log.get_or_insert(LOG_BYTES);
    }
}

/// Refuses a change under which a replay would run a troupe's old calls without a trial.
pub(crate) fn check_change(old: &Spec, new: &Spec) -> Result<(), Mistake> {
    match old
        .differences(new)
        .into_iter()
        .find(|(key, restarts)| old.troupe.is_some() && *restarts && *key != "command")
    {
        Some((key, _)) => Err(Mistake::new(
            key,
            format!("the {key} of a troupe never changes; put what changes into the command"),
        )),
        None => Ok(()),
    }
}
