//! Continues the mounts of a daemon that has crashed or stopped.
//!
//! Invariant: if a mount cannot continue, its descriptor keeper ends. The daemon then replaces the
//! dead mount.

use super::fd_keeper::{FdKeeper, FdKeepers, MountFds};
use super::locks::Reclaimed;
use super::loss_notes::{Note, cause_in};
use super::restart::Handed;
use super::state_files::StateFiles;
use crate::mounts::serve::Session;
use crate::mounts::{Mounts, Remembered};
use failure::{Context, Outcome, bail};
use fs::FileSystem;
use fuse::{InheritedMount, MountState};
use node::lost_writes::Inherited;
use reports::events::Kind;
use sld::ObjectId;
use std::collections::BTreeSet;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use tokio::task::block_in_place;

/// A mount that waits in its descriptor keeper.
pub(crate) struct Held {
    pub(in crate::mounts) mounted: Remembered,
    pub(in crate::mounts) fd_keeper: FdKeeper,
    mount_fds: MountFds,
    /// The inodes whose loss the record has. The descriptor keeper adds those whose pages it
    /// refuses later. The mount then reports again.
    recorded: BTreeSet<u64>,
}

impl Held {
    /// The mounts that a crashed daemon has left.
    pub(crate) fn find(fd_keepers: &FdKeepers, handed: &[Handed]) -> io::Result<Vec<Held>> {
        let inherited: Vec<_> = handed
            .iter()
            .flat_map(|mount| &mount.session.fd_keeper)
            .map(FdKeeper::process)
            .collect();
        let held = |(fd_keeper, mount_fds): (FdKeeper, MountFds)| {
            let recorded = MountState::open(mount_fds.mount_state.as_fd())
                .iter()
                .flat_map(|mount_state| mount_state.unsaved().into_keys())
                .collect();
            serde_json::from_slice(&mount_fds.label)
                .ok()
                .map(|mounted| Held {
                    mounted,
                    fd_keeper,
                    mount_fds,
                    recorded,
                })
        };

        // Two sessions of one connection would each take the other's echoes for a program's calls.
        let states = handed.iter().map(|mount| &mount.session.mount_state);
        let mut known = BTreeSet::from_iter(states.filter_map(|state| state.id()));
        let mut found = Vec::new();
        for held in fd_keepers.find(&inherited)?.into_iter().filter_map(held) {
            if held.id().is_none_or(|id| known.insert(id)) {
                found.push(held);
            } else {
                fd_keepers.retire(held.fd_keeper.process());
            }
        }
        Ok(found)
    }

    /// See [`MountState::id`].
    fn id(&self) -> Option<u64> {
        MountState::open(self.mount_fds.mount_state.as_fd())
            .ok()?
            .id()
    }

    /// Whether it has the connection of a mount in the record. Its label can name an earlier first
    /// mount.
    pub(in crate::mounts) fn is_for(&self, recorded: &Remembered) -> bool {
        recorded.is_same(&self.mounted) || recorded.shares_cache_with(&self.mounted)
    }

    /// Whether programs wait for this mount, and get no errors.
    pub(crate) fn has_waiting_programs(&self) -> bool {
        MountState::open(self.mount_fds.mount_state.as_fd())
            .is_ok_and(|mount_state| !mount_state.is_unserved())
    }

    /// The changes that the last daemon has lost, also in mounts whose connection has ended.
    pub(crate) fn all_losses(
        held: &[Held],
        handed: &[Handed],
        files: &StateFiles,
    ) -> io::Result<Vec<Note>> {
        let mut alive = BTreeSet::from_iter(held.iter().filter_map(Held::id));
        alive.extend(
            handed
                .iter()
                .filter_map(|mount| mount.session.mount_state.id()),
        );

        let mut notes = files.losses(&alive)?;
        notes.extend(held.iter().filter_map(|held| Note::of(&held.mount_fds)));
        Ok(notes)
    }

    /// The files that programs have open, and the removed ones that the kernel holds.
    pub(crate) fn open_files(&self) -> Vec<ObjectId> {
        let Ok(mount_state) = MountState::open(self.mount_fds.mount_state.as_fd()) else {
            return Vec::new();
        };
        let mut files = mount_state.kept_files();
        if let Ok(inherited) = InheritedMount::read(&mount_state) {
            files.extend(inherited.opens().objects());
        }
        files
    }
}

