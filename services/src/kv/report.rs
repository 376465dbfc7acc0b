//! The figures and the problems of a store.

use crate::groups::catalog::Service;
use crate::groups::world::World;
use crate::messages::ServiceState;
use node::report::size::human;
use node::report::status::{Level, PartitionStatus, Problem, ServiceStatus};
use serde::{Deserialize, Serialize};

/// The figures of a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Usage {
    /// The number of its keys.
    pub keys: u64,
    /// Their memory.
    pub bytes: u64,
    /// Whether that has reached its limit.
    pub is_full: bool,
    /// Whether the pool has space for its log.
    pub has_room: bool,
}

impl World {
    fn usage(&self, service: &Service) -> Option<Usage> {
        self.live(&service.seat)?.progress.usage
    }

    /// Adds the partitions to the status of a store, which gets the state of its worst one.
    pub(crate) fn add_partitions(&self, whole: &Service, summary: &mut ServiceStatus) {
        for (part, store) in self.catalog.parts(&whole.name).filter_map(|part| Some((part, part.spec.store.as_ref()?))) {
            let ServiceStatus { seat, state, node, term, reason, .. } = self.status_of(part);
            let Usage { keys, bytes, is_full, has_room } = self.usage(part).unwrap_or_default();
            match (summary.state, state) {
                (ServiceState::Running, ServiceState::Running) if is_full || !has_room => {
                    summary.reason = "refuses writes".into()
                }
                (ServiceState::Running, ServiceState::Running) => {}
                (ServiceState::Running, _) => (summary.state, summary.reason) = (state, reason),
                _ => {}
            }
            summary.partitions.push(PartitionStatus { seat, state, node, term, keys, bytes, max_bytes: store.partition_bytes() });
        }
    }

    pub(crate) fn store_problem(&self, part: &Service, status: &ServiceStatus) -> Option<Problem> {
        let (title, name) = (part.title(), part.name.whole());
        if status.state != ServiceState::Running {
            let level = if status.state == ServiceState::Starting { Level::Warning } else { Level::Bad };
            let action = format!("its clients wait; 'pulsar kv status {name}' shows what each node lacks");
            return Some(Problem { code: "kv_down".into(), level, what: format!("{title} {}", status.reason), action });
        }
        let (why, action) = match self.usage(part)? {
            Usage { has_room: false, .. } => ("the disks are full".into(), "free some space, or add a disk"),
            Usage { is_full: true, bytes, .. } => {
                (format!("its keys take {}", human(bytes)), "delete keys, or raise max_memory with 'pulsar apply'")
            }
            _ => return self.lacks_standby(part),
        };
        let what = format!("{title} refuses writes, because {why}");
        Some(Problem { code: "kv_full".into(), level: Level::Bad, what, action: action.into() })
    }
}
