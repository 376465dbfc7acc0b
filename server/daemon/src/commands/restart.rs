//! Restarts the daemon while programs keep their mounts, open files and locks.
//!
//! Invariants:
//! - Until the last step, any failure lets the mounts continue under this daemon.
//! - The next daemon gets the mounts only if everything that programs have written is durable.
//! - The descriptor keepers stay until the next daemon serves the mounts. So a start that fails
//!   acts like a crash that loses nothing.
//!
//! Excludes: the encoding of the hand-over (`mounts::keep::restart`).

use super::Commands;
use crate::address::has_address;
use crate::disks::labels::Labels;
use crate::mounts::keep::descriptors;
use crate::mounts::keep::descriptors::Named;
use crate::mounts::keep::holds::Holds;
use crate::mounts::keep::loss_notes;
use crate::mounts::keep::restart::{Passing, VERSION, save};
use crate::settings::Settings;
use cluster::Layer;
use cluster::config::Level;
use cluster::unflushed::is_no_space;
use failure::{Context, Failure, Outcome, bail};
use fs::ops::Opens;
use fuse::Paused;
use node::{Node, Notice};
use reports::answer::ProbeScope;
use reports::status::{Problem, ProblemCode};
use services::Restarting;
use services::shell::Paused as PausedClients;
use std::collections::BTreeMap;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::Instant;

/// How long a step may take after its last write.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// How long programs may run during the first flush. Those that keep writing would otherwise double
/// the time of a slow one.
const HEAD_START: Duration = Duration::from_secs(10);
/// How long the hand-over may take while its writes advance. A stop must still fit before systemd
/// kills the daemon.
const HANDOVER_TIME_MAX: Duration = Duration::from_secs(240);
/// How long a restart tries again while other nodes hold it up.
const RETRY_TIME_MAX: Duration = Duration::from_secs(60);
/// How long a restart waits until the previous one has ended.
const JOIN_MAX: Duration = Duration::from_secs(3);
/// How long a restart waits for a trial write, before it takes the system disk for hanging.
const TRIAL_TIME_MAX: Duration = Duration::from_secs(10);

/// Everything that the next daemon needs. The mounts wait until this is dropped.
struct Handover {
    fds: Named,
    /// Whether the mounts survive without these descriptors.
    has_fd_keepers: bool,
    _paused: Vec<Paused>,
    _holds: Holds,
    _services: Option<(Restarting, PausedClients)>,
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

/// Checks that the installed program can take over, and returns its path.
async fn successor(level: Level) -> Outcome<PathBuf> {
    let program = program().context(|| "cannot find this program".into())?;

    // A daemon that still waits for an older cluster's rise has served nothing at the lower level.
    let level = serde_json::json!(level.max(Level::FLOOR));
    let trial = tokio::process::Command::new(&program)
        .arg0("pulsard")
        .arg(format!("--can-inherit={VERSION}"))
        .arg(format!("--at-level={level}"))
        .output()
        .await
        .context(|| format!("cannot run {}", program.display()))?;
    if trial.stdout != b"true\n" {
        bail!(
            "{} cannot take over from this version. If it is older, it may not start either: do \
             not stop pulsard before you have installed this version again",
            program.display()
        );
    }
    Ok(program)
}

/// Why the next daemon could not open its store. A full disk is no obstacle to that, as long as the
/// reserve of the store lasts.
async fn state_dir_failure(node: &Node, settings: &Settings) -> Option<String> {
    let trial = crate::system_disk::try_write(settings.state_dir.clone());
    match tokio::time::timeout(TRIAL_TIME_MAX, trial).await {
        Ok(Err(error)) if !is_no_space(&error) => Some(error.to_string()),
        Ok(_) => node.health.store_failure(),
        Err(_) => Some(format!(
            "a trial write has not ended within {} s",
            TRIAL_TIME_MAX.as_secs()
        )),
    }
}

/// Checks that the next daemon can open its store.
async fn check_state_dir(node: &Node, settings: &Settings) -> Outcome<()> {
    if let Some(failure) = state_dir_failure(node, settings).await {
        bail!(
            "cannot write to {}: {failure}; the next daemon could not start, so repair the system \
             disk first",
            settings.state_dir.display()
        );
    }
    Ok(())
}

impl Commands {
    /// Probes the disks for a command. Before a stop, this also warns if the next daemon could not
    /// start. The stop at a machine's shutdown is a signal, so it never waits for that check.
    pub(crate) async fn probe_for_command(&self, scope: &ProbeScope) -> Outcome<Vec<Problem>> {
        let (doubts, of_next_start) = tokio::join!(
            Box::pin(self.node.disks.probe_disks(scope)),
            Box::pin(self.doubt_about_next_start(scope))
        );
        let mut doubts = doubts?;
        doubts.extend(of_next_start);
        Ok(doubts)
    }

