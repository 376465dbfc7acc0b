//! The options with which an administrator tunes the care of a service: its check, its own
//! commands, and its neighbours.
//!
//! Invariant: an option that is not set leaves no key in the stored description, and an older
//! supervisor may run such a service.

use super::{Kind, Mistake, Spec, TIME_MAX};
use crate::name::Name;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The default of `check_every`.
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// That default for a service that has only addresses. Its move restarts nothing, so it may come
/// sooner.
const ADDRESS_CHECK_EVERY: Duration = Duration::from_secs(1);
/// The default of `check_timeout`.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// The default of `check_misses`.
const CHECK_MISSES: u32 = 3;
/// The least time for a check, and between two. Each one starts a process.
const CHECK_TIME_MIN: Duration = Duration::from_millis(100);
const DIRS_MAX: usize = 8;

/// The options for checks, for a service's own commands, and for its placement.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Care {
    /// The pause between two checks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub check_every: Option<Duration>,
    /// How long a check may take.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub check_timeout: Option<Duration>,
    /// This many failed checks in a row are a failure.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub check_misses: Option<u32>,
    /// A line for the shell that must succeed between the addresses and the program.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub before_start: Option<String>,
    /// A line for the shell that asks the program to end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop: Option<String>,
    /// A line for the shell that lets the program read its settings again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reload: Option<String>,
    /// The directories that it needs beside its working directory.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub more_dirs: Vec<String>,
    /// The services whose groups never share a node with its own.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub apart: Vec<Name>,
}

impl Care {
    /// The key of the first option that is set. Only the last one concerns no supervisor.
    pub fn first_key(&self) -> Option<&'static str> {
        let keys = [
            ("check_every", self.check_every.is_some()),
            ("check_timeout", self.check_timeout.is_some()),
            ("check_misses", self.check_misses.is_some()),
            ("before_start", self.before_start.is_some()),
            ("stop", self.stop.is_some()),
            ("reload", self.reload.is_some()),
            ("dir", !self.more_dirs.is_empty()),
            ("apart", !self.apart.is_empty()),
        ];
        keys.into_iter()
            .find_map(|(key, is_set)| is_set.then_some(key))
    }
}

impl Spec {
    /// The pause between two checks.
    pub fn check_every(&self) -> Duration {
        self.care
            .check_every
            .unwrap_or(if self.has_program() || self.ip.is_empty() {
                CHECK_EVERY
            } else {
                ADDRESS_CHECK_EVERY
            })
    }

    /// How long a check may take.
    pub fn check_timeout(&self) -> Duration {
        self.care.check_timeout.unwrap_or(CHECK_TIMEOUT)
    }

    /// This many failed checks in a row are a failure.
    pub fn check_misses(&self) -> u32 {
        self.care.check_misses.unwrap_or(CHECK_MISSES)
    }

    /// Its directories, the working directory first.
    pub fn dirs(&self) -> impl Iterator<Item = &String> {
        self.dir.iter().chain(&self.care.more_dirs)
    }

    /// Sets its directories, the working directory first.
    pub fn set_dirs(&mut self, dirs: Vec<String>) {
        let mut dirs = dirs.into_iter();
        self.dir = dirs.next();
        self.care.more_dirs = dirs.collect();
    }

    pub(super) fn check_care(&self) -> Result<(), Mistake> {
        let care = &self.care;
        let Some(first) = care.first_key() else {
            return Ok(());
        };

        let refuse = |key, text: &str| Err(Mistake::new(key, text));
        if self.kind() != Kind::Service {
            return refuse(
                first,
                &format!("a {} takes no such value for {first}", self.kind()),
            );
        }

        if self.check.is_none() && first.starts_with("check_") {
            return refuse(first, &format!("{first} needs a check"));
        }

        for (key, time) in [
            ("check_every", care.check_every),
            ("check_timeout", care.check_timeout),
        ] {
            if time.is_some_and(|time| !(CHECK_TIME_MIN..=TIME_MAX).contains(&time)) {
                return refuse(
                    key,
                    &format!("the time of {key} must be at least 0.1s, and at most a day"),
                );
            }
        }

        for (key, line) in [
            ("before_start", &care.before_start),
            ("stop", &care.stop),
            ("reload", &care.reload),
        ] {
            if line
                .as_ref()
                .is_some_and(|line| line.trim().is_empty() || line.contains('\0'))
            {
                return refuse(
                    key,
                    &format!("{key} takes a line for the shell, without the character NUL"),
                );
            }
            if line.is_some() && key != "before_start" && self.is_kept() {
                return refuse(
                    key,
                    &format!(
                        "{key} cannot reach a program with checkpoints, which has its own process \
                         ids"
                    ),
                );
            }
        }

        if care.check_misses == Some(0) {
            refuse("check_misses", "check_misses must be at least 1")
        } else if care.stop.is_some() && self.command.is_empty() {
            refuse(
                "stop",
                "stop needs a command to end; a unit has ExecStop= for that",
            )
        } else if !care.more_dirs.is_empty() && (self.is_kept() || self.dir.is_none()) {
            refuse("dir", "a checkpoint holds only one directory")
        } else if self.dirs().count() > DIRS_MAX {
            refuse(
                "dir",
                &format!("a service can have at most {DIRS_MAX} directories"),
            )
        } else {
            Ok(())
        }
    }
}
