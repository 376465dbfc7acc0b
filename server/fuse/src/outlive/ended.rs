//! Carries the losses of a mount whose connection has ended over to the mount that replaces it.
//!
//! The old descriptors are dead, but their programs reach the files by path again. No lock can
//! return, because nothing would release it.
//!
//! Excludes: where the copy of the mount state lies (the daemon).

use super::inherited::daemon_started;
use crate::caller::{Flocks, Program, Thread, Ticks};
use crate::helper;
use crate::loss_guard::{LostLock, still_open};
use crate::mount_state::handle_bits::LOCKABLE_ROOT;
use crate::mount_state::{Fact, MountState, StrandedLock};
use crate::requests::context::Context;
use cluster::numbering::Numbering;
use foldhash::HashMap;
use fs::Ino;
use fuser::{FileHandle, INodeNo};
use linux::{Device, look, procfs};
use sld::ObjectId;
use sld::locks::{LockRange, LockSpace};
use std::cell::LazyCell;
use std::collections::BTreeMap;

/// A stranded lock names the root by the number under which `/proc` shows its descriptors.
const SHOWN_ROOT: Ino = Ino(INodeNo::ROOT.0);

/// The losses of a dead mount's programs.
#[derive(Clone, Debug)]
pub struct EndedMount {
    facts: Vec<Fact>,
    /// When the programs could last use the mount, if that is known.
    until: Option<Ticks>,
    /// The locks whose files are still open. Each has the process that took it, unless its loss has
    /// had a report.
    locks: BTreeMap<StrandedLock, Option<u32>>,
}

impl EndedMount {
    /// Reads the copy of a mount state. Searches all of `/proc` if it has locks.
    pub fn read(copy: &MountState, device: Option<Device>) -> EndedMount {
        let mut facts = copy.facts();
        let mut locks = locks_in(&facts, device);
        if !locks.is_empty() {
            let search = || {
                let processes = procfs::processes()?.into_iter().map(Thread);
                still_open(processes, locks.keys().copied())
            };
            // Without an answer all locks stay, until a survey finds their files closed.
            if let Ok(open) = look::patiently(search) {
                locks.retain(|lock, _| open.contains(lock));
            }
        }

        facts.retain(|fact| {
            !matches!(
                fact,
                Fact::Mapper { .. } | Fact::Stamp { .. } | Fact::StrandedLock(_)
            )
        });
        EndedMount {
            facts,
            until: copy.unserved().map(|(at, _)| at),
            locks,
        }
    }

    /// For a mount whose daemon still runs. That daemon writes the changes which were not durable.
    #[must_use]
    pub fn only_locks(self) -> EndedMount {
        let facts = Vec::new();
        EndedMount { facts, ..self }
    }

    /// Whether the next mount has anything to refuse or to report.
    pub fn has_losses(&self) -> bool {
        let is_loss = |fact: &Fact| match fact {
            Fact::Affected { .. }
            | Fact::Blocked { .. }
            | Fact::Untold { .. }
            | Fact::Unreported { .. } => true,
            _ => fact.is_pending(),
        };
        !self.locks.is_empty() || self.facts.iter().any(is_loss)
    }
}

/// All locks that programs held, or had lost already.
fn locks_in(facts: &[Fact], device: Option<Device>) -> BTreeMap<StrandedLock, Option<u32>> {
    let mut files = HashMap::default();
    let mut programs = HashMap::default();
    let mut takers = HashMap::default();
    let mut rights = HashMap::default();
    let mut locks = BTreeMap::new();
    for &fact in facts {
        match fact {
            Fact::Open { handle, node } => {
                files.insert(handle, node);
            }
            Fact::Holder { handle, program } => {
                programs.insert(handle, program);
            }
            Fact::Lock(claim)
                if claim.target.space == LockSpace::Flock
                    && claim.range == LockRange::OF_DIRECTORY =>
            {
                rights.insert(claim.target.object, claim.pid);
            }
            Fact::Lock(claim) => {
                takers.insert((claim.target.object, claim.owner), claim.pid);
            }
            Fact::LostLock { ino, program, .. } => {
                locks.insert(
                    StrandedLock {
                        program,
                        ino,
                        device,
                    },
                    None,
                );
            }
            Fact::StrandedLock(lock) => {
                locks.insert(lock, None);
            }
            _ => {}
        }
    }

    let mut strand = |handle: u64, node: u64, pid: u32| {
        let lock = StrandedLock {
            program: programs.get(&handle).copied().unwrap_or(Program::UNKNOWN),
            ino: Ino(node),
            device,
        };
        locks.insert(lock, Some(pid));
    };
    for &fact in facts {
        if let Fact::Owner { handle, owner } = fact
            && let Some(&node) = files.get(&handle)
            && let Some(&pid) = takers.get(&(ObjectId::Inode(node), owner))
        {
            strand(handle, node, pid);
        }
    }

    // Only the kernel knows the locks on directories, and it does not say through which handle they
    // came. If it does not tell at all, each directory to which the mount had a right counts.
    let flocks = LazyCell::new(|| look::patiently(Flocks::read).ok().zip(device));
    for (&handle, &node) in &files {
        let Some(&opener) = rights.get(&ObjectId::Inode(node)) else {
            continue;
        };
        let is_root = handle & LOCKABLE_ROOT != 0;
        let key = if is_root { SHOWN_ROOT.0 } else { node };
        let locker = match &*flocks {
            Some((flocks, device)) => locker_of(flocks, *device, key),
            None => Some(opener),
        };
        if let Some(pid) = locker {
            strand(handle, key, pid);
        }
    }
    locks
}

/// A process that has locked a directory. The file system may have switched its numbers since the
/// mount has ended.
fn locker_of(flocks: &Flocks, device: Device, key: u64) -> Option<u32> {
    let numbers = Numbering::ALL.map(|numbering| numbering.number(key));
    let lockers_of = |number| helper::lockers(flocks, device, number);
    let locker = numbers.into_iter().flat_map(lockers_of).next()?;
    Some(locker.0)
}

impl Context {
    /// Takes over the losses of a dead mount. This mount must have no handles yet.
    pub(crate) fn succeed(&self, ended: &EndedMount) {
        self.loss_guard.restore(&ended.facts);
        self.restore_losses();
        let lost_at = ended.until.unwrap_or_else(daemon_started);
        self.loss_guard.undo(&ended.facts, lost_at);

        // The old handles have named the affected programs, and new ones will get their numbers.
        for fact in &ended.facts {
            if let Fact::Open { handle, node } = *fact {
                self.loss_guard.released(node, FileHandle(handle));
            }
        }

        let mut news = Vec::new();
        for (lock, taker) in &ended.locks {
            self.loss_guard.losses().strand(*lock);
            if let Some(pid) = taker {
                let is_root = lock.ino == SHOWN_ROOT;
                let ino = if is_root { self.fs.root() } else { lock.ino };
                news.push(LostLock::new(ino, *pid));
            }
        }
        self.report_locks(news);
        self.lose_unsaved_calls(&ended.facts);
    }
}
