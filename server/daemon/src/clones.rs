//! Remembers that this machine is a clone of a node.
//!
//! The other nodes recognize a clone only while its original runs. So the clone notes their refusal
//! in its state directory, and does not try again when the original reboots.

use failure::{Context, Failure, Outcome, bail};
use std::io::ErrorKind;
use std::path::Path;

/// The file that says where the original runs.
const FILE: &str = "clone";
/// The exit code of a clone's daemon. The unit tells systemd not to start it again.
const EXIT_CLONE: u8 = 78;

fn refusal(finding: &str) -> Failure {
    let text = format!(
        "the cluster has refused this machine as a clone: {finding}. If this machine replaces \
         that one, shut that one down for good, and run 'pulsar recover --admit-clone' and 'pulsar \
         start' here"
    );
    Failure::new(text).code(EXIT_CLONE)
}

/// Notes that the node `name` runs at another address. Returns the error that ends the daemon.
pub(crate) fn note(state_dir: &Path, name: &str, original: &str) -> Failure {
    let finding = format!("{name} already runs at {original}");
    let file = state_dir.join(FILE);
    if let Err(e) = linux::files::replace(&file, finding.as_bytes(), 0o600) {
        tracing::error!("cannot write {}: {e}", file.display());
    }
    refusal(&finding)
}

/// Checks that the daemon may start.
///
/// # Errors
/// If the cluster has refused this machine as a clone.
pub fn check(state_dir: &Path) -> Outcome<()> {
    match std::fs::read_to_string(state_dir.join(FILE)) {
        Ok(finding) => Err(refusal(&finding)),
        Err(_) => Ok(()),
    }
}

/// Lets a clone start again. The cluster refuses it anew if its original still runs.
///
/// # Errors
/// If this machine is no clone, or its state directory cannot be changed.
pub fn admit(state_dir: &Path) -> Outcome<()> {
    let file = state_dir.join(FILE);
    match std::fs::remove_file(&file) {
        Err(e) if e.kind() == ErrorKind::NotFound => {
            bail!("the cluster has not refused this machine as a clone: run 'pulsar start'")
        }
        removed => removed.context(|| format!("cannot remove {}", file.display())),
    }
}
