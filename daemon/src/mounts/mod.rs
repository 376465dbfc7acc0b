//! The mounts that this daemon serves. When it starts, it replaces those that the last daemon left.
//!
//! Invariants:
//! - The daemon never unmounts. However it exits, its mounts stay and return errors (`ENOTCONN`) until the next daemon replaces
//!   them. Otherwise programs would write into the directories below. Users unmount, with `umount` or [`take_away`].
//!   A `restart` hands the mounts over alive, and after a `crash` their holders keep them alive.
//! - The record names every mount that is served or must be served again, so that the next daemon finds the dead mounts.
//! - A dead mount stays until its file system can be reached. If a user unmounts it or mounts something there, the daemon
//!   leaves that place alone. It recognizes a dead mount by its device number. A newer mount of the same file system may have
//!   the same number, so a mount request removes the old entry.
//! - A record from before the last boot is stale, because fstab mounts again at boot.

pub mod anchor;
pub mod attacher;
mod bars;
pub mod binds;
mod crash;
pub(crate) mod descriptors;
pub mod holder;
mod holds;
mod inner;
pub mod loss_notes;
pub mod restart;
mod source;
pub mod table;
pub mod utab;
mod writable;

pub(super) use crash::Held;
pub(super) use holds::Holds;
pub use source::Source;

use crate::mounts::holder::{MountHolder, MountHolders};
use crate::settings::{LOCKS_PER_USER, Settings, write_atomically};
use cluster::config::{Config, Level};
use cluster::{BoxFuture, FsId, Layer};
use fs::ops::Opens;
use fs::shell::{Begun, EnableFlags, HiddenRoot, Ledger, MountHandle, Paused, Remains, ServeOptions, Server, Unmount};
use linux::mounts::Mounted;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use node::failure::{Context, Failure, Outcome};
use node::report::events::{EventLog, Kind};
use node::report::status::MountInfo;
use node::{Node, losses};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sld::PulsarDisk;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;

/// How long the kernel may take to start the session of a mount.
const GREETING: Duration = Duration::from_secs(10);
/// The timeout for each step when the daemon stops serving a mount.
const ENDING: Duration = Duration::from_secs(3);
/// Stands for the device number of a mount in another namespace. The next daemon does not restore it there.
const ELSEWHERE: &str = "elsewhere";
/// The delay before the daemon restores a mount whose session failed.
const AGAIN: Duration = Duration::from_secs(1);

/// A mount in the record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Remembered {
    /// The text of its [`Source`].
    pub fs: String,
    dir: PathBuf,
    options: Vec<String>,
    /// `major:minor`, which identifies a dead mount as ours. Empty while the daemon is about to replace it: then any mount of
    /// this file system matches.
    device: String,
    /// The same for the dead mount that an older kernel keeps below it.
    #[serde(default)]
    below: Option<String>,
}

/// A mount that the previous daemon has handed over.
pub(super) struct Handed {
    pub mounted: Remembered,
    session: Session,
}

/// A mount that waits for the next daemon.
pub(super) struct Passing {
    pub mounted: Remembered,
    pub paused: Paused,
    /// The name of its holder, and the connection to it.
    pub holder: Option<(String, OwnedFd)>,
}

/// A connection to the kernel that the daemon is about to serve.
struct Session {
    fuse: OwnedFd,
    predecessor: Option<Remains>,
    ledger: Arc<Ledger>,
    /// The holder that a previous daemon has started. It keeps the mount if this daemon fails to start.
    holder: Option<MountHolder>,
    /// For a new mount that another process has yet to put on its directory.
    hidden_root: Option<HiddenRoot>,
}

impl Session {
    fn new(fuse: OwnedFd, is_detached: bool) -> Session {
        let ledger = Ledger::create().inspect_err(|e| tracing::warn!("a mount will survive no restart and no crash: {e}"));
        Session {
            fuse,
            predecessor: None,
            ledger: Arc::new(ledger.unwrap_or_default()),
            holder: None,
            hidden_root: is_detached.then(HiddenRoot::default),
        }
    }
}

