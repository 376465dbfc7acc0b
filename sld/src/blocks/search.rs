//! The order in which a node looks for space. This core decides `ENOSPC`, each wait, and the cause
//! that the wait names.
//!
//! A *round* has these steps. The shell tries the node's own regions after each of them.
//! 1. Regions that no node leases, and then the blocks that this node has just freed.
//! 2. New mirrors from the pool.
//! 3. The node's regions for the other use, and then the regions of other nodes. A large file first
//!    takes the regions that other nodes lease without using them.
//! 4. A fresh count of the free blocks.
//! 5. The files that other nodes have removed, but not freed yet. Another round follows.
//! 6. The space of stand-ins for absent copies. The search then waits for the pool.
//!
//! If structures have mirrors of their own, a round covers only the mirrors of its use. After step
//! 4 the search may *spill*: its further rounds cover all mirrors.
//!
//! Invariants:
//! - The search ends without space only if the fresh count shows no block that it has not proved
//!   unusable, the pool expects no space, and the mirrors have stayed the same for the whole round.
//!   The other nodes have freed their removed files before that round, unless the recalls rest
//!   (`recalls`).
//! - The pool does not grow while a mirror is late, because the new mirrors would use the same
//!   disks.
//! - A wish takes no region from another node, and never waits for a change.
//!
//! Excludes: the work of the steps (`shell::search`), and the places of new mirrors
//! (`cluster::planner`).

use super::allocator::RegionId;
use crate::api::{ReserveLeft, Use};
use crate::calls::Cause;
use cluster::config::Purpose;
use cluster::{Revision, VecMap};

/// For wishes, a file system takes mirrors from the pool until it has this many free blocks: 8 GiB.
const SPARE_MAX: u64 = 2 << 20;
/// It never takes more than one part in this many of the pool's space.
const SPARE_SHARE: u64 = 8;

/// The reason for a search.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Goal {
    /// An operation needs blocks.
    Blocks,
    /// A write that must not fail needs blocks. It may take half of those below the floor.
    PromisedWrite,
    /// A removal needs blocks. It may take those below the floor.
    Removal,
    /// A repair needs blocks. It may take those below the floor, and use the suspect mirrors last.
    Repair,
    /// An operation would like a special place, and can do without it.
    #[default]
    Wish,
}

impl Goal {
    /// How much it must leave of the blocks that the allocator keeps for removals.
    pub fn reserve_left(self) -> ReserveLeft {
        match self {
            Goal::Blocks | Goal::Wish => ReserveLeft::All,
            Goal::PromisedWrite => ReserveLeft::Half,
            Goal::Removal | Goal::Repair => ReserveLeft::Nothing,
        }
    }

    /// Whether it may take some of those blocks.
    pub fn passes_floor(self) -> bool {
        self.reserve_left() != ReserveLeft::All
    }
}

/// The shell's next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Next {
    /// Wait for the node's lease.
    AwaitCluster,
    /// Wait until no other search of this node has the lock.
    AwaitLock,
    /// Wait for the end of this node's promise.
    AwaitPromise,
    /// Wait until copies have vacated more space.
    AwaitPool,
    /// Make the other nodes free their removed files, and wait a moment for that. The result is
    /// `Late` until all have done so.
    AwaitFrees,
    /// Ask the cluster to drop stand-ins, so that the pool gets their space.
    ReclaimStandIns,
    /// Wait a moment.
    Pause,
    /// Lease a region that no other node has.
    Lease,
    /// Make this node's frees durable, so that their blocks come back.
    FlushFrees,
    /// Ask the pool for mirrors.
    Grow,
    /// Let structures and data share this node's regions, unless a large file gets an unused one.
    Share,
    /// Take a region from another node.
    Steal,
    /// Ask the mirrors for their free blocks.
    Count,
    /// Use the mirrors of the other purpose too from now on.
    Spill,
    /// Use the suspect mirrors from now on.
    EnterSuspects,
    /// Give up for now, because other nodes may want what the operation holds. Only absent or
    /// suspect mirrors may have space.
    OutOfReach,
    /// Give up: there is no space for this goal.
    Full,
}

impl Next {
    /// Whether the search has the lock when this step ends. The other steps can take long, and
    /// others may find space meanwhile.
    pub fn has_lock(self) -> bool {
        matches!(
            self,
            Next::AwaitLock
                | Next::Lease
                | Next::Grow
                | Next::Share
                | Next::Steal
                | Next::Count
                | Next::Spill
                | Next::EnterSuspects
        )
    }
}

