//! The identity files of the first releases.

use crate::shell::identity::Identity;
use cluster::VecMap;
use cluster::ids::{Incarnation, NodeId};
use cluster::member_list::PeerAddr;

/// The members of a file that ends before their list. It has only their addresses.
pub(super) fn members_of(identity: &Identity) -> VecMap<NodeId, PeerAddr> {
    let peer = |addr: &String| PeerAddr {
        addr: addr.clone(),
        incarnation: Incarnation(0),
        key: None,
    };
    let peers = identity.peers.iter();
    peers.map(|(id, addr)| (*id, peer(addr))).collect()
}
