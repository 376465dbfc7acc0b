//! Samples this node's unfinished work, and keeps its stalls ready for reports.
//! `reports::status::stalls` has the rule.
//!
//! Invariant: a report that the sampler has not renewed for 10 s is itself a stall.

use crate::base::questions::HoldersReply;
use crate::health::HealthTopic;
use cluster::{Channel, Config, DiskId, FsId, Instant, Layer, NodeId, VecMap, View};
use mirror::Backlog;
use parking_lot::Mutex;
use reports::events::Kind;
use reports::status::facts::{NodeFacts, Progress};
use reports::status::stalls::{
    Awaited, Laggards, Motion, Names, STALL, Sample, Stall, Wait, Waiter, Watch,
};
use reports::status::{Problem, ProblemCode, node_name};
use sld::ObjectId;
use sld::absence::COURTESY_TIME;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::sleep;

/// How often a stop looks whether the writes advance.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const SAMPLE_EVERY: Duration = Duration::from_millis(500);
/// The pause between two questions to the other nodes.
pub(crate) const ASK_EVERY: Duration = Duration::from_secs(2);

/// What one disk has done for the writes of one node.
#[derive(Clone, Copy)]
struct DiskWork {
    disk: DiskId,
    writer: NodeId,
    /// A counter that grows while the disk, or the link to it, advances.
    strides: u64,
}

impl DiskWork {
    fn from_wire((disk, writer, strides): (DiskId, NodeId, u64)) -> DiskWork {
        DiskWork {
            disk,
            writer,
            strides,
        }
    }

    fn to_wire(self) -> (DiskId, NodeId, u64) {
        (self.disk, self.writer, self.strides)
    }
}

/// The sampler's knowledge of this node and the others.
#[derive(Default)]
pub(crate) struct Stalls(Mutex<Known>);

#[derive(Default)]
struct Known {
    own: Option<(Instant, Progress)>,
    held_up: VecMap<FsId, Duration>,
    missed_tokens: Vec<ObjectId>,
    holders: Vec<(ObjectId, NodeId)>,
    /// The last node that was down when this one needed its proof, with that time.
    awaited_peer: Option<(NodeId, Instant)>,
    /// The last answer of each node that is up, with its time.
    others: VecMap<NodeId, (Instant, Progress)>,
    /// The highest position in the log that a node has had in the last round of questions.
    newest_position: u64,
    laggards: Laggards,
}

impl Known {
    /// The longest time for which another node has recently called itself slow.
    fn others_slow_for(&self, now: Instant) -> Option<Duration> {
        let recent = self
            .others
            .values()
            .filter(|(at, _)| now.since(*at) < STALL);
        recent.filter_map(|(_, progress)| progress.slow_for).max()
    }

    /// The absent node for whose proof this one waits now.
    fn peer_awaited_at(&self, now: Instant) -> Option<NodeId> {
        let (peer, at) = self.awaited_peer?;
        (now.since(at) < ASK_EVERY).then_some(peer)
    }

    fn is_stalled(&self) -> bool {
        self.own
            .as_ref()
            .is_some_and(|(_, progress)| !progress.stalls.is_empty())
    }

    /// Finds the nodes that others may wait for. One that lacks an entry for a moment is none.
    fn note_laggards(&mut self, answers: &VecMap<NodeId, NodeFacts>, config: &Config) {
        let earlier_position = std::mem::take(&mut self.newest_position);
        self.laggards = Laggards::default();

        for (node, facts) in answers {
            if let Some(digest) = facts.base.findings.digest {
                self.newest_position = self.newest_position.max(digest.index);
                if digest.index < earlier_position {
                    self.laggards.outdated.insert(*node);
                }
            }
            if let Some((epoch, layer)) = facts.health.progress.finished
                && epoch == config.epoch
            {
                self.laggards.finished.insert(*node, layer);
            }
        }
    }
}

fn is_of_call(stall: &Stall) -> bool {
    matches!(stall.waiter, Waiter::Call(..))
}

/// Takes samples until the node stops.
pub(super) async fn sample(topic: Weak<HealthTopic>) {
    let mut watch = Watch::default();
    while let Some(topic) = topic.upgrade() {
        topic.look_for_stalls(&mut watch);
        drop(topic);
        sleep(SAMPLE_EVERY).await;
    }
}

