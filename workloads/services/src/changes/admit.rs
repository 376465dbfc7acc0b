//! Refuses a change that would give two machines one address, or take a healthy service down for
//! good.

use crate::base::Services;
use crate::base::questions::Question;
use crate::catalog::kind::GroupKind;
use crate::catalog::{Catalog, Service};
use crate::machine::Findings;
use crate::name::Name;
use crate::world::World;
use crate::world::lack::Lack;
use cluster::NodeId;
use core::net::IpAddr;
use failure::{Failure, Outcome};
use reports::status::node_name;
use std::collections::BTreeMap;

impl World {
    /// Whether a service is healthy, or may be: in a maintenance, the administrator can run its
    /// unit by hand.
    fn may_run(&self, service: &Service) -> bool {
        self.is_ready(&service.name) || self.catalog.maintained.contains(&service.group)
    }

    pub(crate) fn require_no_maintenance(
        &self,
        Service {
            name,
            group,
            is_stopped,
            ..
        }: &Service,
    ) -> Outcome<()> {
        if !self.catalog.maintained.contains(group) || *is_stopped {
            return Ok(());
        }
        Err(Failure::new(format!(
            "service {name} is in maintenance, and this would stop it; run 'pulsar ha maintenance \
             {name} --cancel' or 'pulsar ha stop {name}' first"
        )))
    }

    /// Fails if the way to the state `after` would take a service down that runs now.
    pub(crate) fn spare_running(&self, after: &World) -> Outcome<()> {
        let next = &after.catalog;
        let is_excused = |lack: &Lack| match lack {
            Lack::After(other) => next
                .get(other)
                .is_some_and(|other| after.stopped_before(other).is_none()),
            _ => false,
        };
        for new in next
            .services
            .iter()
            .filter(|new| new.kind() == GroupKind::Program)
        {
            let Some(old) = self.catalog.get(&new.name).filter(|old| self.may_run(old)) else {
                continue;
            };

            // An address that the owner cannot add ends its term.
            if self.interrupts(old, next)
                || old.spec.ip != new.spec.ip && self.stopped_before(old).is_none()
            {
                self.require_no_maintenance(old)?;
                after.require_start(new, is_excused)?;
            }

            let fault = |world: &World, own| {
                world
                    .means(self.holder(&old.group)?)
                    .findings(own)?
                    .fault
                    .clone()
            };
            if old.spec.check != new.spec.check
                && old.edition == new.edition
                && fault(self, old).is_none()
                && let Some(why) = fault(after, new)
            {
                return Err(Failure::new(format!(
                    "service {} would fail its new check: its node {why}; nothing was changed",
                    new.name
                )));
            }
        }

        Ok(())
    }

    /// Fails if a restart of a service would take it down, or one that follows it.
    pub(crate) fn require_restart(
        &self,
        service: &Service,
        is_excused: impl Fn(&Lack) -> bool,
    ) -> Outcome<()> {
        self.require_no_maintenance(service)?;
        let restarted = self
            .catalog
            .active(&service.group)
            .skip_while(|other| other.name != service.name);
        for other in restarted.filter(|other| self.is_ready(&other.name)) {
            self.require_start(other, &is_excused)?;
        }
        Ok(())
    }

    /// Fails if no node could start a service that runs now. `is_excused` accepts the lacks that
    /// will pass by themselves.
    fn require_start(&self, service: &Service, is_excused: impl Fn(&Lack) -> bool) -> Outcome<()> {
        let mut reasons = Vec::new();
        for (&node, info) in &self.config.nodes {
            let means = self.means(node);
            let is_owner = self.holder(&service.group) == Some(node);
            let counts = |lack: &Lack| {
                !(is_excused(lack) || is_owner && self.absence(node).as_ref() == Some(lack))
            };
            let Some(lack) = self.lacks(node, means, service).find(counts) else {
                return Ok(());
            };
            reasons.push(format!("{} {lack}", info.name));
        }

        let name = &service.name;
        let reasons = reasons.join(", ");
        Err(Failure::new(format!(
            "service {name} keeps running, because it could not start again: {reasons}; correct \
             that, or run 'pulsar ha stop {name}' first"
        )))
    }

    /// Describes the way to `next`, in one line for each service that changes.
    pub(crate) fn plan_for(&self, next: &Catalog) -> Vec<String> {
        let after = self.with(next);
        let side_effect = |old: &Service| match after.expected_orders(&old.group) {
            _ if !self.interrupts(old, next) => None,
            None => Some("and move it to another node"),
            Some(orders) => Some(if orders.keeps(&old.name) {
                "and restart it with its group"
            } else {
                "and stop it"
            }),
        };
        self.catalog.plan_for(next, side_effect)
    }

    fn is_new_address(&self, ip: IpAddr) -> bool {
        self.catalog
            .services
            .iter()
            .flat_map(|service| &service.spec.ip)
            .all(|known| known.ip != ip)
    }

    fn require_free(&self, node: NodeId, found: &BTreeMap<Name, Findings>) -> Outcome<()> {
        let mut taken = found
            .iter()
            .flat_map(|(name, found)| found.taken.iter().map(move |ip| (name, *ip)));
        taken
            .find(|(_, ip)| self.is_new_address(*ip))
            .map_or(Ok(()), |(name, ip)| {
                Err(Failure::new(format!(
                    "service {name}: node {} has the address {ip} already; remove it from that \
                     machine's own settings; nothing was changed",
                    node_name(&self.config, node)
                )))
            })
    }
}

impl Services {
    /// Lets all nodes rehearse the descriptions that `next` changes, and judges the change by their
    /// findings.
    pub(crate) async fn admit_change(&self, world: &World, next: &Catalog) -> Outcome<()> {
        let is_draft = |new: &&Service| {
            !new.is_builtin()
                && world
                    .catalog
                    .get(&new.name)
                    .is_none_or(|old| old.spec != new.spec)
        };
        let drafts = Vec::from_iter(next.services.iter().filter(is_draft).cloned());
        let mut after = world.with(next);
        if drafts.is_empty() {
            return Ok(());
        }

        let question = Question::Rehearse(drafts);
        for node in world.config.up() {
            let found: BTreeMap<Name, Findings> =
                self.ask(node, &question).await.unwrap_or_default();
            world.require_free(node, &found)?;
            if let Some(offer) = after.offers.get_mut(&node) {
                offer.means.findings.extend(found);
            }
        }

        world.spare_running(&after)?;
        self.require_no_neighbour(world, next).await
    }

    /// Refuses an address that a machine outside the cluster has. In a cloud, the router answers
    /// until a command has moved it.
    async fn require_no_neighbour(&self, world: &World, next: &Catalog) -> Outcome<()> {
        let addresses = next
            .services
            .iter()
            .filter(|new| new.spec.care.before_start.is_none())
            .flat_map(|new| &new.spec.ip);
        let new = Vec::from_iter(
            addresses
                .filter(|address| world.is_new_address(address.ip))
                .cloned(),
        );

        // All nodes share the segment, so one answer is enough.
        for node in world.config.up().into_iter().filter(|_| !new.is_empty()) {
            let Some(owners) = self
                .ask::<Vec<(IpAddr, String)>>(node, &Question::Probe(new.clone()))
                .await
            else {
                continue;
            };
            return owners.first().map_or(Ok(()), |(ip, mac)| {
                Err(Failure::new(format!(
                    "the machine {mac} has the address {ip} already; remove it there, or give the \
                     service a command that takes it with --before-start; nothing was changed"
                )))
            });
        }

        Ok(())
    }
}
