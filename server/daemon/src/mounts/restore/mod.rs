//! Takes over the mounts of the previous daemon: it continues the live ones, and replaces the dead
//! ones.
//!
//! Invariant: a dead mount stays until its file system can be reached. If a user unmounts it or
//! mounts something there, the daemon leaves that place alone. It recognizes a dead mount by its
//! device number. A newer mount of the same file system may have the same number, so a mount
//! request removes the old entry.

mod aborted;
pub mod attacher;
pub mod binds;
mod inner;
pub mod rebind;
mod retries;
mod spread;
pub(super) mod uncovered;

use super::keep::fd_keeper::FdKeeper;
use super::keep::restart::Handed;
use super::serve::Session;
use super::{Held, Mounts, Remembered, table, utab};
use cluster::{BoxFuture, Layer};
use failure::{Context, Outcome};
use fs::ops::Opens;
use fuse::Begun;
use linux::mounts::Mounted;
use reports::events::Kind;
use std::collections::BTreeMap;
use std::sync::Arc;

impl Mounts {
    /// Waits until the daemon has dealt with all inherited mounts. Returns what programs have lost
    /// in the restart.
    pub(crate) async fn resumed(&self) -> Vec<String> {
        let mut has_resumed = self.state.lock().has_resumed.subscribe();
        let _ = has_resumed.wait_for(|has| *has).await;
        self.state.lock().handover_failures.clone()
    }

    pub(crate) fn note_failed_handover(&self, text: String) {
        self.events().warn(Kind::Mount, text.clone());
        self.state.lock().handover_failures.push(text);
    }

    pub(super) async fn until_recovered(&self) -> Outcome<()> {
        let mut views = self.node.cluster().view();
        let recovered = views
            .wait_for(|view| view.member && view.recovered == Layer::Fs)
            .await;
        recovered
            .map(drop)
            .context(|| "the daemon is stopping".into())
    }

    async fn resume(
        self: &Arc<Self>,
        Handed { mounted, session }: Handed,
        opens: Option<Opens>,
    ) -> Outcome<()> {
        self.until_recovered().await?;
        self.node
            .mounts
            .filesystem(mounted.source().fs)
            .await?
            .1
            .restore_opens(opens.unwrap_or_default());
        let mounted = self.choose_first(mounted);
        self.serve(&mounted.fs, &mounted.dir, mounted.options, session)
            .await
    }

    async fn resume_in_turn(
        self: &Arc<Self>,
        handed: Vec<Handed>,
        mut opens: BTreeMap<String, Opens>,
    ) {
        for mount in handed {
            let dir = mount.mounted.dir.clone();
            let opens = opens.remove(mount.mounted.source().fs);
            let fd_keeper = mount.session.fd_keeper.as_ref().map(FdKeeper::process);
            if let Err(e) = self.resume(mount, opens).await {
                if let Some(fd_keeper) = fd_keeper {
                    self.fd_keepers.retire(fd_keeper);
                }
                let text = format!("cannot take over the mount on {}: {e}", dir.display());
                self.events().add_of_mount(&dir, true, text.clone());
                self.state.lock().handover_failures.push(text);
            }
        }
    }

    /// Continues the mounts of a restart, with their locks.
    async fn resume_all(self: &Arc<Self>, handed: Vec<Handed>, mut opens: BTreeMap<String, Opens>) {
        let is_member = !handed.is_empty() && self.until_recovered().await.is_ok();
        if !is_member || self.node.base.locks().0.has_inherited() {
            return self.resume_in_turn(handed, opens).await;
        }

        // The locks of one file system can wait a minute for their proof. Others need not wait.
        let mut by_fs: BTreeMap<String, Vec<Handed>> = BTreeMap::new();
        for mount in handed {
            let fs = mount.mounted.source().fs.to_owned();
            by_fs.entry(fs).or_default().push(mount);
        }
        let mut resuming = tokio::task::JoinSet::new();
        for (fs, handed) in by_fs {
            let this = self.clone();
            let opens = BTreeMap::from_iter(opens.remove_entry(&fs));
            resuming.spawn(async move {
                this.reclaim_handed(&handed).await;
                this.resume_in_turn(handed, opens).await;
            });
        }
        resuming.join_all().await;
    }

