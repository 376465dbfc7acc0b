//! The names in a hidden root, on which the process that mounts and the daemon agree
//! (`requests::hidden_root`).

/// The name of the child. `findmnt` shows it behind the source.
///
/// No real name should begin with it. libmount would take that path for one that includes the child
/// already, so each `mount -a` would bind it again.
pub(crate) const CHILD: &str = ".pulsarfs-root";
/// The kernel keeps this name for the child of a mount from the first builds of 1.0.
// Window rc.4: it serves such mounts, and its status does not tell them from newer ones.
pub(crate) const OLD_CHILD: &str = "root";
/// The process that mounts looks this name up when the child is on its directory.
pub(crate) const ATTACHED: &str = "attached";

/// The name of a tripwire in node 1, for a process that may not open file handles.
pub(crate) fn tripwire_name(node: u64) -> String {
    format!(".pulsarfs-tripwire-{node:x}")
}
