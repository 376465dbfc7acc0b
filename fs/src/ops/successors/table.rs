//! The successors of each program that may not be durable yet.
//!
//! Bounds: a sweep forgets the durable ones, so the disk's limit of dirty blocks bounds the table.
//!
//! Excludes: the disk. The caller says what is durable.

use crate::store::call::ProgramId;
use crate::store::inode::{Ino, Parent};
use cluster::{BlockNo, MirrorId};
use sld::CommitMark;
use smallvec::SmallVec;
use std::collections::{BTreeMap, VecDeque};

/// Each original waits for a successor with at most so much unsynced data.
pub(super) const SMALL_BYTES: u64 = 64 << 10;
/// Maximum number of edges from one change to successors. Without it, many removals after many
/// renames would need the product of both numbers.
pub(super) const EDGES_MAX: usize = 64;
/// A removal with this many edges becomes their proxy in its directory. See `Proxy`.
pub(super) const PROXY_EDGES_MIN: usize = 4;
/// Maximum number of times that a program's waiting changes alternate between mirrors. Each time
/// can add a round trip to its next `fsync`.
pub(super) const HOPS_MAX: usize = 64;
/// Maximum number of created names that the table keeps for a program. The others count as old.
const CREATED_MAX: usize = 16;
/// The number of a program's last successors that the table finds without a search.
const RECENT_MAX: usize = 8;
/// After each rename or link, a program's removals in this many directories count as successors.
/// Without a limit, `rm -r` would need a flush for each directory.
const ORDERED_DIRECTORIES: usize = 3;
/// In a series of moves out of one directory, later moves wait only for this many first ones.
/// Without a limit, `mv * DIR` would need two flushes in series for each file.
pub(super) const ORDERED_MOVES: usize = 8;
/// Maximum number of programs without successors that a sweep keeps for their next removals.
pub(super) const IDLE_PROGRAMS_MAX: usize = 1024;
/// Minimum number of additions between two sweeps.
pub(super) const SWEEP_INTERVAL_MIN: usize = 256;

/// Decides which changes wait for a successor. The lower it is, the more of them wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rank {
    /// Even a rename to a free name waits.
    Link,
    /// Each original waits, and so does the `fsync` of any directory.
    Small,
    /// Originals of about this many bytes wait, and larger ones.
    Size(u64),
}

impl Rank {
    /// Rounds up, so that the successors in one entry block have few ranks.
    pub(super) fn of_size(bytes: u64) -> Rank {
        let rounded = bytes.max(SMALL_BYTES).checked_next_power_of_two();
        Rank::Size(rounded.unwrap_or(u64::MAX))
    }
}

/// A rename, a link or a removal. It also stands for the earlier ones of its rank and its block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Successor {
    pub(super) rank: Rank,
    pub(super) dir: Ino,
    /// The entry block of the name.
    pub(super) block: BlockNo,
    pub(super) mark: CommitMark,
}

impl Successor {
    fn key(&self) -> (Rank, BlockNo) {
        (self.rank, self.block)
    }
}

pub(super) type Awaited = SmallVec<Successor, 2>;

/// What a change takes away from a file.
#[derive(Clone, Copy)]
pub(super) enum Taken {
    /// The change removes this name, or gives it to another file.
    Name(Parent),
    /// The change moves this name into another directory.
    Place(Parent),
    /// The change discards bytes. Any one of the file's names identifies the file.
    Bytes(Option<Parent>),
}

impl Taken {
    fn name(self) -> Option<Parent> {
        match self {
            Taken::Name(name) | Taken::Place(name) => Some(name),
            Taken::Bytes(name) => name,
        }
    }
}

/// A file from which a change takes something away.
#[derive(Clone, Copy)]
pub(super) struct Original {
    pub(super) taken: Taken,
    /// The highest rank that the change waits for because of this file.
    pub(super) reach: Rank,
}

