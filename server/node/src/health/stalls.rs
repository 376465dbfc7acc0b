//! Samples this node's unfinished work, and keeps its stalls ready for reports. `status::stalls`
//! has the rule.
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

/// Takes samples until the node stops.
pub(crate) async fn sample(topic: Weak<HealthTopic>) {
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
        objects
            .iter()
            .flat_map(|object| {
                self.base
                    .sld()
                    .holders(*object)
                    .into_iter()
                    .map(|node| (*object, node))
            })
            .collect()
    }

    fn describe(&self, stalls: &[Stall], known: &Known) -> Progress {
        Progress {
            stalls: Names {
                config: &self.base.config(),
                me: self.base.cluster().local(),
                holders: &known.holders,
                laggards: &known.laggards,
            }
            .problems(stalls),
            stalled_s: stalls
                .iter()
                .map(|stall| stall.idle.as_secs())
                .max()
                .unwrap_or(0),
            ..Progress::default()
        }
    }

    fn look_for_stalls(&self, watch: &mut Watch) {
        let now = self.base.steady_now();
        let backlog = self.base.mirror().backlog();
        let strides = self.strides(&backlog);
        let cleared = self.work_for_the_pool(&backlog);
        watch.observe(now, self.sample(&backlog, &strides));
        let view = self.base.cluster().view().borrow().clone();
        let is_recovering = view.recovered < Layer::Fs;
        let finished = is_recovering.then(|| (view.epoch(), self.base.cluster().finished()));

        let mut known = self.stalls.0.lock();
        let current = known
            .others
            .values()
            .filter(|(at, _)| now.since(*at) < STALL);
        let stalls = watch.stalls(
            now,
            current.filter_map(|(_, progress)| progress.slow_for).max(),
        );
        let mut progress = Progress {
            slow_for: watch.slow_for(now),
            strides,
            cleared,
            finished,
            ..self.describe(&stalls, &known)
        };

        // The calls do not know this cause, and their advice to restart would cost their changes.
        let is_call = |stall: &Stall| matches!(stall.waiter, Waiter::Call(..));
        if let Some((peer, at)) = known.awaited_peer
            && now.since(at) < ASK_EVERY
            && stalls.iter().any(is_call)
        {
            let others = Vec::from_iter(stalls.iter().copied().filter(|stall| !is_call(stall)));
            progress.stalls = self.describe(&others, &known).stalls;
            progress.stalls.insert(0, self.wait_for_peer(peer));
        }

        let was_stalled = known
            .own
            .as_ref()
            .is_some_and(|(_, before)| !before.stalls.is_empty());

        match progress.stalls.first() {
            Some(first) if !was_stalled => {
                self.base
                    .events()
                    .add(Kind::Stall, true, first.what.clone())
            }
            None if was_stalled => {
                self.base
                    .events()
                    .add(Kind::Stall, false, "the work of this node advances again")
            }
            _ => {}
        }

        let config = self.base.config();
        known.held_up = config
            .filesystems
            .keys()
            .filter_map(|fs| Some((*fs, watch.held_up(now, &config, *fs)?)))
            .collect();
        known.missed_tokens = watch.missed_tokens(now);
        known.own = Some((now, progress));
    }

    /// Grows while this node works on the space that writers may wait for. The check before the
    /// drop of a stand-in reads a whole mirror, which takes far longer than [`STALL`].
    fn work_for_the_pool(&self, backlog: &Backlog) -> u64 {
        let checked = self.checked_regions.load(Ordering::Relaxed);
        backlog.cleared.wrapping_add(checked)
    }

    fn strides(&self, backlog: &Backlog) -> Vec<(DiskId, NodeId, u64)> {
        let config = self.base.config();
        let mut strides = Vec::new();
        for node in config.up() {
            let of_link = self
                .base
                .cluster()
                .transport()
                .strides(node, Channel::Mirror);
            let own = config
                .disks
                .iter()
                .filter(|(_, disk)| disk.node == self.base.cluster().local());
            strides.extend(own.map(|(id, _)| {
                (
                    *id,
                    node,
                    of_link + backlog.strides.get(&(*id, node)).unwrap_or(&0),
                )
            }));
        }

        strides
    }

    /// Adds up the work of each disk for this node. `own` are the strides of this node's disks.
    fn motions(
        &self,
        view: &View,
        backlog: &Backlog,
        own: &[(DiskId, NodeId, u64)],
    ) -> VecMap<DiskId, Motion> {
        let transport = self.base.cluster().transport();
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
        let all = known
            .others
            .values()
            .flat_map(|(_, progress)| &progress.strides)
            .chain(own);
        for (disk, _, strides) in all.filter(|(_, writer, _)| *writer == view.me) {
            motions
                .entry(*disk)
                .and_modify(|motion| motion.strides = motion.strides.wrapping_add(*strides));
        }
        motions
    }

    fn sample(&self, backlog: &Backlog, strides: &[(DiskId, NodeId, u64)]) -> Sample {
        let calls = self.base.sld().calls().sample();
        let view = self.base.cluster().view().borrow().clone();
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
        if view.member && self.base.cluster().lease_valid() {
            self.add_background_waits(&view, backlog, &mut waits);
        }

        let cleared = self
            .stalls
            .0
            .lock()
            .others
            .values()
            .map(|(_, other)| other.cleared)
            .fold(self.work_for_the_pool(backlog), u64::wrapping_add);
        Sample {
            waits,
            places,
            oldest_done: calls.oldest_done,
            disks: self.motions(&view, backlog, strides),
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

        let disks = self.base.mirror().status().disks;
        let resyncs = || {
            disks
                .iter()
                .flat_map(|disk| &disk.copies)
                .filter_map(|copy| Some((copy.mirror, copy.resync?)))
        };
        if let Some((mirror, _)) = resyncs().max_by_key(|(_, resync)| resync.scanned) {
            add(
                Waiter::Resync,
                Awaited::Copies(mirror),
                resyncs()
                    .map(|(_, resync)| resync.scanned + resync.copied)
                    .sum(),
            );
        }

        let has_waste = |disk| {
            view.config.serves(disk)
                && view
                    .config
                    .disks
                    .get(&disk)
                    .is_some_and(|d| !d.waste.is_empty())
        };
        if disks.iter().any(|disk| has_waste(disk.disk)) {
            add(Waiter::Zeroing, Awaited::Itself, backlog.cleared);
        }

        let known = self.stalls.0.lock();
        for other in view
            .config
            .up()
            .into_iter()
            .filter(|other| *other != view.me)
        {
            add(
                Waiter::Question(other),
                Awaited::Itself,
                known.others.get(&other).map_or(0, |(at, _)| at.0),
            );
        }
    }

    fn recovery_awaits(&self, view: &View) -> Option<Awaited> {
        let next = [Layer::Cluster, Layer::Mirror, Layer::Sld, Layer::Fs]
            .into_iter()
            .find(|layer| *layer > view.recovered)?;
        Some(if self.base.cluster().finished() >= next {
            Awaited::Others(next)
        } else {
            Awaited::Layer(next)
        })
    }

    /// Returns once no disk has made a write of this node durable for this long.
    pub async fn writes_stand_still(&self, time: Duration) {
        let mut last = self.base.mirror().backlog().written;
        let mut idle = Duration::ZERO;
        while idle < time {
            tokio::time::sleep(POLL_INTERVAL).await;
            let written = self.base.mirror().backlog().written;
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
