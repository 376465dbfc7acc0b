//! The parts of a running daemon, and the work that needs several of them.
//!
//! Excludes: the choice of the work for a request (`dispatch`), and streams (`transfer`).

pub(crate) mod consent;
pub(crate) mod disks;
mod restart;
mod shutdown;
mod timings;
mod volumes;
pub mod whereabouts;

pub(crate) use shutdown::Shutdown;
pub(crate) use volumes::Volumes;

use crate::disks::ssds::Ssds;
use crate::fullness::SnapshotSpace;
use crate::monitoring::alerts::Alerts;
use crate::monitoring::charts::Charts;
use crate::monitoring::history::History;
use crate::monitoring::problem_events::ProblemEvents;
use crate::mounts::Mounts;
use crate::programs::Viewers;
use crate::quotas::Quotas;
use consensus::shell::launch::Running;
use node::Node;
use services::Services;
use services::shell::Linux;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::watch;

/// The daemon, as commands see it.
pub(crate) struct Commands {
    pub(crate) node: Arc<Node>,
    pub(crate) mounts: Arc<Mounts>,
    pub(crate) services: Arc<Services>,
    pub(crate) history: Arc<History>,
    pub(crate) charts: Arc<Charts>,
    pub(crate) problem_events: ProblemEvents,
    pub(crate) alerts: Arc<Alerts>,
    pub(crate) machine: Arc<Linux>,
    /// The path of the settings, to which disks are added.
    pub(crate) config: PathBuf,
    /// Set when a command asks the daemon to stop.
    pub(crate) stop: watch::Sender<bool>,
    pub(crate) shutdown: Shutdown,
    pub(crate) running: Arc<Running>,
    pub(crate) quotas: Quotas,
    pub(crate) viewers: Arc<Viewers>,
    pub(crate) snapshot_space: SnapshotSpace,
    pub(crate) volumes: Volumes,
    pub(crate) ssds: Arc<Ssds>,
}
