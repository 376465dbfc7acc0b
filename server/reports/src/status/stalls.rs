//! Finds stalls in samples of a node's unfinished work. A stall is a wait that has made no progress
//! for 10 s.
//!
//! A wait makes progress in these ways:
//! - It takes a step of its own.
//! - It waits for disks, and older work on its node ends. That work was ahead of it. Newer work
//!   does not count, so a busy node hides no hang.
//! - It waits for disks, and one of them *creeps*: no reply comes, but that disk or its link moves
//!   bytes for this node.
//! - It waits for space in the pool, and some node zeroes vacated areas.
//! - It waits for other work, and some node has a long wait that advances, or one for disks that
//!   has not stalled. It may be waiting for that one. That excuses no late mirror while a write of
//!   this node has stalled on a disk.
//!
//! Excludes: taking the samples (`stalls` of the node).

use super::{Problem, ProblemCode, Severity, Status, answer, layer_name, list, node_name};
use cluster::config::{Config, MemberState};
use cluster::{DiskId, FsId, Instant, Layer, MirrorId, NodeId, VecMap, VecSet};
use sld::ObjectId;
use sld::calls::Cause;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A wait without progress for this long is a stall.
pub const STALL: Duration = Duration::from_secs(10);
/// Only a wait that is this old counts as slow work. In a cluster that keeps up, calls end sooner.
const LONG: Duration = Duration::from_secs(2);
/// A wait without a step for this long can make the check of a service fail.
const HELD_UP: Duration = Duration::from_secs(1);
/// How long slow work still counts after its end. The next wait in a chain must become `LONG`, and
/// other nodes must hear of it.
const LINGER: Duration = Duration::from_secs(6);
/// Slow work that begins this much later than a wait is not its cause. So endless congestion hides
/// no hang.
const CHAIN_MAX: Duration = Duration::from_secs(60);
/// A disk can creep once it has not replied for this long. Its strides are reported later than its
/// replies.
const QUIET: Duration = Duration::from_secs(3);
/// The maximum number of stalls that a node reports.
const STALLS_MAX: usize = 6;

/// Work that can wait. Causes come before their effects in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Waiter {
    /// The threads that take the kernel's requests.
    Threads,
    /// The question for another node's state.
    Question(NodeId),
    /// The recovery of epochs.
    Recovery,
    /// The writes that a disk has not made durable yet.
    DiskWrites(DiskId),
    /// The writes to a mirror that has no current copy within reach.
    MirrorWrites(MirrorId),
    /// A request of a program, or a revoke, with its number and its name.
    Call(u64, &'static str),
    /// The node's resyncs, which take turns.
    Resync,
    /// The zeroing of areas that copies have vacated.
    Zeroing,
}

/// The thing that a waiter waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Awaited {
    /// The waiter's own name says it.
    Itself,
    /// The cause of a call.
    Cause(Cause),
    /// A layer of this node.
    Layer(Layer),
    /// A layer of the other nodes.
    Others(Layer),
    /// The copies of a mirror that are in sync.
    Copies(MirrorId),
}

/// One wait in a sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wait {
    /// The thing that it waits for at the moment.
    pub on: Awaited,
    /// Changes with each step of its own.
    pub steps: u64,
}

/// Counts the work that a disk does for one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Motion {
    /// The writes that the disk has made durable.
    pub replies: u64,
    /// Grows while the disk works on the node's writes, and while a slow link carries bytes between
    /// them.
    pub strides: u64,
}

/// The unfinished work of a node at one moment.
#[derive(Clone, Debug, Default)]
pub struct Sample {
    /// Every wait.
    pub waits: BTreeMap<Waiter, Wait>,
    /// The file system of each call that has one, by its number.
    pub places: BTreeMap<u64, FsId>,
    /// When the oldest write or fetch began that has ended since the last sample.
    pub oldest_done: Option<Instant>,
    /// The disks of the cluster.
    pub disks: VecMap<DiskId, Motion>,
    /// Grows while any node zeroes vacated areas, or checks copies before a drop.
    pub cleared: u64,
}

#[derive(Clone, Copy, Debug)]
struct Record {
    wait: Wait,
    began: Instant,
    stepped: Instant,
    /// The last step, or the last end of work that was ahead.
    achieved: Instant,
    /// The later of `achieved` and the last creep.
    advanced: Instant,
}

/// A wait without progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stall {
    /// The work that waits.
    pub waiter: Waiter,
    /// The thing that it waits for.
    pub on: Awaited,
    /// The time since its last progress.
    pub idle: Duration,
}