/// The result of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SearchResult {
    /// The step may have brought free blocks, or has shown some.
    Something,
    /// The mirrors within reach have nothing for this step. A wait also has this result.
    Nothing,
    /// No region suits a wish, although the mirrors have this many free blocks.
    Scraps(u64),
    /// The mirrors have this many free blocks, but no hole that suits a long file.
    ShortHoles(u64),
    /// The step has not asked for all regions.
    Unsure,
    /// A mirror, the token of a region or another node's answer is late, in this step or since an
    /// earlier one.
    Late(Cause),
}

/// The facts from which the node chooses a step.
#[derive(Clone, Copy, Debug, Default)]
pub struct Situation {
    /// The node has no lease.
    pub is_cut_off: bool,
    /// The revision of the configuration.
    pub revision: Revision,
    /// The revision that the allocator has entered.
    pub entered: Revision,
    /// A promise keeps the allocator out of some mirrors until that revision ends.
    pub is_withholding: bool,
    /// The number of blocks that the file system can take from the pool.
    pub free_space: u64,
    /// The same, once copies have vacated their areas.
    pub space_soon: u64,
    /// The file system could grow if stand-ins went.
    pub can_reclaim_stand_ins: bool,
    /// An extension should wait for the zeroing.
    pub is_early: bool,
    /// Some frees of this node are not durable yet.
    pub has_leaving: bool,
    /// The node may ask the others to free their removed files.
    pub may_recall: bool,
    /// The node's regions for the other use have free blocks.
    pub has_other_use: bool,
    /// The search covers only the mirrors of its use, and may turn to the others.
    pub may_spill: bool,
    /// Some mirrors are out of reach.
    pub has_away: bool,
    /// Some mirrors wait for a repair.
    pub has_suspects: bool,
}

/// One search for space.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Search {
    goal: Goal,
    is_for_structures: bool,
    last: Option<Next>,
    /// The allocator's revision at the start of this round, and whether some mirrors were suspect
    /// then.
    began: (Revision, bool),
    /// The pool's space when this round asked for mirrors. The round asks again only if there is
    /// more.
    asked_at: u64,
    has_flushed: bool,
    has_grown: bool,
    has_recalled: bool,
    has_spilled: bool,
    is_in_suspects: bool,
    /// The last cause that has held up the search. It stays the cause during the next round, which
    /// only checks whether it is gone.
    obstacle: Option<Cause>,
    /// The regions that this node has leased in vain, each with the number of free blocks that its
    /// mirror had reported.
    spent: VecMap<RegionId, u32>,
}

impl Search {
    /// Begins a search.
    pub fn new(goal: Goal) -> Search {
        Search {
            goal,
            ..Search::default()
        }
    }

    /// Begins a search in the mirrors of a use.
    pub fn for_use(goal: Goal, use_: Use) -> Search {
        Search {
            is_for_structures: use_ == Use::Meta,
            ..Search::new(goal)
        }
    }

    /// Chooses the next step, because the node's own regions have no block. `found` is the result
    /// of the last step.
    pub fn next(&mut self, found: SearchResult, now: Situation) -> Next {
        self.has_recalled |= (self.last, found) == (Some(Next::AwaitFrees), SearchResult::Nothing);
        let next = if self.goal == Goal::Wish {
            self.for_wish(found, now)
        } else {
            self.for_need(found, now)
        };
        let expects_space = now.is_early || now.space_soon > now.free_space;
        self.obstacle = match found {
            _ if matches!(next, Next::AwaitPool | Next::ReclaimStandIns) => Some(Cause::Pool),
            SearchResult::Late(cause) => Some(cause),
            SearchResult::Nothing => self
                .obstacle
                .filter(|cause| *cause != Cause::Pool || expects_space),
            SearchResult::Something
            | SearchResult::Scraps(_)
            | SearchResult::ShortHoles(_)
            | SearchResult::Unsure => None,
        };

        match next {
            Next::Lease => {
                self.began = (now.entered, now.has_suspects);
                self.asked_at = 0;
            }
            Next::Grow => {
                self.has_grown = true;
                self.asked_at = now.free_space;
            }
            Next::Spill => self.has_spilled = true,
            Next::FlushFrees => self.has_flushed = true,
            Next::EnterSuspects => self.is_in_suspects = true,
            _ => {}
        }

        *self.last.insert(next)
    }