    async fn doubt_about_next_start(&self, scope: &ProbeScope) -> Option<Problem> {
        if *scope != ProbeScope::Stop {
            return None;
        }

        // The commands read the settings too, and report their mistakes.
        let settings = Settings::load(&self.config).ok()?;
        let failure = state_dir_failure(&self.node, &settings).await?;
        let what = format!(
            "pulsard cannot start again until it can write to {}: {failure}",
            settings.state_dir.display()
        );
        let action = "repair the system disk before the next start";
        Some(Problem::new(ProblemCode::CannotSave, what, action).of_node(&settings.name))
    }

    /// Checks that the next daemon can start with the settings.
    fn check_settings(&self, settings: &Settings) -> Outcome<()> {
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
        let settings = Settings::load(&self.config)?;
        self.check_settings(&settings)?;
        check_state_dir(&self.node, &settings).await?;
        let program = successor(self.node.config().level).await?;
        let handover = self.hand_over(false).await?;
        loss_notes::save_at_last(&self.node, &settings).await;
        Err(descriptors::exec(&program, &handover.fds))
            .context(|| format!("cannot run {}", program.display()))
    }

    /// Leaves the mounts to systemd, and ends this process. Returns only if that fails. This
    /// restart cannot be refused, so the descriptor keepers get the mounts if the next daemon
    /// cannot take them.
    pub(crate) async fn leave_to_systemd(
        &self,
        settings: &Settings,
    ) -> Outcome<std::convert::Infallible> {
        let successor = successor(self.node.config().level).await;
        let handover = self.hand_over(true).await;

        // Outside the majority a stop saves no more than a crash, and it ends all open files.
        if let Err(e) = &handover
            && !self.node.base.is_in_majority()
            && self.mounts.would_survive_crash().await
        {
            tracing::warn!("the mounts stay with pulsar-holder, as after a crash: {e}");
            loss_notes::save_at_last(&self.node, settings).await;
            std::process::exit(0);
        }

        let handover = handover?;
        loss_notes::save_at_last(&self.node, settings).await;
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
    async fn hand_over(&self, must: bool) -> Outcome<Handover> {
        let began = Instant::now();
        loop {
            let epoch = self.node.config().epoch;
            let tried = Instant::now();
            let handover = self.try_hand_over(must, began + HANDOVER_TIME_MAX).await;

            // Nodes that restart at once take each other's copies and votes away for a while.
            let misses_others =
                self.node.members.is_other_restarting() || must && !self.node.base.is_in_majority();
            let has_waited = tried.elapsed() >= IDLE_MAX;
            let was_held_up = misses_others && has_waited || self.node.config().epoch != epoch;
            if handover.is_ok() || !was_held_up || began.elapsed() >= RETRY_TIME_MAX {
                return handover;
            }
        }
    }

    async fn try_hand_over(&self, must: bool, end: Instant) -> Outcome<Handover> {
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
        let is_flushed = tokio::time::timeout(HEAD_START, self.node.mounts.write_back())
            .await
            .is_ok();
        if !is_flushed && written == self.node.mirror().backlog().written {
            return Err(late());
        }

        // A disk that hangs must not prevent the restart.
        let _ = tokio::time::timeout(IDLE_MAX, self.node.mirror().checkpoint()).await;
        tokio::select! {
            biased;
            handover = self.pause_and_save(must) => handover,
            _ = tokio::time::timeout_at(end, self.node.health.writes_stand_still(IDLE_MAX)) => Err(late()),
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
            let name = mount.fs_name();
            let (_, fs) = self.node.mounts.filesystem(name).await?;
            opens.insert(name.to_owned(), fs.save_opens().await);
        }
        Ok(opens)
    }

    async fn pause_and_save(&self, must: bool) -> Outcome<Handover> {
        let cluster = self.node.cluster();
        let what = || "cannot save the mounts".to_owned();

        self.mounts.resumed().await;
        // A new daemon knows only the incarnation of its predecessor at first.
        self.node.base.until_member().await?;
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
        self.node.space.close_accounts().await;
        tokio::join!(
            self.node.mounts.write_back(),
            self.node.mounts.drain_feeds()
        );
        self.node
            .base
            .announce(Notice::Restarting(cluster.local()))
            .await;
        cluster
            .view()
            .wait_for(|view| view.recovered == Layer::Fs)
            .await
            .context(what)?;

        let locks = self.node.base.locks().0.save_locks();
        let has_fd_keepers = passing.iter().all(Passing::has_fd_keeper);
        let (mut fds, all_paused) = save(passing, locks, opens)?;
        if before.is_none() || before != self.incarnation() {
            bail!("this node was cut off from its cluster; try again");
        }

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