impl Remembered {
    fn source(&self) -> Source<'_> {
        Source::of(&self.fs)
    }

    /// Whether this is the mount that the last daemon left.
    fn is(&self, there: &Mounted) -> bool {
        there.name() == self.fs && (self.device.is_empty() || self.device == there.device.to_string())
    }

    /// Whether both entries describe one mount, whatever its options.
    fn is_same(&self, other: &Remembered) -> bool {
        (&self.dir, &self.device) == (&other.dir, &other.device)
    }

    /// Whether this is the dead mount that was below it.
    fn was_above(&self, there: &Mounted) -> bool {
        there.name() == self.fs && self.below.as_ref() == Some(&there.device.to_string())
    }
}

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    boot: String,
    mounts: Vec<Remembered>,
    /// Whether the daemon leaves its mounts in place on exit. Older daemons did not, so the next daemon recreates their mounts.
    #[serde(default)]
    stay: bool,
}

impl Record {
    /// Reads the record. `None` if there is none, or if it is stale.
    fn read(file: &Path) -> Option<Record> {
        let text = std::fs::read(file).ok()?;
        match serde_json::from_slice::<Record>(&text) {
            Ok(mut record) => {
                // A mount in another namespace can have the same directory as one here.
                let mut seen = BTreeSet::new();
                record.mounts.sort_by_key(|mounted| mounted.device == ELSEWHERE);
                record.mounts.retain(|mounted| seen.insert(mounted.dir.clone()));
                Some(record).filter(|record| record.boot == boot_id())
            }
            Err(e) => {
                tracing::warn!("{} is damaged ({e}): pulsard does not restore its mounts", file.display());
                None
            }
        }
    }
}

fn file(state_dir: &Path) -> PathBuf {
    state_dir.join("mounts.json")
}

/// Whether a stopped daemon left any mounts.
#[must_use]
pub fn are_left(state_dir: &Path) -> bool {
    Record::read(&file(state_dir)).is_some_and(|record| !record.mounts.is_empty())
}

/// Unmounts everything that a stopped daemon left mounted, so that the next one does not mount it again. Returns the
/// directories.
///
/// # Errors
/// If something cannot be unmounted.
pub fn take_away(state_dir: &Path) -> Outcome<Vec<PathBuf>> {
    let mut gone = Vec::new();
    for left in Record::read(&file(state_dir)).map(|record| record.mounts).unwrap_or_default() {
        while table::mounted_at(&left.dir)?.is_some_and(|there| left.is(&there) || left.was_above(&there)) {
            table::take_away(&left.dir)?;
            gone.push(left.dir.clone());
        }
    }
    gone.dedup();
    Ok(gone)
}

/// The mounts of this daemon.
pub struct Mounts {
    node: Arc<Node>,
    pub(super) holders: MountHolders,
    locks_per_user: usize,
    file: PathBuf,
    /// Held while the daemon writes `file`.
    writing: Mutex<()>,
    state: Mutex<State>,
    holds: Arc<tokio::sync::Mutex<BTreeMap<u64, holds::Hold>>>,
    servers: tokio::sync::Mutex<BTreeMap<FsId, Arc<Server<PulsarDisk>>>>,
    bars: Arc<bars::MountBars>,
    detached: Mutex<writable::Detached>,
}

#[derive(Default)]
struct State {
    next: u64,
    live: BTreeMap<u64, (Remembered, Arc<Served>)>,
    /// Mounts that the daemon has yet to restore.
    missing: Vec<Remembered>,
    has_resumed: tokio::sync::watch::Sender<bool>,
    handover_failures: Vec<String>,
    /// Whether the previous daemon has left live mounts, and each of them has a holder.
    came_with_holders: bool,
    stopping: bool,
}

/// A mount that is served. Dropping a [`MountHandle`] unmounts, but dropping this leaves the mount where it is.
struct Served(Option<MountHandle>);

impl Deref for Served {
    type Target = MountHandle;

    fn deref(&self) -> &MountHandle {
        // Only `drop` takes the handle out.
        self.0.as_ref().unwrap_or_else(|| unreachable!("only drop takes the handle"))
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        // Leak the handle of a live mount. Process exit frees its resources.
        if let Some(handle) = self.0.take_if(|handle| !handle.is_ended()) {
            std::mem::forget(handle);
        }
    }
}

/// Whether the mount that uses this descriptor is gone.
fn is_unmounted(fuse: &OwnedFd) -> bool {
    let mut fds = [PollFd::new(fuse.as_fd(), PollFlags::empty())];
    poll(&mut fds, PollTimeout::ZERO).is_ok() && fds[0].revents().is_some_and(|found| found.contains(PollFlags::POLLERR))
}

fn boot_id() -> String {
    linux::boot_id().trim().to_string()
}

