//! The operations of the sweep, and the other steps of a cell's administrator.

use super::cell::{Cell, Operation, Way};
use super::copies::StoredCopy;
use super::files::{File, Files, Reading};
use crate::snapshots::within;
use crate::world::{FS_NAME, World};
use cluster::config::{Command, PoolCommand};
use mirror::{BlockDevice, REGION_BLOCKS, ScrubOrder};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The time limit for one step. Each slow error can cost a disk some minutes of probation.
const STEP_TIME_MAX: Duration = Duration::from_secs(1200);
const POLL_MIN: Duration = Duration::from_millis(10);
/// A slow sector can silence its disk three times: in a run, alone, and in a second attempt.
const DROPOUTS_MAX: usize = 3;

/// Each reading of a file that was not right.
pub(super) type BadReadings = Vec<(File, Reading)>;

/// Like [`World::until`], but it waits longer, and looks less often the longer it waits.
pub(super) async fn until(
    world: &World,
    what: &str,
    is_done: impl Fn(&World) -> bool,
) -> Result<(), String> {
    let began = Instant::now();
    while !is_done(world) {
        if began.elapsed() > STEP_TIME_MAX {
            return Err(format!(
                "no progress: '{what}' stays false\n{}",
                world.dump()
            ));
        }
        sleep(POLL_MIN + began.elapsed() / 16).await;
    }
    Ok(())
}

/// Waits until all disks serve, all copies are current, and no repair is pending.
pub(super) async fn until_whole(world: &mut World) -> Result<(), String> {
    let is_whole = |world: &World| {
        world.is_settled() && world.in_sync() && world.newest().suspects(world.fs).is_empty()
    };
    until(world, "all copies are current", is_whole).await?;
    world.settled().await
}

/// Switches all nodes off after they have emptied their logs. They stop at the same time, so that
/// no copy becomes stale.
pub(super) async fn stop_all(world: &mut World) -> Result<(), String> {
    let nodes = Vec::from_iter(world.up().into_iter().filter_map(|node| world.node(node)));
    for node in &nodes {
        within("a flush", node.flush()).await?;
    }

    let mut closing = Vec::new();
    for node in nodes {
        node.mounts.begin_end();
        closing.push(tokio::spawn(async move { node.close_disks().await }));
    }
    for task in closing {
        let closed = within("a stop", task).await?;
        closed.map_err(|error| error.to_string())?;
    }
    world.blackout();
    Ok(())
}

/// Starts and mounts all nodes that are down, except for an absent one.
pub(super) async fn start_all(world: &mut World, absent: Option<usize>) -> Result<(), String> {
    let mut nodes = world.down();
    nodes.retain(|node| Some(*node) != absent);
    world.start_together(&nodes).await?;
    until(world, "all disks serve", World::is_settled).await?;
    world.settled().await
}

/// Reads all files on each node that has a disk, because each prefers its own copy.
pub(super) async fn read_all(world: &World, files: &Files) -> Result<BadReadings, String> {
    let mut bad = Vec::new();
    for copy in StoredCopy::all(world)? {
        let fs = world.fs(copy.node).ok_or("a node is down")?;
        for file in &files.all {
            let reading = file.read(&fs).await?;
            if reading != Reading::Right {
                bad.push((file.clone(), reading));
            }
        }
    }
    Ok(bad)
}

/// Scrubs all disks.
pub(super) async fn scrub(world: &World) -> Result<(), String> {
    let stacks = world.up().into_iter().filter_map(|node| world.stack(node));
    let mirrors = Vec::from_iter(stacks.map(crate::stack::Stack::mirror));
    for mirror in &mirrors {
        mirror.order_scrub(ScrubOrder::Start, 0);
    }
    let has_ended = |_: &World| mirrors.iter().all(|mirror| mirror.status().scrub.finished);
    until(world, "the scrub has ended", has_ended).await
}

/// Moves a front from its SSD to its disk, or the other way.
pub(super) async fn move_front(world: &World, copy: &StoredCopy) -> Result<(), String> {
    let stack = world.stack(copy.node).ok_or("a node is down")?;
    let has_front = || stack.mirror().front_of(copy.disk).is_some();
    let had_front = has_front();
    let moved = within("the move of a front", stack.move_front(&copy.device)).await?;
    moved.map_err(|error| format!("the front does not move: {error}"))?;
    if has_front() == had_front {
        return Err("the front has not moved".into());
    }
    Ok(())
}

