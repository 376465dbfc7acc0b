//! Restarts the daemon while programs keep their mounts, open files and locks.
//!
//! Invariants:
//! - Until the last step, any failure lets the mounts continue under this daemon.
//! - The next daemon gets the mounts only if everything that programs have written is durable.
//! - The descriptor keepers stay until the next daemon serves the mounts. So a start that fails
//!   acts like a crash that loses nothing.
//!
//! Excludes: pausing one mount (`fuse`), passing descriptors (`descriptors`).

use super::descriptors;
use super::descriptors::Named;
use super::fd_keeper::FdKeeper;
use super::holds::Holds;
use crate::address::has_address;
use crate::commands::Commands;
use crate::disks::labels::Labels;
use crate::mounts::serve::Session;
use crate::mounts::{Mounts, Remembered};
use crate::settings::Settings;
use cluster::Layer;
use fs::ops::Opens;
use fuse::{InheritedMount, MountState, OldTables, Paused, SavedMount, Unanswered};
use nix::sys::memfd::{MFdFlags, memfd_create};
use node::Notice;
use node::failure::{Context, Failure, Outcome, bail};
use serde::{Deserialize, Serialize};
use services::Restarting;
use services::shell::Paused as PausedClients;
use sld::SavedLocks;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::Duration;

/// The version of the hand-over, with everything in it. Version 1 passes no descriptor keepers, and
/// version 2 no mount states. In version 3 the mount states have no names. Version 5 appends the
/// unanswered requests.
const VERSION: u8 = 5;
/// The version that the release before this one inherits.
const PREVIOUS: u8 = 4;
/// The first version that passes mount states.
const FIRST_WITH_MOUNT_STATES: u8 = 3;
/// How long a step may take after its last write.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// How long programs may run during the first flush. Those that keep writing would otherwise double
/// the time of a slow one.
const HEAD_START: Duration = Duration::from_secs(10);
/// How long the hand-over may take while its writes advance. A stop must still fit before systemd
/// kills the daemon.
const HANDOVER_TIME_MAX: Duration = Duration::from_secs(240);
/// How long a restart waits until the previous one has ended.
const JOIN_MAX: Duration = Duration::from_secs(3);

/// Whether this program understands a version of the hand-over.
pub fn can_inherit(version: u8) -> bool {
    (1..=VERSION).contains(&version)
}

#[derive(Serialize, Deserialize)]
struct Saved<Mount> {
    locks: SavedLocks,
    /// By the name of the file system.
    opens: BTreeMap<String, Opens>,
    mounts: Vec<(Remembered, Mount)>,
}

/// A mount that the previous daemon has handed over.
pub(crate) struct Handed {
    pub(in crate::mounts) mounted: Remembered,
    pub(in crate::mounts) session: Session,
}

impl Handed {
    /// See [`MountState::kept_files`].
    pub(crate) fn kept_files(&self) -> Vec<sld::ObjectId> {
        self.session.mount_state.kept_files()
    }
}

/// A mount that waits for the next daemon.
struct Passing {
    mounted: Remembered,
    paused: Paused,
    /// The name of its descriptor keeper, and the connection to it.
    fd_keeper: Option<(String, OwnedFd)>,
}

/// Everything that the next daemon needs. The mounts wait until this is dropped.
pub(crate) struct Handover {
    fds: Named,
    /// Whether the mounts survive without these descriptors.
    has_fd_keepers: bool,
    _paused: Vec<Paused>,
    _holds: Holds,
    _services: Option<(Restarting, PausedClients)>,
}

/// The locks, open files and mounts of the previous daemon.
#[derive(Default)]
pub(crate) struct Inherited {
    pub locks: SavedLocks,
    pub opens: BTreeMap<String, Opens>,
    pub mounts: Vec<Handed>,
    /// The listeners and clients of stores.
    pub sockets: Named,
}

/// Takes what the previous daemon has left. Call this only once, before anything that can fail or
/// start a process.
pub(crate) fn inherit() -> io::Result<Inherited> {
    let mut fds = descriptors::take_inherited();
    // The descriptor of a mount has the name `listed-N` instead if the state has its unanswered
    // requests.
    for (_, fuse) in fds.iter().filter(|(name, _)| name.starts_with("mount-")) {
        // Whatever fails later, the descriptor keeper then knows that no daemon has begun these
        // requests. A mount that is gone still needs its session, which releases its files and
        // locks.
        let _ = fuse::requeue(fuse);
    }

    let Some((_, state)) = take(&mut fds, |name| name == "state") else {
        return Ok(Inherited::default());
    };
    let mut file = File::from(state);
    let mut bytes = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut bytes)?;

    let (saved, unanswered) = match bytes.split_first() {
        Some((&version, body)) if can_inherit(version) => decode(version, body, &mut fds)?,
        _ => return Err(io::Error::other("its version is too different")),
    };

    let mut mounts = Vec::new();
    let mut unanswered = unanswered.into_iter();
    for (number, (mounted, tables)) in saved.mounts.into_iter().enumerate() {
        let requests = unanswered.next().unwrap_or_default();
        let session = inherit_session(number, tables, requests, &mut fds)?;
        mounts.push(Handed { mounted, session });
    }

    Ok(Inherited {
        locks: saved.locks,
        opens: saved.opens,
        mounts,
        sockets: fds,
    })
}

