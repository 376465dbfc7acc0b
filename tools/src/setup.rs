//! Creates a node: its keys, the first configuration, its disks and its settings.
//!
//! Invariant: the node exists only after the last step. If an earlier step fails, the user can
//! rerun the same command.

use cluster::VecSet;
use cluster::config::{Config, Succession};
use consensus::shell::identity::{self, JoinToken};
use consensus::shell::state::StateError;
use consensus::shell::{join as joining, state};
use daemon::address::has_address;
use daemon::control::disks::Wanted;
use daemon::disks::contents::is_same;
use daemon::disks::judge::{self, Verdict};
use daemon::disks::labels::{self, Identity, Labels};
use daemon::disks::prepare::{Candidate, Tell};
use daemon::disks::{ahead, backing, prepare};
use daemon::settings::{DiskSetting, PORT, Settings, Timings};
use failure::{Context, EXIT_USAGE, Failure, Outcome, bail};
use reports::replicas::fate_of_replications;
use std::collections::BTreeSet;
use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};

/// The staging directory for a new node, inside the state directory.
const MAKING: &str = "making";

/// A runtime for commands that need one.
pub(crate) fn small_runtime() -> Outcome<tokio::runtime::Runtime> {
    linux::runtime::single_threaded().context(|| "cannot start".into())
}

/// Names the node whose state lies in a directory.
fn node_in(state_dir: &Path) -> Outcome<Option<String>> {
    match state::identity(state_dir) {
        Ok(node) => Ok(Some(format!(
            "node {} of cluster {}",
            node.name, node.cluster_name
        ))),
        Err(StateError::Empty(_)) => Ok(None),
        Err(error) => Err(error).context(|| "cannot create a node".into()),
    }
}

/// Fails if the settings in this file are those of a node.
fn refuse_node_of(file: &Path, settings: &Settings) -> Outcome<()> {
    let node = node_in(&settings.state_dir)?;
    if daemon::process::daemon_of(settings)?.is_some() {
        let node = node.unwrap_or_else(|| format!("node {}", settings.name));
        bail!("this machine is already {node}, and pulsard runs; see 'pulsar status'");
    }

    if let Some(node) = node {
        bail!(
            "this machine is already {node}; 'pulsar start' starts it. To make it a node of \
             another cluster, remove {} and {}; the data that its disks hold for this cluster is \
             then lost",
            file.display(),
            settings.state_dir.display()
        );
    }
    Ok(())
}

/// A node under construction.
pub(crate) struct Making<'a> {
    /// The path where its settings will be.
    file: &'a Path,
    settings: Settings,
    /// The directory of its state until the node is complete.
    dir: PathBuf,
    /// The labels that this command, and earlier ones that failed, have written to disks.
    labels: Labels,
    disks: Vec<Candidate>,
    /// The token, if the node joins a cluster.
    token: Option<&'a JoinToken>,
    /// That cluster's configuration, if a disk has its label.
    config: Option<Config>,
}

impl<'a> Making<'a> {
    /// Checks that there is no node yet.
    pub(crate) fn begin(
        file: &'a Path,
        settings: Settings,
        token: Option<&'a JoinToken>,
    ) -> Outcome<Making<'a>> {
        let dir = settings.state_dir.join(MAKING);
        let place = settings.state_dir.display();
        let shown = file.display();

        // The present settings can name another state directory than this command does.
        let present = file.exists().then(|| Settings::load(file)).transpose()?;
        if let Some(present) = &present {
            refuse_node_of(file, present)?;
        }
        if let Some(node) = node_in(&settings.state_dir)? {
            if present.is_some() {
                bail!("{place} holds the state of {node}, but {shown} names another directory");
            }
            bail!(
                "{place} holds the state of {node}, but its settings, {shown}, are missing. \
                 Restore them; or remove {place}, and join again with the node's disks"
            );
        }

        // A command that was killed in its last step has also left its settings.
        if let Some(present) = present
            && !(dir.exists() && present.state_dir == settings.state_dir)
        {
            let place = present.state_dir.display();
            bail!(
                "{shown} exists, but {place} holds no node. To make a new node, remove that file"
            );
        }

        let labels = Labels::load(&dir);
        let left = dir.join("identity");
        if left.exists() {
            std::fs::remove_file(&left).context(|| format!("cannot remove {}", left.display()))?;
        }

