//! The directories that a service offers to machines outside the cluster.
//!
//! Invariant: a share holds no free text. Its name, its numbers and its networks are all that a
//! server's settings get from it.

use super::{Kind, Mistake, Spec};
use crate::name::Name;
use crate::unknown::Unknown;
use cluster::FsId;
use cluster::config::DirectoryId;
use core::net::IpAddr;
pub use reports::borders::Protocol;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::Range;
use std::str::FromStr;

const SHARES_MAX: usize = 64;
const NETWORKS_MAX: usize = 32;
/// Ganesha reads at most two digits of a prefix.
const UNREADABLE_PREFIX_BITS: Range<u8> = 100..128;
/// Samba gives these sections a meaning of their own, in any letter case.
const RESERVED_NAMES: [&str; 4] = ["global", "globals", "homes", "printers"];

/// The machines whose addresses begin with the same bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Network {
    first: IpAddr,
    prefix_bits: u8,
}

impl Network {
    /// The same addresses, without a prefix of length 0, which Ganesha cannot read.
    pub(crate) fn parts(self) -> Vec<String> {
        match (self.prefix_bits, self.first) {
            (0, IpAddr::V4(_)) => vec!["0.0.0.0/1".into(), "128.0.0.0/1".into()],
            (0, IpAddr::V6(_)) => vec!["::/1".into(), "8000::/1".into()],
            _ => vec![self.to_string()],
        }
    }
}

fn address_bits(ip: IpAddr) -> u8 {
    if ip.is_ipv4() { 32 } else { 128 }
}

impl FromStr for Network {
    type Err = String;

    fn from_str(text: &str) -> Result<Network, String> {
        let wrong = || format!("{text:?} is no network; write one like 10.0.0.0/24 or 10.0.0.7");
        let (ip, length) = match text.trim().split_once('/') {
            Some((ip, length)) => (ip, Some(length)),
            None => (text.trim(), None),
        };
        let ip: IpAddr = ip.parse().map_err(|_| wrong())?;
        let prefix_bits = match length {
            Some(length) => length.parse().map_err(|_| wrong())?,
            None if ip.is_unspecified() => return Err(wrong()),
            None => address_bits(ip),
        };

        let host_bits = address_bits(ip).checked_sub(prefix_bits);
        let host_bits = u32::from(host_bits.ok_or_else(wrong)?);
        let first = match ip {
            IpAddr::V4(ip) => IpAddr::V4((ip.to_bits() & u32::MAX.unbounded_shl(host_bits)).into()),
            IpAddr::V6(ip) => {
                IpAddr::V6((ip.to_bits() & u128::MAX.unbounded_shl(host_bits)).into())
            }
        };
        if first != ip {
            return Err(format!(
                "write {first}/{prefix_bits} for the whole network, or {ip} for one machine"
            ));
        }
        if UNREADABLE_PREFIX_BITS.contains(&prefix_bits) {
            return Err(format!(
                "Ganesha cannot read the prefix /{prefix_bits}; list the machines one by one"
            ));
        }
        Ok(Network { first, prefix_bits })
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.first)?;
        if self.prefix_bits < address_bits(self.first) {
            write!(f, "/{}", self.prefix_bits)?;
        }
        Ok(())
    }
}

impl TryFrom<String> for Network {
    type Error = String;

    fn try_from(text: String) -> Result<Network, String> {
        text.parse()
    }
}

impl From<Network> for String {
    fn from(network: Network) -> String {
        network.to_string()
    }
}

/// A directory under all paths that it ever has. It is text, because TOML has no 64 unsigned bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ShareRoot {
    /// Its file system.
    pub fs: FsId,
    /// Its inode in there.
    pub id: DirectoryId,
}

impl TryFrom<String> for ShareRoot {
    type Error = String;

    fn try_from(text: String) -> Result<ShareRoot, String> {
        let read = || {
            let (fs, rest) = text.split_once(':')?;
            let (ino, generation) = rest.split_once(':')?;
            let id = DirectoryId {
                ino: ino.parse().ok()?,
                generation: generation.parse().ok()?,
            };
            let fs = FsId(fs.parse().ok()?);
            Some(ShareRoot { fs, id })
        };
        read().ok_or_else(|| {
            format!("{text:?} is not from 'pulsar apply --print'; run 'pulsar share add' instead")
        })
    }
}

impl From<ShareRoot> for String {
    fn from(ShareRoot { fs, id }: ShareRoot) -> String {
        format!("{}:{}:{}", fs.0, id.ino, id.generation)
    }
}

/// One directory for NFS or SMB clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share {
    /// The name that clients use.
    pub name: Name,
    /// Names it in the server's mount, and in the handles of NFS.
    pub number: u16,
    /// What it shows.
    pub directory: ShareRoot,
    /// How clients reach it.
    pub protocol: Protocol,
    /// The machines that may mount it over NFS.
    #[serde(default)]
    pub clients: Vec<Network>,
    /// Whether clients can change nothing.
    #[serde(default)]
    pub read_only: bool,
    /// Whether a client's root keeps its rights.
    #[serde(default)]
    pub allow_root: bool,
    /// The keys of later versions.
    #[serde(flatten)]
    pub unknown: Unknown,
}

/// Reads the name of a share.
///
/// # Errors
/// If a server could take it for anything else.
pub fn share_name(text: &str) -> Result<Name, String> {
    let is_reserved = |name: &Name| RESERVED_NAMES.contains(&&*name.as_str().to_lowercase());
    match text.parse() {
        Ok(name) if is_reserved(&name) => Err(format!(
            "Samba has a use of its own for the name {name}; choose another one with --name"
        )),
        Ok(name) => Ok(name),
        Err(_) => Err(format!(
            "{text:?} cannot be the name of a share; choose one with --name that has at most 48 \
             of a-z A-Z 0-9 . _ -, and begins with no - or ."
        )),
    }
}

