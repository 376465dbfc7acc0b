//! Bugs that a test of real daemons switches on, to show that it would notice them.
//!
//! Invariant: a build without debug assertions has none of them, and never looks at the file.

use std::path::PathBuf;
use std::sync::OnceLock;

static SWITCH: OnceLock<PathBuf> = OnceLock::new();

/// A rule of the node that a test can break.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Bug {
    /// `snapshot delete` takes a snapshot that a restore needs.
    DeletionIgnoresRestores,
    /// Two restores of the same files run at once.
    RestoresOverlap,
}

/// From now on, this process has a bug while a file exists that is named after it, as
/// `control.RestoresOverlap` beside `control.sock`.
pub fn obey(socket: PathBuf) {
    SWITCH.get_or_init(|| socket);
}

pub(crate) fn is(bug: Bug) -> bool {
    let has_switch = |socket: &PathBuf| socket.with_extension(format!("{bug:?}")).exists();
    cfg!(debug_assertions) && SWITCH.get().is_some_and(has_switch)
}
