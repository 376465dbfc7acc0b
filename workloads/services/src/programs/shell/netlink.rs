//! Asks the kernel about interfaces, addresses and sockets, and changes them. The layouts are those
//! of rtnetlink(7) and sock_diag(7).

use super::announce::Interface;
use nix::libc;
use socket2::{Domain, Protocol, Socket, Type};
use std::io::{self, Read};
use std::net::IpAddr;

/// The size of `nlmsghdr`.
const HEADER: usize = 16;
/// The kernel sends at most this much at once.
const DATAGRAM_MAX: usize = 32 << 10;
/// The requests of include/uapi/linux/sock_diag.h.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
/// The size of `inet_diag_sockid`.
const SOCKET_ID: usize = 48;

/// An interface with its addresses.
pub(super) struct NetInterface {
    pub interface: Interface,
    pub addresses: Vec<Assigned>,
    pub has_carrier: bool,
}

pub(super) struct Assigned {
    pub local: IpAddr,
    pub prefix: u32,
    /// The seconds until the kernel drops it.
    pub lifetime: u32,
}

fn number(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}

fn short(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}

fn ip_of(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes)
        .map(IpAddr::from)
        .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
        .ok()
}

/// The family of an address, and its bytes.
fn encode(ip: IpAddr) -> (u8, Vec<u8>) {
    match ip {
        IpAddr::V4(ip) => (libc::AF_INET as u8, ip.octets().into()),
        IpAddr::V6(ip) => (libc::AF_INET6 as u8, ip.octets().into()),
    }
}

/// The length of `value` is a multiple of four.
fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    [
        &(value.len() as u16 + 4).to_ne_bytes()[..],
        &kind.to_ne_bytes(),
        value,
    ]
    .concat()
}

/// Finds an attribute in a message whose fixed part has this size.
fn find(message: &[u8], fixed: usize, kind: u16) -> Option<&[u8]> {
    let mut rest = message.get(fixed..)?;
    loop {
        let length = usize::from(short(rest, 0)?);
        let value = rest.get(4..length)?;
        if short(rest, 2)? == kind {
            return Some(value);
        }
        rest = rest.get(length.next_multiple_of(4)..)?;
    }
}

