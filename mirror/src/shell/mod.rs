//! Shells: they run the cores on tokio, over devices and the cluster's messaging. Only
//! `devices::file` touches the operating system.
//!
//! Each module imports only from the rows below its own, and `tidy` checks that:
//!
//! | layer | job |
//! |---|---|
//! | `mirror` | starts one node's part, and passes views and messages to the layers below |
//! | `repairs` | makes copies agree: the recovery, the resync, the scrub, and clearing |
//! | `client` | writes to the copies of a mirror, reads them, and mends single blocks |
//! | `server` | fences the requests to this node's disks, and answers them from one copy |
//! | `disk` | runs one disk: its log, its checkpoints, its reads, its growth and its front |
//! | `config_copy` | a disk's copy of the configuration |
//! | `devices` | the devices below a disk |
//! | `governor`, `meters`, `tasks` | make background work wait; count calls; own tasks |

pub(crate) mod client;
pub mod config_copy;
pub(crate) mod devices;
pub(crate) mod disk;
pub(crate) mod governor;
pub mod meters;
pub(crate) mod mirror;
pub(crate) mod repairs;
pub(crate) mod server;
pub(crate) mod tasks;
