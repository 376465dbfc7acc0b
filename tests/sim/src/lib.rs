//! The simulator: whole clusters in one thread, from one seed, over a simulated network, clocks and
//! disks.
//!
//! The same plan gives the same run, down to the last message. [`Report::trace`] is a hash of all
//! messages.

mod absences;
mod bay;
#[cfg(test)]
mod caches;
mod checks;
mod classes;
mod clocks;
mod cold_starts;
pub mod concurrent;
pub mod costs;
mod deaths;
mod disks;
pub mod driver;
pub mod exact;
mod fronts;
mod healing;
mod jobs;
#[cfg(test)]
mod last_blocks;
pub mod lasting;
pub mod linear;
mod machine;
#[cfg(test)]
mod memory;
#[cfg(test)]
mod model;
mod moves;
#[cfg(test)]
mod overwrites;
mod planted;
mod queues;
mod random_programs;
pub mod registers;
pub mod resource_groups;
mod reverts;
mod rollbacks;
mod scatter;
pub mod sectors;
#[cfg(test)]
mod seeks;
mod segments;
mod shims;
pub mod snapshots;
pub mod stack;
pub mod stores;
#[cfg(test)]
mod streams;
#[cfg(test)]
mod stripes;
mod successors;
mod supervisors;
pub mod sweep;
mod system_disks;
mod taps;
mod tenancies;
mod terms;
mod trim;
mod trims;
#[cfg(test)]
mod trips;
pub mod troupes;
pub mod world;

use clap::ValueEnum;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;
use trims::Round;
use trims::old_maps::Story;
use world::{World, WorldOptions};

/// The faults in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Faults {
    /// No faults.
    None,
    /// Nodes die, lose power, are cut off, replaced or removed. Disks fail, clocks change, sessions
    /// break.
    All,
}

impl fmt::Display for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Faults::None { "none" } else { "all" })
    }
}

/// The workload of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Mode {
    /// One operation at a time, compared with the oracle.
    Exact,
    /// All nodes at the same time, checked by registers.
    Concurrent,
    /// Clients on all nodes use one object at the same time. An order must explain their results.
    Linear,
    /// All nodes fill and empty a pool, under one fault that never heals. Every call must end, and
    /// `status` must tell.
    Lasting,
    /// Services move between the nodes. No two may run one, and each must find an owner.
    Services,
    /// Clients on all nodes use a store of `pulsar kv`. An order must explain their replies.
    Stores,
    /// Callers on all nodes use two troupes. Each call must count once.
    Troupes,
    /// The exact or the concurrent workload, beside snapshots and quotas. No snapshot may change,
    /// and no account may be wrong.
    Snapshots,
    /// Nodes are cut off with unwritten changes and locks. They must keep exactly what no other
    /// node has used.
    Absences,
    /// Nodes fail while they have volumes. A fence must stand exactly where another node has taken
    /// one.
    Tenancies,
    /// Machines start from earlier states. Each acknowledged write survives, or `status` reports a
    /// loss.
    Rollbacks,
    /// Mirrors revert beneath working clients. No abandoned change may reach the kept files.
    Reverts,
    /// A program replaces files by others, and the power fails. No original may go before its
    /// successor has its name.
    Successors,
    /// Disks, backs and SSDs vanish, shrink, fail, hang or lose a sector. Programs must continue.
    Deaths,
    /// The store of one node fails, hangs or is slow, while the configuration changes. The other
    /// nodes must continue.
    SystemDisks,
    /// Two nodes keep many reads and writes of one file in flight, beside snapshots.
    Queues,
    /// One sector goes bad. The seed also chooses the cell of the sweep `--sectors`.
    Sectors,
    /// A random program changes files and names, and the power fails at each of its events. No
    /// crash may lose synced data that the program has always kept within reach.
    RandomPrograms,
    /// Nodes stay away until stand-ins carry their data, while a program fills the pool. It must
    /// get the space that `df` has shown.
    Healing,
    /// Restored nodes meet absent ones and cold starts. No read may return the past. The seed also
    /// chooses the nodes and the number of steps.
    ColdStarts,
    /// Regions go back to the pool and return, while the power fails and nodes are away. Each
    /// synced file must survive.
    Trims,
    /// Disks return with other maps than the configuration has. The files that they have must
    /// return with them. The seed chooses the story.
    OldMaps,
}

