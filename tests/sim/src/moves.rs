//! Permanent changes while the cluster works: lost machines, leaving nodes and disks, disks that
//! move to other machines, and clocks that are changed.

use super::Planted;
use super::bay::{Bay, Device};
use super::world::{Machine, PATIENCE, World};
use cluster::config::{Applied, Class, ClassCommand, Command, Config, Drainee, PoolCommand};
use cluster::{NodeId, ProposeError, VecSet, planner};
use mirror::format::Label;
use mirror::testing::SimDisk;
use std::sync::Arc;
use std::time::Duration;

/// The maximum drift of a lease clock, in ppm. Leases tolerate a larger difference between two
/// nodes.
const SPEED_MAX: u64 = 80_000;
/// The maximum error of a wall clock. So two nodes differ by less than a minute.
const WALL_MAX: Duration = Duration::from_secs(29);
/// How long it may take until a lost machine is declared dead. Without a majority that never
/// happens.
const DEAD_MAX: Duration = Duration::from_secs(20);
/// How long leaving nodes and disks may take at the end of a run. Others may have taken the space
/// that they need.
const LEAVE_MAX: Duration = Duration::from_secs(30);
/// How often a run enlarges its devices at most, because the last check reads all their blocks.
const ENLARGEMENTS_MAX: u32 = 3;

impl World {
    /// The newest configuration that a running node knows.
    #[must_use]
    pub fn config(&self) -> Option<Arc<Config>> {
        (0..self.len())
            .filter_map(|n| self.view(n))
            .map(|view| view.config.clone())
            .max_by_key(|config| config.revision())
    }

    /// Whether a node was a member and has been removed.
    fn is_removed(&self, node: NodeId) -> bool {
        self.config()
            .is_some_and(|config| !config.nodes.contains_key(&node) && node.0 < config.next.node)
    }

    /// A node that runs although it was removed.
    #[must_use]
    pub fn ghost(&self) -> Option<usize> {
        self.up()
            .into_iter()
            .find(|node| self.is_removed(self.id(*node)))
    }

    /// Whether the cluster can continue without a node and those that are `away`. The others must
    /// be a majority of the voters, and have a current copy of everything.
    #[must_use]
    pub fn is_spare(&self, node: usize, away: Option<usize>) -> bool {
        let rest: VecSet<NodeId> = self
            .up()
            .into_iter()
            .filter(|n| *n != node && Some(*n) != away)
            .map(|n| self.id(n))
            .collect();
        let (Some(config), Some(quorums)) = (self.config(), self.quorums()) else {
            return false;
        };

        let is_there = |copy: &cluster::config::Member| {
            let node = config
                .node_of(copy.disk)
                .filter(|_| config.serves(copy.disk));
            copy.state == cluster::config::MemberState::InSync
                && node.is_some_and(|node| rest.contains(&node))
        };
        !quorums.is_empty()
            && quorums
                .iter()
                .all(|quorum| quorum.decides(|node| rest.contains(&node)))
            && config
                .mirrors
                .values()
                .all(|m| m.members.iter().any(is_there))
    }

    /// Whether all nodes run, and none leaves. A node that is cut off now will find all its
    /// witnesses again.
    pub(super) fn is_steady(&self) -> bool {
        let stay = |config: Arc<Config>| {
            config.nodes.len() == self.len() && config.nodes.values().all(|n| n.up && !n.leaving)
        };
        self.down().is_empty() && self.config().is_some_and(stay)
    }

    /// Whether the file system can grow by so much that no node needs the regions of an absent one.
    pub(super) fn has_space(&self) -> bool {
        self.config().is_some_and(|config| {
            config.space_for(self.fs) >= self.len() as u64 * u64::from(mirror::REGION_BLOCKS)
        })
    }

    /// Whether the running nodes can decide.
    fn has_majority(&self) -> bool {
        let up: VecSet<NodeId> = self.up().into_iter().map(|node| self.id(node)).collect();
        self.quorums().is_some_and(|quorums| {
            quorums
                .iter()
                .all(|quorum| quorum.decides(|node| up.contains(&node)))
        })
    }

    /// Proposes a command until a majority has decided on it. Returns false if the cluster refuses
    /// it.
    pub(super) async fn order(&mut self, command: Command) -> Result<bool, String> {
        self.has_moved = true;
        // The commands of a node refuse a move for which the cluster has no space.
        let is_move = matches!(
            command,
            Command::NodeLeave { .. }
                | Command::DiskLeave { .. }
                | Command::Pool(PoolCommand::Drain(..))
        );

        // The last such command may have begun no revision, so only some nodes may know it yet.
        let mut views = (0..self.len()).filter_map(|node| self.view(node));
        let newest = self.config().map(|config| config.revision());
        if is_move
            && views.any(|view| {
                Some(view.config.revision()) == newest
                    && planner::preview(&view.config, &command).is_err()
            })
        {
            return Ok(false);
        }

        let asked = async {
            loop {
                match self.try_propose(command.clone()).await {
                    Ok(_) => return true,
                    Err(ProposeError::Refused(why)) => {
                        tracing::info!("{command:?} is refused: {why}");
                        return false;
                    }
                    Err(ProposeError::Unavailable) => {}
                }
            }
        };

        tokio::time::timeout(PATIENCE, asked)
            .await
            .map_err(|_| format!("no progress: {command:?}\n{}", self.dump()))
    }

