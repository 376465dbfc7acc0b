//! Gives the machine the addresses of its services, as long as the supervisor has a service lease.
//!
//! Each address has a short lifetime, so the kernel drops it if the supervisor stops renewing it.
//! It is also deprecated from the start, so the machine's connections to other addresses never come
//! from it.

use super::announce::{Interface, Probe, announce};
use super::errors::failed;
use super::netlink::{self, Assigned, NetInterface};
use crate::reason::Reason;
use crate::spec::Address;
use cluster::Instant;
use cluster::shell::clock::{BootClock, Clock};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

/// The interval between two renewals.
pub(super) const RENEW: Duration = Duration::from_millis(500);
/// The lifetime of an address, in seconds.
const LIFETIME_S: u32 = 2;
/// A new address is announced with each of this many renewals, because a packet can be lost.
const FIRST_ANNOUNCEMENTS: u32 = 3;
/// After that, it is announced once in this many renewals. That corrects the neighbours after a
/// split.
const ANNOUNCE_EVERY: u32 = 10;
/// An address is lost after this many renewals without effect, or without a carrier. The cluster
/// notices a cut link sooner.
const MISSES_MAX: u32 = 8;
/// How long a neighbour may take to say that it has an address.
const PROBE_TIME: Duration = Duration::from_millis(200);
/// The number of such questions at a time. Each has a socket.
const PROBES_MAX: usize = 64;

/// An address on an interface.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Placed {
    ip: IpAddr,
    interface: Interface,
}

impl Placed {
    fn remove(&self) {
        let _ = netlink::card_named(&self.interface.ifname)
            .and_then(|card| netlink::remove_address(self.ip, card.interface.ifindex));
    }

    /// Returns the interface as it is now.
    fn renew(&self) -> io::Result<NetInterface> {
        let card = netlink::card_named(&self.interface.ifname)?;
        netlink::renew_address(self.ip, card.interface.ifindex, LIFETIME_S).map(|()| card)
    }
}

/// An address as a number, with its length.
fn bits(ip: IpAddr) -> (u128, u32) {
    match ip {
        IpAddr::V4(ip) => (ip.to_bits().into(), 32),
        IpAddr::V6(ip) => (ip.to_bits(), 128),
    }
}

/// Removes addresses for good. A client on this machine has such an address as its own too, so it
/// could not reach the next owner, and would wait for many minutes. It gets an error instead.
pub(super) fn give_up(addresses: &[Placed]) {
    for placed in addresses {
        placed.remove();
    }
    for placed in addresses {
        let _ = netlink::abort_inner_connections(placed.ip);
    }
}

impl Assigned {
    fn is_floating(&self) -> bool {
        self.prefix == bits(self.local).1 && self.lifetime <= LIFETIME_S
    }

    fn broadcasts_to(&self, ip: IpAddr) -> bool {
        ip.is_ipv4()
            && self.prefix < 31
            && self.covers(ip)
            && bits(ip).0.trailing_ones() >= 32 - self.prefix
    }

    fn covers(&self, ip: IpAddr) -> bool {
        let (own, length) = bits(self.local);
        let (other, other_length) = bits(ip);
        length == other_length
            && (own ^ other)
                .checked_shr(length.saturating_sub(self.prefix))
                .unwrap_or(0)
                == 0
    }
}

/// Chooses the interface for an address: the named one, or the one in its network, or the one with
/// its route, or the node's own.
fn choose<'a>(
    cards: &'a [NetInterface],
    address: &Address,
    own: IpAddr,
    route: impl FnOnce() -> Option<String>,
) -> io::Result<&'a NetInterface> {
    let fixed = || {
        cards
            .iter()
            .flat_map(|card| card.addresses.iter().map(move |has| (card, has)))
            .filter(|(_, has)| !has.is_floating())
    };
    if let Some((card, _)) = fixed().find(|(_, has)| has.local == address.ip) {
        let why = format!(
            "{} has it already; remove it from the machine's own settings",
            card.interface.ifname
        );
        return Err(io::Error::new(io::ErrorKind::AddrInUse, why));
    }

    if fixed().any(|(_, has)| has.broadcasts_to(address.ip)) {
        return Err(io::Error::other(
            "it is the broadcast address of its network",
        ));
    }

    let named = |name: &str| cards.iter().find(|card| card.interface.ifname == name);
    let around = |ip| {
        fixed()
            .filter(|(_, has)| has.covers(ip))
            .max_by_key(|(_, has)| has.prefix)
            .map(|(card, _)| card)
    };
    let found = match &address.interface {
        Some(name) => named(name),
        // A cluster on one machine must not claim addresses in that machine's real network.
        None if own.is_loopback() => around(own),
        None => around(address.ip)
            .or_else(|| named(&route().filter(|name| name != "lo")?))
            .or_else(|| around(own)),
    };
    found.ok_or_else(|| io::Error::other("this node has no such interface"))
}