/// A bug that is planted on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Planted {
    /// Disks acknowledge a flush without doing it.
    LyingFlush,
    /// Writes are acknowledged before they are durable.
    EarlyAck,
    /// A fetch fills the cache, although the token has left meanwhile.
    OutdatedFetches,
    /// A node's lease never ends.
    EndlessLease,
    /// The layers do not wait for each other's recovery.
    HastyRecovery,
    /// A disk loses one write in a hundred, and reports success.
    MissedWrites,
    /// fsync does nothing.
    NoFsync,
    /// Nodes do not report that a disk was restored from an image.
    UnseenImages,
    /// They do so only if its label has an old epoch.
    UncomparedDisks,
    /// A new copy counts as in sync at once, so the old one leaves too early.
    HastyCopies,
    /// An area is reused without zeroing it after a copy has left.
    UnclearedAreas,
    /// A disk that has left comes back as a new one with its old contents.
    KeptContents,
    /// Wall clocks differ by more than a minute.
    WildClocks,
    /// Mirrors go back to the pool although the other nodes have promised nothing.
    FalsePromises,
    /// The pool never grows, so writers get `ENOSPC` while space is free.
    NoGrowth,
    /// Nodes do not notice a broken path between them.
    BlindPaths,
    /// A node stops answering about tokens, so a revoke never ends.
    StrandedRevokes,
    /// A link holds less than a writer sends at once, so a slow one ends its session again and
    /// again.
    ShortLinks,
    /// Each epoch restarts each resync.
    RestartingResyncs,
    /// A supervisor's service leases last too long.
    LongServiceLeases,
    /// A supervisor takes each crash of its daemon for a restart.
    SurvivingSupervisors,
    /// A node does not wait for a resource group's last owner.
    HastySuccessors,
    /// All members of a troupe execute one call twice.
    DoubledCalls,
    /// The image of a troupe's member lacks its state.
    HollowImages,
    /// A node that returns asks what the others have used only before it takes its tokens.
    EarlyQuestions,
    /// It drops a used object, but keeps those that are tied to it.
    IgnoredTies,
    /// A read is no use.
    FreeReads,
    /// It believes that a node which has restarted has used nothing.
    TrustedRestarts,
    /// It believes the same of a node that is absent by now.
    SkippedPeers,
    /// It keeps its changes although a snapshot was taken.
    IgnoredSnapshots,
    /// It repeats a free that has survived its death.
    RepeatedFrees,
    /// An allocation is no use of its region.
    UnnotedRegions,
    /// Services do not mark their calls, so the changes of an ended term stay.
    UnmarkedServices,
    /// A node keeps its changes although its memory is from the past.
    OldMemory,
    /// It keeps a lock that another node has had.
    ForgottenGrants,
    /// It keeps a lock that another node has called free.
    ForgottenAnswers,
    /// It keeps a lock that another node's previous daemon has had.
    UnstoredGrants,
    /// It keeps a lock although another node cannot tell whether it has had it.
    UnprovedLocks,
    /// It loses a lock because another node has locked other bytes.
    IgnoredRanges,
    /// A holder does not report the data that it has overwritten, so other nodes wake old blocks.
    StaleSleepers,
    /// The collector takes early data for a leak.
    CollectedEarlyData,
    /// A node does not learn that it has lost a tenancy.
    MissingFences,
    /// It keeps its unwritten changes in a volume that it has lost.
    IgnoredEvictions,
    /// The summary of a disk lags behind its tags.
    LaggingSummaries,
    /// No flush reaches the SSD of a disk with a front.
    UnflushedFronts,
    /// No flush reaches the other half of such a disk.
    UnflushedBacks,
    /// A node keeps its unwritten changes when their file system reverts.
    AbandonedChanges,
    /// A node believes that a missing disk has no writes that a restore has taken from the others.
    ForgottenHolds,
    /// A removal does not wait for its program's earlier renames and links.
    HastyRemovals,
    /// A disk reports a damaged tag as never written.
    BlankDamage,
    /// A truncation or a punch does not wait for its program's earlier renames and links.
    HastyTruncations,
    /// The leader forgets that a filled copy only stands in, so it drops the absent one.
    ForgottenStandIns,
    /// Any majority elects a leader, also that of a restored node and a long absent one.
    TrustedColdStarts,
    /// A node that knows of its restore trusts its disks, so the leader gives their partners up.
    TrustedImages,
    /// A record of the log does not say that its copy is scattered.
    UnmarkedRecords,
    /// The fingerprint of a region covers the addresses up to those of the next region.
    FingerprintsAcrossBorders,
    /// A node keeps its lease of a region that has gone back to the pool.
    TrimmedLeases,
    /// A node that returns does not notice that regions have gone back to the pool.
    UnseenTrims,
    /// One read of tags covers a range of indexes, also across a region's border.
    TagsAcrossBorders,
    /// The clearing of a trimmed region forgets all uncertain groups of its mirror.
    ForgottenGroups,
    /// A recovery writes the slots of a trimmed region.
    TrimmedSlots,
    /// A refill does not wait for the clearing of its mirror's waste.
    HastyRefills,
    /// A copy with another map in a forgotten time counts as another copy.
    ComparedMaps,
    /// Other maps in a forgotten time ask for no repair.
    IgnoredMaps,
    /// A trim takes its regions from the absent copies too.
    TrimmedAbsentees,
    /// A release keeps no absent copy.
    ReleasedAbsentees,
    /// A rolled-back copy serves the blocks of the former users of its places.
    ForeignBlocks,
}

