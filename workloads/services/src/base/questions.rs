//! The questions that the nodes ask each other about their machines.

use super::Services;
use super::survey::UnitDirs;
use crate::catalog::Service;
use crate::machine::{Excerpt, Part};
use crate::name::Name;
use crate::spec::{Address, ROOT, Spec};
use cluster::NodeId;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A question to another node.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Question {
    /// Send an [`crate::Excerpt`] of a service's log.
    Log(Name, Part),
    /// Send a [`crate::Survey`] of these services, if this node could run units.
    Survey(Vec<Spec>),
    /// Send the [`crate::Findings`] about these services, which a change would bring.
    Rehearse(Vec<Service>),
    /// Bring the findings about these services in the offer up to date.
    RehearseAgain(Vec<Name>),
    /// Send [`crate::Machine::unfenceable`] for these units, under the same condition.
    Unfenceable(Vec<String>),
    /// Send [`crate::Machine::probe`] for these addresses, if this node could have them.
    Probe(Vec<Address>),
    /// Send [`crate::Machine::outsider`] for a service that this node holds.
    Outsider(Name),
    /// Send [`Services::own_instances`] for these units.
    StrayInstances(Vec<UnitDirs>),
}

impl Services {
    /// Asks a node. `None` if it gives no answer.
    pub(crate) async fn ask<T: serde::de::DeserializeOwned>(
        &self,
        node: cluster::NodeId,
        question: &Question,
    ) -> Option<T> {
        serde_json::from_value(
            self.node
                .base
                .ask_services(node, serde_json::to_value(question).ok()?)
                .await?,
        )
        .ok()
    }

    /// Reads a service's log on a node. `None` if the node does not answer.
    pub(crate) async fn excerpt(&self, node: NodeId, name: &Name, part: Part) -> Option<Excerpt> {
        self.ask(node, &Question::Log(name.clone(), part)).await
    }

    pub(super) async fn answer(self: &Arc<Self>, question: Question) -> Option<serde_json::Value> {
        match question {
            Question::Log(name, part) => {
                serde_json::to_value(self.machine.log(&name, part).await).ok()
            }
            Question::Survey(specs) if self.machine.means().allows(ROOT) => {
                serde_json::to_value(self.machine.survey(specs, Default::default()).await).ok()
            }
            Question::Unfenceable(units) if self.machine.means().allows(ROOT) => {
                serde_json::to_value(self.machine.unfenceable(units).await).ok()
            }
            Question::Probe(addresses) if self.machine.means().allows(ROOT) => {
                serde_json::to_value(self.machine.probe(addresses).await).ok()
            }
            Question::Outsider(name) => {
                let world = self.world.borrow().clone()?;
                let service = world
                    .catalog
                    .get(&name)
                    .filter(|own| self.groups.borrow().contains_key(&own.group))?;
                let dirs = world.dirs_on(&self.machine.means(), service);
                self.machine
                    .outsider(service.spec.unit.clone(), dirs)
                    .await
                    .map(Into::into)
            }
            Question::StrayInstances(units) => {
                serde_json::to_value(self.own_instances(&units).await).ok()
            }
            Question::Rehearse(drafts) => {
                serde_json::to_value(self.rehearse_drafts(&drafts).await).ok()
            }
            Question::RehearseAgain(names) if self.has_agent.load(Ordering::Relaxed) => {
                self.rehearse_again(&names).await;
                Some(true.into())
            }
            Question::Survey(_)
            | Question::Unfenceable(_)
            | Question::Probe(_)
            | Question::RehearseAgain(_) => None,
        }
    }
}
