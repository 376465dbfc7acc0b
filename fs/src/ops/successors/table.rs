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
/// Maximum number of times that a program's waiting changes alternate between mirrors. Each time
/// can add a round trip to its next `fsync`.
pub(super) const HOPS_MAX: usize = 64;
/// Maximum number of created names that the table keeps for a program. The others count as old.
const CREATED_MAX: usize = 16;
/// After each rename or link, a program's removals in this many directories count as successors.
/// Without a limit, `rm -r` would need a flush for each directory.
const ORDERED_DIRECTORIES: usize = 3;
/// Maximum number of programs without successors that a sweep keeps for their next removals.
pub(super) const IDLE_PROGRAMS_MAX: usize = 1024;
/// Minimum number of additions between two sweeps.
pub(super) const SWEEP_INTERVAL_MIN: usize = 256;

/// Decides which changes wait for a successor. The lower it is, the more of them wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rank {
    /// Even a rename to a free name waits.
    Link,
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

pub(super) type Awaited = SmallVec<[Successor; 2]>;

/// A removal or a rename that is about to commit.
pub(super) struct Change {
    /// The mirror of its directory.
    pub(super) mirror: MirrorId,
    /// The highest rank that it waits for.
    pub(super) reach: Rank,
    /// The name that it removes or replaces.
    pub(super) original: Option<Parent>,
}

/// The successors that a change must wait for.
#[derive(Default)]
pub(super) struct Order {
    pub(super) awaited: Awaited,
    /// Whether edges would exceed a limit.
    pub(super) needs_flush: bool,
}

#[derive(Default)]
struct Program {
    successors: BTreeMap<(Rank, BlockNo), Successor>,
    /// Its last removals. They join the successors when it turns to another directory, so they
    /// need no order among themselves.
    removals: BTreeMap<(Rank, BlockNo), Successor>,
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
        self.successors.len() + self.removals.len()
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
        for (key, removal) in std::mem::take(&mut self.removals) {
            let known = self.successors.entry(key).or_insert(removal);
            if known.mark < removal.mark {
                *known = removal;
            }
        }
    }

    fn candidates(&self, change: &Change) -> Awaited {
        let mut created = self.created.iter().rev();
        let creation = created.find(|(name, _)| Some(*name) == change.original);
        let since = creation.map(|(_, mark)| *mark).unwrap_or_default();

        self.successors
            .values()
            .take_while(|successor| successor.rank <= change.reach)
            .filter(|successor| successor.mark >= since)
            .copied()
            .collect()
    }

    /// Forgets a successor, unless another thread has added a later one in its place.
    fn forget(&mut self, successor: &Successor) {
        let key = (successor.rank, successor.block);
        if self.successors.get(&key) == Some(successor) {
            self.successors.remove(&key);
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
        let program = self.programs.entry(id).or_default();
        // Each change that waits for these also waits for the new one.
        for covered in earlier.iter().filter(|other| other.rank >= successor.rank) {
            program.forget(covered);
        }

        let key = (successor.rank, successor.block);
        program.successors.insert(key, successor);
        program.directories_left = ORDERED_DIRECTORIES;
        program.last_naming = successor.mark;
        self.additions_until_sweep = self.additions_until_sweep.saturating_sub(1);
    }

    /// Adds the removal of a name, if it is among the first ones after a rename or a link.
    pub(super) fn removed(&mut self, id: ProgramId, name: Parent, removal: impl Fn() -> Successor) {
        let Some(program) = self.programs.get_mut(&id) else {
            return;
        };
        // A journal or a temporary file refers to nothing that the program removes next.
        if program.created.iter().any(|(own, _)| *own == name) {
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
        program
            .removals
            .insert((removal.rank, removal.block), removal);
        self.additions_until_sweep = self.additions_until_sweep.saturating_sub(1);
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
        if let Some(original) = change.original {
            program.turn_to(Ino(original.dir));
        }

        let mut awaited = Awaited::new();
        for successor in program.candidates(change) {
            if is_durable(&successor) {
                program.forget(&successor);
            } else {
                awaited.push(successor);
            }
        }
        if program.is_done() {
            self.programs.remove(&id);
            return Order::default();
        }
        if program.successors.is_empty() {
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
            program.successors.retain(|_, one| !is_durable(one));
            program.removals.retain(|_, one| !is_durable(one));
            if program.count() == 0 {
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
