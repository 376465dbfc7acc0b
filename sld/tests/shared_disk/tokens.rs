//! Masters, holders, links and allocators of several nodes. Messages overtake each other between
//! different pairs of nodes, and sessions break. Nodes die, are cut off and come back, and some
//! nodes skip epochs.
//!
//! The test checks this at every step:
//! - If one node holds an object exclusively, no other node holds it.
//! - An operation reads under its token what the last operation on any node wrote.
//! - A node wakes a sleeping block only if the disks still have its contents.
//! - A node that holds an object exclusively knows whether another node has it open. This includes
//!   nodes that were cut off and are back.
//!
//! At the end, every operation that waited was served.

use cluster::testing::{Rng, test_config};
use cluster::{
    BlockNo, Config, Epoch, Incarnation, Instant, Layer, MirrorId, NodeId, VecMap, View,
};
use sld::blocks::allocator::{Allocator, Outcome, Question, RegionId};
use sld::tokens::holder::{Event, SliceTimes, WaiterId};
use sld::tokens::message::Envelope;
use sld::tokens::{TokenEffects, Tokens};
use sld::{Extent, Mode, ObjectId, Use};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

const REGIONS: u32 = 4;
/// Number of blocks used in each region.
const BLOCKS: u32 = 5;

fn block(region: u32, i: u32) -> BlockNo {
    BlockNo::new(MirrorId(1), region * mirror::REGION_BLOCKS + i)
}

fn inode(b: BlockNo) -> ObjectId {
    ObjectId::Inode(b.pack())
}

#[derive(Clone, Debug)]
enum Kind {
    /// Reads, and writes if exclusive.
    Use,
    /// Frees the inode, if there is one.
    Free,
}

#[derive(Clone, Debug)]
struct Op {
    kind: Kind,
    wants: Vec<(ObjectId, Mode)>,
    held: usize,
    generation: u64,
    waiter: Option<WaiterId>,
}

struct Node {
    tokens: Tokens,
    allocator: Allocator,
    ops: Vec<Op>,
    /// Contents that were written here and are not on the disks. `None` stands for a freed block.
    dirty: BTreeMap<BlockNo, Option<u64>>,
    /// The number of the last grant and the contents of each inode whose token has left.
    asleep: BTreeMap<ObjectId, (u64, u64)>,
    /// Revokes whose flush is in progress: (object, generation).
    revokes: Vec<(ObjectId, u64)>,
    /// Time slices whose timers have not fired yet.
    time_slices: Vec<(ObjectId, Instant)>,
    loads: Vec<(RegionId, u64, Option<Vec<u64>>)>,
    /// Whether the node was declared dead. Then nothing that it holds counts, and nothing that it
    /// writes becomes durable.
    fenced: bool,
    view: Option<View>,
}

struct World {
    rng: Rng,
    now: u64,
    config: Config,
    recovered: Layer,
    nodes: VecMap<NodeId, Node>,
    adopted: VecMap<NodeId, Epoch>,
    finished: VecMap<NodeId, Epoch>,
    wires: VecMap<(NodeId, NodeId), VecDeque<Envelope>>,
    disk: BTreeMap<BlockNo, u64>,
    truth: BTreeMap<BlockNo, u64>,
    values: u64,
    served: u64,
    created: u64,
    freed: u64,
    woken: u64,
    epochs: u64,
    /// Objects that nodes have open, with the generation of the node's tokens when it opened them.
    opens: BTreeMap<(NodeId, ObjectId), u64>,
    /// Open objects that were freed, or never became durable, while their node was away. Other
    /// nodes need not respect them.
    gone: BTreeSet<(NodeId, ObjectId)>,
    /// Number of times that a node used an inode exclusively which another node had open since
    /// before it was cut off.
    kept: u64,
    steal: bool,
}

impl World {
    fn new(seed: u64, count: u32) -> World {
        let mut config = test_config(count, 1, REGIONS * mirror::REGION_BLOCKS);
        config.epoch = Epoch(1);

        let mut w = World {
            rng: Rng::new(seed),
            now: 1,
            config,
            recovered: Layer::None,
            nodes: VecMap::new(),
            adopted: VecMap::new(),
            finished: VecMap::new(),
            wires: VecMap::new(),
            disk: BTreeMap::new(),
            truth: BTreeMap::new(),
            values: 0,
            served: 0,
            created: 0,
            freed: 0,
            woken: 0,
            epochs: 1,
            opens: BTreeMap::new(),
            gone: BTreeSet::new(),
            kept: 0,
            steal: seed.is_multiple_of(2),
        };
        for n in 1..=count {
            w.nodes.insert(NodeId(n), World::node(NodeId(n)));
        }

        w
    }

