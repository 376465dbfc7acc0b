//! Serves a mount, from the kernel's connection to the end of its session.

pub mod further;
mod servers;
mod users;

use super::keep::fd_keeper::FdKeeper;
use super::keep::{crash, stop};
use super::report::{delegations, refusals, sync_troubles};
use super::restore::uncovered::Unmounted;
use super::{Mounts, Remembered, Source, table};
use cluster::config::{SnapshotPoint, Work};
use failure::{Context, Failure, Outcome, bail};
use fs::FileSystem;
use fuse::{Delay, HiddenRoot, InheritedMount, MountHandle, MountState, ServeOptions};
use linux::mounts::Mounted;
use node::SnapshotHold;
use std::ops::Deref;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// How long the kernel may take to start the session of a mount.
const GREETING: Duration = Duration::from_secs(10);
/// How long a mount that continues waits for the search of its blocked programs.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(1);
/// The delay before the daemon restores a mount whose session failed.
const AGAIN: Duration = Duration::from_secs(1);

/// A connection to the kernel that the daemon is about to serve.
pub(super) struct Session {
    pub fuse: OwnedFd,
    pub predecessor: Option<InheritedMount>,
    pub mount_state: Arc<MountState>,
    /// The descriptor keeper that a previous daemon has started. It keeps the mount if this daemon
    /// fails to start.
    pub fd_keeper: Option<FdKeeper>,
    /// For a new mount that another process has yet to put on its directory.
    pub hidden_root: Option<HiddenRoot>,
}

impl Session {
    /// Whether the programs have waited in the descriptor keeper since a crash.
    fn has_waited(&self) -> bool {
        let predecessor = self.predecessor.as_ref();
        predecessor.is_some_and(InheritedMount::is_of_crash) && !self.mount_state.is_unserved()
    }

    pub(super) fn new(fuse: OwnedFd, is_detached: bool) -> Session {
        let mount_state = MountState::create()
            .inspect_err(|e| tracing::warn!("a mount will survive no restart and no crash: {e}"));
        let mount_state = Arc::new(mount_state.unwrap_or_default());
        let hidden_root = is_detached.then(HiddenRoot::default);
        Session {
            fuse,
            predecessor: None,
            mount_state,
            fd_keeper: None,
            hidden_root,
        }
    }
}

/// A mount that is served. Dropping a [`MountHandle`] unmounts, but dropping this leaves the mount
/// where it is.
pub(super) struct Served {
    handle: Option<MountHandle>,
    pub(super) opens_devices: Arc<AtomicBool>,
    is_dirsync: Arc<AtomicBool>,
    pub(super) border: Option<Arc<fuse::Border>>,
}

impl Served {
    fn start(
        server: &fuse::Server,
        fuse: OwnedFd,
        options: ServeOptions,
        predecessor: Option<InheritedMount>,
    ) -> std::io::Result<(Arc<Served>, Delay)> {
        let opens_devices = options.opens_devices.clone();
        let is_dirsync = options.is_dirsync.clone();
        let border = options.border.clone();
        let (handle, delay) = server.resume(fuse, options, predecessor)?;
        let served = Served {
            handle: Some(handle),
            opens_devices,
            is_dirsync,
            border,
        };
        Ok((Arc::new(served), delay))
    }

    /// Whether the connection has the option `dirsync`.
    pub(super) fn is_dirsync(&self) -> bool {
        self.is_dirsync.load(Ordering::Relaxed)
    }
}

impl Deref for Served {
    type Target = MountHandle;

    fn deref(&self) -> &MountHandle {
        // Only `drop` takes the handle out.
        self.handle
            .as_ref()
            .unwrap_or_else(|| unreachable!("only drop takes the handle"))
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        // Leak the handle of a live mount. Process exit frees its resources.
        if let Some(handle) = self.handle.take_if(|handle| !handle.is_ended()) {
            std::mem::forget(handle);
        }
    }
}

