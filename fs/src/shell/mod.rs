//! The shell: everything that touches the operating system. It serves mounts; `ops` implements their requests.

mod caller;
mod crash;
mod fence;
mod handover;
mod kernel;
pub mod meters;
mod mount;
mod requests;
mod serve;

pub use crash::{Ledger, Remains, WaitingRoom};
pub use fence::BarredProgram;
pub use handover::{Paused, SavedMount, requeue};
pub use mount::{
    MOUNT_TYPES, MountOptions, TRANSFER_MAX, UnknownOption, Unmount, kernel_lacks, mount, receive_descriptor, remount, replace,
    send_descriptor, split_options, unmount,
};
pub use requests::context::Lifetime;
pub use serve::{Delay, MountHandle, OnLoss, Predecessor, ServeOptions, Server, serve};
