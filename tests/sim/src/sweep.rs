//! Power losses at every point of a short workload. All nodes lose power after the first message,
//! write or flush, then in another run after the second one, and so on. Afterwards all fsync'd data
//! must be there. Each register must have a state that it had since then, and the file system and
//! its copies must have no damage.
//!
//! The workload is short, so that a sweep can cover all of it. Each sweep runs in several
//! situations, because the writes depend on the copies that take part. A second power loss can also
//! interrupt the recovery from the first one at any point.

use super::concurrent::{Programs, Shared, prepare};
use super::world::World;
use clap::ValueEnum;
use cluster::config::Level;
use cluster::testing::PowerSwitch;
use std::sync::Arc;
use std::time::Duration;

/// The situation before the decisive part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Before {
    /// All nodes are up and in sync.
    Well,
    /// A node is down, so its copies are stale.
    Down,
    /// The node is back, and its copies are being resynced.
    Resync,
    /// All nodes have lost power during the work, and recover.
    Recovery,
    /// A node was cut off during its work, and returns with unwritten changes. The others have used
    /// some of them.
    Return,
    /// The last node has got its new program, so the level rises.
    Upgrade,
    /// The disks free their logs in slices, and each slice updates the summary.
    Slices,
    /// All devices were enlarged, so the disks grow.
    Growth,
}

impl Before {
    /// The level with which the cluster begins.
    pub(super) fn level(self) -> Level {
        if self == Before::Upgrade {
            Level::FLOOR
        } else {
            Level::OWN
        }
    }
}

/// The time after which the decisive part ends in any case.
const LONGEST: Duration = Duration::from_secs(30);
/// The maximum number of events before the first power loss.
const FIRST_MAX: u64 = 300;
/// The blocks that an enlarged device gets.
const GROWTH_BLOCKS: u64 = 2 * mirror::REGION_BLOCKS as u64;

/// Runs the workload. See [`super::crash_point`].
///
/// # Errors
/// If a check fails. The message describes the problem.
pub async fn run(
    world: &mut World,
    before: Before,
    after: Option<u64>,
    no_fsync: bool,
) -> Result<u64, String> {
    let nodes = world.len();
    let shared = Arc::new(Shared::new(nodes, no_fsync));
    let mut programs = Programs::new(shared.clone(), world);
    prepare(world, &programs).await?;
    work(world, &mut programs).await?;

    let victim = world.rng.below(nodes as u64) as usize;
    let power_switch = world.power_switch.clone();
    let mut begun = power_switch.passed();
    match before {
        Before::Well => {
            begin(world, &mut programs, after);
        }
        Before::Down | Before::Resync => {
            programs.stop(victim);
            shared.lose(victim);
            world.power_off(victim);
            world.settled().await?;
            if before == Before::Down {
                begun = power_switch.passed();
                begin(world, &mut programs, after);
            } else {
                work(world, &mut programs).await?;
                begun = power_switch.passed();
                begin(world, &mut programs, after);
                tokio::select! {
                    biased;
                    started = world.start(victim) => started?,
                    () = closed(&power_switch) => {}
                }
            }
        }
        Before::Return => {
            programs.start_scripts(world, victim);
            tokio::time::sleep(Duration::from_millis(world.rng.below(40))).await;
            shared.depart(victim, false);
            world.isolate(victim);
            world.declared_dead(victim).await?;
            programs
                .read_one(world, (victim + 1) % nodes, victim)
                .await?;
            world.heal();
            world
                .until("the node is a member again", |w| {
                    w.config().is_some_and(|config| config.up().len() == nodes)
                })
                .await?;
            begun = power_switch.passed();
            power_switch.close_after(after.unwrap_or(u64::MAX));

            let fs = world.fs(victim).ok_or("no file system")?;
            tokio::select! {
                biased;
                () = closed(&power_switch) => {}
                synced = tokio::time::timeout(LONGEST, fs.sync()) => drop(synced.map_err(|_| "the return does not end")?),
            }
        }
        Before::Upgrade | Before::Slices | Before::Growth => {
            if before == Before::Growth {
                world.enlarge_disks(GROWTH_BLOCKS);
            }
            begin(world, &mut programs, after);
            tokio::select! {
                biased;
                () = closed(&power_switch) => {}
                changed = change_disks(world, &programs, before) => changed?,
            }
        }
        Before::Recovery => {
            let first = world.rng.below(FIRST_MAX);
            begin(world, &mut programs, Some(first));
            ended(world, &programs).await;
            power_loss(world, &mut programs, &shared);
            begun = power_switch.passed();
            power_switch.close_after(after.unwrap_or(u64::MAX));

            // The power can fail again before the recovery ends. Otherwise the work continues.
            let recovery = async {
                restart(world).await?;
                world.settled().await
            };
            let recovered = tokio::select! {
                biased;
                settled = recovery => {
                    settled?;
                    true
                }
                () = closed(&power_switch) => false,
            };

            if recovered {
                for node in 0..nodes {
                    shared.trust(node);
                }
                for node in 0..nodes {
                    programs.start_scripts(world, node);
                }
            }
        }
    }

    ended(world, &programs).await;
    let events = power_switch.passed() - begun;
    power_loss(world, &mut programs, &shared);
    restart(world).await?;
    world.settled().await?;
    check_summaries(world).await?;
    if before == Before::Growth {
        world.until("all disks have grown", have_grown).await?;
    }
    world
        .until("all copies are in sync", World::in_sync)
        .await?;
    for node in 0..nodes {
        shared.trust(node);
    }

    for node in 0..nodes {
        programs.read_all(world, node).await?;
    }
    match shared.failure.lock().take() {
        Some(failure) => Err(format!("{failure}\n{}", world.dump())),
        None => Ok(events),
    }
}

