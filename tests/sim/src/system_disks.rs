//! The mode `system-disks`. The store of one node cannot save for a while, and the cluster makes a
//! change that all nodes must know.
//!
//! The rules:
//! - The change ends although the store stays sick, and the programs of the other nodes continue.
//! - No sick store causes a failover, and the status of the other nodes names one that fails.
//! - A node keeps serving if the death of another node's disk leaves it with a last copy. It may
//!   then lose its power, and start with a store that lacks the epochs in which it has served. It
//!   keeps that store and its vote.
//! - The node returns by itself, and each synced file survives.

use super::deaths::{Death, Files, Victim};
use super::snapshots::{self, within};
use super::world::World;
use cluster::config::{Choice, Command, DiskInfo};
use cluster::{BoxFuture, Timing, watch};
use consensus::shell::WriteFailure;
use consensus::store::{Batch, MemoryStore, Saved, Store, StoreError};
use node::Node;
use node::Space;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// The time that a slow store needs for each save.
const SLOW_SAVE: Duration = Duration::from_secs(2);
/// A node that has just started knows which peers it reaches after this time.
const PATHS_KNOWN: Duration = Duration::from_secs(3);
/// The name of the file system that takes new mirrors.
const SECOND_FS: &str = "second";

/// What is wrong with a system disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sickness {
    /// It is full or read-only, and the store repeats its write.
    Fails,
    Hangs,
    Slow,
}

const SICKNESSES: [(Sickness, &str); 3] = [
    (Sickness::Fails, "store fails"),
    (Sickness::Hangs, "store hangs"),
    (Sickness::Slow, "store is slow"),
];

#[derive(Clone, Copy, Debug)]
enum Change {
    /// The pool hands out new mirrors. That begins no epoch.
    Growth,
    Snapshot,
    /// Another node restarts, which begins an epoch.
    Restart,
    /// The disk of another node dies, which begins an epoch too.
    DiskDeath,
}

const CHANGES: [(Change, &str); 4] = [
    (Change::Growth, "growth beside a sick store"),
    (Change::Snapshot, "snapshot beside a sick store"),
    (Change::Restart, "restart beside a sick store"),
    (Change::DiskDeath, "disk death beside a sick store"),
];

/// What happens to a sick node that has kept serving its last copies.
#[derive(Clone, Copy, Debug)]
enum Ending {
    StoreRecovers,
    /// The dead disk returns and catches up while the store is still sick.
    DiskReturns,
    PowerOff,
    Blackout,
    /// The node with the dead disk stays off for a while, so the others need the sick one's vote.
    BlackoutWithoutPartner,
}

const ENDINGS: [(Ending, &str); 5] = [
    (Ending::StoreRecovers, "last copy: the store recovers"),
    (Ending::DiskReturns, "last copy: the dead disk returns"),
    (Ending::PowerOff, "last copy: start with the old store"),
    (Ending::Blackout, "last copy: blackout"),
    (Ending::BlackoutWithoutPartner, "last copy: its vote counts"),
];

/// The store of a node, on its system disk.
pub(super) struct SystemDisk {
    pub store: Arc<MemoryStore>,
    pub sickness: watch::Receiver<Option<Sickness>>,
}

impl Store for SystemDisk {
    fn load(&self) -> Result<Saved, StoreError> {
        self.store.load()
    }

    fn save(&self, batch: Batch) -> BoxFuture<'_, Result<(), StoreError>> {
        let mut changes = self.sickness.clone();
        Box::pin(async move {
            let sickness = *changes.borrow();
            match sickness {
                None => {}
                Some(Sickness::Slow) => sleep(SLOW_SAVE).await,
                Some(Sickness::Fails | Sickness::Hangs) => {
                    let _ = changes.wait_for(Option::is_none).await;
                }
            }
            self.store.save(batch).await
        })
    }
}