impl Planted {
    /// All bugs. Each must be found within a few seeds.
    #[must_use]
    pub fn all() -> &'static [Planted] {
        Planted::value_variants()
    }

    fn map_bug(self) -> Option<mirror::MapBug> {
        match self {
            Planted::UnmarkedRecords => Some(mirror::MapBug::UnmarkedRecords),
            Planted::FingerprintsAcrossBorders => Some(mirror::MapBug::FingerprintsAcrossBorders),
            Planted::TagsAcrossBorders => Some(mirror::MapBug::TagsAcrossBorders),
            Planted::ForgottenGroups => Some(mirror::MapBug::ForgetsLiveGroups),
            Planted::TrimmedSlots => Some(mirror::MapBug::KeepsTrimmedSlots),
            Planted::ForeignBlocks => Some(mirror::MapBug::KeepsForeignBlocks),
            _ => None,
        }
    }

    fn bug_of_config(self) -> Option<cluster::planted::Bug> {
        use cluster::planted::Bug;
        match self {
            Planted::HastyRefills => Some(Bug::RefillsBesideWaste),
            Planted::ComparedMaps => Some(Bug::KnowsCopiesByMaps),
            Planted::IgnoredMaps => Some(Bug::IgnoresForgottenMaps),
            Planted::TrimmedAbsentees => Some(Bug::TrimsAbsentCopies),
            Planted::ReleasedAbsentees => Some(Bug::ReleasesAbsentCopies),
            _ => None,
        }
    }

    /// The round of the mode `trims` that finds the bug alone.
    fn round(self) -> Option<Round> {
        match self {
            Planted::TagsAcrossBorders => Some(Round::Border),
            Planted::ForgottenGroups => Some(Round::Death),
            Planted::TrimmedSlots => Some(Round::Quiet),
            Planted::HastyRefills => Some(Round::Growth),
            _ => None,
        }
    }

    /// The story of the mode `old-maps` that finds the bug.
    fn story(self) -> Option<Story> {
        match self {
            Planted::ComparedMaps => Some(Story::ForgottenRefills),
            Planted::IgnoredMaps => Some(Story::ForgottenSoleDisk),
            Planted::TrimmedAbsentees => Some(Story::TrimmingImage),
            Planted::ReleasedAbsentees => Some(Story::LostPartner),
            Planted::ForeignBlocks => Some(Story::ReusedPlaces),
            _ => None,
        }
    }

    fn needs_fronts(self) -> bool {
        matches!(self, Planted::UnflushedFronts | Planted::UnflushedBacks)
    }

    /// Returns a run that should find the bug.
    #[must_use]
    pub fn plan(self, seed: u64, nodes: usize) -> Plan {
        let mode = if seed.is_multiple_of(2) {
            Mode::Exact
        } else {
            Mode::Concurrent
        };
        let mode = match self {
            Planted::NoFsync | Planted::FalsePromises | Planted::StaleSleepers => Mode::Concurrent,
            Planted::CollectedEarlyData => Mode::Concurrent,
            Planted::UnseenImages | Planted::WildClocks | Planted::LaggingSummaries => Mode::Exact,
            // Every mode checks copies that have moved, and this one is the fastest.
            Planted::HastyCopies | Planted::UnclearedAreas | Planted::KeptContents => Mode::Exact,
            Planted::ForgottenStandIns => Mode::Healing,
            // The concurrent mode also finds it, but takes much longer.
            Planted::EndlessLease => Mode::Linear,
            Planted::NoGrowth
            | Planted::BlindPaths
            | Planted::StrandedRevokes
            | Planted::ShortLinks => Mode::Lasting,
            Planted::RestartingResyncs => Mode::Lasting,
            Planted::LongServiceLeases
            | Planted::SurvivingSupervisors
            | Planted::HastySuccessors => Mode::Services,
            Planted::DoubledCalls | Planted::HollowImages => Mode::Troupes,
            Planted::UnmarkedServices => Mode::Services,
            Planted::EarlyQuestions
            | Planted::IgnoredTies
            | Planted::FreeReads
            | Planted::IgnoredSnapshots => Mode::Absences,
            Planted::TrustedRestarts | Planted::SkippedPeers | Planted::RepeatedFrees => {
                Mode::Absences
            }
            Planted::UnnotedRegions | Planted::OldMemory | Planted::ForgottenGrants => {
                Mode::Absences
            }
            Planted::UnstoredGrants | Planted::UnprovedLocks => Mode::Absences,
            Planted::ForgottenAnswers | Planted::IgnoredRanges => Mode::Absences,
            Planted::MissingFences | Planted::IgnoredEvictions => Mode::Tenancies,
            Planted::UncomparedDisks => Mode::Rollbacks,
            Planted::TrustedColdStarts | Planted::TrustedImages => Mode::ColdStarts,
            Planted::AbandonedChanges | Planted::ForgottenHolds => Mode::Reverts,
            Planted::OutdatedFetches => Mode::Queues,
            Planted::HastyRemovals => Mode::Successors,
            Planted::HastyTruncations => Mode::RandomPrograms,
            Planted::BlankDamage => Mode::Sectors,
            Planted::TrimmedLeases | Planted::UnseenTrims => Mode::Trims,
            _ if self.round().is_some() => Mode::Trims,
            _ if self.story().is_some() => Mode::OldMaps,
            _ => mode,
        };

        let steps = match mode {
            // A node that is cut off must get a request at the right moment, which takes more
            // steps.
            _ if self == Planted::EndlessLease => 120,
            _ if self.round().is_some() => 1,
            Mode::Exact => 200,
            Mode::Troupes => 10,
            Mode::Absences | Mode::Tenancies | Mode::Successors => 4,
            Mode::Rollbacks | Mode::Queues => 2,
            Mode::Deaths | Mode::SystemDisks => 3,
            Mode::RandomPrograms => 16,
            Mode::Healing | Mode::Trims => 8,
            Mode::Reverts | Mode::Sectors | Mode::ColdStarts | Mode::OldMaps => 1,
            Mode::Concurrent
            | Mode::Linear
            | Mode::Lasting
            | Mode::Services
            | Mode::Stores
            | Mode::Snapshots => 60,
        };

        // These seeds have fronts, also in the run without the bug.
        let seed = if self.needs_fronts() {
            65 * seed + 10
        } else if let Some(round) = self.round() {
            round.seed(seed)
        } else if let Some(story) = self.story() {
            story.seed(seed)
        } else if self.map_bug().is_some() {
            // These have scattered mirrors of several regions.
            16 * seed
        } else if mode == Mode::Sectors {
            sectors::seed_for_move_beside_bad_tags(seed)
        } else {
            seed
        };
        let pooled = self == Planted::FalsePromises
            || matches!(
                mode,
                Mode::Services | Mode::Troupes | Mode::Healing | Mode::Trims | Mode::OldMaps
            );
        Plan {
            seed,
            nodes,
            steps,
            faults: Faults::All,
            mode,
            planted: Some(self),
            pooled,
        }
    }
}

