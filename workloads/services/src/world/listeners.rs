//! Decides on which addresses a node listens for the clients of stores and troupes, and says which
//! nodes cannot.

use super::World;
use crate::calls::Route;
use crate::catalog::kind::GroupKind;
use crate::catalog::listen_address::ListenAddress;
use crate::catalog::{Catalog, Service};
use crate::machine::Means;
use crate::name::Name;
use crate::spec::{Kind, ROOT};
use cluster::NodeId;
use reports::status::{Problem, ProblemCode, node_name};
use std::collections::BTreeMap;

/// Only root may listen on lower ports.
const PORT_UNPRIVILEGED: u16 = 1024;

impl Service {
    fn is_welcome(&self, means: &Means) -> bool {
        let is_privileged = self
            .spec
            .listen
            .is_some_and(|address| address.port() < PORT_UNPRIVILEGED);
        // Only a kind of a later version has a port, and is neither a store nor a troupe.
        self.spec.kind() != Kind::Service
            && means.allows(if is_privileged {
                ROOT
            } else {
                self.spec.user()
            })
    }
}

impl Catalog {
    /// The addresses at which a node with these means should listen.
    pub(crate) fn listen_addresses(&self, means: &Means) -> Vec<ListenAddress> {
        self.services
            .iter()
            .filter(|service| service.is_welcome(means))
            .filter_map(Service::listen_address)
            .collect()
    }
}

/// Says which nodes listen at an address.
#[derive(Debug, Default)]
pub(crate) struct Listeners {
    /// The names of those that listen.
    pub open: Vec<String>,
    /// One sentence for each that cannot.
    pub faults: Vec<String>,
    /// Whether some have not tried yet.
    pub are_late: bool,
}

impl World {
    /// The resource groups that take calls.
    pub(crate) fn routes(&self) -> BTreeMap<Name, Route> {
        let route = |service: &Service| Route {
            born: service.born,
            owner: self.holders.get(&service.group).copied(),
        };
        let called = self
            .catalog
            .services
            .iter()
            .filter(|service| service.kind() != GroupKind::Program);
        called
            .map(|service| (service.name.clone(), route(service)))
            .collect()
    }

    pub(crate) fn listeners(&self, service: &Service) -> Listeners {
        let mut found = Listeners::default();
        let Some(listen_address) = service.listen_address() else {
            return found;
        };

        let tried = |node: &NodeId| {
            Some(
                &self
                    .offers
                    .get(node)?
                    .means
                    .listen_addresses
                    .iter()
                    .find(|(own, _)| *own == listen_address)?
                    .1,
            )
        };

        let host = |node: &NodeId| {
            self.config
                .nodes
                .get(node)?
                .addr
                .rsplit_once(':')
                .map(|(host, _)| host)
        };
        for node in self
            .offers
            .iter()
            .filter(|(_, offer)| service.is_welcome(&offer.means))
            .map(|(node, _)| node)
        {
            // The nodes of `pulsar dev up` share one network, so only one of them can have the
            // port.
            let has_neighbour = || {
                self.offers
                    .keys()
                    .any(|other| host(other) == host(node) && tried(other) == Some(&None))
            };
            match tried(node) {
                None => found.are_late = true,
                Some(None) => found.open.push(node_name(&self.config, *node)),
                Some(Some(_)) if has_neighbour() => {}
                Some(Some(why)) => {
                    found.faults.push(format!(
                        "{} cannot listen on {}: {why}",
                        node_name(&self.config, *node),
                        listen_address.address
                    ));
                }
            }
        }

        found
    }

    /// Finds nodes that cannot listen for a service's clients.
    pub(crate) fn deafness(&self, service: &Service) -> Option<Problem> {
        let faults = Some(self.listeners(service).faults).filter(|faults| !faults.is_empty())?;
        let what = format!(
            "some clients cannot reach {} {}: {}",
            service.spec.kind(),
            service.name,
            faults.join(", ")
        );
        let action =
            "stop the program that has the port, or choose another one with 'pulsar apply'";
        Some(Problem::new(ProblemCode::NotListening, what, action).of_service(&service.name))
    }
}
