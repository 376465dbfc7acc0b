//! The state of all resource groups, as one node has read it: the catalog, each node's offer, and
//! each group's record. The modules here are pure functions of that state.
//!
//! - `lack` says whether a service could start on a node, and `place` chooses the owners. `apart`,
//!   `members`, `checkpoints` and `strays` add their rules to both.
//! - `status` gives the state of any service, and `listeners` that of its port.
//! - `reverts` says when a term has outlived its files.

mod apart;
mod checkpoints;
pub(crate) mod lack;
mod listeners;
mod members;
pub(crate) mod place;
pub(crate) mod reverts;
mod status;
mod strays;

use crate::catalog::{Catalog, Edition, Service, Term};
use crate::handover::Mark;
use crate::lock::Lock;
use crate::machine::Means;
use crate::messages::figures::Inside;
use crate::messages::{Failures, Progress, ServiceState};
use crate::name::Name;
use crate::store::{self, Store};
use crate::unknown::{self, Unknown};
use cluster::config::Revert;
use cluster::{Config, Epoch, Incarnation, NodeId, VecMap};
use failure::Outcome;
use node::Node;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

pub(crate) const CATALOG: &str = "catalog";

/// Says what a node can run. It ends with the node's incarnation, because the next daemon may have
/// other settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Offer {
    pub life: Incarnation,
    #[serde(deserialize_with = "unknown::skip")]
    pub means: Means,
    /// Whether the daemon is stopping.
    pub is_closing: bool,
}

impl Offer {
    pub(crate) fn is_stopping(&self) -> bool {
        self.is_closing || self.means.survey.is_shutting_down
    }

    pub(crate) fn key(node: NodeId) -> String {
        format!("node.{}", node.0)
    }
}

/// The failures of a resource group's earlier terms.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PastFailures {
    /// The nodes that have given up, the most recent one last.
    pub nodes: Vec<NodeId>,
    /// The number of terms that have ended so.
    pub terms: u32,
    pub failures: Failures,
    /// The nodes that have given up before the first service was ready. Time alone does not clear
    /// such a failure.
    pub failed_starts: Vec<NodeId>,
}

/// The state of a resource group, as its newest owner has stored it. It outlives the group, so that
/// the terms of a name only rise.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Record {
    pub owner: Option<(NodeId, Incarnation)>,
    pub term: Term,
    #[serde(deserialize_with = "mark")]
    pub mark: Mark,
    #[serde(deserialize_with = "unknown::skip")]
    pub progress: Progress,
    /// The ids with which each service has last run, in any term.
    pub users: BTreeMap<Name, BTreeMap<String, u32>>,
    #[serde(rename = "history")]
    past_failures: PastFailures,
    /// The catalog at the start of the term.
    began: Edition,
    /// The starts in earlier terms.
    starts: BTreeMap<Name, u64>,
    /// The state of each shim at its last checkpoint, in any term.
    #[serde(deserialize_with = "unknown::skip")]
    checkpoints: BTreeMap<Name, Inside>,
    /// The epoch of the last revert that its writer has known.
    revert: Epoch,
    /// Whether a later revert may have brought it back. The group may have had other owners since.
    #[serde(skip)]
    pub is_outdated: bool,
    #[serde(flatten)]
    unknown: Unknown,
}

/// An unknown mark makes the successor wait longest.
fn mark<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Mark, D::Error> {
    unknown::or(from, Mark::Restarting)
}

impl Record {
    pub(crate) fn key(group: &Name) -> String {
        format!("seat.{group}")
    }

    /// Reads the record of a resource group. `revert` is the last one of the store.
    pub(crate) async fn read(store: &Store, group: &Name, revert: Revert) -> Outcome<Record> {
        let mut record: Record = store.get(&Record::key(group)).await?.unwrap_or_default();
        record.is_outdated = record.owner.is_some() && revert.abandons(record.revert);
        record.revert = revert.epoch;
        Ok(record)
    }

    /// The mark that a successor must expect of the last owner.
    pub(crate) fn last_mark(&self) -> Mark {
        if self.is_outdated {
            Mark::Restarting
        } else {
            self.mark
        }
    }

    pub(crate) fn node(&self) -> Option<NodeId> {
        self.owner.map(|(node, _)| node)
    }

