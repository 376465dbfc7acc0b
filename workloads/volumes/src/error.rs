//! Why a call failed: a kind for the caller, and a sentence for the user.

use failure::Failure;
use rustix::io::Errno;
use std::{fmt, io};

/// The result of a call.
pub type Result<T> = std::result::Result<T, Error>;

/// The causes on which a caller acts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The request is wrong, and no repetition helps.
    Invalid,
    /// The volume, the snapshot or the file system does not exist.
    NotFound,
    /// Another volume has the name, or the target.
    Exists,
    /// Another tenant is in the way.
    InUse,
    /// An earlier call still works on the same bind.
    Busy,
    /// The daemon or its mount is down.
    Unavailable,
    /// Any other cause.
    Failed,
}

/// A failed call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    /// The cause.
    pub kind: Kind,
    /// The event, its place, and the remedy.
    pub message: String,
}

impl Error {
    /// Makes an error of this kind.
    pub fn new(kind: Kind, message: impl Into<String>) -> Error {
        Error {
            kind,
            message: message.into(),
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::new(error.message)
    }
}

/// Adds context to the error of a system call.
pub trait Context<T> {
    /// Turns it into `what: error`.
    fn context(self, what: impl FnOnce() -> String) -> Result<T>;
}

impl<T, E: Into<io::Error>> Context<T> for std::result::Result<T, E> {
    fn context(self, what: impl FnOnce() -> String) -> Result<T> {
        self.map_err(|error| explain(&what(), &error.into()))
    }
}

fn explain(what: &str, error: &io::Error) -> Error {
    match Errno::from_io_error(error) {
        Some(Errno::NOTCONN | Errno::CONNABORTED) => {
            Error::new(Kind::Unavailable, format!("{what}: pulsard is not running"))
        }
        _ if error.kind() == io::ErrorKind::StorageFull => Error::new(
            Kind::Failed,
            format!("{what}: {error}; 'pulsar status' says how a full file system gets space"),
        ),
        _ => Error::new(Kind::Failed, format!("{what}: {error}")),
    }
}

/// Turns [`Kind::NotFound`] into `None`.
pub(crate) fn if_found<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind == Kind::NotFound => Ok(None),
        other => other.map(Some),
    }
}
