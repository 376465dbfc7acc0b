//! The news that a mount gets from its disk, and from the file system's other mounts on this node.

use super::context::Context;
use crate::caller::{self, Reliance, ReliantProgram, Ticks};
use crate::handles;
use crate::mount_state::Fact;
use cluster::BoxFuture;
use fs::{Attributes, Ino, MountId};
use parking_lot::Mutex;
use sld::{FileUse, Mode, NodeSet, Question};
use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// One mount, as the upcalls see it.
pub(crate) trait MountUpcalls: Send + Sync {
    /// This node gives up an inode's token, or has changed the inode past this mount. `keep`: the
    /// mode that it keeps, if any. Returns how long the kernel may still use what the token
    /// covered.
    fn revoked(&self, ino: u64, keep: Option<Mode>) -> Duration;
    /// Attributes of an inode changed on this node, and no reply carries them.
    fn changed(&self, ino: u64);
    /// The disk drops the calls with these facts of `Pending`. It holds its lock.
    fn undone(&self, facts: &[Fact]);
    /// Write-behind data of these inodes is lost.
    fn lost(&self, files: &BTreeSet<Ino>);
    /// See [`MountHandle::write_back_mappings`].
    fn write_back_mappings(&self) -> BoxFuture<'_, ()>;
    /// The same for only those files into which programs may have stored.
    fn write_back_stores(&self) -> BoxFuture<'_, ()>;
    /// From now on, the mount refuses the mapped pages that would have to wait.
    fn refuse_writeback(&self);
    /// An inode has lost its last name.
    fn removed(&self, attributes: &Attributes);
    /// The removed directories that the kernel still holds.
    fn dead_directories(&self) -> Vec<Ino>;
    /// The programs that write or run these files. This can block.
    fn reliant_programs(&self, files: &BTreeSet<Ino>) -> io::Result<BTreeSet<ReliantProgram>>;
    /// An inode has a new owner, group or special mode bits, or is about to get a flag of `chattr`.
    /// Writes back its mapped pages, and refreshes the kernel's attributes if it may check
    /// permissions against them.
    fn given(&self, ino: u64) -> BoxFuture<'_, ()>;
    /// Answers the question of another mount. `asker` has its node, unless that is this one.
    fn answer(&self, ino: Ino, question: Question, asker: NodeSet) -> BoxFuture<'_, FileUse>;
    /// Whether programs can write to a file through this mount's pages.
    fn has_gate(&self, ino: u64) -> bool;
    /// Waits until no such write is running, but not for long.
    fn await_gate(&self, ino: u64) -> BoxFuture<'_, ()>;
    /// The other nodes have declared this one dead. `reset` follows.
    fn was_absent(&self);
    /// All tokens are lost, and the node's lease has already expired.
    fn reset(&self);
    /// A node has died, and may have changed the files whose tokens are not here.
    fn node_died(&self);
    /// The file system has reverted.
    fn reverted(&self);
    /// A restart or a revert may change things without moving a token. Returns how long the kernel
    /// may still use what it has cached.
    fn distrust(&self) -> Duration;
    fn id(&self) -> MountId;
    /// Notes in the mount state that this node still holds its locks.
    fn note_epoch(&self);
}

impl MountUpcalls for Context {
    fn revoked(&self, ino: u64, keep: Option<Mode>) -> Duration {
        self.owner_notices.forget(Ino(ino));
        let node = self.identity.node(fs::Ino(ino));
        if keep.is_some() {
            // Data that was read under the token stays valid while no other node may write.
            return if self.cache.share(node) {
                self.forget_attributes(node)
            } else {
                Duration::ZERO
            };
        }

        self.mappings.revoked(Some(node));
        let forgotten = self.cache.revoke(node);

        // Attributes go at once, before the node gives the token up. A purge of pages can wait for
        // a request that needs this token, so another thread does that later.
        let wait = if forgotten.attributes {
            self.forget_attributes(node)
        } else {
            Duration::ZERO
        };
        if forgotten.pages {
            self.invalidator.refresh(node, forgotten.revocation);
        }
        wait
    }