        Ok(Making {
            file,
            settings,
            dir,
            labels,
            disks: Vec::new(),
            token,
            config: None,
        })
    }

    /// Checks a disk, and reserves its space if it is a file.
    pub(crate) async fn check_disk(&mut self, wanted: &Wanted, tell: &Tell) -> Outcome<()> {
        if self
            .disks
            .iter()
            .any(|disk| is_same(&disk.path, &wanted.path))
        {
            return Err(
                Failure::new(format!("disk {} is named twice", wanted.path.display()))
                    .code(EXIT_USAGE),
            );
        }

        backing::refuse_pulsar(&wanted.path).await?;
        if let Some(token) = self.token
            && let Some(label) = labels::read(&wanted.path).await
            && label.cluster == token.cluster
            && !self.labels.has(&label.uuid)
        {
            let config = joining::fetch_config(token).await.context(|| {
                let path = wanted.path.display();
                format!("cannot ask the cluster whether it needs the data on {path}")
            })?;
            self.config = Some(config);
        }

        let judge = |label: &Identity| self.judge(label, wanted.overwrite);
        let disk = prepare::check(wanted, tell, judge).await?;
        self.disks.push(disk);
        Ok(())
    }

    fn judge(&self, label: &Identity, overwrite: bool) -> Verdict {
        if self.labels.has(&label.uuid) {
            return Verdict::Unfinished;
        }
        if self
            .token
            .is_none_or(|token| token.cluster != label.cluster)
        {
            return judge::foreign();
        }
        let Some(config) = &self.config else {
            return Verdict::Never("it was too slow to show its label; try again".into());
        };

        if let Some(twin) = self.disks.iter().find(|disk| disk.kept == Some(label.uuid)) {
            let twin = twin.path.display();
            return Verdict::Never(format!(
                "{twin} has the same label; name only the newer one"
            ));
        }
        let disks = label.disks();
        if !overwrite && config.disks.values().any(|disk| disks.contains(&disk.uuid)) {
            return Verdict::Keep;
        }
        match judge::device(label, |disk| {
            judge::judge_before_join(config, label.cluster, disk)
        }) {
            // This machine has not written the label, so it may be that of a node yet to start.
            Verdict::Unfinished => Verdict::Ask,
            verdict => verdict,
        }
    }

    /// A kept disk that may have later writes than the cluster.
    pub(crate) async fn disk_ahead(&self) -> Option<PathBuf> {
        let config = self.config.as_ref()?;
        for disk in &self.disks {
            if disk.kept.is_some() && ahead::is_ahead(&disk.path, config).await {
                return Some(disk.path.clone());
            }
        }
        None
    }

    /// Refuses a kept half without its partner.
    async fn require_both_halves(&self) -> Outcome<()> {
        let is_kept = |uuid: [u8; 16]| self.disks.iter().any(|disk| disk.kept == Some(uuid));
        for disk in self.disks.iter().filter(|disk| disk.kept.is_some()) {
            let path = disk.path.display();
            let Some(label) = labels::read(&disk.path).await else {
                continue;
            };
            if label.back().is_some_and(|back| !is_kept(back.ssd)) {
                bail!("disk {path}: its log and tags lie on an SSD; name that with --disk too");
            }
            if !label.disks().into_iter().any(is_kept) {
                bail!("{path} has only the logs and tags of disks; name these with --disk too");
            }
        }
        Ok(())
    }

    /// The claim to the place of the node that owns the kept disks, and that node's name.
    fn claim(&self) -> Option<(Succession, String)> {
        let config = self.config.as_ref()?;
        let mut disks = VecSet::new();
        for (id, known) in &config.disks {
            if self.disks.iter().any(|disk| disk.kept == Some(known.uuid)) {
                disks.insert(*id);
            }
        }

        let node = config.node_of(*disks.iter().next()?)?;
        let name = config.nodes.get(&node)?.name.clone();
        Some((Succession { node, disks }, name))
    }

    /// Creates a cluster with this node as its first one. Returns a join token.
    pub(crate) fn init(&self, cluster: &str, timings: Timings) -> Outcome<String> {
        let token = state::init(
            &self.dir,
            &self.settings.name,
            &self.settings.listen,
            cluster,
            timings.timing(),
        );
        Ok(token
            .context(|| "cannot create the cluster".into())?
            .print())
    }

    /// Joins the cluster that issued the token. With the disks of a dead node, this machine takes
    /// its place, and also its name unless the user has chosen one.
    pub(crate) async fn join(&mut self, token: &JoinToken, is_named: bool) -> Outcome<()> {
        self.require_both_halves().await?;
        let (claim, dead) = self.claim().unzip();
        if !is_named && let Some(dead) = &dead {
            self.settings.name.clone_from(dead);
        }

        let Settings { name, listen, .. } = &self.settings;
        let joined = joining::join_as(&self.dir, token, name, listen, claim.as_ref()).await;
        joined.context(|| "cannot join".into())?;
        if let Some(dead) = dead {
            say!("this machine takes the place of node {dead}");
        }
        if let Some((config, claim)) = self.config.as_ref().zip(claim) {
            for line in fate_of_replications(config, claim.node) {
                say!("{line}");
            }
        }
        Ok(())
    }

    /// Formats the new disks and moves everything into place. After that, the node exists.
    pub(crate) async fn finish(mut self, tell: &Tell) -> Outcome<Settings> {
        let cluster = state::identity(&self.dir)
            .context(|| "cannot read the new node's identity".into())?
            .cluster;
        for disk in self.disks.iter().filter(|disk| disk.kept.is_none()) {
            let known = self.labels.of(&disk.path);
            let uuid = known
                .map_or_else(identity::random, Ok)
                .context(|| "cannot label a disk".into())?;
            self.labels.set(&disk.path, uuid);
            // This is saved before the disk is labelled. If the command fails, the next one knows
            // that the label was left over.
            self.labels.save(&self.dir)?;
            disk.label(cluster, uuid, tell).await?;
            say!("disk {} prepared, {}", disk.path.display(), disk.size());
        }

        // The staging directory must never list a kept disk, or the next command would erase it.
        for disk in &self.disks {
            if let Some(uuid) = disk.kept {
                self.labels.set(&disk.path, uuid);
                say!("disk {} keeps its data", disk.path.display());
            }
        }

        self.settings.disks = self
            .disks
            .iter()
            .map(|disk| DiskSetting {
                path: disk.path.clone(),
            })
            .collect();

        let paths: Vec<&Path> = self.disks.iter().map(|disk| disk.path.as_path()).collect();
        self.labels.keep(&paths);
        self.labels.save(&self.settings.state_dir)?;
        self.settings.save(self.file)?;
        for name in ["raft.redb", "identity"] {
            let place = self.settings.state_dir.join(name);
            let moved = std::fs::rename(self.dir.join(name), &place);
            // Sync each step, so that their order survives a power failure. The identity comes
            // last, because it completes the node.
            let synced = moved.and_then(|()| File::open(&self.settings.state_dir)?.sync_all());
            synced.context(|| format!("cannot write {}", place.display()))?;
        }

        for disk in self.disks {
            drop(disk.keep());
        }

        let _ = std::fs::remove_dir_all(&self.dir);
        Ok(self.settings)
    }
}