/// Sends one request, and passes the body of each answer on.
fn exchange(
    protocol: i32,
    kind: u16,
    flags: i32,
    body: &[u8],
    mut take: impl FnMut(&[u8]),
) -> io::Result<()> {
    let mut socket = Socket::new(
        Domain::from(libc::AF_NETLINK),
        Type::DGRAM,
        Some(Protocol::from(protocol)),
    )?;
    let length = (HEADER + body.len()) as u32;
    let flags = (flags | libc::NLM_F_REQUEST | libc::NLM_F_ACK) as u16;
    socket.send(
        &[
            &length.to_ne_bytes()[..],
            &kind.to_ne_bytes(),
            &flags.to_ne_bytes(),
            &[0; 8],
            body,
        ]
        .concat(),
    )?;

    let mut buffer = vec![0; DATAGRAM_MAX];
    loop {
        let count = socket.read(&mut buffer)?;
        let mut rest = &buffer[..count];
        while let Some(length) = number(rest, 0).map(|length| length as usize) {
            let body = rest.get(HEADER..length).ok_or(io::ErrorKind::InvalidData)?;
            // A list ends with the one, and any other answer with the other. Both begin with a
            // negated `errno`.
            if matches!(
                short(rest, 4).map(i32::from),
                Some(libc::NLMSG_DONE | libc::NLMSG_ERROR)
            ) {
                let code = number(body, 0).map_or(0, u32::cast_signed);
                return if code < 0 {
                    Err(io::Error::from_raw_os_error(-code))
                } else {
                    Ok(())
                };
            }

            take(body);
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

/// Reads an `ifinfomsg`.
fn card(message: &[u8]) -> Option<NetInterface> {
    let name = find(message, 16, libc::IFLA_IFNAME)?
        .split(|byte| *byte == 0)
        .next()?;
    let mac = find(message, 16, libc::IFLA_ADDRESS).unwrap_or_default();
    Some(NetInterface {
        interface: Interface::new(
            number(message, 4)?,
            String::from_utf8_lossy(name).into_owned(),
            mac,
        ),
        addresses: Vec::new(),
        has_carrier: number(message, 8)? & libc::IFF_LOWER_UP as u32 != 0,
    })
}

/// Reads an `ifaddrmsg`. Returns the index of its interface too.
fn assigned(message: &[u8]) -> Option<(u32, Assigned)> {
    // On a link with a peer, the second attribute is the peer's address.
    let local =
        ip_of(find(message, 8, libc::IFA_LOCAL).or_else(|| find(message, 8, libc::IFA_ADDRESS))?)?;
    let lifetime = find(message, 8, libc::IFA_CACHEINFO)
        .and_then(|times| number(times, 4))
        .unwrap_or(u32::MAX);
    Some((
        number(message, 4)?,
        Assigned {
            local,
            prefix: message[1].into(),
            lifetime,
        },
    ))
}

/// All interfaces of this network namespace.
pub(super) fn cards() -> io::Result<Vec<NetInterface>> {
    let mut cards = Vec::new();
    exchange(
        libc::NETLINK_ROUTE,
        libc::RTM_GETLINK,
        libc::NLM_F_DUMP,
        &[0; 16],
        |message| cards.extend(card(message)),
    )?;
    exchange(
        libc::NETLINK_ROUTE,
        libc::RTM_GETADDR,
        libc::NLM_F_DUMP,
        &[0; 8],
        |message| {
            if let Some((index, address)) = assigned(message)
                && let Some(card) = cards
                    .iter_mut()
                    .find(|card| card.interface.ifindex == index)
            {
                card.addresses.push(address);
            }
        },
    )?;
    Ok(cards)
}

/// One interface, without its addresses. An interface that was made anew has its old name, but
/// another index.
pub(super) fn card_named(name: &str) -> io::Result<NetInterface> {
    let mut value = name.as_bytes().to_vec();
    value.resize(libc::IFNAMSIZ, 0);
    let body = [vec![0; 16], attribute(libc::IFLA_IFNAME, &value)].concat();
    let mut found = None;
    exchange(
        libc::NETLINK_ROUTE,
        libc::RTM_GETLINK,
        0,
        &body,
        |message| found = card(message),
    )?;
    found.ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// The index of the interface through which this machine reaches an address.
pub(super) fn route_to(ip: IpAddr) -> Option<u32> {
    let (family, bytes) = encode(ip);
    let mut index = None;
    let body = [
        &[family, bytes.len() as u8 * 8][..],
        &[0; 10],
        &attribute(libc::RTA_DST, &bytes),
    ]
    .concat();
    let take = |message: &[u8]| {
        index = find(message, 12, libc::RTA_OIF).and_then(|value| number(value, 0))
    };
    exchange(libc::NETLINK_ROUTE, libc::RTM_GETROUTE, 0, &body, take).ok()?;
    index
}

/// An `ifaddrmsg` for an address without a network of its own.
fn address_message(ip: IpAddr, index: u32) -> Vec<u8> {
    let (family, bytes) = encode(ip);
    // Duplicate detection would keep the address unusable for a second.
    let flags = if ip.is_ipv6() {
        libc::IFA_F_NODAD as u8
    } else {
        0
    };
    let scope = if ip.is_loopback() {
        libc::RT_SCOPE_HOST
    } else {
        libc::RT_SCOPE_UNIVERSE
    };
    let fixed = [family, bytes.len() as u8 * 8, flags, scope];

    [
        &fixed[..],
        &index.to_ne_bytes(),
        &attribute(libc::IFA_LOCAL, &bytes),
        &attribute(libc::IFA_ADDRESS, &bytes),
    ]
    .concat()
}

/// Adds a deprecated address for some seconds, or renews it.
pub(super) fn renew_address(ip: IpAddr, index: u32, lifetime: u32) -> io::Result<()> {
    let times = [0, lifetime, 0, 0].map(u32::to_ne_bytes).concat();
    let body = [
        address_message(ip, index),
        attribute(libc::IFA_CACHEINFO, &times),
    ]
    .concat();
    exchange(
        libc::NETLINK_ROUTE,
        libc::RTM_NEWADDR,
        libc::NLM_F_CREATE | libc::NLM_F_REPLACE,
        &body,
        |_| {},
    )
}

pub(super) fn remove_address(ip: IpAddr, index: u32) -> io::Result<()> {
    exchange(
        libc::NETLINK_ROUTE,
        libc::RTM_DELADDR,
        0,
        &address_message(ip, index),
        |_| {},
    )
}

/// Aborts the TCP connections that have this address at both ends. The kernel needs
/// `CONFIG_INET_DIAG_DESTROY`.
pub(super) fn abort_inner_connections(ip: IpAddr) -> io::Result<()> {
    // A socket for IPv6 can also have an address of IPv4.
    for (family, size) in [(libc::AF_INET, 4), (libc::AF_INET6, 16)] {
        // An `inet_diag_req_v2` for all states.
        let request = |id: &[u8]| {
            [
                &[family as u8, libc::IPPROTO_TCP as u8, 0, 0][..],
                &[0xff; 4],
                id,
            ]
            .concat()
        };

        let is_inner = |id: &&[u8]| {
            [4, 20]
                .iter()
                .all(|at| ip_of(&id[*at..at + size]).is_some_and(|end| end.to_canonical() == ip))
        };
        let mut orders = Vec::new();
        exchange(
            libc::NETLINK_SOCK_DIAG,
            SOCK_DIAG_BY_FAMILY,
            libc::NLM_F_DUMP,
            &request(&[0; SOCKET_ID]),
            |message| {
                orders.extend(message.get(4..4 + SOCKET_ID).filter(is_inner).map(request));
            },
        )?;

        // A socket may have closed meanwhile.
        for order in &orders {
            let _ = exchange(libc::NETLINK_SOCK_DIAG, SOCK_DESTROY, 0, order, |_| {});
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_describes_its_loopback() {
        let own = IpAddr::from([127, 0, 0, 1]);
        let all = cards().unwrap();
        let one = card_named("lo").unwrap();
        let listed = all
            .iter()
            .find(|card| card.interface == one.interface)
            .unwrap();
        assert!(
            listed.has_carrier
                && listed
                    .addresses
                    .iter()
                    .any(|has| (has.local, has.prefix, has.lifetime) == (own, 8, u32::MAX))
        );
        assert_eq!(route_to(own), Some(one.interface.ifindex));
        assert_eq!(
            card_named("no-such-card")
                .err()
                .and_then(|error| error.raw_os_error()),
            Some(libc::ENODEV)
        );
    }
}