/// Runs a command that gives up on a silent disk. Beside a slow sector, the administrator repeats
/// it when the disk is back.
pub(super) async fn despite_dropouts<T>(
    world: &mut World,
    way: Way,
    command: impl AsyncFn(&World) -> Result<T, String>,
) -> Result<T, String> {
    let mut dropouts = 0;
    loop {
        until_whole(world).await?;
        let result = command(world).await;
        if result.is_ok() || way != Way::Slow || dropouts == DROPOUTS_MAX {
            return result;
        }
        dropouts += 1;
        sleep(crate::bay::options().silence_max).await;
    }
}

/// Runs `fsck` on the last node, which mostly has no disk, and returns its findings.
pub(super) async fn fsck(world: &World) -> Result<String, String> {
    let node = world.node(world.len() - 1).ok_or("a node is down")?;
    let report = within("fsck", node.damage.fsck(FS_NAME, &patient_client())).await?;
    let findings = report.map_err(|failure| failure.message)?.lines.join("\n");
    if findings.to_lowercase().contains("incomplete") {
        return Err(findings);
    }
    tracing::info!("fsck says: {findings}");
    Ok(findings)
}

/// Runs `fsck --repair`.
pub(super) async fn repair(world: &World) -> Result<(), String> {
    let node = world.node(0).ok_or("a node is down")?;
    let answers = patient_client();
    let repaired = within(
        "the repair",
        node.damage.repair(FS_NAME, false, None, &answers),
    )
    .await?;
    let report = repaired.map_err(|failure| failure.message)?;
    tracing::info!("the repair says: {:?}", report.lines);
    Ok(())
}

/// A command ends early if nobody listens to it.
fn patient_client() -> node::Answers {
    let (answers, mut unread) = tokio::sync::mpsc::channel(1);
    tokio::spawn(async move { while unread.recv().await.is_some() {} });
    answers
}

/// Runs `disk add` and `disk remove` on one of the nodes with a copy.
async fn move_copy(world: &mut World) -> Result<(), String> {
    let copies = StoredCopy::all(world)?;
    let leaving = world.rng.pick(&copies).ok_or("there is no copy")?;
    let device = world.new_device().await?;
    world.bay(leaving.node).put(device);
    until(world, "the new disk serves", World::is_settled).await?;

    let disk = leaving.disk;
    tracing::info!("fault: {disk} leaves");
    world
        .propose(Command::DiskLeave { disk, leave: true })
        .await?;
    let has_left = |world: &World| !world.newest().disks.contains_key(&disk);
    until(world, "the old disk has left", has_left).await?;
    world
        .bay(leaving.node)
        .take(|device| device.uuid == leaving.device.uuid);
    Ok(())
}

async fn grow(world: &World, copy: &StoredCopy) -> Result<(), String> {
    // This is enough for a further segment.
    const ADDED_BLOCKS: u64 = 2 * REGION_BLOCKS as u64;
    let size = |world: &World| world.newest().disks.get(&copy.disk).map(|disk| disk.blocks);
    let before = size(world);
    world
        .bay(copy.node)
        .enlarge(copy.device.disk.blocks() + ADDED_BLOCKS);
    until(world, "the disk has grown", |world| size(world) > before).await
}

async fn lower_copies(world: &World, copies: usize) -> Result<(), String> {
    let command = PoolCommand::SetCopies(world.fs, copies as u8);
    world.propose(Command::Pool(command)).await?;
    let has_ended = |world: &World| StoredCopy::all(world).is_ok_and(|all| all.len() == copies);
    until(world, "a copy has gone", has_ended).await
}

/// Carries out a cell's operation to its end.
pub(super) async fn operate(
    world: &mut World,
    cell: Cell,
    victim: &StoredCopy,
    files: &Files,
) -> Result<BadReadings, String> {
    tracing::info!("the operation begins");
    let mut readings = Vec::new();
    match cell.operation {
        Operation::Read => readings = read_all(world, files).await?,
        Operation::Start | Operation::Resync => start_all(world, None).await?,
        Operation::Scrub => scrub(world).await?,
        Operation::Rebuild => {
            let node = cell.absent_node().ok_or("no disk has died")?;
            crate::disks::replace(world, node).await?;
            start_all(world, None).await?;
        }
        Operation::Move => move_copy(world).await?,
        Operation::Growth => grow(world, victim).await?,
        Operation::FrontMove => {
            // The second move takes the front back, so each cell has both directions.
            for _ in 0..2 {
                let moving = async |world: &World| move_front(world, victim).await;
                despite_dropouts(world, cell.way, moving).await?;
            }
        }
        Operation::Lowering => lower_copies(world, cell.copies).await?,
    }
    until_whole(world).await?;
    tracing::info!("the operation has ended");
    Ok(readings)
}