    fn for_need(&self, found: SearchResult, now: Situation) -> Next {
        let can_grow = now.free_space > self.asked_at;
        let needs_stand_ins = now.can_reclaim_stand_ins
            && !can_grow
            && now.space_soon <= now.free_space
            && !self.is_outdated(now);
        match (self.last.filter(|last| last.has_lock()), found) {
            _ if now.is_cut_off => Next::AwaitCluster,
            _ if now.is_withholding => Next::AwaitPromise,
            (None, _) => Next::AwaitLock,
            (Some(Next::Count), _) if now.has_away && now.may_spill => Next::Spill,
            (Some(Next::Count), SearchResult::Nothing) if now.has_away && needs_stand_ins => {
                Next::ReclaimStandIns
            }
            (Some(Next::Count), _) if now.has_away => Next::OutOfReach,
            (Some(Next::Count), SearchResult::Nothing) if !can_grow && !self.is_outdated(now) => {
                self.last_resort(now)
            }
            (Some(Next::Count), _) => Next::Pause,
            (Some(Next::AwaitLock | Next::Share | Next::Spill | Next::EnterSuspects), _)
            | (_, SearchResult::Something) => Next::Lease,
            (Some(Next::Lease | Next::Steal), SearchResult::Nothing)
                if now.has_leaving && !self.has_flushed =>
            {
                Next::FlushFrees
            }
            (Some(Next::Lease | Next::Steal), SearchResult::Nothing) if can_grow => self.grow(now),
            (Some(Next::Lease | Next::Grow), _) if now.has_other_use => Next::Share,
            (Some(Next::Lease | Next::Grow), _) => Next::Steal,
            // The holder may be unable to flush into a mirror that is away.
            (_, SearchResult::Unsure | SearchResult::Late(Cause::Token(_)))
                if now.has_away && can_grow =>
            {
                self.grow(now)
            }
            (_, SearchResult::Unsure | SearchResult::Late(_)) if !now.has_away => Next::Pause,
            _ => Next::Count,
        }
    }

    fn grow(&self, now: Situation) -> Next {
        if self.is_outdated(now) {
            Next::Pause
        } else if now.is_early {
            Next::AwaitPool
        } else {
            Next::Grow
        }
    }

    /// Chooses the step after a whole round has found nothing.
    fn last_resort(&self, now: Situation) -> Next {
        let has_seen_all = !now.has_suspects || self.is_in_suspects;
        match self.goal {
            _ if now.may_spill => Next::Spill,
            _ if now.space_soon > now.free_space => Next::AwaitPool,
            _ if has_seen_all && now.may_recall && !self.has_recalled => Next::AwaitFrees,
            _ if now.can_reclaim_stand_ins => Next::ReclaimStandIns,
            _ if has_seen_all => Next::Full,
            Goal::Repair => Next::EnterSuspects,
            Goal::Blocks | Goal::PromisedWrite | Goal::Removal | Goal::Wish => Next::OutOfReach,
        }
    }

    fn for_wish(&self, found: SearchResult, now: Situation) -> Next {
        let may_grow = !self.has_grown && self.grow(now) == Next::Grow;
        match (self.last, found) {
            _ if now.is_cut_off || now.has_away || now.has_suspects => Next::Full,
            (None, _) => Next::AwaitLock,
            (Some(Next::AwaitLock), _) | (Some(Next::Grow), SearchResult::Something) => Next::Lease,
            (_, SearchResult::Scraps(free))
                if may_grow && free < SPARE_MAX.min(now.free_space / SPARE_SHARE) =>
            {
                Next::Grow
            }
            // The pool keeps at least half of the free space for other file systems.
            (_, SearchResult::ShortHoles(free)) if may_grow && free < now.free_space => Next::Grow,
            _ => Next::Full,
        }
    }

    /// Whether this round may have missed mirrors: new ones, repaired ones, or those of a promise,
    /// which ends with its revision.
    fn is_outdated(&self, now: Situation) -> bool {
        self.began != (now.revision.max(now.entered), now.has_suspects)
    }

    /// The cause of the caller's wait during the current step.
    pub fn cause(&self) -> Cause {
        match self.last {
            Some(Next::AwaitCluster | Next::Grow) => Cause::Cluster,
            Some(Next::AwaitPromise) => Cause::Promise,
            Some(Next::FlushFrees) => Cause::Writes,
            Some(Next::AwaitFrees) => Cause::Notice,
            _ => self.obstacle.unwrap_or(Cause::Space),
        }
    }

    /// The reason for the search.
    pub fn goal(&self) -> Goal {
        self.goal
    }

    /// The purpose of the mirrors that the search prefers; `None` once it has spilled.
    pub fn purpose(&self) -> Option<Purpose> {
        if self.has_spilled {
            None
        } else if self.is_for_structures {
            Some(Purpose::Structures)
        } else {
            Some(Purpose::Data)
        }
    }

    /// Whether the search may use the suspect mirrors.
    pub fn is_in_suspects(&self) -> bool {
        self.is_in_suspects
    }

    /// Records that the lease of a region has brought no usable block, although its mirror reports
    /// this many free ones.
    pub fn note_spent(&mut self, region: RegionId, free: u32) {
        self.spent.insert(region, free);
    }

