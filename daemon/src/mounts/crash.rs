//! Continues the mounts of a daemon that has crashed.
//!
//! Invariant: if a mount cannot continue, its descriptor keeper ends. The daemon then replaces the
//! dead mount, as after a stop.

use super::fd_keeper::{FdKeeper, FdKeepers, MountFds};
use super::loss_notes::Note;
use super::restart::Handed;
use super::serve::Session;
use super::{Mounts, Remembered};
use fs::FileSystem;
use fuse::{InheritedMount, MountState};
use node::failure::{Context, Outcome};
use node::losses::Inherited;
use node::report::events::Kind;
use sld::ObjectId;
use std::collections::BTreeSet;
use std::os::fd::AsFd;
use std::sync::Arc;
use tokio::task::block_in_place;

/// A mount that waits in its descriptor keeper.
pub(crate) struct Held {
    pub(super) mounted: Remembered,
    fd_keeper: FdKeeper,
    mount_fds: MountFds,
    /// The inodes of `loss`. The descriptor keeper adds those whose pages it refuses later. The
    /// mount then reports again.
    recorded: BTreeSet<u64>,
}

impl Held {
    /// The mounts that a crashed daemon has left.
    pub(crate) fn find(fd_keepers: &FdKeepers, handed: &[Handed]) -> Vec<Held> {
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

        fd_keepers
            .find(&inherited)
            .into_iter()
            .filter_map(held)
            .collect()
    }

    /// The changes that the crashed daemon has lost.
    pub(crate) fn loss(&self) -> Option<Note> {
        Note::of(&self.mount_fds)
    }

    /// The files that programs have open.
    pub(crate) fn open_files(&self) -> Vec<ObjectId> {
        let inherited = MountState::open(self.mount_fds.mount_state.as_fd())
            .and_then(|mount_state| InheritedMount::read(&mount_state));
        inherited
            .map(|inherited| inherited.opens().objects().collect())
            .unwrap_or_default()
    }
}

/// Ends the descriptor keeper of a mount that is gone, once the changes in its mount state are
/// durable. It would report their loss after a crash.
pub(super) async fn release_when_saved(
    fd_keeper: Option<FdKeeper>,
    fs: Arc<FileSystem>,
    _mount_state: Arc<MountState>,
) {
    if matches!(
        fs.sync().await,
        Err(fs::FsError::Disk(sld::DiskError::Shutdown))
    ) {
        // The daemon records the loss itself, and then ends all descriptor keepers.
        std::future::pending::<()>().await;
    }
    if let Some(fd_keeper) = fd_keeper {
        fd_keeper.release();
    }
}

impl Mounts {
    /// Continues a mount, or else replaces it.
    pub(super) async fn revive_or_replace(self: Arc<Self>, held: Held) {
        let process = held.fd_keeper.process();
        // Only the record has the options of a later remount.
        let mounted = self
            .state
            .lock()
            .missing
            .iter()
            .find(|missing| missing.is_same(&held.mounted))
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
            Ok(0) => self.events().add(
                Kind::Mount,
                false,
                format!("{fs} on {dir} has kept its open files across a crash"),
            ),
            Ok(files) => {
                let text = format!(
                    "{files} open file(s) in {dir} lost data or locks in a crash, and return EIO \
                     (in mappings: SIGBUS) until reopened"
                );
                self.events().add(Kind::Lost, true, text);
            }
            Err(e) => {
                self.events().add(
                    Kind::Mount,
                    true,
                    format!("cannot continue the mount on {dir} after a crash: {e}"),
                );
                self.fd_keepers.retire(process);
                self.restore_or_tell(mounted, true).await;
            }
        }
    }

    /// Returns the number of files that programs must open again.
    async fn revive(
        self: &Arc<Self>,
        Held {
            mounted,
            fd_keeper,
            mount_fds,
            recorded,
        }: Held,
    ) -> Outcome<usize> {
        let what = || "cannot take it from pulsar-holder".to_owned();
        // These can wait for long. Meanwhile the descriptor keeper lets users kill programs and
        // unmount.
        self.until_recovered().await?;
        self.server(mounted.source().fs).await?;

        let (_, fs) = self.node.filesystem(mounted.source().fs).await?;
        block_in_place(|| fd_keeper.take()).context(what)?;
        let refused = self.fd_keepers.take_refused_units(fd_keeper.process());
        let mount_state = Arc::new(MountState::open(mount_fds.mount_state.as_fd()).context(what)?);
        let inherited = InheritedMount::read(&mount_state).context(what)?;
        let claims = inherited.claims(&fs, &mount_state).await;
        let mut lost = self
            .node
            .locks()
            .0
            .reclaim(claims, Box::pin(self.node.grants_after(inherited.epoch())))
            .await;

        lost.extend(inherited.spoiled());
        let _recorded = Inherited::new(&self.node, mounted.source().fs, recorded);
        let session = Session {
            fuse: mount_fds.fuse,
            predecessor: Some(inherited),
            mount_state,
            fd_keeper: Some(fd_keeper),
            hidden_root: None,
        };
        let served = self
            .serve(&mounted.fs, &mounted.dir, mounted.options, session)
            .await;
        self.blocklist.add_refused(refused);
        served.map(|()| lost.len())
    }
}