/// Follows the waits of one node.
#[derive(Debug, Default)]
pub struct Watch {
    records: BTreeMap<Waiter, Record>,
    places: BTreeMap<u64, FsId>,
    /// For each recent sample with slow work: its time, and the start of the oldest such work.
    slow: Vec<(Instant, Instant)>,
    /// The last sample of each disk, with the time of its last reply.
    disks: VecMap<DiskId, (Motion, Instant)>,
    cleared: u64,
    /// When `cleared` last grew. A call leaves its wait for the pool to search again, so a sample
    /// may miss that wait.
    cleared_at: Option<Instant>,
}

fn waits_for_disks(on: Awaited) -> bool {
    matches!(on, Awaited::Cause(Cause::Writes | Cause::Read(_)))
}

impl Watch {
    /// Takes the next sample.
    pub fn observe(&mut self, now: Instant, sample: Sample) {
        debug_assert!(
            sample.oldest_done <= Some(now),
            "all times come from one clock"
        );
        let before = std::mem::take(&mut self.records);
        let creeping = self.creeping(now, sample.disks);
        self.places = sample.places;
        if self.cleared < sample.cleared {
            self.cleared_at = Some(now);
        }
        self.cleared = sample.cleared;

        for (waiter, wait) in sample
            .waits
            .into_iter()
            .filter(|(_, wait)| wait.on != Awaited::Cause(Cause::Lock))
        {
            let new = Record {
                wait,
                began: now,
                stepped: now,
                achieved: now,
                advanced: now,
            };
            let mut record = before.get(&waiter).copied().unwrap_or(new);
            let came_nearer = match wait.on {
                Awaited::Cause(Cause::Pool) => self.cleared_at.filter(|at| *at > record.achieved),
                on => (waits_for_disks(on)
                    && sample
                        .oldest_done
                        .is_some_and(|began| began <= record.stepped))
                .then_some(now),
            };

            let creeps = match waiter {
                Waiter::DiskWrites(disk) => creeping.contains(&disk),
                Waiter::Recovery | Waiter::Resync => !creeping.is_empty(),
                _ => waits_for_disks(wait.on) && !creeping.is_empty(),
            };
            if wait.steps != record.wait.steps {
                record = Record {
                    began: record.began,
                    ..new
                };
            } else if let Some(at) = came_nearer {
                record.achieved = at;
                record.advanced = record.advanced.max(at);
            } else if creeps && now.since(record.achieved) < CHAIN_MAX {
                record.advanced = now;
            }

            self.records.insert(waiter, Record { wait, ..record });
        }

        self.note_slow_work(now);
    }

    /// Remembers the work that takes long, although it advances.
    fn note_slow_work(&mut self, now: Instant) {
        // A call can wait for these. The other waiters never end on a busy node, although nothing
        // is slow.
        let may_hold_up = |waiter: &Waiter| matches!(waiter, Waiter::Call(..) | Waiter::Recovery);
        let is_slow = |record: &Record| {
            record.advanced.since(record.began) >= LONG
                && now.since(record.advanced) < STALL - LINGER
        };
        let slow = self
            .records
            .iter()
            .filter(|(waiter, record)| may_hold_up(waiter) && is_slow(record));
        if let Some(began) = slow.map(|(_, record)| record.began).min() {
            self.slow.push((now, began));
        }
        self.slow
            .retain(|(sampled, _)| now.since(*sampled) < LINGER);

        // All work waits for a recovery, so the time of a slow one must not count against that work
        // afterwards.
        if let Some(advanced) = self
            .records
            .get(&Waiter::Recovery)
            .filter(|record| is_slow(record))
            .map(|record| record.advanced)
        {
            let behind = self.records.range_mut(Waiter::Recovery..);
            for (_, record) in behind {
                record.advanced = record.advanced.max(advanced);
            }
        }
    }

    /// Returns the disks that have crept since the last sample.
    fn creeping(&mut self, now: Instant, disks: VecMap<DiskId, Motion>) -> VecSet<DiskId> {
        let before = std::mem::take(&mut self.disks);
        let mut creeping = VecSet::new();
        for (disk, motion) in disks {
            let (last, replied) = before
                .get(&disk)
                .copied()
                .filter(|(last, _)| last.replies == motion.replies)
                .unwrap_or((motion, now));
            if motion.strides > last.strides && now.since(replied) >= QUIET {
                creeping.insert(disk);
            }
            self.disks.insert(disk, (motion, replied));
        }

        creeping
    }

    /// The age of this node's oldest long wait that advances, or that may still do so in time.
    pub fn slow_for(&self, now: Instant) -> Option<Duration> {
        let advancing = self.slow.iter().map(|(_, began)| now.since(*began));

        // A disk may take nearly 10 s for its first step. Other nodes would hear of it too late.
        let has_time_left = |record: &&Record| {
            waits_for_disks(record.wait.on) && now.since(record.advanced) < STALL
        };
        let pending = self.records.values().filter(has_time_left);
        let pending = pending.map(|record| now.since(record.began));

        advancing.chain(pending.filter(|age| *age >= LONG)).max()
    }