impl fmt::Display for Planted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self
            .to_possible_value()
            .map(|v| v.get_name().to_owned())
            .unwrap_or_default();
        f.pad(&name)
    }
}

/// The settings of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed for all random choices.
    pub seed: u64,
    /// Number of nodes.
    pub nodes: usize,
    /// Number of operations (exact), of absences, or of faults and pauses (concurrent).
    pub steps: usize,
    /// The faults to simulate.
    pub faults: Faults,
    /// The workload that the nodes run.
    pub mode: Mode,
    /// The bug to plant.
    pub planted: Option<Planted>,
    /// Whether the file system draws its space from the pool.
    pub pooled: bool,
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// A hash of all messages, which is equal in two runs of a plan.
    pub trace: u64,
    /// The virtual time that the run took.
    pub time: Duration,
    /// How many times each event happened.
    pub coverage: BTreeMap<&'static str, u64>,
}

thread_local! {
    static BEGUN: Cell<Option<tokio::time::Instant>> = const { Cell::new(None) };
}

/// The virtual time since the start of this thread's run.
#[must_use]
pub fn elapsed() -> Duration {
    BEGUN.get().map(|begun| begun.elapsed()).unwrap_or_default()
}

/// Runs a future in virtual time, which starts now.
fn in_virtual_time<T>(what: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder
        .enable_time()
        .start_paused(true)
        .build()
        .map_err(|e| format!("no runtime: {e}"))?;
    runtime.block_on(async {
        BEGUN.set(Some(tokio::time::Instant::now()));
        what.await
    })
}

