//! Makes and removes the mounts of file servers, which show only their shares.
//!
//! Each lies in a directory for root alone, beside a *note* with its border and its server. So any
//! daemon that continues the mount finds them.
//!
//! Invariants:
//! - The note exists for as long as the mount, and no two mounts ever have the same path.
//! - A mount ends with its server, and a server with its mount. Its open files would be dead.
//!
//! Excludes: the border itself (`fuse`), and the rule for reclaimed locks (`node`).

use super::serve::{Served, Session};
use super::source::BORDER_SUFFIX;
use super::{Mounts, table};
use crate::process::Process;
use failure::{Context, Outcome, bail};
use fuse::ServeOptions;
use nix::sys::signal::{Signal, killpg};
use nix::time::{ClockId, clock_gettime};
use nix::unistd::Pid;
use reports::borders::{Border, BorderOrder, Protocol, SharedDirectory};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::DirBuilder;
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::block_in_place;
use tokio::time::sleep;

const OPTIONS: [&str; 3] = ["nosuid", "nodev", table::DIRSYNC];
const NAME_BYTES_MAX: usize = 200;
/// The extension of a note.
const NOTE: &str = "json";
/// How often the daemon looks whether a server has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often the nodes hear that an NFS server runs. They forget the locks before the previous
/// time, so this must exceed the time from a server's first release of a lock to its exit.
const RUNS_INTERVAL: Duration = Duration::from_secs(60);
/// A supervisor ends a server that has not begun to serve within this time.
const START_TIME_MAX: Duration = Duration::from_secs(60);

/// The contents of a note.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct FileServer {
    #[serde(skip)]
    dir: PathBuf,
    service: String,
    border: Border,
    boot: String,
    pid: i32,
    /// See [`Process::started`].
    started: u64,
    /// The length of the grace period.
    grace: Duration,
    /// Its latest end, as the time since the boot.
    grace_until: Duration,
}

fn since_boot() -> Duration {
    let now = clock_gettime(ClockId::CLOCK_BOOTTIME);
    now.expect("Linux has this clock").into()
}

fn note_of(dir: &Path) -> PathBuf {
    dir.with_added_extension(NOTE)
}

fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

impl FileServer {
    fn read(dir: &Path) -> io::Result<FileServer> {
        let stored = serde_json::from_slice(&std::fs::read(note_of(dir))?)?;
        Ok(FileServer {
            dir: dir.into(),
            ..stored
        })
    }

    /// All servers that have a note in a directory.
    fn all_in(parent: &Path) -> Outcome<Vec<FileServer>> {
        let read = || -> io::Result<Vec<FileServer>> {
            let mut all = Vec::new();
            for entry in linux::look::list(parent)? {
                let note = entry.path();
                if note.extension().is_none_or(|extension| extension != NOTE) {
                    continue;
                }
                let dir = note.canonicalize()?.with_extension("");
                match FileServer::read(&dir) {
                    Ok(server) => all.push(server),
                    Err(error) if linux::look::is_shortage(&error) => return Err(error),
                    Err(error) => tracing::warn!("{} is damaged: {error}", note.display()),
                }
            }
            Ok(all)
        };
        block_in_place(read).context(|| format!("cannot read {}", parent.display()))
    }

    fn write(&self) -> Outcome<()> {
        let note = note_of(&self.dir);
        let write = || linux::files::replace(&note, &serde_json::to_vec(self)?, 0o600);
        block_in_place(write).context(|| format!("cannot write {}", note.display()))
    }

    /// Its process, unless the note is from an earlier boot.
    fn process(&self) -> Option<Process> {
        let is_old = linux::boot_id().is_ok_and(|boot| boot != self.boot);
        (!is_old).then_some(Process {
            pid: self.pid,
            started: self.started,
        })
    }

    fn has_ended(&self) -> bool {
        self.process().is_none_or(Process::has_ended)
    }

    fn is_nfs(&self) -> bool {
        self.border.protocol == Protocol::Nfs
    }

    /// Ganesha begins its grace period just before it opens its shares, however slowly it starts.
    fn is_in_grace(&self, border: &fuse::Border) -> bool {
        since_boot() < self.grace_until && border.used_for() < self.grace
    }

    fn shares(&self) -> Vec<fuse::Share> {
        let convert = |share: &SharedDirectory| fuse::Share {
            number: share.number,
            directory: share.directory,
            is_read_only: share.is_read_only,
        };
        self.border.shares.iter().map(convert).collect()
    }
}

