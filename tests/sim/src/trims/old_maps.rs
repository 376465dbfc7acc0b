//! Disks return with other maps than the configuration has. Each seed plays one story, in which it
//! is known what must remain.
//!
//! The last node has no disk at first. So each other disk has a copy of everything, and all mirrors
//! revert together.

use super::{ABSENCE, File, Files, contents, mount_of, start_all, trim};
use crate::snapshots::within;
use crate::world::{FS_NAME, World, WorldOptions};
use cluster::config::{Command, PlanStep, PoolCommand};
use cluster::planner;
use fs::ops::data::{At, Payload};
use fs::upkeep::gc::GcOptions;
use std::time::Duration;
use tokio::time::sleep;

/// The node whose disk has the files that must remain.
const OWNER: usize = 0;
const PARTNER: usize = 1;
const WITNESS: usize = 2;
/// In this time the disks store the newest configuration.
const CARRYING_TIME: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Story {
    /// The partner trims beside the absent owner, and is then lost for good.
    LostPartner,
    /// The partner returns to an image, and trims the regions that only the owner has filled.
    TrimmingImage,
    /// Both disks return to images, whose places have had other users since.
    ReusedPlaces,
    /// A restore makes the cluster forget refills, and the owner returns without its store.
    ForgottenRefills,
    /// The same if the owner has the only disk.
    ForgottenSoleDisk,
}

const STORIES: [Story; 5] = [
    Story::LostPartner,
    Story::TrimmingImage,
    Story::ReusedPlaces,
    Story::ForgottenRefills,
    Story::ForgottenSoleDisk,
];

impl Story {
    fn of(seed: u64) -> Story {
        STORIES[seed as usize % STORIES.len()]
    }

    /// A different seed for each number, which plays this story.
    pub(crate) fn seed(self, number: u64) -> u64 {
        number * STORIES.len() as u64 + self as u64
    }
}

pub(crate) fn shape(options: &mut WorldOptions) {
    let has_one_disk = Story::of(options.seed) == Story::ForgottenSoleDisk;
    options.nodes = 3;
    options.copies = if has_one_disk { 1 } else { 2 };
    options.diskless = options.nodes - usize::from(options.copies);
    options.healing_wait_s = None;
}

/// Plays the story of a seed.
///
/// # Errors
/// If a file is lost that a disk still has, if a loss is silent, or if foreign blocks stay.
pub(crate) async fn run(world: &mut World, seed: u64) -> Result<(), String> {
    world.has_moved = true;
    world.has_rolled_back = true;
    world.until_newest_level().await?;

    let story = Story::of(seed);
    let played = match story {
        Story::LostPartner => lose_partner(world).await,
        Story::TrimmingImage => trim_on_image(world).await,
        Story::ReusedPlaces => restore_reused_places(world).await,
        Story::ForgottenRefills | Story::ForgottenSoleDisk => forget_refills(world).await,
    };
    played.map_err(|what| format!("{story:?}: {what}\n{}", world.dump()))
}

/// Trims without the owner. That needs a disk on the witness, so that the file system could grow
/// again.
async fn trim_without_owner(world: &mut World) -> Result<(), String> {
    sleep(ABSENCE).await;
    let spare = world.new_device().await?;
    world.bay(WITNESS).put(spare);
    world.settled().await?;

    trim(world, PARTNER).await?;
    if world.newest().kept_copies.mirrors().next().is_some() {
        world.cover("copies kept");
    }
    Ok(())
}

async fn lose_partner(world: &mut World) -> Result<(), String> {
    let mut files = Files::default();
    files.spread_from_all(world).await?;
    let kept = files.clone();
    world.stop(OWNER).await?;
    world.settled().await?;

    files.prune(world, PARTNER).await?;
    files.prune(world, PARTNER).await?;
    trim_without_owner(world).await?;

    let lost = world.id(PARTNER);
    world.power_off(PARTNER);
    world.start(OWNER).await?;
    world.declared_dead(PARTNER).await?;
    let removal = Command::NodeRemove {
        node: lost,
        accept_loss: true,
    };
    if !world.order(removal).await? {
        return Err("the cluster refuses to accept the loss".into());
    }
    world.join(PARTNER).await?;

    end_revert(world).await?;
    kept.verify(world, WITNESS).await
}

async fn trim_on_image(world: &mut World) -> Result<(), String> {
    // The image has all mirrors, or its label would betray it.
    for _ in 0..4 {
        world.extend().await?;
    }
    let mut files = Files::default();
    files.spread(world, PARTNER).await?;
    let image = world.image(PARTNER)?;
    files.spread_from_all(world).await?;

    world.blackout();
    world.restore_disks(PARTNER, image);
    world.start(PARTNER).await?;
    world.start(WITNESS).await?;
    world.proceed_if_waiting(PARTNER).await?;
    world.recovered().await?;
    trim_without_owner(world).await?;

    world.start(OWNER).await?;
    keep_side_of_owner(world).await?;
    end_revert(world).await?;
    files.verify(world, WITNESS).await
}