    /// Replaces a machine that is down, and lost for good, by a new one. Returns false if the
    /// machine has the only copy of something, or if too many nodes are away. It must then come
    /// back.
    ///
    /// # Errors
    /// If the new machine does not join.
    pub async fn lose(&mut self, node: usize) -> Result<bool, String> {
        let id = self.id(node);
        // The others can remove it once they know that it is dead, and only with a majority.
        let is_dead = |w: &World| {
            w.config()
                .is_some_and(|c| c.nodes.get(&id).is_none_or(|n| !n.up))
                && w.has_majority()
        };
        let dead = tokio::time::timeout(
            DEAD_MAX,
            self.until("a lost node is declared dead", is_dead),
        )
        .await;

        if dead.is_err()
            || !self.is_removed(id)
                && !self
                    .order(Command::NodeRemove {
                        node: id,
                        accept_loss: false,
                    })
                    .await?
        {
            self.cover("lost node has to come back");
            return Ok(false);
        }

        self.cover("node lost");
        tracing::info!("fault: n{} is lost for good", node + 1);
        self.join(node).await?;
        Ok(true)
    }

    /// Adds a new machine in the place of a node that was removed.
    pub(super) async fn join(&mut self, node: usize) -> Result<(), String> {
        let [token, key] = [(); 2].map(|()| {
            self.rng
                .next_u64()
                .to_le_bytes()
                .repeat(4)
                .try_into()
                .unwrap_or([0xff; 32])
        });
        if !self
            .order(Command::TokenIssue {
                hash: token,
                expires_unix: u64::MAX,
                uses: Some(1),
            })
            .await?
        {
            return Err("no join token is made".into());
        }

        let name = format!("n{}", node + 1);
        let addr = format!("sim:{}", node + 1);
        let Applied::Node(id) = self
            .propose(Command::NodeAdmit {
                name,
                addr,
                key,
                token,
            })
            .await?
        else {
            return Err("the new node got no number".into());
        };

        let old = self.bay(node).all();
        let new = self.machine(id).await?;
        if self.planted == Some(Planted::KeptContents) {
            for (old, new) in old.iter().zip(new.bay.all()) {
                keep_contents(&old.disk, &new.disk);
            }
        }

        self.replace_node(node, new);
        self.start(node).await
    }

    /// Tells a running node to leave.
    ///
    /// # Errors
    /// If there is no decision.
    pub async fn leave(&mut self, node: usize) -> Result<(), String> {
        let leaves = self
            .order(Command::NodeLeave {
                node: self.id(node),
                leave: true,
            })
            .await?;
        self.cover(if leaves {
            "node leaves"
        } else {
            "node cannot leave"
        });
        tracing::info!("fault: n{} leaves: {leaves}", node + 1);
        self.all_vote().await
    }

    /// Waits until all designated voters vote. Until then, the cluster may depend on any one of
    /// them.
    async fn all_vote(&self) -> Result<(), String> {
        self.until("all designated voters vote", |w| {
            w.config().is_some_and(|config| w.is_voting(&config))
        })
        .await
    }

    /// Tells a disk of a node to leave.
    ///
    /// # Errors
    /// If there is no decision.
    pub async fn leave_disk(&mut self, node: usize) -> Result<(), String> {
        let config = self.config().ok_or("no node is up")?;
        let Some(disk) = self
            .bay(node)
            .all()
            .iter()
            .find_map(|device| device.id(&config))
        else {
            return Ok(());
        };

        let leaves = self.order(Command::DiskLeave { disk, leave: true }).await?;
        self.cover(if leaves {
            "disk leaves"
        } else {
            "disk cannot leave"
        });
        tracing::info!("fault: {disk} leaves: {leaves}");
        Ok(())
    }

    /// Sometimes enlarges all devices. The administrators then grow the disks, amid the next
    /// faults.
    pub(super) fn maybe_enlarge_disks(&mut self) {
        if self.enlargements == ENLARGEMENTS_MAX || !self.rng.percent(4) {
            return;
        }

        self.enlargements += 1;
        let blocks = self.rng.below(4 * u64::from(mirror::REGION_BLOCKS));
        self.enlarge_disks(blocks);
    }