impl Mounts {
    /// Serves a mount that a command has made. Returns when its root can be reached.
    pub async fn mount(
        self: &Arc<Self>,
        fs: &str,
        dir: &Path,
        options: Vec<String>,
        fuse: OwnedFd,
        is_detached: bool,
    ) -> Outcome<()> {
        if self.node.members.is_leaving() {
            bail!("this node is leaving its cluster: 'pulsar node remove NAME --cancel' keeps it");
        }

        if Source::of(fs).has_border {
            bail!("{fs} is the source of a file server's own mount; name the file system alone");
        }

        self.follow_unmounts();
        // An earlier mount in this place must not come back, unless this one fails.
        let before: Vec<Remembered> = self
            .state
            .lock()
            .missing
            .extract_if(.., |missing| missing.dir == dir)
            .collect();
        let served = self
            .serve(fs, dir, options, Session::new(fuse, is_detached))
            .await;
        if served.is_err() {
            self.state.lock().missing.extend(before);
        }

        served
    }

    pub(super) async fn serve(
        self: &Arc<Self>,
        fs: &str,
        dir: &Path,
        options: Vec<String>,
        session: Session,
    ) -> Outcome<()> {
        let source = Source::of(fs);
        let what = || format!("cannot serve {fs}");
        let server = self.server(source.fs).await?;
        let pinned = match session.mount_state.pinned() {
            None => source.pin(&self.node).await?,
            inherited => inherited,
        };

        // That may have taken long, and the user may have unmounted it meanwhile.
        if session.predecessor.is_none() && fuse::is_disconnected(&session.fuse) {
            bail!(
                "{} was unmounted before {fs} could be reached",
                dir.display()
            );
        }

        let (fs_id, opened) = self.node.mounts.filesystem(source.fs).await?;
        session.mount_state.note_file_system(fs_id, opened.root());
        let continues = session.predecessor.is_some();
        let beginning = self.node.mounts.begin_mount(fs_id).await?;
        if !continues {
            session.mount_state.note_numbering(beginning.numbering);
        }
        let snapshot_hold = self.hold_pinned(fs_id, pinned, continues).await;

        let mut serve = self.serve_options(fs_id, dir, &options, &session, pinned)?;
        serve.is_read_only = services::is_reserved(source.fs);
        let file_server = source.has_border.then(|| self.add_border(dir, &mut serve));
        let file_server = file_server.transpose()?;
        let shown = (fs_id, opened.root());
        let succession = self.succession(fs, dir, continues, shown).await;
        let mut succession = succession.context(|| "cannot read the last mount's state".into())?;
        serve.ended = std::mem::take(&mut succession.ended);
        let has_losses = continues || !serve.ended.is_empty();
        let has_waited = session.has_waited();

        let Session {
            fuse,
            predecessor,
            mount_state,
            fd_keeper,
            hidden_root,
        } = session;
        let for_fd_keeper = fuse.try_clone().context(what)?;
        let (handle, delay) = Served::start(&server, fuse, serve, predecessor).context(what)?;

        let delay = greet_or_end(fs, dir, &handle, delay, hidden_root.is_some()).await?;
        if has_losses {
            self.find_blocked_programs().await;
        }

        let mut holds = self.holds().await;
        let mut delay = Some(delay);
        if let Some(hidden_root) = hidden_root {
            // The mount needs replies before it can reach its directory.
            delay = None;
            until_attached(fs, dir, &hidden_root, &handle).await?;
        }

        let mounted = Remembered::find(fs, dir, options)?;
        let hold = self.hold(
            &mounted,
            for_fd_keeper,
            mount_state.clone(),
            fd_keeper,
            has_waited,
        );
        succession.finish();

        let id = self.add(mounted, handle.clone());
        holds.insert(id, hold);
        drop(beginning);
        drop(delay);
        drop(holds);

        self.remember();
        let text = format!("{fs} is mounted on {}", dir.display());
        self.events().add_of_mount(dir, false, text);
        if let Some(file_server) = file_server {
            self.follow_file_server(file_server, handle.clone());
        }
        let this = Arc::downgrade(self);
        let following = Mounts::follow(this, id, handle, opened, mount_state, snapshot_hold);
        tokio::spawn(following);
        Ok(())
    }

    /// Protects the snapshot that a mount shows, if it shows one.
    async fn hold_pinned(
        &self,
        fs: cluster::FsId,
        pinned: Option<SnapshotPoint>,
        continues: bool,
    ) -> Option<SnapshotHold> {
        let number = pinned?;
        if continues {
            // Programs wait for a mount that continues, and the hold of the last daemon still
            // protects it.
            return Some(
                self.node
                    .snapshots
                    .hold_snapshot_soon(fs, number, Work::Mount),
            );
        }
        Some(
            self.node
                .snapshots
                .hold_snapshot(fs, number, Work::Mount)
                .await,
        )
    }