impl Mounts {
    /// Starts without mounts. The record is kept in the state directory.
    #[must_use]
    pub fn new(node: Arc<Node>, settings: &Settings, holders: MountHolders) -> Arc<Mounts> {
        let bars = Arc::new(bars::MountBars::default());
        node.set_bars(Arc::<bars::MountBars>::downgrade(&bars));
        Arc::new(Mounts {
            node,
            holders,
            locks_per_user: settings.locks_per_user.map_or(LOCKS_PER_USER, u32::from) as usize,
            file: file(&settings.state_dir),
            writing: Mutex::new(()),
            state: Mutex::default(),
            holds: Arc::default(),
            servers: tokio::sync::Mutex::default(),
            bars,
            detached: Mutex::default(),
        })
    }

    fn events(&self) -> &EventLog {
        self.node.events()
    }

    /// The mounts that are served.
    #[must_use]
    pub fn list(&self) -> Vec<MountInfo> {
        let state = self.state.lock();
        let describe = |(mount, served): &(Remembered, Arc<Served>)| MountInfo {
            fs: mount.fs.clone(),
            dir: mount.dir.display().to_string(),
            is_outdated: served.is_outdated(),
        };
        state.live.values().map(describe).collect()
    }

    /// The server for the mounts of a file system. There is one per file system, because it handles revocations.
    async fn server(&self, fs: &str) -> Outcome<Arc<Server<PulsarDisk>>> {
        let name = fs.to_owned();
        let (id, fs) = self.node.filesystem(fs).await?;
        if !self.servers.lock().await.contains_key(&id) {
            fs.require_root()
                .await
                .context(|| format!("cannot read the root directory of {name} ('pulsar fsck {name}' checks it)"))?;
        }
        let mut servers = self.servers.lock().await;
        if let Some(server) = servers.get(&id) {
            return Ok(server.clone());
        }
        let (node, runtime) = (Arc::downgrade(&self.node), Handle::current());
        let server = Arc::new(Server::new(fs));
        self.bars.add(&name, &server);
        server.on_loss(Box::new(move |files| {
            // Any thread may report a loss.
            let _runtime = runtime.enter();
            node.upgrade().iter().for_each(|node| losses::tell(node, &name, &files));
        }));
        servers.insert(id, server.clone());
        Ok(server)
    }

    /// `chattr` can only print an error number, so an event gives the reason for a refusal.
    fn enable_flags(&self) -> EnableFlags {
        let node = Arc::downgrade(&self.node);
        Arc::new(move || {
            let node = node.upgrade();
            Box::pin(async move {
                let Some(node) = node else { return false };
                let refuse = |e: &Failure| node.events().add(Kind::Mount, true, format!("chattr has failed: {e}"));
                node.config().level >= Level::SNAPSHOTS || node.require(Level::SNAPSHOTS).await.inspect_err(refuse).is_ok()
            })
        })
    }

    /// Drops the servers of file systems that were deleted.
    pub(super) async fn close_deleted(&self, config: &Config) {
        self.servers.lock().await.retain(|fs, _| config.filesystems.contains_key(fs));
    }

    /// Serves a mount that a command has made. Returns when its root can be reached.
    ///
    /// # Errors
    /// If there is no such file system, or it cannot be opened.
    pub async fn mount(
        self: &Arc<Self>,
        fs: &str,
        dir: &Path,
        options: Vec<String>,
        fuse: OwnedFd,
        is_detached: bool,
    ) -> Outcome<()> {
        if self.node.is_leaving() {
            return Err(Failure::new("this node is leaving its cluster: 'pulsar node remove NAME --cancel' keeps it"));
        }
        // An earlier mount in this place must not come back, unless this one fails.
        let before: Vec<Remembered> = self.state.lock().missing.extract_if(.., |missing| missing.dir == dir).collect();
        let served = self.serve(fs, dir, options, Session::new(fuse, is_detached)).await;
        match served {
            Ok(()) => self.anchor(dir).dismiss(),
            Err(_) => self.state.lock().missing.extend(before),
        }
        served
    }