async fn restore_reused_places(world: &mut World) -> Result<(), String> {
    let mut files = Files::default();
    files.spread_from_all(world).await?;
    files.prune(world, OWNER).await?;
    let images = [world.image(OWNER)?, world.image(PARTNER)?];

    thin_out(world, &mut files).await?;
    files.clone().spread_from_all(world).await?;
    for (node, image) in [OWNER, PARTNER].into_iter().zip(images) {
        world.power_off(node);
        world.restore_disks(node, image);
    }
    world.start(OWNER).await?;
    world.start(PARTNER).await?;

    end_revert(world).await?;
    files.verify(world, WITNESS).await
}

/// Removes most files, and waits until the pool can use their regions again.
async fn thin_out(world: &mut World, files: &mut Files) -> Result<(), String> {
    files.prune(world, OWNER).await?;
    trim(world, OWNER).await?;
    let is_clear = |world: &World| {
        let config = world.newest();
        config.disks.values().all(|disk| disk.waste.is_empty())
    };
    world.until("the waste is cleared", is_clear).await
}

/// Gives each file other contents, in the blocks that it has.
async fn overwrite(world: &World, node: usize, files: &mut Files) -> Result<(), String> {
    let fs = mount_of(world, node)?;
    let writes = async {
        for File { number, ino } in &mut files.synced {
            *number = !*number;
            let bytes = contents(*number);
            let payload = Payload::new(0, &bytes);
            fs.write(*ino, At::Offset(0), payload, false).await?;
        }
        fs.sync().await
    };
    let written = within("an overwrite", writes).await?;
    written.map_err(|e| format!("an overwrite fails: {e}"))
}

/// The steps of the next growth that refill mirrors, if there are any.
fn refills(world: &World) -> Option<Command> {
    let growth = planner::growth(&world.newest(), world.fs)?;
    let Command::Pool(PoolCommand::Steps(revision, mut steps)) = growth else {
        return None;
    };
    steps.retain(|step| matches!(step, PlanStep::Refill(..)));
    (!steps.is_empty()).then_some(Command::Pool(PoolCommand::Steps(revision, steps)))
}

async fn forget_refills(world: &mut World) -> Result<(), String> {
    let mut files = Files::default();
    while refills(world).is_none() {
        files.spread_from_all(world).await?;
        thin_out(world, &mut files).await?;
    }
    let image = world.image(PARTNER)?;
    let mut older = files.clone();
    world.power_off(WITNESS);
    world.settled().await?;

    // A new mirror would betray the forgotten time by its number.
    let refill = refills(world).ok_or("the refill has become impossible")?;
    world.propose(refill).await?;
    world.settled().await?;
    overwrite(world, OWNER, &mut files).await?;
    sleep(CARRYING_TIME).await;

    world.blackout();
    world.restore(PARTNER, image);
    world.start(PARTNER).await?;
    world.start(WITNESS).await?;
    world.proceed_if_waiting(PARTNER).await?;
    world.settled().await?;
    if world.is_available() {
        // Both sides then have writes of their own. This side's files end as they were.
        overwrite(world, PARTNER, &mut older).await?;
        overwrite(world, PARTNER, &mut older).await?;
    }

    world.lose_store(OWNER, &world.newest());
    world.start(OWNER).await?;
    keep_side_of_owner(world).await?;
    if !world.newest().has_unacknowledged_loss(world.fs) {
        return Err("the refilled regions are gone, but status reports no loss".into());
    }
    end_revert(world).await?;
    files.verify(world, WITNESS).await
}

/// Runs `fs resolve` if the copies have diverged.
async fn keep_side_of_owner(world: &mut World) -> Result<(), String> {
    world.recovered().await?;
    let config = world.newest();
    if config.copies_ahead(world.fs).is_empty() {
        return Ok(());
    }

    world.cover("held side kept");
    let node = world.node(OWNER).ok_or("the owner is down")?;
    let name = &config.nodes[&world.id(OWNER)].name;
    let choice = node.redundancy.fs_resolve(FS_NAME, name, false);
    let chosen = within("a choice", choice).await?;
    chosen.map(drop).map_err(|failure| failure.message)
}

/// Waits for the repair, acknowledges the loss, and collects the remains.
async fn end_revert(world: &mut World) -> Result<(), String> {
    start_all(world).await?;
    let is_repaired = |world: &World| {
        let mut views = (0..world.len()).filter_map(|node| world.view(node));
        views.all(|view| view.config.suspects(world.fs).is_empty())
    };
    world.until("the repair has ended", is_repaired).await?;

    let node = world.node(OWNER).ok_or("the owner is down")?;
    let acknowledged = within("an acknowledgement", node.damage.acknowledge_losses()).await?;
    acknowledged.map_err(|failure| failure.message)?;

    let fs = mount_of(world, OWNER)?;
    let options = GcOptions::default();
    let collected = within("the collector", fs.collect(options, &mut |_| true)).await?;
    collected.map_err(|error| format!("the collector fails: {error}"))?;

    let config = world.newest();
    match config.lost_blocks.runs().first() {
        Some(run) => Err(format!("no sector is bad, but blocks are lost: {run:?}")),
        None => Ok(()),
    }
}