    /// A mount that continues does not know the units of inherited handles. So this search must see
    /// a program before its first error.
    async fn find_blocked_programs(&self) {
        self.blocklist.lost();
        let _ = tokio::time::timeout(SEARCH_TIME_MAX, self.blocklist.clone().search()).await;
    }

    fn serve_options(
        &self,
        fs: cluster::FsId,
        dir: &Path,
        options: &[String],
        session: &Session,
        pinned: Option<SnapshotPoint>,
    ) -> Outcome<ServeOptions> {
        let disk = self.node.sld().disk(fs);
        let view = self.node.cluster().view();
        let settings = view.clone();
        let supervisors = self.supervisors.clone();
        let topic = self.node.mounts.clone();
        let services = self.services.clone();
        let service_directories = move || {
            let services = services.get().and_then(Weak::upgrade);
            services.map_or_default(|services| services.own_directories(fs))
        };
        let options = table::MountOptions::parse(options, true)?.parsed;
        Ok(ServeOptions {
            directory: Some(dir.to_path_buf()),
            access_times: options.access_times(),
            opens_devices: Arc::new(options.opens_devices().into()),
            is_dirsync: Arc::new(options.is_dirsync.into()),
            lifetime: self.node.mounts.lifetime(),
            stuck: Arc::new(move || disk.is_stuck_for()),
            locks: Some(self.node.base.locks()),
            locks_per_user: self.locks_per_user,
            notices: Some(self.node.base.notices()),
            mount_state: session.mount_state.clone(),
            hidden_root: session.hidden_root.clone(),
            pinned,
            is_service: Arc::new(move |group| supervisors.fence(group)),
            shares_mappings: Arc::new(move || view.borrow().config.shared_mappings.contains(&fs)),
            caches_always: Arc::new(move || settings.borrow().config.always_cached.contains(&fs)),
            service_directories: Arc::new(service_directories),
            on_refusal: refusals::reporter(&self.node, fs),
            on_sync_trouble: Some(sync_troubles::reporter(&self.node, dir)),
            confirm_lock: Arc::new(move |grant| {
                topic.note_lock(grant, None);
                Box::pin(std::future::ready(true))
            }),
            stop_delegations: delegations::stopper(&self.node),
            ..ServeOptions::default()
        })
    }

    /// The directories on which a file system or one of its snapshots is mounted, or will be again.
    /// `None` until the daemon knows the mounts of its predecessor.
    pub(crate) fn mount_points_of(&self, fs: &str) -> Option<Vec<String>> {
        self.forget_unmounted();
        let state = self.state.lock();
        let served = state.served().into_iter().map(|(mounted, _)| mounted);
        let all = served.chain(&state.missing);
        let own = all.filter(|mounted| mounted.source().fs == fs);
        let dirs = own.map(|mounted| mounted.dir.display().to_string());
        state.has_restored.then(|| dirs.collect())
    }

    /// Counts a mount as served. Returns its number.
    fn add(&self, mounted: Remembered, handle: Arc<Served>) -> u64 {
        let mut state = self.state.lock();
        let id = state.next;
        state.next += 1;
        state.missing.retain(|missing| missing.dir != mounted.dir);
        state.further.retain(|own| !own.mounted.is_same(&mounted));
        state.live.insert(id, (mounted, handle));
        state.update_connection(id);
        id
    }

    /// Forgets a mount when a user has unmounted it. Restores one that was aborted, or whose
    /// session has failed.
    async fn follow(
        this: Weak<Self>,
        id: u64,
        handle: Arc<Served>,
        fs: Arc<FileSystem>,
        mount_state: Arc<MountState>,
        _hold: Option<SnapshotHold>,
    ) {
        let failure = handle.ended().await;
        let Some(this) = this.upgrade() else { return };
        let fd_keeper = this
            .holds()
            .await
            .remove(&id)
            .and_then(|hold| hold.fd_keeper);
        let state_files = this.state_files.clone();
        tokio::spawn(crash::release_when_saved(
            fd_keeper,
            fs,
            mount_state,
            state_files,
        ));
        this.follow_unmounts();
        if failure.is_none() && this.restore_aborted(id).await {
            return;
        }

        let gone = {
            let mut state = this.state.lock();
            let gone = if state.stopping {
                None
            } else {
                state.live.remove(&id)
            };
            if failure.is_some() {
                state
                    .missing
                    .extend(gone.iter().map(|(mounted, _)| mounted.clone()));
            }
            gone
        };

        let Some((mounted, _)) = gone else { return };
        this.remember();
        let fs = &mounted.fs;
        let dir = mounted.dir.display();
        let Some(why) = failure else {
            this.finish_unmount(&mounted);
            this.follow_unmounts();
            return;
        };

        this.events().add_of_mount(
            &mounted.dir,
            true,
            format!("the mount of {fs} on {dir} failed, and pulsard mounts it again: {why}"),
        );
        tokio::time::sleep(AGAIN).await;
        this.restore_or_tell(mounted).await;
    }

