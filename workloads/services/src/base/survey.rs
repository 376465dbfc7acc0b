//! Looks at this machine for what the services need, and for processes that could rival them.

use super::Services;
use super::questions::Question;
use crate::catalog::Service;
use crate::machine::{StrayInstance, Survey, Trial};
use crate::name::Name;
use crate::spec::{Fence, ROOT, Spec};
use crate::world::World;
use crate::world::lack::paths_on;
use cluster::{FsId, Instant, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::{timeout, timeout_at};

/// The age at which a survey of the machine is repeated.
pub(crate) const SURVEY_AGE_MAX: Duration = Duration::from_secs(10);
/// The time of a survey that should be repeated at once.
const LONG_AGO: Instant = Instant(0);
/// How long a survey may take.
const SURVEY_TIME_MAX: Duration = Duration::from_secs(2);

/// The newest survey of this machine.
#[derive(Clone, Default)]
pub(super) struct LastSurvey {
    pub found: Survey,
    taken: Instant,
}

/// The description to survey on a node that allows no trial of CRIU.
fn without_shim(spec: Spec) -> Spec {
    Spec {
        keep: None,
        hold: false,
        troupe: None,
        ..spec
    }
}

/// A service's unit with its directories.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UnitDirs {
    pub service: Name,
    pub unit: String,
    /// Each with its file system, and its path in there.
    dirs: Vec<(FsId, PathBuf)>,
}

impl UnitDirs {
    /// `None` for a service without a unit, or without a directory.
    pub(crate) fn new<'a>(
        service: &Name,
        unit: Option<&String>,
        places: impl Iterator<Item = (FsId, &'a Path)>,
    ) -> Option<UnitDirs> {
        let dirs = Vec::from_iter(places.map(|(fs, dir)| (fs, dir.to_owned())));
        let unit = unit.filter(|_| !dirs.is_empty())?;
        Some(UnitDirs {
            service: service.clone(),
            unit: unit.clone(),
            dirs,
        })
    }

    pub(crate) fn of(service: &Service) -> Option<UnitDirs> {
        UnitDirs::new(&service.name, service.spec.unit.as_ref(), service.places())
    }
}

impl Services {
    /// The result of this machine's trial of CRIU.
    pub(crate) fn criu(&self) -> Option<Trial> {
        self.survey.lock().found.criu.clone()
    }

    /// Lets this node look at its machine again now.
    pub(crate) fn survey_soon(&self) {
        self.survey.lock().taken = LONG_AGO;
        self.wake.notify_one();
    }

    /// Repeats the survey if the catalog has changed, or if it is older than `age_max`.
    pub(crate) async fn renew_survey(&self, age_max: Duration) {
        let now = self.node.cluster().now();
        let LastSurvey { found: old, taken } = self.survey.lock().clone();
        let Some(world) = self.world.borrow().clone() else {
            return;
        };

        let libraries = world
            .catalog
            .services
            .iter()
            .flat_map(|service| world.libraries(service))
            .map(|(path, _)| path.clone());

        // A trial of CRIU and a look at any file need consent.
        let is_trusted = self.machine.means().allows(ROOT);
        let libraries = BTreeSet::from_iter(libraries.filter(|_| is_trusted));
        let is_complete = old.criu != Some(Trial::Running)
            && libraries
                .iter()
                .all(|path| old.libraries.contains_key(path));
        if world.catalog.edition == old.edition && now.since(taken) < age_max && is_complete {
            return;
        }

        let services = world.catalog.services.iter();
        let specs = services.map(|service| service.spec.clone());
        let specs = if is_trusted {
            specs.collect()
        } else {
            specs.map(without_shim).collect()
        };

        let known = old.stray_instances.unwrap_or_default();
        let (found, instances, writers) = tokio::join!(
            timeout(SURVEY_TIME_MAX, self.machine.survey(specs, libraries)),
            Box::pin(self.survey_instances(&world, &known, SURVEY_TIME_MAX)),
            Box::pin(timeout(SURVEY_TIME_MAX, self.survey_writers(&world))),
        );
        let mut last = self.survey.lock();
        last.found = Survey {
            edition: world.catalog.edition,
            stray_instances: Some(instances),
            outside_writers: writers.unwrap_or(old.outside_writers),
            ..found.unwrap_or_else(|_| last.found.clone())
        };
        last.taken = now;
    }

    /// The services in whose directories this node's own instance of their unit works, each with a
    /// process of that instance. This only looks, so it needs no consent.
    pub(crate) async fn own_instances(&self, units: &[UnitDirs]) -> BTreeMap<Name, String> {
        let means = self.machine.means();
        let config = self.node.config();
        let mut found = BTreeMap::new();
        for UnitDirs {
            service,
            unit,
            dirs,
        } in units
        {
            let places = dirs.iter().map(|(fs, dir)| (*fs, dir.as_path()));
            let paths = paths_on(&config, &means, places);
            if let Some(process) = self.machine.stray_process(unit.clone(), paths).await {
                found.insert(service.clone(), process);
            }
        }
        found
    }

    /// The same for any node. `None` if it gives no answer.
    pub(crate) async fn instances_on(
        &self,
        node: NodeId,
        units: &[UnitDirs],
    ) -> Option<BTreeMap<Name, String>> {
        if units.is_empty() || node == self.node.cluster().local() {
            return Some(self.own_instances(units).await);
        }
        self.ask(node, &Question::StrayInstances(units.to_vec()))
            .await
    }

    /// Computes [`crate::Survey::stray_instances`]. For a node that gives no answer within `limit`,
    /// the `last` result stays.
    pub(crate) async fn survey_instances(
        &self,
        world: &World,
        last: &BTreeMap<Name, StrayInstance>,
        limit: Duration,
    ) -> BTreeMap<Name, StrayInstance> {
        let units = Vec::from_iter(world.catalog.services.iter().filter_map(UnitDirs::of));
        let local = self.node.cluster().local();
        let is_silent = |node: &NodeId| *node != local && !world.offers.contains_key(node);
        let silent = world.config.up().into_iter().filter(is_silent);

        let deadline = tokio::time::Instant::now() + limit;
        let mut found = BTreeMap::new();
        for node in std::iter::once(local).chain(silent) {
            if let Ok(Some(answer)) = timeout_at(deadline, self.instances_on(node, &units)).await {
                for (service, process) in answer {
                    found.insert(service, StrayInstance { node, process });
                }
            } else {
                let mut kept = last.clone();
                kept.retain(|_, instance| instance.node == node);
                found.append(&mut kept);
            }
        }
        found
    }

    /// Computes [`crate::Survey::outside_writers`].
    pub(crate) async fn survey_writers(&self, world: &World) -> BTreeMap<Name, String> {
        let means = self.machine.means();
        let mut dirs = BTreeMap::new();
        for service in &world.catalog.services {
            let paths = world.dirs_on(&means, service);
            if !paths.is_empty() && service.spec.fence != Fence::Waived {
                dirs.insert(service.name.clone(), paths);
            }
        }
        self.machine.outside_writers(dirs).await
    }
}