/// Changes the health of a node's system disk, and tells the node as its daemon would.
fn set_sickness(world: &World, node: usize, sickness: Option<Sickness>) {
    world.nodes[node].sickness.send_replace(sickness);
    let failure = (sickness == Some(Sickness::Fails)).then(|| WriteFailure {
        why: "Read-only file system".into(),
        lacks_space: false,
    });
    if let Some(node) = world.node(node) {
        node.health.note_store_failure(failure);
    }
}

/// Makes a change that the programs' nodes outlive.
async fn make(change: Change, node: Arc<Node>, number: u64) -> Result<(), String> {
    match change {
        Change::Growth => {
            let made = node
                .space
                .mkfs(SECOND_FS, 2, Space::Pooled(None), None, Choice::default());
            within("mkfs", made).await?.map_err(|e| e.message)?;
        }
        Change::Snapshot => {
            within("a snapshot", snapshots::take(node, number)).await??;
        }
        Change::Restart | Change::DiskDeath => {}
    }
    Ok(())
}

/// Checks that the status of a healthy node names the sick one.
async fn check_status(node: &Node, sick: usize) -> Result<(), String> {
    sleep(PATHS_KNOWN).await;
    let problems = node.status(Vec::new()).await.problems;
    let subject = format!("node n{} cannot save", sick + 1);
    if problems
        .iter()
        .any(|problem| problem.what.contains(&subject))
    {
        return Ok(());
    }
    Err(format!("the status does not say '{subject}': {problems:?}"))
}

async fn suffer(
    world: &mut World,
    files: &mut Files,
    sickness: Sickness,
    change: Change,
) -> Result<(), String> {
    let sick = world.rng.below(world.len() as u64) as usize;
    let mut healthy = world.up();
    healthy.retain(|node| *node != sick);
    let life = world.newest().life_of(world.id(sick));
    tracing::info!("fault: the store of n{} {sickness:?}, {change:?}", sick + 1);
    set_sickness(world, sick, Some(sickness));

    if let Change::Restart = change {
        let restarted = healthy.remove(world.rng.below(healthy.len() as u64) as usize);
        world.end_for_restart(restarted).await?;
        world.start_together(&[restarted]).await?;
    }

    // A sick leader hands its office over first.
    let wait_max = Timing::quick().absent;
    let node = world.node(healthy[0]).ok_or("a node is down")?;
    let mounts = Vec::from_iter(healthy.iter().filter_map(|node| world.fs(*node)));
    let changing = make(change, node.clone(), world.rng.next_u64());
    let (changed, saved) = tokio::join!(biased; changing, files.save_some(&mounts, wait_max));
    changed.and(saved)?;
    files.save_some(&mounts, wait_max).await?;
    if sickness == Sickness::Fails {
        check_status(&node, sick).await?;
    }

    sleep(Duration::from_millis(world.rng.below(5000))).await;
    set_sickness(world, sick, None);
    world.returned().await?;
    if world.newest().life_of(world.id(sick)) != life {
        return Err("a sick store has caused a failover".into());
    }

    if let Some((fs, _)) = world.newest().fs_named(SECOND_FS) {
        world.has_moved = true;
        world.propose(Command::FsDelete { fs }).await?;
        world.check_rest().await?;
    }
    world.until("all are in sync", World::in_sync).await?;
    let returned = world.fs(sick).ok_or("a node is down")?;
    files.check(&returned).await
}

/// Ends the sickness while the node is off. Its next daemon must keep the store.
async fn repair_system_disk(world: &mut World, node: usize) -> Result<(), String> {
    set_sickness(world, node, None);
    if world.do_disks_outdate_store(node).await? {
        return Err("a power failure has cost the sick node its store".into());
    }
    Ok(())
}

/// Two nodes that have the only two copies of a mirror.
fn choose_partners(world: &mut World) -> Option<(usize, usize)> {
    let config = world.newest();
    let index_of = |disk| (0..world.len()).find(|n| config.node_of(disk) == Some(world.id(*n)));
    let mut pairs = Vec::new();
    for mirror in config.mirrors.values() {
        if let [first, second] = &mirror.members[..] {
            let first = index_of(first.disk)?;
            let second = index_of(second.disk)?;
            pairs.extend([(first, second), (second, first)]);
        }
    }
    world.rng.pick(&pairs).copied()
}

