//! Makes the state of a new mount, and joins it to the other mounts of its file system.

use super::ServeOptions;
use crate::caller::loss_reports::Reports;
use crate::event_state::last_echo::OldEchoes;
use crate::event_state::reported::Reported;
use crate::handles::Handles;
use crate::helper::Helper;
use crate::kernel::cached::KernelCache;
use crate::kernel::invalidate::Invalidator;
use crate::kernel::notifier::Notifier;
use crate::kernel::quiescer::Quiescer;
use crate::loss_guard::{LossGuard, Pending};
use crate::mappings::Mappings;
use crate::requests::attributes::owner_notices::OwnerNotices;
use crate::requests::context::{Context, Mount, OnLoss};
use crate::requests::data::direct_writes::Purger;
use crate::requests::data::file_ends::FileEnds;
use crate::requests::gates::Gates;
use crate::requests::locks::directories::Directories;
use crate::requests::locks::limit::LockLimit;
use crate::requests::past::AnchoredNodes;
use crate::requests::sharing::Unguarded;
use crate::requests::upcalls::{MountList, MountUpcalls, SiblingMounts};
use fs::{FileSystem, Ino, MountId};
use parking_lot::Mutex;
use sld::{FileUse, Locks, NodeSet, Notices, ObjectId};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use tokio::runtime::Handle;
use tokio::sync::watch;

/// The state that the mounts of one file system share.
#[derive(Default)]
pub(super) struct Mounts {
    pub(super) list: Arc<MountList>,
    pub(super) pending: Arc<Mutex<Pending>>,
    loss_guards: Mutex<Vec<Weak<LossGuard>>>,
    made: AtomicU64,
    pub(super) losses: Arc<OnceLock<Box<OnLoss>>>,
    pub(super) reports: Arc<Reports>,
    handles_notices: AtomicBool,
}

impl Mounts {
    /// Adds a mount. It hears of all changes from now on.
    pub(super) fn add(
        self: &Arc<Self>,
        fs: &Arc<FileSystem>,
        fuse: &OwnedFd,
        options: ServeOptions,
        stop: watch::Receiver<bool>,
    ) -> io::Result<Arc<Context>> {
        let old_echoes = OldEchoes::find(&options.mount_state)?;
        let loss_guard = self.add_loss_guard(&options);
        let tripwires = options.tripwires(fuse);
        let cache = Arc::new(KernelCache::new(options.mount_state.clone()));
        let quiescer = Arc::<Quiescer>::default();
        let identity = options.identity(fs.root());
        let runtime = Handle::current();
        let invalidator = Invalidator::new(
            fuse.try_clone()?,
            &cache,
            &quiescer,
            options.directory,
            identity.roots(),
            runtime.clone(),
        )?;

        let siblings = SiblingMounts::join(&self.list);
        let mount = Arc::new(Mount {
            id: MountId(self.made.fetch_add(1, Ordering::Relaxed)),
            notifier: Notifier::new(&invalidator, quiescer.clone()),
            purger: Purger::new(&invalidator, quiescer.clone()),
            file_ends: FileEnds::new(&invalidator, &quiescer),
            helper: Helper::new(invalidator.device(), &options.mount_state),
            gates: Gates::new(options.caches_always, options.service_directories),
            tripwires,
            directories: Directories::new(options.mount_state.id().unwrap_or(0)),
            shares_mappings: options.shares_mappings,
            on_refusal: options.on_refusal,
            stop_delegations: options.stop_delegations,
            without_writers: Default::default(),
            followed: Default::default(),
            adoptions: Default::default(),
            unguarded: Unguarded::new(&options.mount_state),
            background: Default::default(),
            trials: Default::default(),
            event_counters: Arc::default(),
            linger: Default::default(),
            waits: Arc::default(),
            abilities: OnceLock::new(),
            mappings: Mappings::new(options.mount_state.clone()),
            handles: Handles::new(options.mount_state.clone()),
            anchored_nodes: AnchoredNodes::new(&options.mount_state),
            mount_state: options.mount_state,
            on_loss: self.losses.clone(),
            stops: Default::default(),
            loss_guard,
            maps_direct: AtomicBool::new(false),
            notices: options.notices,
            renames: Default::default(),
            displaced: Default::default(),
            vanished: Default::default(),
            reported: Mutex::new(Reported::new(tokio::time::Instant::now())),
            echoes: Arc::default(),
            old_echoes,
            reports: self.reports.clone(),
            siblings,
            cache,
            invalidator,
            quiescer,
            greeting: OnceLock::new(),
            lifetime: options.lifetime,
            stuck: options.stuck,
            identity,
            pinned: options.pinned,
            is_read_only: options.is_read_only,
            border: options.border,
            confirm_lock: options.confirm_lock,
            opens_devices: options.opens_devices,
            is_dirsync: options.is_dirsync,
            ahead: Arc::default(),
            node: options.locks.as_ref().map_or(cluster::NodeId(0), |l| l.1),
            locks: options.locks.map(|l| l.0),
            owner_notices: OwnerNotices::default(),
            lock_limit: Arc::new(LockLimit::new(options.locks_per_user)),
            runtime,
            stop,
        });
        Ok(self.register(fs, mount))
    }

