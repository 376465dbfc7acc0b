//! Restored nodes meet absent ones and cold starts, in any order. No read returns the past as the
//! present, and an ordinary power failure needs no command.
//!
//! The cluster works for some days with changing members, and then fails. Some nodes return to an
//! image. All nodes then return one by one, and programs read on each from its start.
//!
//! Excludes: the cases that nobody can tell from a power failure, such as an image from the moment
//! at which the other survivor has stopped (`rollbacks`). The administrator never lies.

mod diary;
mod files;
mod story;

use super::snapshots::within;
use super::world::{Image, World, WorldOptions};
use cluster::Layer;
use diary::{Diary, Entry, Nodes};
use files::Reading;
use parking_lot::Mutex;
use reports::status::ProblemCode;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use story::{Day, Exit, Story, shuffled};
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// In this time after a write, each node saves its store, and its peers save that it has.
const DAY: Duration = Duration::from_secs(35);
/// In this time a majority elects a leader, and that one gives up the copies of absent nodes.
const PATIENCE: Duration = Duration::from_secs(12);
/// The longest pause after a return, if the next event does not wait for the cluster.
const HASTE_MS_MAX: u64 = 2000;

struct Run<'a> {
    world: &'a mut World,
    story: Story,
    diary: Diary,
    images: BTreeMap<usize, Image>,
    cut_off: Nodes,
    /// The members of the last epoch before the failure.
    members: Nodes,
    /// Those of them whose machines have kept running.
    warm: Nodes,
    /// Whether the administrator has said that no absent node has anything newer.
    has_command: bool,
    /// Whether the nodes have worked since the diary's last day.
    has_aftershock: bool,
    readers: BTreeMap<usize, Vec<JoinHandle<()>>>,
    readings: Arc<Mutex<Vec<Reading>>>,
}

/// Gives the cluster the size that the seed's story needs. Its copies stay in their places, so that
/// the diary knows who has them.
pub(super) fn shape(options: &mut WorldOptions) {
    let layout = Story::of(options.seed).layout;
    let plain = WorldOptions::new(options.seed, layout.servers());
    options.nodes = layout.nodes;
    options.diskless = layout.witnesses;
    options.copies = layout.copies;
    options.disk_blocks = plain.disk_blocks;
    options.regions = None;
    options.pooled = false;
    options.healing_wait_s = None;
}

/// Plays the story of a seed.
///
/// # Errors
/// If a read returns the past, if the cluster waits needlessly or silently, or if it splits.
pub(super) async fn run(world: &mut World, seed: u64, faults: bool) -> Result<(), String> {
    if !faults {
        return Err("the mode 'cold-starts' needs faults".into());
    }

    world.until_newest_level().await?;
    let mut run = Run {
        world,
        story: Story::of(seed),
        diary: Diary::default(),
        images: BTreeMap::new(),
        cut_off: Nodes::new(),
        members: Nodes::new(),
        warm: Nodes::new(),
        has_command: false,
        has_aftershock: false,
        readers: BTreeMap::new(),
        readings: Arc::default(),
    };
    let result = run.all().await;
    result.map_err(|what| format!("{what}\n{:?}\n{}", run.story, run.world.dump()))
}

