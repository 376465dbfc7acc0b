//! The token master of the objects that hash to this node. It knows the holders of an object, the
//! waiting requests, and the nodes that have it open.
//!
//! Invariants:
//! - At most one node holds an object exclusively, and then no other node holds it at all.
//! - Requests for an object are granted in arrival order. If a request needs other nodes to give up
//!   the token, each of them is asked once per request.
//! - An exclusive holder learns that a reader waits, wherever that one is in the queue.
//! - Nothing is granted before the mirrors have recovered. An object that moved to this node in
//!   this epoch is granted only after every member has asserted what it holds.
//! - A node that holds an object exclusively learns whether another node has it open. The grant
//!   says so. A node that was cut off may report its open files only after the grant. The master
//!   then sends `Opened`. A shared holder learns the same of the opens under an exclusive token.
//!   From `Level::GUARDS` on, the holder first learns which nodes these are.
//! - When all members have asserted what they have open, all of them learn that (`OpensKnown`).
//! - The master does not know what the lessee of a region does with the region's inodes until it
//!   asks. It presumes that the lessee holds every unknown inode.
//! - The master knows what former holders have missed only within one epoch, and only while some
//!   node holds or awaits the token. No node can adopt the object meanwhile.
//!
//! Excludes: delivery (`cluster::link`), the flush before a token is given up (`holder` and the
//! shell).

use crate::api::{Mode, NodeSet, ObjectId};
use crate::tokens::changes::Sleepers;
use crate::tokens::message::{
    Asserted, Membership, Memberships, Msg, Structures, by_region, region_of,
};
use cluster::config::Level;
use cluster::{BlockNo, NodeId, VecMap, VecSet};
use mirror::REGION_BLOCKS;
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A token that a node holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Held {
    mode: Mode,
    /// Number of the grant; 0 if the node adopted the token.
    seq: u64,
    /// Whether a revoke is in flight. No other is sent before the node has replied.
    revoking: bool,
    /// Whether the master has sent `ReaderWaits`.
    knows_reader: bool,
}

impl Held {
    fn new(mode: Mode, seq: u64) -> Held {
        Held {
            mode,
            seq,
            revoking: false,
            knows_reader: false,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Waiting {
    node: NodeId,
    mode: Mode,
    steal: bool,
    is_prefetch: bool,
}

impl Waiting {
    fn new(node: NodeId, mode: Mode, steal: bool) -> Waiting {
        Waiting {
            node,
            mode,
            steal,
            is_prefetch: false,
        }
    }

    fn prefetch(node: NodeId) -> Waiting {
        Waiting {
            is_prefetch: true,
            ..Waiting::new(node, Mode::Shared, true)
        }
    }

    /// Whether a holder must give up its token, or a part of it, for this request.
    fn conflicts_with(&self, holder: NodeId, held: &Held) -> bool {
        holder != self.node && (self.mode == Mode::Exclusive || held.mode == Mode::Exclusive)
    }

    /// Whether an operation waits for the shared token.
    fn is_reader(&self) -> bool {
        self.mode == Mode::Shared && !self.is_prefetch
    }
}

/// The holders of an object, sorted by node. There is nearly always one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Holders(SmallVec<(NodeId, Held), 1>);

impl Holders {
    fn find(&self, node: NodeId) -> Result<usize, usize> {
        self.0.binary_search_by_key(&node, |(n, _)| *n)
    }

    fn get(&self, node: NodeId) -> Option<&Held> {
        self.find(node).ok().map(|at| &self.0[at].1)
    }

    fn get_mut(&mut self, node: NodeId) -> Option<&mut Held> {
        self.find(node).ok().map(|at| &mut self.0[at].1)
    }

    fn insert(&mut self, node: NodeId, held: Held) {
        match self.find(node) {
            Ok(at) => self.0[at].1 = held,
            Err(at) => self.0.insert(at, (node, held)),
        }
    }

    fn remove(&mut self, node: NodeId) {
        if let Ok(at) = self.find(node) {
            self.0.remove(at);
        }
    }
}

/// The state of one object. There may be hundreds of thousands of objects, and most have a holder
/// and nothing else.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Entry {
    holders: Holders,
    /// `None` if it would be empty.
    wanted: Option<Box<Wanted>>,
    /// Whether the node that might have adopted the object was asked since the object was last
    /// unknown.
    asked: bool,
}

/// The nodes that wait for an object, and those that have it open.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Wanted {
    queue: VecDeque<Waiting>,
    opens: VecSet<NodeId>,
}

impl Entry {
    fn is_empty(&self) -> bool {
        self.holders.0.is_empty() && self.wanted.is_none()
    }