/// The previous daemon's knowledge of one mount.
struct Tables {
    mount_state: MountState,
    saved_mount: SavedMount,
}

/// Removes the first descriptor with a wanted name.
fn take(fds: &mut Named, is_wanted: impl Fn(&str) -> bool) -> Option<(String, OwnedFd)> {
    let at = fds.iter().position(|(name, _)| is_wanted(name))?;
    Some(fds.remove(at))
}

/// Like `take`, for a descriptor that the previous daemon must have left.
fn require(fds: &mut Named, is_wanted: impl Fn(&str) -> bool) -> io::Result<OwnedFd> {
    let (_, fd) =
        take(fds, is_wanted).ok_or_else(|| io::Error::other("a descriptor is missing"))?;
    Ok(fd)
}

/// Reads the saved state, and the unanswered requests of each mount if this version has them.
fn decode(
    version: u8,
    body: &[u8],
    fds: &mut Named,
) -> io::Result<(Saved<Tables>, Vec<Vec<Unanswered>>)> {
    if version < FIRST_WITH_MOUNT_STATES {
        return Ok((decode_old(body)?, Vec::new()));
    }

    let (saved, rest) =
        postcard::take_from_bytes::<Saved<SavedMount>>(body).map_err(io::Error::other)?;
    let unanswered = if version > PREVIOUS {
        postcard::from_bytes(rest).map_err(io::Error::other)?
    } else {
        Vec::new()
    };

    let mut mounts = Vec::new();
    for (number, (mounted, saved_mount)) in saved.mounts.into_iter().enumerate() {
        let fd = require(fds, |name| name == format!("ledger-{number}"))?;
        let tables = Tables {
            mount_state: MountState::open(fd.as_fd())?,
            saved_mount,
        };
        mounts.push((mounted, tables));
    }

    let saved = Saved {
        locks: saved.locks,
        opens: saved.opens,
        mounts,
    };
    Ok((saved, unanswered))
}

/// Reads the saved state of a daemon that had no mount states, and makes those from its tables.
fn decode_old(body: &[u8]) -> io::Result<Saved<Tables>> {
    let (saved, rest) =
        postcard::take_from_bytes::<Saved<OldTables>>(body).map_err(io::Error::other)?;
    // Version 1 has no appendices.
    let mut appendices = postcard::from_bytes::<Vec<_>>(rest)
        .unwrap_or_default()
        .into_iter();

    let mut mounts = Vec::new();
    for (mounted, old) in saved.mounts {
        let (mount_state, saved_mount) = old.convert(appendices.next().unwrap_or_default())?;
        let tables = Tables {
            mount_state,
            saved_mount,
        };
        mounts.push((mounted, tables));
    }

    Ok(Saved {
        locks: saved.locks,
        opens: saved.opens,
        mounts,
    })
}

/// Joins the tables of the mount with this number to its descriptors.
fn inherit_session(
    number: usize,
    tables: Tables,
    unanswered: Vec<Unanswered>,
    fds: &mut Named,
) -> io::Result<Session> {
    let names = [format!("mount-{number}"), format!("listed-{number}")];
    let fuse = require(fds, |name| names.iter().any(|wanted| name == wanted))?;

    let prefix = format!("holder-{number}-");
    let fd_keeper = take(fds, |name| name.starts_with(&prefix))
        .and_then(|(name, fd)| FdKeeper::inherit(&name[prefix.len()..], fd));

    let Tables {
        mount_state,
        saved_mount,
    } = tables;
    let predecessor = InheritedMount::after_restart(&mount_state, saved_mount, unanswered)?;
    Ok(Session {
        fuse,
        predecessor: Some(predecessor),
        mount_state: mount_state.into(),
        fd_keeper,
        hidden_root: None,
    })
}

