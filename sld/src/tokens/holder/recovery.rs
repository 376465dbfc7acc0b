//! Takes the holder into a new epoch: it asserts its tokens to the new masters, or loses all of
//! them.

use super::{Holder, Out, is_for_operations};
use crate::api::ObjectId;
use crate::tokens::changes::Written;
use crate::tokens::message::{Asserted, Membership, Memberships, Msg, by_region, region_of};
use cluster::{BlockNo, NodeId, VecMap};

impl Holder {
    /// Begins a new epoch in which this node keeps what it holds.
    pub fn epoch(&mut self, membership: &Membership, memberships: &Memberships, out: &mut Out) {
        // Doubts from the previous epoch stay. Its masters may not have reported everything, but
        // the current ones will.
        if !self.doubts.is_empty()
            || membership
                .up
                .iter()
                .any(|(n, life)| self.membership.up.get(n) != Some(life))
        {
            self.doubts = membership.up.keys().copied().collect();
        }

        self.membership = membership.clone();
        self.carried = None;
        self.missed = None;
        self.unasserted = Some(memberships.clone());

        let mut moved = self.objects.asked();
        moved.retain(|object| memberships.moved(*object));
        for object in moved {
            self.ask_again(object, out);
        }
    }

    fn ask_again(&mut self, object: ObjectId, out: &mut Out) {
        if let Some(e) = self.objects.get_mut(&object)
            && let Some(mode) = e.asked
        {
            let steal = e.steal;
            self.send(
                object,
                Msg::Request {
                    object,
                    mode,
                    steal,
                },
                out,
            );
        }
    }

    /// Asserts to all masters this node's tokens on the objects that moved. Only requests about
    /// these objects were sent before.
    pub fn reassert(&mut self, out: &mut Out) {
        let Some(memberships) = self.unasserted.take() else {
            return;
        };
        let masters: Vec<NodeId> = self.membership.up.keys().copied().collect();
        self.assert_to(&masters, &memberships, false, out);
    }

    /// Asserts to one master everything that concerns it, and resends the requests to it.
    pub fn reassert_all(&mut self, master: NodeId, memberships: &Memberships, out: &mut Out) {
        if self.unasserted.is_some() {
            return; // `reassert` must come first, and the master will evaluate that again
        }

        self.assert_to(&[master], memberships, true, out);
        let is = |o: &ObjectId| self.membership.master(*o).map(|m| m.0) == Some(master);
        let mut asked = self.objects.asked();
        asked.retain(is);
        for object in asked {
            self.ask_again(object, out);
        }
    }

    fn assert_to(
        &mut self,
        masters: &[NodeId],
        memberships: &Memberships,
        full: bool,
        out: &mut Out,
    ) {
        const PART: usize = 16_384;
        #[derive(Default)]
        struct Parts {
            tokens: Vec<Asserted>,
            opens: Vec<ObjectId>,
            reserved: Vec<BlockNo>,
        }

        let membership = &self.membership;
        let concerned = |o| {
            membership
                .master(o)
                .map(|m| m.0)
                .filter(|m| masters.contains(m) && (full || memberships.moved(o)))
        };
        let mut concerned = by_region(concerned);
        let mut all: VecMap<NodeId, Parts> = masters
            .iter()
            .map(|master| (*master, Parts::default()))
            .collect();

        for object in self.objects.objects(..) {
            if let Some(parts) = concerned(object).and_then(|master| all.get_mut(&master))
                && let Some(e) = self.objects.get_mut(&object)
                && let Some(mode) = e.held
            {
                e.untold = false;
                parts.tokens.push(Asserted {
                    object,
                    mode,
                    seq: e.seq,
                });
            }
        }

        for object in &self.opens {
            if let Some(parts) = concerned(*object).and_then(|master| all.get_mut(&master)) {
                parts.opens.push(*object);
            }
        }

        for block in &self.reserved {
            if let Some(parts) =
                concerned(region_of(*block)).and_then(|master| all.get_mut(&master))
            {
                parts.reserved.push(*block);
            }
        }

        for (
            master,
            Parts {
                tokens,
                opens,
                reserved,
            },
        ) in all
        {
            let parts = tokens
                .len()
                .div_ceil(PART)
                .max(opens.len().div_ceil(PART))
                .max(reserved.len().div_ceil(PART))
                .max(1);
            let range_of = |n: usize, part: usize| (part * PART).min(n)..((part + 1) * PART).min(n);
            for part in 0..parts {
                let msg = Msg::Reassert {
                    epochs: memberships.epochs(),
                    full,
                    tokens: tokens[range_of(tokens.len(), part)].to_vec(),
                    opens: opens[range_of(opens.len(), part)].to_vec(),
                    reserved: reserved[range_of(reserved.len(), part)].to_vec(),
                    last: part + 1 == parts,
                };
                out.sends.push((master, msg));
            }
        }
    }

    /// Follows the revert of some objects. Their tokens stay, because these only keep the nodes
    /// apart. But the operations that use them have read abandoned blocks, and the regions have
    /// other free blocks now.
    pub fn revert(&mut self, has_reverted: impl Fn(ObjectId) -> bool, out: &mut Out) {
        for object in self.objects.objects(..) {
            if !is_for_operations(object) || !has_reverted(object) {
                continue;
            }

            if matches!(object, ObjectId::Region(..)) {
                self.give_up(object, out);
            } else if let Some(entry) = self.objects.get_mut(&object) {
                entry.has_abandoned_users = entry.used();
                entry.is_as_opened = false;
                entry.is_stamped = false;
                self.written.end(object);
            }
        }
    }

    /// Whether the operations that use an object have begun before a reset or a revert. They must
    /// not mix their old blocks with current ones.
    pub fn has_outdated_users(&self, object: ObjectId) -> bool {
        match self.objects.get(&object) {
            Some(entry) if entry.held.is_some() => entry.has_abandoned_users,
            _ => self.zombies(),
        }
    }

    /// Drops all tokens, because the node was declared dead. Waiting operations must ask again.
    /// Operations that still run must end before another one is admitted. The node's files are
    /// still open, and the node asserts them when the cluster readmits it.
    pub fn reset(&mut self) {
        self.generation += 1;
        let used = self
            .objects
            .iter()
            .filter(|(object, _)| is_for_operations(**object));
        let users: u64 = used
            .map(|(_, e)| u64::from(e.readers) + u64::from(e.writer))
            .sum();
        self.zombies += users;
        self.objects.clear();
        self.reserved.clear();
        self.idle.clear();
        self.waits = super::Waits::default();
        self.written = Written::default();
        self.held_count = 0;

        // This node cannot know which nodes join while it is away. So it will treat all of them as
        // new.
        self.membership = Membership::default();
        self.doubts.clear();
        self.unasserted = Some(Memberships::default());
    }
}