    /// From now on, the mount gets the upcalls.
    fn register(self: &Arc<Self>, fs: &Arc<FileSystem>, mount: Arc<Mount>) -> Arc<Context> {
        if let Some(notices) = &mount.notices {
            self.handle_notices(notices, fs);
        }

        let cx = Arc::new(Context {
            fs: FileSystem::clone(fs),
            mount,
        });
        self.list.add(Arc::<Context>::downgrade(&cx));
        if let Some(locks) = &cx.locks {
            Self::follow_locks(locks, Arc::downgrade(&cx));
        }
        cx
    }

    fn add_loss_guard(&self, options: &ServeOptions) -> Arc<LossGuard> {
        let loss_guard = Arc::new(LossGuard::new(
            &options.mount_state,
            &self.pending,
            options.is_service.clone(),
        ));
        self.loss_guards.lock().push(Arc::downgrade(&loss_guard));
        loss_guard
    }

    /// From now on a mount hears of the locks that this node loses.
    fn follow_locks(locks: &Arc<Locks>, mount: Weak<Context>) {
        locks.on_lost(Box::new(move |objects| match objects {
            [] => mount.strong_count() > 0,
            _ => mount
                .upgrade()
                .inspect(|mount| mount.lose_locks(objects, &[]))
                .is_some(),
        }));
    }

    /// From now on the mounts act on the notices and questions of other nodes.
    fn handle_notices(self: &Arc<Self>, notices: &Notices, fs: &Arc<FileSystem>) {
        if self.handles_notices.swap(true, Ordering::SeqCst) {
            return;
        }

        let mounts = Arc::downgrade(self);
        notices.on_question(Box::new(move |from, object, question| {
            let mounts = mounts.upgrade()?;
            Some(Box::pin(async move {
                let mut all = FileUse::default();
                if let ObjectId::Inode(ino) = object {
                    let asker = NodeSet::of(from);
                    for mount in mounts.all() {
                        all = all.join(mount.answer(Ino(ino), question, asker).await);
                    }
                }
                all
            }))
        }));

        let mounts = Arc::downgrade(self);
        let fs = Arc::downgrade(fs);
        notices.on_notice(Box::new(move |object| {
            let mounts = mounts.upgrade()?;
            let fs = fs.upgrade()?;
            Some(Box::pin(async move {
                if object == fs.whole() {
                    // Another node wants everything on the disks. If something fails, the programs
                    // that wrote the data get the error.
                    if let Err(error) = fs.sync().await {
                        tracing::warn!(%error, "cannot flush all data for another node");
                    }
                    return;
                }
                let ObjectId::Inode(ino) = object else { return };
                for mount in mounts.all() {
                    mount.given(ino).await;
                }
            }))
        }));
    }

    pub(super) fn loss_guards(&self) -> Vec<Arc<LossGuard>> {
        let mut loss_guards = self.loss_guards.lock();
        loss_guards.retain(|loss_guard| loss_guard.strong_count() > 0);
        loss_guards.iter().filter_map(Weak::upgrade).collect()
    }

    pub(super) fn all(&self) -> Vec<Arc<dyn MountUpcalls>> {
        self.list.except(None)
    }

    pub(super) fn each(&self, mut call: impl FnMut(&dyn MountUpcalls)) {
        for mount in &self.all() {
            call(&**mount);
        }
    }
}