/// Kills the server of a mount, if that has a note. Samba has a process for each client, and these
/// are in the group of its first one.
pub(super) fn kill_server(dir: &Path) -> Outcome<()> {
    let server = linux::look::patiently(|| FileServer::read(dir)).ok();
    let Some(process) = server.and_then(|server| server.process()) else {
        return Ok(());
    };
    if linux::look::patiently(|| process.alive()).is_ok_and(|is_alive| is_alive) {
        // This fails for a server that leads no group.
        let _ = killpg(Pid::from_raw(process.pid), Signal::SIGKILL);
    }
    process.signal(Signal::SIGKILL)
}

/// Removes the mount of a file server, with its directory and its note. The removal of the
/// directory also takes the mount out of all namespaces that have copied it.
fn remove(dir: &Path) -> Outcome<()> {
    if table::mounted_at(dir)?.is_some() {
        table::take_away(dir)?;
    }
    let what = || format!("cannot remove {}", dir.display());
    unless_missing(std::fs::remove_dir(dir)).context(what)?;
    unless_missing(std::fs::remove_file(note_of(dir))).context(what)
}

/// The name becomes a part of a path.
fn check_name(name: &str) -> Outcome<()> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.@".contains(&byte);
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_plain) {
        bail!("{name:?} cannot name a mount: use 1 to {NAME_BYTES_MAX} of a-z A-Z 0-9 . _ - @");
    }
    Ok(())
}

fn check_numbers(shares: &[SharedDirectory]) -> Outcome<()> {
    let mut numbers = BTreeSet::new();
    match shares.iter().find(|share| !numbers.insert(share.number)) {
        Some(share) => bail!("two shares have the number {}", share.number),
        None => Ok(()),
    }
}

impl Mounts {
    /// Carries out an order for the mount of a file server. Returns the mount's path.
    pub(crate) async fn carry_out_border(self: &Arc<Self>, order: BorderOrder) -> Outcome<String> {
        let dir = match order {
            BorderOrder::Open {
                service,
                border,
                server_pid,
                grace_s,
            } => {
                let grace = Duration::from_secs(grace_s.into());
                Box::pin(self.open_border(service, border, server_pid, grace)).await?
            }
            BorderOrder::Update { service, shares } => self.update_border(&service, shares).await?,
            BorderOrder::Close { service } => {
                let parent = self.borders.lock().await;
                self.remove_borders(&parent, |server| server.service == service)
                    .await?;
                PathBuf::new()
            }
        };
        Ok(dir.display().to_string())
    }

    async fn open_border(
        self: &Arc<Self>,
        service: String,
        border: Border,
        pid: u32,
        grace: Duration,
    ) -> Outcome<PathBuf> {
        let name = service.clone();
        check_name(&name)?;
        check_numbers(&border.shares)?;
        if self.node.config().level < cluster::config::Level::GUARDS {
            bail!("a share needs this version on all nodes; upgrade the others first");
        }
        let what = || format!("cannot make the mount of service {name}");
        let Some(process) = Process::with_pid(pid.cast_signed()).context(what)? else {
            bail!("the server of service {name}, process {pid}, has ended");
        };

        // These can wait for long, and must not delay the other servers.
        self.server(&border.fs).await?;
        match border.protocol {
            Protocol::Nfs if grace.is_zero() => self.node.mounts.server_locks(&service).await,
            Protocol::Nfs => self.node.mounts.server_has_ended(&service).await,
            Protocol::Smb => {}
        }

        let parent = self.borders.lock().await;
        self.remove_borders(&parent, |server| server.service == service)
            .await?;
        let mut private = DirBuilder::new();
        private.recursive(true).mode(0o700);
        private.create(&*parent).context(what)?;
        let now = since_boot();
        let unique = format!("{name}.{}", now.as_micros());
        let server = FileServer {
            dir: parent.canonicalize().context(what)?.join(unique),
            service,
            border,
            boot: linux::boot_id().context(what)?.into(),
            pid: process.pid,
            started: process.started,
            grace,
            grace_until: now + START_TIME_MAX + grace,
        };
        server.write()?;

        let mounting = async {
            private.create(&server.dir).context(what)?;
            let source = format!("{}{BORDER_SUFFIX}", server.border.fs);
            let options = table::MountOptions::parse(&OPTIONS.map(String::from), false)?;
            let fuse = block_in_place(|| fuse::mount_plain(&source, &server.dir, &options.parsed));
            let session = Session::new(fuse.context(what)?, false);
            self.serve(&source, &server.dir, options.kept, session)
                .await
        };
        if let Err(failure) = mounting.await {
            block_in_place(|| remove(&server.dir))?;
            return Err(failure);
        }
        Ok(server.dir)
    }