    fn node(id: NodeId) -> Node {
        let mut tokens = Tokens::new(id, 3);
        // Each step of this world takes 20 ms.
        tokens
            .holder
            .enable_time_slices(SliceTimes::default().slowed(1000));
        Node {
            tokens,
            time_slices: Vec::new(),
            allocator: Allocator::default(),
            ops: Vec::new(),
            dirty: BTreeMap::new(),
            asleep: BTreeMap::new(),
            revokes: Vec::new(),
            loads: Vec::new(),
            fenced: false,
            view: None,
        }
    }

    fn now(&self) -> Instant {
        Instant(self.now * 20_000_000)
    }

    fn trace(&self, what: impl FnOnce() -> String) {
        if std::env::var_os("TRACE").is_some() {
            println!("{} {}", self.now, what());
        }
    }

    fn step(&mut self, id: NodeId, f: impl FnOnce(&mut Tokens, Instant, &mut TokenEffects)) {
        let now = self.now();
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };

        let mut step = TokenEffects::default();
        f(&mut node.tokens, now, &mut step);
        if step.reset {
            node.allocator.reset();
            node.dirty.clear();
            node.asleep.clear();
            node.revokes.clear();
            node.loads.clear();
            // Operations that were admitted to something end on their own. Those that wait must ask
            // again (here they give up).
            for op in &mut node.ops {
                op.waiter = None;
            }
        }

        let mut outcome = Outcome::default();
        while !step.events.is_empty() {
            for event in std::mem::take(&mut step.events) {
                if std::env::var_os("TRACE").is_some() {
                    println!("{} {id} {event:?}", self.now);
                }
                match event {
                    Event::Admitted(waiter) => {
                        let op = node
                            .ops
                            .iter_mut()
                            .find(|o| o.waiter == Some(waiter))
                            .expect("the waiter of an operation");
                        op.waiter = None;
                        op.held += 1;
                        self.served += 1;
                    }
                    Event::Revoke {
                        object, generation, ..
                    } => {
                        if let ObjectId::Region(m, r) = object {
                            node.allocator.close((MirrorId(m), r));
                        }
                        node.revokes.push((object, generation));
                    }
                    Event::Unknown { object, seq, keep } => {
                        let ObjectId::Inode(p) = object else {
                            unreachable!()
                        };
                        if node
                            .allocator
                            .asked(BlockNo::unpack(p), Question::Revoke { seq, keep })
                        {
                            node.tokens
                                .with(now, &mut step, |h, out| h.answer(object, seq, keep, out));
                        }
                    }
                    Event::Forgotten { object } => {
                        if let ObjectId::Inode(p) = object {
                            node.allocator.forgotten(BlockNo::unpack(p));
                        }
                    }
                    Event::Carried { .. } => unreachable!("this world has no blocks"),
                    Event::PinInTheWay { .. } => unreachable!("this world has no pins"),
                    Event::TimeSlice { object, until } => node.time_slices.push((object, until)),
                    Event::Asking { object } => {
                        let ObjectId::Inode(p) = object else {
                            unreachable!()
                        };
                        if node.allocator.asked(BlockNo::unpack(p), Question::Local) {
                            node.tokens
                                .with(now, &mut step, |h, out| h.consent(object, out));
                        }
                    }
                    Event::Known { object } => {
                        if let ObjectId::Inode(p) = object {
                            node.allocator.known(BlockNo::unpack(p));
                        }
                    }
                    Event::Leased {
                        region: ObjectId::Region(m, r),
                        busy,
                    } => {
                        let load = node.allocator.leased((MirrorId(m), r), Use::Meta, &busy);
                        node.loads.push(((MirrorId(m), r), load, None));
                    }
                    Event::Granted { object, missed } => {
                        let is_unchanged = |(grant, _): &(u64, u64)| {
                            missed
                                .as_ref()
                                .is_some_and(|m| m.since == *grant && m.changes.extents.is_empty())
                        };
                        if let Some((_, value)) = node.asleep.remove(&object).filter(is_unchanged)
                            && let ObjectId::Inode(p) = object
                        {
                            assert!(
                                node.fenced || self.disk.get(&BlockNo::unpack(p)) == Some(&value),
                                "{id} wakes {object:?}"
                            );
                            self.woken += 1;
                        }
                    }
                    Event::Disclaimed { object } => _ = node.asleep.remove(&object),
                    Event::Leased { .. } | Event::Denied { .. } => {}
                }
            }
        }

        for (to, e) in step.envelopes {
            // Encode and decode the envelope, as if it went over the wire.
            let e = postcard::from_bytes(&postcard::to_vec(&e).unwrap()).unwrap();
            self.wires.entry((id, to)).or_default().push_back(e);
        }