impl Run<'_> {
    async fn all(&mut self) -> Result<(), String> {
        for file in 0..self.story.layout.servers() {
            files::write(&self.node(file)?, file, 0).await?;
        }
        for day in self.story.days.clone() {
            self.work(&day).await?;
        }

        self.fail()?;
        let order = self.story.order.clone();
        if let Some(count) = self.story.aftershock {
            self.bring_back(&order[..count]).await?;
            self.fail_again();
            let order = shuffled(order.len(), &mut self.world.rng);
            self.bring_back(&order).await?;
        } else {
            self.bring_back(&order).await?;
        }
        self.end().await
    }

    fn node(&self, node: usize) -> Result<Arc<node::Node>, String> {
        Ok(self.world.node(node).ok_or("a node is down")?)
    }

    /// The nodes that run, and reach each other.
    fn present(&self) -> Nodes {
        &Nodes::from_iter(self.world.up()) - &self.cut_off
    }

    /// For each mirror, the nodes with its current copies.
    fn holders(&self) -> Vec<Nodes> {
        let config = self.world.newest();
        let mut holders = Vec::new();
        for mirror in config.mirrors.keys() {
            let disks = config.in_sync_disks(*mirror).into_iter();
            let nodes = disks.filter_map(|disk| config.node_of(disk));
            holders.push(nodes.map(|node| node.0 as usize - 1).collect());
        }
        holders
    }

    async fn work(&mut self, day: &Day) -> Result<(), String> {
        let mut crew = Nodes::from_iter(day.crew.iter().copied().chain(day.imaged));
        for holders in self.holders() {
            if holders.is_disjoint(&crew) {
                crew.extend(holders.first());
            }
        }

        let present = self.present();
        for node in &present - &crew {
            self.leave(node, day.exit);
        }
        for node in &crew - &present {
            self.come(node).await?;
        }
        self.until_serving("the crew serves").await?;
        self.until_resynced().await?;

        if let Some(node) = day.imaged {
            self.images.insert(node, self.world.image(node)?);
            self.diary.restored.insert(node, self.diary.days.len());
        }

        // With one writer, most nodes never hear how far the disks have got.
        let servers = self.story.layout.servers();
        let writers = Vec::from_iter(crew.range(..servers).copied());
        let writer = writers[self.world.rng.below(writers.len() as u64) as usize];
        let holders = self.holders();
        self.diary.days.push(Entry { crew, holders });
        for file in 0..servers {
            files::write(&self.node(writer)?, file, self.diary.present()).await?;
        }
        sleep(DAY).await;
        Ok(())
    }

    async fn until_serving(&self, what: &str) -> Result<(), String> {
        let present = self.present();
        let serves = |world: &World| {
            let newest = world.newest();
            let has_recovered = |node: &usize| {
                world.view(*node).is_some_and(|view| {
                    view.member && view.epoch() == newest.epoch && view.recovered == Layer::Fs
                })
            };
            newest.up().len() == present.len() && present.iter().all(has_recovered)
        };
        self.world.until(what, serves).await
    }

    /// Waits until exactly the copies of the present nodes are current.
    async fn until_resynced(&self) -> Result<(), String> {
        let is_done = |world: &World| {
            let config = world.newest();
            let mut copies = config.mirrors.values().flat_map(|mirror| &mirror.members);
            copies.all(|copy| {
                config.serves(copy.disk) == (copy.state == cluster::config::MemberState::InSync)
            })
        };
        self.world.until("the resyncs have ended", is_done).await?;
        self.until_serving("the crew serves after its resyncs")
            .await
    }

    fn leave(&mut self, node: usize, exit: Exit) {
        for reader in self.readers.remove(&node).into_iter().flatten() {
            reader.abort();
        }
        match exit {
            Exit::PowerFailure => self.world.power_off(node),
            Exit::Crash => self.world.kill(node),
            Exit::CutOff => {
                self.world.isolate(node);
                self.cut_off.insert(node);
            }
        }
    }

    async fn come(&mut self, node: usize) -> Result<(), String> {
        if self.cut_off.remove(&node) {
            self.world.heal();
            for other in &self.cut_off {
                self.world.isolate(*other);
            }
        }
        if self.world.is_up(node) {
            return Ok(());
        }
        self.world.start(node).await
    }

    fn start_readers(&mut self, node: usize) -> Result<(), String> {
        let running = self.node(node)?;
        let spawn = |file| {
            let reader = files::keep_reading(running.clone(), file, self.readings.clone());
            tokio::spawn(reader)
        };
        let readers = Vec::from_iter((0..self.story.layout.servers()).map(spawn));
        self.readers.insert(node, readers);
        Ok(())
    }

    /// Lets the last crew fail, and returns machines to their images.
    fn fail(&mut self) -> Result<(), String> {
        self.members = self.present();
        for node in self.members.clone() {
            let is_spared = self.story.spared.contains(&node) && !self.images.contains_key(&node);
            if !is_spared {
                self.leave(node, self.story.exit);
            }
            if is_spared || self.story.exit == Exit::Crash {
                self.warm.insert(node);
            }
        }

        for (node, image) in std::mem::take(&mut self.images) {
            self.world.has_rolled_back = true;
            if self.world.rng.percent(50) {
                self.world.restore(node, image);
            } else {
                self.world.restore_without_reboot(node, image);
            }
        }
        for node in self.world.up() {
            self.start_readers(node)?;
        }
        Ok(())
    }

    /// The power fails during the cold start, or soon after it.
    fn fail_again(&mut self) {
        self.world.cover("second power failure");
        self.has_aftershock = true;

        // The last epoch is that of the first failure, or one of the nodes that run now.
        let up = self.world.newest().up();
        self.members = &self.members & &self.present();
        self.members
            .retain(|node| up.contains(&self.world.id(*node)));
        self.warm.clear();
        for node in self.world.up() {
            self.leave(node, Exit::PowerFailure);
        }
    }

    async fn bring_back(&mut self, order: &[usize]) -> Result<(), String> {
        for &node in order {
            self.come(node).await?;
            if !self.readers.contains_key(&node) {
                self.start_readers(node)?;
            }

            let is_complete = self.present().len() == self.world.len();
            if !is_complete && self.world.rng.percent(self.story.patience_percent) {
                sleep(PATIENCE).await;
                self.judge_reads()?;
                self.judge_wait().await?;
            } else {
                let pause = self.world.rng.below(HASTE_MS_MAX);
                sleep(Duration::from_millis(pause)).await;
            }
            self.judge_reads()?;
        }
        Ok(())
    }

    /// Whether the present nodes must continue without a command, even if no restored one helps.
    fn must_serve(&self) -> bool {
        let mut sound = self.present();
        sound.retain(|node| !self.diary.restored.contains_key(node));
        let members = &sound & &self.members;
        let has_proof = members.len() >= 2 || !members.is_disjoint(&self.warm);
        has_proof && sound.len() >= self.story.layout.majority()
    }

    /// Checks that a majority serves, or says why it waits. The administrator may then end the
    /// wait.
    async fn judge_wait(&mut self) -> Result<(), String> {
        let present = self.present();
        if self.must_serve() {
            self.world.cover("start without a command");
            return self.until_serving("the nodes need no command").await;
        }
        if present.len() < self.story.layout.majority() || self.has_leader() {
            return Ok(());
        }

        self.world.cover("cold start waits");
        for node in &present {
            let problems = self.node(*node)?.status(Vec::new()).await.problems;
            let mut codes = problems.iter();
            if !codes.any(|problem| problem.is(ProblemCode::ColdStart)) {
                return Err(format!("n{} hides its wait: {problems:?}", node + 1));
            }
        }

        let is_unsure = self.has_aftershock && !self.diary.restored.is_empty();
        if is_unsure || self.diary.has_newer_absentee(&present) || self.world.rng.percent(30) {
            return Ok(());
        }
        let chosen = self.world.rng.below(present.len() as u64) as usize;
        self.has_command = true;
        self.world.proceed(Vec::from_iter(present)[chosen]).await?;
        self.until_serving("the command ends the wait").await?;
        sleep(PATIENCE).await;
        Ok(())
    }

    fn has_leader(&self) -> bool {
        let mut present = self.present().into_iter();
        present.any(|node| self.world.has_lease(node))
    }

    /// A restore can erase writes. The cluster must then report that before a program sees it.
    fn judge_reads(&mut self) -> Result<(), String> {
        let present = self.diary.present();
        let surviving = self.diary.surviving();
        let remembered = self.diary.remembered();
        let must_report = self.diary.shows_all_restores() && !self.has_command;

        let readings = std::mem::take(&mut *self.readings.lock());
        for reading in readings {
            let version = (0..=present).find(|version| reading.has_version(*version));
            let read = format!(
                "{} reads the version {version:?} of file {} instead of {present}",
                reading.reader, reading.file
            );
            if version < Some(surviving) {
                return Err(format!("{read}, although a copy has {surviving}"));
            }
            if version < Some(remembered) && must_report && !reading.is_loss_reported {
                return Err(format!("{read}, and status reports no loss"));
            }
        }
        Ok(())
    }

    /// With all nodes back, nobody must choose a side, and each node reads all files.
    async fn end(&mut self) -> Result<(), String> {
        self.until_serving("all nodes serve").await?;
        let is_whole = |world: &World| {
            let config = world.newest();
            let has_sides = !config.copies_ahead(world.fs).is_empty();
            has_sides || world.in_sync() && config.suspects(world.fs).is_empty()
        };
        self.world.until("the repair has ended", is_whole).await?;
        self.judge_reads()?;
        let config = self.world.newest();
        if !config.copies_ahead(self.world.fs).is_empty() {
            return Err("the copies have diverged".into());
        }

        self.world.returned().await?;
        for node in 0..self.world.len() {
            for file in 0..self.story.layout.servers() {
                let reading = files::read(&self.node(node)?, file).await?;
                self.readings.lock().push(reading);
            }
        }
        self.judge_reads()?;

        if config.has_unacknowledged_loss(self.world.fs) {
            if self.diary.restored.is_empty() {
                return Err("status reports a loss, although no node was restored".into());
            }
            self.world.cover("loss reported");
            let node = self.node(0)?;
            let acknowledged =
                within("an acknowledgement", node.damage.acknowledge_losses()).await?;
            acknowledged.map_err(|failure| failure.message)?;
        }
        for reader in std::mem::take(&mut self.readers).into_values().flatten() {
            reader.abort();
        }
        self.world.check_files().await
    }
}