    fn changed(&self, ino: u64) {
        let node = self.identity.node(fs::Ino(ino));
        let forgotten = self.cache.changed(node);
        if forgotten.attributes {
            self.forget_attributes(node);
        }
        if forgotten.pages {
            self.invalidator.refresh(node, forgotten.revocation);
        }
    }

    fn undone(&self, facts: &[Fact]) {
        self.doubt_own_events(facts);
        for ino in self.loss_guard.undo(facts, Ticks::now()) {
            self.purge_lost_pages(ino);
        }
    }

    fn lost(&self, files: &BTreeSet<Ino>) {
        for ino in files {
            self.mappings.lost(self.identity.node(*ino));
        }
        self.note_losses(files);
        self.report_loss_to_syncfs();
    }

    fn write_back_mappings(&self) -> BoxFuture<'_, ()> {
        let open = self.fs.open_inodes();
        let nodes = open
            .into_iter()
            .map(|ino| self.identity.node(ino))
            .collect();
        Box::pin(self.invalidator.launder(nodes))
    }

    fn write_back_stores(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let mut nodes = Vec::new();
            for ino in self.fs.open_inodes() {
                let node = self.identity.node(ino);
                if self.may_have_dirty_pages(node) && !self.has_only_clean_pages(node).await {
                    nodes.push(node);
                }
            }
            self.invalidator.launder(nodes).await;
        })
    }

    fn refuse_writeback(&self) {
        self.mappings.refuse_writeback();
    }

    fn removed(&self, attributes: &Attributes) {
        self.owner_notices.forget(attributes.ino);
        self.loss_guard.removed(attributes.ino);
        self.cache
            .removed(self.identity.node(attributes.ino), attributes);
    }

    fn dead_directories(&self) -> Vec<Ino> {
        self.cache
            .all_removed()
            .into_values()
            .filter(|last| last.kind == fs::FileKind::Directory)
            .map(|last| last.ino)
            .collect()
    }

    fn reliant_programs(&self, files: &BTreeSet<Ino>) -> io::Result<BTreeSet<ReliantProgram>> {
        // A mapping keeps its handle, and so does a program's executable.
        let open = self.handles.all().into_iter().map(|(_, node)| Ino(node));
        let open = BTreeSet::from_iter(open.filter(|ino| files.contains(ino)));
        let mut found = match self.invalidator.device_number() {
            Some(device) if !open.is_empty() => {
                caller::reliant_programs(device, self.numbering(), &open)?
            }
            _ => BTreeSet::new(),
        };

        // The kernel's NFS server has no process, and some programs lie in other namespaces.
        let mut named = BTreeSet::from_iter(found.iter().map(|program| program.ino));
        for (handle, node) in self.handles.all() {
            if handles::is_direct(handle) && open.contains(&Ino(node)) && named.insert(Ino(node)) {
                found.insert(ReliantProgram {
                    ino: Ino(node),
                    reliance: Reliance::Writes,
                    pid: None,
                });
            }
        }
        Ok(found)
    }

    fn given(&self, ino: u64) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let node = self.identity.node(Ino(ino));
            if self.may_have_dirty_pages(node) && !self.has_only_clean_pages(node).await {
                self.invalidator.launder(vec![node]).await;
            }
            if self.cache.is_within_reach(node, self.fs.is_open(Ino(ino))) {
                self.invalidator.look(node).await;
            }
        })
    }

    fn answer(&self, ino: Ino, question: Question, asker: NodeSet) -> BoxFuture<'_, FileUse> {
        match question {
            Question::Yield => Box::pin(self.yield_directory(ino)),
            _ => Box::pin(self.tell_use(ino, question, asker)),
        }
    }

    fn has_gate(&self, ino: u64) -> bool {
        self.cache.gate(ino).is_some()
    }

    fn await_gate(&self, ino: u64) -> BoxFuture<'_, ()> {
        Box::pin(self.await_closing(ino))
    }

    fn was_absent(&self) {
        self.note_absence(self.mount_state.epoch());
    }

    fn reset(&self) {
        // All attributes have expired with the node's lease. Invalidating them now would make the
        // kernel drop replies to requests that have waited for the cluster.
        self.revoke_all(false);
        self.begin_closing_all();
        self.judge_open_files();
        // This node got no notices of new owners while it was cut off, so it checks all open
        // inodes.
        if let Some(notices) = self.notices.clone() {
            let open = self.fs.open_inodes();
            // In this task, `heed` runs the handler that `serve::mounts` has set.
            self.runtime.spawn(async move {
                for ino in open {
                    notices.heed(ino.object()).await;
                }
            });
        }
    }

    fn node_died(&self) {
        self.cache.outdate_revoked_pages();
    }

    fn reverted(&self) {
        self.abandon_lineage();
    }

    fn distrust(&self) -> Duration {
        self.revoke_all(true)
    }

    fn id(&self) -> MountId {
        self.id
    }

    fn note_epoch(&self) {
        // Until the session starts, the mount state may have locks that are lost.
        if let Some(locks) = &self.locks
            && self.greeting.get().is_some()
        {
            self.mount_state.note_epoch(locks.epoch());
        }
    }
}