/// A change that is about to commit, and that may have to wait for successors.
pub(super) struct Change {
    /// The mirror of the directory or file that it changes.
    pub(super) mirror: MirrorId,
    /// A rename can have two: the file that it moves, and the file that it replaces.
    pub(super) originals: SmallVec<Original, 2>,
    /// Whether it waits for all earlier links, as a rename to a free name does.
    pub(super) follows_links: bool,
}

impl Change {
    /// The old name, if the change is a move to a free name in another directory.
    pub(super) fn moved_name(&self) -> Option<Parent> {
        let [original] = &self.originals[..] else {
            return None;
        };
        match original.taken {
            Taken::Place(name) => Some(name),
            Taken::Name(_) | Taken::Bytes(_) => None,
        }
    }
}

/// The successors that a change must wait for.
#[derive(Default)]
pub(super) struct Order {
    pub(super) awaited: Awaited,
    /// Whether edges would exceed a limit.
    pub(super) needs_flush: bool,
}

/// The newest successor of each rank and entry block, the lowest ranks first.
type ByRank = BTreeMap<(Rank, BlockNo), Successor>;

/// Each bound is the highest rank and the earliest commit that a change waits for.
type Bounds = SmallVec<(Rank, CommitMark), 3>;

/// The successors that a program's changes may have to wait for.
#[derive(Default)]
struct SuccessorSet {
    by_rank: ByRank,
    /// The last additions, the newest at the end. Some of them may be gone from `by_rank`.
    recent: VecDeque<Successor>,
    /// The latest commit among all earlier additions.
    older_until: CommitMark,
    additions: u64,
}

impl SuccessorSet {
    fn insert(&mut self, successor: Successor) {
        self.by_rank.insert(successor.key(), successor);
        self.additions += 1;
        if self.recent.len() == RECENT_MAX
            && let Some(oldest) = self.recent.pop_front()
        {
            self.older_until = self.older_until.max(oldest.mark);
        }
        self.recent.push_back(successor);
    }

    /// Adds successors. Of two in one place, the later one stands for both.
    fn merge(&mut self, others: ByRank) {
        for (key, successor) in others {
            let known = self.by_rank.get(&key);
            if known.is_none_or(|known| known.mark < successor.mark) {
                self.insert(successor);
            }
        }
    }

    fn has(&self, successor: &Successor) -> bool {
        self.by_rank.get(&successor.key()) == Some(successor)
    }

    /// The successors within any of the bounds, the lowest ranks first.
    fn within(&self, bounds: &Bounds) -> Awaited {
        let is_awaited = |successor: &Successor| {
            let mut bounds = bounds.iter();
            bounds.any(|(reach, since)| successor.rank <= *reach && successor.mark >= *since)
        };

        // git removes a temporary file after each link, while hundreds of older links are pending.
        if bounds.iter().all(|(_, since)| *since > self.older_until) {
            let recent = self.recent.iter().copied().filter(is_awaited);
            let mut found = Awaited::from_iter(recent.filter(|successor| self.has(successor)));
            found.sort_unstable_by_key(Successor::key);
            found.dedup();
            return found;
        }

        let highest = bounds.iter().map(|(reach, _)| *reach).max();
        let all = self.by_rank.values().copied();
        all.take_while(|successor| Some(successor.rank) <= highest)
            .filter(is_awaited)
            .collect()
    }
}

/// What all moves of a series have in common.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Source {
    dir: Ino,
    /// A worker that moves its result and then its input out of one directory makes no series.
    is_created_by_program: bool,
}

/// Moves out of one directory, with no other rename, link or removal of the program between them.
struct Series {
    source: Source,
    len: usize,
    last: Successor,
    /// The moves after the first `ORDERED_MOVES`. They join the successors when the series ends,
    /// so they need no order among themselves.
    unordered: ByRank,
}

/// A removal that has come after many successors. Further removals in its directory need only one
/// edge, to this one, as long as they would wait for the same successors.
struct Proxy {
    /// Its block is the directory's inode, which each removal writes. The block of the entry would
    /// not do: the disk drops its versions if further removals free it before it was ever written.
    removal: Successor,
    successors: Awaited,
    /// The number of additions and the bounds with which a search has last found these successors.
    /// While both stay the same, another search could find no further one.
    confirmed: Option<(u64, Bounds)>,
}

