//! The shell: everything that touches the operating system. It serves mounts; `ops` implements their requests.

mod caller;
mod fence;
mod kernel;
pub mod meters;
mod mount;
mod outlive;
pub mod receive;
mod requests;
mod serve;

pub use fence::BarredProgram;
pub use kernel::Lifetime;
pub use mount::{
    Begun, Child, Detached, MountOptions, TRANSFER_MAX, UnknownOption, Unmount, begin, kernel_lacks, mount, remount, replace,
    split_options, unmount,
};
pub use outlive::handover::{Farewell, Passed, Paused, requeue};
pub use outlive::{Ledger, OldTables, Remains, WaitingRoom};
pub use requests::hidden_root::HiddenRoot;
pub use serve::{Delay, EnableFlags, MountHandle, OnLoss, ServeOptions, Server, serve};