        if let Some(epoch) = step.finished {
            self.finished.insert(id, epoch);
        }

        let _ = std::mem::take(&mut outcome);
        self.next_wants(id);
    }

    /// Lets operations that were admitted to one object ask for the next.
    fn next_wants(&mut self, id: NodeId) {
        loop {
            let Some(node) = self.nodes.get_mut(&id) else {
                return;
            };

            let generation = node.tokens.holder.generation();
            let next = node.ops.iter().position(|o| {
                o.waiter.is_none() && o.held < o.wants.len() && o.generation == generation
            });
            let Some(i) = next else { return };
            let (object, mode) = node.ops[i].wants[node.ops[i].held];
            let now = Instant(self.now * 20_000_000);
            let mut step = TokenEffects::default();
            let waiter = node
                .tokens
                .with(now, &mut step, |h, out| h.wait(object, mode, out));
            node.ops[i].waiter = Some(waiter);
            self.step(id, |_, _, s| *s = step);
        }
    }

    fn outcome(&mut self, id: NodeId, o: Outcome) {
        if o == Outcome::default() {
            return;
        }
        self.step(id, |t, now, step| {
            t.with(now, step, |h, out| {
                for b in o.unreserve {
                    h.unreserve(b, out);
                }
                for (b, question) in o.answers {
                    match question {
                        Question::Revoke { seq, keep } => h.answer(inode(b), seq, keep, out),
                        Question::Local => h.consent(inode(b), out),
                    }
                }
            });
        });
    }

    /// Makes a node's write to a block durable.
    fn durable(&mut self, id: NodeId, b: BlockNo) {
        let mut o = Outcome::default();
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let Some(value) = node.dirty.remove(&b) else {
            return;
        };
        if let Some(v) = value {
            self.disk.insert(b, v);
            node.allocator.durable(b, &mut o);
            self.outcome(id, o);
        }
    }

    /// Frees a block durably, in the order of the shell: the token of a freed inode goes before its
    /// block can be allocated again.
    fn durable_free(&mut self, id: NodeId, b: BlockNo) {
        let now = self.now();
        let mut o = Outcome::default();
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        if node.dirty.get(&b) != Some(&None) {
            return;
        }

        node.dirty.remove(&b);
        self.disk.remove(&b);
        let mut step = TokenEffects::default();
        let token = node
            .tokens
            .with(now, &mut step, |h, out| h.forget(inode(b), out));
        node.allocator.durable(b, &mut o);
        node.allocator.freed(b, token, &mut o);
        self.step(id, |_, _, s| *s = step);
        self.outcome(id, o);
    }

    fn flush_block(&mut self, id: NodeId, b: BlockNo) {
        match self.nodes.get(&id).and_then(|n| n.dirty.get(&b)) {
            Some(Some(_)) => self.durable(id, b),
            Some(None) => self.durable_free(id, b),
            None => {}
        }
    }

    fn up(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    fn start_op(&mut self) {
        let ids = self.up();
        let id = *self.rng.pick(&ids).unwrap();
        if self.nodes[&id].fenced || self.nodes[&id].ops.len() > 6 {
            return;
        }

        match self.rng.below(10) {
            0..=3 => return self.create(id),
            4 | 5 => {
                // Ask for a region, or give it up.
                let region = ObjectId::Region(1, self.rng.below(u64::from(REGIONS)) as u32);
                let steal = self.steal && self.rng.percent(50);
                let give_up = self.rng.percent(10);
                return self.step(id, |t, now, step| {
                    t.with(now, step, |h, out| {
                        if give_up {
                            h.give_up(region, out)
                        } else {
                            h.lease(region, steal, out)
                        }
                    });
                });
            }
            _ => {}
        }

        let mut wants = BTreeMap::new();
        for _ in 0..self.rng.range(1..4) {
            // Any block may be picked, even one that is not an inode, or no longer is.
            let b = block(
                self.rng.below(u64::from(REGIONS)) as u32,
                self.rng.below(u64::from(BLOCKS)) as u32,
            );
            let object = if self.rng.percent(5) {
                ObjectId::Rename(1)
            } else {
                inode(b)
            };
            wants.insert(
                object,
                if self.rng.percent(50) {
                    Mode::Shared
                } else {
                    Mode::Exclusive
                },
            );
        }

        let kind = if self.rng.percent(15) {
            Kind::Free
        } else {
            Kind::Use
        };
        let generation = self.nodes[&id].tokens.holder.generation();
        let op = Op {
            kind,
            wants: wants.into_iter().collect(),
            held: 0,
            generation,
            waiter: None,
        };
        self.trace(|| format!("{id} begins {op:?}"));
        self.nodes.get_mut(&id).unwrap().ops.push(op);
        self.next_wants(id);
    }

    /// Creates an inode: allocates, adopts and writes a block. Other nodes may act in between.
    fn create(&mut self, id: NodeId) {
        let node = self.nodes.get_mut(&id).unwrap();
        if let Some(e) = node.allocator.alloc(Use::Meta, None, 1) {
            let b = e.start;
            self.trace(|| format!("{id} allocates {b} {:?}", inode(b)));
            assert!(
                !self.truth.contains_key(&b),
                "{b} is in use, but was allocated on {id}"
            );

            for _ in 0..self.rng.below(12) {
                self.deliver();
            }

            let node = self.nodes.get_mut(&id).unwrap();
            if node.fenced || !node.allocator.is_pending(b) {
                return;
            }

            let mut o = Outcome::default();
            if self.rng.percent(20) {
                node.allocator.unalloc(e, &mut o);
                return self.outcome(id, o);
            }

            node.allocator.adopted(b, &mut o);
            let generation = node.tokens.holder.generation();
            let op = Op {
                kind: Kind::Use,
                wants: vec![(inode(b), Mode::Exclusive)],
                held: 1,
                generation,
                waiter: None,
            };
            node.ops.push(op);
            self.step(id, |t, now, step| {
                t.with(now, step, |h, out| h.adopt(inode(b), out))
            });
            self.outcome(id, o);
            self.write(id, b);
            self.created += 1;
        }
    }

    fn write(&mut self, id: NodeId, b: BlockNo) {
        self.values += 1;
        let mut o = Outcome::default();
        let node = self.nodes.get_mut(&id).unwrap();
        node.tokens.holder.writes(inode(b), true);
        node.tokens
            .holder
            .writes_blocks(inode(b), Extent { start: b, len: 1 }, false);
        node.dirty.insert(b, Some(self.values));
        node.allocator.wrote(b, &mut o);
        self.truth.insert(b, self.values);
        self.outcome(id, o);
    }

    /// Lets an operation that has all its tokens do its work, and ends it.
    fn finish_op(&mut self) {
        let ids = self.up();
        let id = *self.rng.pick(&ids).unwrap();
        let node = self.nodes.get_mut(&id).unwrap();
        let generation = node.tokens.holder.generation();
        let ready: Vec<usize> = (0..node.ops.len())
            .filter(|i| {
                node.ops[*i].held == node.ops[*i].wants.len()
                    || node.ops[*i].generation != generation
            })
            .collect();
        let Some(i) = self.rng.pick(&ready).copied() else {
            return;
        };

        let op = node.ops.remove(i);
        let valid = op.generation == generation && !node.fenced;
        if valid {
            for (object, mode) in &op.wants {
                let ObjectId::Inode(p) = object else { continue };
                let b = BlockNo::unpack(*p);
                let node = &self.nodes[&id];
                let seen = node
                    .dirty
                    .get(&b)
                    .copied()
                    .unwrap_or_else(|| self.disk.get(&b).copied());

                assert_eq!(
                    seen,
                    self.truth.get(&b).copied(),
                    "{id} reads {b} under its token ({mode:?})"
                );

                if let (Some(_), Mode::Exclusive) = (seen, mode) {
                    let told = node.tokens.holder.open_elsewhere(*object);
                    let elsewhere: Vec<_> = self
                        .opens
                        .iter()
                        .filter(|((n, o), _)| *n != id && o == object)
                        .collect();
                    let before =
                        |n: NodeId, opened: u64| opened < self.nodes[&n].tokens.holder.generation();
                    self.kept += u64::from(
                        elsewhere
                            .iter()
                            .any(|((n, o), g)| self.counts(*n, *o) && before(*n, **g)),
                    );

                    let named = node.tokens.holder.openers(*object);
                    for ((other, _), _) in &elsewhere {
                        assert!(
                            named.has(*other) || !self.counts(*other, *object),
                            "{id} does not know that {other} has {b} open"
                        );
                    }

                    match op.kind {
                        Kind::Use => self.write(id, b),
                        Kind::Free if told == Some(false) => {
                            let open: Vec<_> = elsewhere.into_iter().map(|(who, _)| *who).collect();
                            assert!(
                                open.iter().all(|(n, o)| !self.counts(*n, *o)),
                                "{id} frees {b}, which is open: {open:?}"
                            );

                            self.gone.extend(open);
                            self.freed += 1;
                            self.truth.remove(&b);
                            self.close(id, *object);

                            let node = self.nodes.get_mut(&id).unwrap();
                            node.tokens.holder.writes_blocks(
                                *object,
                                Extent { start: b, len: 1 },
                                true,
                            );
                            node.dirty.insert(b, None);
                        }
                        Kind::Free => {}
                    }
                } else if seen.is_some() && self.rng.percent(60) {
                    self.open(id, *object);
                }
            }
        }

        self.step(id, |t, now, step| {
            t.with(now, step, |h, out| {
                for (object, mode) in op.wants.iter().take(op.held) {
                    h.done(op.generation, *object, *mode, out);
                }
            });
        });
    }

    /// Opens an inode whose token is held.
    fn open(&mut self, id: NodeId, object: ObjectId) {
        let generation = self.nodes[&id].tokens.holder.generation();
        // The older of two handles counts. The object that the node had open may have been another
        // inode in the same block.
        if self.gone.remove(&(id, object)) {
            self.opens.remove(&(id, object));
        }

        if self.opens.contains_key(&(id, object)) {
            return;
        }

        self.opens.insert((id, object), generation);
        self.step(id, |t, now, s| {
            t.with(now, s, |h, out| h.set_open(object, true, out))
        });
    }

    /// Closes an inode. This needs no token, and works even if the node is not a member.
    fn close(&mut self, id: NodeId, object: ObjectId) {
        self.opens.remove(&(id, object));
        self.gone.remove(&(id, object));
        self.step(id, |t, now, s| {
            t.with(now, s, |h, out| h.set_open(object, false, out))
        });
    }

    fn close_one(&mut self) {
        let open: Vec<_> = self.opens.keys().copied().collect();
        if let Some((id, object)) = self.rng.pick(&open).copied() {
            self.close(id, object);
        }
    }

    /// Whether other nodes must keep an inode because this node has it open.
    fn counts(&self, id: NodeId, object: ObjectId) -> bool {
        let here = |n: &Node| !n.fenced && n.tokens.serving();
        let open = self.opens.contains_key(&(id, object)) && !self.gone.contains(&(id, object));
        open && self.nodes.get(&id).is_some_and(here)
    }

    fn finish_revoke(&mut self) {
        let ids = self.up();
        let id = *self.rng.pick(&ids).unwrap();
        let node = self.nodes.get_mut(&id).unwrap();
        if let Some((object, until)) = node.time_slices.pop() {
            return self.step(id, |t, now, step| {
                t.with(now, step, |h, out| h.check_time_slice(object, until, out))
            });
        }
        if node.fenced || node.revokes.is_empty() {
            return;
        }

        let i = self.rng.below(node.revokes.len() as u64) as usize;
        let (object, generation) = node.revokes.remove(i);
        match object {
            ObjectId::Region(m, r) => {
                let region = (MirrorId(m), r);
                if self.rng.percent(50) {
                    let dirty: Vec<BlockNo> = node.allocator.close(region);
                    for b in dirty {
                        self.flush_block(id, b);
                    }
                }

                let node = self.nodes.get_mut(&id).unwrap();
                let reserved = node.allocator.gone(region);
                self.step(id, |t, now, step| {
                    t.with(now, step, |h, out| {
                        h.flushed(generation, object, reserved, out)
                    })
                });
            }
            ObjectId::Inode(p) => {
                self.flush_block(id, BlockNo::unpack(p));
                let now = self.now();
                let mut step = TokenEffects::default();
                let node = self.nodes.get_mut(&id).unwrap();
                let grant = node.tokens.with(now, &mut step, |h, out| {
                    h.flushed_with(generation, object, Vec::new(), out)
                });
                node.asleep.remove(&object);
                node.asleep.extend(
                    grant
                        .zip(self.disk.get(&BlockNo::unpack(p)).copied())
                        .map(|block| (object, block)),
                );
                self.step(id, |_, _, s| *s = step);
            }
            _ => self.step(id, |t, now, step| {
                t.with(now, step, |h, out| {
                    h.flushed(generation, object, Vec::new(), out)
                })
            }),
        }
    }

    fn finish_load(&mut self) {
        let ids = self.up();
        let id = *self.rng.pick(&ids).unwrap();
        let node = self.nodes.get_mut(&id).unwrap();
        if node.loads.is_empty() {
            return;
        }

        let i = self.rng.below(node.loads.len() as u64) as usize;
        let (region, load, words) = node.loads[i].clone();
        match words {
            // First read the free blocks from the disks, and some time later report the result.
            None => {
                let mut words = vec![0u64; (mirror::REGION_BLOCKS / 64) as usize];
                for k in 0..BLOCKS {
                    if !self.disk.contains_key(&block(region.1, k)) {
                        words[0] |= 1 << k;
                    }
                }
                node.loads[i].2 = Some(words);
            }
            Some(words) => {
                node.loads.remove(i);
                node.allocator.loaded(region, load, u32::MAX, &words);
            }
        }
    }

    fn write_behind(&mut self) {
        let ids = self.up();
        let id = *self.rng.pick(&ids).unwrap();
        let node = &self.nodes[&id];
        if node.fenced {
            return;
        }
        let dirty: Vec<BlockNo> = node.dirty.keys().copied().collect();
        if let Some(b) = self.rng.pick(&dirty).copied() {
            self.flush_block(id, b);
        }
    }

    fn deliver(&mut self) -> bool {
        let full: Vec<(NodeId, NodeId)> = self
            .wires
            .iter()
            .filter(|(_, q)| !q.is_empty())
            .map(|(k, _)| *k)
            .collect();
        let Some((from, to)) = self.rng.pick(&full).copied() else {
            return false;
        };

        let Some(e) = self
            .wires
            .get_mut(&(from, to))
            .and_then(VecDeque::pop_front)
        else {
            return false;
        };

        self.trace(|| format!("{from}->{to} {e:?}"));
        self.step(to, |t, now, step| t.receive(now, from, e, step));
        true
    }

    fn break_session(&mut self, a: NodeId, b: NodeId) {
        self.wires.remove(&(a, b));
        self.wires.remove(&(b, a));
        for (x, y) in [(a, b), (b, a)] {
            self.step(x, |t, _, _| t.session_ended(y));
        }
    }

    fn new_epoch(&mut self) {
        self.config.epoch = self.config.epoch.next();
        self.recovered = Layer::None;
        self.epochs += 1;
    }

    fn change(&mut self) {
        let count = self.config.nodes.len() as u64;
        let id = NodeId(self.rng.range(1..count + 1) as u32);
        let up: Vec<NodeId> = self.config.up().into_iter().collect();
        let n = self.config.nodes.get_mut(&id).unwrap();
        if !n.up {
            n.up = true;
            n.incarnation = Incarnation(n.incarnation.0 + 1);
            match self.nodes.get_mut(&id) {
                Some(_) => {} // it was cut off, and will see that it has been readmitted
                None => drop(self.nodes.insert(id, World::node(id))),
            }
        } else if up.len() > 1 {
            n.up = false;
            let lost: Vec<BlockNo> = self
                .nodes
                .get(&id)
                .map(|n| n.dirty.keys().copied().collect())
                .unwrap_or_default();
            for b in lost {
                match self.disk.get(&b) {
                    Some(v) => drop(self.truth.insert(b, *v)),
                    None => drop(self.truth.remove(&b)),
                }
            }

            let stored = |o: &ObjectId| match o {
                ObjectId::Inode(p) => self.disk.contains_key(&BlockNo::unpack(*p)),
                _ => false,
            };
            self.gone.extend(
                self.opens
                    .keys()
                    .filter(|(n, o)| *n == id && !stored(o))
                    .copied(),
            );

            if self.rng.percent(50) {
                self.opens.retain(|(n, _), _| *n != id);
                self.gone.retain(|(n, _)| *n != id);
                self.nodes.remove(&id);
                self.adopted.remove(&id);
                self.finished.remove(&id);
                self.wires.retain(|(a, b), _| *a != id && *b != id);
                for other in self.up() {
                    self.step(other, |t, _, _| t.session_ended(id));
                }
            } else if let Some(node) = self.nodes.get_mut(&id) {
                node.fenced = true;
            }
        } else if self.rng.percent(50) {
            return; // otherwise, an epoch begins in which no node comes or goes
        }

        self.new_epoch();
    }

    /// Shows a node the newest view.
    fn show(&mut self, id: NodeId) {
        let up = self.config.up();
        let all = up
            .iter()
            .all(|n| self.adopted.get(n) == Some(&self.config.epoch));
        if all {
            self.recovered = self.recovered.max(Layer::Mirror);
            if up
                .iter()
                .all(|n| self.finished.get(n) == Some(&self.config.epoch))
            {
                self.recovered = Layer::Fs;
            }
        }

        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };

        let member = self.config.nodes[&id].up;
        let view = View {
            me: id,
            config: Arc::new(self.config.clone()),
            recovered: self.recovered,
            member,
        };
        if node.view.as_ref() == Some(&view) {
            return;
        }

        node.view = Some(view.clone());
        if node.fenced && member {
            // The node may have skipped the epochs in which it was not a member.
            node.fenced = false;
            node.dirty.clear();
        }

        self.adopted.insert(id, self.config.epoch);
        self.trace(|| {
            format!(
                "{id} sees {} {:?} member {member} up {:?}",
                view.epoch(),
                view.recovered,
                self.config.up()
            )
        });
        self.step(id, |t, now, step| t.view(now, &view, step));
    }

    fn check(&self) {
        let mut holders: BTreeMap<ObjectId, Vec<(NodeId, Mode)>> = BTreeMap::new();
        for (id, node) in self.nodes.iter().filter(|(_, n)| !n.fenced) {
            node.tokens.check_invariants();
            node.allocator.check_invariants();
            for object in node.tokens.holder.all_held() {
                holders
                    .entry(object)
                    .or_default()
                    .extend(node.tokens.holder.held(object).map(|m| (*id, m)));
            }
        }

        for (object, held) in holders {
            let exclusive = held.iter().any(|(_, m)| *m == Mode::Exclusive);
            assert!(
                !exclusive || held.len() == 1,
                "{object:?} is held by {held:?} at {}",
                self.now
            );

            for (opener, _) in self
                .opens
                .keys()
                .filter(|(n, o)| *o == object && self.counts(*n, *o))
            {
                let (holder, _) = held[0];
                let told = || self.nodes[&holder].tokens.holder.open_elsewhere(object);
                assert!(
                    !exclusive || holder == *opener || told() != Some(false),
                    "{holder} does not know that {opener} has {object:?} open"
                );
            }
        }
    }

    fn run(&mut self, steps: u64, changes: bool) {
        for _ in 0..steps {
            self.now += 1;
            match self.rng.below(100) {
                0..=39 => drop(self.deliver()),
                40..=54 => self.start_op(),
                55..=69 => self.finish_op(),
                70..=76 => self.finish_revoke(),
                77..=81 => self.finish_load(),
                82..=86 => self.write_behind(),
                87..=95 => {
                    let ids = self.up();
                    let id = *self.rng.pick(&ids).unwrap();
                    self.show(id);
                    self.step(id, |t, now, step| t.tick(now, step));
                }
                96 | 97 => {
                    let ids = self.up();
                    let a = *self.rng.pick(&ids).unwrap();
                    let b = *self.rng.pick(&ids).unwrap();
                    if a != b && self.rng.percent(30) {
                        self.break_session(a, b);
                    }
                }
                98 if changes && self.rng.percent(30) => self.change(),
                99 if self.rng.percent(30) => self.close_one(),
                _ => {}
            }

            self.check();
        }

        // All nodes come back, and all operations that wait are served.
        for id in self.config.nodes.keys().copied().collect::<Vec<_>>() {
            if !self.config.nodes[&id].up {
                let n = self.config.nodes.get_mut(&id).unwrap();
                n.up = true;
                n.incarnation = Incarnation(n.incarnation.0 + 1);
                self.nodes.entry(id).or_insert_with(|| World::node(id));
                self.new_epoch();
            }
        }

        let mut rounds = 0;
        loop {
            self.now += 1;
            for id in self.up() {
                self.show(id);
                self.step(id, |t, now, step| t.tick(now, step));
            }

            for _ in 0..20 {
                self.deliver();
                self.finish_op();
                self.finish_revoke();
                self.finish_load();
                self.check();
            }

            let busy = self
                .nodes
                .values()
                .any(|n| !n.ops.is_empty() || !n.revokes.is_empty())
                || self.recovered != Layer::Fs;
            if !busy && self.wires.values().all(VecDeque::is_empty) {
                break;
            }

            rounds += 1;
            if rounds > 2000 {
                let waiting: Vec<_> = self
                    .nodes
                    .iter()
                    .flat_map(|(id, n)| n.ops.iter().map(move |o| (id, o)))
                    .collect();
                panic!("no progress: {:?} {waiting:?}", self.recovered);
            }
        }
    }
}