/// Finds the interface for each address. `own` is the node's address.
pub(super) fn place(addresses: &[Address], own: IpAddr) -> io::Result<Vec<Placed>> {
    if addresses.is_empty() {
        return Ok(Vec::new());
    }

    let cards = netlink::cards().map_err(failed("cannot list the interfaces"))?;
    let place = |address: &Address| {
        let route = || {
            let index = netlink::route_to(address.ip)?;
            cards
                .iter()
                .find(|card| card.interface.ifindex == index)
                .map(|card| card.interface.ifname.clone())
        };
        let card =
            choose(&cards, address, own, route).map_err(failed(format!("cannot add {address}")))?;
        if !card.has_carrier {
            return Err(io::Error::other(format!(
                "cannot add {address}: {} has no carrier",
                card.interface.ifname
            )));
        }

        Ok(Placed {
            ip: address.ip,
            interface: card.interface.clone(),
        })
    };
    addresses.iter().map(place).collect()
}

/// Finds the interfaces for a service that has the addresses `old`. An address that stays keeps its
/// interface, unless it now names another.
pub(super) fn replace(
    old: &[Placed],
    addresses: &[Address],
    own: IpAddr,
) -> io::Result<Vec<Placed>> {
    let mut all = Vec::new();
    for address in addresses {
        let fits = |placed: &&Placed| {
            address
                .interface
                .as_ref()
                .is_none_or(|name| *name == placed.interface.ifname)
        };
        match old
            .iter()
            .filter(fits)
            .find(|placed| placed.ip == address.ip)
        {
            Some(placed) => all.push(placed.clone()),
            None => all.extend(place(std::slice::from_ref(address), own)?),
        }
    }

    Ok(all)
}

/// See [`crate::Machine::probe`]. This blocks.
pub(crate) fn probe(addresses: &[Address], own: IpAddr) -> Vec<(IpAddr, String)> {
    let mut owners = Vec::new();
    for some in addresses.chunks(PROBES_MAX) {
        let placed = some
            .iter()
            .filter_map(|address| place(std::slice::from_ref(address), own).ok())
            .flatten();
        let probes =
            Vec::from_iter(placed.filter_map(|placed| {
                Some((placed.ip, Probe::send(placed.ip, &placed.interface)?))
            }));
        if !probes.is_empty() {
            std::thread::sleep(PROBE_TIME);
        }

        owners.extend(
            probes
                .into_iter()
                .filter_map(|(ip, probe)| Some((ip, probe.owner()?))),
        );
    }

    owners
}

/// The addresses of one supervisor.
pub(super) struct Addresses {
    clock: Arc<BootClock>,
    until: Mutex<Instant>,
    wanted: Mutex<BTreeSet<Placed>>,
    /// The addresses that the machine may have, each with the number of its renewals.
    present: Mutex<BTreeMap<Placed, u32>>,
    /// The addresses whose last renewals have failed, with the number of those.
    misses: Mutex<BTreeMap<Placed, u32>>,
}

impl Addresses {
    pub(super) fn new(clock: Arc<BootClock>) -> Addresses {
        Addresses {
            clock,
            until: Mutex::default(),
            wanted: Mutex::default(),
            present: Mutex::default(),
            misses: Mutex::default(),
        }
    }