/// Ends the descriptor keeper and the state file of a mount that is gone, once the changes in its
/// mount state are durable. They would report their loss after a crash.
pub(in crate::mounts) async fn release_when_saved(
    fd_keeper: Option<FdKeeper>,
    fs: Arc<FileSystem>,
    mount_state: Arc<MountState>,
    state_files: StateFiles,
) {
    if matches!(
        fs.sync().await,
        Err(fs::FsError::Disk(sld::DiskError::Shutdown))
    ) {
        // The daemon records the loss itself, and then ends this descriptor keeper.
        mount_state.note_recorded(mount_state.unsaved().into_keys());
        std::future::pending::<()>().await;
    }
    if let Some(fd_keeper) = fd_keeper {
        fd_keeper.release();
    }
    if let Some(id) = mount_state.id() {
        // A file that stays costs nothing, because it shows no loss.
        let _ = tokio::task::spawn_blocking(move || state_files.remove_unless_locked(id)).await;
    }
}

/// The fate of the open files of a mount that continues.
enum Revived {
    /// The mount was unserved, so all of them return errors.
    WithoutFiles,
    /// Programs must open this many again.
    Losing(usize),
}

impl Mounts {
    /// Continues a mount, or else replaces it.
    pub(in crate::mounts) async fn revive_or_replace(self: Arc<Self>, held: Held) {
        let process = held.fd_keeper.process();
        // Only the record has the options of a later remount.
        let mounted = self
            .state
            .lock()
            .missing
            .iter()
            .find(|missing| held.is_for(missing))
            .unwrap_or(&held.mounted)
            .clone();
        let fs = &mounted.fs;
        let dir = mounted.dir.display();

        match self
            .revive(Held {
                mounted: mounted.clone(),
                ..held
            })
            .await
        {
            Ok(Revived::WithoutFiles) => {}
            Ok(Revived::Losing(0)) => self.events().add_of_mount(
                &mounted.dir,
                false,
                format!("{fs} on {dir} has kept its open files across a crash"),
            ),
            Ok(Revived::Losing(files)) => {
                let text = format!(
                    "after a crash, {files} open file(s) in {dir} return EIO (in mappings: SIGBUS) \
                     until reopened; 'pulsar losses' says why"
                );
                self.events().warn(Kind::Lost, text);
            }
            Err(e) => {
                self.events().add_of_mount(
                    &mounted.dir,
                    true,
                    format!("cannot continue the mount on {dir}: {e}"),
                );
                self.fd_keepers.retire(process);
                self.restore_or_tell(mounted).await;
            }
        }
    }

    async fn revive(
        self: &Arc<Self>,
        Held {
            mounted,
            fd_keeper,
            mount_fds,
            recorded,
        }: Held,
    ) -> Outcome<Revived> {
        let what = || "cannot take it from pulsar-holder".to_owned();
        // These can wait for long. Meanwhile the descriptor keeper lets users kill programs and
        // unmount.
        self.until_recovered().await?;
        self.server(mounted.source().fs).await?;

        let (fs_id, fs) = self.node.mounts.filesystem(mounted.source().fs).await?;
        let mount_state = MountState::open(mount_fds.mount_state.as_fd()).context(what)?;
        mount_state.check_age().context(what)?;
        if mount_state.shows_other_than(fs_id, fs.root()) {
            bail!(
                "another file system has the name {} now",
                mounted.source().fs
            );
        }
        let reclaimed = Reclaimed::take(&self.node, &fs, &mount_state)
            .await
            .context(what)?;

        // The descriptor keeper changes the mount state until this moment.
        block_in_place(|| fd_keeper.take()).context(what)?;
        let refused = self.fd_keepers.take_refused_units(fd_keeper.process());
        let mount_state = Arc::new(MountState::open(mount_fds.mount_state.as_fd()).context(what)?);

        let covers = self.fd_keepers.list_of_covers(fd_keeper.process());
        block_in_place(|| self.check_covers(&mounted, &covers))?;

        let inherited = InheritedMount::read(&mount_state).context(what)?;
        let claims = inherited.claims(&fs, &mount_state).await;
        let mut lost = reclaimed.keep_only(&claims).await;
        lost.extend(inherited.spoiled(&fs));
        let cause = cause_in(&mount_state);
        let _recorded = Inherited::new(&self.node.damage, mounted.source().fs, recorded, cause);

        // The keeper of an unserved mount may need this daemon's descriptor to close at its end.
        let (fuse, revived) = if mount_state.is_unserved() {
            let own = fuse::another_descriptor(&mount_fds.fuse).context(what)?;
            (own, Revived::WithoutFiles)
        } else {
            (mount_fds.fuse, Revived::Losing(lost.len()))
        };
        let session = Session {
            fuse,
            predecessor: Some(inherited),
            mount_state,
            fd_keeper: Some(fd_keeper),
            hidden_root: None,
        };
        let mounted = self.choose_first(mounted);
        let served = self
            .serve(&mounted.fs, &mounted.dir, mounted.options, session)
            .await;
        self.blocklist.add_refused(refused);
        served.map(|()| revived)
    }
}
