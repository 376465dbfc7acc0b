//! The sweep of bad sectors. Each *cell* damages one area of a disk in one way, before or during
//! one operation, with one to three copies. The seed chooses the disk, the sector and the moment.
//!
//! This file arranges a cell. The file system has a single region, so that each disk has all files,
//! and new files must share a bitmap with the old ones.
//!
//! Excludes: the rule (`judge`), and the death of whole devices (`deaths`).

mod cell;
mod copies;
mod damage;
mod files;
mod judge;
mod operations;
mod tally;

pub use cell::Cell;
pub use judge::{BlindSpot, Ending};
pub use tally::{Encounter, Tally};

use crate::world::{World, WorldOptions};
use crate::{Plan, Planted, Report, elapsed, in_virtual_time};
use cell::{Area, Moment, Operation};
use cluster::testing::Rng;
use copies::StoredCopy;
use damage::{BadSector, Target};
use files::Files;
use judge::Case;
use mirror::testing::SimDisk;
use operations::{move_front, operate, start_all, stop_all, until, until_whole};
use std::collections::btree_map::{BTreeMap, Entry};
use std::time::Duration;
use tokio::sync::Notify;

/// A disk has space for its log, its tables and one region.
const DISK_BLOCKS: u64 = 24 * 1024;
/// The cluster needs a majority while one node is absent.
const NODES_MIN: usize = 3;
/// The share of the cells with fronts, beside those that need them.
const FRONTS_PERCENT: u64 = 20;

/// The result of a cell that has kept the rule.
pub struct Outcome {
    /// What has become of the files.
    pub ending: Ending,
    /// What has become of the bad sector.
    pub encounter: Encounter,
    /// The trace and the duration of the run.
    pub report: Report,
}

/// A stopped cluster with files, from which many cells can start.
struct Template {
    world: World,
    files: Files,
    /// The virtual time at which it has stopped.
    stopped: Duration,
}

/// Runs cells with one seed. A cell plays the same events alone as after other cells.
pub struct SectorSweep {
    seed: u64,
    planted: Option<Planted>,
    /// The templates by their number of disks, and by whether these have fronts.
    templates: BTreeMap<(usize, bool), Template>,
}

impl SectorSweep {
    /// Begins a sweep.
    #[must_use]
    pub fn new(seed: u64, planted: Option<Planted>) -> SectorSweep {
        SectorSweep {
            seed,
            planted,
            templates: BTreeMap::new(),
        }
    }

    /// Runs one cell.
    ///
    /// # Errors
    /// If it breaks the rule. The message says how.
    pub fn run(&mut self, cell: Cell) -> Result<Outcome, String> {
        // Each cell gets other choices, so that a sweep with one seed already varies them.
        let mut rng = Rng::new(self.seed);
        for byte in cell.to_string().bytes() {
            rng = Rng::new(rng.next_u64() ^ u64::from(byte));
        }

        let nodes = cell.disks().max(NODES_MIN);
        let needs_fronts = cell.area == Area::Front || cell.operation == Operation::FrontMove;
        let mut options = WorldOptions {
            diskless: nodes - cell.disks(),
            copies: cell.disks() as u8,
            disk_blocks: DISK_BLOCKS,
            regions: Some(1),
            has_fronts: needs_fronts || rng.percent(FRONTS_PERCENT),
            moves_fronts: false,
            planted: self.planted,
            scatters_copies: self.seed.is_multiple_of(2),
            ..WorldOptions::new(self.seed, nodes)
        };
        let template = match self.templates.entry((cell.disks(), options.has_fronts)) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(in_virtual_time(make_template(&options))?),
        };

        options.seed = rng.next_u64();
        in_virtual_time(async {
            let mut world = template.world.fork(&options)?;
            // The wall clocks must not run backwards.
            tokio::time::sleep(template.stopped).await;
            let mut case = play(&mut world, cell, template.files.clone(), rng).await?;
            let ending = case.judge(&mut world).await?;
            let report = Report {
                trace: world.net.trace(),
                time: elapsed(),
                coverage: world.coverage.clone(),
            };
            Ok(Outcome {
                ending,
                encounter: encounter_of(&case),
                report,
            })
        })
    }
}

/// The mode `sectors`, in which consecutive seeds go through all cells.
pub(super) fn run_plan(plan: &Plan) -> Result<Report, String> {
    let cells = Cell::all();
    let cell = cells[plan.seed as usize % cells.len()];
    match SectorSweep::new(plan.seed, plan.planted).run(cell) {
        Ok(outcome) => Ok(outcome.report),
        Err(what) => Err(format!("{cell}: {what}")),
    }
}

/// The `n`th seed of that mode whose cell moves the only copy beside damaged tags. With a second
/// copy, the comparison before the drop would fill the holes that a planted bug leaves.
pub(super) fn seed_for_move_beside_bad_tags(n: u64) -> u64 {
    let suits = |(_, cell): &(u64, Cell)| {
        cell.area == Area::Tags && cell.operation == Operation::Move && cell.copies == 1
    };
    let seeds = (0..).zip(Cell::all().into_iter().cycle());
    seeds
        .filter(suits)
        .nth(n as usize)
        .map_or(0, |(seed, _)| seed)
}