/// The path of this program, where an upgrade may have put another one.
fn program() -> io::Result<PathBuf> {
    let path = std::env::current_exe()?;
    let replaced = path.as_os_str().as_bytes().strip_suffix(b" (deleted)");
    Ok(replaced.map_or_else(
        || path.clone(),
        |path| std::ffi::OsStr::from_bytes(path).into(),
    ))
}

/// Checks that the installed program can take over. Returns its path, and the version of the
/// hand-over.
async fn successor() -> Outcome<(PathBuf, u8)> {
    let program = program().context(|| "cannot find this program".into())?;
    let what = || format!("cannot run {}", program.display());
    for version in [VERSION, PREVIOUS] {
        let mut trial = tokio::process::Command::new(&program);
        let trial = trial
            .arg0("pulsard")
            .arg(format!("--can-inherit={version}"))
            .output()
            .await
            .context(what)?;
        if trial.stdout == b"true\n" {
            return Ok((program, version));
        }
    }

    bail!(
        "{} cannot take over mounts from this version",
        program.display()
    );
}

impl Mounts {
    /// Pauses all mounts for a restart. Wait for [`Mounts::resumed`] first.
    async fn pause(&self) -> Outcome<(Vec<Passing>, Holds)> {
        let holds = self.holds().await;
        self.follow_unmounts();
        let mut live = Vec::from_iter(self.state.lock().live.clone());
        let mut passing = Vec::new();

        // The daemon reaches an inner mount through the outer one, so the inner one pauses first.
        live.sort_by(|(_, (a, _)), (_, (b, _))| a.dir.cmp(&b.dir));
        for (id, (mounted, handle)) in live.into_iter().rev() {
            let what = || format!("cannot hand over {}", mounted.dir.display());
            let fd_keeper = holds
                .get(&id)
                .and_then(|hold| hold.fd_keeper.as_ref())
                .filter(|fd_keeper| self.fd_keepers.has(fd_keeper));
            let fd_keeper = fd_keeper.map(FdKeeper::share).transpose().context(what)?;
            let paused = handle.pause().await.context(what)?;
            passing.insert(
                0,
                Passing {
                    mounted,
                    paused,
                    fd_keeper,
                },
            );
        }

        Ok((passing, holds))
    }
}

impl Commands {
    /// Checks that the next daemon can start with the settings.
    fn check_settings(&self) -> Outcome<()> {
        let settings = Settings::load(&self.config)?;
        let refuse = |what: String| {
            Err(Failure::new(format!(
                "{} names {what}",
                self.config.display()
            )))
        };
        let mut absent = settings
            .disks
            .iter()
            .map(|disk| &disk.path)
            .filter(|path| !path.exists());
        if let Some(path) = absent.find(|path| Labels::load(&settings.state_dir).of(path).is_none())
        {
            return refuse(format!("the disk {}, which does not exist", path.display()));
        }

        // A name server may take its time.
        let listen = tokio::task::block_in_place(|| settings.address())?;
        if !has_address(listen.ip()) {
            return refuse(format!(
                "the address {}, which this machine does not have",
                listen.ip()
            ));
        }
        Ok(())
    }

    /// Replaces this process's program with the installed one. Returns only if that fails.
    pub(crate) async fn restart(&self) -> Outcome<std::convert::Infallible> {
        self.check_settings()?;
        let (program, version) = successor().await?;
        let handover = self.hand_over(false, version).await?;
        Err(descriptors::exec(&program, &handover.fds))
            .context(|| format!("cannot run {}", program.display()))
    }

    /// Leaves the mounts to systemd, and ends this process. Returns only if that fails. This
    /// restart cannot be refused, so the descriptor keepers get the mounts if the next daemon
    /// cannot take them.
    pub(crate) async fn leave_to_systemd(&self) -> Outcome<std::convert::Infallible> {
        let successor = successor().await;
        let version = successor.as_ref().map_or(VERSION, |(_, version)| *version);
        let handover = self.hand_over(true, version).await?;
        match successor {
            Ok(_) => descriptors::store(&handover.fds)
                .context(|| "cannot pass the mounts to systemd".into())?,
            // In systemd's store, nothing would limit the time that programs wait.
            Err(e) if handover.has_fd_keepers => {
                tracing::warn!("the mounts stay with pulsar-holder, as after a crash: {e}")
            }
            Err(e) => return Err(e),
        }

        std::process::exit(0)
    }