/// Returns the `address:port` of this node. The user may give nothing, a host, or both. `towards`
/// is the address of a node that it must reach.
///
/// # Errors
/// If this machine does not have the address, or the other nodes cannot reach it.
pub(crate) fn listen_address(given: Option<&str>, towards: Option<SocketAddr>) -> Outcome<String> {
    let Some(text) = given else {
        let world = SocketAddr::from(([192, 0, 2, 1], 9));
        let own = own_address(towards.unwrap_or(world)).or_else(|e| {
            match candidates(towards).as_slice() {
                [only] => Ok(*only),
                [] => Err(Failure::new(format!(
                    "cannot find this machine's address ({e}); give it with --listen"
                ))),
                several => {
                    let several: Vec<String> = several.iter().map(ToString::to_string).collect();
                    Err(Failure::new(format!(
                        "this machine has several addresses; choose one: --listen {}",
                        several.join(" or ")
                    )))
                }
            }
        });
        return Ok(SocketAddr::new(own?, PORT).to_string());
    };

    let refuse =
        |why: String| Err(Failure::new(format!("--listen {text}: {why}")).code(EXIT_USAGE));
    let address = match daemon::address::resolve(text, PORT) {
        Ok(address) => address,
        Err(why) => return refuse(why),
    };
    if address.ip().is_unspecified() {
        return refuse(
            "give the address that the other nodes use for this machine; 'ip address' lists its \
             addresses"
                .into(),
        );
    }

    // The cluster would keep a wrong address for good.
    if let Some(other) = towards {
        if !has_address(address.ip()) {
            return refuse(
                "this machine has no such address; 'ip address' lists its addresses".into(),
            );
        }
        let differs = address.is_ipv4() != other.is_ipv4()
            || address.ip().is_loopback() != other.ip().is_loopback();
        if differs {
            return refuse(format!(
                "the cluster's nodes, such as the one at {other}, cannot reach that address"
            ));
        }
    }

    Ok(address.to_string())
}

