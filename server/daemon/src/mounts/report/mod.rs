//! Describes the mounts and their programs, for the status, the services and the driver.

pub(super) mod blocklist;
mod broken;
pub(crate) mod delegations;
pub(crate) mod events;
pub(crate) mod hidden;
pub(crate) mod refusals;
pub(crate) mod sync_troubles;
pub(crate) mod twice;
mod volume_paths;
pub(super) mod writable;