    /// Adds blocks to all devices.
    pub(super) fn enlarge_disks(&mut self, blocks: u64) {
        self.has_moved = true;
        self.disk_blocks += blocks;
        self.cover("disks enlarged");
        tracing::info!("fault: all devices get {} blocks", self.disk_blocks);
        for node in 0..self.len() {
            self.bay(node).enlarge(self.disk_blocks);
        }
    }

    /// Whether the file system draws its space from the pool.
    #[must_use]
    pub fn is_pooled(&self) -> bool {
        self.config()
            .is_some_and(|config| config.limit_of(self.fs).is_some())
    }

    /// Calls two disks flash, and lets the file system put its new structures there.
    pub(super) async fn separate_structures(&mut self) -> Result<(), String> {
        let config = self.config().ok_or("no node is up")?;
        let disks = config.disks.keys().take(2);
        let mut commands =
            Vec::from_iter(disks.map(|disk| ClassCommand::SetDisk(*disk, Class::Ssd)));
        commands.push(ClassCommand::SetStructures(self.fs, Some(Class::Ssd)));
        for command in commands {
            self.propose(Command::Pool(PoolCommand::Classes(command)))
                .await?;
        }
        self.cover("structures apart");
        self.settled().await
    }

    /// Gives the file system empty mirrors. Programs and trims then race for them.
    ///
    /// # Errors
    /// If there is no decision.
    pub async fn extend(&mut self) -> Result<(), String> {
        let Some(growth) = planner::growth(&*self.config().ok_or("no node is up")?, self.fs) else {
            return Ok(());
        };
        self.order(growth).await.map(drop)
    }

    /// Drains a node, or ends all drains if there are any.
    ///
    /// # Errors
    /// If there is no decision.
    pub async fn toggle_drain(&mut self, node: usize) -> Result<(), String> {
        if !self.end_drains().await? {
            let drains = self
                .order(Command::Pool(PoolCommand::Drain(
                    Drainee::Node(self.id(node)),
                    true,
                )))
                .await?;
            self.cover(if drains {
                "node drains"
            } else {
                "node cannot drain"
            });
            tracing::info!("fault: n{} drains: {drains}", node + 1);
        }
        Ok(())
    }

    /// Returns whether any node was drained.
    async fn end_drains(&mut self) -> Result<bool, String> {
        let drained = self
            .config()
            .map(|config| config.drains.clone())
            .unwrap_or_default()
            .nodes;
        for node in &drained {
            self.order(Command::Pool(PoolCommand::Drain(
                Drainee::Node(*node),
                false,
            )))
            .await?;
        }

        Ok(!drained.is_empty())
    }

    /// A leaving node that the other nodes no longer depend on.
    #[must_use]
    pub fn left(&self) -> Option<usize> {
        let config = self.config()?;
        self.up().into_iter().find(|node| {
            let id = self.id(*node);
            let is_done = config.nodes.get(&id).is_some_and(|n| n.leaving && !n.voter)
                && !config.has_copies(id);
            is_done && self.view(*node).is_some_and(|view| view.member)
        })
    }

    /// Stops a node that has left, as its daemon would, and adds a new machine in its place.
    ///
    /// # Errors
    /// If the node does not stop, or the new machine does not join.
    pub async fn succeed(&mut self, node: usize) -> Result<(), String> {
        self.cover("node left");
        // Its daemon ends when its vote is no longer needed.
        self.all_vote().await?;
        if let Some(fs) = self.fs(node) {
            // The first sync reports changes that the node lost when it was cut off.
            let synced = async {
                if fs.sync().await.is_err() {
                    fs.sync().await
                } else {
                    Ok(())
                }
            };
            let synced = tokio::time::timeout(PATIENCE, synced)
                .await
                .map_err(|_| format!("the sync of n{} does not finish", node + 1))?;
            synced.map_err(|e| format!("sync on n{}, which leaves: {e}", node + 1))?;
        }

        self.stop(node).await?;
        let id = self.id(node);
        self.until("a node that has left is removed", |w| w.is_removed(id))
            .await?;
        self.join(node).await
    }

    /// Closes and formats disks that have left, and adds them again as new ones.
    ///
    /// # Errors
    /// If a disk cannot be formatted.
    pub async fn reuse_disks(&mut self) -> Result<(), String> {
        let Some(config) = self.config() else {
            return Ok(());
        };

        for node in 0..self.len() {
            let left = self
                .bay(node)
                .take(|device| config.retired.contains(&device.uuid));
            if left.is_empty() {
                continue;
            }

            for device in left {
                self.cover("disk left");
                if let Some(running) = self.node(node) {
                    running.disks.close_device(&device.uuid).await;
                }
                // An administrator frees space on a full host before formatting a disk there.
                device.disk.clear_faults();
                let old = device.disk.fork();
                let device = Device::format(device.disk, self.new_uuid()).await?;
                if self.planted == Some(Planted::KeptContents) {
                    keep_contents(&old, &device.disk);
                }
                self.bay(node).put(device);
            }
        }

        Ok(())
    }