    /// For how long work on a file system has made no step, because of a disk or another node.
    /// `None` for less than a moment.
    pub fn held_up(&self, now: Instant, config: &Config, fs: FsId) -> Option<Duration> {
        let concerns = |waiter: &Waiter, on| match waiter {
            Waiter::DiskWrites(disk) => {
                let mut copies = config
                    .mirrors
                    .values()
                    .filter(|info| info.fs == fs)
                    .flat_map(|info| &info.members);
                copies.any(|copy| {
                    copy.disk == *disk && !matches!(copy.state, MemberState::Stale { .. })
                })
            }
            Waiter::MirrorWrites(mirror) => {
                config.mirrors.get(mirror).is_some_and(|info| info.fs == fs)
            }
            Waiter::Call(number, _) => {
                on != Awaited::Cause(Cause::Unnamed)
                    && self.places.get(number).is_none_or(|place| *place == fs)
            }
            _ => false,
        };

        let late = self
            .records
            .iter()
            .filter(|(_, record)| now.since(record.stepped) >= HELD_UP);
        late.filter(|(waiter, record)| concerns(waiter, record.wait.on))
            .map(|(_, record)| now.since(record.stepped))
            .max()
    }

    /// The tokens that calls have waited for so long that the node should ask who holds them.
    pub fn missed_tokens(&self, now: Instant) -> Vec<ObjectId> {
        let late = self
            .records
            .values()
            .filter(|record| now.since(record.advanced) >= STALL / 2);
        let token = |record: &Record| {
            if let Awaited::Cause(Cause::Token(object)) = record.wait.on {
                Some(object)
            } else {
                None
            }
        };
        BTreeSet::from_iter(late.filter_map(token))
            .into_iter()
            .take(STALLS_MAX * 10)
            .collect()
    }

    /// Lists the stalls. `slow_elsewhere` is the greatest `slow_for` of the other nodes.
    pub fn stalls(&self, now: Instant, slow_elsewhere: Option<Duration>) -> Vec<Stall> {
        let slow = self.slow_for(now).max(slow_elsewhere);
        let is_recovering = self.records.contains_key(&Waiter::Recovery);
        let waits_for_work = |waiter, on| match waiter {
            Waiter::Threads | Waiter::Question(_) => false,
            _ if is_recovering => true,
            Waiter::Call(..) => !waits_for_disks(on),
            _ => false,
        };
        let stall = |(waiter, record): (&Waiter, &Record), slow: Option<Duration>| {
            let waiter = *waiter;
            let on = record.wait.on;
            let idle = now.since(record.advanced);
            let is_held_up =
                waits_for_work(waiter, on) && slow.is_some_and(|slow| idle <= slow + CHAIN_MAX);
            (idle >= STALL && !is_held_up).then_some(Stall { waiter, on, idle })
        };

        let has_hung_disk = self
            .records
            .iter()
            .any(|it| matches!(it.0, Waiter::DiskWrites(_)) && stall(it, slow).is_some());
        let excuse = |record: &Record| {
            slow.filter(|_| {
                !(has_hung_disk && matches!(record.wait.on, Awaited::Cause(Cause::Mirror(_))))
            })
        };
        self.records
            .iter()
            .filter_map(|it| stall(it, excuse(it.1)))
            .collect()
    }
}

/// Adds the stalls of all nodes to a report. The answer about writes cannot stay "yes" beside a
/// call that hangs.
pub(super) fn report(status: &mut Status, stalls: &[Problem]) {
    if status.writes_accepted.level < Severity::Bad
        && stalls.iter().any(|stall| stall.level == Severity::Bad)
    {
        status.writes_accepted = answer(Severity::Bad, "not all: some work has stalled");
    }
    status.problems.extend_from_slice(stalls);
}

/// The nodes that are behind the others, as their last answers show.
#[derive(Debug, Default)]
pub struct Laggards {
    /// Those that have not applied a change of the configuration that others had a while ago.
    pub outdated: VecSet<NodeId>,
    /// The last layer that each node has finished in the current recovery.
    pub finished: VecMap<NodeId, Layer>,
}

/// Describes stalls, with the names of nodes and disks.
pub struct Names<'a> {
    /// The current configuration.
    pub config: &'a Config,
    /// The node that has the stalls.
    pub me: NodeId,
    /// The nodes that hold tokens, as far as their masters have answered.
    pub holders: &'a [(ObjectId, NodeId)],
    /// The nodes that are behind.
    pub laggards: &'a Laggards,
}