    fn queue(&self) -> impl Iterator<Item = &Waiting> {
        self.wanted.iter().flat_map(|w| &w.queue)
    }

    fn opens(&self) -> impl Iterator<Item = NodeId> {
        self.wanted.iter().flat_map(|w| &w.opens).copied()
    }

    /// Tells a node which others have the object open.
    fn name_openers(&self, object: ObjectId, to: NodeId, level: Level, out: &mut Sends) {
        if level >= Level::GUARDS {
            let others = self.opens().filter(|node| *node != to).map(NodeSet::of);
            let nodes = others.fold(NodeSet::NONE, NodeSet::join);
            out.push((to, Msg::Openers { object, nodes }));
        }
    }

    /// Spares the holders their questions to a node that has closed the object.
    fn tell_close(&self, object: ObjectId, level: Level, out: &mut Sends) {
        for (holder, _) in &self.holders.0 {
            self.name_openers(object, *holder, level, out);
        }
    }

    /// Notifies each holder for which another node has the object open.
    fn tell_open(&self, object: ObjectId, level: Level, out: &mut Sends) {
        for (holder, _) in &self.holders.0 {
            if self.opens().any(|node| node != *holder) {
                self.name_openers(object, *holder, level, out);
                out.push((*holder, Msg::Opened { object }));
            }
        }
    }

    fn pop_request(&mut self) {
        self.unwant(|wanted| {
            wanted.queue.pop_front();
        });
    }

    /// Adds to `wanted`, and creates it if necessary.
    fn want(&mut self, add: impl FnOnce(&mut Wanted)) {
        add(self.wanted.get_or_insert_default());
    }

    /// Removes from `wanted`, and drops it if it becomes empty.
    fn unwant(&mut self, remove: impl FnOnce(&mut Wanted)) {
        if let Some(wanted) = &mut self.wanted {
            remove(wanted);
            if wanted.queue.is_empty() && wanted.opens.is_empty() {
                self.wanted = None;
            }
        }
    }
}

#[derive(Clone, Debug, Default)]
struct Parts {
    tokens: Vec<Asserted>,
    opens: Vec<ObjectId>,
    reserved: Vec<BlockNo>,
}

/// The token master of this node.
#[derive(Clone, Debug, Default)]
pub struct Master {
    objects: BTreeMap<ObjectId, Entry>,
    /// Blocks (packed) that a node has allocated and not written yet, although it no longer holds
    /// their region.
    reserved: BTreeMap<u64, NodeId>,
    seq: u64,
    me: NodeId,
    level: Level,
    membership: Membership,
    memberships: Memberships,
    mirrors_recovered: bool,
    /// Members whose assertions of this epoch are not complete yet.
    awaiting: VecSet<NodeId>,
    parts: VecMap<NodeId, Parts>,
    /// How often a node (the first) had to wait until another one gave up a token.
    waits: VecMap<(NodeId, NodeId), u64>,
    /// Number of the last grant when a node was asked to assert everything. The node's reply may
    /// not include later grants.
    asked_at: VecMap<NodeId, u64>,
    /// The last message, if it was `Carried`.
    carried: Option<Carried>,
    sleepers: Sleepers,
}

/// The sender, the object and the number of a `Msg::Carried`, and its blocks.
type Carried = ((NodeId, ObjectId, u64), Structures);

/// Messages to send: (receiver, message).
pub type Sends = Vec<(NodeId, Msg)>;

impl Master {
    /// Sets the level whose messages all nodes understand.
    pub(super) fn set_level(&mut self, level: Level) {
        self.level = level;
    }