/// Lets a disk die whose only partner lies on the sick node.
async fn suffer_with_last_copy(
    world: &mut World,
    files: &mut Files,
    sickness: Sickness,
) -> Result<(), String> {
    let Some((sick, partner)) = choose_partners(world) else {
        return Ok(());
    };
    let victim = Victim::disk_of(world, partner).ok_or("no such disk")?;
    let life = world.newest().life_of(world.id(sick));
    let mounts = Vec::from_iter((0..world.len()).filter_map(|node| world.fs(node)));
    tracing::info!("fault: the store of n{} {sickness:?}", sick + 1);
    tracing::info!("fault: the disk of n{} dies", partner + 1);
    set_sickness(world, sick, Some(sickness));
    victim.strike(world, Death::Vanishes);

    let wait_max = Timing::quick().absent;
    files.save_some(&mounts, wait_max).await?;
    let is_out = |world: &World| world.newest().disks.values().any(DiskInfo::is_out);
    world.until("the disk is out", is_out).await?;

    // The sick node must also learn the result of its own request.
    let node = world.node(sick).ok_or("a node is down")?;
    let number = world.rng.next_u64();
    within("a snapshot", snapshots::take(node, number)).await??;
    files.save_some(&mounts, Duration::ZERO).await?;
    if world.newest().life_of(world.id(sick)) != life {
        return Err("the node with the last copies has stepped back".into());
    }
    drop(mounts);

    let (ending, ending_name) = ENDINGS[world.rng.below(ENDINGS.len() as u64) as usize];
    world.cover(ending_name);
    match ending {
        Ending::StoreRecovers => set_sickness(world, sick, None),
        Ending::DiskReturns => {}
        Ending::PowerOff => {
            world.power_off(sick);
            repair_system_disk(world, sick).await?;
            world.start(sick).await?;
        }
        Ending::Blackout => {
            world.blackout();
            repair_system_disk(world, sick).await?;
            world.start_together(&world.down()).await?;
        }
        Ending::BlackoutWithoutPartner => {
            world.blackout();
            repair_system_disk(world, sick).await?;
            let mut returning = world.down();
            returning.retain(|node| *node != partner);
            world.start_together(&returning).await?;
            world.recovered().await?;
            world.start(partner).await?;
        }
    }

    sleep(Duration::from_millis(world.rng.below(3000))).await;
    victim.repair(world, Death::Vanishes).await?;
    set_sickness(world, sick, None);
    world.returned().await?;
    for node in [sick, partner] {
        let fs = world.fs(node).ok_or("a node is down")?;
        files.check(&fs).await?;
    }
    Ok(())
}

/// Lets so many stores fall sick in turn. Consecutive seeds go through all combinations.
pub(super) async fn run(
    world: &mut World,
    seed: u64,
    steps: usize,
    faults: bool,
) -> Result<(), String> {
    world.until_newest_level().await?;
    let mut files = Files::default();
    let first = seed as usize % (SICKNESSES.len() * CHANGES.len()) * steps;

    for turn in first..first + steps {
        let mounts = Vec::from_iter((0..world.len()).filter_map(|node| world.fs(node)));
        files.save_some(&mounts, Duration::ZERO).await?;
        // A smaller cluster cannot continue without its only voter.
        if !faults || world.len() < 3 {
            continue;
        }

        let (sickness, sickness_name) = SICKNESSES[turn % SICKNESSES.len()];
        let (change, change_name) = CHANGES[turn / SICKNESSES.len() % CHANGES.len()];
        world.cover(sickness_name);
        world.cover(change_name);
        let suffered = if let Change::DiskDeath = change {
            suffer_with_last_copy(world, &mut files, sickness).await
        } else {
            suffer(world, &mut files, sickness, change).await
        };
        suffered.map_err(|what| format!("{sickness:?}, {change:?}: {what}"))?;
    }
    Ok(())
}