impl Share {
    fn check(&self, server: IpAddr) -> Result<(), String> {
        let name = share_name(self.name.as_str())?;
        let can_connect = |network: &Network| network.first.is_ipv4() == server.is_ipv4();
        match (self.protocol, self.clients.len()) {
            _ if self.number == 0 => Err(format!("the number of share {name} must not be 0")),
            (Protocol::Nfs, 1..) if !self.clients.iter().any(can_connect) => Err(format!(
                "no client of share {name} can reach {server}; its networks and its address must \
                 have the same version of IP"
            )),
            (Protocol::Nfs, 1..=NETWORKS_MAX) | (Protocol::Smb, 0) => Ok(()),
            (Protocol::Nfs, _) => Err(format!(
                "share {name} needs 1 to {NETWORKS_MAX} networks of clients"
            )),
            (Protocol::Smb, _) => Err(format!(
                "share {name} admits users by their passwords, and takes no networks"
            )),
        }
    }

    /// Says why one server cannot have both.
    fn conflict(&self, other: &Share) -> Option<&'static str> {
        let rights = |share: &Share| (share.clients.clone(), share.read_only, share.allow_root);
        if self.protocol != other.protocol {
            Some("another protocol")
        } else if self.directory.fs != other.directory.fs {
            Some("another file system")
        } else if self.number == other.number {
            Some("the same number")
        } else if self.directory == other.directory {
            Some("the same directory")
        } else if self.protocol == Protocol::Nfs && rights(self) != rights(other) {
            // A client could combine the number of one share with an inode of the other.
            Some("other clients or rights")
        } else {
            None
        }
    }
}

impl Spec {
    /// The protocol of its shares, if it has any.
    pub(crate) fn protocol(&self) -> Option<Protocol> {
        Some(self.shares.first()?.protocol)
    }

    /// The file system of its shares, if it has any.
    pub(crate) fn shared_fs(&self) -> Option<FsId> {
        Some(self.shares.first()?.directory.fs)
    }

    /// Names its shares that `other` lacks, as "share a" or "shares a, b".
    pub(crate) fn shares_beyond(&self, other: &Spec) -> Option<String> {
        let is_same = |a: &Share, b: &Share| (&a.name, a.directory) == (&b.name, b.directory);
        let is_extra = |own: &&Share| !other.shares.iter().any(|theirs| is_same(own, theirs));
        let extra = self.shares.iter().filter(is_extra);
        match &Vec::from_iter(extra.map(|share| share.name.as_str()))[..] {
            [] => None,
            [name] => Some(format!("share {name}")),
            names => Some(format!("shares {}", names.join(", "))),
        }
    }

    /// Whether a reload turns its server into that of the other description.
    pub(super) fn has_same_server(&self, other: &Spec) -> bool {
        let is_redefined = |own: &Share| {
            other.shares.iter().any(|theirs| {
                own.number == theirs.number
                    && (&own.name, own.directory) != (&theirs.name, theirs.directory)
            })
        };
        (self.protocol(), self.shared_fs()) == (other.protocol(), other.shared_fs())
            && !self.shares.iter().any(is_redefined)
    }

    pub(super) fn complete_shares(&mut self) -> Result<(), Mistake> {
        if self.shares.is_empty() {
            return Ok(());
        }
        self.check_server()?;

        for share in &mut self.shares {
            share.clients.sort_unstable();
            share.clients.dedup();
        }
        for (at, share) in self.shares.iter().enumerate() {
            let checked = share.check(self.ip[0].ip);
            checked.map_err(|why| Mistake::new("shares", why))?;
            for other in &self.shares[..at] {
                if let Some(difference) = share.conflict(other) {
                    let text = format!(
                        "share {} on this address has {difference}, so {} needs another address",
                        other.name, share.name
                    );
                    return Err(Mistake::new("shares", text));
                }
            }
        }
        Ok(())
    }

    /// Refuses the options that Pulsar chooses for a file server.
    fn check_server(&self) -> Result<(), Mistake> {
        let options = [
            ("shares", self.kind() != Kind::Service),
            ("command", !self.command.is_empty()),
            ("unit", self.unit.is_some()),
            ("dir", self.dirs().next().is_some()),
            ("with", self.with.is_some()),
            ("user", self.user.is_some()),
            ("env", !self.env.is_empty()),
            ("reload", self.care.reload.is_some()),
        ];
        if let Some((key, _)) = options.into_iter().find(|(_, is_set)| *is_set) {
            let text = format!("a service with shares takes no {key}");
            return Err(Mistake::new(key, text));
        }

        if self.ip.len() != 1 {
            let text = "a service with shares needs exactly one address";
            return Err(Mistake::new("ip", text));
        }
        if self.shares.len() > SHARES_MAX {
            let text = format!("one address can have at most {SHARES_MAX} shares");
            return Err(Mistake::new("shares", text));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_carry_no_settings() {
        for text in ["10.0.0.0/24", "10.0.0.7", "fd00::/64", "0.0.0.0/0", "::/0"] {
            assert_eq!(text.parse::<Network>().unwrap().to_string(), text);
        }
        for text in [
            "*",
            "host",
            "0.0.0.0",
            "10.0.0.7/24",
            "10.0.0.0/33",
            "fd00::/120",
            "10.0.0.0/24; Squash = None",
        ] {
            assert!(text.parse::<Network>().is_err(), "{text}");
        }
    }
}
