//! Reverts a file system beneath working clients. Nothing of the abandoned lineage may reach the
//! kept one, also from a node that is absent or a copy that is in its resync.
//!
//! Each round writes a tree, sets copies of it aside, and lets clients change it. The file system
//! then returns to these copies. Usually each disk has a copy of everything, so the round knows
//! each byte that must remain.
//!
//! Excludes: the programs (`client`), and machines that return to random moments (`rollbacks`).

mod client;

use super::jobs::Shell;
use super::snapshots::within;
use super::trims;
use super::world::{FS_NAME, World, WorldOptions};
use client::{Account, Change, Client, Files, NAMES};
use cluster::config::{Command, MemberState};
use cluster::{Config, DiskId, Layer};
use fs::upkeep::gc::GcOptions;
use mirror::testing::Fault;
use node::How;
use oracle::op::{Op, Reply};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// The numbers of disks and of copies. The seeds take turns.
const LAYOUTS: [(usize, u8); 5] = [(3, 2), (2, 2), (3, 3), (2, 2), (2, 2)];
/// A cluster of this size has a majority without two nodes.
const LARGE_CLUSTER: usize = 5;
/// The delay of each call of a slow disk. It keeps writes and resyncs under way.
const DISK_DELAY: Duration = Duration::from_millis(25);
/// The longest time for which the clients work between two steps of a round.
const WORK_MS_MAX: u64 = 1200;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rescue {
    /// `fs resolve` keeps the copies that have not served.
    KeepHeld,
    /// It keeps those that serve, so nothing reverts.
    KeepServing,
    /// `node remove --accept-loss` continues with stale copies.
    AcceptLoss,
    /// `disk remove --accept-loss` does the same, while that disk's node keeps running.
    GiveUpDisk,
    /// All disks return to their images.
    RestoreDisks,
}

/// The files of each directory.
type Tree = BTreeMap<String, Files>;

struct Running {
    node: usize,
    dir: String,
    task: JoinHandle<Account>,
}

struct Round<'a> {
    world: &'a mut World,
    name: String,
    rescue: Rescue,
    /// The nodes that have disks, in the order of their roles.
    servers: Vec<usize>,
    /// A node without a disk, which misses the revert.
    absent: Option<usize>,
    /// The tree that the cluster serves, without the changes of the clients.
    served: Tree,
    /// The tree that must remain.
    kept: Tree,
    /// Whether only some mirrors revert. The clients' files may then have any mixture.
    is_partial: bool,
    /// Whether regions go back to the pool while the kept copies are away, and after the revert.
    has_trims: bool,
    clients: Vec<Running>,
    must_end: Arc<AtomicBool>,
}

/// Chooses the numbers of disks and of copies.
pub(super) fn shape(options: &mut WorldOptions, has_trims: bool) {
    let (disks, copies) = LAYOUTS[options.seed as usize % LAYOUTS.len()];
    options.diskless = options.nodes.saturating_sub(disks);
    options.copies = copies.min(options.nodes as u8);
    options.regions = None;
    if has_trims {
        // Stand-ins would fill while a trim waits for the absent node, and nothing would revert.
        options.healing_wait_s = None;
    }
}

/// Runs this many rounds.
///
/// # Errors
/// If a file differs from the kept lineage, or if a client pays although nothing has reverted.
pub(super) async fn run(
    world: &mut World,
    steps: usize,
    faults: bool,
    has_trims: bool,
) -> Result<(), String> {
    if !faults || world.len() < 3 {
        return Err("the mode 'reverts' needs faults and at least three nodes".into());
    }

    world.has_rolled_back = true;
    world.until_newest_level().await?;
    for step in 0..steps {
        if step > 0 {
            // The next repair would hide the damage of the last round.
            world.check_files().await?;
        }

        let mut round = Round::new(world, format!("r{step}"), has_trims);
        let title = format!("round {step} ({:?})", round.rescue);
        tracing::info!("{title} begins");
        if let Err(what) = round.all().await {
            return Err(format!("{title}: {what}\n{}", world.dump()));
        }
    }
    Ok(())
}

fn has_resync(config: &Config) -> bool {
    let mut copies = config.mirrors.values().flat_map(|mirror| &mirror.members);
    copies.any(|copy| matches!(copy.state, MemberState::Syncing { .. }))
}

