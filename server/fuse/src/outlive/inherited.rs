//! Rebuilds a mount's tables from the mount state of the previous daemon, after a restart or a
//! crash.
//!
//! A crash has lost the calls that the mount state shows as pending. The loss guard treats them as
//! it does after a cut-off.
//!
//! Invariant: the mount state stays true after each step, because the new daemon can crash as well.

use super::handover::SavedMount;
use crate::caller::{Thread, Ticks};
use crate::handles;
use crate::kernel::unanswered::Unanswered;
use crate::mount_state::{Fact, Greeting, Known, MountState};
use crate::requests::context::Context;
use crate::requests::upcalls::MountUpcalls;
use cluster::{BoxFuture, Epoch};
use fs::ops::Opens;
use fs::{FileSystem, Ino};
use fuser::FileHandle;
use linux::look::IfKnown;
use sld::{Claim, ObjectId};
use std::collections::{BTreeSet, HashSet};
use std::io;

/// The state of a mount without its daemon.
pub struct InheritedMount {
    /// `None` after a crash or a stop.
    saved_mount: Option<SavedMount>,
    greeting: Greeting,
    unanswered: Vec<Unanswered>,
    epoch: Epoch,
    facts: Vec<Fact>,
    unsaved: BTreeSet<u64>,
}

fn files(facts: &[Fact]) -> impl Iterator<Item = (FileHandle, u64)> {
    facts.iter().filter_map(|fact| {
        if let Fact::Open { handle, node } = *fact {
            Some((FileHandle(handle), node))
        } else {
            None
        }
    })
}

/// A program that is younger than this daemon has started afresh.
pub(super) fn daemon_started() -> Ticks {
    Thread(std::process::id())
        .started()
        .if_known()
        .filter(|at| at.0 > 0)
        .unwrap_or_else(Ticks::now)
}

impl InheritedMount {
    /// Reads a mount state.
    ///
    /// # Errors
    /// If the kernel had not begun the session, or if the mount is too old.
    pub fn read(mount_state: &MountState) -> io::Result<InheritedMount> {
        mount_state.check_age()?;
        let greeting = mount_state
            .greeting()
            .ok_or_else(|| io::Error::other("the mount had not started"))?;
        let facts = mount_state.facts();
        let unsaved: BTreeSet<u64> = facts.iter().filter_map(|fact| fact.unsaved()).collect();
        Ok(InheritedMount {
            saved_mount: None,
            greeting,
            unanswered: Vec::new(),
            epoch: mount_state.epoch(),
            facts,
            unsaved,
        })
    }

    /// Reads the mount state of a daemon that has made the changes of all programs durable.
    pub fn after_restart(
        mount_state: &MountState,
        saved_mount: SavedMount,
        unanswered: Vec<Unanswered>,
    ) -> io::Result<InheritedMount> {
        // All that programs have written is durable, so no program relies on what is still pending.
        for fact in mount_state
            .facts()
            .into_iter()
            .filter(|fact| fact.is_pending())
        {
            mount_state.erase(fact);
        }
        Ok(InheritedMount {
            saved_mount: Some(saved_mount),
            unanswered,
            ..InheritedMount::read(mount_state)?
        })
    }

    /// Whether the previous daemon has crashed or stopped, and has handed nothing over.
    pub fn is_of_crash(&self) -> bool {
        self.saved_mount.is_none()
    }

    /// The files that programs have open.
    pub fn opens(&self) -> Opens {
        Opens::of(files(&self.facts).map(|(handle, node)| (Ino(node), handles::is_direct(handle))))
    }

    /// An epoch in which this node held its locks.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Whether the file system has reverted since the previous daemon has last served the mount.
    pub fn has_missed_revert(&self, fs: &FileSystem) -> bool {
        fs.disk().last_revert().abandons(self.epoch)
    }

    /// The locks that this node should take again: those on files that still exist. Spoiled files
    /// keep theirs, because a program may never use its lock file again, and so get no error.
    pub fn claims<'a>(
        &'a self,
        fs: &'a FileSystem,
        mount_state: &'a MountState,
    ) -> BoxFuture<'a, Vec<Claim>> {
        Box::pin(async move {
            if self.has_missed_revert(fs) {
                return Vec::new();
            }

            let mut locked: BTreeSet<ObjectId> =
                self.locks().map(|claim| claim.target.object).collect();
            let known: Vec<Known> = mount_state
                .known()
                .map(|(_, inode)| inode)
                .filter(|i| locked.contains(&Ino(i.node).object()))
                .collect();
            for Known {
                node, generation, ..
            } in known
            {
                if !fs
                    .attributes(Ino(node))
                    .await
                    .is_ok_and(|found| found.generation == generation)
                {
                    locked.remove(&Ino(node).object());
                }
            }

            self.locks()
                .filter(|claim| locked.contains(&claim.target.object))
                .collect()
        })
    }

    /// The open files whose descriptors fail because of lost changes, or because of a revert.
    pub fn spoiled(&self, fs: &FileSystem) -> BTreeSet<ObjectId> {
        let has_reverted = self.has_missed_revert(fs);
        let mut spoiled = BTreeSet::new();
        for (handle, node) in files(&self.facts) {
            let has_loss = handles::reads_and_writes(handle) && self.unsaved.contains(&node);
            if has_loss || has_reverted && handles::is_direct(handle) {
                spoiled.insert(ObjectId::Inode(node));
            }
        }
        if has_reverted {
            spoiled.extend(self.locks().map(|claim| claim.target.object));
        }
        spoiled
    }

    fn locks(&self) -> impl Iterator<Item = Claim> {
        self.facts.iter().filter_map(|fact| {
            if let Fact::Lock(claim) = fact {
                Some(*claim)
            } else {
                None
            }
        })
    }
}