impl HealthTopic {
    /// This node's report about its progress.
    pub(crate) fn progress(&self) -> Progress {
        let Some((at, progress)) = self.stalls.0.lock().own.clone() else {
            return Progress::default();
        };

        let idle = self.base.steady_now().since(at);
        if idle < STALL {
            return progress;
        }

        self.describe(
            &[Stall {
                waiter: Waiter::Threads,
                on: Awaited::Itself,
                idle,
            }],
            &Known::default(),
        )
    }

    /// The file systems in which programs on this node wait for a disk or for another node, each
    /// with the longest wait. That begins long before a stall shows in the status.
    pub fn held_up(&self) -> VecMap<FsId, Duration> {
        self.stalls.0.lock().held_up.clone()
    }

    /// The holders of those tokens that this node manages.
    pub(crate) fn holders(&self, objects: &[ObjectId]) -> Vec<(ObjectId, NodeId)> {
        let mut holders = Vec::new();
        for &object in objects {
            for node in self.base.sld.holders(object) {
                holders.push((object, node));
            }
        }
        holders
    }

    fn describe(&self, stalls: &[Stall], known: &Known) -> Progress {
        let names = Names {
            config: &self.base.config(),
            me: self.base.cluster.local(),
            holders: &known.holders,
            laggards: &known.laggards,
        };
        let longest = stalls.iter().map(|stall| stall.idle).max();

        Progress {
            stalls: names.problems(stalls),
            stalled_s: longest.unwrap_or_default().as_secs(),
            ..Progress::default()
        }
    }

    /// Takes one sample, and renews this node's report.
    fn look_for_stalls(&self, watch: &mut Watch) {
        let now = self.base.steady_now();
        let backlog = self.base.mirror.backlog();
        let disk_work = self.work_of_own_disks(&backlog);
        let cleared = self.work_for_the_pool(&backlog);
        watch.observe(now, self.sample(now, &backlog, &disk_work));

        let view = self.base.cluster.view().borrow().clone();
        let is_recovering = view.recovered < Layer::Fs;
        let finished = is_recovering.then(|| (view.epoch(), self.base.cluster.finished()));

        let mut known = self.stalls.0.lock();
        let stalls = watch.stalls(now, known.others_slow_for(now));
        let mut progress = Progress {
            slow_for: watch.slow_for(now),
            strides: disk_work.into_iter().map(DiskWork::to_wire).collect(),
            cleared,
            finished,
            ..self.describe(&stalls, &known)
        };
        if let Some(peer) = known.peer_awaited_at(now)
            && stalls.iter().any(is_of_call)
        {
            progress.stalls = self.blame_peer_for_calls(peer, &stalls, &known);
        }
        self.announce_change(&known, &progress);

        let config = self.base.config();
        let held_up = |fs: &FsId| Some((*fs, watch.held_up(now, &config, *fs)?));
        known.held_up = config.filesystems.keys().filter_map(held_up).collect();
        known.missed_tokens = watch.missed_tokens(now);
        known.own = Some((now, progress));
    }

    /// Describes the stalls with the wait for a peer in place of those of calls. The calls do not
    /// know this cause, and their advice to restart would cost their changes.
    fn blame_peer_for_calls(&self, peer: NodeId, stalls: &[Stall], known: &Known) -> Vec<Problem> {
        let mut others = stalls.to_vec();
        others.retain(|stall| !is_of_call(stall));

        let mut problems = self.describe(&others, known).stalls;
        problems.insert(0, self.wait_for_peer(peer));
        problems
    }

    /// Adds an event when this node begins to stall, and when that ends.
    fn announce_change(&self, before: &Known, now: &Progress) {
        let events = &self.base.events;
        match now.stalls.first() {
            Some(first) if !before.is_stalled() => events.warn(Kind::Stall, &first.what),
            None if before.is_stalled() => {
                events.inform(Kind::Stall, "the work of this node advances again");
            }
            _ => {}
        }
    }

    /// Grows while this node works on the space that writers may wait for. The check before the
    /// drop of a stand-in reads a whole mirror, which takes far longer than [`STALL`].
    fn work_for_the_pool(&self, backlog: &Backlog) -> u64 {
        let checked = self.checked_regions.load(Ordering::Relaxed);
        backlog.cleared.wrapping_add(checked)
    }