fn sizes(files: &Files) -> Vec<(&String, usize)> {
    Vec::from_iter(files.iter().map(|(name, bytes)| (name, bytes.len())))
}

impl<'a> Round<'a> {
    fn new(world: &'a mut World, name: String, has_trims: bool) -> Self {
        let mut servers = world.up();
        servers.retain(|node| world.disk(*node).is_some());
        let first = world.rng.below(servers.len() as u64) as usize;
        servers.rotate_left(first);
        let has_diskless = servers.len() < world.len();
        let is_large = world.len() >= LARGE_CLUSTER;

        let mut rescues = Vec::new();
        if servers.len() == world.copies() {
            rescues.extend([Rescue::KeepHeld, Rescue::KeepHeld, Rescue::KeepServing]);
        }
        if world.copies() == 2 || is_large {
            rescues.extend([Rescue::AcceptLoss; 2]);
            rescues.extend([Rescue::GiveUpDisk; 2]);
        }
        if has_diskless {
            rescues.extend([Rescue::RestoreDisks; 2]);
        }
        let rescue = rescues[world.rng.below(rescues.len() as u64) as usize];

        let can_spare_node = match rescue {
            Rescue::KeepHeld | Rescue::RestoreDisks => has_diskless,
            Rescue::AcceptLoss | Rescue::GiveUpDisk => is_large,
            Rescue::KeepServing => false,
        };
        let has_absence = can_spare_node && world.rng.percent(40);
        Round {
            absent: has_absence.then_some(world.len() - 1),
            world,
            name,
            rescue,
            servers,
            served: Tree::new(),
            kept: Tree::new(),
            is_partial: false,
            has_trims,
            clients: Vec::new(),
            must_end: Arc::default(),
        }
    }

    async fn all(&mut self) -> Result<(), String> {
        self.write_dir(0, format!("{}-quiet", self.name)).await?;
        self.write_tree().await?;
        match self.rescue {
            Rescue::KeepHeld | Rescue::KeepServing => {
                self.diverge().await?;
                self.resolve().await?;
            }
            Rescue::AcceptLoss => self.accept_loss().await?,
            Rescue::GiveUpDisk => self.give_up_disk().await?,
            Rescue::RestoreDisks => self.restore_disks().await?,
        }

        self.come_back().await?;
        let accounts = self.end_clients().await?;
        if self.is_partial && self.has_trims {
            // The root directory may have grown into a mirror that has reverted. It then gives
            // `EIO` until its repair.
            self.until_repaired().await?;
        }
        for node in 0..self.world.len() {
            self.write_anew(node).await?;
        }
        self.acknowledge().await?;
        self.collect().await?;
        if let Some(mut files) = self.spread().await? {
            trims::disturb(self.world, &mut files).await?;
        }

        self.expect(accounts).await?;
        self.judge(&self.world.up(), "before the restart").await?;
        self.restart_all().await?;
        self.judge(&self.servers[..1], "after the restart").await
    }

    fn config(&self) -> Result<Arc<Config>, String> {
        Ok(self.world.config().ok_or("no node is up")?)
    }

    async fn pause(&mut self, longest_ms: u64) {
        sleep(Duration::from_millis(self.world.rng.below(longest_ms))).await;
    }

    /// The directories of a node's two clients. Only the first client calls `fsync`.
    fn dirs_of(&self, node: usize) -> [String; 2] {
        ["synced", "unsynced"].map(|kind| format!("{}-n{}-{kind}", self.name, node + 1))
    }

    /// The node with the third copies, if there are three.
    fn third(&self) -> Option<usize> {
        self.servers[..self.world.copies()].get(2).copied()
    }

    async fn sync(&self, node: usize) -> Result<(), String> {
        let fs = self.world.fs(node).ok_or("a node has no mount")?;
        let synced = within("a sync", fs.sync()).await?;
        synced.map_err(|error| format!("a sync on n{} fails: {error}", node + 1))
    }