    /// Begins a new epoch. `memberships` ends with `membership`.
    pub fn epoch(&mut self, me: NodeId, membership: &Membership, memberships: &Memberships) {
        let old = std::mem::replace(&mut self.membership, membership.clone());
        let alive =
            |n: &NodeId| old.up.get(n) == membership.up.get(n) && membership.up.contains_key(n);
        let mut mine = by_region(|o| {
            !memberships.moved(o) && membership.master(o).is_some_and(|(n, _)| n == me)
        });
        self.objects.retain(|object, e| {
            if !mine(*object) {
                return false;
            }
            e.holders.0.retain(|(n, _)| alive(n));
            e.unwant(|wanted| {
                wanted.queue.retain(|w| alive(&w.node));
                wanted.opens.retain(|n| alive(n));
            });
            e.asked &= !(e.holders.0.is_empty() && e.queue().next().is_none());
            !e.is_empty()
        });

        self.reserved
            .retain(|block, n| alive(n) && mine(ObjectId::Inode(*block)));
        self.me = me;
        self.memberships = memberships.clone();
        self.mirrors_recovered = false;
        self.awaiting = membership.up.keys().copied().collect();
        self.parts.clear();
        self.asked_at.clear();
        self.carried = None;
        self.sleepers = Sleepers::default();
    }

    /// Records that the mirrors have recovered in this epoch. Objects that did not move may be
    /// granted from now on.
    pub fn mirrors_recovered(&mut self, out: &mut Sends) {
        if !self.mirrors_recovered {
            self.mirrors_recovered = true;
            self.pump_all(out);
        }
    }

    /// Whether all members have asserted what they hold in this epoch.
    pub fn complete(&self) -> bool {
        self.mirrors_recovered && self.awaiting.is_empty()
    }

    /// Handles a message from a holder.
    pub fn receive(&mut self, from: NodeId, msg: Msg, out: &mut Sends) {
        let carried = self.carried.take();
        match msg {
            Msg::Request {
                object,
                mode,
                steal,
            } => self.request(object, Waiting::new(from, mode, steal), out),
            Msg::Prefetch { object } => self.request(object, Waiting::prefetch(from), out),
            Msg::Carried { object, seq, .. } | Msg::CarriedMany { object, seq, .. } => {
                self.carried = Some(((from, object, seq), msg.into_structures()));
            }
            Msg::Release {
                object,
                seq,
                keep,
                open,
                adopted,
                reserved,
            } => {
                let blocks = self.carried_by(from, object, seq, carried);
                self.release(from, object, seq, keep, open);
                for a in adopted {
                    self.register(from, a);
                }
                if let ObjectId::Region(mirror, _) = object {
                    let packed = |i: &u32| BlockNo::new(cluster::MirrorId(mirror), *i).pack();
                    self.reserved
                        .extend(reserved.iter().map(|i| (packed(i), from)));
                }
                self.pass_on(object, &blocks, out);
            }
            Msg::Yield { object, seq, open } => {
                let blocks = self.carried_by(from, object, seq, carried);
                self.release(from, object, seq, None, open);
                self.promote_next_reader(object);
                self.pass_on(object, &blocks, out);
            }
            Msg::Changed {
                object,
                seq,
                changes,
            } => self.sleepers.reported(object, seq, &changes),
            Msg::Forget { object, seq, open } => {
                self.release(from, object, seq, None, open);
                self.pump(object, out);
                if !self.objects.contains_key(&object) {
                    out.push((from, Msg::Forgotten { object }));
                }
            }
            Msg::Adopted { object } => {
                let adopted = Asserted {
                    object,
                    mode: Mode::Exclusive,
                    seq: 0,
                };
                self.register(from, adopted);
            }
            Msg::Open { object, open } => {
                self.set_open(from, object, open);
                match self.objects.get(&object) {
                    Some(e) if open => e.tell_open(object, self.level, out),
                    Some(e) => e.tell_close(object, self.level, out),
                    None => {}
                }
                self.tidy(object);
            }
            Msg::Unreserve { blocks } => self.unreserve(from, &blocks),
            Msg::Reassert {
                epochs,
                full,
                tokens,
                opens,
                reserved,
                last,
            } => {
                let parts = self.parts.entry(from).or_default();
                parts.tokens.extend(tokens);
                parts.opens.extend(opens);
                parts.reserved.extend(reserved);
                if last {
                    let is_valid = full || epochs == self.memberships.epochs();
                    self.end_assertion(from, full, is_valid, out);
                }
            }
            Msg::Forgotten { .. }
            | Msg::Denied { .. }
            | Msg::Grant { .. }
            | Msg::Revoke { .. }
            | Msg::ReassertAll
            | Msg::Opened { .. }
            | Msg::Openers { .. }
            | Msg::ReaderWaits { .. }
            | Msg::Missed { .. }
            | Msg::OpensKnown
            | Msg::Nothing => {}
        }
    }