impl Context {
    /// Returns how long the kernel may still use the attributes that this invalidates.
    fn revoke_all(&self, invalidates: bool) -> Duration {
        let mut wait = Duration::ZERO;
        let mut pages = Vec::new();
        self.owner_notices.forget_all();
        self.mappings.revoked(None);
        self.cache.revoke_all(|ino, forgotten| {
            if invalidates && forgotten.attributes {
                wait = wait.max(self.forget_attributes(ino));
            }
            if forgotten.pages {
                pages.push((ino, forgotten.revocation));
            }
        });
        self.invalidator.refresh_all(pages);
        wait
    }
}

/// Counts a mount among those of its file system on this node, for as long as the mount exists.
pub(crate) struct SiblingMounts(Arc<MountList>);

/// The mounts of a file system on this node.
#[derive(Default)]
pub(crate) struct MountList {
    all: Mutex<Vec<Weak<dyn MountUpcalls>>>,
    live: AtomicUsize,
}

impl MountList {
    pub(crate) fn add(&self, mount: Weak<dyn MountUpcalls>) {
        self.all.lock().push(mount);
    }

    /// All mounts but one.
    pub(crate) fn except(&self, own: Option<MountId>) -> Vec<Arc<dyn MountUpcalls>> {
        if own.is_some() && self.live.load(Ordering::SeqCst) <= 1 {
            return Vec::new();
        }
        let mut all = self.all.lock();
        all.retain(|mount| mount.strong_count() > 0);
        let mounts: Vec<_> = all.iter().filter_map(Weak::upgrade).collect();
        drop(all);
        mounts
            .into_iter()
            .filter(|mount| Some(mount.id()) != own)
            .collect()
    }
}

impl SiblingMounts {
    pub(crate) fn join(mounts: &Arc<MountList>) -> Self {
        mounts.live.fetch_add(1, Ordering::SeqCst);
        SiblingMounts(mounts.clone())
    }

    pub(crate) fn others(&self, own: MountId) -> Vec<Arc<dyn MountUpcalls>> {
        self.0.except(Some(own))
    }

    /// Whether there are other mounts of the file system on this node.
    pub(crate) fn has_others(&self) -> bool {
        self.0.live.load(Ordering::SeqCst) > 1
    }
}

impl Drop for SiblingMounts {
    fn drop(&mut self) {
        self.0.live.fetch_sub(1, Ordering::SeqCst);
    }
}
