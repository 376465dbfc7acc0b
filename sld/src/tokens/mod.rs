//! One node's part in the token protocol: its holder, its master, its links to the other nodes, and
//! the epochs.
//!
//! Invariants:
//! - A message takes effect only if its sender and its receiver are in the same epoch. Older
//!   messages are dropped, and their sender resends them in the new epoch if they still matter.
//!   Newer ones are kept until this node is in their epoch.
//! - In a new epoch, the node asserts what it holds once the mirrors have recovered. It reports
//!   that it is done when all members have asserted to its master. If a member is new, the node
//!   must also know that they have asserted to the other masters.
//! - A node that joins or is readmitted serves nothing before all masters know what it has open.
//!   Nodes that see it serve can rely on that.
//!
//! Excludes: the handling of events (the shell), clocks (the shell advances its own to an
//! envelope's before `receive`).

use cluster::link::Link;
use cluster::{Epoch, Incarnation, Instant, Layer, NodeId, VecMap, View};
use holder::{Event, Holder, Out};
use master::Master;
use message::{Envelope, Membership, Memberships, Msg};
use std::collections::VecDeque;

pub mod changes;
pub mod holder;
pub mod master;
pub mod message;

/// Maximum number of envelopes of newer epochs to keep per node. Further ones are dropped, and
/// arrive again later.
const EARLY_MAX: usize = 256;

/// Results of a step.
#[derive(Debug, Default)]
pub struct TokenEffects {
    /// Envelopes to send, in order. The shell fills in the clock.
    pub envelopes: Vec<(NodeId, Envelope)>,
    /// Events of the holder, in order.
    pub events: Vec<Event>,
    /// Whether the node has lost all its tokens.
    pub reset: bool,
    /// The epoch for which this node's token layer has recovered, if it just has.
    pub finished: Option<Epoch>,
}

/// One node's part in the token protocol.
#[derive(Clone, Debug)]
pub struct Tokens {
    me: NodeId,
    incarnation: Incarnation,
    epoch: Epoch,
    recovered: Layer,
    member: bool,
    /// Whether the node has recovered in some epoch since it became a member.
    serving: bool,
    finished: bool,
    membership: Membership,
    memberships: Memberships,
    /// Tokens in use on this node.
    pub holder: Holder,
    master: Master,
    links: VecMap<NodeId, Link<Msg>>,
    early: VecMap<NodeId, VecDeque<Envelope>>,
    /// Messages of this node to itself.
    local: VecDeque<Msg>,
}

impl Tokens {
    /// Creates the state of a node that is not in any epoch yet.
    pub fn new(me: NodeId, idle_max: usize) -> Self {
        Tokens {
            me,
            incarnation: Incarnation(0),
            epoch: Epoch(0),
            recovered: Layer::None,
            member: false,
            serving: false,
            finished: false,
            membership: Membership::default(),
            memberships: Memberships::default(),
            holder: Holder::new(idle_max),
            master: Master::default(),
            links: VecMap::new(),
            early: VecMap::new(),
            local: VecDeque::new(),
        }
    }

    /// Calls the holder, and passes on the results.
    pub fn with<R>(
        &mut self,
        now: Instant,
        step: &mut TokenEffects,
        f: impl FnOnce(&mut Holder, &mut Out) -> R,
    ) -> R {
        let mut out = Out::default();
        self.holder.pass_time(now);
        let r = f(&mut self.holder, &mut out);
        self.route(out, step);
        self.settle(now, step);
        r
    }

    /// Handles a change of the view.
    pub fn view(&mut self, now: Instant, view: &View, step: &mut TokenEffects) {
        let membership = Membership::of(&view.config);
        let mine = membership.up.get(&self.me).copied();
        self.holder.pass_time(now);
        self.master.set_level(view.config.level);
        if !view.member || mine.is_none() {
            if self.member {
                self.lose_everything(step);
            }
            self.epoch = self.epoch.max(view.epoch());
            return;
        }

        let mine = mine.unwrap_or_default();
        if view.epoch() < self.epoch
            || (view.epoch() == self.epoch && self.member && view.recovered <= self.recovered)
        {
            return;
        }

        if self.member && mine != self.incarnation {
            self.lose_everything(step);
        }
        if view.epoch() > self.epoch || !self.member {
            self.epoch = view.epoch();
            self.member = true;
            self.incarnation = mine;
            self.recovered = Layer::None;
            self.finished = false;
            self.enter(membership, step);
        }

        if view.recovered >= Layer::Mirror && self.recovered < Layer::Mirror {
            let mut sends = Vec::new();
            self.master.mirrors_recovered(&mut sends);
            let mut out = Out::default();
            self.holder.reassert(&mut out);
            self.route(
                Out {
                    sends,
                    events: Vec::new(),
                },
                step,
            );
            self.route(out, step);
        }

        self.recovered = self.recovered.max(view.recovered);
        self.settle(now, step);
        if self.recovered >= Layer::Sld {
            self.memberships.settle();
        }
    }