    /// Gives the exclusive token to the reader that comes next after a node has yielded it. That
    /// reader will probably change the object too.
    fn promote_next_reader(&mut self, object: ObjectId) {
        if let Some(entry) = self.objects.get_mut(&object)
            && entry.holders.0.is_empty()
            && let Some(wanted) = &mut entry.wanted
            && let Some(next) = wanted.queue.front_mut()
            && next.is_reader()
        {
            next.mode = Mode::Exclusive;
        }
    }

    fn unreserve(&mut self, from: NodeId, blocks: &[BlockNo]) {
        for block in blocks {
            if self.reserved.get(&block.pack()) == Some(&from) {
                self.reserved.remove(&block.pack());
            }
        }
    }

    /// Handles the last part of a node's assertion. A partial one is valid only if the node has
    /// seen the same epochs as this master. Otherwise the two disagree about the objects that have
    /// moved.
    fn end_assertion(&mut self, from: NodeId, full: bool, is_valid: bool, out: &mut Sends) {
        let parts = self.parts.remove(&from).unwrap_or_default();
        if !is_valid {
            self.asked_at.insert(from, self.seq);
            out.push((from, Msg::ReassertAll));
            return;
        }

        self.asserted(from, full, parts);
        if self.awaiting.remove(&from) && self.awaiting.is_empty() {
            self.tell_opens(out);
            self.pump_all(out);
        }
    }

    /// Called when all members have asserted what they have open. Notifies holders of opens that
    /// their grants omitted.
    fn tell_opens(&self, out: &mut Sends) {
        for (object, e) in &self.objects {
            e.tell_open(*object, self.level, out);
        }
        out.extend(self.membership.up.keys().map(|n| (*n, Msg::OpensKnown)));
    }

    /// The blocks that have come with a release. While the sender has had this grant, no other node
    /// can have changed them.
    fn carried_by(
        &self,
        from: NodeId,
        object: ObjectId,
        seq: u64,
        carried: Option<Carried>,
    ) -> Structures {
        let is_held = self
            .objects
            .get(&object)
            .and_then(|e| e.holders.get(from))
            .is_some_and(|held| held.seq == seq);
        carried
            .filter(|(of, _)| *of == (from, object, seq) && is_held)
            .map(|(_, blocks)| blocks)
            .unwrap_or_default()
    }

    /// Grants a token that was just released, together with the blocks that came with it.
    fn pass_on(&mut self, object: ObjectId, blocks: &Structures, out: &mut Sends) {
        let mut sends = Sends::new();
        self.pump(object, &mut sends);
        for (to, msg) in sends {
            if let Msg::Grant { seq, .. } = msg
                && let Some(carried) = Msg::carrying(object, seq, false, blocks.clone())
            {
                out.push((to, carried));
            }
            out.push((to, msg));
        }
    }

    fn request(&mut self, object: ObjectId, request: Waiting, out: &mut Sends) {
        // A request that is repeated after an epoch change keeps its place in the queue.
        self.objects.entry(object).or_default().want(|wanted| {
            match wanted.queue.iter_mut().find(|w| w.node == request.node) {
                Some(w) => *w = request,
                None => wanted.queue.push_back(request),
            }
        });
        self.pump(object, out);
    }

    /// The node that may have adopted an unknown object: the one that has reserved its block, or
    /// the lessee of its region.
    fn presumed(&self, object: ObjectId) -> Option<NodeId> {
        let ObjectId::Inode(packed) = object else {
            return None;
        };
        if let Some(node) = self.reserved.get(&packed) {
            return Some(*node);
        }

        let region = self.objects.get(&region_of(BlockNo::unpack(packed)))?;
        region
            .holders
            .0
            .iter()
            .find(|(_, h)| h.mode == Mode::Exclusive)
            .map(|(n, _)| *n)
    }