    /// Notes whether descriptor keepers have all that the previous daemon has left. Call this
    /// before any wait for the cluster.
    pub(crate) fn note_fd_keepers(&self, handed: &[Handed], held: &[Held]) {
        let keeps_files = |mount: &Handed| {
            let Session {
                fd_keeper,
                mount_state,
                ..
            } = &mount.session;
            fd_keeper.is_some() && self.fd_keepers.let_programs_wait(mount_state)
        };
        let inherited = handed.iter().flat_map(|mount| &mount.session.fd_keeper);
        let found = held.iter().map(|held| &held.fd_keeper);

        let mut state = self.state.lock();
        state.came_with_fd_keepers =
            handed.len() + held.len() > 0 && handed.iter().all(keeps_files);
        state.awaited = inherited.chain(found).map(FdKeeper::process).collect();
    }

    /// Continues the mounts that the previous daemon has handed over or left to descriptor keepers,
    /// and replaces its other ones.
    pub(crate) async fn restore(
        self: &Arc<Self>,
        handed: Vec<Handed>,
        opens: BTreeMap<String, Opens>,
        held: Vec<Held>,
    ) {
        let record = self.inherited_record().await;
        self.state.lock().missing = record.mounts;
        self.state.lock().nested = record.nested;
        self.state.lock().further = record.further;

        self.resume_all(handed, opens).await;

        // An administrator may have acknowledged a loss while the blocked programs were on their
        // way to this daemon. But if the previous one could not save a loss, only the other nodes
        // know that it is still open.
        let (blocked_programs, _) = self.blocklist.broken();
        if !blocked_programs.is_empty() {
            self.node.damage.share_losses().await;
        }
        self.node.damage.unblock_programs();

        self.state.lock().has_resumed.send_replace(true);
        let mut missing = self.state.lock().missing.clone();
        missing.retain(|missing| held.iter().all(|held| !held.is_for(missing)));

        // Restore them concurrently, so that an unreachable file system does not delay the others.
        let mut restoring = tokio::task::JoinSet::new();
        for nest in inner::nests(missing) {
            let this = self.clone();
            restoring.spawn(async move {
                for mounted in nest {
                    this.restore_or_tell(mounted).await;
                }
            });
        }

        let mut reviving = tokio::task::JoinSet::new();
        for held in held {
            reviving.spawn(self.clone().revive_or_replace(held));
        }
        while reviving.join_next().await.is_some() {}
        self.node.base.notices().defer_answers([].into());

        while restoring.join_next().await.is_some() {}
        self.state.lock().has_restored = true;
        self.remove_unused_borders().await;
    }