    /// The failures that count for this basis, with those of the newest term.
    pub(crate) fn past_failures(&self, basis: Edition) -> PastFailures {
        if basis != self.progress.basis {
            return PastFailures::default();
        }

        let mut past = self.past_failures.clone();
        let own = &self.progress.failures;
        past.failures.count = past.failures.count.saturating_add(own.count);
        past.failures.last = own.last.clone().or(past.failures.last);
        for (name, count) in &own.late {
            let all = past.failures.late.entry(name.clone()).or_default();
            *all = all.saturating_add(*count);
        }

        if let Some(node) = self
            .node()
            .filter(|_| self.progress.has_given_up && !self.progress.is_leaving)
        {
            past.nodes.retain(|other| *other != node);
            past.nodes.push(node);
            past.terms = past.terms.saturating_add(1);
            // A record from before 1.0 does not say whether its service has served.
            let is_known = self.progress.takes_care || self.progress.members.is_empty();
            if is_known && !self.progress.has_served && !past.failed_starts.contains(&node) {
                past.failed_starts.push(node);
            }
        }

        past
    }

    /// Forgets that a start has failed on a node.
    pub(crate) fn forgive(&mut self, node: NodeId) {
        self.past_failures
            .failed_starts
            .retain(|other| *other != node);
    }

    /// The late starts that count for this basis, without those of the newest term.
    pub(crate) fn late_before(&self, basis: Edition) -> BTreeMap<Name, u32> {
        if basis == self.progress.basis {
            self.past_failures.failures.late.clone()
        } else {
            BTreeMap::new()
        }
    }

    /// Leaves out the starts of a removed service that had the same name.
    pub(crate) fn starts(&self, service: &Service) -> u64 {
        let earlier = self
            .starts
            .get(&service.name)
            .filter(|_| service.added <= self.began);
        let own = self
            .progress
            .members
            .get(&service.name)
            .filter(|_| service.added <= self.began.max(self.progress.edition));
        earlier.unwrap_or(&0) + own.map_or(0, |member| member.starts)
    }

    pub(crate) fn checkpoint(&self, service: &Service) -> Option<&Inside> {
        self.checkpoints
            .get(&service.name)
            .filter(|inside| inside.born == service.born)
    }

    /// The first record of the next term.
    pub(crate) fn succeed(
        &self,
        owner: (NodeId, Incarnation),
        catalog: &Catalog,
        group: &Name,
    ) -> Record {
        let term = self.term.next();
        let basis = catalog.basis(group);
        Record {
            owner: Some(owner),
            term,
            mark: Mark::Held,
            progress: Progress {
                term,
                basis,
                ..Progress::default()
            },
            users: catalog
                .services_in(group)
                .filter_map(|own| Some((own.name.clone(), self.users.get(&own.name)?.clone())))
                .collect(),
            past_failures: self.past_failures(basis),
            began: catalog.edition,
            starts: catalog
                .services_in(group)
                .map(|service| (service.name.clone(), self.starts(service)))
                .collect(),
            checkpoints: catalog
                .services_in(group)
                .filter_map(|own| Some((own.name.clone(), self.checkpoint(own)?.clone())))
                .collect(),
            revert: self.revert,
            is_outdated: false,
            unknown: self.unknown.clone(),
        }
    }