    fn release(
        &mut self,
        from: NodeId,
        object: ObjectId,
        seq: u64,
        keep: Option<Mode>,
        open: bool,
    ) {
        if let Some(held) = self
            .objects
            .get_mut(&object)
            .and_then(|e| e.holders.get_mut(from))
            && held.seq == seq
        {
            let was_revoked = std::mem::take(&mut held.revoking);
            if was_revoked && keep.is_none() && matches!(object, ObjectId::Inode(_)) {
                self.sleepers.released(object, from, seq);
            }

            match keep {
                Some(mode) => held.mode = held.mode.min(mode),
                None => {
                    if let Some(e) = self.objects.get_mut(&object) {
                        e.holders.remove(from);
                    }
                }
            }
        }
        self.set_open(from, object, open);
    }

    fn set_open(&mut self, from: NodeId, object: ObjectId, open: bool) {
        if open {
            self.objects.entry(object).or_default().want(|wanted| {
                wanted.opens.insert(from);
            });
        } else if let Some(e) = self.objects.get_mut(&object) {
            e.unwant(|wanted| {
                wanted.opens.remove(&from);
            });
        }
    }

    /// Records a token that a node reports.
    fn register(&mut self, from: NodeId, a: Asserted) {
        self.sleepers.forget(a.object);
        let entry = self.objects.entry(a.object).or_default();
        let clash =
            entry.holders.0.iter().any(|(n, h)| {
                *n != from && (h.mode == Mode::Exclusive || a.mode == Mode::Exclusive)
            });
        debug_assert!(!clash, "{from} asserts {a:?} against {entry:?}");
        if clash {
            tracing::error!(
                node = %from,
                asserted = ?a,
                "refused a node's claim to a token that another node holds"
            );
            return;
        }

        self.seq = self.seq.max(a.seq);
        match entry.holders.get_mut(from) {
            // The report may be older than a grant that is in flight. Or a revoke is in flight with
            // a number that this master has presumed, and the node will reply to that.
            Some(held) if held.seq > a.seq => held.mode = held.mode.max(a.mode),
            Some(held) if held.seq == a.seq => held.mode = a.mode,
            _ => entry.holders.insert(from, Held::new(a.mode, a.seq)),
        }
    }

    fn asserted(&mut self, from: NodeId, full: bool, parts: Parts) {
        if full {
            self.sleepers = Sleepers::default();
            let asked_at = self.asked_at.remove(&from).unwrap_or(self.seq);
            let named: BTreeSet<ObjectId> = parts.tokens.iter().map(|a| a.object).collect();
            let opens: VecSet<ObjectId> = parts.opens.iter().copied().collect();
            for (object, e) in &mut self.objects {
                if !named.contains(object) && e.holders.get(from).is_some_and(|h| h.seq <= asked_at)
                {
                    e.holders.remove(from);
                }
                if !opens.contains(object) {
                    e.unwant(|wanted| {
                        wanted.opens.remove(&from);
                    });
                }
            }

            self.reserved.retain(|_, n| *n != from);
            self.objects.retain(|_, e| !e.is_empty());
        }

        for a in parts.tokens {
            self.register(from, a);
        }
        for object in parts.opens {
            self.set_open(from, object, true);
        }

        self.reserved
            .extend(parts.reserved.iter().map(|b| (b.pack(), from)));
    }

    fn pump_all(&mut self, out: &mut Sends) {
        let waiting: Vec<ObjectId> = self
            .objects
            .iter()
            .filter(|(_, e)| e.queue().next().is_some())
            .map(|(o, _)| *o)
            .collect();
        for object in waiting {
            self.pump(object, out);
        }
    }

    /// Grants as many requests as possible. For the first blocked request, revokes the conflicting
    /// tokens.
    fn pump(&mut self, object: ObjectId, out: &mut Sends) {
        let is_ready =
            self.mirrors_recovered && (self.awaiting.is_empty() || !self.memberships.moved(object));
        while is_ready && let Some(entry) = self.objects.get_mut(&object) {
            let Some(first) = entry.queue().next().copied() else {
                break;
            };

            let holders = &entry.holders.0;
            let is_blocked = holders
                .iter()
                .any(|(node, held)| first.conflicts_with(*node, held));
            if is_blocked && first.steal {
                self.revoke_for(object, first, out);
                break;
            } else if is_blocked {
                entry.pop_request();
                out.push((first.node, Msg::Denied { object }));
            } else if holders.is_empty() && !entry.asked {
                entry.asked = true;
                self.presume_holder(object, first.node);
            } else {
                self.grant(object, first, out);
            }
        }

        self.tidy(object);
    }

