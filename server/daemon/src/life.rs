//! The daemon's process from its start to its end: settings, log, signals, and the reasons to stop.
//!
//! Excludes: the order in which the parts start (`start`) and stop (`stop`).

mod log;
mod start;
mod stop;

use crate::commands::Commands;
use crate::control::server::Server;
use crate::mounts::keep::{descriptors, restart};
use crate::process::is_started_by_systemd;
use crate::settings::Settings;
use crate::{clones, watchdog};
use cluster::Cluster;
use consensus::raft::Quorum;
use consensus::shell::driver::ClusterNode;
use consensus::shell::launch::Running;
use failure::{Context, Failure, Outcome};
use node::Node;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio::task::AbortHandle;

/// The polling interval.
const POLL: Duration = Duration::from_millis(250);
/// The exit code after a panic, as usual in Rust.
const EXIT_PANIC: i32 = 101;
/// The same score as in the systemd unit.
const OOM_SCORE: &str = "-900";
/// How long others must wait before they kill a daemon that stops, from its last request for more
/// time. The systemd unit has the same time.
pub const STOP_TIME_MAX: Duration = Duration::from_secs(300);

/// A daemon whose parts have all started.
struct Daemon {
    server: Server,
    commands: Arc<Commands>,
    running: Arc<Running>,
    settings: Settings,
    /// Whether a command has asked for a stop.
    stopped: watch::Receiver<bool>,
    /// The task that restores the mounts, replaces their descriptor keepers, and restarts blocked
    /// units.
    restore: AbortHandle,
}

/// Why the daemon stops.
enum Cause {
    /// A signal or a command has asked for it.
    Asked,
    /// The node belongs to its cluster no more.
    Left,
    Failed(Failure),
}

struct Signals {
    terminate: Signal,
    interrupt: Signal,
    /// Closing the terminal must not stop the daemon.
    _hangup: Signal,
}

impl Signals {
    fn catch() -> Outcome<Signals> {
        let catch = |kind| signal(kind).context(|| "cannot set up signal handling".into());
        Ok(Signals {
            terminate: catch(SignalKind::terminate())?,
            interrupt: catch(SignalKind::interrupt())?,
            _hangup: catch(SignalKind::hangup())?,
        })
    }
}

/// Runs the daemon until a signal or a command stops it. `before_threads` can move it into a
/// namespace.
///
/// # Errors
/// If it cannot start, or the cluster's state on this machine can no longer be used.
pub fn run(
    config: &Path,
    detached: bool,
    commit: &'static str,
    before_threads: impl FnOnce() -> Outcome<()>,
) -> Outcome<()> {
    descriptors::close_strays();
    let inherited = restart::inherit();
    prepare_for_pressure();
    refuse_huge_pages();
    if detached {
        // This fails only if the process leads a group already. Then it is detached anyway.
        let _ = nix::unistd::setsid();
    }

    before_threads()?;
    // After a broken invariant, the daemon must not continue with half-changed state. It exits, and
    // the other nodes continue. An abort could hang, because a core dump waits for threads that
    // wait for this process's own mounts.
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if consensus::shell::integrity::is_checking() {
            return;
        }
        report(panic);
        std::process::exit(EXIT_PANIC);
    }));

    let settings = Settings::load(config)?;
    log::start().context(|| "cannot start".into())?;

    // All later calls get the same answer, and cannot fail.
    linux::boot_id().context(|| "cannot read the id of this boot in /proc".into())?;
    let runtime = linux::runtime::multi_threaded("pulsard").context(|| "cannot start".into())?;
    if is_started_by_systemd() {
        watchdog::start(runtime.handle()).context(|| "cannot start".into())?;
    }

    let ended = runtime.block_on(live(config, settings, commit, inherited));
    // Threads that hang in a system call must not keep the process alive.
    runtime.shutdown_timeout(Duration::from_secs(2));
    ended
}