const CHECK_PATH: &str =
    "check the network between these nodes, and the disk ('pulsar top' and the kernel log there)";
const CHECK_SOURCE: &str = "solve no_current_copy first, if it is listed; otherwise check the \
                            network between these nodes, and the disk ('pulsar top' and the \
                            kernel log there)";
const CHECK_SYSTEM_DISK: &str = "solve cannot_save or no_room first, if it is listed; otherwise \
                                 check the system disk there ('df', 'dmesg')";
const AWAIT_SPACE: &str = "wait until copies have vacated the space, or remove files";
const FOLLOW_CHAIN: &str =
    "save the report of 'pulsar doctor', and restart pulsard on the nodes named here";

/// Advice that holds only if no other problem explains the stall.
fn last_resort(advice: &str) -> String {
    format!("fix the other problems first; if there are none, {advice}")
}

impl Names<'_> {
    /// Describes the stalls, causes first. Calls that wait for the same thing share a problem.
    pub fn problems(&self, stalls: &[Stall]) -> Vec<Problem> {
        let mut groups: Vec<(String, Stall, usize)> = Vec::new();
        for stall in stalls {
            let awaited = self.awaited(stall);
            let is_call = |stall: &Stall| matches!(stall.waiter, Waiter::Call(..));
            match groups
                .iter()
                .position(|(known, first, _)| *known == awaited && is_call(first) == is_call(stall))
            {
                Some(at) => groups[at].2 += usize::from(is_call(stall)),
                None if groups.len() < STALLS_MAX => groups.push((awaited, *stall, 0)),
                None => {}
            }
        }

        groups
            .into_iter()
            .map(|(awaited, stall, more)| self.problem(&stall, &awaited, more))
            .collect()
    }

    /// Whether the work needs all nodes to know the newest configuration, and some do not. No node
    /// allocates in a new mirror before that, although its disks are well.
    fn waits_for_outdated(&self, stall: &Stall) -> bool {
        let needs_all_nodes = matches!(
            stall.on,
            Awaited::Others(Layer::Cluster)
                | Awaited::Cause(Cause::Mirror(_) | Cause::Space | Cause::Pool | Cause::Promise)
        );
        needs_all_nodes && !self.laggards.outdated.is_empty()
    }

    fn nodes<'n>(&self, nodes: impl IntoIterator<Item = &'n NodeId>) -> String {
        let name = |node: &NodeId| format!("node {}", node_name(self.config, *node));
        list(nodes.into_iter().map(name))
    }

    fn layer_of_others(&self, layer: Layer) -> String {
        let finished = self.laggards.finished.iter();
        let late = finished.filter(|(node, finished)| **node != self.me && **finished < layer);
        let mut nodes = self.nodes(late.map(|(node, _)| node));
        if nodes.is_empty() {
            nodes = "other nodes".into();
        }
        format!("the layer '{}' of {nodes}", layer_name(layer))
    }

    fn advice_for_call(&self, on: Awaited) -> String {
        let is_moving = !self.config.placement.moves.is_empty();
        match on {
            Awaited::Cause(Cause::Pool) => last_resort(AWAIT_SPACE),
            // A move can slow the links so much that the searches between the waits take most of
            // the time.
            Awaited::Cause(
                Cause::Space | Cause::Mirror(_) | Cause::Token(ObjectId::Region(..)),
            ) if is_moving => last_resort(AWAIT_SPACE),
            Awaited::Cause(Cause::Mirror(_)) => CHECK_PATH.into(),
            _ => last_resort(FOLLOW_CHAIN),
        }
    }

    fn advice(&self, stall: &Stall) -> String {
        match stall.waiter {
            _ if self.waits_for_outdated(stall) => CHECK_SYSTEM_DISK.into(),
            Waiter::Question(_) => "run 'pulsar status' there, and check the network".into(),
            Waiter::DiskWrites(_) => CHECK_PATH.into(),
            Waiter::Call(..) => self.advice_for_call(stall.on),
            Waiter::Resync => CHECK_SOURCE.into(),
            Waiter::Threads | Waiter::Recovery | Waiter::MirrorWrites(_) | Waiter::Zeroing => {
                last_resort(FOLLOW_CHAIN)
            }
        }
    }

    fn waiter(&self, waiter: Waiter) -> String {
        match waiter {
            Waiter::Threads => "a request of the kernel".into(),
            Waiter::Question(_) => "the status".into(),
            Waiter::Recovery => format!("the recovery of epoch {}", self.config.epoch.0),
            Waiter::DiskWrites(_) | Waiter::MirrorWrites(_) => "a write".into(),
            Waiter::Call(_, "revoke") => "the hand-over of cached data to another node".into(),
            Waiter::Call(_, name) => format!("the call '{name}'"),
            Waiter::Resync => "the resync".into(),
            Waiter::Zeroing => "the zeroing of vacated space".into(),
        }
    }

    fn problem(&self, stall: &Stall, awaited: &str, more: usize) -> Problem {
        let severity = match stall.waiter {
            Waiter::Question(_) | Waiter::Resync | Waiter::Zeroing => Severity::Warning,
            _ => Severity::Bad,
        };
        let node = node_name(self.config, self.me);
        let seconds = stall.idle.as_secs();
        let more = if more > 0 {
            format!(" (and {more} more)")
        } else {
            String::new()
        };
        let what = format!(
            "on node {node}, {}{more} has made no progress for {seconds} s: it waits for \
             {awaited}",
            self.waiter(stall.waiter)
        );

        Problem::new(ProblemCode::Stalled, what, self.advice(stall))
            .with_severity(severity)
            .of_node(&node)
            .naming_disks(self.awaited_disks(stall))
    }

    /// The disks that the work waits for.
    fn awaited_disks(&self, stall: &Stall) -> Vec<DiskId> {
        match (stall.waiter, stall.on) {
            _ if self.waits_for_outdated(stall) => Vec::new(),
            (Waiter::Question(_), _) => Vec::new(),
            (Waiter::DiskWrites(disk), _) => vec![disk],
            (Waiter::MirrorWrites(mirror), _)
            | (
                _,
                Awaited::Copies(mirror)
                | Awaited::Cause(Cause::Read(mirror) | Cause::Mirror(mirror)),
            ) => {
                let info = self.config.mirrors.get(&mirror);
                let copies = info.into_iter().flat_map(|info| &info.members);
                let current = copies.filter(|copy| copy.state == MemberState::InSync);
                current.map(|copy| copy.disk).collect()
            }
            _ => Vec::new(),
        }
    }

    fn awaited(&self, stall: &Stall) -> String {
        if self.waits_for_outdated(stall) {
            let nodes = self.nodes(&self.laggards.outdated);
            return format!("{nodes} to save the cluster's newest configuration");
        }

        match (stall.waiter, stall.on) {
            (Waiter::Question(node), _) => {
                format!("an answer of node {}", node_name(self.config, node))
            }
            (Waiter::DiskWrites(_) | Waiter::MirrorWrites(_), _)
            | (_, Awaited::Copies(_) | Awaited::Cause(Cause::Read(_) | Cause::Mirror(_))) => {
                let disks = self.awaited_disks(stall);
                list(disks.into_iter().map(|disk| self.disk(disk)))
            }
            (Waiter::Zeroing, _) => "a disk of this node".into(),
            (_, Awaited::Layer(layer)) => format!("the layer '{}' of this node", layer_name(layer)),
            (_, Awaited::Others(layer)) => self.layer_of_others(layer),
            (_, Awaited::Cause(Cause::Cluster)) => {
                "the majority, or the recovery of the epoch".into()
            }
            (_, Awaited::Cause(Cause::Token(object))) => self.token(object),
            (_, Awaited::Cause(Cause::Writes)) => "the writes of this node".into(),
            (_, Awaited::Cause(Cause::Space)) => "the allocation of free blocks".into(),
            (_, Awaited::Cause(Cause::Pool)) => "the space that copies are vacating".into(),
            (_, Awaited::Cause(Cause::Promise)) => "the end of a trim".into(),
            (_, Awaited::Cause(Cause::Notice)) => "the other nodes' answers".into(),
            (_, Awaited::Cause(Cause::Unnamed | Cause::Lock) | Awaited::Itself) => {
                "other work of this node's daemon".into()
            }
        }
    }

    fn disk(&self, disk: DiskId) -> String {
        let node = self
            .config
            .node_of(disk)
            .map_or_else(|| "?".into(), |node| node_name(self.config, node));
        format!("disk {disk} on node {node}")
    }

    fn token(&self, object: ObjectId) -> String {
        let what = match object {
            ObjectId::Inode(number) => format!("inode {}", self.config.inode_number(number)),
            ObjectId::Region(mirror, region) => {
                format!("region {region} of mirror {}", MirrorId(mirror))
            }
            ObjectId::Rename(_) => "the right to move directories".into(),
            ObjectId::Task(..) => "the right to run a task".into(),
        };

        let holders = self
            .holders
            .iter()
            .filter(|(held, _)| *held == object)
            .map(|(_, node)| node_name(self.config, *node));
        match (holders.clone().count(), list(holders)) {
            (0, _) => format!("the token of {what}"),
            (1, name) => format!("the token of {what}, which node {name} holds"),
            (_, names) => format!("the token of {what}, which the nodes {names} hold"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::three;

    const FILE: ObjectId = ObjectId::Inode(77);

    fn at(second: u64) -> Instant {
        Instant(0) + Duration::from_secs(second)
    }

    fn call(number: u64, cause: Cause, steps: u64) -> (Waiter, Wait) {
        (
            Waiter::Call(number, "fsync"),
            Wait {
                on: Awaited::Cause(cause),
                steps,
            },
        )
    }

    /// Takes a sample each second for five minutes. Returns the second of the first stall.
    fn first_stall(sample: impl Fn(u64) -> (Vec<(Waiter, Wait)>, Option<u64>)) -> Option<u64> {
        first_stall_of(|second| {
            let (waits, oldest_done) = sample(second);
            Sample {
                waits: waits.into_iter().collect(),
                oldest_done: oldest_done.map(at),
                ..Sample::default()
            }
        })
    }

    fn first_stall_of(sample: impl Fn(u64) -> Sample) -> Option<u64> {
        let mut watch = Watch::default();
        (0..300).find(|second| {
            watch.observe(at(*second), sample(*second));
            !watch.stalls(at(*second), None).is_empty()
        })
    }

    #[test]
    fn every_wait_but_a_lock_stalls() {
        for cause in [
            Cause::Unnamed,
            Cause::Cluster,
            Cause::Token(FILE),
            Cause::Read(MirrorId(1)),
            Cause::Writes,
            Cause::Space,
            Cause::Mirror(MirrorId(1)),
            Cause::Promise,
            Cause::Pool,
        ] {
            assert_eq!(
                first_stall(|_| (vec![call(1, cause, 0)], None)),
                Some(10),
                "{cause:?}"
            );
        }
        assert_eq!(first_stall(|_| (vec![call(1, Cause::Lock, 0)], None)), None);
    }

    #[test]
    fn slow_progress_is_no_stall() {
        assert_eq!(
            first_stall(|second| (vec![call(1, Cause::Unnamed, second / 9)], None)),
            None
        );
        let behind_a_flush = vec![call(1, Cause::Writes, 0), call(2, Cause::Token(FILE), 0)];
        assert_eq!(
            first_stall(|second| (behind_a_flush.clone(), (second % 8 == 0).then_some(0))),
            None
        );
    }

    /// The holder of a token writes to a slow disk, and the other node hears of it 2 s later.
    #[test]
    fn late_news_cause_no_stall() {
        let first_stall_of_asker = |first_write_ends: u64| {
            let mut holder = Watch::default();
            let mut asker = Watch::default();
            let mut news = vec![None; 2];
            (0..60).find(|&second| {
                let flushing = Sample {
                    waits: [call(1, Cause::Writes, 0)].into(),
                    oldest_done: (second > 0 && second % first_write_ends == 0).then_some(at(0)),
                    ..Sample::default()
                };
                holder.observe(at(second), flushing);
                news.push(holder.slow_for(at(second)));

                let asking = Sample {
                    waits: [call(1, Cause::Token(FILE), 0)].into(),
                    ..Sample::default()
                };
                asker.observe(at(second), asking);
                !asker.stalls(at(second), news.remove(0)).is_empty()
            })
        };

        assert_eq!(first_stall_of_asker(9), None);
        assert_eq!(first_stall_of_asker(100), Some(12));
    }

    #[test]
    fn a_busy_node_hides_no_hang() {
        for cause in [Cause::Writes, Cause::Token(FILE)] {
            let writes = |steps| {
                (
                    Waiter::DiskWrites(DiskId(1)),
                    Wait {
                        on: Awaited::Itself,
                        steps,
                    },
                )
            };
            let busy = |second| {
                (
                    vec![
                        call(0, cause, 0),
                        call(1 + second, Cause::Writes, 0),
                        writes(second),
                    ],
                    Some(second),
                )
            };
            assert_eq!(first_stall(busy), Some(10), "{cause:?}");
        }
    }

    #[test]
    fn endless_congestion_hides_no_hang() {
        let congested = |second| {
            (
                vec![
                    call(0, Cause::Token(FILE), 0),
                    call(1 + second / 5, Cause::Writes, 0),
                ],
                Some(0),
            )
        };
        assert!(
            first_stall(congested).is_some_and(|second| (60..80).contains(&second)),
            "{:?}",
            first_stall(congested)
        );
    }

    /// The first disk has this motion, and the waiter takes no step.
    fn first_stall_beside(waiter: (Waiter, Wait), motion: impl Fn(u64) -> Motion) -> Option<u64> {
        first_stall_of(|second| Sample {
            waits: [waiter].into(),
            disks: [(DiskId(1), motion(second))].into(),
            ..Sample::default()
        })
    }

    #[test]
    fn a_creeping_disk_excuses_one_minute() {
        let writes = |disk| {
            (
                Waiter::DiskWrites(DiskId(disk)),
                Wait {
                    on: Awaited::Itself,
                    steps: 0,
                },
            )
        };
        for waiter in [writes(1), call(1, Cause::Writes, 0)] {
            assert_eq!(
                first_stall_beside(waiter, |second| Motion {
                    replies: 0,
                    strides: second
                }),
                Some(69)
            );
            assert_eq!(
                first_stall_beside(waiter, |second| Motion {
                    replies: 0,
                    strides: second.min(20)
                }),
                Some(30)
            );
            assert_eq!(
                first_stall_beside(waiter, |second| Motion {
                    replies: second,
                    strides: second
                }),
                Some(10)
            );
        }

        assert_eq!(
            first_stall_beside(writes(2), |second| Motion {
                replies: 0,
                strides: second
            }),
            Some(10)
        );
    }

    /// The seconds of one minute in which the only call has stalled.
    fn stalled_beside_zeroing(
        cause: impl Fn(u64) -> Cause,
        cleared: impl Fn(u64) -> u64,
    ) -> Vec<u64> {
        let mut watch = Watch::default();
        let has_stalled = |&second: &u64| {
            let waits = [call(1, cause(second), 0)].into();
            watch.observe(
                at(second),
                Sample {
                    waits,
                    cleared: cleared(second),
                    ..Sample::default()
                },
            );
            !watch.stalls(at(second), None).is_empty()
        };
        (0..60).filter(has_stalled).collect()
    }

    #[test]
    fn zeroing_excuses_only_waits_for_the_pool() {
        for (cause, stalled) in [
            (Cause::Pool, 0..0),
            (Cause::Space, 10..60),
            (Cause::Token(FILE), 10..60),
        ] {
            assert_eq!(
                stalled_beside_zeroing(|_| cause, |second| second),
                Vec::from_iter(stalled),
                "{cause:?}"
            );
        }
    }

    #[test]
    fn waits_for_the_pool_follow_the_zeroing() {
        let stalled = stalled_beside_zeroing(|_| Cause::Pool, |second| second.clamp(20, 40) - 20);
        assert_eq!(stalled, Vec::from_iter((10..=20).chain(50..60)));
    }

    #[test]
    fn zeroing_counts_also_during_a_search() {
        let searching = |second| {
            if second % 4 == 0 {
                Cause::Space
            } else {
                Cause::Pool
            }
        };
        assert_eq!(
            stalled_beside_zeroing(searching, |second| second / 4),
            [0; 0]
        );
    }

    #[test]
    fn old_zeroing_ends_no_stall() {
        let cause = |second| {
            if second < 30 {
                Cause::Space
            } else {
                Cause::Pool
            }
        };
        assert_eq!(
            stalled_beside_zeroing(cause, |second| second.min(15)),
            Vec::from_iter(10..60)
        );
    }

    #[test]
    fn the_pool_needs_patience_and_no_restart() {
        let names = Names {
            config: &three(),
            me: NodeId(1),
            holders: &[],
            laggards: &Laggards::default(),
        };
        let advice =
            [Cause::Pool, Cause::Space].map(|cause| names.advice_for_call(Awaited::Cause(cause)));
        assert_eq!(advice, [AWAIT_SPACE, FOLLOW_CHAIN].map(last_resort));
    }

    #[test]
    fn stalls_name_the_node_that_lags() {
        let names = Names {
            config: &three(),
            me: NodeId(1),
            holders: &[],
            laggards: &Laggards {
                outdated: [NodeId(3)].into(),
                finished: [(NodeId(2), Layer::Cluster), (NodeId(3), Layer::Mirror)].into(),
            },
        };
        let awaited = |waiter, on| {
            let idle = STALL;
            names.awaited(&Stall { waiter, on, idle })
        };

        let growth = Awaited::Cause(Cause::Mirror(MirrorId(1)));
        assert_eq!(
            awaited(Waiter::Call(1, "write"), growth),
            "node n3 to save the cluster's newest configuration"
        );
        assert_eq!(
            awaited(Waiter::Recovery, Awaited::Others(Layer::Mirror)),
            "the layer 'mirror' of node n2"
        );
    }

    #[test]
    fn a_slow_recovery_counts_against_no_call() {
        let recovery = |steps| {
            (
                Waiter::Recovery,
                Wait {
                    on: Awaited::Layer(Layer::Mirror),
                    steps,
                },
            )
        };
        let waits = |second| {
            [call(1, Cause::Writes, 0)]
                .into_iter()
                .chain((second <= 8).then(|| recovery(second)))
                .collect()
        };
        assert_eq!(first_stall(|second| (waits(second), None)), Some(18));
    }

    #[test]
    fn slow_work_elsewhere_excuses_no_disk() {
        let mut watch = Watch::default();
        let writes = (
            Waiter::DiskWrites(DiskId(2)),
            Wait {
                on: Awaited::Itself,
                steps: 0,
            },
        );
        watch.observe(
            at(0),
            Sample {
                waits: [writes, call(1, Cause::Token(FILE), 0)].into(),
                ..Sample::default()
            },
        );

        let stalls = watch.stalls(at(20), Some(Duration::from_secs(20)));
        assert_eq!(
            stalls.iter().map(|stall| stall.waiter).collect::<Vec<_>>(),
            [writes.0]
        );
    }

    #[test]
    fn blocked_allocations_name_the_hung_disk() {
        let lines = |others: &[(Waiter, Wait)]| {
            let mut watch = Watch::default();
            let waits = others
                .iter()
                .copied()
                .chain([call(1, Cause::Mirror(MirrorId(1)), 0)])
                .collect();
            watch.observe(
                at(0),
                Sample {
                    waits,
                    ..Sample::default()
                },
            );

            let stalls = watch.stalls(at(12), Some(Duration::from_secs(12)));
            Names {
                config: &three(),
                me: NodeId(1),
                holders: &[],
                laggards: &Laggards::default(),
            }
            .problems(&stalls)
        };

        assert_eq!(lines(&[]), [], "slow work can delay the answer of a mirror");
        let problems = lines(&[(
            Waiter::DiskWrites(DiskId(2)),
            Wait {
                on: Awaited::Itself,
                steps: 0,
            },
        )]);
        let [_, own] = &problems[..] else {
            panic!("{problems:?}")
        };

        assert!(
            own.what.contains("the call 'fsync'") && own.what.contains("disk d2 on node n2"),
            "{own:?}"
        );
        assert_eq!(own.action, CHECK_PATH);
    }

    #[test]
    fn problems_name_what_waits_for_whom() {
        let mut watch = Watch::default();
        let writes = (
            Waiter::DiskWrites(DiskId(2)),
            Wait {
                on: Awaited::Itself,
                steps: 0,
            },
        );
        let waits = [
            call(1, Cause::Token(FILE), 0),
            call(2, Cause::Token(FILE), 0),
            writes,
        ];
        watch.observe(
            at(0),
            Sample {
                waits: waits.into(),
                ..Sample::default()
            },
        );

        let names = Names {
            config: &three(),
            me: NodeId(1),
            holders: &[(FILE, NodeId(3))],
            laggards: &Laggards::default(),
        };
        assert_eq!(
            names
                .problems(&watch.stalls(at(12), None))
                .into_iter()
                .map(|problem| problem.what)
                .collect::<Vec<_>>(),
            [
                "on node n1, a write has made no progress for 12 s: it waits for disk d2 on node \
                 n2",
                "on node n1, the call 'fsync' (and 1 more) has made no progress for 12 s: it \
                 waits for the token of inode 77, which node n3 holds"
            ]
        );
    }

    #[test]
    fn waits_hold_up_only_their_file_system() {
        let mut config = three();
        config.mirrors = [1, 2]
            .map(|id| {
                let members = vec![cluster::config::Member {
                    disk: DiskId(id),
                    map: cluster::config::CopyMap::contiguous(0),
                    state: MemberState::InSync,
                }];
                (
                    MirrorId(id),
                    cluster::config::MirrorInfo {
                        fs: FsId(id),
                        blocks: 1,
                        members,
                    },
                )
            })
            .into_iter()
            .collect();

        let held_up = |wait| {
            let mut watch = Watch::default();
            watch.observe(
                at(0),
                Sample {
                    waits: [wait].into(),
                    places: [(1, FsId(2))].into(),
                    ..Sample::default()
                },
            );

            [1, 2].map(|fs| {
                watch
                    .held_up(at(5), &config, FsId(fs))
                    .map(|time| time.as_secs())
            })
        };

        let itself = Wait {
            on: Awaited::Itself,
            steps: 0,
        };
        let writes = [
            Waiter::DiskWrites(DiskId(2)),
            Waiter::MirrorWrites(MirrorId(2)),
        ]
        .map(|waiter| (waiter, itself));
        assert_eq!(
            [writes[0], writes[1], call(1, Cause::Writes, 0)].map(held_up),
            [[None, Some(5)]; 3]
        );
        assert_eq!(
            [call(2, Cause::Cluster, 0), call(1, Cause::Unnamed, 0)].map(held_up),
            [[Some(5); 2], [None; 2]]
        );
    }
}