    /// Writes to each file of a directory, durably.
    async fn write_dir(&mut self, node: usize, dir: String) -> Result<(), String> {
        let mut shell = Shell::new(self.world.fs(node), &dir);
        if !self.served.contains_key(&dir) {
            let path = String::new();
            shell.must(Op::Mkdir { path, mode: 0o755 }).await?;
        }

        let files = self.served.entry(dir).or_default();
        for name in NAMES {
            let change = Change::write(name, &mut self.world.rng);
            shell.open(name).await?;
            shell.must(change.op()).await?;
            change.apply(files);
        }
        shell.close().await;
        self.sync(node).await
    }

    /// Writes to the files of all clients.
    async fn write_tree(&mut self) -> Result<(), String> {
        for node in 0..self.world.len() {
            let is_up = self.world.is_up(node);
            let writer = if is_up { node } else { self.servers[0] };
            for dir in self.dirs_of(node) {
                self.write_dir(writer, dir).await?;
            }
        }
        Ok(())
    }

    /// Spreads files over many regions, if the run has trims.
    async fn spread(&mut self) -> Result<Option<trims::Files>, String> {
        if !self.has_trims {
            return Ok(None);
        }
        let mut files = trims::Files::default();
        files.spread_from_all(self.world).await?;
        Ok(Some(files))
    }

    fn start_clients(&mut self, nodes: &[usize]) -> Result<(), String> {
        for &node in nodes {
            let fs = self.world.fs(node).ok_or("a node has no mount")?;
            let [neighbour, _] = self.dirs_of((node + 1) % self.world.len());
            for (dir, syncs) in self.dirs_of(node).into_iter().zip([true, false]) {
                let client = Client {
                    fs: fs.clone(),
                    dir: dir.clone(),
                    neighbour: neighbour.clone(),
                    syncs,
                    begun: self.config()?.epoch,
                    must_end: self.must_end.clone(),
                    rng: self.world.rng.fork(),
                };
                let task = tokio::spawn(client.run(self.served[&dir].clone()));
                self.clients.push(Running { node, dir, task });
            }
        }
        Ok(())
    }

    fn power_off(&mut self, node: usize) {
        self.world.power_off(node);
        for client in self.clients.extract_if(.., |client| client.node == node) {
            client.task.abort();
        }
    }

    /// Makes the copies of a node stale.
    async fn set_aside(&mut self, node: usize) -> Result<(), String> {
        self.world.stop(node).await?;
        self.world.settled().await
    }

    fn slow_down(&self, node: usize) {
        for disk in self.world.bay(node).halves() {
            disk.inject(Fault::Slow(DISK_DELAY));
        }
    }

    /// Lets the clients work, and then cuts the absent node off. The others may not know that yet.
    async fn work(&mut self) -> Result<(), String> {
        self.pause(WORK_MS_MAX).await;
        if let Some(node) = self.absent {
            self.world.cover("revert during an absence");
            self.world.isolate(node);
            if self.rescue == Rescue::KeepHeld || self.world.rng.percent(50) {
                self.world.declared_dead(node).await?;
            }
        }
        Ok(())
    }

    /// Counts what the revert is about to meet.
    fn cover(&mut self, rescue: &'static str) -> Result<(), String> {
        self.world.cover(rescue);
        if self.third().is_some() && has_resync(&*self.config()?) {
            self.world.cover("rescue during a resync");
        }

        let mut stacks = (0..self.world.len()).filter_map(|node| self.world.stack(node));
        if stacks.any(|stack| stack.mirror().status().groups_waiting > 0) {
            self.world.cover("rescue with writes in flight");
        }
        Ok(())
    }

    /// The second server serves an image of its disk, before the first returns with later files.
    async fn diverge(&mut self) -> Result<(), String> {
        let ahead = self.servers[0];
        let restored = self.servers[1];
        if let Some(third) = self.third() {
            self.set_aside(third).await?;
        }
        let image = self.world.image(restored)?;
        let older = self.served.clone();
        self.write_tree().await?;
        self.kept = std::mem::replace(&mut self.served, older);

        self.world.blackout();
        self.world.restore_disks(restored, image);
        for node in (0..self.world.len()).filter(|node| *node != ahead) {
            self.world.start(node).await?;
        }
        self.world.proceed_if_waiting(restored).await?;
        self.world.settled().await?;
        self.start_clients(&self.world.up())?;
        self.pause(WORK_MS_MAX).await;

        if self.world.rng.percent(70) {
            self.slow_down(self.third().unwrap_or(restored));
        }
        self.world.start(ahead).await?;
        let has_diverged = |world: &World| {
            let config = world.config();
            config.is_some_and(|config| !config.copies_ahead(world.fs).is_empty())
        };
        self.world.until("the copies diverge", has_diverged).await?;
        self.world.settled().await?;
        if self.rescue == Rescue::KeepHeld && self.world.rng.percent(50) {
            self.loosen_cable(ahead).await?;
        }
        self.start_clients(&[ahead])
    }