fn encounter_of(case: &Case) -> Encounter {
    if case.has_operation_read_it {
        Encounter::ReadInTime
    } else if case.bad.was_read() {
        Encounter::ReadLater
    } else if case.bad.was_rewritten() {
        Encounter::Overwritten
    } else {
        Encounter::Never
    }
}

async fn make_template(options: &WorldOptions) -> Result<Template, String> {
    let mut world = World::new(options).await?;
    let files = write_old_files(&mut world).await?;
    Ok(Template {
        world,
        files,
        stopped: elapsed(),
    })
}

/// Writes files in two rounds. Each ends with a restart, which empties the logs and the caches.
async fn write_old_files(world: &mut World) -> Result<Files, String> {
    let is_upgraded = |world: &World| {
        let has_summary =
            |copy: &StoredCopy| copy.layout().is_ok_and(|at| !at.summary().is_empty());
        StoredCopy::all(world).is_ok_and(|copies| copies.iter().all(has_summary))
    };
    world.until_newest_level().await?;
    until(world, "all disks have a summary", is_upgraded).await?;
    for device in devices(world) {
        device.remember_old_contents();
    }

    let mut files = Files::create(&*world.fs(0).ok_or("a node is down")?).await?;
    stop_all(world).await?;
    start_all(world, None).await?;
    files.age(&*world.fs(0).ok_or("a node is down")?).await?;
    until_whole(world).await?;
    stop_all(world).await?;
    Ok(files)
}

fn devices(world: &World) -> Vec<SimDisk> {
    (0..world.len())
        .flat_map(|node| world.bay(node).halves())
        .collect()
}

/// Starts a stopped cluster, and takes it through the damage and the operation.
async fn play(
    world: &mut World,
    cell: Cell,
    mut files: Files,
    mut rng: Rng,
) -> Result<Case, String> {
    let absent = cell.absent_node();
    start_all(world, absent).await?;
    let copies = StoredCopy::all(world)?;
    let victim = choose_victim(cell, &copies, &mut rng)?;
    if cell.operation == Operation::FrontMove && cell.area != Area::Front && rng.percent(50) {
        move_front(world, &victim).await?;
    }
    files
        .change_recently(&*world.fs(0).ok_or("a node is down")?)
        .await?;
    let used = copies[0].open().await?.used_blocks().await?;

    let target = Target {
        cell,
        victim: &victim,
        used: &used,
        rng,
    };
    let is_start = cell.operation == Operation::Start;
    let (bad, readings) = if cell.moment == Moment::Before {
        // The sector goes bad while the nodes are off, so that no cache hides it.
        if is_start || cell.area == Area::Log {
            world.blackout();
        } else {
            stop_all(world).await?;
        }
        let bad = target.strike()?;
        if !is_start {
            start_all(world, absent).await?;
        }
        (bad, operate(world, cell, &victim, &files).await?)
    } else {
        if is_start {
            world.blackout();
        }
        let ended = Notify::new();
        let striking = strike_amid_work(target, devices(world), &ended);
        let operating = async {
            let readings = operate(world, cell, &victim, &files).await;
            ended.notify_one();
            readings
        };
        let (bad, readings) = tokio::join!(biased; striking, operating);
        (bad?, readings?)
    };

    Ok(Case {
        has_operation_read_it: bad.was_read(),
        cell,
        victim,
        bad,
        used,
        files,
        readings,
    })
}

/// Mostly chooses a copy that stays current, and sometimes the one that returns or goes.
fn choose_victim(cell: Cell, copies: &[StoredCopy], rng: &mut Rng) -> Result<StoredCopy, String> {
    let mut candidates = copies;
    if cell.operation == Operation::Rebuild || rng.percent(50) {
        candidates = &copies[..cell.copies];
    }
    rng.pick(candidates)
        .cloned()
        .ok_or("there is no copy".into())
}

/// Strikes after the disks have worked for a random time, or at the end of the operation.
async fn strike_amid_work(
    mut target: Target<'_>,
    devices: Vec<SimDisk>,
    ended: &Notify,
) -> Result<BadSector, String> {
    const TICK: Duration = Duration::from_millis(1);
    // Operations differ in length, so each scale up to 32 ticks gets the same chance.
    let scale = 2 << target.rng.below(5);
    let busy_ticks = 1 + target.rng.below(scale);
    let counts = || Vec::from_iter(devices.iter().map(SimDisk::counts));
    let working = async {
        for _ in 0..busy_ticks {
            let before = counts();
            while counts() == before {
                tokio::time::sleep(TICK).await;
            }
        }
    };

    tokio::select! {
        biased;
        () = working => {}
        () = ended.notified() => {}
    }
    target.strike()
}
