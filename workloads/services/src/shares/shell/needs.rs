//! Finds out whether this machine has a server's packages, and whether its port is free.

use super::{nfs, smb};
use crate::programs::shell::launch::PATH;
use crate::spec::Protocol;
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use socket2::{Domain, Socket, Type};
use std::io;
use std::path::{Path, PathBuf};

/// No server listens at just one of these addresses, so only one for all addresses can hold them.
const UNUSED_V4: Ipv4Addr = Ipv4Addr::new(127, 255, 255, 254);
const UNUSED_V6: Ipv6Addr = Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 1);

struct Needs {
    program: &'static str,
    /// Below a directory of libraries.
    module: &'static str,
    packages: &'static str,
    port: u16,
    /// The units that could hold the port.
    units: &'static str,
}

const GANESHA: Needs = Needs {
    program: "ganesha.nfsd",
    module: "ganesha/libfsalvfs.so",
    packages: "nfs-ganesha and nfs-ganesha-vfs",
    port: nfs::PORT,
    units: "nfs-ganesha or nfs-server",
};

const SAMBA: Needs = Needs {
    program: "smbd",
    module: "samba/vfs/shadow_copy2.so",
    packages: "samba, and samba-vfs-modules where that exists,",
    port: smb::PORT,
    units: "smbd or smb",
};

fn find_program(name: &str) -> Option<PathBuf> {
    let mut paths = PATH.split(':').map(|dir| Path::new(dir).join(name));
    paths.find(|path| path.exists())
}

/// Only a distribution splits a server, so a build in `/usr/local` counts as whole.
fn is_installed(needs: &Needs) -> bool {
    let triplet = format!("/usr/lib/{}-linux-gnu", std::env::consts::ARCH);
    let has_module = |dir: &str| Path::new(dir).join(needs.module).exists();
    find_program(needs.program).is_some_and(|program| {
        program.starts_with("/usr/local")
            || ["/usr/lib", "/usr/lib64", &triplet]
                .into_iter()
                .any(has_module)
    })
}

/// A socket that never listens keeps no server from starting meanwhile.
fn try_port(ip: IpAddr, port: u16) -> io::Result<()> {
    let address = match ip {
        IpAddr::V4(_) => SocketAddr::from((UNUSED_V4, port)),
        IpAddr::V6(_) => SocketAddr::from((UNUSED_V6, port)),
    };
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    if ip.is_ipv6() {
        socket.set_freebind_v6(true)?;
    }
    socket.bind(&address.into())
}

/// Says why this machine could not start a server, as the end of a sentence about its node.
pub(crate) fn lack(protocol: Protocol, ip: IpAddr) -> Option<String> {
    let needs = match protocol {
        Protocol::Nfs => GANESHA,
        Protocol::Smb => SAMBA,
    };
    let Needs {
        packages,
        port,
        units,
        ..
    } = needs;

    if !is_installed(&needs) {
        return Some(format!("lacks a package (install {packages} there)"));
    }
    let is_busy = try_port(ip, port).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse);
    is_busy.then(|| {
        format!(
            "has another server on port {port} (run 'systemctl disable --now UNIT' there, \
             probably for {units})"
        )
    })
}
