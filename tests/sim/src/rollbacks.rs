//! Any node may start from any earlier state of its own. Each acknowledged write then survives, or
//! `status` reports a loss as soon as a node that knows better is up.
//!
//! A round has several phases of writes, with an image of each machine in each. Some machines then
//! return to an image, and the administrator does what `status` says.
//!
//! Excludes: machines that return with their memory (`absences`).

use super::jobs::Shell;
use super::snapshots::within;
use super::trims;
use super::world::{FS_NAME, Image, World};
use cluster::config::MemberState;
use fs::FileSystem;
use fs::upkeep::gc::GcOptions;
use oracle::op::{Op, pattern};
use reports::status::ProblemCode;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const PHASES: usize = 4;
/// The number of files that each node writes in each phase.
const FILES: usize = 2;
/// A node that starts this late may find that the others have continued without it.
const LATE_MS: u64 = 25_000;

/// A file whose `fsync` has returned.
struct Written {
    dir: String,
    len: u32,
    phase: usize,
}

/// The image of a machine.
struct Backup {
    image: Image,
    phase: usize,
    /// Whether the machine had a whole copy of the root directory's mirror.
    has_root: bool,
}

struct Round<'a> {
    world: &'a mut World,
    name: String,
    written: Vec<Written>,
    /// For each node, its images.
    images: Vec<Vec<Backup>>,
    /// For each node, the phases in which it has written.
    active: Vec<Vec<usize>>,
    /// Those of them in which its own disks have taken writes. A disk stores what its node has
    /// heard of the other disks only beside a write.
    stored: Vec<Vec<usize>>,
    /// The files that trims work beside, if the run has any.
    spread: Option<trims::Files>,
}

/// What a round may cost.
struct Promise {
    /// Some node knows of the writes before this phase. The later ones may have left no trace.
    known_before: usize,
    /// Whether each block still has a current copy, whose node starts in time.
    is_lossless: bool,
    /// Whether a copy of the root directory is left. Its mirror may have moved since the images.
    has_root: bool,
}

/// Runs this many rounds, and then the final checks.
///
/// # Errors
/// If a write vanishes silently, if `status` reports a needless loss, or if damage stays.
pub(super) async fn run(
    world: &mut World,
    steps: usize,
    faults: bool,
    has_trims: bool,
) -> Result<(), String> {
    if !faults || world.len() < 3 {
        return Err("the mode 'rollbacks' needs faults and at least three nodes".into());
    }

    world.has_rolled_back = true;
    world.until_newest_level().await?;
    for step in 0..steps {
        let mut round = Round {
            name: format!("r{step}"),
            written: Vec::new(),
            images: Vec::from_iter((0..world.len()).map(|_| Vec::new())),
            active: vec![Vec::new(); world.len()],
            stored: vec![Vec::new(); world.len()],
            spread: has_trims.then(trims::Files::default),
            world,
        };
        if let Err(what) = round.all().await {
            return Err(format!("round {step}: {what}\n{}", world.dump()));
        }
        if world.has_lost_root {
            return Ok(());
        }
    }
    world.finish().await
}

/// Creates a directory with one file, and makes both durable.
async fn write(fs: Arc<FileSystem>, file: &Written) -> Result<(), String> {
    let mut shell = Shell::new(Some(fs.clone()), &file.dir);
    let mkdir = Op::Mkdir {
        path: String::new(),
        mode: 0o755,
    };
    shell.must(mkdir).await?;
    shell.write("f", file.len).await?;
    shell.close().await;

    let synced = within("a sync", fs.sync()).await?;
    synced.map_err(|error| format!("a sync fails: {error}"))
}