/// Changes the disks during the work, and then lets each write a checkpoint.
async fn change_disks(world: &World, programs: &Programs, before: Before) -> Result<(), String> {
    let stacks = Vec::from_iter(world.up().into_iter().filter_map(|node| world.stack(node)));
    match before {
        Before::Upgrade => {
            *world.nodes[0].host.level.lock() = Level::OWN;
            let first = world.stack(0).ok_or("the first node is down")?;
            let raised = first.node.base.require(Level::OWN).await;
            raised.map_err(|e| e.message)?;
        }
        Before::Growth => world.until("all disks have grown", have_grown).await?,
        _ => {
            for stack in &stacks {
                stack.mirror().shrink_slices();
                stack.mirror().checkpoint().await;
            }
        }
    }

    ended(world, programs).await;
    for stack in &stacks {
        stack.mirror().checkpoint().await;
    }
    Ok(())
}

/// Whether the configuration gives each disk more blocks than its formatting did.
fn have_grown(world: &World) -> bool {
    let Some(config) = world.config() else {
        return false;
    };
    let mut devices = (0..world.len()).flat_map(|node| world.bay(node).all());
    devices.all(|device| {
        let id = device.id(&config);
        id.is_some_and(|id| config.disks[&id].blocks > device.data_blocks)
    })
}

async fn check_summaries(world: &World) -> Result<(), String> {
    for stack in world.up().into_iter().filter_map(|node| world.stack(node)) {
        if let Some((disk, first)) = stack.mirror().find_wrong_summary().await {
            return Err(format!(
                "the summary of {disk} is wrong from block {first} on"
            ));
        }
    }
    Ok(())
}

/// Starts the work. It ends after `after` events at the latest.
fn begin(world: &mut World, programs: &mut Programs, after: Option<u64>) {
    world.power_switch.close_after(after.unwrap_or(u64::MAX));
    for node in world.up() {
        programs.start_scripts(world, node);
    }
}

/// Runs the whole workload once.
async fn work(world: &mut World, programs: &mut Programs) -> Result<(), String> {
    begin(world, programs, None);
    ended(world, programs).await;
    match programs.have_ended() {
        true => Ok(()),
        false => Err(format!(
            "no progress: the first workload does not finish\n{}",
            world.dump()
        )),
    }
}

/// Returns when the power switch is closed.
pub(super) async fn closed(power_switch: &PowerSwitch) {
    while !power_switch.is_closed() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

async fn ended(world: &World, programs: &Programs) {
    let end = async {
        while !world.power_switch.is_closed() && !programs.have_ended() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let _ = tokio::time::timeout(LONGEST, end).await;
}

fn power_loss(world: &mut World, programs: &mut Programs, shared: &Shared) {
    for node in 0..world.len() {
        programs.stop(node);
        shared.lose(node);
    }
    world.blackout();
    world.power_switch.open();
}

pub(super) async fn restart(world: &mut World) -> Result<(), String> {
    for node in 0..world.len() {
        if !world.is_up(node) {
            world.start(node).await?;
        }
    }
    Ok(())
}
