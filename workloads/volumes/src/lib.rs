//! `volumes`: directories with a quota, and the driver that gives them to the containers of Docker
//! and Kubernetes.
//!
//! - `store` creates, clones, resizes and removes volumes.
//! - `binds` gives them to the containers of this node, each with a tenancy.
//! - `heal` binds again after a stop of the daemon, and restarts broken containers.
//! - `shutdown` ends the containers before their volumes.
//! - `serve` is the driver's process. It runs one part for each product: `docker` and
//!   [`kubernetes`].
//!
//! The crate works through a mount, with plain threads. It reaches the daemon only through
//! [`Daemon`].
//!
//! Invariant: the process may end at any moment, and its caller can then repeat the call.

mod binds;
mod clock;
mod daemon;
mod dir;
mod docker;
mod error;
mod heal;
pub mod kubernetes;
mod names;
mod serve;
mod shutdown;
mod socket;
mod store;
#[cfg(test)]
mod testing;

pub use binds::{Bind, is_bind_option};
pub use daemon::{
    Access, Blocked, Broken, Daemon, Grant, PartReport, Replica, Report, Snapshot, Space, Tenancy,
    Trouble, Usage,
};
pub use error::{Context, Error, Kind, Result};
pub use names::{FS_NAME, Handle, Name};
pub use serve::{Part, serve};
pub use store::{Age, Announcement, Lead, Removed, Spec};

use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// The places that belong to one node.
#[derive(Clone, Debug)]
pub struct Site {
    /// The node's name.
    pub node: String,
    /// The directory with the records of the binds.
    pub run_dir: PathBuf,
    /// The file in which the daemon leaves the cluster's settings.
    pub settings: PathBuf,
    /// The path at which Docker looks for the plugin.
    pub docker_socket: PathBuf,
    /// The kubelet's directory, if the node's settings name it.
    pub kubelet_dir: Option<PathBuf>,
    /// Whether this is the machine's own node. A node of a local cluster must leave the machine's
    /// kubelet alone.
    pub owns_machine: bool,
}

/// The volumes of a cluster, as one node sees them.
pub struct Volumes {
    /// The node's daemon.
    pub daemon: Arc<dyn Daemon>,
    /// The node's places.
    pub site: Site,
    /// The binds on which a thread works.
    busy: Mutex<BTreeSet<String>>,
    /// Whether this process has left something for [`Volumes::tidy`].
    has_trash: AtomicBool,
}

impl Volumes {
    /// Touches nothing yet.
    pub fn new(daemon: Arc<dyn Daemon>, site: Site) -> Volumes {
        Volumes {
            daemon,
            site,
            busy: Mutex::default(),
            has_trash: AtomicBool::new(false),
        }
    }
}
