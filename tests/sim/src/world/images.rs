//! Backups of whole machines, as a hypervisor takes them: the store, the state directory and the
//! disks of one moment, without the memory.

use super::{Machine, World, WorldOptions};
use crate::bay::Device;
use cluster::{Cluster, Config};
use consensus::raft::refound::newest;
use consensus::shell::driver::ClusterNode;
use consensus::store::{MemoryStore, Saved, Store};
use mirror::config_copy;
use reports::status::ProblemCode;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// A machine as a power failure would have left it.
pub(crate) struct Image {
    store: Saved,
    files: BTreeMap<String, Vec<u8>>,
    devices: Vec<Device>,
}

impl World {
    pub(crate) fn image(&mut self, node: usize) -> Result<Image, String> {
        let machine = &self.nodes[node];
        let mut devices = Vec::new();
        for device in machine.bay.all() {
            let image = device.fork();
            for half in image.halves() {
                half.crash(self.rng.next_u64());
            }
            devices.push(image);
        }

        Ok(Image {
            store: machine.store.load().map_err(|error| error.to_string())?,
            files: machine.host.files.lock().clone(),
            devices,
        })
    }

    /// Creates an independent copy of a cluster whose machines are all off. It can run in another
    /// runtime, and takes its random numbers from the seed in `options`.
    pub(crate) fn fork(&self, options: &WorldOptions) -> Result<World, String> {
        assert!(self.up().is_empty(), "a running node cannot be copied");
        let mut world = World::without_machines(options);
        world.last_known = self.last_known.clone();
        for old in &self.nodes {
            let mut new = Machine::new(old.id, Arc::default(), &mut world.rng);
            let saved = old.store.load().map_err(|error| error.to_string())?;
            new.store = Arc::new(MemoryStore::with(saved));
            new.lives = old.lives;
            *new.host.boots.lock() = *old.host.boots.lock();
            new.host.files.lock().clone_from(&old.host.files.lock());
            for device in old.bay.all() {
                new.bay.put(device.fork());
            }
            world.nodes.push(new);
        }
        Ok(world)
    }

    /// Switches a machine off, and returns it to an image.
    pub(crate) fn restore(&mut self, node: usize, image: Image) {
        if self.is_up(node) {
            self.power_off(node);
        }
        self.nodes[node].run_note = None;
        self.restore_without_reboot(node, image);
    }

    /// Ends a node's daemon, and overwrites its state and its disks with an image.
    pub(crate) fn restore_without_reboot(&mut self, node: usize, image: Image) {
        if self.is_up(node) {
            self.kill(node);
        }
        self.cover("machine restored");

        let machine = &mut self.nodes[node];
        machine.store = Arc::new(MemoryStore::with(image.store));
        *machine.host.files.lock() = image.files;
        *machine.host.grants.lock() = Default::default();
        self.replace_devices(node, image.devices);
    }

    /// Returns only the disks of a machine that is off to an image.
    pub(crate) fn restore_disks(&self, node: usize, image: Image) {
        self.replace_devices(node, image.devices);
    }

    fn replace_devices(&self, node: usize, devices: Vec<Device>) {
        self.bay(node).take(|_| true);
        for device in devices {
            self.bay(node).put(device);
        }
    }

    fn cluster_of(&self, node: usize) -> Option<&ClusterNode> {
        Some(&self.nodes[node].process.as_ref()?.cluster)
    }

    /// Whether a node runs, and has a lease from a leader.
    pub(crate) fn has_lease(&self, node: usize) -> bool {
        self.cluster_of(node).is_some_and(Cluster::lease_valid)
    }

    /// Does what `pulsar proceed` does.
    pub(crate) async fn proceed(&mut self, node: usize) -> Result<(), String> {
        self.cover("proceed");
        tracing::info!("n{} gets the command to proceed", node + 1);
        let cluster = self.cluster_of(node).ok_or("the node is down")?;
        let answer = cluster.proceed().await;
        answer.map_err(|error| format!("n{} refuses to proceed: {error}", node + 1))
    }

    /// Waits until a node has a lease. If it waits for an absent one, the administrator claims that
    /// this one has nothing newer.
    pub(crate) async fn proceed_if_waiting(&mut self, node: usize) -> Result<(), String> {
        let is_decided = |world: &World| {
            let wait = world
                .cluster_of(node)
                .and_then(|own| own.findings().cold_start);
            world.has_lease(node) || wait.is_some_and(|wait| wait.has_majority)
        };
        self.until("a node serves, or says why not", is_decided)
            .await?;
        if self.has_lease(node) {
            return Ok(());
        }
        self.proceed(node).await
    }

    /// A node that stays out, because its lineage differs from that of a side with a leader.
    fn split_off(&self) -> Option<usize> {
        self.nodes.iter().position(|machine| {
            machine.process.as_ref().is_some_and(|process| {
                let others = process.cluster.findings().split;
                process.cluster.leader().is_none() && others.iter().any(|side| side.has_leader)
            })
        })
    }

    /// Lets each node rejoin that stays out with a lineage of its own. Returns whether there was
    /// any.
    pub(crate) async fn end_splits(&mut self) -> Result<bool, String> {
        let mut has_split = false;
        loop {
            let is_decided = |world: &World| world.is_settled() || world.split_off().is_some();
            self.until("the nodes recover, or see their split", is_decided)
                .await?;
            let Some(node) = self.split_off() else {
                return Ok(has_split);
            };

            let status = self
                .node(node)
                .ok_or("the node is down")?
                .status(Vec::new())
                .await;
            if status
                .problems
                .iter()
                .all(|problem| !problem.is(ProblemCode::ClusterSplit))
            {
                return Err(format!("status hides a split: {:?}", status.problems));
            }
            self.cover("cluster split");
            has_split = true;
            self.rejoin(node).await?;
        }
    }

    /// Reads a stopped node's disks for its next process, as a daemon does. Returns whether that
    /// would give its store up.
    pub(crate) async fn do_disks_outdate_store(&mut self, node: usize) -> Result<bool, String> {
        let machine = &mut self.nodes[node];
        let is_alive = Arc::new(AtomicBool::new(true));
        for device in machine.bay.all() {
            let label = device.label().await.map_err(|error| error.to_string())?;
            let whole = device.joined(&is_alive).await;
            let whole = whole.map_err(|error| error.to_string())?;
            let copy = config_copy::read(&*whole).await;
            let copy = copy.map_err(|error| error.to_string())?;
            let store = copy.as_ref().and_then(|copy| copy.store);
            let config = copy.map(|copy| copy.config);
            let disks = &mut machine.on_disks;
            disks.add(device.uuid, label.epoch, label.newest, config, store);
        }

        let saved = machine.store.load().map_err(|error| error.to_string())?;
        let config = newest(&saved).map_err(|error| error.to_string())?;
        Ok(machine.on_disks.outdate(&saved, &config, machine.id))
    }

    /// Does what `pulsar recover --rejoin` does.
    async fn rejoin(&mut self, node: usize) -> Result<(), String> {
        let config = self.view(node).ok_or("the node is down")?.config.clone();
        self.kill(node);

        let machine = &mut self.nodes[node];
        for device in machine.bay.all() {
            let label = device.label().await.map_err(|error| error.to_string())?;
            let carried = Some(Config::clone(&config));
            machine
                .on_disks
                .add(device.uuid, label.epoch, label.newest, carried, None);
        }
        machine.on_disks.give_up();
        self.lose_store(node, &config);
        self.start(node).await
    }
}