#[derive(Default)]
struct Program {
    proxy: Option<Proxy>,
    successors: SuccessorSet,
    series: Option<Series>,
    /// Its last removals. They join the successors when it turns to another directory, so they
    /// need no order among themselves.
    removals: ByRank,
    /// The directory of these removals.
    removes_in: Option<Ino>,
    /// The number of further directories whose removals will count.
    directories_left: usize,
    /// The commit of its last rename or link.
    last_naming: CommitMark,
    /// The names that it has created last, the newest at the end.
    created: VecDeque<(Parent, CommitMark)>,
    /// The mirror of its last change that has waited for another mirror.
    waiting_mirror: Option<MirrorId>,
    /// How often that mirror has changed since the last flush.
    hops: usize,
}

impl Program {
    fn count(&self) -> usize {
        let series = self.series.as_ref();
        let unordered = series.map_or(0, |series| series.unordered.len());
        self.successors.by_rank.len() + self.removals.len() + unordered
    }

    /// Whether no later change of the program can have to wait.
    fn is_done(&self) -> bool {
        self.count() == 0 && self.directories_left == 0 && self.removes_in.is_none()
    }

    /// The program is about to remove or replace a name in this directory.
    fn turn_to(&mut self, dir: Ino) {
        if self.removes_in == Some(dir) {
            return;
        }

        self.removes_in = None;
        self.join_removals();
    }

    fn join_removals(&mut self) {
        self.successors.merge(std::mem::take(&mut self.removals));
    }

    fn end_series(&mut self) {
        if let Some(series) = self.series.take() {
            self.successors.merge(series.unordered);
        }
    }

    /// The commit that has created a name, if that is among the last ones of the program.
    fn creation_of(&self, name: Parent) -> Option<CommitMark> {
        let creation = self.created.iter().rfind(|(own, _)| *own == name);
        creation.map(|(_, mark)| *mark)
    }

    fn source_of(&self, moved: Parent) -> Source {
        Source {
            dir: Ino(moved.dir),
            is_created_by_program: self.creation_of(moved).is_some(),
        }
    }

    /// Adds to the successors those removals and moves that a change must not overtake.
    fn prepare_for(&mut self, change: &Change, is_durable: impl Fn(&Successor) -> bool) {
        for original in &change.originals {
            match original.taken {
                Taken::Name(name) => self.turn_to(Ino(name.dir)),
                // These do not use up the directories in which removals count.
                Taken::Place(_) | Taken::Bytes(_) => self.join_removals(),
            }
        }

        // After a pause, the next move begins a new series.
        let source = change.moved_name().map(|name| self.source_of(name));
        let continues =
            |series: &Series| Some(series.source) == source && !is_durable(&series.last);
        if !self.series.as_ref().is_some_and(continues) {
            self.end_series();
        }
    }

    fn bounds_of(&self, change: &Change) -> Bounds {
        let mut bounds = Bounds::new();
        if change.follows_links {
            bounds.push((Rank::Link, CommitMark::default()));
        }
        for original in &change.originals {
            let name = original.taken.name();
            let creation = name.and_then(|name| self.creation_of(name));
            bounds.push((original.reach, creation.unwrap_or_default()));
        }
        bounds
    }

    /// The removal that is the proxy of all that a change must wait for, if there is one.
    fn proxy_for(&mut self, change: &Change, bounds: &Bounds) -> Option<Successor> {
        let proxy = self.proxy.as_mut()?;
        let [original] = &change.originals[..] else {
            return None;
        };
        let Taken::Name(name) = original.taken else {
            return None;
        };
        if Ino(name.dir) != proxy.removal.dir {
            return None;
        }

        let search = Some((self.successors.additions, bounds.clone()));
        if proxy.confirmed != search {
            if proxy.successors != self.successors.within(bounds) {
                return None;
            }
            proxy.confirmed = search;
        }
        Some(proxy.removal)
    }