/// Returns the seeds to run. `SLD_SEEDS` sets their number, for a longer search.
fn seeds(first: u64, count: u64) -> std::ops::Range<u64> {
    let count = std::env::var("SLD_SEEDS")
        .ok()
        .and_then(|s| s.parse().ok())
        .unwrap_or(count);
    first..first + count
}

#[test]
fn tokens_stay_exclusive_without_starvation() {
    let mut served = 0;
    let mut created = 0;
    let mut freed = 0;
    let mut woken = 0;
    for seed in seeds(0, 45) {
        print!("seed {seed} ");
        let mut w = World::new(seed, 2 + (seed % 3) as u32);
        w.run(1500, false);
        served += w.served;
        created += w.created;
        freed += w.freed;
        woken += w.woken;
    }

    assert!(
        served > 2500 && created > 100 && freed > 20 && woken > 10,
        "{served} {created} {freed} {woken}"
    );
}

#[test]
fn tokens_stay_exclusive_when_nodes_die() {
    let mut served = 0;
    let mut epochs = 0;
    let mut created = 0;
    let mut kept = 0;
    for seed in seeds(1000, 45) {
        print!("seed {seed} ");
        let mut w = World::new(seed, 2 + (seed % 3) as u32);
        w.run(2500, true);
        served += w.served;
        epochs += w.epochs;
        created += w.created;
        kept += w.kept;
    }

    assert!(
        served > 2500 && epochs > 100 && created > 100 && kept > 0,
        "{served} {epochs} {created} {kept}"
    );
}