/// The address from which this machine would reach another one. Sends nothing.
fn own_address(towards: SocketAddr) -> std::io::Result<IpAddr> {
    let any: IpAddr = if towards.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(towards)?;
    let own = socket.local_addr()?.ip();
    if own.is_ipv4() {
        return Ok(own);
    }

    // A temporary address has a lasting one in the same network.
    let lasting = lasting_ipv6_addresses();
    if lasting.contains(&own) {
        return Ok(own);
    }
    let network = |ip: &IpAddr| match ip {
        IpAddr::V4(_) => None,
        IpAddr::V6(ip) => Some(ip.to_bits() >> 64),
    };
    let sibling = lasting.into_iter().find(|ip| network(ip) == network(&own));
    Ok(sibling.unwrap_or(own))
}

/// The addresses of a machine that has no route to a member, or no default route for IPv4.
fn candidates(member: Option<SocketAddr>) -> Vec<IpAddr> {
    match member {
        Some(SocketAddr::V4(_)) => local_addresses(),
        Some(SocketAddr::V6(_)) => lasting_ipv6_addresses(),
        None => {
            let ipv4 = local_addresses();
            if ipv4.is_empty() {
                lasting_ipv6_addresses()
            } else {
                ipv4
            }
        }
    }
}

/// The IPv6 addresses that suit a node. A route would prefer a temporary one, which ends in days.
fn lasting_ipv6_addresses() -> Vec<IpAddr> {
    let table = std::fs::read("/proc/net/if_inet6").unwrap_or_default();
    let table = String::from_utf8_lossy(&table);
    table.lines().filter_map(lasting_ipv6_address).collect()
}

/// Reads a line of `/proc/net/if_inet6`.
fn lasting_ipv6_address(line: &str) -> Option<IpAddr> {
    const GLOBAL: &str = "00";
    const TEMPORARY: u32 = 0x01;
    const DUPLICATE: u32 = 0x08;
    const DEPRECATED: u32 = 0x20;

    let fields = Vec::from_iter(line.split_whitespace());
    let [address, _, _, GLOBAL, flags, ..] = fields[..] else {
        return None;
    };
    let flags = u32::from_str_radix(flags, 16).ok()?;
    if flags & (TEMPORARY | DUPLICATE | DEPRECATED) != 0 {
        return None;
    }
    let bits = u128::from_str_radix(address, 16).ok()?;
    Some(Ipv6Addr::from(bits).into())
}

/// The IPv4 addresses of this machine in the networks that it is connected to.
fn local_addresses() -> Vec<IpAddr> {
    let routes =
        String::from_utf8_lossy(&std::fs::read("/proc/net/route").unwrap_or_default()).into_owned();
    let networks = routes
        .lines()
        .skip(1)
        .filter_map(|line| u32::from_str_radix(line.split_whitespace().nth(1)?, 16).ok());
    // The kernel prints the bytes of an address as one number in this machine's byte order.
    let in_it = networks.map(|network| u32::from_be_bytes(network.to_ne_bytes()).wrapping_add(1));
    let own: BTreeSet<IpAddr> = in_it
        .filter_map(|other| own_address((Ipv4Addr::from(other), 9).into()).ok())
        .collect();
    own.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreachable_addresses_are_refused() {
        let said = |given: &str, towards: Option<&str>| {
            let towards = towards.map(|text| text.parse().unwrap());
            listen_address(Some(given), towards).unwrap_or_else(|e| e.message)
        };
        assert_eq!(said("10.0.0.1", None), format!("10.0.0.1:{PORT}"));
        assert_eq!(said("[fd97::1]:7", None), "[fd97::1]:7");
        assert_eq!(said("127.0.0.1:7", Some("127.0.0.1:7440")), "127.0.0.1:7");

        for any in ["0.0.0.0", "0.0.0.0:7440", "::", "[::]:7440"] {
            assert!(said(any, None).contains("'ip address'"), "{any}");
        }
        assert_eq!(said("localhost", None), format!("127.0.0.1:{PORT}"));
        assert!(has_address([127, 0, 0, 1].into()) && !has_address([192, 0, 2, 1].into()));
        assert!(said("192.0.2.1", Some("10.0.0.1:7440")).contains("no such address"));
        assert!(said("127.0.0.1", Some("10.0.0.1:7440")).contains("10.0.0.1:7440"));
    }
}