    /// Forgets the durable ones of these successors, and returns the others.
    fn pending(&mut self, all: Awaited, is_durable: impl Fn(&Successor) -> bool) -> Awaited {
        let mut pending = Awaited::new();
        for successor in all {
            if is_durable(&successor) {
                self.forget(&successor);
            } else {
                pending.push(successor);
            }
        }
        pending
    }

    /// Forgets a successor, unless another thread has added a later one in its place.
    fn forget(&mut self, successor: &Successor) {
        if self.successors.has(successor) {
            self.successors.by_rank.remove(&successor.key());
        }
    }
}

/// The programs that have successors, or whose next removals will be some.
#[derive(Default)]
pub(crate) struct Successors {
    programs: BTreeMap<ProgramId, Program>,
    additions_until_sweep: usize,
}

impl Successors {
    /// Adds a rename or a link that comes after `earlier`.
    pub(super) fn add(&mut self, id: ProgramId, successor: Successor, earlier: &[Successor]) {
        let program = self.named_by(id, &successor);
        // Each change that waits for these also waits for the new one.
        for covered in earlier.iter().filter(|other| other.rank >= successor.rank) {
            program.forget(covered);
        }

        program.end_series();
        program.successors.insert(successor);
    }

    /// Adds a move of the name `moved` to a free name in another directory.
    pub(super) fn add_move(&mut self, id: ProgramId, successor: Successor, moved: Parent) {
        let program = self.named_by(id, &successor);
        let source = program.source_of(moved);
        if program.series.as_ref().map(|series| series.source) != Some(source) {
            program.end_series();
        }

        let series = program.series.get_or_insert(Series {
            source,
            len: 0,
            last: successor,
            unordered: ByRank::new(),
        });
        series.len += 1;
        series.last = successor;
        if series.len > ORDERED_MOVES {
            series.unordered.insert(successor.key(), successor);
        } else {
            program.successors.insert(successor);
        }
    }

    /// Counts a rename or a link, and returns its program.
    fn named_by(&mut self, id: ProgramId, successor: &Successor) -> &mut Program {
        self.additions_until_sweep = self.additions_until_sweep.saturating_sub(1);
        let program = self.programs.entry(id).or_default();
        program.directories_left = ORDERED_DIRECTORIES;
        program.last_naming = successor.mark;
        program
    }

    /// Adds the removal of a name, if it is among the first ones after a rename or a link.
    pub(super) fn removed(&mut self, id: ProgramId, name: Parent, removal: impl Fn() -> Successor) {
        let Some(program) = self.programs.get_mut(&id) else {
            return;
        };
        // A journal or a temporary file refers to nothing that the program removes next.
        if program.creation_of(name).is_some() {
            return;
        }

        let dir = Ino(name.dir);
        program.turn_to(dir);
        if program.removes_in.is_none() {
            if program.directories_left == 0 {
                return;
            }
            program.directories_left -= 1;
            program.removes_in = Some(dir);
        }

        let removal = removal();
        program.removals.insert(removal.key(), removal);
        self.additions_until_sweep = self.additions_until_sweep.saturating_sub(1);
    }

    /// Makes a removal the proxy of the successors that it has come after, if they are many.
    pub(super) fn offer_proxy(
        &mut self,
        id: ProgramId,
        earlier: &[Successor],
        removal: impl Fn() -> Successor,
    ) {
        if earlier.len() >= PROXY_EDGES_MIN
            && let Some(program) = self.programs.get_mut(&id)
        {
            let removal = removal();
            program.proxy = Some(Proxy {
                removal: Successor {
                    block: removal.dir.block(),
                    ..removal
                },
                successors: Awaited::from(earlier),
                confirmed: None,
            });
        }
    }

    /// Notes a name that is younger than all present successors of its program.
    pub(super) fn created(&mut self, id: ProgramId, name: Parent, mark: impl Fn() -> CommitMark) {
        let Some(program) = self.programs.get_mut(&id) else {
            return;
        };
        if program.created.len() == CREATED_MAX {
            program.created.pop_front();
        }
        program.created.push_back((name, mark()));
    }

