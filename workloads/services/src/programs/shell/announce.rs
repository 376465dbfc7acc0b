//! Tells the neighbours that an address has moved here: by a gratuitous ARP request, or an
//! unsolicited neighbour advertisement. Also asks them whether one has an address already.

use nix::libc;
use serde::{Deserialize, Serialize};
use socket2::{Domain, Protocol, Socket, Type};
use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6};
use std::os::fd::AsRawFd;

const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

/// A probe reads at most this many packets, because a busy network never falls silent.
const PACKETS_MAX: usize = 4096;

type Mac = [u8; 6];

fn text(mac: &[u8]) -> String {
    Vec::from_iter(mac.iter().map(|byte| format!("{byte:02x}"))).join(":")
}

/// A network interface, as the traces of a supervisor store it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Interface {
    pub ifindex: u32,
    pub ifname: String,
    #[serde(default)]
    address: String,
}

impl Interface {
    pub(super) fn new(ifindex: u32, ifname: String, mac: &[u8]) -> Interface {
        Interface {
            ifindex,
            ifname,
            address: text(mac),
        }
    }

    /// Its Ethernet address. Loopback and tunnels have none, and no neighbours to tell.
    fn mac(&self) -> Option<Mac> {
        let bytes: Option<Vec<u8>> = self
            .address
            .split(':')
            .map(|byte| u8::from_str_radix(byte, 16).ok())
            .collect();
        bytes?.try_into().ok().filter(|mac| *mac != Mac::default())
    }
}

pub(super) fn announce(ip: IpAddr, interface: &Interface) -> io::Result<()> {
    match (ip, interface.mac()) {
        (_, None) => Ok(()),
        (IpAddr::V4(ip), Some(mac)) => arp(ip, ip, mac, interface.ifindex).map(drop),
        (IpAddr::V6(ip), Some(mac)) => advertise(ip, mac, interface.ifindex),
    }
}

/// A question for an address. It changes no neighbour's entry for that address.
pub(super) struct Probe(IpAddr, Socket);

impl Probe {
    pub(super) fn send(ip: IpAddr, interface: &Interface) -> Option<Probe> {
        let socket = match ip {
            IpAddr::V4(ip) => arp(
                Ipv4Addr::UNSPECIFIED,
                ip,
                interface.mac()?,
                interface.ifindex,
            ),
            IpAddr::V6(ip) => solicit(ip, interface.mac()?, interface.ifindex),
        };
        Some(Probe(ip, socket.ok()?))
    }

    /// The Ethernet address of a machine that has answered by now.
    pub(super) fn owner(mut self) -> Option<String> {
        let mut buffer = [0; 64];
        (0..PACKETS_MAX)
            .map_while(|_| {
                self.1
                    .read(&mut buffer)
                    .ok()
                    .map(|length| owner_in(&buffer[..length], self.0))
            })
            .flatten()
            .next()
    }
}

/// Reads an ARP reply, or a neighbour advertisement with its link address.
fn owner_in(packet: &[u8], ip: IpAddr) -> Option<String> {
    let (is_answer, mac) = match ip {
        IpAddr::V4(ip) => (
            packet.get(6..8)? == [0, 2] && packet.get(14..18)? == ip.octets(),
            packet.get(8..14)?,
        ),
        IpAddr::V6(ip) => (
            packet.first() == Some(&136) && packet.get(8..24)? == ip.octets(),
            packet.get(26..32)?,
        ),
    };
    is_answer.then(|| text(mac))
}

/// Asks for an address. That announces it if it is the `sender` too (RFC 5227, sections 2.1 and 3).
/// The socket gets the replies.
fn arp(sender: Ipv4Addr, ip: Ipv4Addr, mac: Mac, index: u32) -> io::Result<Socket> {
    const ETHERNET_IPV4_REQUEST: [u8; 8] = [0, 1, 8, 0, 6, 4, 0, 1];
    let packet = [
        &ETHERNET_IPV4_REQUEST[..],
        &mac,
        &sender.octets(),
        &Mac::default(),
        &ip.octets(),
    ]
    .concat();

    let replies = sender
        .is_unspecified()
        .then(|| Protocol::from(i32::from((libc::ETH_P_ARP as u16).to_be())));
    let socket = Socket::new(Domain::PACKET, Type::DGRAM.nonblocking(), replies)?;
    let everybody = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: (libc::ETH_P_ARP as u16).to_be(),
        sll_ifindex: index.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 6,
        sll_addr: [0xff; 8],
    };

    let to = (&raw const everybody).cast();
    let length = size_of_val(&everybody) as libc::socklen_t;
    // SAFETY: both pointers are valid for their lengths during the call, and the kernel only reads
    // through them.
    let sent = unsafe {
        libc::sendto(
            socket.as_raw_fd(),
            packet.as_ptr().cast(),
            packet.len(),
            0,
            to,
            length,
        )
    };

    if sent < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(socket)
    }
}

/// Overrides the neighbours' entries (RFC 4861, section 7.2.6). The kernel adds the checksum.
fn advertise(ip: Ipv6Addr, mac: Mac, index: u32) -> io::Result<()> {
    const ADVERTISEMENT_WITH_OVERRIDE: [u8; 8] = [136, 0, 0, 0, 0x20, 0, 0, 0];
    const LINK_ADDRESS_OPTION: [u8; 2] = [2, 1];
    let packet = [
        &ADVERTISEMENT_WITH_OVERRIDE[..],
        &ip.octets(),
        &LINK_ADDRESS_OPTION,
        &mac,
    ]
    .concat();
    multicast(&packet, ALL_NODES, index).map(drop)
}

/// Asks the group of an address for it (RFC 4861, section 7.2.2).
fn solicit(ip: Ipv6Addr, mac: Mac, index: u32) -> io::Result<Socket> {
    const SOLICITATION: [u8; 8] = [135, 0, 0, 0, 0, 0, 0, 0];
    const SOURCE_ADDRESS_OPTION: [u8; 2] = [1, 1];
    let group = Ipv6Addr::new(
        0xff02,
        0,
        0,
        0,
        0,
        1,
        0xff00 | ip.segments()[6],
        ip.segments()[7],
    );

    multicast(
        &[
            &SOLICITATION[..],
            &ip.octets(),
            &SOURCE_ADDRESS_OPTION,
            &mac,
        ]
        .concat(),
        group,
        index,
    )
}

fn multicast(packet: &[u8], group: Ipv6Addr, index: u32) -> io::Result<Socket> {
    let socket = Socket::new(
        Domain::IPV6,
        Type::RAW.nonblocking(),
        Some(Protocol::ICMPV6),
    )?;
    socket.set_multicast_hops_v6(255)?;
    socket.set_multicast_loop_v6(false)?;
    socket
        .send_to(packet, &SocketAddrV6::new(group, 0, 0, index).into())
        .map(|_| socket)
}