    fn enter(&mut self, membership: Membership, step: &mut TokenEffects) {
        self.memberships.push(membership.clone());
        let old = std::mem::replace(&mut self.membership, membership);
        let memberships = self.memberships.clone();
        self.links.retain(|n, l| {
            self.membership.up.get(n) == Some(&l.incarnation)
                && old.up.get(n) == Some(&l.incarnation)
        });

        for link in self.links.values_mut() {
            let is_meaningless = |m: &Msg| match m {
                Msg::Reassert { .. }
                | Msg::ReassertAll
                | Msg::OpensKnown
                | Msg::Carried { .. }
                | Msg::CarriedMany { .. }
                | Msg::Changed { .. }
                | Msg::Missed { .. } => true,
                Msg::Unreserve { blocks } => blocks
                    .iter()
                    .any(|b| memberships.moved(crate::tokens::message::region_of(*b))),
                m => m.object().is_some_and(|o| memberships.moved(o)),
            };
            for m in link.unacked().filter(|m| is_meaningless(m)) {
                *m = Msg::Nothing;
            }

            link.resend();
        }

        for (n, i) in &self.membership.up {
            if *n != self.me {
                self.links.entry(*n).or_insert_with(|| Link::new(*i));
            }
        }

        self.master
            .epoch(self.me, &self.membership, &self.memberships);
        let mut out = Out::default();
        self.holder
            .epoch(&self.membership, &self.memberships, &mut out);
        self.route(out, step);

        let epoch = self.epoch;
        let mut ready = Vec::new();
        for (node, kept) in &mut self.early {
            kept.retain(|e| e.epoch >= epoch);
            while kept.front().is_some_and(|e| e.epoch == epoch) {
                ready.extend(kept.pop_front().map(|e| (*node, e)));
            }
        }

        for (node, envelope) in ready {
            self.deliver(node, envelope, step);
        }
    }

    fn lose_everything(&mut self, step: &mut TokenEffects) {
        self.member = false;
        self.serving = false;
        self.finished = false;
        self.recovered = Layer::None;
        self.memberships = Memberships::default();
        self.membership = Membership::default();
        self.master = Master::default();
        self.links.clear();
        self.early.clear();
        self.local.clear();
        self.holder.reset();
        step.events.clear();
        step.envelopes.clear();
        step.reset = true;
    }

    /// Handles an envelope. The shell must have advanced the node's clock to the envelope's.
    pub fn receive(
        &mut self,
        now: Instant,
        from: NodeId,
        envelope: Envelope,
        step: &mut TokenEffects,
    ) {
        self.holder.pass_time(now);
        if envelope.epoch > self.epoch || (envelope.epoch == self.epoch && !self.member) {
            let kept = self.early.entry(from).or_default();
            if kept.len() < EARLY_MAX {
                kept.push_back(envelope);
            }
            return;
        }
        if envelope.epoch == self.epoch {
            self.deliver(from, envelope, step);
        }
        self.settle(now, step);
    }

    fn deliver(&mut self, from: NodeId, envelope: Envelope, step: &mut TokenEffects) {
        if envelope.to != self.incarnation {
            return;
        }

        let Some(link) = self
            .links
            .get_mut(&from)
            .filter(|l| l.incarnation == envelope.from)
        else {
            return;
        };

        for msg in link.receive(envelope) {
            if msg.fits() {
                self.act(from, msg, step);
            } else {
                tracing::warn!(node = %from, "ignored a token message with impossible numbers");
            }
        }
    }

    fn act(&mut self, from: NodeId, msg: Msg, step: &mut TokenEffects) {
        let mut out = Out::default();
        match msg {
            Msg::Grant { .. }
            | Msg::Denied { .. }
            | Msg::Revoke { .. }
            | Msg::Forgotten { .. }
            | Msg::Opened { .. }
            | Msg::Openers { .. }
            | Msg::ReaderWaits { .. }
            | Msg::Missed { .. }
            | Msg::Carried {
                is_release: false, ..
            }
            | Msg::CarriedMany {
                is_release: false, ..
            }
            | Msg::OpensKnown => self.holder.receive(from, msg, &mut out),
            Msg::ReassertAll => self.holder.reassert_all(from, &self.memberships, &mut out),
            Msg::Nothing => {}
            _ => self.master.receive(from, msg, &mut out.sends),
        }

        self.route(out, step);
    }

