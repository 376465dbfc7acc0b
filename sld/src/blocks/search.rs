//! The order in which a node looks for space. This core decides `ENOSPC`.
//!
//! 1. The regions that the node leases. The shell tries them before every step.
//! 2. Regions that no node leases, and then the blocks that this node has just freed.
//! 3. New mirrors from the pool.
//! 4. The node's regions for the other use, and then the regions of other nodes.
//! 5. A fresh count of the free blocks.
//!
//! Invariant: the search ends without space only if the fresh count shows no block that it has not proved unusable.
//!
//! Excludes: the requests for regions (`shell::lease`), and the places of new mirrors (`cluster::planner`).

use super::allocator::RegionId;
use std::collections::BTreeMap;

/// The shell's next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Lease a region that no other node has.
    Lease,
    /// Make this node's frees durable, so that their blocks come back.
    FlushFrees,
    /// Ask the pool for mirrors.
    Grow,
    /// Let structures and data share this node's regions.
    Share,
    /// Take a region from another node.
    Steal,
    /// Ask the mirrors for their free blocks.
    Count,
    /// Wait a moment.
    Pause,
    /// Give up for now: only mirrors out of reach may have space.
    OutOfReach,
    /// Give up: the file system is full.
    Full,
}

/// The result of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Found {
    /// The step may have brought free blocks, or has shown some.
    Something,
    /// The mirrors within reach have nothing for this step.
    Nothing,
    /// The step has not seen everything: a reply is late, or there are too many regions to ask for.
    Unsure,
}

/// The facts from which the node chooses a step.
#[derive(Clone, Copy, Debug, Default)]
pub struct Situation {
    /// The pool has room for the file system.
    pub can_grow: bool,
    /// Some frees of this node are not durable yet.
    pub has_leaving: bool,
    /// The node's regions for the other use have free blocks.
    pub has_other_use: bool,
    /// Some mirrors are out of reach.
    pub has_away: bool,
}

/// One search for space.
#[derive(Clone, Debug, Default)]
pub struct Search {
    last: Option<Next>,
    has_flushed: bool,
    /// Whether the pool has refused in this round.
    is_refused: bool,
    /// The regions that this node has leased in vain, each with the number of free blocks that its mirror had reported.
    spent: BTreeMap<RegionId, u32>,
}

impl Search {
    /// Chooses the next step. `found` is the result of the last one.
    pub fn next(&mut self, found: Found, now: Situation) -> Next {
        self.is_refused |= (self.last, found) == (Some(Next::Grow), Found::Nothing);
        let grows = now.can_grow && !self.is_refused;
        let share_or_steal = if now.has_other_use { Next::Share } else { Next::Steal };
        let next = match (self.last, found) {
            (Some(Next::Count), _) if now.has_away => Next::OutOfReach,
            (Some(Next::Count), Found::Nothing) => Next::Full,
            (Some(Next::Count), _) => Next::Pause,
            (None | Some(Next::FlushFrees | Next::Share | Next::Pause | Next::OutOfReach | Next::Full), _)
            | (_, Found::Something) => {
                self.is_refused = false;
                Next::Lease
            }
            (Some(Next::Lease | Next::Steal), Found::Nothing) if now.has_leaving && !self.has_flushed => Next::FlushFrees,
            (Some(Next::Lease | Next::Steal), Found::Nothing) if grows => Next::Grow,
            (Some(Next::Lease | Next::Grow), _) => share_or_steal,
            // The holder may be unable to flush into a mirror that is away.
            (Some(Next::Steal), Found::Unsure) if now.has_away && grows => Next::Grow,
            (Some(Next::Steal), Found::Unsure) if !now.has_away => Next::Pause,
            (Some(Next::Steal), _) => Next::Count,
        };
        self.has_flushed |= next == Next::FlushFrees;
        self.last = Some(next);
        next
    }

    /// Records that the lease of a region has brought no usable block, although its mirror reports this many free ones.
    pub fn note_spent(&mut self, region: RegionId, free: u32) {
        self.spent.insert(region, free);
    }

    /// Whether a region with this many free blocks may have a usable one.
    #[must_use]
    pub fn has_hope(&self, region: RegionId, free: u32) -> bool {
        free > self.spent.get(&region).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::Next::*;
    use super::*;
    use cluster::MirrorId;

    /// The first steps of a search in which each step has the same result.
    fn steps(found: Found, now: Situation, count: usize) -> Vec<Next> {
        let mut search = Search::default();
        (0..count).map(|_| search.next(found, now)).collect()
    }

    #[test]
    fn a_fresh_count_precedes_the_end() {
        let now = Situation { can_grow: true, has_leaving: true, ..Situation::default() };
        assert_eq!(steps(Found::Nothing, now, 7), [Lease, FlushFrees, Lease, Grow, Steal, Count, Full]);
    }

    #[test]
    fn an_absent_mirror_stops_no_growth() {
        let now = Situation { can_grow: true, has_away: true, ..Situation::default() };
        assert_eq!(steps(Found::Nothing, now, 5), [Lease, Grow, Steal, Count, OutOfReach]);
    }

    #[test]
    fn silence_never_means_full() {
        let now = Situation { can_grow: true, ..Situation::default() };
        assert_eq!(steps(Found::Unsure, now, 4), [Lease, Steal, Pause, Lease]);
    }

    #[test]
    fn only_new_free_blocks_give_hope() {
        let (mut search, region) = (Search::default(), (MirrorId(1), 0));
        assert!(search.has_hope(region, 1));
        search.note_spent(region, 2);
        assert!(!search.has_hope(region, 2) && search.has_hope(region, 3));
    }
}
