//! Carries the rights to directories over to the next daemon, and blocks the programs whose lock
//! has lost its right.
//!
//! The kernel does not say through which handle a lock came. So all programs that have the
//! directory open count as its holders.

use super::table::{Directory, Proxy};
use super::{Right, proxy_for};
use crate::caller::Flocks;
use crate::handles;
use crate::loss_guard::LostLock;
use crate::mount_state::Fact;
use crate::requests::context::Context;
use fs::Ino;
use fuser::FileHandle;
use sld::ObjectId;
use std::collections::BTreeSet;

impl Context {
    /// Rebuilds the table from the mount state. Call this before the locks.
    pub(crate) fn inherit_directories(&self, facts: &[Fact]) {
        let directories = &self.directories;
        for &fact in facts {
            if let Fact::Proxy { ino } = fact {
                directories.inherit(ino, Proxy::Held, None);
            }
        }
        for &fact in facts {
            if let Fact::Lock(claim) = fact
                && let ObjectId::Inode(ino) = claim.target.object
                && claim.owner == directories.owner
            {
                directories.inherit(Ino(ino), Proxy::None, None);
            }
        }
        for (handle, ino) in self.handles.all() {
            if handles::is_lockable_directory(handle) {
                directories.inherit(Ino(ino), Proxy::None, Some(handle));
            }
        }
    }

    /// Resumes the contests, and ends the rights and proxies of the directories that are closed.
    pub(crate) fn review_directories(&self) {
        let all = self.directories.all().into_iter();
        for right in all.filter_map(|directory| self.right_to(directory)) {
            self.runtime.spawn(async move { right.review().await });
        }
    }

    /// Removes the directories from inodes whose locks this node has lost, and blocks the programs
    /// that have locked these.
    pub(crate) fn lose_rights(&self, inodes: &mut BTreeSet<Ino>) {
        let directories = inodes.iter().filter_map(|ino| self.directories.get(*ino));
        let directories = Vec::from_iter(directories);
        if directories.is_empty() {
            return;
        }

        let flocks = Flocks::read().ok();
        for directory in directories {
            inodes.remove(&directory.ino);
            self.block_by(flocks.as_ref(), &directory, false);
            if let Some(right) = self.right_to(directory) {
                self.runtime.spawn(right.begin_again());
            }
        }
    }

    /// Blocks the programs of a directory, unless the kernel shows that none has a lock. Its table
    /// can skip a line, so a refused proxy overrules it: `is_locked`.
    pub(super) fn block_lockers(&self, directory: &Directory, is_locked: bool) {
        self.block_by(Flocks::read().ok().as_ref(), directory, is_locked);
    }

    fn block_by(&self, flocks: Option<&Flocks>, directory: &Directory, is_locked: bool) {
        let ino = directory.ino;
        let lockers = flocks.and_then(|flocks| self.lockers(flocks, ino));
        let pid = match lockers.as_deref() {
            Some([locker, ..]) => locker.0,
            Some([]) if !is_locked => return,
            _ => directory.last_opener(),
        };

        let lock = LostLock::new(ino, pid);
        let suspects = directory.take_suspects().into_iter();
        let held: Vec<(FileHandle, _)> = suspects.map(|handle| (handle, lock.clone())).collect();
        if !held.is_empty() {
            self.loss_guard.lose_locks(&[ino].into(), &held);
            self.report_locks(vec![lock]);
        }
    }
}

impl Right {
    /// A program can lock at any moment, so the proxy must not wait for the lock service.
    async fn begin_again(self) {
        let _pass = self.cx.quiescer.enter_unlisted().await;
        let Some(mut proxy) = self.directory.proxy().await else {
            return;
        };
        if self.directory.has_admitted() {
            let _ = self.hold_proxy(&mut proxy, proxy_for(None)).await;
        }
        self.lower(None).await;
        let _ = self.settle(&mut proxy).await;
    }
}