    /// The work of each disk of this node for each node that is up.
    fn work_of_own_disks(&self, backlog: &Backlog) -> Vec<DiskWork> {
        let config = self.base.config();
        let me = self.base.cluster.local();
        let transport = self.base.cluster.transport();

        let mut work = Vec::new();
        for writer in config.up() {
            let of_link = transport.strides(writer, Channel::Mirror);
            for (&disk, _) in config.disks.iter().filter(|(_, info)| info.node == me) {
                let of_disk = backlog.strides.get(&(disk, writer)).unwrap_or(&0);
                work.push(DiskWork {
                    disk,
                    writer,
                    strides: of_link + of_disk,
                });
            }
        }
        work
    }

    /// Adds up the work of each disk for this node. `own` is that of this node's disks.
    fn motions(&self, view: &View, backlog: &Backlog, own: &[DiskWork]) -> VecMap<DiskId, Motion> {
        let transport = self.base.cluster.transport();
        let mut motions = VecMap::new();
        for (id, disk) in &view.config.disks {
            let replies = backlog.written.get(id).copied().unwrap_or(0);
            motions.insert(
                *id,
                Motion {
                    replies,
                    strides: transport.strides(disk.node, Channel::Mirror),
                },
            );
        }

        let known = self.stalls.0.lock();
        let told = known
            .others
            .values()
            .flat_map(|(_, progress)| &progress.strides);
        let of_others = told.copied().map(DiskWork::from_wire);
        for work in of_others.chain(own.iter().copied()) {
            if work.writer == view.me
                && let Some(motion) = motions.get_mut(&work.disk)
            {
                motion.strides = motion.strides.wrapping_add(work.strides);
            }
        }
        motions
    }

    fn sample(&self, now: Instant, backlog: &Backlog, disk_work: &[DiskWork]) -> Sample {
        let calls = self.base.sld.calls().sample();
        let view = self.base.cluster.view().borrow().clone();
        let mut waits = BTreeMap::new();
        let mut add = |waiter, on, steps| waits.insert(waiter, Wait { on, steps });
        add(Waiter::Threads, Awaited::Itself, calls.thread_steps);

        let places = calls
            .waiting
            .iter()
            .filter_map(|(number, (_, fs, _))| Some((*number, (*fs)?)))
            .collect();
        for (number, (name, _, trace)) in calls.waiting {
            add(
                Waiter::Call(number, name),
                Awaited::Cause(trace.cause),
                trace.steps,
            );
        }

        // Outside the majority, the other work waits for the majority alone, and the status says
        // so.
        if view.member && self.base.cluster.lease_valid() {
            self.add_background_waits(&view, backlog, &mut waits);
        }

        let mut cleared = self.work_for_the_pool(backlog);
        for (_, other) in self.stalls.0.lock().others.values() {
            cleared = cleared.wrapping_add(other.cleared);
        }
        // The calls have the clock of the leases, and the samples a steady one.
        let oldest_done = calls.oldest_done.map(|began| {
            let age = self.base.cluster.now().since(began);
            Instant(0) + now.since(Instant(0)).saturating_sub(age)
        });
        Sample {
            waits,
            places,
            oldest_done,
            disks: self.motions(&view, backlog, disk_work),
            cleared,
        }
    }

    /// Adds the waits of the work that belongs to no call.
    fn add_background_waits(
        &self,
        view: &View,
        backlog: &Backlog,
        waits: &mut BTreeMap<Waiter, Wait>,
    ) {
        let mut add = |waiter, on, steps| waits.insert(waiter, Wait { on, steps });
        for &disk in &backlog.awaited {
            add(
                Waiter::DiskWrites(disk),
                Awaited::Itself,
                backlog.written.get(&disk).copied().unwrap_or(0),
            );
        }

        for &mirror in &backlog.unreachable {
            add(Waiter::MirrorWrites(mirror), Awaited::Itself, 0);
        }
        if let Some(on) = self.recovery_awaits(view) {
            add(Waiter::Recovery, on, backlog.compared);
        }

        let disks = self.base.mirror.status().disks;
        let copies = disks.iter().flat_map(|disk| &disk.copies);
        let resyncs = Vec::from_iter(copies.filter_map(|copy| Some((copy.mirror, copy.resync?))));
        if let Some((mirror, _)) = resyncs.iter().max_by_key(|(_, resync)| resync.scanned) {
            let steps = resyncs
                .iter()
                .map(|(_, resync)| resync.scanned + resync.copied);
            add(Waiter::Resync, Awaited::Copies(*mirror), steps.sum());
        }

        if disks.iter().any(|disk| view.config.is_clearing(disk.disk)) {
            add(Waiter::Zeroing, Awaited::Itself, backlog.cleared);
        }

        let known = self.stalls.0.lock();
        for other in view.config.up() {
            if other != view.me {
                // The time of the last answer grows as a count of steps would.
                let steps = known.others.get(&other).map_or(0, |(at, _)| at.0);
                add(Waiter::Question(other), Awaited::Itself, steps);
            }
        }
    }