    async fn serve(self: &Arc<Self>, fs: &str, dir: &Path, options: Vec<String>, session: Session) -> Outcome<()> {
        let Session { fuse, predecessor, ledger, holder, hidden_root } = session;
        let source = Source::of(fs);
        let server = self.server(source.fs).await?;
        let pinned = match ledger.pinned() {
            None => source.pin(&self.node).await?,
            inherited => inherited,
        };
        // That may have taken long, and the user may have unmounted it meanwhile.
        if predecessor.is_none() && is_unmounted(&fuse) {
            return Err(Failure::new(format!("{} was unmounted before {fs} could be reached", dir.display())));
        }
        let opened = self.node.filesystem(source.fs).await?.1;
        let disk = opened.disk().clone();
        let serve = ServeOptions {
            directory: Some(dir.to_path_buf()),
            access_times: table::MountOptions::parse(&options, true)?.parsed.access_times(),
            lifetime: self.node.lifetime(),
            stuck: Arc::new(move || disk.is_stuck_for()),
            locks: Some(self.node.locks()),
            locks_per_user: self.locks_per_user,
            notices: Some(self.node.notices()),
            ledger: ledger.clone(),
            hidden_root: hidden_root.clone(),
            pinned,
            enable_flags: self.enable_flags(),
            ..ServeOptions::default()
        };
        let for_holder = fuse.try_clone().context(|| format!("cannot serve {fs}"))?;
        let has_crashed = predecessor.as_ref().is_some_and(Remains::is_of_crash);
        let (handle, delay) = server.resume(fuse, serve, predecessor).context(|| format!("cannot serve {fs}"))?;
        let handle = Arc::new(Served(Some(handle)));
        let greeted = match tokio::time::timeout(GREETING, handle.ready()).await {
            Ok(greeted) => greeted.context(|| format!("cannot serve {fs}")),
            Err(_) => Err(Failure::new(format!("the kernel did not start the mount within {} s", GREETING.as_secs()))),
        };
        if greeted.is_err() {
            drop(delay);
            // A detached mount ends with its last descriptor. A mount on its directory is another one.
            if hidden_root.is_none() {
                end(dir, None, handle).await;
            }
            return greeted;
        }
        let (mut holds, mut delay) = (self.holds().await, Some(delay));
        if let Some(hidden_root) = hidden_root {
            // The mount needs replies before it can reach its directory.
            delay = None;
            let attached = until_attached(&hidden_root, &handle).await;
            // The process may have died between attaching and saying so.
            let is_ours = |there: Mounted| there.name() == fs && there.root != Path::new("/");
            if attached.is_err() && !handle.is_ended() && table::mounted_at(dir)?.is_some_and(is_ours) {
                hidden_root.attach();
            } else {
                attached.context(|| format!("cannot mount {fs} on {}", dir.display()))?;
            }
        }
        let mut here: Vec<_> =
            table::mounted()?.into_iter().filter(|m| m.dir == dir && m.name() == fs).map(|m| m.device.to_string()).collect();
        let device = table::mounted_at(dir)?.map_or_else(|| ELSEWHERE.into(), |m| m.device.to_string());
        here.retain(|other| *other != device);
        let mounted = Remembered { fs: fs.into(), dir: dir.to_path_buf(), options, device, below: here.pop() };
        let hold = self.hold(&mounted, for_holder, ledger.clone(), holder, has_crashed);
        let id = {
            let mut state = self.state.lock();
            let id = state.next;
            state.next += 1;
            state.missing.retain(|missing| missing.dir != mounted.dir);
            state.live.insert(id, (mounted, handle.clone()));
            id
        };
        holds.insert(id, hold);
        drop((delay, holds));
        self.remember();
        self.events().add(Kind::Mount, false, format!("{fs} is mounted on {}", dir.display()));
        let this = Arc::downgrade(self);
        tokio::spawn(async move {
            let failure = handle.ended().await;
            let Some(this) = this.upgrade() else { return };
            let holder = this.holds().await.remove(&id).and_then(|hold| hold.holder);
            tokio::spawn(crash::release_when_saved(holder, opened, ledger));
            let gone = {
                let mut state = this.state.lock();
                let gone = if state.stopping { None } else { state.live.remove(&id) };
                if failure.is_some() {
                    state.missing.extend(gone.iter().map(|(mounted, _)| mounted.clone()));
                }
                gone
            };
            let Some((mounted, _)) = gone else { return };
            this.remember();
            let (fs, dir) = (&mounted.fs, mounted.dir.display());
            let Some(why) = failure else {
                this.events().add(Kind::Mount, false, format!("{fs} is unmounted from {dir}"));
                if table::mounted_at(&mounted.dir).is_ok_and(|there| there.is_some_and(|there| mounted.was_above(&there))) {
                    let _ = table::take_away(&mounted.dir);
                }
                return;
            };
            this.events().add(
                Kind::Mount,
                true,
                format!("the mount of {fs} on {dir} failed, and pulsard mounts it again: {why}"),
            );
            tokio::time::sleep(AGAIN).await;
            this.restore_or_tell(mounted, true).await;
        });
        Ok(())
    }