/// One run in three of these modes has its inodes and its data in different mirrors.
fn has_structures_apart(plan: &Plan) -> bool {
    let suits = matches!(
        plan.mode,
        Mode::Exact | Mode::Concurrent | Mode::Linear | Mode::Snapshots | Mode::Rollbacks
    );
    suits && plan.pooled && plan.planted.is_none() && plan.seed % 3 == 1
}

/// Each second group of four seeds scatters all copies. The modes choose by seeds that lie closer.
fn scatters_copies(plan: &Plan) -> bool {
    plan.seed % 8 < 4 && plan.planted.is_none_or(|bug| bug.map_bug().is_some())
}

/// Half of those runs have mirrors of several regions, if their mode needs no full pool.
fn has_large_mirrors(plan: &Plan) -> bool {
    let suits = matches!(
        plan.mode,
        Mode::Exact | Mode::Concurrent | Mode::Linear | Mode::Snapshots | Mode::Rollbacks
    );
    suits && scatters_copies(plan) && plan.seed % 16 < 8
}

/// Some runs of other modes also trim and refill. These seeds of `reverts` have a spare disk,
/// without which no region goes back to the pool beside an absent copy.
fn has_trims(plan: &Plan) -> bool {
    let suits = plan.pooled && plan.planted.is_none();
    match plan.mode {
        Mode::Trims | Mode::OldMaps => true,
        Mode::Rollbacks => suits && plan.seed % 5 == 2,
        Mode::Reverts => suits && plan.seed.is_multiple_of(10),
        _ => false,
    }
}

