//! What a daemon tells a supervisor at its start.

use super::traces::Supervisors;
use crate::name::Name;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::path::PathBuf;

/// The name of a supervisor's process. It must not contain "pulsard", or `pkill pulsard` would end
/// the supervisors as well.
pub(crate) const SUPERVISOR: &str = "pulsar-keeper";

/// A node's settings that concern its supervisors.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Site {
    /// The node's name.
    pub node: String,
    /// The node's own address.
    pub address: IpAddr,
    /// The sockets of the supervisors.
    #[serde(rename = "keepers")]
    pub supervisors: Supervisors,
    /// The directory for the output of the services.
    pub logs: PathBuf,
    /// Whether systemd runs the daemon. Each supervisor is then a unit too.
    pub is_unit: bool,
}

/// The argument of a supervisor.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Setup {
    #[serde(rename = "seat")]
    pub group: Name,
    pub site: Site,
    /// The supervisor's own unit.
    pub unit: Option<String>,
    /// The daemon gives up soon after this time since the boot, and starts another supervisor.
    pub(crate) start_by: cluster::Instant,
}
