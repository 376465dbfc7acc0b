//! Chooses the homes in which a node keeps regions, so that they have different peers and SSDs.
//! A stream moves only between those homes, so they decide how many disks it can use.
//!
//! Invariant: a home gives up its place only for a gain, because its successor needs a new region.

use super::{Allocator, HOMES_MAX};
use crate::api::Use;
use cluster::{DiskId, MirrorId, NodeId, VecMap, VecSet};

/// The choice is made among so many homes, so that its time does not grow with the file system.
const CANDIDATES_MAX: usize = 4 * HOMES_MAX;

/// The disks with the copies of a mirror.
pub type Disks = VecSet<DiskId>;

/// A home that could get regions.
#[derive(Clone, Copy)]
pub(super) struct Candidate<'a> {
    pub(super) mirror: MirrorId,
    pub(super) peers: &'a VecSet<NodeId>,
    pub(super) disks: &'a Disks,
}

/// How much some homes have in common. The peers count first, because a stream gives each peer the
/// same share, however few of its disks take part.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Overlap {
    peers: usize,
    disks: usize,
}

fn overlap_of(homes: &[Candidate]) -> Overlap {
    let mut overlap = Overlap::default();
    for (place, home) in homes.iter().enumerate() {
        for earlier in &homes[..place] {
            let peers = home
                .peers
                .iter()
                .filter(|peer| earlier.peers.contains(peer));
            let disks = home
                .disks
                .iter()
                .filter(|disk| earlier.disks.contains(disk));
            overlap.peers += peers.count();
            overlap.disks += disks.count();
        }
    }
    overlap
}

/// The exchange of one of the first homes with a later one that lowers their overlap most.
fn best_exchange(homes: &mut [Candidate]) -> Option<(usize, usize)> {
    let mut least = overlap_of(homes.get(..HOMES_MAX)?);
    let mut best = None;
    for later in HOMES_MAX..homes.len() {
        for first in 0..HOMES_MAX {
            homes.swap(first, later);
            let overlap = overlap_of(&homes[..HOMES_MAX]);
            homes.swap(first, later);

            if overlap < least {
                least = overlap;
                best = Some((first, later));
            }
        }
    }
    best
}

impl Allocator {
    /// Sets the disks of the homes that a stream should stripe over. Call it after
    /// [`Allocator::set_mirrors`] and [`Allocator::set_peers`].
    pub fn set_striped_disks(&mut self, disks: VecMap<MirrorId, Disks>) {
        self.streams.set_disks(disks);
        self.spread_homes();
    }

    /// Reorders the homes for data, so that the first ones have little in common.
    pub(super) fn spread_homes(&mut self) {
        let homes = self.homes_of(Use::Data).take(CANDIDATES_MAX);
        let candidates = homes.map_while(|home| self.streams.candidate(home));
        let mut candidates = Vec::from_iter(candidates);
        let mut order = self.homes.clone();

        while let Some((first, later)) = best_exchange(&mut candidates) {
            let place_of = |at: usize| {
                let place = order.iter().position(|home| *home == candidates[at].mirror);
                place.expect("each candidate is a home")
            };
            let places = (place_of(first), place_of(later));
            order.swap(places.0, places.1);
            candidates.swap(first, later);
        }
        self.homes = order;
    }
}
