//! A separate network for the nodes of a local cluster. Each node has a namespace, with a cable
//! (veth) to a switch (bridge) in one more namespace. To cut a node off, its cable is unplugged at
//! the switch. Nothing outside these namespaces is changed. Their names come from the cluster's
//! directory, so several clusters can be up.

use failure::{Context, Failure, Outcome, bail};
use std::path::{Path, PathBuf};
use std::process::Command;

/// An Ethernet address that no node has.
const NOBODY: &str = "02:00:00:00:00:00";

/// The network of one local cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Network {
    prefix: String,
}

impl Network {
    /// The network of the cluster in a directory.
    pub fn of(dir: &Path) -> Network {
        // FNV-1a: the name must be the same in every run, and differ between directories.
        let bytes = dir.as_os_str().as_encoded_bytes().iter();
        let hash = bytes.fold(0xcbf2_9ce4_8422_2325_u64, |h, b| {
            (h ^ u64::from(*b)).wrapping_mul(0x0100_0000_01b3)
        });
        Network {
            prefix: format!("pulsar-{:08x}", (hash ^ (hash >> 32)) as u32),
        }
    }

    fn switch(&self) -> String {
        format!("{}-switch", self.prefix)
    }

    fn node(&self, node: usize) -> String {
        format!("{}-n{node}", self.prefix)
    }

    /// The namespace of a node, which its daemon enters.
    pub fn path(&self, node: usize) -> PathBuf {
        Path::new("/run/netns").join(self.node(node))
    }

    /// The address of a node.
    pub fn address(&self, node: usize) -> String {
        format!("10.77.0.{node}")
    }

    /// Whether the network exists.
    pub fn exists(&self) -> bool {
        Path::new("/run/netns").join(self.switch()).exists()
    }

    /// Creates every part that does not exist yet.
    pub fn up(&self, nodes: usize) -> Outcome<()> {
        let switch = self.switch();
        if !self.exists() {
            ip(&["netns", "add", &switch])?;
            ip(&["-n", &switch, "link", "add", "switch", "type", "bridge"])?;
            ip(&["-n", &switch, "link", "set", "switch", "up"])?;
        }

        for node in 1..=nodes {
            let name = self.node(node);
            if self.path(node).exists() {
                continue;
            }

            let port = format!("n{node}");
            let address = format!("{}/24", self.address(node));
            ip(&["netns", "add", &name])?;
            ip(&["-n", &name, "link", "set", "lo", "up"])?;
            ip(&[
                "-n", &name, "link", "add", "eth0", "type", "veth", "peer", "name", &port, "netns",
                &switch,
            ])?;
            ip(&["-n", &name, "addr", "add", &address, "dev", "eth0"])?;

            // Only services use this address, and some machines have no IPv6.
            let _ = ip(&[
                "-n",
                &name,
                "addr",
                "add",
                &format!("fd00::{node}/64"),
                "dev",
                "eth0",
                "nodad",
            ]);

            ip(&["-n", &name, "link", "set", "eth0", "up"])?;
            ip(&[
                "-n", &switch, "link", "set", &port, "master", "switch", "up",
            ])?;
        }

        Ok(())
    }

    /// Removes the whole network, if it exists.
    pub fn down(&self) -> Outcome<()> {
        let Ok(entries) = std::fs::read_dir("/run/netns") else {
            return Ok(());
        };
        let mine = format!("{}-", self.prefix);
        for entry in entries.flatten() {
            if let Some(name) = entry.file_name().to_str().filter(|n| n.starts_with(&mine)) {
                ip(&["netns", "del", name])?;
            }
        }
        Ok(())
    }

    /// Unplugs a node's cable, or plugs it in again.
    pub fn set_link(&self, node: usize, connected: bool) -> Outcome<()> {
        ip(&[
            "-n",
            &self.switch(),
            "link",
            "set",
            &format!("n{node}"),
            if connected { "up" } else { "down" },
        ])
    }

    /// Makes all packets from one node to another vanish, without an error for their sender.
    pub fn drop_packets(&self, from: usize, to: usize) -> Outcome<()> {
        ip(&[
            "-n",
            &self.node(from),
            "neigh",
            "replace",
            &self.address(to),
            "lladdr",
            NOBODY,
            "dev",
            "eth0",
            "nud",
            "permanent",
        ])
    }

