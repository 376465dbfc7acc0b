//! Flow control: how many bytes may wait in the link to each peer, and which mirror sends next.
//!
//! A link carries this node's writes and its replies to the peer. Each has a share of the peer's
//! window for large messages, and one for small messages. So a stream holds up an `fsync` or a read
//! only for as long as the link needs to send the window.
//!
//! Invariants:
//! - Bytes count until they have left this node, not until the peer answers. A peer always reads
//!   its links. So no sender waits for a disk of the peer, or for the peer's own window.
//! - Writes exceed their share by at most two groups for each copy on the peer.
//! - Mirrors that wait take turns, also if their groups need several links. A full link holds up
//!   only its own mirrors.
//!
//! Excludes: the queue of replies (`shell::mirror::replies`), the order of a mirror's groups
//! (`client`).

use cluster::{MirrorId, NodeId, VecMap};

/// The class of a message, which selects its share of the window.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Size {
    Small,
    Large,
}

impl Size {
    pub(crate) fn of(bytes: usize) -> Size {
        if bytes <= Size::Small.share() {
            Size::Small
        } else {
            Size::Large
        }
    }

    /// The bytes of this class that may wait in a link. Streams have messages of about 1 MiB. The
    /// link sends one while the next one waits, so a fast network never idles.
    pub(crate) fn share(self) -> usize {
        match self {
            Size::Small => 256 << 10,
            Size::Large => 2 << 20,
        }
    }
}

#[derive(Debug, Default)]
struct Share {
    used: usize,
    /// Bytes that have left while mirrors waited. They count as used until the next round, so that
    /// no newcomer takes them.
    freed: usize,
    /// A mirror that found space here, but not in another link. It may send here even if others
    /// have taken the space since.
    promised: Option<MirrorId>,
}

/// The writes of this node that wait in its links.
#[derive(Debug, Default)]
pub(crate) struct Window {
    shares: VecMap<(NodeId, Size), Share>,
    /// The mirrors that wait for space, each with its place in the line.
    line: VecMap<MirrorId, u64>,
    last_place: u64,
    rounds: u64,
}

impl Window {
    /// Takes space for a group in the links to all `peers`, or in none. If it returns false, a
    /// later `next_round` names the mirror.
    pub(crate) fn take(&mut self, mirror: MirrorId, peers: &[NodeId], bytes: usize) -> bool {
        let size = Size::of(bytes);
        let mut fits = true;
        for peer in peers {
            let share = self.shares.entry((*peer, size)).or_default();
            if share.used < size.share() {
                share.promised.get_or_insert(mirror);
            } else {
                fits &= share.promised == Some(mirror);
            }
        }

        if !fits {
            self.last_place += 1;
            self.line.entry(mirror).or_insert(self.last_place);
            return false;
        }

        self.line.remove(&mirror);
        for ((peer, of), share) in &mut self.shares {
            share.promised.take_if(|promised| *promised == mirror);
            if *of == size {
                // A peer has two copies while one of them moves between its disks.
                share.used += bytes * peers.iter().filter(|other| *other == peer).count();
            }
        }
        true
    }

    /// Records that a group has left the link to a peer, or was lost there. Returns whether the
    /// caller must call `next_round`.
    pub(crate) fn give_back(&mut self, peer: NodeId, bytes: usize) -> bool {
        let share = self.shares.entry((peer, Size::of(bytes))).or_default();
        if self.line.is_empty() {
            share.used -= bytes;
        } else {
            share.freed += bytes;
        }
        !self.line.is_empty()
    }

    /// Returns the mirrors that wait, in the order in which they must try again. `ahead` gives the
    /// bytes that a mirror must send before its next small group, if it has one. An `fsync` may
    /// wait for that group, so half of the turns favour it.
    pub(crate) fn next_round(
        &mut self,
        ahead: impl Fn(MirrorId) -> Option<usize>,
    ) -> Vec<MirrorId> {
        for share in self.shares.values_mut() {
            share.used -= std::mem::take(&mut share.freed);
        }

        let mut line: Vec<MirrorId> = self.line.keys().copied().collect();
        self.rounds += 1;

        // Plain alternation could fall into step with two links, and give all turns of one link to
        // small groups.
        let favours = self.rounds.count_ones() % 2 == 1;
        line.sort_by_cached_key(|mirror| {
            (
                favours
                    .then(|| ahead(*mirror))
                    .flatten()
                    .unwrap_or(usize::MAX),
                self.line[mirror],
            )
        });
        line
    }

    /// Forgets the mirrors that no longer have a group for the links.
    pub(crate) fn retain(&mut self, waits: impl Fn(MirrorId) -> bool) {
        self.line.retain(|mirror, _| waits(*mirror));
        self.shares.retain(|_, share| {
            share.promised.take_if(|mirror| !waits(*mirror));
            share.used > 0 || share.promised.is_some()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;
    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    /// Lets one group leave, and returns the mirrors that then send. Each mirror always has another
    /// group.
    fn leave(window: &mut Window, peer: NodeId, peers: &[&[NodeId]]) -> Vec<u32> {
        assert!(window.give_back(peer, MIB));
        let mut sent = Vec::new();
        for mirror in window.next_round(|_| None) {
            while window.take(mirror, peers[mirror.0 as usize], MIB) {
                sent.push(mirror.0);
            }
        }
        sent
    }

    fn filled(peers: &[&[NodeId]]) -> Window {
        let mut window = Window::default();
        for (mirror, peers) in (0..).zip(peers) {
            while window.take(MirrorId(mirror), peers, MIB) {}
        }
        window
    }

    #[test]
    fn mirrors_take_turns_in_a_link() {
        let peers: [&[NodeId]; 3] = [&[A], &[A], &[A]];
        let mut window = filled(&peers);
        let sent: Vec<u32> = (0..6).flat_map(|_| leave(&mut window, A, &peers)).collect();
        assert_eq!(sent, [0, 1, 2, 0, 1, 2]);

        window.give_back(A, MIB);
        assert!(
            !window.take(MirrorId(3), &[A], MIB),
            "a newcomer waits for its turn"
        );
        assert!(
            window.take(MirrorId(4), &[A], 4096),
            "a small group passes the line"
        );
        assert!(window.take(MirrorId(5), &[B], MIB), "another link has room");
    }

    /// The two links never have space at the same time.
    #[test]
    fn a_group_for_two_links_never_starves() {
        let peers: [&[NodeId]; 3] = [&[A], &[B], &[A, B]];
        let mut window = filled(&peers);
        let sent: Vec<u32> = [A, B]
            .repeat(30)
            .into_iter()
            .flat_map(|peer| leave(&mut window, peer, &peers))
            .collect();
        for mirror in 0..3 {
            assert!(
                sent.iter().filter(|sent| **sent == mirror).count() >= 10,
                "{sent:?}"
            );
        }

        assert!(window.shares.values().all(|share| share.used <= 4 * MIB));
    }

    #[test]
    fn a_stuck_link_holds_up_no_other() {
        let peers: [&[NodeId]; 3] = [&[A], &[B], &[A, B]];
        let mut window = filled(&peers);
        for _ in 0..5 {
            assert_eq!(leave(&mut window, A, &peers), [0]);
        }
    }
}
