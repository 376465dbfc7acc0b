//! Tells the neighbours that an address has moved here: by a gratuitous ARP request, or an unsolicited neighbour advertisement.

use nix::libc;
use serde::{Deserialize, Serialize};
use socket2::{Domain, Protocol, Socket, Type};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6};
use std::os::fd::AsRawFd;

const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

type Mac = [u8; 6];

/// A network interface, as the traces of a keeper store it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Interface {
    pub ifindex: u32,
    pub ifname: String,
    #[serde(default)]
    address: String,
}

impl Interface {
    pub(super) fn new(ifindex: u32, ifname: String, mac: &[u8]) -> Interface {
        Interface { ifindex, ifname, address: Vec::from_iter(mac.iter().map(|byte| format!("{byte:02x}"))).join(":") }
    }

    /// Its Ethernet address. Loopback and tunnels have none, and no neighbours to tell.
    fn mac(&self) -> Option<Mac> {
        let bytes: Option<Vec<u8>> = self.address.split(':').map(|byte| u8::from_str_radix(byte, 16).ok()).collect();
        bytes?.try_into().ok().filter(|mac| *mac != Mac::default())
    }
}

pub(super) fn announce(ip: IpAddr, interface: &Interface) -> io::Result<()> {
    match (ip, interface.mac()) {
        (_, None) => Ok(()),
        (IpAddr::V4(ip), Some(mac)) => arp(ip, mac, interface.ifindex),
        (IpAddr::V6(ip), Some(mac)) => advertise(ip, mac, interface.ifindex),
    }
}

/// Asks for the own address (RFC 5227, section 3).
fn arp(ip: Ipv4Addr, mac: Mac, index: u32) -> io::Result<()> {
    const ETHERNET_IPV4_REQUEST: [u8; 8] = [0, 1, 8, 0, 6, 4, 0, 1];
    let packet = [&ETHERNET_IPV4_REQUEST[..], &mac, &ip.octets(), &Mac::default(), &ip.octets()].concat();
    let socket = Socket::new(Domain::PACKET, Type::DGRAM.nonblocking(), None)?;
    let everybody = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: (libc::ETH_P_ARP as u16).to_be(),
        sll_ifindex: index.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 6,
        sll_addr: [0xff; 8],
    };
    let (to, length) = ((&raw const everybody).cast(), size_of_val(&everybody) as libc::socklen_t);
    // SAFETY: both pointers are valid for their lengths during the call, and the kernel only reads through them.
    let sent = unsafe { libc::sendto(socket.as_raw_fd(), packet.as_ptr().cast(), packet.len(), 0, to, length) };
    if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Overrides the neighbours' entries (RFC 4861, section 7.2.6). The kernel adds the checksum.
fn advertise(ip: Ipv6Addr, mac: Mac, index: u32) -> io::Result<()> {
    const ADVERTISEMENT_WITH_OVERRIDE: [u8; 8] = [136, 0, 0, 0, 0x20, 0, 0, 0];
    const LINK_ADDRESS_OPTION: [u8; 2] = [2, 1];
    let socket = Socket::new(Domain::IPV6, Type::RAW.nonblocking(), Some(Protocol::ICMPV6))?;
    socket.set_multicast_hops_v6(255)?;
    socket.set_multicast_loop_v6(false)?;
    let packet = [&ADVERTISEMENT_WITH_OVERRIDE[..], &ip.octets(), &LINK_ADDRESS_OPTION, &mac].concat();
    socket.send_to(&packet, &SocketAddrV6::new(ALL_NODES, 0, 0, index).into()).map(drop)
}