    /// Records new options of a mount (`mount -o remount`).
    ///
    /// # Errors
    /// If this daemon does not serve it.
    pub async fn change(&self, dir: &Path, options: Vec<String>) -> Outcome<()> {
        let times = table::MountOptions::parse(&options, true)?.parsed.access_times();
        let fs = {
            let mut state = self.state.lock();
            let mounted = state.live.values_mut().map(|(mounted, _)| mounted).find(|mounted| mounted.dir == dir);
            let mounted = mounted.ok_or_else(|| Failure::new(format!("{} is not a mount of this daemon", dir.display())))?;
            mounted.options = options;
            mounted.fs.clone()
        };
        self.remember();
        if Source::of(&fs).snapshot.is_none() {
            self.server(&fs).await?.keep_access_times(times);
        }
        Ok(())
    }

    fn remember(&self) {
        let _one = self.writing.lock();
        let record = {
            let state = self.state.lock();
            let served = state.live.values().map(|(mounted, _)| mounted);
            Record { boot: boot_id(), mounts: served.chain(&state.missing).cloned().collect(), stay: true }
        };
        let text = serde_json::to_vec_pretty(&record).unwrap_or_default();
        if let Err(e) = write_atomically(&self.file, &text, 0o600) {
            tracing::warn!(
                "cannot write {}: {e}; after a restart of pulsard, mount the file systems by hand",
                self.file.display()
            );
        }
    }

    /// Pauses all mounts for a restart. Wait for [`Mounts::resumed`] first.
    pub(super) async fn pause(&self) -> Outcome<(Vec<Passing>, Holds)> {
        let holds = self.holds().await;
        let mut live = Vec::from_iter(self.state.lock().live.clone());
        let mut passing = Vec::new();
        // The daemon reaches an inner mount through the outer one, so the inner one pauses first.
        live.sort_by(|(_, (a, _)), (_, (b, _))| a.dir.cmp(&b.dir));
        for (id, (mounted, handle)) in live.into_iter().rev() {
            let what = || format!("cannot hand over {}", mounted.dir.display());
            let holder = holds.get(&id).and_then(|hold| hold.holder.as_ref()).filter(|holder| self.holders.has(holder));
            let (holder, paused) =
                (holder.map(MountHolder::share).transpose().context(what)?, handle.pause().await.context(what)?);
            passing.insert(0, Passing { mounted, paused, holder });
        }
        Ok((passing, holds))
    }

    /// Waits until the daemon has dealt with all inherited mounts. Returns what programs have lost in the restart.
    pub(super) async fn resumed(&self) -> Vec<String> {
        let mut has_resumed = self.state.lock().has_resumed.subscribe();
        let _ = has_resumed.wait_for(|has| *has).await;
        self.state.lock().handover_failures.clone()
    }

    pub(super) fn note_failed_handover(&self, text: String) {
        self.events().add(Kind::Mount, true, text.clone());
        self.state.lock().handover_failures.push(text);
    }

    async fn until_recovered(&self) -> Outcome<()> {
        let mut views = self.node.cluster().view();
        let recovered = views.wait_for(|view| view.member && view.recovered == Layer::Fs).await;
        recovered.map(drop).context(|| "the daemon is stopping".into())
    }

    async fn resume(self: &Arc<Self>, Handed { mounted, session }: Handed, opens: Option<Opens>) -> Outcome<()> {
        self.until_recovered().await?;
        self.node.filesystem(mounted.source().fs).await?.1.restore_opens(opens.unwrap_or_default());
        self.serve(&mounted.fs, &mounted.dir, mounted.options, session).await
    }

    /// Notes whether holders have all that the previous daemon has left. Call this before any wait for the cluster.
    pub(super) fn note_holders(&self, handed: &[Handed], held: &[Held]) {
        self.state.lock().came_with_holders =
            handed.len() + held.len() > 0 && handed.iter().all(|mount| mount.session.holder.is_some());
    }