    /// Waits until leaving nodes and disks have left. Those that cannot leave stay.
    ///
    /// # Errors
    /// If there is no decision.
    pub async fn end_leaving(&mut self) -> Result<(), String> {
        if self.is_pooled() {
            self.end_drains().await?;
        }

        let is_leaving = |w: &World| {
            w.config().is_some_and(|c| {
                c.nodes.values().any(|n| n.leaving) || c.disks.values().any(|d| d.leaving)
            })
        };
        let ended = self.until("no node or disk is still leaving", |w| {
            !is_leaving(w) || w.left().is_some()
        });
        if tokio::time::timeout(LEAVE_MAX, ended).await.is_err()
            && let Some(config) = self.config()
        {
            for (node, _) in config.nodes.iter().filter(|(_, n)| n.leaving) {
                self.cover("node stays after all");
                self.order(Command::NodeLeave {
                    node: *node,
                    leave: false,
                })
                .await?;
            }
            for (disk, _) in config.disks.iter().filter(|(_, d)| d.leaving) {
                self.cover("disk stays after all");
                self.order(Command::DiskLeave {
                    disk: *disk,
                    leave: false,
                })
                .await?;
            }
        }

        self.reuse_disks().await
    }

    /// Moves the disks of a machine that is down to another one, and gives that machine a new disk.
    ///
    /// # Errors
    /// If the new disk cannot be formatted.
    pub async fn hand_over(&mut self, from: usize, to: usize) -> Result<(), String> {
        assert!(!self.is_up(from), "the node's process still uses the disks");
        self.cover("disk handed over");
        tracing::info!("fault: n{} gets the disks of n{}", to + 1, from + 1);
        let new = self.new_device().await?;
        let old = self.bay(from).take(|_| true);
        for device in old {
            self.bay(to).put(device);
        }
        self.bay(from).put(new);
        Ok(())
    }

    /// Exchanges the disks of two machines that are down.
    pub fn swap_disks(&mut self, a: usize, b: usize) {
        assert!(
            !self.is_up(a) && !self.is_up(b),
            "the nodes' processes still use the disks"
        );

        self.cover("disks swapped");
        tracing::info!("fault: n{} and n{} have each other's disks", a + 1, b + 1);
        let [of_a, of_b] = [a, b].map(|node| self.bay(node).take(|_| true));
        for device in of_a {
            self.bay(b).put(device);
        }

        for device in of_b {
            self.bay(a).put(device);
        }
    }

    /// Sets a random clock, or changes its speed.
    pub fn disturb_clock(&mut self) {
        let node = self.rng.below(self.len() as u64) as usize;
        if self.rng.percent(50) {
            self.cover("clock speed");
            let speed = self.rng.below(2 * SPEED_MAX) as i64 - SPEED_MAX as i64;
            tracing::info!("fault: the clock of n{} is off by {speed} ppm", node + 1);
            self.clock(node).set_speed(speed);
        } else {
            self.cover("wall clock set");
            let max = if self.planted == Some(Planted::WildClocks) {
                WALL_MAX * 100
            } else {
                WALL_MAX
            };
            let off = self.rng.below(2 * max.as_millis() as u64) as i64 - max.as_millis() as i64;
            tracing::info!("fault: the wall clock of n{} is off by {off} ms", node + 1);
            self.wall(node).set(off);
        }
    }

    /// Creates a machine with an empty disk.
    pub(super) async fn machine(&mut self, id: NodeId) -> Result<Machine, String> {
        let bay = Arc::new(Bay::default());
        bay.put(self.new_device().await?);
        let machine = Machine::new(id, bay, &mut self.rng);
        *machine.host.class.lock() = self.class;
        Ok(machine)
    }

    pub(super) fn new_uuid(&mut self) -> [u8; 16] {
        (u128::from(self.rng.next_u64()) << 64 | u128::from(self.rng.next_u64())).to_le_bytes()
    }
}

/// A planted bug: a formatted disk keeps its old salt, tags and contents. An old bitmap would make
/// the node clear them.
fn keep_contents(old: &SimDisk, new: &SimDisk) {
    let [Ok(former), Ok(mut label)] = [old, new].map(|disk| Label::decode(&disk.peek(0))) else {
        return;
    };
    label.salt = former.salt;
    new.poke(0, label.encode());
    new.poke(1, label.encode());

    for block in old
        .written()
        .into_iter()
        .filter(|block| *block >= label.geometry.tags_start)
    {
        new.poke(block, old.peek_durable(block));
    }
}