    /// `must`: whether a refusal would turn the restart into a stop.
    async fn hand_over(&self, must: bool, version: u8) -> Outcome<Handover> {
        let end = tokio::time::Instant::now() + HANDOVER_TIME_MAX;
        // A daemon that is about to join can still pass its locks and its services on.
        let _ = tokio::time::timeout(JOIN_MAX, self.mounts.resumed()).await;

        // Wrong settings may be what keeps this daemon out of its cluster, so this restart needs no
        // majority.
        if let Some(holds) = self.mounts.leave_untouched().await {
            tracing::info!("pulsard is restarting, and leaves its mounts with pulsar-holder");
            return Ok(Handover {
                fds: Named::new(),
                has_fd_keepers: true,
                _paused: Vec::new(),
                _holds: holds,
                _services: None,
            });
        }

        let late = || {
            Failure::new("this node cannot finish its programs' requests now; see 'pulsar status'")
        };

        // Programs keep running while most of their data reaches the disks.
        let written = self.node.mirror().backlog().written;
        let is_flushed = tokio::time::timeout(HEAD_START, self.node.write_back())
            .await
            .is_ok();
        if !is_flushed && written == self.node.mirror().backlog().written {
            return Err(late());
        }

        // A disk that hangs must not prevent the restart.
        let _ = tokio::time::timeout(IDLE_MAX, self.node.mirror().checkpoint()).await;
        tokio::select! {
            biased;
            handover = self.pause_and_save(must, version) => handover,
            _ = tokio::time::timeout_at(end, self.node.writes_stand_still(IDLE_MAX)) => Err(late()),
        }
    }

    /// This node's incarnation, while the cluster counts it as up.
    fn incarnation(&self) -> Option<cluster::Incarnation> {
        let config = self.node.config();
        let node = config.nodes.get(&self.node.cluster().local())?;
        node.up.then_some(node.incarnation)
    }

    /// The open files of the mounted file systems, by the name of each.
    async fn save_opens(&self, passing: &[Passing]) -> Outcome<BTreeMap<String, Opens>> {
        let mut opens = BTreeMap::new();
        for mount in passing {
            let name = mount.mounted.source().fs;
            let (_, fs) = self.node.filesystem(name).await?;
            opens.insert(name.to_owned(), fs.save_opens().await);
        }
        Ok(opens)
    }

    async fn pause_and_save(&self, must: bool, version: u8) -> Outcome<Handover> {
        let cluster = self.node.cluster();
        let what = || "cannot save the mounts".to_owned();

        self.mounts.resumed().await;
        // A new daemon knows only the incarnation of its predecessor at first.
        self.node.until_member().await?;
        let before = self.incarnation();
        let (clients, sockets) = self
            .machine
            .listeners
            .pause()
            .await
            .context(|| "cannot save the clients of the stores".into())?;
        let services = (self.services.expect_restart(must).await?, clients);
        let (passing, holds) = self.mounts.pause().await?;

        let opens = self.save_opens(&passing).await?;

        // The mounts are paused, so this flush covers everything that programs have written.
        self.node.close_accounts().await;
        self.node.write_back().await;
        self.node
            .announce(Notice::Restarting(cluster.local()))
            .await;
        cluster
            .view()
            .wait_for(|view| view.recovered == Layer::Fs)
            .await
            .context(what)?;

        let mut saved = Saved {
            locks: self.node.locks().0.save_locks(),
            opens,
            mounts: Vec::new(),
        };
        let mut fds = Named::new();
        let has_fd_keepers = passing.iter().all(|mount| mount.fd_keeper.is_some());
        let mut all_paused = Vec::new();
        let mut requests = Vec::new();
        for (number, mount) in passing.into_iter().enumerate() {
            let passed = mount.paused.save(version > PREVIOUS).context(what)?;
            let name = if passed.unanswered.is_some() {
                "listed"
            } else {
                "mount"
            };
            fds.push((format!("{name}-{number}"), passed.fuse));
            fds.push((format!("ledger-{number}"), passed.mount_state));
            if let Some((name, socket)) = mount.fd_keeper {
                fds.push((format!("holder-{number}-{name}"), socket));
            }

            requests.push(passed.unanswered.unwrap_or_default());
            saved.mounts.push((mount.mounted, passed.saved_mount));
            all_paused.push(mount.paused);
        }

        if before.is_none() || before != self.incarnation() {
            bail!("this node was cut off from its cluster; try again");
        }

        let mut file =
            File::from(memfd_create("pulsar-handover", MFdFlags::MFD_CLOEXEC).context(what)?);
        let bytes = postcard::to_extend(&(saved, requests), vec![version]).context(what)?;
        file.write_all(&bytes).context(what)?;
        fds.push(("state".into(), file.into()));
        fds.extend(sockets);
        tracing::info!("pulsard is restarting, and keeps its mounts");
        Ok(Handover {
            fds,
            has_fd_keepers,
            _paused: all_paused,
            _holds: holds,
            _services: Some(services),
        })
    }
}