    /// Restores a mount. If that fails, `status` reports it, and the daemon keeps trying.
    ///
    /// The future is boxed because it is recursive: a mount that was restored may have to be
    /// restored again.
    pub(super) fn restore_or_tell(self: &Arc<Self>, mounted: Remembered) -> BoxFuture<'static, ()> {
        let this = self.clone();
        Box::pin(async move {
            let mounted = this.choose_first(mounted);
            if let Err(failure) = this.try_restoring(mounted.clone()).await {
                this.retry_later(&mounted, &failure);
            }
        })
    }

    /// Succeeds if the mount is restored, or the user has unmounted it or mounted something else
    /// there.
    async fn try_restoring(self: &Arc<Self>, mounted: Remembered) -> Outcome<()> {
        let dir = mounted.dir.clone();
        self.restore_one(mounted).await?;
        self.state
            .lock()
            .missing
            .retain(|missing| missing.dir != dir);
        self.remember();
        Ok(())
    }

    async fn restore_one(self: &Arc<Self>, mounted: Remembered) -> Outcome<()> {
        if mounted.source().has_border {
            return self.end_file_server(&mounted.dir).await;
        }

        // The file system is opened first, and the dead mount stays until then. Otherwise every
        // program that touches the new mount would block indefinitely.
        let there = || table::mounted_at(&mounted.dir);
        let before = there()?;
        match &before {
            Some(there) if mounted.is(there) => {}
            // The user has unmounted the mount above this one.
            Some(there) if mounted.was_above(there) => return self.remove_busy_below(&mounted),
            _ => return Ok(()),
        }

        self.server(mounted.source().fs).await?;
        mounted.source().pin(&self.node).await?;

        // Meanwhile the user may have unmounted it, or mounted it again.
        let first = self.choose_first(mounted.clone());
        if first != mounted {
            self.restore_or_tell(first).await;
            return Ok(());
        }
        let dead = there()?;
        if dead.as_ref().map(|dead| dead.ids) != before.map(|before| before.ids) {
            return Ok(());
        }
        table::check_on_top(&mounted.dir)?;
        self.mount_again(mounted, dead).await
    }

    /// Mounts in the place of a dead mount, or on the bare directory.
    async fn mount_again(
        self: &Arc<Self>,
        mounted: Remembered,
        dead: Option<Mounted>,
    ) -> Outcome<()> {
        // Most remounts never reach the daemon. But an interrupted replacement leaves a mount whose
        // flags mean nothing.
        let shown = dead
            .as_ref()
            .filter(|_| !mounted.device.is_empty())
            .map(|dead| table::options_of(dead, &mounted.options));
        let options = table::MountOptions::parse(shown.as_ref().unwrap_or(&mounted.options), true)?;
        match self
            .state
            .lock()
            .missing
            .iter_mut()
            .find(|missing| **missing == mounted)
        {
            Some(missing) => {
                missing.device = String::new();
                missing.options = options.kept.clone();
            }
            None => return Ok(()),
        }

        self.remember();
        let inner = table::inner(&mounted.dir)?;

        // Once the dead mount is gone, another file system can get its device number.
        let nested = self.state.lock().nested.clone();
        let tables = tokio::task::block_in_place(binds::namespaces)
            .context(|| "cannot list the mounts of all processes".into())?;
        let replaced = dead.clone().map(|dead| {
            let binds = binds::of(&dead, &tables, &nested, &self.driver);
            (dead, binds)
        });
        let covers = dead
            .as_ref()
            .is_some_and(|dead| spread::gives_more(dead, &tables, &nested));
        let own_options = table::MountOptions::parse(&options.kept, true)?;
        let fs = mounted.fs.clone();
        let dir = mounted.dir.clone();
        let mounting = tokio::task::spawn_blocking(move || match dead {
            Some(dead) => table::replace_dead(&dead.source, &dir, &own_options, covers),
            None => table::mount_kernel(&fs, &dir, &own_options),
        });
        let Begun { fuse, detached } = mounting
            .await
            .context(|| "the daemon is stopping".into())??;
        let cover = table::mounted_at(&mounted.dir)?.map(|cover| cover.device);
        let attacher = detached
            .map(|mount| attacher::start(mount, &mounted.dir, cover, covers))
            .transpose()?;

        let session = Session::new(fuse, attacher.is_some());
        self.serve(&mounted.fs, &mounted.dir, options.kept.clone(), session)
            .await?;
        if let Some(mut attacher) = attacher {
            // It keeps the mount busy.
            let _ = attacher.wait().await;
        }

        if let Err(e) = tokio::task::block_in_place(|| utab::note(&mounted.dir, &options.kept)) {
            tracing::warn!(
                "cannot note the option _netdev of {}: {e}",
                mounted.dir.display()
            );
        }

        self.report_lost_inner(&mounted.dir, &inner)?;
        if let Some((dead, binds)) = replaced {
            // A mount on top of a private one is private.
            if dead.shared.is_some() {
                let _ = tokio::task::block_in_place(|| fuse::share(&mounted.dir));
            }
            // Other mounts of the superblock may be writable.
            if dead.is_read_only_alone() {
                let _ = tokio::task::block_in_place(|| fuse::allow_writes(&mounted.dir));
            }
            self.rebind_with_further(&mounted, dead.device, binds).await;
            self.state.lock().dead.push((dead, Vec::new()));
            tokio::task::block_in_place(|| self.look_at_binds());
        }
        Ok(())
    }
}