    /// Reports an unmount, and notes the dead mount that it has uncovered.
    pub(super) fn finish_unmount(&self, mounted: &Remembered) {
        let text = format!("{} is unmounted from {}", mounted.fs, mounted.dir.display());
        self.events().add_of_mount(&mounted.dir, false, text);
        if mounted.below.is_some() {
            self.state.lock().unmounted.push(Unmounted::new(mounted));
        }
    }

    /// Records new options of a mount (`mount -o remount`).
    pub async fn change(&self, dir: &Path, options: Vec<String>) -> Outcome<()> {
        let parsed = table::MountOptions::parse(&options, true)?.parsed;
        let fs = {
            let mut state = self.state.lock();
            let is_meant = |first: &Remembered| {
                let further = state.further_of(first);
                first.dir == dir || further.iter().any(|own| own.mounted.dir == dir)
            };
            let found = state.live.iter().find(|(_, (first, _))| is_meant(first));
            let Some((id, (mut first, served))) = found.map(|(id, live)| (*id, live.clone()))
            else {
                bail!("{} is not a mount of this daemon", dir.display());
            };

            let further = state.further.iter_mut().map(|own| &mut own.mounted);
            for mounted in further.chain([&mut first]) {
                if mounted.dir == dir {
                    mounted.options.clone_from(&options);
                }
            }

            let fs = first.fs.clone();
            let others_open_devices = state
                .further_of(&first)
                .iter()
                .any(|own| own.mounted.opens_devices());
            served.opens_devices.store(
                first.opens_devices() || others_open_devices,
                Ordering::Relaxed,
            );
            state.live.insert(id, (first, served));
            state.spread_dirsync(id);
            fs
        };

        self.remember();
        if Source::of(&fs).snapshot.is_none() {
            self.server(&fs)
                .await?
                .keep_access_times(parsed.access_times());
        }
        Ok(())
    }
}

/// Like `until_greeted`. A failure ends the session.
async fn greet_or_end(
    fs: &str,
    dir: &Path,
    handle: &Arc<Served>,
    delay: Delay,
    is_detached: bool,
) -> Outcome<Delay> {
    let Err(failure) = until_greeted(fs, handle).await else {
        return Ok(delay);
    };

    drop(delay);
    // A detached mount ends with its last descriptor. A mount on its directory is another one.
    if !is_detached {
        stop::end(dir, handle.clone()).await;
    }
    Err(failure)
}

/// Waits until the kernel has started the session.
async fn until_greeted(fs: &str, handle: &Served) -> Outcome<()> {
    match tokio::time::timeout(GREETING, handle.ready()).await {
        Ok(greeted) => greeted.context(|| format!("cannot serve {fs}")),
        Err(_) => Err(Failure::new(format!(
            "the kernel did not start the mount within {} s",
            GREETING.as_secs()
        ))),
    }
}

/// Waits until another process has put a detached mount on its directory.
async fn until_attached(
    fs: &str,
    dir: &Path,
    hidden_root: &HiddenRoot,
    handle: &Served,
) -> Outcome<()> {
    let why = tokio::select! {
        biased;
        () = hidden_root.attached() => return Ok(()),
        _ = handle.ended() => "the process that mounts has given up",
        () = tokio::time::sleep(GREETING) => "the process that mounts did not finish in time",
    };

    // The process may have died between attaching and saying so.
    let is_ours = |there: Mounted| there.name() == fs && there.root != Path::new("/");
    if handle.is_ended() || !table::mounted_at(dir)?.is_some_and(is_ours) {
        return Err(why).context(|| format!("cannot mount {fs} on {}", dir.display()));
    }

    hidden_root.attach();
    Ok(())
}