    fn disk_of(&self, node: usize) -> Result<DiskId, String> {
        let device = self.world.disk(node).ok_or("a server has no disk")?;
        Ok(device.id(&*self.config()?).ok_or("a disk has left")?)
    }

    /// Waits until a node knows that its disk is out of service.
    async fn until_out(&self, node: usize, disk: DiskId) -> Result<(), String> {
        let is_out = |world: &World| {
            let view = world.view(node);
            view.is_some_and(|view| view.member && view.config.disks[&disk].is_out())
        };
        self.world.until("the disk is out of service", is_out).await
    }

    /// A node's disk is missing for a while. The administrator replaces it if the node agrees.
    async fn loosen_cable(&mut self, node: usize) -> Result<(), String> {
        self.world.cover("held side missing");
        let disk = self.disk_of(node)?;
        self.set_aside(node).await?;
        let loose = self.world.bay(node).take(|_| true);
        self.world.start(node).await?;
        self.until_out(node, disk).await?;
        let running = self.world.node(node).ok_or("a node is down")?;
        let may_replace = running.disks.replaceable(disk).is_ok();
        drop(running);

        self.power_off(node);
        for device in loose {
            self.world.bay(node).put(device);
        }
        if may_replace {
            super::disks::replace(self.world, node).await?;
        }
        self.world.start(node).await?;

        let disk = self.disk_of(node)?;
        let serves = |world: &World| {
            let view = world.view(node);
            view.is_some_and(|view| view.member && view.config.serves(disk))
        };
        self.world.until("the disk serves", serves).await?;
        self.world.settled().await
    }

    async fn resolve(&mut self) -> Result<(), String> {
        self.work().await?;
        let side = if self.rescue == Rescue::KeepHeld {
            self.cover("held side kept")?;
            self.servers[0]
        } else {
            self.cover("serving side kept")?;
            self.servers[1]
        };

        let node = self.world.node(side).ok_or("a node is down")?;
        let name = self.config()?.nodes[&self.world.id(side)].name.clone();
        let chosen = within(
            "a choice",
            node.redundancy.fs_resolve(FS_NAME, &name, false),
        )
        .await?;
        chosen.map(drop).map_err(|failure| failure.message)
    }

    /// The clients work on the first server's copies, while the second server is down. A third copy
    /// is older still, and gets some abandoned blocks by its resync.
    async fn work_on_last_copies(&mut self) -> Result<(), String> {
        let stale = self.servers[1];
        if let Some(third) = self.third() {
            self.set_aside(third).await?;
            self.write_tree().await?;
        }
        self.kept = self.served.clone();
        let spread = self.spread().await?;
        self.set_aside(stale).await?;
        if let Some(mut files) = spread {
            trims::disturb(self.world, &mut files).await?;
        }
        self.write_tree().await?;
        self.start_clients(&self.world.up())?;

        if let Some(third) = self.third() {
            self.world.start(third).await?;
            self.slow_down(third);
            self.world.recovered().await?;
        }
        self.work().await
    }

