//! The password of a store or a troupe that listens on a port.
//!
//! Each user of a node can reach a port on `localhost`, so a new listener has no password only if
//! the administrator says so.

use clap::Args;
use failure::{EXIT_USAGE, Failure, Outcome};
use services::Name;
use services::spec::{self, PasswordHash, Spec};
use std::io::Read;
use std::path::{Path, PathBuf};

/// More than any password.
const FILE_BYTES_MAX: u64 = 4096;

#[derive(Debug, Args)]
pub(super) struct PasswordArgs {
    /// A file with the password of the clients. The cluster keeps only its hash
    #[arg(long, value_name = "FILE", requires = "listen")]
    password_file: Option<PathBuf>,
    /// Admit each user of each node without a password
    #[arg(long, requires = "listen", conflicts_with = "password_file")]
    no_password: bool,
}

impl PasswordArgs {
    pub(super) fn hash(&self, name: &Name) -> Result<Option<PasswordHash>, String> {
        let hash_of = |path: &PathBuf| spec::password(name, &read_password(path)?);
        self.password_file.as_ref().map(hash_of).transpose()
    }

    /// Refuses an open listener, unless the administrator has asked for one.
    pub(super) fn require_choice(&self, name: &Name, spec: &Spec) -> Outcome<()> {
        if is_open(spec) && !self.no_password {
            let remedy = "name a file with a password in --password-file";
            return Err(open_listener(name, spec, remedy));
        }
        Ok(())
    }
}

/// Whether it takes calls on a port without a password.
pub(super) fn is_open(spec: &Spec) -> bool {
    spec.listen.is_some() && spec.password.is_none()
}

pub(super) fn open_listener(name: &Name, spec: &Spec, remedy: &str) -> Failure {
    let kind = spec.kind();
    let text = format!(
        "each user of a node could use {kind} {name}; {remedy}, or add --no-password to allow that"
    );
    Failure::new(text).code(EXIT_USAGE)
}

pub(super) fn read_password(path: &Path) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
    read.map(|_| bytes)
        .map_err(|error| format!("cannot read the password in {path:?}: {error}"))
}