/// Keeps the daemon running when memory is short. The kernel then writes back what programs wrote
/// through the daemon, to free memory. Must be called before any thread starts.
fn prepare_for_pressure() {
    // With this, the daemon's own allocations do not wait for such a write-back (prctl(2),
    // PR_SET_IO_FLUSHER).
    if let Err(e) = rustix::process::configure_io_flusher_behavior(true) {
        // `eprintln!` would panic if the log's file system were full.
        let _ = writeln!(
            std::io::stderr(),
            "pulsard: cannot set PR_SET_IO_FLUSHER ({e}); pulsard may hang when memory is short"
        );
    }

    // If the kernel killed the daemon, all programs would lose their mounts. A score that was set
    // on purpose stays.
    let score = "/proc/self/oom_score_adj";
    if std::fs::read_to_string(score).is_ok_and(|now| now.trim() == "0") {
        let _ = std::fs::write(score, OOM_SCORE);
    }
}

/// The allocator returns small pieces of memory to the kernel. `khugepaged` would fill these holes
/// again, and so add about 200 MiB to a busy daemon within hours.
fn refuse_huge_pages() {
    let _ = nix::sys::prctl::set_thp_disable(true);
}

/// Returns when this node has left its cluster, which then needs neither its disks nor its vote.
async fn has_left(node: &Node, cluster: &ClusterNode) {
    node.members.has_left().await;
    let votes = |quorums: &[Quorum]| {
        quorums.is_empty()
            || quorums
                .iter()
                .any(|quorum| quorum.nodes.contains(&cluster.local()))
    };
    while votes(&cluster.quorums()) {
        tokio::time::sleep(POLL).await;
    }
}

async fn live(
    config: &Path,
    settings: Settings,
    commit: &'static str,
    inherited: std::io::Result<restart::Inherited>,
) -> Outcome<()> {
    clones::check(&settings.state_dir)?;
    let mut signals = Signals::catch()?;
    let Some(daemon) = start::start(config, settings, commit, inherited, &mut signals).await?
    else {
        return Ok(());
    };
    // Commands that have begun continue during the stop.
    let mut serving = std::pin::pin!(daemon.server.run(daemon.commands.clone()));
    let cause = daemon.run(&mut signals, &mut serving).await;
    daemon.stop(cause).await
}

impl Daemon {
    /// Serves the commands until the daemon must stop.
    async fn run(&self, signals: &mut Signals, serving: impl Future<Output = ()>) -> Cause {
        let mut stopped = self.stopped.clone();
        let mut removed = self.running.transport.removed();
        let mut original = self.running.transport.original();
        let mut failure = self.running.cluster.failure();
        tokio::select! {
            biased;
            _ = signals.terminate.recv() => Cause::Asked,
            _ = signals.interrupt.recv() => self.restart_under_systemd().await,
            _ = stopped.wait_for(|s| *s) => Cause::Asked,
            () = has_left(&self.commands.node, &self.running.cluster) => Cause::Left,
            _ = removed.wait_for(|removed| *removed) => {
                tracing::warn!(
                    "this node was removed from its cluster while it was offline \
                     ('pulsar node remove')"
                );
                Cause::Left
            }
            _ = original.wait_for(Option::is_some) => {
                let address = original.borrow().clone().unwrap_or_default();
                let name = &self.running.identity.name;
                Cause::Failed(clones::note(&self.settings.state_dir, name, &address))
            }
            _ = failure.wait_for(Option::is_some) => {
                let why = failure.borrow().clone().unwrap_or_default();
                let text = format!("cannot use the cluster's state on this machine: {why}");
                Cause::Failed(Failure::new(text))
            }
            Err(refusal) = self.commands.node.members.reach_floor() => {
                // The older nodes would wait for this one during its stop, if it led them.
                self.running.cluster.shutdown();
                Cause::Failed(refusal)
            }
            () = serving => Cause::Failed(Failure::new("the control socket failed")),
        }
    }

    /// Handles SIGINT, which the unit uses for restarts only. Returns only if the daemon must stop.
    async fn restart_under_systemd(&self) -> Cause {
        if !is_started_by_systemd() {
            return Cause::Asked;
        }

        self.commands.node.disks.probe_before_stop().await;
        let Err(e) = self.commands.leave_to_systemd(&self.settings).await;
        tracing::warn!("programs lose their open files in this restart: {e}");
        Cause::Asked
    }
}
