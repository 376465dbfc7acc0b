//! The address at which the clients of a store or a troupe connect.

use super::{Catalog, Edition, Service};
use crate::name::Name;
use crate::spec::Kind;
use core::net::SocketAddr;
use serde::{Deserialize, Serialize};

/// An address on which a node listens for clients.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ListenAddress {
    /// The store or the troupe.
    pub name: Name,
    /// Tells it from earlier ones of its name.
    pub born: Edition,
    /// The host and the port that the description names.
    pub address: SocketAddr,
    /// Decides about the protocol.
    pub kind: Kind,
}

impl Service {
    pub(crate) fn listen_address(&self) -> Option<ListenAddress> {
        let address = self.spec.listen.filter(|_| self.name.index() == 0)?;
        Some(ListenAddress {
            name: self.name.clone(),
            born: self.born,
            address,
            kind: self.spec.kind(),
        })
    }
}

impl Catalog {
    pub(crate) fn behind(&self, listen_address: &ListenAddress) -> Option<&Service> {
        self.get(&listen_address.name)
            .filter(|service| service.born == listen_address.born)
    }
}
