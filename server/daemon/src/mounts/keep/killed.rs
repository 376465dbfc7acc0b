//! Lets a daemon end that was killed together with its descriptor keepers.
//!
//! A thread that purges the kernel's cache can wait for a page whose request nobody has read yet.
//! Not even SIGKILL ends that wait. The kernel would fail the request once the last descriptor of
//! the connection is closed, but the waiting thread has one. After a plain crash the descriptor
//! keeper answers the request. Without a keeper, another process must abort the connection.
//!
//! Invariant: only a connection of this node that nobody can serve is aborted. Whatever `/proc`
//! does not show counts against an abort.
//!
//! Excludes: a daemon in another process namespace. Its successor aborts the connection when it
//! replaces the mount (`restore`).

use super::fd_keeper::FdKeepers;
use crate::mounts::{record, table};
use crate::process::Process;
use crate::settings::Settings;
use crate::stuck::{awaited_connections, connections_of, is_stuck};
use failure::{Context, Outcome};
use fuse::Connection;
use linux::Device;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::time::Duration;

/// How often [`wait_gone`] looks at the daemon.
const STEP: Duration = Duration::from_millis(20);

/// The connections that keep a killed daemon from ending, and that no descriptor keeper has.
fn dead_connections(settings: &Settings, daemon: Process) -> Option<BTreeSet<Device>> {
    let mut dead = awaited_connections(daemon)?;
    if dead.is_empty() {
        // This kernel does not name them.
        dead = record::devices_in_place(&settings.state_dir, &table::mounted().ok()?);
    }

    for keeper in FdKeepers::of(settings).processes().ok()? {
        // A killed keeper can hang in the same way.
        if keeper.has_ended() || is_stuck(keeper) {
            continue;
        }

        let kept = connections_of(keeper)?;
        if kept.is_empty() {
            // It may have any of them.
            return None;
        }
        dead.retain(|device| !kept.contains(device));
    }
    Some(dead)
}

/// Aborts the connections that keep this node's killed daemon from ending. Does nothing to a daemon
/// that runs, or that can end by itself.
///
/// # Errors
/// If the kernel refuses the abort.
pub fn release(settings: &Settings, daemon: Process) -> Outcome<()> {
    for device in dead_connections(settings, daemon).unwrap_or_default() {
        let what = || {
            format!(
                "the killed pulsard (process {}) waits for its mount with the device {device}; run \
                 'umount -f' on that mount, because this command cannot abort it",
                daemon.pid
            )
        };
        let connection = match Connection::find(device) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            found => found.context(what)?,
        };

        // The daemon may have ended meanwhile, and another mount may have got the number.
        if dead_connections(settings, daemon).is_some_and(|dead| dead.contains(&device)) {
            connection.abort().context(what)?;
        }
    }
    Ok(())
}

/// Waits until this node's daemon has ended, and [`release`]s it if it cannot. Returns false if
/// that takes too long.
///
/// # Errors
/// Those of [`release`].
pub fn wait_gone(settings: &Settings, daemon: Process, limit: Duration) -> Outcome<bool> {
    let mut waited = Duration::ZERO;
    while !daemon.wait_gone(STEP) {
        waited += STEP;
        if waited >= limit {
            return Ok(false);
        }
        release(settings, daemon)?;
    }
    Ok(true)
}