    /// Asks each holder that blocks a request to give way, unless it was asked already.
    fn revoke_for(&mut self, object: ObjectId, request: Waiting, out: &mut Sends) {
        let entry = self.objects.entry(object).or_default();
        let keep = (request.mode == Mode::Shared).then_some(Mode::Shared);
        let has_reader = entry.queue().any(Waiting::is_reader);
        for (node, held) in &mut entry.holders.0 {
            if !request.conflicts_with(*node, held) {
                continue;
            }

            let seq = held.seq;
            if has_reader && held.mode == Mode::Exclusive && !held.knows_reader {
                held.knows_reader = true;
                out.push((*node, Msg::ReaderWaits { object, seq }));
            }
            if !held.revoking {
                held.revoking = true;
                *self.waits.entry((request.node, *node)).or_default() += 1;
                out.push((*node, Msg::Revoke { object, seq, keep }));
            }
        }
    }

    /// Counts the node that may have adopted an unknown object as its exclusive holder. So that
    /// node gets a revoke before the applicant gets the token.
    fn presume_holder(&mut self, object: ObjectId, applicant: NodeId) {
        let Some(node) = self.presumed(object).filter(|node| *node != applicant) else {
            return;
        };

        self.sleepers.forget(object);
        self.seq += 1;
        let entry = self.objects.entry(object).or_default();
        entry
            .holders
            .insert(node, Held::new(Mode::Exclusive, self.seq));
    }

    /// Grants the first request of an object, which no holder blocks.
    fn grant(&mut self, object: ObjectId, request: Waiting, out: &mut Sends) {
        let node = request.node;
        let entry = self.objects.entry(object).or_default();
        entry.pop_request();
        self.seq += 1;
        let seq = self.seq;

        // The node must not get a weaker token than the one it has, because it has not flushed for
        // that.
        let held = entry.holders.get(node);
        let mode = held.map_or(request.mode, |held| held.mode.max(request.mode));
        entry.holders.insert(node, Held::new(mode, seq));
        assert!(
            mode == Mode::Shared || entry.holders.0.len() == 1,
            "an exclusive token has no other holder"
        );

        let open_elsewhere = entry.opens().any(|other| other != node);
        if open_elsewhere {
            entry.name_openers(object, node, self.level, out);
        }
        let busy = self.busy(object);
        // The holder keeps this message for the grant that follows it.
        if let Some(missed) = self.sleepers.granted(object, node, mode, seq) {
            out.push((
                node,
                Msg::Missed {
                    object,
                    seq,
                    missed,
                },
            ));
        }
        let grant = Msg::Grant {
            object,
            mode,
            seq,
            open_elsewhere,
            busy,
        };
        out.push((node, grant));
    }

    /// Blocks of a region that its new lessee must not allocate. Some node knows them as inodes, or
    /// has allocated them.
    fn busy(&self, object: ObjectId) -> Vec<u32> {
        let ObjectId::Region(mirror, region) = object else {
            return Vec::new();
        };

        let first = BlockNo::new(cluster::MirrorId(mirror), region * REGION_BLOCKS).pack();
        let last = first + u64::from(REGION_BLOCKS - 1);
        let inodes = self
            .objects
            .range(ObjectId::Inode(first)..=ObjectId::Inode(last))
            .filter_map(|(o, _)| match o {
                ObjectId::Inode(p) => Some(*p),
                _ => None,
            });
        let reserved = self.reserved.range(first..=last).map(|(p, _)| *p);
        let all: BTreeSet<u32> = inodes
            .chain(reserved)
            .map(|p| BlockNo::unpack(p).index)
            .collect();
        all.into_iter().collect()
    }

    fn tidy(&mut self, object: ObjectId) {
        if let Some(e) = self.objects.get_mut(&object)
            && e.holders.0.is_empty()
            && e.queue().next().is_none()
        {
            e.asked = false;
            self.sleepers.forget(object);
            if e.is_empty() {
                self.objects.remove(&object);
            }
        }
    }

    /// How often a node (the first) had to wait until another one gave up a token of this master.
    pub fn waits(&self) -> &VecMap<(NodeId, NodeId), u64> {
        &self.waits
    }

