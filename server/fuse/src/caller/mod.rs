//! Inspects the programs that make requests.
//!
//! The kernel says little about the purpose of a request, or about its caller. [`Thread`] reads the
//! missing facts from `/proc`.

mod descriptors;
mod flocks;
pub(super) mod loss_reports;
mod nfs_server;
mod occupied;
pub(super) mod permissions;
mod polling;
mod process;
mod programs;
mod rights;
mod syscall;
mod users;
mod watches;

pub(super) use flocks::Flocks;
pub(super) use nfs_server::NfsServer;
pub(super) use occupied::Occupied;
pub(super) use process::{Fate, SessionId, Ticks};
pub(super) use programs::{
    Actor, Actors, Census, OldestProcess, PROC_WAIT_MAX, Program, Recognition, patiently,
};
pub use programs::{DRIVER_NAME, IsService};
pub(super) use rights::Rights;
pub(super) use syscall::{SyncCall, WriteCall};
pub use users::{Reliance, ReliantProgram};
pub(super) use users::{is_mapped, reliant_programs};
pub(super) use watches::{Mask, Scanner, Watches};

/// A thread that waits for a reply, by its id; 0 stands for none. The daemon cannot inspect threads
/// in other process namespaces.
#[derive(Clone, Copy, Debug)]
pub(super) struct Thread(pub(super) u32);