    fn recovery_awaits(&self, view: &View) -> Option<Awaited> {
        let next = [Layer::Cluster, Layer::Mirror, Layer::Sld, Layer::Fs]
            .into_iter()
            .find(|layer| *layer > view.recovered)?;
        Some(if self.base.cluster.finished() >= next {
            Awaited::Others(next)
        } else {
            Awaited::Layer(next)
        })
    }

    /// Returns once no disk has made a write of this node durable for this long.
    pub async fn writes_stand_still(&self, time: Duration) {
        let mut last = self.base.mirror.backlog().written;
        let mut idle = Duration::ZERO;
        while idle < time {
            tokio::time::sleep(POLL_INTERVAL).await;
            let written = self.base.mirror.backlog().written;
            idle = if written == last {
                idle + POLL_INTERVAL
            } else {
                Duration::ZERO
            };
            last = written;
        }
    }

    /// Explains the stall of this node's programs while a peer is down.
    pub(crate) fn wait_for_peer(&self, peer: NodeId) -> Problem {
        let config = self.base.config();
        let me = node_name(&config, self.base.cluster.local());
        let peer = node_name(&config, peer);
        let what = format!(
            "programs on node {me} wait up to {} s for node {peer}, which may have used their \
             locks or files",
            COURTESY_TIME.as_secs()
        );
        let action = format!("bring node {peer} back, and restart no daemon meanwhile");
        Problem::new(ProblemCode::Stalled, what, action).of_node(&me)
    }

    /// Asks all nodes for their facts, and for the holders of the tokens that this node misses.
    /// Returns the facts, from which the other topics learn too.
    pub(crate) async fn ask_others(&self) -> VecMap<NodeId, NodeFacts> {
        let up = Vec::from_iter(self.base.config().up());
        let missed = self.stalls.0.lock().missed_tokens.clone();
        let holders = async {
            if missed.is_empty() {
                VecMap::new()
            } else {
                self.base.ask::<HoldersReply>(&up, missed).await
            }
        };
        let (facts, holders) = tokio::join!(self.base.ask::<NodeFacts>(&up, ()), holders);

        let now = self.base.steady_now();
        let config = self.base.config();
        let me = self.base.cluster.local();
        let mut known = self.stalls.0.lock();
        known.note_laggards(&facts, &config);
        known.holders = Vec::from_iter(holders.into_values().flat_map(|reply| reply.holders));
        for (other, told) in &facts {
            let progress = told.health.progress.clone();
            known.others.insert(*other, (now, progress));
        }
        known
            .others
            .retain(|other, _| *other != me && up.contains(other));
        facts
    }

    /// Records that this node's programs wait for the answer of an absent peer.
    pub(crate) fn note_awaited_peer(&self, peer: NodeId) {
        let now = self.base.steady_now();
        self.stalls.0.lock().awaited_peer = Some((peer, now));
    }

    /// The stalls of which a node has told recently. It may give no answer now.
    pub(crate) fn last_stalls_of(&self, other: NodeId) -> Vec<Problem> {
        let now = self.base.steady_now();
        let known = self.stalls.0.lock();
        match known.others.get(&other) {
            Some((at, progress)) if now.since(*at) < STALL => progress.stalls.clone(),
            _ => Vec::new(),
        }
    }

    /// Counts the regions that the leader compares before a copy goes. A writer that waits for
    /// space has not stalled while this grows.
    pub(crate) fn checked_regions(&self) -> Arc<AtomicU64> {
        self.checked_regions.clone()
    }
}
