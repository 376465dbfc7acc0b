//! The daemon's tasks for the shims of a resource group.
//!
//! Invariant: the tasks have ended before the group's lock is released.

use crate::base::Services;
use crate::catalog::kind::GroupKind;
use crate::catalog::{Edition, Service, Term};
use crate::checkpoints::checkpointer::{Checkpointer, Insides};
use crate::messages::figures::Phase;
use crate::messages::{Orders, Progress, ServiceState};
use crate::name::Name;
use crate::reason::Reason;
use crate::{checkpoints, troupes};
use cluster::{Incarnation, watch};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use tokio::task::{AbortHandle, JoinSet};

/// The tasks of one term.
pub(crate) struct Checkpointers {
    tasks: JoinSet<Infallible>,
    running: BTreeMap<(Name, Edition), AbortHandle>,
    pub insides: Arc<watch::Sender<Insides>>,
}

impl Checkpointers {
    pub(crate) fn new() -> Checkpointers {
        Checkpointers {
            tasks: JoinSet::new(),
            running: BTreeMap::new(),
            insides: Arc::new(watch::Sender::new(Insides::new())),
        }
    }

    /// Runs a task for each shim that the resource group may have. A service that retires still
    /// needs its task.
    pub(crate) fn follow(
        &mut self,
        services: &Arc<Services>,
        all: &[Service],
        (group, term, life): (&Name, Term, Incarnation),
    ) {
        let wanted = Vec::from_iter(
            all.iter()
                .filter(|service| service.group == *group && service.has_shim()),
        );
        let is_wanted = |(name, born): &(Name, Edition)| {
            wanted
                .iter()
                .any(|service| (&service.name, service.born) == (name, *born))
        };
        for (_, task) in self.running.iter().filter(|(key, _)| !is_wanted(key)) {
            task.abort();
        }

        self.running.retain(|key, _| is_wanted(key));
        while self.tasks.try_join_next().is_some() {}
        for service in wanted {
            self.running
                .entry((service.name.clone(), service.born))
                .or_insert_with(|| {
                    let services = services.clone();
                    let service = service.clone();
                    let insides = self.insides.clone();
                    let checkpointer = Checkpointer {
                        services,
                        service,
                        term,
                        life,
                        insides,
                    };

                    if checkpointer.service.kind() == GroupKind::Kept {
                        self.tasks.spawn(checkpoints::attend(checkpointer))
                    } else {
                        self.tasks.spawn(troupes::relay(checkpointer))
                    }
                });
        }
    }

    /// Completes the orders for a supervisor.
    pub(crate) fn describe(&self, orders: &mut Orders) {
        let insides = self.insides.borrow();
        for member in orders
            .members
            .iter_mut()
            .filter(|member| member.spec.is_kept())
        {
            let inside = insides
                .get(&member.name)
                .filter(|inside| inside.born == member.born);
            member.phase = inside
                .map(|inside| inside.phase.clone())
                .unwrap_or_default();
        }
    }

    /// Completes a supervisor's report. The supervisor knows only that a shim runs.
    pub(crate) fn complete(&self, progress: &mut Progress) {
        let insides = self.insides.borrow();
        for (name, born) in self.running.keys() {
            let Some(member) = progress.members.get_mut(name) else {
                continue;
            };

            member.inside = insides
                .get(name)
                .filter(|inside| inside.born == *born)
                .cloned();
            match member
                .inside
                .as_ref()
                .map_or(&Phase::Unknown, |inside| &inside.phase)
            {
                _ if member.state != ServiceState::Running => {}
                Phase::Running => {}
                Phase::Unknown => {
                    member.state = ServiceState::Starting;
                    member.reason = Reason::NotReady;
                }
                Phase::Restoring => {
                    member.state = ServiceState::Starting;
                    member.reason = Reason::Restoring;
                }
                Phase::Done => member.state = ServiceState::Done,
                Phase::Stuck(why) => {
                    member.state = ServiceState::Stuck;
                    member.reason = why.clone();
                }
            }
        }
    }

    pub(crate) async fn end(mut self) {
        self.tasks.shutdown().await;
    }
}