impl Context {
    /// Takes over the state of an inherited mount. This node must have taken again all locks that
    /// it can get.
    pub(crate) fn revive(&self, mut inherited: InheritedMount) -> (Greeting, Vec<Unanswered>) {
        let has_crashed = inherited.is_of_crash();
        match inherited.saved_mount.take() {
            Some(SavedMount {
                opened,
                removed,
                twins,
            }) => {
                self.handles.restore(Some(opened), &inherited.facts);
                self.cache.revive(false, &removed);
                self.mappings.restore_twins(twins);
            }
            None => {
                self.fs.restore_opens(inherited.opens());
                self.handles.restore(None, &inherited.facts);
                self.cache.revive(true, &[].into());
            }
        }

        self.anchored_nodes.revive(|node| self.cache.contains(node));
        self.revive_kept(&inherited.facts);
        self.revive_writers(&inherited.facts, inherited.epoch);
        self.restore_unguarded(&inherited.facts);
        self.loss_guard.restore(&inherited.facts);
        self.restore_losses();

        let unserved_since = self.mount_state.unserved().map(|(at, _)| at);
        let lost_at = unserved_since.unwrap_or_else(daemon_started);
        self.loss_guard.undo(&inherited.facts, lost_at);
        self.resume_after_stops(&inherited.facts);

        let was_dead = has_crashed || !self.has_inherited_locks();
        if was_dead {
            self.loss_guard.declared_dead();
            self.note_absence(inherited.epoch);
        }

        // The handles come first, because the locks advance the mount state's epoch.
        let has_reverted = inherited.has_missed_revert(&self.fs);
        if has_reverted {
            self.loss_guard.abandon_writers();
        }
        self.inherit_directories(&inherited.facts);
        self.revive_locks(&inherited, was_dead);
        self.review_directories();
        self.lose_unsaved_calls(&inherited.facts);
        if has_reverted {
            self.abandon_lineage();
        }

        if has_crashed {
            // The kernel keeps access lists until it gets an invalidation, and the crashed daemon
            // has sent none.
            self.distrust();
        }

        // Other nodes may have changed anything meanwhile.
        self.reset();
        (inherited.greeting, inherited.unanswered)
    }

    /// Follows the sizes and the foreign changes of the files that are open for writing.
    fn revive_writers(&self, facts: &[Fact], epoch: Epoch) {
        for (handle, node) in files(facts) {
            self.mappings.opened(node, handle, || epoch);
            if handles::is_direct(handle) {
                self.cache.add_writer(node, None);
                self.followed.add(node, sld::NodeSet::ALL);
            }
            if handles::is_gated(handle) {
                self.inherit_gate(node, handle);
            }
        }
        self.mappings.restore_watched(facts, &self.cache);
    }

    /// Records the locks that this node has kept, and those that it has lost.
    fn revive_locks(&self, inherited: &InheritedMount, was_dead: bool) {
        let is_lost = |claim: &Claim| {
            self.locks
                .as_ref()
                .is_none_or(|locks| locks.holds(claim.target, claim.owner).is_none())
        };
        let lost = Vec::from_iter(inherited.locks().filter(|claim| was_dead && is_lost(claim)));
        let locked_files = Vec::from_iter(lost.iter().map(|claim| claim.target.object));
        self.lose_locks(&locked_files, &lost);
        self.note_all_locks();

        // A grant during the pause of a restart can have changed a lock that the mount state has.
        let owners: BTreeSet<_> = inherited
            .locks()
            .map(|claim| (claim.target.object, claim.owner))
            .collect();
        let held = self.locks.iter().flat_map(|locks| {
            owners
                .iter()
                .flat_map(|(object, owner)| locks.claims(*object, *owner))
        });
        let held: HashSet<Claim> = held.collect();
        for claim in inherited.locks().filter(|claim| !held.contains(claim)) {
            self.mount_state.erase(Fact::Lock(claim));
        }
    }

    /// Turns the calls that the previous daemon had not made durable into losses.
    pub(super) fn lose_unsaved_calls(&self, facts: &[Fact]) {
        self.loss_guard.inherit_loss(facts);
        self.doubt_own_events(facts);
        let unsaved = BTreeSet::from_iter(facts.iter().filter_map(|fact| fact.unsaved()));
        let unsaved = Vec::from_iter(unsaved.into_iter().map(ObjectId::Inode));
        self.fs.disk().inherit_losses(&unsaved);
        for fact in facts.iter().filter(|fact| fact.is_pending()) {
            self.mount_state.erase(*fact);
        }
    }

    /// Whether the cluster has waited for this node's restart.
    fn has_inherited_locks(&self) -> bool {
        self.locks
            .as_ref()
            .is_some_and(|locks| locks.has_inherited())
    }
}