    /// Continues the mounts that the previous daemon has handed over or left to holders, and replaces its other ones.
    pub(super) async fn restore(
        self: &Arc<Self>,
        handed: Vec<Handed>,
        mut opens: BTreeMap<String, Opens>,
        had_locks: bool,
        held: Vec<Held>,
    ) {
        let record = Record::read(&self.file).unwrap_or_default();
        self.state.lock().missing = record.mounts;
        for mount in handed {
            let (dir, opens) = (mount.mounted.dir.clone(), opens.remove(mount.mounted.source().fs));
            let holder = mount.session.holder.as_ref().map(MountHolder::process);
            if let Err(e) = self.resume(mount, opens).await {
                holder.into_iter().for_each(|holder| self.holders.retire(holder));
                self.note_failed_handover(format!("cannot take over the mount on {}: {e}", dir.display()));
            }
        }
        // An administrator may have acknowledged a loss while the bars were on their way.
        self.node.lift_bars();
        if had_locks && !self.node.locks().0.has_inherited() {
            let text = "the cluster did not wait for this node, so its file locks are lost; restart the programs that held them";
            self.note_failed_handover(text.into());
        }
        self.state.lock().has_resumed.send_replace(true);
        let mut missing = self.state.lock().missing.clone();
        missing.retain(|missing| held.iter().all(|held| !held.mounted.is_same(missing)));
        // Restore them concurrently, so that an unreachable file system does not delay the others.
        let mut restoring = tokio::task::JoinSet::new();
        for nest in inner::nests(missing) {
            let this = self.clone();
            restoring.spawn(async move {
                for mounted in nest {
                    this.restore_or_tell(mounted, record.stay).await;
                }
            });
        }
        for held in held {
            restoring.spawn(self.clone().revive_or_replace(held));
        }
        while restoring.join_next().await.is_some() {}
    }

    /// The future is boxed because it is recursive: a mount that was restored may have to be restored again.
    fn restore_or_tell(self: &Arc<Self>, mounted: Remembered, stays: bool) -> BoxFuture<'static, ()> {
        let this = self.clone();
        Box::pin(async move {
            let (fs, dir) = (mounted.fs.clone(), mounted.dir.clone());
            match this.restore_one(mounted, stays).await {
                // The mount is restored, or the user has unmounted it or mounted something else there.
                Ok(()) => {
                    this.state.lock().missing.retain(|missing| missing.dir != dir);
                    this.remember();
                }
                // The next daemon tries again.
                Err(e) => {
                    let dir = dir.display();
                    let text = format!("cannot mount {fs} on {dir} again: {e}; to remove this mount, run 'umount {dir}'");
                    this.events().add(Kind::Mount, true, text);
                }
            }
        })
    }

    async fn restore_one(self: &Arc<Self>, mounted: Remembered, stays: bool) -> Outcome<()> {
        // The file system is opened first, and the dead mount stays until then. Otherwise every program that touches the new
        // mount would block indefinitely.
        let there = || table::mounted_at(&mounted.dir);
        let before = there()?;
        match &before {
            Some(there) if mounted.is(there) => {}
            // The user has unmounted the mount above this one.
            Some(there) if mounted.was_above(there) => return table::take_away(&mounted.dir),
            None if !stays => {}
            _ => return Ok(()),
        }
        self.server(mounted.source().fs).await?;
        mounted.source().pin(&self.node).await?;
        // Meanwhile the user may have unmounted it, or mounted it again.
        let dead = there()?;
        if dead.as_ref().map(|dead| dead.ids) != before.map(|before| before.ids) {
            return Ok(());
        }
        // Most remounts never reach the daemon. But an interrupted replacement leaves a mount whose flags mean nothing.
        let shown = dead.as_ref().filter(|_| !mounted.device.is_empty()).map(|dead| table::options_of(dead, &mounted.options));
        let options = table::MountOptions::parse(shown.as_ref().unwrap_or(&mounted.options), true)?;
        match self.state.lock().missing.iter_mut().find(|missing| **missing == mounted) {
            Some(missing) => (missing.device, missing.options) = (String::new(), options.kept.clone()),
            None => return Ok(()),
        }
        self.remember();
        let inner = table::inner(&mounted.dir)?;
        let read_only = self.anchor(&mounted.dir).was_started().then(|| "ro".to_owned());
        let mut at_first = table::MountOptions::parse(&Vec::from_iter(options.kept.iter().cloned().chain(read_only)), true)?;
        at_first.parsed.is_read_only_at_first = !options.parsed.is_read_only();
        let (fs, dir) = (mounted.fs.clone(), mounted.dir.clone());
        let mounting = tokio::task::spawn_blocking(move || match dead {
            Some(dead) => table::replace_dead(&dead.source, &dir, &at_first),
            None => table::mount_kernel(&fs, &dir, &at_first),
        });
        let Begun { fuse, detached } = mounting.await.context(|| "the daemon is stopping".into())??;
        let cover = there()?.map(|cover| cover.device);
        let attacher = detached.map(|mount| attacher::start(mount, &mounted.dir, cover)).transpose()?;
        self.serve(&mounted.fs, &mounted.dir, options.kept.clone(), Session::new(fuse, attacher.is_some())).await?;
        if let Some(mut attacher) = attacher {
            // It keeps the mount busy.
            let _ = attacher.wait().await;
        }
        if let Err(e) = tokio::task::block_in_place(|| utab::note(&mounted.dir, &options.kept)) {
            tracing::warn!("cannot note the option _netdev of {}: {e}", mounted.dir.display());
        }
        self.restore_inner(&mounted.dir, &options, inner).await
    }

    /// Stops serving all mounts, and leaves them in place.
    pub async fn stop(&self) {
        // A holder that is starting just now must exist before the daemon ends them all.
        drop(self.holds().await);
        let live: Vec<_> = {
            let mut state = self.state.lock();
            state.stopping = true;
            state.live.values().cloned().collect()
        };
        self.keep_inner(live.iter().map(|(mounted, _)| &*mounted.dir).collect()).await;
        let mut ending = tokio::task::JoinSet::new();
        for (mounted, handle) in live {
            let node = self.node.clone();
            ending.spawn(async move {
                save_stores(&node, &mounted, &handle).await;
                end(&mounted.dir, Some(&mounted.device), handle).await;
            });
        }
        while ending.join_next().await.is_some() {}
    }
}

