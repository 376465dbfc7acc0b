//! Lets this node rehearse the start of each service again and again. Its offer carries the
//! findings.
//!
//! Invariants:
//! - A rehearsal runs nothing without the node's consent, and runs a check only for an address
//!   alone.
//! - A fail-over waits for no rehearsal, except the node's first one.
//! - At most one rehearsal of a service runs at a time, even if the mount hangs.

use super::Services;
use super::questions::Question;
use crate::catalog::Service;
use crate::catalog::kind::GroupKind;
use crate::machine::{Findings, Means, Rehearsal};
use crate::messages::{Progress, ServiceState};
use crate::name::Name;
use crate::world::World;
use cluster::{Instant, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The interval between two rehearsals of a service.
const EVERY: Duration = Duration::from_secs(10);
/// With many services, the interval grows by this much for each.
const EVERY_PER_SERVICE: Duration = Duration::from_millis(500);
/// The number of rehearsals that begin together.
const BURST_MAX: usize = 8;
/// How long a command or a free resource group waits for a rehearsal.
pub(crate) const TIME_MAX: Duration = Duration::from_secs(2);
/// The pause between two looks at the rehearsals that a command waits for.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The time of a rehearsal that should begin at once.
const NOW: Instant = Instant(0);

/// The rehearsals of one service.
pub(crate) struct Series {
    rehearsal: Rehearsal,
    /// `None` until the first one has ended.
    found: Option<Findings>,
    due: Instant,
    is_running: bool,
}

impl World {
    fn rehearsal(&self, node: NodeId, means: &Means, service: &Service) -> Option<Rehearsal> {
        let mut spec = matches!(service.kind(), GroupKind::Program | GroupKind::Kept)
            .then(|| service.spec.clone())?;
        let lines = spec
            .check
            .iter()
            .filter(|_| spec.has_program())
            .chain(&spec.care.before_start)
            .cloned()
            .collect();

        // If a service has only an address, its server runs on every node.
        spec.check.take_if(|_| {
            service.spec.has_program()
                || service.is_stopped
                || self.catalog.maintained.contains(&service.group)
        });

        let mount = self.mount(means, service).ok().flatten();
        let is_fit = self.unfitness(node, means, service).is_none();
        let more_mounts = self.more_mounts(means, service).unwrap_or_default();
        Some(Rehearsal {
            name: service.name.clone(),
            edition: service.edition,
            spec,
            lines,
            mount,
            more_mounts,
            is_fit,
        })
    }
}

impl Services {
    /// Begins the rehearsals that are due. Returns the resource groups that still lack a first
    /// result.
    pub(crate) fn rehearse(self: &Arc<Self>) -> BTreeSet<Name> {
        let Some(world) = self.world.borrow().clone() else {
            return BTreeSet::new();
        };

        let means = self.means();
        let node = self.node.cluster().local();
        let now = self.node.cluster().now();
        let mut all = self.rehearsals.lock();
        all.retain(|name, series| {
            series.is_running || world.catalog.get(name).is_some_and(|own| !own.is_builtin())
        });

        for rehearsal in world
            .catalog
            .services
            .iter()
            .filter_map(|service| world.rehearsal(node, &means, service))
        {
            let known = all.get(&rehearsal.name);
            if known.is_none_or(|series| series.rehearsal != rehearsal) {
                let is_running = known.is_some_and(|series| series.is_running);
                all.insert(
                    rehearsal.name.clone(),
                    Series {
                        rehearsal,
                        found: None,
                        due: NOW,
                        is_running,
                    },
                );
            }
        }

        let every = EVERY.max(EVERY_PER_SERVICE * all.len() as u32);
        let mut due = Vec::from_iter(
            all.values_mut()
                .filter(|series| !series.is_running && series.due <= now),
        );
        due.sort_by_key(|series| series.due);

        for series in due.into_iter().take(BURST_MAX) {
            let spec = &series.rehearsal.spec;
            let pause = if spec.check.is_some() {
                spec.check_every()
            } else {
                every
            };
            series.is_running = true;
            series.due = now + pause;
            self.node
                .spawn(self.clone().rehearse_once(series.rehearsal.clone()));
        }

        let is_new = |service: &&Service| {
            all.get(&service.name)
                .is_some_and(|series| series.found.is_none())
        };
        world
            .catalog
            .services
            .iter()
            .filter(is_new)
            .map(|service| service.group.clone())
            .collect()
    }

    async fn rehearse_once(self: Arc<Self>, rehearsal: Rehearsal) {
        let found = self.machine.rehearse(rehearsal.clone()).await;
        let mut all = self.rehearsals.lock();
        let Some(series) = all.get_mut(&rehearsal.name) else {
            return;
        };

        series.is_running = false;
        let before = series.found.clone();
        if series.rehearsal == rehearsal {
            series.found = Some(found.or(series.found.take()).unwrap_or_default());
        }

        if before.is_none() || before != series.found {
            self.wake.notify_one();
        }
    }

    /// See [`Means::findings`].
    pub(crate) fn findings(&self) -> BTreeMap<Name, Findings> {
        let own = |(name, series): (&Name, &Series)| {
            let found = series
                .found
                .clone()
                .filter(|found| *found != Findings::default())?;
            Some((
                name.clone(),
                Findings {
                    edition: series.rehearsal.edition,
                    ..found
                },
            ))
        };
        self.rehearsals.lock().iter().filter_map(own).collect()
    }

    /// Fills in [`Progress::users`].
    pub(crate) fn add_users(&self, progress: &mut Progress) {
        let all = self.rehearsals.lock();
        for (name, member) in progress
            .members
            .iter()
            .filter(|(_, member)| member.state == ServiceState::Running)
        {
            let found = all
                .get(name)
                .filter(|series| Some(series.rehearsal.edition) == member.runs)
                .and_then(|own| own.found.as_ref());
            progress
                .users
                .extend(found.map(|found| (name.clone(), found.users.clone().unwrap_or_default())));
        }
    }

    /// Rehearses some services of the catalog again, and offers the findings.
    pub(crate) async fn rehearse_again(self: &Arc<Self>, names: &[Name]) {
        for (_, series) in self
            .rehearsals
            .lock()
            .iter_mut()
            .filter(|(name, _)| names.contains(name))
        {
            series.due = NOW;
        }

        let is_open = |name| {
            self.rehearsals
                .lock()
                .get(name)
                .is_some_and(|series| series.is_running || series.due == NOW)
        };
        let renewed = async {
            while names.iter().any(is_open) {
                self.rehearse();
                sleep(POLL_INTERVAL).await;
            }
            self.offer().await
        };
        let _ = timeout(TIME_MAX, renewed).await;
    }

    /// Rehearses services that the catalog does not have yet. Their checks do not run, because the
    /// change may be a dry run.
    pub(crate) async fn rehearse_drafts(&self, drafts: &[Service]) -> BTreeMap<Name, Findings> {
        let world = World {
            config: self.node.config(),
            ..World::default()
        };
        let means = self.means();
        let mut all = BTreeMap::new();
        let each = async {
            for mut rehearsal in drafts
                .iter()
                .filter_map(|draft| world.rehearsal(self.node.cluster().local(), &means, draft))
            {
                rehearsal.spec.check = None;
                let name = rehearsal.name.clone();
                let edition = rehearsal.edition;
                all.extend(
                    self.machine
                        .rehearse(rehearsal)
                        .await
                        .map(|found| (name, Findings { edition, ..found })),
                );
            }
        };
        let _ = timeout(TIME_MAX, each).await;

        // `share add` needs all reasons, and the nodes make no offers before the first service.
        for draft in drafts.iter().filter(|draft| !draft.spec.shares.is_empty()) {
            if let Some(lack) = world.unfitness(self.node.cluster().local(), &means, draft) {
                all.entry(draft.name.clone()).or_default().fault = Some(lack.to_string());
            }
        }
        all
    }

    /// Lets all nodes rehearse the services of some resource groups again, so that a command judges
    /// the present.
    pub(crate) async fn rehearse_everywhere(
        &self,
        world: &World,
        is_meant: impl Fn(&Name) -> bool,
    ) {
        let meant = world
            .catalog
            .services
            .iter()
            .filter(|service| !service.is_builtin() && is_meant(&service.group));
        let names = Vec::from_iter(meant.map(|service| service.name.clone()));
        for node in Vec::from_iter(world.offers.keys().copied().filter(|_| !names.is_empty())) {
            let _: Option<bool> = self
                .ask(node, &Question::RehearseAgain(names.clone()))
                .await;
        }
    }
}