    async fn update_border(&self, service: &str, shares: Vec<SharedDirectory>) -> Outcome<PathBuf> {
        check_numbers(&shares)?;
        let parent = self.borders.lock().await;
        let mut all = FileServer::all_in(&parent)?.into_iter();
        let Some(mut server) = all.find(|server| server.service == service) else {
            bail!("service {service} has no mount on this node; see 'pulsar ha status'");
        };

        // A mount that is about to continue may have read its note already.
        let served = {
            let state = self.state.lock();
            let mut live = state.live.values();
            let own = live.find(|(mounted, _)| mounted.dir == server.dir);
            own.and_then(|(_, served)| served.border.clone())
        };
        let Some(border) = served else {
            bail!("the mount of service {service} is not back yet; try again");
        };

        server.border.shares = shares;
        server.write()?;
        border.set_shares(server.shares());
        Ok(server.dir)
    }

    /// The caller has locked `parent`.
    async fn remove_borders(
        &self,
        parent: &Path,
        is_meant: impl Fn(&FileServer) -> bool,
    ) -> Outcome<()> {
        for server in FileServer::all_in(parent)?.into_iter().filter(is_meant) {
            // A restart must not lose a mount that it is handing over.
            let _holds = self.holds().await;
            block_in_place(|| remove(&server.dir))?;
        }
        Ok(())
    }

    /// Lets this node pass on the locks that it has had since its NFS servers ended, before it
    /// stops. The tasks of `follow_file_server` might come too late.
    pub(super) async fn leave_borders(&self) {
        let servers = FileServer::all_in(&self.borders.lock().await);
        for server in servers.unwrap_or_default() {
            if server.is_nfs() && server.has_ended() {
                self.node.mounts.server_has_ended(&server.service).await;
            }
        }
        self.remove_unused_borders().await;
    }

    /// Removes the mounts whose servers have ended.
    pub(super) async fn remove_unused_borders(&self) {
        let parent = self.borders.lock().await;
        if let Err(failure) = self.remove_borders(&parent, FileServer::has_ended).await {
            tracing::warn!("the mount of a file server stays: {failure}");
        }
    }

    /// Ends a file server and its mount, after one of them has ended. Its supervisor starts
    /// another. After an order has removed the mount, no note is left, and the server stays.
    pub(super) async fn end_file_server(&self, dir: &Path) -> Outcome<()> {
        let _parent = self.borders.lock().await;
        let _holds = self.holds().await;
        kill_server(dir)?;
        block_in_place(|| remove(dir))
    }

    /// Gives the options of a file server's mount the border from its note.
    pub(super) fn add_border(&self, dir: &Path, options: &mut ServeOptions) -> Outcome<FileServer> {
        let what = || format!("cannot read {}", note_of(dir).display());
        let server = FileServer::read(dir).context(what)?;
        let border = Arc::new(fuse::Border::new(server.is_nfs()));
        border.set_shares(server.shares());
        options.border = Some(border.clone());
        // No server calls `sync`.
        options.on_sync_trouble = None;
        if !server.is_nfs() {
            return Ok(server);
        }

        let lease = options.lifetime.clone();
        options.lifetime = Arc::new(move || lease().min(fuse::Border::LIFETIME));
        let own = Arc::new((self.node.mounts.clone(), server.clone(), border));
        options.confirm_lock = Arc::new(move |lock| {
            let own = own.clone();
            Box::pin(async move {
                let (topic, server, border) = &*own;
                if !server.is_in_grace(border) {
                    topic.server_locks(&server.service).await;
                } else if topic.has_rival(&server.service, lock).await {
                    let service = &server.service;
                    tracing::info!("a client of {service} has lost its lock to a rival: {lock:?}");
                    return false;
                }
                topic.note_lock(lock, Some(&server.service));
                true
            })
        });
        Ok(server)
    }

    /// Starts the task that tells the nodes of a server's life, and removes its mount at its end.
    pub(super) fn follow_file_server(self: &Arc<Self>, server: FileServer, served: Arc<Served>) {
        let this = Arc::downgrade(self);
        let topic = self.node.mounts.clone();
        self.node.spawn(async move {
            let mut next_news = server.grace_until.max(since_boot() + RUNS_INTERVAL);
            while !server.has_ended() && !served.is_ended() {
                if server.is_nfs() && since_boot() >= next_news {
                    topic.server_runs(&server.service).await;
                    next_news = since_boot() + RUNS_INTERVAL;
                }
                sleep(POLL_INTERVAL).await;
            }

            if server.is_nfs() {
                topic.server_has_ended(&server.service).await;
            }
            if let Some(this) = this.upgrade()
                && let Err(failure) = this.end_file_server(&server.dir).await
            {
                tracing::warn!("the mount of a file server stays: {failure}");
            }
        });
    }
}