impl World {
    /// Runs until nothing is left to do without a new operation.
    fn quiet(&mut self) {
        for _ in 0..2000 {
            self.now += 1;
            for id in self.up() {
                self.show(id);
                self.step(id, |t, now, step| t.tick(now, step));
                self.check();
            }

            while self.deliver() {
                self.check();
            }
            self.finish_revoke();
            self.check();

            let quiet = self
                .nodes
                .values()
                .all(|n| n.revokes.is_empty() && n.time_slices.is_empty())
                && self.recovered == Layer::Fs;
            if quiet && self.wires.values().all(VecDeque::is_empty) {
                return;
            }
        }
        panic!("the cluster never quiesces");
    }

    /// Takes a token for an operation.
    fn take(&mut self, id: NodeId, object: ObjectId, mode: Mode) {
        let generation = self.nodes[&id].tokens.holder.generation();
        let op = Op {
            kind: Kind::Use,
            wants: vec![(object, mode)],
            held: 0,
            generation,
            waiter: None,
        };
        self.nodes.get_mut(&id).unwrap().ops.push(op);
        self.next_wants(id);
        self.quiet();
        assert_eq!(self.nodes[&id].ops[0].held, 1, "{id} gets {object:?}");
    }

    fn give(&mut self, id: NodeId) {
        let op = self.nodes.get_mut(&id).unwrap().ops.remove(0);
        let (object, mode) = op.wants[0];
        self.step(id, |t, now, step| {
            t.with(now, step, |h, out| h.done(op.generation, object, mode, out))
        });
    }

