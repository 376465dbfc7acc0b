//! The figures and the problems of a store.

use crate::catalog::Service;
use crate::messages::ServiceState;
use crate::messages::figures::Usage;
use crate::world::World;
use reports::size::human;
use reports::status::{PartitionStatus, Problem, ProblemCode, ServiceStatus, Severity, node_name};

impl World {
    /// Finds an owner of a store whose partitions may take more memory than it has.
    pub(crate) fn oversized(&self, whole: &Service) -> Option<Problem> {
        let excess = |node| {
            let held = self
                .catalog
                .services
                .iter()
                .filter(|other| self.holder(&other.group) == Some(node));
            let needed = held.map(Service::memory_bytes).fold(0, u64::saturating_add);
            self.means(node)
                .memory_bytes
                .filter(|memory| *memory < needed)
                .map(|memory| (node, needed, memory))
        };

        let parts = self
            .catalog
            .parts(&whole.name)
            .filter(|part| part.spec.store.is_some());
        let (node, needed, memory) = parts
            .filter_map(|part| self.holder(&part.group))
            .find_map(excess)?;
        let node = node_name(&self.config, node);
        let needed = human(needed);
        let memory = human(memory);

        let what = format!(
            "node {node} has {memory} of memory, but store {} and the others there may take \
             {needed}",
            whole.name
        );
        let action = "lower max_memory with 'pulsar apply', before the kernel kills the daemon";
        Some(Problem::new(ProblemCode::KvTooLarge, what, action).of_service(&whole.name))
    }

    fn usage(&self, service: &Service) -> Option<Usage> {
        self.live(&service.group)?.progress.usage
    }

    /// Adds the partitions to the status of a store, which gets the state of its worst one.
    pub(crate) fn add_partitions(&self, whole: &Service, summary: &mut ServiceStatus) {
        for (part, store) in self
            .catalog
            .parts(&whole.name)
            .filter_map(|part| Some((part, part.spec.store.as_ref()?)))
        {
            let ServiceStatus {
                group,
                state,
                node,
                term,
                reason,
                ..
            } = self.status_of(part);

            let Usage {
                keys,
                bytes,
                is_full,
                has_space,
            } = self.usage(part).unwrap_or_default();
            match (summary.state, state) {
                (ServiceState::Running, ServiceState::Running) if is_full || !has_space => {
                    summary.reason = "refuses writes".into()
                }
                (ServiceState::Running, ServiceState::Running) => {}
                (ServiceState::Running, _) => {
                    summary.state = state;
                    summary.reason = reason;
                }
                _ => {}
            }

            summary.partitions.push(PartitionStatus {
                group,
                state,
                node,
                term,
                keys,
                bytes,
                max_bytes: store.partition_bytes(),
            });
        }
    }

    pub(crate) fn store_problem(&self, part: &Service, status: &ServiceStatus) -> Option<Problem> {
        let title = part.title();
        let name = part.name.whole();
        if status.state != ServiceState::Running {
            let level = if status.state == ServiceState::Starting {
                Severity::Warning
            } else {
                Severity::Bad
            };
            let action =
                format!("its clients wait; 'pulsar kv status {name}' shows what each node lacks");
            let what = format!("{title} {}", status.reason);
            return Some(
                Problem::new(ProblemCode::KvDown, what, action)
                    .with_severity(level)
                    .of_service(&name),
            );
        }

        let (why, action) = match self.usage(part)? {
            Usage {
                has_space: false, ..
            } => (
                "the disks are full".into(),
                "free some space, or add a disk",
            ),
            Usage {
                is_full: true,
                bytes,
                ..
            } => (
                format!("its keys take {}", human(bytes)),
                "delete keys, or raise max_memory with 'pulsar apply'",
            ),
            _ => return self.lacks_standby(part),
        };

        let what = format!("{title} refuses writes, because {why}");
        Some(Problem::new(ProblemCode::KvFull, what, action).of_service(&name))
    }
}

#[cfg(test)]
mod tests {
    use crate::world::place::tests::{run_on, world};
    use cluster::NodeId;
    use reports::status::ProblemCode;

    #[test]
    fn stores_must_fit_into_the_memory() {
        let mut world = world("a");
        let entry = crate::language::read(b"[kv.a]\nlisten = 1\nmax_memory = '2G'")
            .unwrap()
            .remove(0);
        world.catalog.services.clear();
        world.catalog.set(&entry.name, &entry.spec, None).unwrap();
        for (node, offer) in &mut world.offers {
            offer.means.memory_bytes = Some(u64::from(node.0) << 30);
        }

        assert_eq!(
            world.candidates(&entry.name, &Default::default()),
            [2, 3, 1].map(NodeId)
        );

        for (node, warns) in [(1, true), (2, false)] {
            run_on(&mut world, node, &["a"]);
            assert_eq!(
                world
                    .overview()
                    .problems
                    .iter()
                    .any(|problem| problem.is(ProblemCode::KvTooLarge)),
                warns
            );
        }
    }
}