    /// Adds the supervisor's newest report.
    pub(crate) fn update(&mut self, progress: Progress) {
        // If the start works on a node where it has failed, the cause was probably common to all.
        if progress.has_served
            && self
                .node()
                .is_some_and(|node| self.past_failures.failed_starts.contains(&node))
        {
            self.past_failures.failed_starts.clear();
        }

        if progress.basis != self.progress.basis {
            self.past_failures = PastFailures::default();
        } else if progress.is_steady {
            self.past_failures = PastFailures {
                failed_starts: std::mem::take(&mut self.past_failures.failed_starts),
                ..PastFailures::default()
            };
        }

        let shims = progress
            .members
            .iter()
            .filter_map(|(name, member)| Some((name.clone(), member.inside.clone()?)));
        self.checkpoints
            .extend(shims.filter(|(_, inside)| inside.checkpoint_at.is_some()));
        self.progress = progress;
        self.users.append(&mut self.progress.users);

        for inside in self
            .progress
            .members
            .values_mut()
            .filter_map(|member| member.inside.as_mut())
        {
            inside.libraries = None;
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct World {
    pub config: Arc<Config>,
    pub catalog: Catalog,
    /// The offers that are still valid.
    pub offers: VecMap<NodeId, Offer>,
    /// One for each resource group of the catalog.
    pub records: BTreeMap<Name, Record>,
    /// The resource groups whose locks are taken.
    pub holders: BTreeMap<Name, (NodeId, Term)>,
}

/// The label that records a standby before the first service. A catalog would need a file system,
/// which would stay for good.
pub(crate) const STANDBY_LABEL: &str = "pulsar-standby";

/// The nodes with that label. The first catalog takes them over.
pub(crate) fn early_standby(config: &Config) -> Vec<NodeId> {
    let labels = &config.placement.labels;
    let has_label = |node: &NodeId| {
        labels
            .get(node)
            .is_some_and(|own| own.get(STANDBY_LABEL).is_some())
    };
    config.nodes.keys().copied().filter(has_label).collect()
}

impl World {
    pub(crate) async fn load(node: &Node) -> Outcome<World> {
        let mut world = World {
            config: node.config(),
            ..World::default()
        };
        world.catalog.standby = early_standby(&world.config);
        if !store::exists(&world.config) {
            return Ok(world);
        }

        let store = Store::open(node).await?;
        if let Some(catalog) = store.get(CATALOG).await? {
            world.catalog = catalog;
        }

        // That may have waited for an epoch.
        world.config = node.config();
        let is_alive = |(id, life): (NodeId, Incarnation)| {
            world
                .config
                .nodes
                .get(&id)
                .is_some_and(|n| n.up && n.incarnation == life)
        };
        for id in world.config.up() {
            let offer: Option<Offer> = store.get(&Offer::key(id)).await?;
            world.offers.extend(
                offer
                    .filter(|offer| is_alive((id, offer.life)))
                    .map(|offer| (id, offer)),
            );
        }

        let revert = reverts::of_catalog(&world.config);
        for group in world.catalog.groups() {
            let record = Record::read(&store, group, revert).await?;
            let holder = match record.owner {
                _ if record.is_outdated => Lock::of(group).holder(node).await?,
                _ if record.mark == Mark::Released => None,
                Some(owner) if is_alive(owner) => Some((owner.0, record.term)),
                // The lock may have outlived a restart, or have a new holder who still waits.
                _ => Lock::of(group).holder(node).await?,
            };
            world
                .holders
                .extend(holder.map(|holder| (group.clone(), holder)));
            world.records.insert(group.clone(), record);
        }

        Ok(world)
    }

    /// This state without the owners that have died. Their locks last until the recovery.
    pub(crate) fn without_dead_owners(&self, now: &Config) -> World {
        let mut world = self.clone();
        world.holders.retain(|group, (node, _)| {
            let restarts = self
                .live(group)
                .is_some_and(|record| record.mark == Mark::Restarting);
            restarts || now.up().contains(node)
        });
        world
    }

    pub(crate) fn holder(&self, group: &Name) -> Option<NodeId> {
        self.holders.get(group).map(|(node, _)| *node)
    }

    /// A resource group's record, if its writer still holds the group.
    pub(crate) fn live(&self, group: &Name) -> Option<&Record> {
        self.records
            .get(group)
            .filter(|record| {
                self.holders.get(group).copied() == record.node().map(|node| (node, record.term))
            })
            .filter(|record| record.mark != Mark::Released)
    }

    pub(crate) fn past_failures(&self, group: &Name) -> PastFailures {
        self.records
            .get(group)
            .map(|record| record.past_failures(self.catalog.basis(group)))
            .unwrap_or_default()
    }

    /// Whether a service runs its newest edition, and has passed a check.
    pub(crate) fn is_ready(&self, name: &Name) -> bool {
        let is_ready = || {
            let service = self.catalog.get(name)?;
            let member = self.live(&service.group)?.progress.members.get(name)?;
            Some(
                matches!(member.state, ServiceState::Running | ServiceState::Done)
                    && member.runs == Some(service.edition),
            )
        };
        is_ready().unwrap_or(false)
    }

    /// The same state with another catalog.
    pub(crate) fn with(&self, catalog: &Catalog) -> World {
        World {
            catalog: catalog.clone(),
            ..self.clone()
        }
    }

    pub(crate) fn starts(&self, service: &Service) -> u64 {
        self.records
            .get(&service.group)
            .map_or(0, |record| record.starts(service))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::tests::catalog;
    use crate::messages::Condition;

    #[test]
    fn unknown_variants_hide_only_themselves() {
        let listen_address = |kind| {
            serde_json::json!([
                { "name": "a", "born": 1, "address": "[::1]:1", "kind": kind },
                null,
            ])
        };
        let survey = serde_json::json!({
            "units": { "a": "later", "b": "active" }, "criu": { "later": 1 }, "edition": 7,
        });
        let means = serde_json::json!({
            "allowed": ["root"], "survey": survey,
            "doors": [listen_address("later"), listen_address("troupe")],
        });
        let Offer { means, .. } = serde_json::from_value(
            serde_json::json!({ "life": 1, "is_closing": false, "means": means }),
        )
        .unwrap();
        assert_eq!(
            (
                means.allowed.len(),
                means.listen_addresses.len(),
                means.survey.units.len(),
                means.survey.edition
            ),
            (1, 1, 1, Edition(7))
        );

        let inside = serde_json::json!({ "phase": "later", "checkpoint_at": 9 });
        let member = serde_json::json!({
            "state": "later", "reason": "", "runs": 1, "starts": 1, "inside": inside,
        });
        let record = serde_json::json!({
            "term": 3, "mark": "later", "progress": { "members": { "a": member } },
            "checkpoints": { "a": inside }, "later": 1,
        });
        let record: Record = serde_json::from_value(record).unwrap();
        let catalog = catalog("a").unwrap();
        assert!(record.mark == Mark::Restarting && !record.progress.is_idle());

        let next = record.succeed(
            (NodeId(1), Incarnation(1)),
            &catalog,
            &catalog.services[0].name,
        );
        assert_eq!(
            (
                next.term,
                next.checkpoint(&catalog.services[0]).unwrap().checkpoint_at
            ),
            (Term(4), Some(9))
        );
        assert_eq!(serde_json::to_value(next).unwrap()["later"], 1);
    }

    #[test]
    fn a_new_service_counts_its_own_starts() {
        let mut catalog = catalog("a").unwrap();
        let old = catalog.services[0].clone();
        let owner = (NodeId(1), Incarnation::default());
        let term = |before: &Record, catalog: &Catalog| {
            let mut record = before.succeed(owner, catalog, &old.name);
            let member = Condition {
                state: ServiceState::Running,
                reason: Default::default(),
                runs: None,
                starts: 2,
                inside: None,
            };
            record.progress.members.insert(old.name.clone(), member);
            record
        };

        let last = term(&term(&Record::default(), &catalog), &catalog);
        assert_eq!(last.starts(&old), 4);
        catalog.edition = Edition(2);
        catalog.services = Vec::new();
        catalog.set(&old.name, &old.spec, None).unwrap();
        assert_eq!(
            [&last, &term(&last, &catalog)].map(|record| record.starts(&catalog.services[0])),
            [0, 2]
        );
    }

    #[test]
    fn keys_of_later_versions_survive() {
        let store = serde_json::json!({ "partitions": 1, "max_memory": 1 << 20, "later": 1 });
        let service = |name, spec| {
            serde_json::json!({
                "name": name, "seat": name, "spec": spec,
                "edition": 1, "is_stopped": false, "later": 2,
            })
        };
        let services = [
            service("a", serde_json::json!({ "store": store, "later": 3 })),
            service("b", serde_json::json!({ "queue": { "later": 4 } })),
        ];
        let mut catalog: Catalog =
            serde_json::from_value(serde_json::json!({ "services": services, "later": 5 }))
                .unwrap();
        let entry = crate::language::read(b"[kv.a]\nlisten = 1")
            .unwrap()
            .remove(0);

        catalog.set(&entry.name, &entry.spec, None).unwrap();
        catalog.arrange().unwrap();
        let text = serde_json::to_string(&catalog).unwrap();
        assert!(
            (1..=5).all(|number| text.contains(&format!(r#""later":{number}"#))),
            "{text}"
        );

        let world = crate::world::World {
            catalog,
            ..crate::world::place::tests::world("a")
        };
        assert!(world.place(NodeId(1)).is_empty());
        assert!(
            world
                .why_not(NodeId(1), &world.catalog.services[1])
                .unwrap()
                .to_string()
                .contains("queue")
        );
    }
}