/// Nine runs in seventeen of these modes have erratic flash, on which appends overlap. Rotating
/// disks and fronts go first.
fn has_flash(plan: &Plan, options: &WorldOptions) -> bool {
    let suits = matches!(
        plan.mode,
        Mode::Exact
            | Mode::Concurrent
            | Mode::Linear
            | Mode::Lasting
            | Mode::Snapshots
            | Mode::Rollbacks
            | Mode::Deaths
            | Mode::Queues
            | Mode::Trims
    );
    let is_taken = options.rotating_percent > 0 || options.has_fronts;
    suits && !is_taken && plan.planted.is_none() && plan.seed % 17 < 9
}

/// Runs a plan.
///
/// # Errors
/// If a check fails. The message describes the problem.
pub fn run(plan: &Plan) -> Result<Report, String> {
    cluster::planted::plant(plan.planted.and_then(Planted::bug_of_config));
    if plan.mode == Mode::Sectors {
        return sectors::run_plan(plan);
    }

    in_virtual_time(async {
        let mut options = WorldOptions::new(plan.seed, plan.nodes);
        options.planted = plan.planted;
        options.pooled = plan.pooled;
        if plan.pooled {
            options.disk_blocks *= world::POOL_FACTOR;
            options.regions = options.regions.map(|regions| regions * world::POOL_FACTOR);
        }

        options.scatters_copies = scatters_copies(plan);
        if has_large_mirrors(plan) {
            options.disk_blocks = scatter::DISK_BLOCKS;
        }

        // One run in five begins beside a node of the last release.
        let needs_new_nodes = matches!(
            plan.mode,
            Mode::Lasting
                | Mode::Stores
                | Mode::Troupes
                | Mode::Snapshots
                | Mode::Absences
                | Mode::Tenancies
                | Mode::Rollbacks
                | Mode::Deaths
                | Mode::SystemDisks
                | Mode::Queues
                | Mode::Reverts
                | Mode::Healing
                | Mode::ColdStarts
                | Mode::Trims
                | Mode::OldMaps
        );
        if plan.seed % 5 == 4 && plan.planted.is_none() && !needs_new_nodes {
            options.level = cluster::config::Level::FLOOR;
        }

        // One run in seven has rotating disks. A third of these mix them with flash.
        if plan.seed % 7 == 6 && plan.planted.is_none() {
            options.rotating_percent = if plan.seed % 3 == 2 { 50 } else { 100 };
        }

        // Three runs in thirteen have fronts. The mode `deaths` arranges its own.
        options.has_fronts = plan.seed % 13 >= 10
            && plan.mode != Mode::Deaths
            && plan.planted.is_none_or(Planted::needs_fronts);

        if has_flash(plan, &options) {
            options.class = Some(cluster::config::Class::Ssd);
            options.disk = options.disk.erratic();
        }

        if plan
            .planted
            .is_none_or(|bug| bug == Planted::ForgottenStandIns)
        {
            options.healing_wait_s = healing::wait_s(plan.seed);
        }

        match plan.mode {
            Mode::Lasting => lasting::shape(&mut options),
            Mode::Healing => healing::outages::shape(&mut options),
            Mode::Queues => queues::shape(&mut options),
            Mode::Reverts => reverts::shape(&mut options, has_trims(plan)),
            Mode::ColdStarts => cold_starts::shape(&mut options),
            Mode::OldMaps => trims::old_maps::shape(&mut options),
            _ => {}
        }
        if has_trims(plan) {
            trims::shape(&mut options);
        }

        let mut world = World::new(&options).await?;
        if has_structures_apart(plan) {
            world.separate_structures().await?;
        }
        // One run in eleven has classes of disks.
        world.has_classes = plan.seed % 11 == 3 && plan.planted.is_none();
        let mut result = drive(&mut world, plan).await;
        if result.is_ok() && has_trims(plan) && !world.has_lost_root {
            result = trims::stopped::check(&mut world).await;
        }
        // A copy that the healing has given up explains whatever has failed later.
        let violation = world.taps.lock().healing.violation.clone();
        let violation = violation.or_else(|| world.taps.lock().trims.violation.clone());
        let result = violation.map_or(result, Err);
        let result = result.and_then(|()| world.check_alarms());
        let trace = world.net.trace();
        let time = elapsed();

        // A failure also replays down to the last message. Its trace shows whether two failures are
        // the same.
        result.map_err(|what| format!("{}\ntrace {trace:016x} after {time:?}", what.trim_end()))?;
        world.taps.lock().count(&mut world.coverage);
        for node in world.up() {
            world.count_overlaps(node);
        }
        if options.class.is_some() && plan.mode == Mode::Concurrent {
            world.cover("busy run on flash");
        }
        Ok(Report {
            trace,
            time,
            coverage: world.coverage.clone(),
        })
    })
}