    /// Selects the successors that a change must wait for.
    pub(super) fn order(
        &mut self,
        id: ProgramId,
        change: &Change,
        is_durable: impl Fn(&Successor) -> bool,
    ) -> Order {
        let Some(program) = self.programs.get_mut(&id) else {
            return Order::default();
        };
        program.prepare_for(change, &is_durable);

        let bounds = program.bounds_of(change);
        let awaited = match program.proxy_for(change, &bounds) {
            Some(removal) if !is_durable(&removal) => [removal].into(),
            _ => program.pending(program.successors.within(&bounds), is_durable),
        };
        if program.is_done() {
            self.programs.remove(&id);
            return Order::default();
        }
        if program.successors.by_rank.is_empty() {
            program.hops = 0;
        }

        let is_elsewhere = |successor: &Successor| successor.block.mirror != change.mirror;
        let is_hop =
            awaited.iter().any(is_elsewhere) && program.waiting_mirror != Some(change.mirror);
        if is_hop {
            program.waiting_mirror = Some(change.mirror);
            program.hops += 1;
        }

        Order {
            needs_flush: awaited.len() > EDGES_MAX || is_hop && program.hops > HOPS_MAX,
            awaited,
        }
    }

    /// Selects the renames and links that the `fsync` of a directory must make durable.
    pub(super) fn small_ones(
        &mut self,
        id: ProgramId,
        is_durable: impl Fn(&Successor) -> bool,
    ) -> Awaited {
        let Some(program) = self.programs.get_mut(&id) else {
            return Awaited::new();
        };
        program.end_series();

        let all = program.successors.by_rank.values().copied();
        let small = all.take_while(|successor| successor.rank <= Rank::Small);
        let small = small.collect();
        program.pending(small, is_durable)
    }

    /// Forgets successors that the caller has flushed.
    pub(super) fn flushed(&mut self, id: ProgramId, successors: &[Successor]) {
        let Some(program) = self.programs.get_mut(&id) else {
            return;
        };
        for successor in successors {
            program.forget(successor);
        }
        program.hops = 0;
    }

    /// Forgets all durable successors, if enough additions have paid for the search.
    pub(super) fn sweep(&mut self, is_durable: impl Fn(&Successor) -> bool) {
        if self.additions_until_sweep > 0 {
            return;
        }

        let mut idle = Vec::new();
        for (id, program) in &mut self.programs {
            program.successors.by_rank.retain(|_, one| !is_durable(one));
            program.removals.retain(|_, one| !is_durable(one));
            if let Some(series) = &mut program.series {
                series.unordered.retain(|_, one| !is_durable(one));
            }
            if program.count() == 0 {
                program.proxy = None;
                idle.push((program.last_naming, *id));
            }
        }

        idle.sort_unstable();
        for (_, id) in idle.iter().rev().skip(IDLE_PROGRAMS_MAX) {
            self.programs.remove(id);
        }
        self.additions_until_sweep = self.count().max(SWEEP_INTERVAL_MIN);
    }

    /// The number of successors of all programs.
    pub(super) fn count(&self) -> usize {
        self.programs.values().map(Program::count).sum()
    }

    #[cfg(test)]
    pub(super) fn programs(&self) -> usize {
        self.programs.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The additions come out of order, replace each other, and are partly forgotten.
    #[test]
    fn recent_successors_equal_a_full_search() {
        let mut set = SuccessorSet::default();
        for step in 1..200 {
            let mark = step - step % 3 * (step % 11).min(step / 3);
            let successor = Successor {
                rank: [Rank::Link, Rank::Small][usize::from(step % 5 == 0)],
                dir: Ino(1),
                block: Ino(step * step % 13).block(),
                mark: CommitMark(mark),
            };
            set.merge(ByRank::from([(successor.key(), successor)]));
            if step % 7 == 0 {
                set.by_rank.remove(&successor.key());
            }

            for since in (0..=step).map(CommitMark) {
                let all = set.by_rank.values().copied();
                let expected = Awaited::from_iter(all.filter(|one| one.mark >= since));
                assert_eq!(set.within(&[(Rank::Small, since)].into()), expected);
            }
        }
    }
}