    /// Whether a region with this many free blocks may have a usable one.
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
    fn steps(found: SearchResult, now: Situation, count: usize) -> Vec<Next> {
        let mut search = Search::new(Goal::Blocks);
        (0..count).map(|_| search.next(found, now)).collect()
    }

    fn with_space() -> Situation {
        Situation {
            free_space: 800,
            space_soon: 800,
            ..Situation::default()
        }
    }

    #[test]
    fn a_fresh_count_precedes_the_end() {
        let steps = steps(
            SearchResult::Nothing,
            Situation {
                has_leaving: true,
                ..with_space()
            },
            9,
        );
        assert_eq!(
            steps,
            [
                AwaitLock, Lease, FlushFrees, AwaitLock, Lease, Grow, Steal, Count, Full
            ]
        );
    }

    #[test]
    fn a_whole_round_follows_the_recall() {
        let steps = steps(
            SearchResult::Nothing,
            Situation {
                may_recall: true,
                ..Situation::default()
            },
            10,
        );
        assert_eq!(
            steps,
            [
                AwaitLock, Lease, Steal, Count, AwaitFrees, AwaitLock, Lease, Steal, Count, Full
            ]
        );
    }

    #[test]
    fn stand_ins_go_only_before_the_end() {
        let now = Situation {
            may_recall: true,
            can_reclaim_stand_ins: true,
            ..Situation::default()
        };
        let round = [AwaitLock, Lease, Steal, Count];
        let expected = [&round[..], &[AwaitFrees], &round, &[ReclaimStandIns]].concat();
        assert_eq!(steps(SearchResult::Nothing, now, 10), expected);
    }

    #[test]
    fn a_spill_lies_between_whole_rounds() {
        for (has_away, end) in [(false, Full), (true, OutOfReach)] {
            let mut search = Search::for_use(Goal::Blocks, Use::Meta);
            let round = [Lease, Grow, Steal, Count];
            for expected in [&[AwaitLock][..], &round, &[Spill], &round, &[end]].concat() {
                let now = Situation {
                    may_spill: search.purpose().is_some(),
                    has_away,
                    ..with_space()
                };
                assert_eq!(search.next(SearchResult::Nothing, now), expected);
            }
        }
    }

    #[test]
    fn an_absent_mirror_stops_no_growth() {
        let now = Situation {
            has_away: true,
            ..with_space()
        };
        assert_eq!(
            steps(SearchResult::Nothing, now, 6),
            [AwaitLock, Lease, Grow, Steal, Count, OutOfReach]
        );
        let stuck = SearchResult::Late(Cause::Token(crate::ObjectId::Region(1, 0)));
        assert_eq!(steps(stuck, now, 4), [AwaitLock, Lease, Steal, Grow]);
    }

    #[test]
    fn silence_never_means_full() {
        for found in [
            SearchResult::Unsure,
            SearchResult::Late(Cause::Mirror(MirrorId(1))),
        ] {
            assert_eq!(
                steps(found, with_space(), 6),
                [AwaitLock, Lease, Steal, Pause, AwaitLock, Lease]
            );
        }
    }

    #[test]
    fn windows_take_little_from_the_pool() {
        let steps = |free, now| {
            let mut search = Search::new(Goal::Wish);
            let scraps = SearchResult::Scraps(free);
            [
                SearchResult::Nothing,
                SearchResult::Nothing,
                scraps,
                SearchResult::Something,
                scraps,
            ]
            .map(|found| search.next(found, now))
        };

        assert_eq!(
            steps(99, with_space()),
            [AwaitLock, Lease, Grow, Lease, Full]
        );
        assert_eq!(steps(100, with_space())[2], Full);
        assert_eq!(
            steps(
                99,
                Situation {
                    is_early: true,
                    ..with_space()
                }
            )[2],
            Full
        );
    }

    #[test]
    fn long_files_leave_the_pool_its_half() {
        for (free, last) in [(799, Grow), (800, Full)] {
            let mut search = Search::new(Goal::Wish);
            let results = [
                SearchResult::Nothing,
                SearchResult::Nothing,
                SearchResult::ShortHoles(free),
            ];
            let steps = results.map(|found| search.next(found, with_space()));
            assert_eq!(steps, [AwaitLock, Lease, last]);
        }
    }

    #[test]
    fn only_new_free_blocks_prolong_a_search() {
        let mut search = Search::default();
        let region = (MirrorId(1), 0);
        assert!(search.has_hope(region, 1));
        search.note_spent(region, 2);
        assert!(!search.has_hope(region, 2) && search.has_hope(region, 3));
    }
}
