//! The entries of the services in the report.

use crate::borders::Protocol;
use crate::states::{MemberStanding, ServiceState};
use serde::{Deserialize, Serialize};

/// The kinds of things that run on resource groups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServiceKind {
    /// A service of `pulsar ha`.
    #[default]
    Service,
    /// A store of `pulsar kv`.
    Store,
    /// A troupe of `pulsar troupe`.
    Troupe,
}

impl ServiceKind {
    /// The command for this kind.
    pub fn command(self) -> &'static str {
        match self {
            ServiceKind::Service => "pulsar ha",
            ServiceKind::Store => "pulsar kv",
            ServiceKind::Troupe => "pulsar troupe",
        }
    }
}

/// One partition of a store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionStatus {
    /// Its resource group.
    #[serde(rename = "seat")]
    pub group: String,
    /// Whether it serves calls, or why it does not.
    pub state: ServiceState,
    /// Its owner.
    pub node: Option<String>,
    /// The number of owners that it has had.
    pub term: u64,
    /// The number of its keys, some seconds ago.
    pub keys: u64,
    /// Their memory.
    pub bytes: u64,
    /// The memory at which it refuses to grow.
    pub max_bytes: u64,
}

/// One member of a troupe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberStatus {
    /// The node that holds its resource group.
    pub node: Option<String>,
    /// Whether its program is current.
    pub state: MemberStanding,
    /// The number of calls that it has finished, some seconds ago.
    pub applied: u64,
}

/// One directory that a service offers over NFS or SMB.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShareStatus {
    /// The name that the administrator has given it.
    pub name: String,
    /// How clients reach it.
    pub protocol: Protocol,
    /// What clients mount, such as `10.0.0.102:/www`.
    pub address: String,
    /// Its file system, unless that is deleted.
    pub fs: Option<String>,
    /// The present path of its directory in there. Only a list of the services looks for it.
    pub path: Option<String>,
    /// The networks that may mount it over NFS.
    pub clients: Vec<String>,
    /// Whether clients can change nothing.
    pub read_only: bool,
    /// Whether a client's root keeps its rights.
    pub allow_root: bool,
    /// Whether its server has said so, some seconds ago.
    pub is_served: bool,
    /// Why its server does not serve it, although that runs.
    pub fault: Option<String>,
}

/// One service, store or troupe. A store has the node of its first partition, and the state of its
/// worst one. A troupe has those of its leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceStatus {
    /// The name that the administrator has given it.
    pub name: String,
    /// Whether it runs, or why it does not.
    pub state: ServiceState,
    /// The node that holds its resource group.
    pub node: Option<String>,
    /// The number of owners that its resource group has had.
    pub term: u64,
    /// Why it is not running, as the end of a sentence about the service.
    pub reason: String,
    /// Whether it waits for the promotion of a replica. That is no problem.
    #[serde(default)]
    pub awaits_promotion: bool,
    /// The first service of its group.
    #[serde(rename = "seat")]
    pub group: String,
    /// The IP addresses that move with it.
    pub addresses: Vec<String>,
    /// The number of its starts on all nodes.
    pub starts: u64,
    /// One sentence for each node that could not take it.
    pub ineligible: Vec<String>,
    /// Whether it is a service, a store or a troupe.
    #[serde(default)]
    pub kind: ServiceKind,
    /// The file system that has its directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fs: Option<String>,
    /// Those that have its further directories.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub more_fs: Vec<String>,
    /// Its directories, each as `FS:/PATH`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dirs: Vec<String>,
    /// The address on which the nodes listen for its clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listen: Option<String>,
    /// The time of its last durable checkpoint, in seconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint_at: Option<u64>,
    /// The members of a troupe.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<MemberStatus>,
    /// The number of its calls.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub calls: Option<u64>,
    /// The number of those on which its members have disagreed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disagreements: Option<u64>,
    /// The size of its log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_bytes: Option<u64>,
    /// The size at which it refuses calls.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_log_bytes: Option<u64>,
    /// The partitions of a store.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub partitions: Vec<PartitionStatus>,
    /// The shares of a file server.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shares: Vec<ShareStatus>,
    /// Those problems of the cluster that concern it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<super::Problem>,
}