    /// The first server's disk dies beneath the clients, and a new one follows the rescue.
    async fn give_up_disk(&mut self) -> Result<(), String> {
        let owner = self.servers[0];
        let disk = self.disk_of(owner)?;
        self.work_on_last_copies().await?;
        for half in self.world.bay(owner).halves() {
            half.inject(Fault::Gone);
        }
        self.world.start(self.servers[1]).await?;
        self.until_out(owner, disk).await?;
        self.pause(WORK_MS_MAX).await;

        let node = self.world.node(owner).ok_or("a node is down")?;
        let config = node.config();
        let reverting = config.only_on(|other| other == disk).len();
        self.is_partial = reverting < config.mirrors.len();
        if reverting == 0 {
            // A resync has ended in time, so this is an ordinary failure.
            return self.replace_dead_disk(owner, disk).await;
        }

        self.cover("disk given up")?;
        self.world.has_moved = true;
        let how = How {
            accept_loss: true,
            ..How::default()
        };
        let (unheard, _) = tokio::sync::mpsc::channel(1);
        let removed = within("a removal", node.disks.disk_remove(disk, how, &unheard)).await?;
        removed.map_err(|failure| failure.message)?;

        for dead in self.world.bay(owner).take(|_| true) {
            node.disks.close_device(&dead.uuid).await;
        }
        let new = self.world.new_device().await?;
        self.world.bay(owner).put(new);
        Ok(())
    }

    /// Runs `disk replace` on a running node.
    async fn replace_dead_disk(&mut self, owner: usize, old: DiskId) -> Result<(), String> {
        self.world.cover("disk replaced");
        self.world.has_moved = true;
        let node = self.world.node(owner).ok_or("a node is down")?;
        let dead = self.world.bay(owner).take(|_| true);
        let new = self.world.new_device().await?;
        self.world.bay(owner).put(new.clone());
        let is_added = |_: &World| new.id(&node.config()).is_some();
        self.world.until("the new disk is added", is_added).await?;

        let replaced = within("a replacement", node.disks.replace_disk(old, &new.uuid)).await?;
        replaced.map_err(|failure| failure.message)?;
        for device in dead {
            node.disks.close_device(&device.uuid).await;
        }
        Ok(())
    }

    /// The first server is lost, and a new machine follows the rescue.
    async fn accept_loss(&mut self) -> Result<(), String> {
        let lost = self.servers[0];
        self.work_on_last_copies().await?;
        self.power_off(lost);
        self.world.start(self.servers[1]).await?;
        self.world.declared_dead(lost).await?;
        self.pause(WORK_MS_MAX).await;

        let node = self.world.id(lost);
        let config = self.config()?;
        let reverting = config.only_on(|disk| config.node_of(disk) == Some(node));
        self.is_partial = reverting.len() < config.mirrors.len();
        let removal = Command::NodeRemove {
            node,
            accept_loss: true,
        };
        self.cover("loss accepted")?;
        if !self.world.order(removal).await? {
            return Err("the cluster refuses to accept the loss".into());
        }
        self.world.join(lost).await
    }

    /// Only the nodes without disks keep running.
    async fn restore_disks(&mut self) -> Result<(), String> {
        self.kept = self.served.clone();
        let mut images = Vec::new();
        for &node in &self.servers {
            images.push((node, self.world.image(node)?));
        }
        self.write_tree().await?;
        self.start_clients(&self.world.up())?;
        self.work().await?;

        self.cover("disks restored")?;
        for (node, image) in images {
            self.power_off(node);
            self.world.restore_disks(node, image);
        }
        for &node in &self.servers {
            self.world.start(node).await?;
        }
        Ok(())
    }

    /// Ends all faults. The absent node may find that the cluster has no open loss any more.
    async fn come_back(&mut self) -> Result<(), String> {
        for &node in &self.servers {
            for disk in self.world.bay(node).halves() {
                disk.clear_faults();
            }
        }

        if let Some(absent) = self.absent
            && self.world.rng.percent(60)
        {
            self.world.cover("return after the acknowledgement");
            self.world.declared_dead(absent).await?;
            self.acknowledge().await?;
        }
        self.world.heal();
        self.world.returned().await
    }

    async fn end_clients(&mut self) -> Result<Vec<(String, Account)>, String> {
        self.must_end.store(true, Ordering::Relaxed);
        let mut accounts = Vec::new();
        for Running { dir, task, .. } in self.clients.drain(..) {
            let account = within("a client", task).await?;
            accounts.push((dir, account.map_err(|error| error.to_string())?));
        }
        Ok(accounts)
    }