    fn route(&mut self, out: Out, step: &mut TokenEffects) {
        step.events.extend(out.events);
        if !self.member {
            return;
        }
        for (to, msg) in out.sends {
            if to == self.me {
                self.local.push_back(msg);
            } else if let Some(link) = self.links.get_mut(&to) {
                link.push(msg);
            }
        }
    }

    /// Handles this node's messages to itself, and then emits the outgoing envelopes.
    fn settle(&mut self, now: Instant, step: &mut TokenEffects) {
        while let Some(msg) = self.local.pop_front() {
            self.act(self.me, msg, step);
        }
        let complete =
            self.recovered >= Layer::Mirror && self.master.complete() && self.holder.opens_known();
        if self.member && !self.finished && complete {
            self.finished = true;
            self.serving = true;
            step.finished = Some(self.epoch);
        }
        self.flush_links(now, false, step);
    }

    fn flush_links(&mut self, now: Instant, tick: bool, step: &mut TokenEffects) {
        let mut envelopes = Vec::new();
        for (node, link) in &mut self.links {
            let ack = tick && link.tick(now);
            link.envelopes(now, self.epoch, self.incarnation, ack, &mut envelopes);
            step.envelopes
                .extend(envelopes.drain(..).map(|e| (*node, e)));
        }
    }

    /// Sends acknowledgements, and resends overdue messages. The shell calls this about every 50
    /// ms.
    pub fn tick(&mut self, now: Instant, step: &mut TokenEffects) {
        self.flush_links(now, true, step);
    }

    /// Handles the end of a session with a node. Messages that may be lost are sent again with the
    /// next tick.
    pub fn session_ended(&mut self, node: NodeId) {
        if let Some(link) = self.links.get_mut(&node) {
            link.resend();
        }
    }

    /// Whether the node is a member of its epoch, and all masters know what it has open.
    pub fn serving(&self) -> bool {
        self.serving
    }

    /// See [`Master::waits`](master::Master::waits).
    pub fn waits(&self) -> &VecMap<(NodeId, NodeId), u64> {
        self.master.waits()
    }

    /// See [`Master::holders`](master::Master::holders).
    pub fn holders(&self, object: crate::api::ObjectId) -> Vec<NodeId> {
        self.master.holders(object)
    }

    /// See [`Master::regions_of`](master::Master::regions_of).
    pub fn regions_of(&self, node: NodeId) -> Vec<crate::api::ObjectId> {
        self.master.regions_of(node)
    }

    /// The incarnation in which this node holds its tokens.
    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// The master of an object.
    pub fn master_of(&self, object: crate::api::ObjectId) -> Option<NodeId> {
        self.membership.master(object).map(|m| m.0)
    }

    /// Panics if an invariant is broken.
    pub fn check_invariants(&self) {
        self.holder.check_invariants();
        self.master.check_invariants();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{Mode, ObjectId};
    use mirror::REGION_BLOCKS;

    /// Counts the grants for a peer that asserts one region of many mirrors, and then asks for it.
    fn grants(region: u32, seq: u64) -> usize {
        let config = cluster::testing::test_config(2, 2, REGION_BLOCKS).into();
        let mut node = Tokens::new(NodeId(2), 16);
        let mut step = TokenEffects::default();
        node.view(
            Instant(0),
            &View {
                me: NodeId(2),
                config,
                recovered: Layer::Mirror,
                member: true,
            },
            &mut step,
        );

        let objects = (u32::MAX - 16..=u32::MAX).map(|mirror| ObjectId::Region(mirror, region));
        let tokens = objects
            .clone()
            .map(|object| message::Asserted {
                object,
                mode: Mode::Shared,
                seq,
            })
            .collect();

        let epochs = node.memberships.epochs();
        let mut messages = vec![Msg::Reassert {
            epochs,
            full: true,
            tokens,
            opens: vec![],
            reserved: vec![],
            last: true,
        }];
        messages.extend(objects.clone().map(|object| Msg::Request {
            object,
            mode: Mode::Exclusive,
            steal: true,
        }));
        messages.extend(objects.map(|object| Msg::Revoke {
            object,
            seq,
            keep: None,
        }));

        let from = Incarnation(1);
        let to = Incarnation(1);
        let envelope = Envelope {
            epoch: Epoch(1),
            clock: 0,
            from,
            to,
            ack: 0,
            first: 1,
            messages,
        };
        node.receive(Instant(0), NodeId(1), envelope, &mut step);
        step.envelopes
            .iter()
            .flat_map(|(_, sent)| &sent.messages)
            .filter(|msg| matches!(msg, Msg::Grant { .. }))
            .count()
    }

    #[test]
    fn nodes_ignore_messages_with_impossible_numbers() {
        let last = u32::MAX / REGION_BLOCKS;
        assert!(grants(last, 1) > 0);
        assert_eq!((grants(last + 1, 1), grants(1, u64::MAX)), (0, 0));
    }
}