    /// Limits both directions of a node's cable to this many Mbit/s.
    pub fn limit(&self, node: usize, mbit: u32) -> Outcome<()> {
        let bucket = [
            "root",
            "tbf",
            "rate",
            &format!("{mbit}mbit"),
            "burst",
            "256k",
            "latency",
            "50ms",
        ];
        for (netns, device) in &self.ends(node) {
            let replace = ["-n", netns, "qdisc", "replace", "dev", device];
            run("tc", &[&replace[..], &bucket[..]].concat())?;
        }
        Ok(())
    }

    /// Ends all faults of a node's network. `nodes` is the size of the cluster.
    pub fn heal(&self, node: usize, nodes: usize) -> Outcome<()> {
        self.set_link(node, true)?;
        for (from, to) in (1..=nodes)
            .filter(|other| *other != node)
            .flat_map(|other| [(node, other), (other, node)])
        {
            ip(&[
                "-n",
                &self.node(from),
                "neigh",
                "flush",
                "to",
                &self.address(to),
                "nud",
                "permanent",
            ])?;
        }

        for (netns, device) in &self.ends(node) {
            if run("ip", &["-n", netns, "link", "show", device])?.contains("qdisc tbf") {
                run("tc", &["-n", netns, "qdisc", "del", "dev", device, "root"])?;
            }
        }
        Ok(())
    }

    /// The namespace and the device at each end of a node's cable.
    fn ends(&self, node: usize) -> [(String, String); 2] {
        [
            (self.node(node), "eth0".into()),
            (self.switch(), format!("n{node}")),
        ]
    }

    /// Whether a node's cable is plugged in; `None` if there is no cable.
    pub fn linked(&self, node: usize) -> Option<bool> {
        let output = Command::new("ip")
            .args([
                "-n",
                &self.switch(),
                "-o",
                "link",
                "show",
                &format!("n{node}"),
            ])
            .output()
            .ok()?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let flags = text.split_once('<')?.1.split_once('>')?.0;
        Some(flags.split(',').any(|f| f == "UP"))
    }
}

/// Checks that this process can create namespaces.
pub fn check_possible() -> Outcome<()> {
    if !nix::unistd::geteuid().is_root() {
        bail!("--netns needs root; try with sudo, or without --netns");
    }
    let advice = "install the package iproute2, or go without --netns";
    Command::new("ip")
        .arg("-V")
        .output()
        .map_err(|e| Failure::new(format!("--netns needs the program 'ip' ({e}); {advice}")))?;
    Ok(())
}

/// Enters a network namespace. Must be called before any thread starts, because it moves only the
/// calling thread.
pub fn enter(path: &Path) -> Outcome<()> {
    let what = || format!("cannot enter the network namespace {}", path.display());
    let file = std::fs::File::open(path).context(what)?;
    nix::sched::setns(file, nix::sched::CloneFlags::CLONE_NEWNET).context(what)
}

fn ip(args: &[&str]) -> Outcome<()> {
    run("ip", args).map(drop)
}

/// Runs a program of iproute2, and returns its output.
fn run(program: &str, args: &[&str]) -> Outcome<String> {
    let output = Command::new(program)
        .args(args)
        .output()
        .context(|| format!("cannot run '{program}'"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(Failure::new(format!(
        "'{program} {}' failed: {}",
        args.join(" "),
        String::from_utf8_lossy(&output.stderr).trim()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Needs root and `ip`; without them there is nothing to test.
    #[test]
    fn network_cuts_links_and_cleans_up() {
        if check_possible().is_err() {
            return;
        }

        let dir = tempfile::tempdir().unwrap();
        let network = Network::of(dir.path());
        let works = || -> Outcome<()> {
            network.up(2)?;
            network.up(2)?;
            assert!(network.exists() && network.path(2).exists());
            assert_eq!(network.linked(2), Some(true));
            network.set_link(2, false)?;
            assert_eq!(network.linked(2), Some(false));
            network.set_link(2, true)?;
            assert_eq!(network.linked(2), Some(true));
            Ok(())
        };

        let worked = works();
        network.down().unwrap();
        network.down().unwrap();
        assert!(!network.exists());
        worked.unwrap();
    }
}