    /// A new program must work without a new mount, while the repair may still run.
    async fn write_anew(&mut self, node: usize) -> Result<(), String> {
        let running = self.world.node(node).ok_or("a node is down")?;
        if within("a sync", running.mounts.sync()).await?.is_err() {
            if self.rescue == Rescue::KeepServing {
                return Err("nothing has reverted, but a node reports lost data".into());
            }
            self.world.cover("dropped changes reported");
        }

        let dir = format!("{}-n{}-new", self.name, node + 1);
        self.write_dir(node, dir.clone()).await?;
        self.kept.insert(dir.clone(), self.served[&dir].clone());
        Ok(())
    }

    /// Waits for the repair and all copies.
    async fn until_repaired(&self) -> Result<(), String> {
        let is_whole = |world: &World| {
            let is_repaired = world.view(0).is_some_and(|view| {
                let serves = view.member && view.recovered == Layer::Fs;
                serves && view.config.suspects(world.fs).is_empty()
            });
            is_repaired && world.in_sync()
        };
        self.world.until("the repair has ended", is_whole).await
    }

    /// Runs `losses ack` after the repair.
    async fn acknowledge(&self) -> Result<(), String> {
        self.until_repaired().await?;
        let node = self.world.node(0).ok_or("n1 is down")?;
        let acknowledged = within("an acknowledgement", node.damage.acknowledge_losses()).await?;
        acknowledged.map(drop).map_err(|failure| failure.message)
    }

    async fn collect(&self) -> Result<(), String> {
        let fs = self.world.fs(0).ok_or("n1 has no mount")?;
        let options = GcOptions::default();
        let collected = within("the collector", fs.collect(options, &mut |_| true)).await?;
        collected.map_err(|error| format!("the collector fails: {error}"))?;
        Ok(())
    }

    async fn read_dir(&self, node: usize, dir: &str) -> Result<Files, String> {
        let mut shell = Shell::new(self.world.fs(node), dir);
        let path = String::new();
        let Reply::Names(names) = shell.must(Op::Readdir { path }).await? else {
            return Err("a listing returns no names".into());
        };

        let mut files = Files::new();
        for (name, _) in names {
            let read = shell.read_file(&name).await;
            let bytes = read.map_err(|what| format!("{dir}/{name} on n{}: {what}", node + 1))?;
            files.extend(bytes.map(|bytes| (name, bytes)));
        }
        Ok(files)
    }

    /// Adds those changes of the clients to the kept tree that may or must remain.
    async fn expect(&mut self, accounts: Vec<(String, Account)>) -> Result<(), String> {
        if self.is_partial {
            self.world.cover("only some mirrors reverted");
            for node in 0..self.world.len() {
                for dir in self.dirs_of(node) {
                    let found = self.read_dir(node, &dir).await?;
                    self.kept.insert(dir, found);
                }
            }
            return Ok(());
        }

        for (dir, account) in accounts {
            tracing::info!("{dir} ends with {:?}: {:?}", account.last, account.error);
            if self.rescue == Rescue::KeepServing {
                if let Some(error) = account.error {
                    return Err(format!("nothing has reverted, but in {dir} {error}"));
                }
                self.kept.insert(dir, account.files);
            } else if let Some(change) = account.last {
                self.world.cover("call across a revert");
                let mut changed = self.kept[&dir].clone();
                change.apply(&mut changed);
                if self.read_dir(0, &dir).await? == changed {
                    self.kept.insert(dir, changed);
                } else if account.is_last_synced {
                    return Err(format!(
                        "an fsync has confirmed the dropped {change:?} in {dir}"
                    ));
                }
            }
        }
        Ok(())
    }

    async fn judge(&self, nodes: &[usize], when: &str) -> Result<(), String> {
        for &node in nodes {
            for (dir, kept) in &self.kept {
                let found = self.read_dir(node, dir).await?;
                if found != *kept {
                    return Err(format!(
                        "{when}, {dir} on n{} differs from the kept lineage: {:?} for {:?}",
                        node + 1,
                        sizes(&found),
                        sizes(kept)
                    ));
                }
            }
        }
        Ok(())
    }

    async fn restart_all(&mut self) -> Result<(), String> {
        for node in 0..self.world.len() {
            self.sync(node).await?;
        }

        self.world.blackout();
        for node in 0..self.world.len() {
            self.world.start(node).await?;
        }
        self.world.settled().await?;
        self.world
            .until("all copies are in sync", World::in_sync)
            .await?;
        self.world.settled().await
    }
}