    /// Whether a node that unlinks an inode may free it at once.
    fn may_free(&mut self, id: NodeId, object: ObjectId) -> bool {
        self.take(id, object, Mode::Exclusive);
        let told = self.nodes[&id].tokens.holder.open_elsewhere(object);
        self.give(id);
        told == Some(false)
    }

    /// Declares a node dead, or readmits it. No node learns of it from this call.
    fn declare(&mut self, id: NodeId, up: bool) {
        let n = self.config.nodes.get_mut(&id).unwrap();
        n.up = up;
        if up {
            n.incarnation = Incarnation(n.incarnation.0 + 1);
        } else {
            self.nodes.get_mut(&id).unwrap().fenced = true;
        }
        self.new_epoch();
    }
}

/// A node has a file open, is cut off, and comes back. Then another node wants to unlink the file.
/// Its token is on one of three nodes:
/// - the node that will unlink the file, which learned with the token that the file is not open;
/// - a third node;
/// - the node that was cut off, which opens the file once more.
///
/// In a fourth case, the file is closed in the meantime, so it is not open elsewhere.
#[test]
fn rejoined_nodes_report_their_open_files() {
    let a = NodeId(1);
    let b = NodeId(2);
    let c = NodeId(3);
    for region in 0..REGIONS {
        for case in 0..4 {
            let mut w = World::new(u64::from(region), 3);
            w.quiet();
            let object = inode(block(region, 1));
            w.take(a, object, Mode::Shared);
            w.open(a, object);
            w.give(a);
            w.quiet();
            assert!(!w.may_free(b, object), "it is open");

            w.declare(a, false);
            w.quiet();

            // No node knows any more that the file is open, wherever the token is.
            w.take(
                c,
                object,
                if case == 1 {
                    Mode::Exclusive
                } else {
                    Mode::Shared
                },
            );

            w.give(c);
            if case != 1 {
                assert!(w.may_free(b, object), "a dead node has no open files");
            }
            if case == 3 {
                // The file is closed while the node is away.
                w.close(a, object);
            }

            w.declare(a, true);
            w.quiet();
            if case == 2 {
                // The file is opened a second time, which no other node learns.
                w.take(a, object, Mode::Shared);
                w.open(a, object);
                w.give(a);
            }

            assert_eq!(
                w.may_free(b, object),
                case == 3,
                "region {region}, case {case}"
            );
            assert!(w.may_free(a, object), "it is not open anywhere else");

            w.close(a, object);
            w.quiet();
            assert!(
                w.may_free(b, object),
                "closed everywhere: region {region}, case {case}"
            );
        }
    }
}