/// Runs a workload and cuts the power of all nodes after `after` messages, writes and flushes of
/// its decisive part. `None` cuts it when that part has ended. Returns the number of these events.
///
/// # Errors
/// If a check fails. The message describes the problem.
pub fn crash_point(
    seed: u64,
    nodes: usize,
    before: sweep::Before,
    after: Option<u64>,
    planted: Option<Planted>,
) -> Result<u64, String> {
    in_virtual_time(async {
        let mut world = World::new(&WorldOptions {
            planted,
            level: before.level(),
            has_fronts: seed % 3 == 2,
            ..WorldOptions::new(seed, nodes)
        })
        .await?;
        let events =
            sweep::run(&mut world, before, after, planted == Some(Planted::NoFsync)).await?;
        world.finish().await?;
        world.check_alarms()?;
        Ok(events)
    })
}

async fn drive(world: &mut World, plan: &Plan) -> Result<(), String> {
    let faults = plan.faults == Faults::All;
    match plan.mode {
        Mode::Exact => exact::run(world, plan.seed, plan.steps, faults, None).await?,
        Mode::Concurrent => {
            concurrent::run(
                world,
                plan.steps,
                faults,
                plan.planted == Some(Planted::NoFsync),
                None,
            )
            .await?
        }
        Mode::Snapshots => snapshots::run(world, plan.seed, plan.steps, faults).await?,
        Mode::Absences => absences::run(world, plan.steps, faults).await?,
        Mode::Tenancies => tenancies::run(world, plan.steps, faults).await?,
        Mode::Reverts => reverts::run(world, plan.steps, faults, has_trims(plan)).await?,
        Mode::Rollbacks => return rollbacks::run(world, plan.steps, faults, has_trims(plan)).await,
        Mode::ColdStarts => return cold_starts::run(world, plan.seed, faults).await,
        Mode::Successors => successors::run(world, plan.steps, faults).await?,
        Mode::RandomPrograms => random_programs::run(world, plan.steps, faults).await?,
        Mode::Queues => queues::run(world, plan.steps, faults).await?,
        Mode::Deaths => deaths::run(world, plan.seed, plan.steps, faults).await?,
        Mode::SystemDisks => system_disks::run(world, plan.seed, plan.steps, faults).await?,
        Mode::Sectors => unreachable!("each cell makes a cluster of its own"),
        Mode::Healing => healing::outages::run(world, plan.steps).await?,
        Mode::Trims => trims::run(world, plan.seed, plan.steps, faults).await?,
        Mode::OldMaps => trims::old_maps::run(world, plan.seed).await?,
        Mode::Linear => linear::run(world, plan.steps, faults).await?,
        Mode::Lasting => lasting::run(world, faults).await?,
        // This run ends with a lost node, and the other modes check the layers below.
        Mode::Services => return resource_groups::run(world, plan.steps, faults).await,
        Mode::Stores => return stores::run(world, plan.steps, faults).await,
        Mode::Troupes => return troupes::run(world, plan.steps, faults).await,
    }

    world.finish().await
}