    /// The nodes that hold an object's token.
    pub fn holders(&self, object: ObjectId) -> Vec<NodeId> {
        self.objects
            .get(&object)
            .into_iter()
            .flat_map(|entry| &entry.holders.0)
            .map(|(node, _)| *node)
            .collect()
    }

    /// The regions that a node has leased from this master.
    pub fn regions_of(&self, node: NodeId) -> Vec<ObjectId> {
        let regions = self
            .objects
            .range(ObjectId::Region(0, 0)..=ObjectId::Region(u32::MAX, u32::MAX));
        regions
            .filter(|(_, entry)| entry.holders.get(node).is_some())
            .map(|(region, _)| *region)
            .collect()
    }

    /// Number of objects that the master knows.
    pub fn len(&self) -> usize {
        self.objects.len()
    }

    /// Whether the master knows no objects.
    pub fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }

    /// Panics if an invariant is broken.
    pub fn check_invariants(&self) {
        for (object, e) in &self.objects {
            assert!(!e.is_empty(), "{object:?}: empty entry kept");
            if e.holders.0.iter().any(|(_, h)| h.mode == Mode::Exclusive) {
                assert_eq!(
                    e.holders.0.len(),
                    1,
                    "{object:?}: exclusive token has other holders: {e:?}"
                );
            }

            assert!(
                e.holders.0.is_sorted_by_key(|(n, _)| *n),
                "{object:?}: {e:?}"
            );

            let nodes: VecSet<NodeId> = e.queue().map(|w| w.node).collect();
            assert_eq!(
                nodes.len(),
                e.queue().count(),
                "{object:?}: a node waits twice"
            );
            assert_eq!(
                self.membership.master(*object).map(|m| m.0),
                Some(self.me),
                "{object:?} is not this master's"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::{Epoch, Incarnation};

    #[test]
    fn late_assertions_keep_newer_grants() {
        let members = |epoch: u64, up: &[u32]| Membership {
            epoch: Epoch(epoch),
            up: up.iter().map(|n| (NodeId(*n), Incarnation(1))).collect(),
        };
        let me = NodeId(1);
        let other = NodeId(2);
        let alone = members(1, &[1]);
        let both = members(2, &[1, 2]);
        let object = (0..)
            .map(|n| ObjectId::Task(1, n))
            .find(|o| both.master(*o).is_some_and(|m| m.0 == me))
            .unwrap();
        let mut memberships = Memberships::default();

        memberships.push(alone);
        memberships.settle();
        memberships.push(both.clone());
        let mut master = Master::default();
        let mut out = Vec::new();
        master.epoch(me, &both, &memberships);
        master.mirrors_recovered(&mut out);

        let request = |mode| Msg::Request {
            object,
            mode,
            steal: true,
        };
        let asserted = |epochs: Vec<Epoch>, full, seq| {
            let tokens = vec![Asserted {
                object,
                mode: Mode::Shared,
                seq,
            }];
            Msg::Reassert {
                epochs,
                full,
                tokens,
                opens: Vec::new(),
                reserved: Vec::new(),
                last: true,
            }
        };

        // The node has joined in this epoch, and asserts what it has at that time. That does not
        // include later grants.
        master.receive(other, request(Mode::Shared), &mut out);
        let Some((_, Msg::Grant { seq, .. })) = out.pop() else {
            panic!("{out:?}")
        };
        master.receive(
            other,
            asserted(vec![Epoch(0), Epoch(2)], false, seq),
            &mut out,
        );
        assert_eq!(out.pop(), Some((other, Msg::ReassertAll)));

        master.receive(other, request(Mode::Exclusive), &mut out);
        let Some((
            _,
            Msg::Grant {
                seq: newer,
                mode: Mode::Exclusive,
                ..
            },
        )) = out.pop()
        else {
            panic!("{out:?}")
        };

        master.receive(
            other,
            asserted(vec![Epoch(0), Epoch(2)], true, seq),
            &mut out,
        );
        master.receive(me, request(Mode::Shared), &mut out);
        let reader_waits = Msg::ReaderWaits { object, seq: newer };
        let revoke = Msg::Revoke {
            object,
            seq: newer,
            keep: Some(Mode::Shared),
        };
        assert_eq!(out, [(other, reader_waits), (other, revoke)]);
        master.check_invariants();
    }
}