/// Waits until another process has put a detached mount on its directory.
async fn until_attached(hidden_root: &HiddenRoot, handle: &Served) -> Result<(), &'static str> {
    tokio::select! {
        biased;
        () = hidden_root.attached() => Ok(()),
        _ = handle.ended() => Err("the process that mounts has given up"),
        () = tokio::time::sleep(GREETING) => Err("the process that mounts did not finish in time"),
    }
}

/// Whether a path still leads to a mount. After `umount -l` it does not, although programs use the mount.
fn is_seen(dir: &Path, device: Option<&String>) -> bool {
    table::mounted_at(dir)
        .is_ok_and(|there| there.is_some_and(|there| device.is_none_or(|device| there.device.to_string() == *device)))
}

/// Takes the dirty pages of mappings from the kernel. Those that the daemon cannot write count as a loss.
async fn save_stores(node: &Node, mounted: &Remembered, handle: &Served) {
    let fetch = async {
        if is_seen(&mounted.dir, Some(&mounted.device)) {
            // `sync` is quicker, because it sends many pages at once. It runs as a separate process, because the daemon could not
            // exit while one of its threads is blocked in that call.
            let mut sync = tokio::process::Command::new("sync");
            let _ =
                tokio::time::timeout(ENDING, sync.arg("-f").arg(&mounted.dir).stdin(Stdio::null()).kill_on_drop(true).status())
                    .await;
        }
        handle.fetch_stores().await;
    };
    let is_fetched = node.cluster().lease_valid()
        && tokio::select! {
            biased;
            () = fetch => true,
            () = node.writes_stand_still(ENDING * 2) => false,
        };
    if !is_fetched && tokio::time::timeout(ENDING, handle.give_up_stores()).await.is_err() {
        tracing::warn!("data that programs wrote through mmap on {} may be lost", mounted.dir.display());
    }
}

/// Stops serving a mount, and leaves it in place.
async fn end(dir: &Path, device: Option<&String>, handle: Arc<Served>) {
    if !is_seen(dir, device) {
        return tracing::warn!("cannot find the mount on {}: pulsard serves it until it exits", dir.display());
    }
    let cut = {
        let handle = handle.clone();
        tokio::task::spawn_blocking(move || handle.unmount(Unmount::Keep))
    };
    if !matches!(tokio::time::timeout(ENDING, cut).await, Ok(Ok(Ok(())))) {
        tracing::warn!("cannot stop serving {} cleanly: pulsard serves it until it exits", dir.display());
    }
    let _ = tokio::time::timeout(ENDING, handle.ended()).await;
}