    /// Sets the end of the service lease. A supervisor that wakes from a pause then renews nothing,
    /// whichever of its threads runs first.
    pub(super) fn service_lease(&self, until: Instant) {
        *self.until.lock() = until;
    }

    pub(super) fn want(&self, addresses: &[Placed], are_wanted: bool) {
        let mut wanted = self.wanted.lock();
        wanted.retain(|placed| !addresses.contains(placed));
        wanted.extend(addresses.iter().filter(|_| are_wanted).cloned());
    }

    /// Finds an address that has stopped working.
    pub(super) fn loss(&self, addresses: &[Placed]) -> Option<Reason> {
        let misses = self.misses.lock();
        let lost = addresses.iter().find(|placed| {
            misses
                .get(*placed)
                .is_some_and(|count| *count >= MISSES_MAX)
        })?;
        Some(Reason::Lost(format!(
            "address {}: {} is gone, or has no carrier",
            lost.ip, lost.interface.ifname
        )))
    }

    /// Adds, renews, announces and removes addresses, until the machine has those that it should.
    /// This blocks.
    pub(super) fn settle(&self) -> io::Result<()> {
        let mut present = self.present.lock();
        let has_service_lease = || self.clock.now() < *self.until.lock();
        let wanted = if has_service_lease() {
            self.wanted.lock().clone()
        } else {
            BTreeSet::new()
        };
        for placed in present.keys().filter(|placed| !wanted.contains(*placed)) {
            placed.remove();
        }
        present.retain(|placed, _| wanted.contains(placed));
        self.misses
            .lock()
            .retain(|placed, _| wanted.contains(placed));

        let mut result = Ok(());
        for placed in wanted {
            let renewed = placed.renew().map_err(failed(format!(
                "cannot add {} to {}",
                placed.ip, placed.interface.ifname
            )));
            let working = renewed.as_ref().ok().filter(|card| card.has_carrier);
            let missed = |count: &mut u32| *count = if working.is_some() { 0 } else { *count + 1 };
            self.misses
                .lock()
                .entry(placed.clone())
                .and_modify(missed)
                .or_default();

            let renewals = present.entry(placed.clone()).or_default();
            if (*renewals < FIRST_ANNOUNCEMENTS || renewals.is_multiple_of(ANNOUNCE_EVERY))
                && has_service_lease()
                && let Some(card) = &working
            {
                // The next announcement follows soon.
                let _ = announce(placed.ip, &card.interface);
            }

            *renewals = renewals.wrapping_add(1);
            result = result.and(renewed.map(drop));
        }

        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_find_their_interface() {
        let card = |name: &str, local: &str, prefix: u32, lifetime: u32| NetInterface {
            interface: Interface::new(1, name.into(), &[]),
            addresses: vec![Assigned {
                local: local.parse().unwrap(),
                prefix,
                lifetime,
            }],
            has_carrier: true,
        };
        let cards: [NetInterface; 4] = [
            card("lo", "127.0.0.1", 8, 99),
            card("lan", "10.0.0.1", 24, 99),
            card("san", "fd00::1", 64, 99),
            card("wan", "10.0.0.9", 32, 2),
        ];
        let chosen = |address: &str, own: &str, route: Option<&str>| {
            let card = choose(
                &cards,
                &address.parse().unwrap(),
                own.parse().unwrap(),
                || route.map(Into::into),
            );
            card.map_or("none", |card| &card.interface.ifname)
                .to_owned()
        };

        assert_eq!(
            chosen("10.0.0.9", "fd00::1", None),
            "lan",
            "a leftover of the last supervisor does not count"
        );
        assert_eq!(
            [
                chosen("10.9.9.9", "fd00::1", Some("wan")),
                chosen("10.9.9.9", "fd00::1", None)
            ],
            ["wan", "san"]
        );
        assert_eq!(chosen("10.0.0.255", "fd00::1", None), "none");
        assert_eq!(chosen("10.0.0.9", "127.0.0.1", Some("wan")), "lo");
        assert_eq!(
            [
                chosen("10.0.0.1", "fd00::1", None),
                chosen("10.0.0.9%x", "fd00::1", None)
            ],
            ["none", "none"]
        );
    }
}