impl Round<'_> {
    async fn all(&mut self) -> Result<(), String> {
        for phase in 0..PHASES {
            self.work(phase).await?;
            self.disturb().await?;
        }

        let promise = self.roll_back().await?;
        let has_split = self.administer().await?;
        if let Err(what) = self.until_repaired().await {
            if promise.has_root || !self.reports("data_lost").await? {
                return Err(what);
            }
            self.check_advice().await?;
            self.world.cover("all copies of the root overwritten");
            self.world.has_lost_root = true;
            return Ok(());
        }

        self.world.returned().await?;
        self.judge(&promise, has_split).await
    }

    /// The states of the copies of the root directory's mirror, each with its node.
    fn root_copies(&self) -> Result<Vec<(usize, MemberState)>, String> {
        let config = self.world.config().ok_or("no node is up")?;
        let first = config.filesystems[&self.world.fs].mirrors[0];
        let mut copies = Vec::new();
        for copy in &config.mirrors[&first].members {
            let node = config.node_of(copy.disk).ok_or("a disk has no node")?;
            copies.push((node.0 as usize - 1, copy.state));
        }
        Ok(copies)
    }

    async fn pause(&mut self, longest_ms: u64) {
        sleep(Duration::from_millis(self.world.rng.below(longest_ms))).await;
    }

    fn any_node(&mut self) -> usize {
        self.world.rng.below(self.world.len() as u64) as usize
    }

    /// All nodes that run write at once, while a backup takes their images one by one.
    async fn work(&mut self, phase: usize) -> Result<(), String> {
        let mut writers = Vec::new();
        let mut writes_before = Vec::new();
        for node in self.world.up() {
            writes_before.push((node, self.disk_writes(node)));
            let fs = self.world.fs(node).ok_or("a node has no mount")?;
            let files = Vec::from_iter((0..FILES).map(|number| Written {
                dir: format!("{}-{phase}-{node}-{number}", self.name),
                len: 1 + self.world.rng.below(40_000) as u32,
                phase,
            }));
            writers.push(tokio::spawn(async move {
                for file in &files {
                    write(fs.clone(), file).await?;
                }
                Ok::<_, String>(files)
            }));
            self.active[node].push(phase);
        }

        for node in 0..self.world.len() {
            self.pause(60).await;
            let copies = self.root_copies()?;
            let had_root = self.images[node].last().is_some_and(|last| last.has_root);
            let has_root = copies.iter().any(|(holder, state)| {
                *holder == node && (had_root || *state == MemberState::InSync)
            });
            let image = self.world.image(node)?;
            self.images[node].push(Backup {
                image,
                phase,
                has_root,
            });
        }
        for writer in writers {
            let files = writer.await.map_err(|error| error.to_string())??;
            self.written.extend(files);
        }
        for (node, before) in writes_before {
            if self.disk_writes(node) > before {
                self.stored[node].push(phase);
            }
        }
        Ok(())
    }

    fn disk_writes(&self, node: usize) -> u64 {
        let devices = self.world.bay(node).all();
        let disks = devices
            .iter()
            .flat_map(|device| device.ssd.iter().chain([&device.disk]));
        disks.map(|disk| disk.counts().writes).sum()
    }

    /// Puts checkpoints, epochs and resyncs between the images.
    async fn disturb(&mut self) -> Result<(), String> {
        if self.world.rng.percent(30) {
            self.pause(15_000).await;
        }

        // The images then differ in their maps.
        if let Some(files) = &mut self.spread {
            trims::disturb(self.world, files).await?;
        }

        let node = self.any_node();
        if let Some(down) = self.world.down().first() {
            if self.world.rng.percent(60) {
                self.world.start(*down).await?;
            }
        } else if self.world.in_sync() && self.world.rng.percent(20) {
            self.world.power_off(node);
        }
        self.world.settled().await
    }

    /// Returns one, some or all machines to their images, and starts all in any order.
    async fn roll_back(&mut self) -> Result<Promise, String> {
        let was_healthy = self.world.in_sync() && self.world.down().is_empty();
        let mut root_copies = self.root_copies()?;
        let first = self.any_node();
        let share = [0, 0, 50, 100][self.world.rng.below(4) as usize];
        let mut restored = Vec::from_iter(0..self.world.len());
        restored.retain(|node| *node == first || self.world.rng.percent(share));
        if self.world.rng.percent(60) {
            self.world.blackout();
        }

        let mut known_before = 0;
        for node in 0..self.world.len() {
            let mut reached = PHASES;
            if restored.contains(&node) {
                let chosen = self.world.rng.below(PHASES as u64) as usize;
                let Backup {
                    image,
                    phase,
                    has_root,
                } = self.images[node].swap_remove(chosen);
                root_copies.retain(|(holder, _)| *holder != node || has_root);
                tracing::info!("fault: n{} returns to phase {phase}", node + 1);
                self.world.restore(node, image);
                reached = phase;
            }
            let known = if self.world.is_up(node) {
                &self.active[node]
            } else {
                &self.stored[node]
            };
            let finished = known.iter().filter(|phase| **phase < reached);
            known_before = finished.copied().fold(known_before, usize::max);
        }

        let is_staggered = self.world.rng.percent(40);
        let mut down = self.world.down();
        while !down.is_empty() {
            let node = down.swap_remove(self.world.rng.below(down.len() as u64) as usize);
            self.pause(if is_staggered { LATE_MS } else { 100 }).await;
            // The last node may have the better copies of what looks empty.
            if is_staggered && down.is_empty() && self.spread.is_some() {
                trims::try_beside_absent(self.world).await;
            }
            self.world.start(node).await?;
        }

        let is_lossless = was_healthy && restored.len() == 1 && !is_staggered;
        Ok(Promise {
            known_before: if is_lossless { PHASES } else { known_before },
            is_lossless,
            has_root: !root_copies.is_empty(),
        })
    }

    /// Makes the choices that `status` asks for. Returns whether the cluster had split.
    async fn administer(&mut self) -> Result<bool, String> {
        let has_split = self.world.end_splits().await?;
        loop {
            self.world.recovered().await?;
            let config = self.world.config().ok_or("no node is up")?;
            let Some((mirror, ahead)) = config.copies_ahead(self.world.fs).pop() else {
                break;
            };
            if !self.reports("copies_diverged").await? {
                return Err("status hides copies that have diverged".into());
            }

            self.world.cover("copies diverged");
            let sides = [ahead, config.in_sync_disks(mirror)[0]];
            let mut kept = sides[self.world.rng.below(2) as usize];
            if config.has_unfilled_side(mirror) {
                self.world.cover("a side is unfilled");
                kept = ahead;
            }
            let name = config.node_of(kept).unwrap_or_default().to_string();
            let node = self.world.node(0).ok_or("n1 is down")?;
            let chosen = within(
                "a choice",
                node.redundancy.fs_resolve(FS_NAME, &name, false),
            )
            .await?;
            chosen.map_err(|failure| failure.message)?;
        }
        Ok(has_split)
    }

    async fn until_repaired(&self) -> Result<(), String> {
        let is_whole = |world: &World| {
            let config = world.config();
            world.in_sync() && config.is_some_and(|config| config.suspects(world.fs).is_empty())
        };
        self.world.until("the repair has ended", is_whole).await
    }

    /// Checks that no node tells the administrator to wait for a repair that cannot end.
    async fn check_advice(&self) -> Result<(), String> {
        for node in 0..self.world.len() {
            let node = self.world.node(node).ok_or("a node is down")?;
            for problem in node.status(Vec::new()).await.problems {
                if problem.is(ProblemCode::RepairPending) && !problem.action.contains("backup") {
                    return Err(format!("status hides a failed repair: {}", problem.action));
                }
            }
        }
        Ok(())
    }

    /// Whether `status` names a problem on every node.
    async fn reports(&self, code: &str) -> Result<bool, String> {
        for node in 0..self.world.len() {
            let node = self.world.node(node).ok_or("a node is down")?;
            let status = node.status(Vec::new()).await;
            if status
                .problems
                .iter()
                .all(|problem| problem.code_name() != code)
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn judge(&mut self, promise: &Promise, has_split: bool) -> Result<(), String> {
        let config = self.world.config().ok_or("no node is up")?;
        let has_reverted = config.has_unacknowledged_loss(self.world.fs);
        if promise.is_lossless && (has_reverted || has_split) {
            return Err("one restored machine has cost data, beside current copies".into());
        }

        if has_reverted && self.reports("data_lost").await? {
            self.world.cover("loss reported");
            let node = self.world.node(0).ok_or("n1 is down")?;
            let acknowledged =
                within("an acknowledgement", node.damage.acknowledge_losses()).await?;
            acknowledged.map_err(|failure| failure.message)?;

            // A daemon's collector now brings the trees without a name to `lost+found`.
            let fs = self.world.fs(0).ok_or("n1 has no mount")?;
            let collected = within(
                "the collector",
                fs.collect(GcOptions::default(), &mut |_| true),
            )
            .await?;
            collected.map_err(|error| format!("the collector fails: {error}"))?;
        } else if !has_split {
            self.world.cover("rollback without loss");
            for node in 0..self.world.len() {
                self.read_all(node, promise.known_before).await?;
            }
        }
        self.world.check_files().await
    }

    async fn read_all(&self, node: usize, before: usize) -> Result<(), String> {
        for file in self.written.iter().filter(|file| file.phase < before) {
            let found = Shell::new(self.world.fs(node), &file.dir).read().await?;
            if found != Some(pattern(file.len, 0, file.len as usize)) {
                return Err(format!(
                    "n{} lacks the acknowledged file in {}, and status reports no loss",
                    node + 1,
                    file.dir
                ));
            }
        }
        Ok(())
    }
}
