//! `failure`: why a command failed. The message tells a person what happened, to what, and what to
//! do. It comes with the exit code.
//!
//! It is a crate of its own, because `node` and `volumes` both report failures, and neither knows
//! the other.

use serde::{Deserialize, Serialize};
use std::fmt;

/// The result of a command or a part of one.
pub type Outcome<T> = Result<T, Failure>;

/// Exit code of a usage error, as mount(8) defines it.
pub const EXIT_USAGE: u8 = 1;
/// Exit code of a mount that failed, as mount(8) defines it.
pub const EXIT_MOUNT: u8 = 32;

/// A failed command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The event, its place, and the remedy.
    pub message: String,
    /// The exit code.
    pub code: u8,
    /// The cause, if a caller acts on it. No caller searches the message.
    pub cause: Option<Cause>,
    /// The end of the message, if that is a remedy which a caller may replace.
    pub remedy: Option<String>,
}

/// A cause of failures on which some caller acts. It also travels to other programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// The daemon is older than the request.
    UnknownRequest,
    /// The reader of a stream has closed its end.
    ReaderGone,
    /// The target of a stream has no space left, or its quota is full.
    TargetFull,
    /// A device has no label of Pulsar.
    NoLabel,
    /// Only a newer program knows the cause.
    #[serde(other)]
    Other,
}

impl Failure {
    /// A failure with exit code 1.
    pub fn new(message: impl Into<String>) -> Self {
        Failure {
            message: message.into(),
            code: 1,
            cause: None,
            remedy: None,
        }
    }

    /// Gives the failure another exit code.
    #[must_use]
    pub fn code(self, code: u8) -> Self {
        Failure { code, ..self }
    }

    /// Gives the failure a cause.
    #[must_use]
    pub fn caused_by(self, cause: Cause) -> Self {
        let cause = Some(cause);
        Failure { cause, ..self }
    }

    /// Appends a remedy, which begins with its separator.
    #[must_use]
    pub fn with_remedy(mut self, remedy: impl Into<String>) -> Self {
        let remedy = remedy.into();
        self.message += &remedy;
        self.remedy = Some(remedy);
        self
    }

    /// The message for a caller that knows a better remedy.
    pub fn without_remedy(&self) -> &str {
        let remedy = self.remedy.as_deref().unwrap_or_default();
        self.message.strip_suffix(remedy).unwrap_or(&self.message)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Failure {}

/// Returns a [`Failure`] from the calling function. The arguments are those of `format!`.
#[macro_export]
macro_rules! bail {
    ($($message:tt)+) => {
        return Err($crate::Failure::new(format!($($message)+)))
    };
}

/// Adds context to an error.
pub trait Context<T> {
    /// Turns an error into a failure: `what: error`.
    fn context(self, what: impl FnOnce() -> String) -> Outcome<T>;
}

impl<T, E: fmt::Display> Context<T> for Result<T, E> {
    fn context(self, what: impl FnOnce() -> String) -> Outcome<T> {
        self.map_err(|e| Failure::new(format!("{}: {e}", what())))
    }
}
