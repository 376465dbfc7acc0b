//! `fuse`: serves a [`fs::FileSystem`] to the Linux kernel. `fs` decides what each operation does.
//!
//! Each module imports only from the rows below its own, and `tidy` checks that:
//!
//! | layer | job |
//! |---|---|
//! | `serve` | [`Server`] runs the mounts of one file system, and routes their requests |
//! | `outlive`, `watchers` | let a mount survive its daemon; pick the changes that get events |
//! | `echo` | makes the kernel raise these `inotify` events |
//! | `requests` | answers the kernel, with one file for each kind of request |
//! | `loss_guard` | blocks the programs that have lost changes |
//! | `mappings`, `event_state` | the tables of shared mappings, and those of events |
//! | `helper` | a process that makes calls through the mount, and holds locks in it |
//! | `kernel`, `handles` | keep the kernel's caches coherent; the table of open files |
//! | `mount_state` | the facts that the next daemon needs, in shared memory |
//! | `activity` | counts the requests of each process while `pulsar top` runs |
//! | `caller`, `mount` | only wrap Linux: read `/proc` about a caller; make and remove mounts |
//!
//! `requests` has the folders `names`, `attributes`, `data` and `locks`. For example, `fsync` is in
//! `requests/data/fsync.rs`, and `requests/tripwire` catches `sync`.

mod activity;
mod caller;
mod echo;
mod event_state;
mod handles;
mod helper;
mod kernel;
mod loss_guard;
mod mappings;
mod mount;
mod mount_state;
mod outlive;
mod requests;
mod serve;
mod watchers;

pub use activity::{BusyFile, ProcessActivity, ProcessName, Recording, RequestCounts};
pub use caller::{DRIVER_NAME, IsService, Reliance, ReliantProgram};
pub use echo::program as echo_program;
pub use event_state::counters::EventReport;
pub use helper::program as helper_program;
pub use kernel::Lifetime;
pub use kernel::own_fds::{another_descriptor, join_connection};
pub use kernel::unanswered::Unanswered;
pub use loss_guard::{BlockReason, BlockedProgram, Lost, LostLock};
pub use mount::fusectl::{Connection, connection_in};
pub use mount::{
    Begun, Child, Detached, MountOptions, SharedMount, TRANSFER_MAX, UnknownOption, Unmount,
    allow_writes, begin, cover, is_disconnected, kernel_lacks, mount, mount_plain, open_fuse,
    remount, remount_alone, replace, require_directory, share, split_options, unmount,
};
pub use mount_state::{MountState, WritebackFailure};
pub use outlive::decoders;
pub use outlive::handover::{Passed, Paused, SavedMount, requeue};
pub use outlive::{EndedMount, HeldRequests, InheritedMount};
pub use requests::border::{Border, Share};
pub use requests::context::{ConfirmLock, OnLoss, StopDelegations};
pub use requests::gates::{CachesAlways, ServiceDirectories};
pub use requests::hidden_root::HiddenRoot;
pub use requests::sharing::{OnRefusal, Refusal, RefusedOpen, SharesMappings};
pub use requests::tripwire::{OnSyncTrouble, SyncTrouble};
pub use serve::{Delay, MountHandle, ServeOptions, Server, serve};
