//! Keeps the kernel's NFS server from giving its clients delegations of Pulsar's files.
//!
//! A client with a delegation stops asking the server about a file's contents and locks. The
//! server recalls a delegation when a program breaks its lease, but only programs on the same
//! machine do that. So the client misses the changes and the locks of other nodes.
//!
//! The only switch holds for the whole machine. So the daemon uses it only when that server opens
//! one of its files, and says so.

use fuse::StopDelegations;
use nix::unistd::{AccessFlags, access};
use node::Node;
use reports::events::Kind;
use reports::status::{Problem, ProblemCode, Status};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

const LEASES_ENABLE: &str = "/proc/sys/fs/leases-enable";

fn has_leases() -> io::Result<bool> {
    match std::fs::read_to_string(LEASES_ENABLE) {
        Ok(setting) => Ok(setting.trim() != "0"),
        // A kernel without this setting has no leases.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// The callback for the mounts of a node.
pub(crate) fn stopper(node: &Arc<Node>) -> StopDelegations {
    let node = Arc::downgrade(node);
    Arc::new(move || {
        if has_leases().is_ok_and(|has| !has) {
            return true;
        }
        if std::fs::write(LEASES_ENABLE, "0").is_err() {
            return false;
        }

        if let Some(node) = node.upgrade() {
            let text = "the kernel's NFS server exports Pulsar's files, so pulsard has set \
                        fs.leases-enable = 0 for this machine; its clients would miss the changes \
                        and the locks of other nodes otherwise";
            node.events().inform(Kind::Mount, text.to_owned());
        }
        true
    })
}

/// Adds the note if this machine exports a Pulsar mount, and the daemon cannot turn leases off.
pub(crate) fn add_to(status: &mut Status) {
    if !has_leases().is_ok_and(|has| has) || access(LEASES_ENABLE, AccessFlags::W_OK).is_ok() {
        return;
    }

    match linux::nfs::pulsar_exports() {
        Ok(exports) if exports.is_empty() => {}
        Ok(exports) => status.notes.push(note(&status.node, &exports)),
        Err(error) => tracing::warn!(%error, "cannot read the exports of the NFS server"),
    }
}

fn note(node: &str, exports: &[PathBuf]) -> Problem {
    let dirs = Vec::from_iter(exports.iter().map(|dir| format!("{dir:?}")));
    let what = format!(
        "node {node} exports {} over NFS while leases are on, and pulsard cannot turn them off, \
         so clients get errors, or miss the changes and the locks of other nodes",
        dirs.join(" and ")
    );
    let action = "set fs.leases-enable = 0 with sysctl and in /etc/sysctl.d on each node that can \
                  be the gateway, and then restart the NFS server";
    Problem::new(ProblemCode::NfsDelegations, what, action).of_node(node)
}
