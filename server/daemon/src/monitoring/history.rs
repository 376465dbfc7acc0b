//! Feeds the history with this machine's commands and this node's problems, and saves it.
//!
//! Excludes: the log itself and its exchange between the nodes (`node`), and the choice of what a
//! command tells about itself (`tools`).

mod problems;
pub mod spool;

use crate::settings::Settings;
use crate::small_files::{Lazy, SmallFile};
use node::{LoggedEntry, Node};
use problems::ProblemChanges;
use reports::history::{CommandOutcome, Happening, HistoryEntry, HistoryReport};
use reports::status::{SCHEMA_VERSION, Status};
use spool::Spool;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

/// The file in the state directory.
const FILE: &str = "history.json";
/// The interval at which the daemon checks for new entries.
const POLL: Duration = Duration::from_secs(1);
/// The interval of the exchanges while this node has no news.
const EXCHANGE_EVERY: Duration = Duration::from_secs(60);
/// The shortest interval between two writes to the state directory.
const SAVE_EVERY: Duration = Duration::from_secs(5);
/// How long the daemon waits for the spool.
const SPOOL_TIME_MAX: Duration = Duration::from_secs(1);
/// The most exchanges for one report. That is enough to fetch a full log.
const REPORT_EXCHANGES_MAX: usize = 12;

/// The daemon's part in the history.
pub(crate) struct History {
    node: Arc<Node>,
    node_name: String,
    file: SmallFile<Lazy>,
    /// A history that a daemon could not read, and has set aside.
    damaged_file: Option<PathBuf>,
    problem_changes: parking_lot::Mutex<ProblemChanges>,
    /// The lock lets a spool that hangs take only one thread.
    spool: Arc<Mutex<Spool>>,
}

impl History {
    /// Continues the history of the previous daemon. This blocks.
    pub(crate) fn load(node: &Arc<Node>, settings: &Settings, cluster: [u8; 16]) -> Arc<History> {
        let file = SmallFile::lazy(settings, cluster, FILE);
        for entries in file.load::<Vec<LoggedEntry>>() {
            node.base.history().merge(entries);
        }
        Arc::new(History {
            node: node.clone(),
            node_name: node.base.name.get().cloned().unwrap_or_default(),
            damaged_file: file.damaged_file(),
            file,
            problem_changes: parking_lot::Mutex::default(),
            spool: Arc::new(Mutex::new(Spool::of(settings))),
        })
    }

    /// Runs until the node stops.
    pub(crate) async fn keep(self: Arc<Self>) {
        let contents = || self.node.base.history().to_vec();
        tokio::join!(
            self.file.keep(&self.node, SAVE_EVERY, contents),
            self.follow()
        );
    }

    async fn follow(&self) {
        // A new node first fetches the log, or its own entries would count as the oldest ones. If
        // it finds no majority, it records them all the same.
        if let Err(failure) = self.node.base.until_member().await {
            tracing::debug!("the history begins without the other nodes: {failure}");
        }
        self.node.base.exchange_history().await;

        let mut shared_changes = 0;
        let mut exchanged = Instant::now();
        loop {
            self.take_commands().await;
            let changes = self.node.base.history().changes();
            if changes != shared_changes {
                self.file.mark_changed();
            }

            // An exchange that brings entries is a change too, so the next one follows soon.
            if changes != shared_changes || exchanged.elapsed() >= EXCHANGE_EVERY {
                shared_changes = changes;
                exchanged = Instant::now();
                self.node.base.exchange_history().await;
            }
            sleep(POLL).await;
        }
    }

    /// Moves the commands from the spool into the log, and keeps a failure for the reports. The
    /// files stay then, and the next round finds them again.
    async fn take_commands(&self) {
        let failure = match timeout(SPOOL_TIME_MAX, self.read_spool()).await {
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(error.to_string()),
            Err(_) => Some("the directory with their records does not answer".into()),
        };

        let earlier =
            std::mem::replace(&mut self.node.base.history().spool_failure, failure.clone());
        if let (None, Some(why)) = (earlier, failure) {
            tracing::warn!("the history may lack the newest commands: {why}; pulsard keeps trying");
        }
    }

    async fn read_spool(&self) -> io::Result<()> {
        let spool = self.spool.clone().lock_owned().await;
        let node = self.node.clone();
        let name = self.node_name.clone();
        let take = move || {
            let mut running = Vec::new();
            spool.take(|id, command, outcome| {
                if outcome == CommandOutcome::Running {
                    running.push(id);
                }
                let user = command.user;
                let entry = HistoryEntry {
                    time_ms: by_cluster_date(&node, command.time_ms),
                    node: name.clone(),
                    text: command.line,
                    what: Happening::Command { user, outcome },
                };
                node.base.history().record(id, entry);
            })?;
            node.base.history().give_up_on_commands(&name, &running);
            Ok(())
        };
        tokio::task::spawn_blocking(take).await?
    }

    /// Records the problems that have begun or ended. The caller passes a status every few seconds.
    pub(crate) fn note_problems(&self, status: &Status) {
        let mut time_ms = by_cluster_date(&self.node, self.node.base.wall_clock() / 1_000_000);
        let mut log = self.node.base.history();
        // After a power failure, a node may be alone with a dead battery.
        if !status.current {
            time_ms = time_ms.max(log.newest_time_ms());
        }

        let lasting = log.lasting_problems(time_ms / 1000);
        for entry in self.problem_changes.lock().find(status, lasting, time_ms) {
            log.record(spool::random_id(), entry);
        }
    }

    /// The history, with the newest entries of all nodes that answer.
    pub(crate) async fn report(&self, since_s: Option<u64>) -> HistoryReport {
        self.take_commands().await;
        let mut unheard = Vec::new();
        for _ in 0..REPORT_EXCHANGES_MAX {
            let changes = self.node.base.history().changes();
            unheard = self.node.base.exchange_history().await;
            if self.node.base.history().changes() == changes {
                break;
            }
        }

        let warnings = self.warnings();
        let now_s = self.node.base.record_date_s();
        let log = self.node.base.history();
        let mut items = log.timeline(now_s);
        if let Some(since_s) = since_s {
            let oldest_s = now_s.saturating_sub(since_s);
            items.retain(|entry| entry.time_ms / 1000 >= oldest_s);
        }
        HistoryReport {
            schema_version: SCHEMA_VERSION,
            items: items.into_iter().cloned().collect(),
            unheard,
            warnings,
        }
    }

    fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if let Some(why) = &self.node.base.history().spool_failure {
            warnings.push(format!(
                "the newest commands of this node may be missing: {why}"
            ));
        }
        if let Some(why) = self.file.failure() {
            warnings.push(format!(
                "this node's copy of the history is only in memory: {why}"
            ));
        }
        // Any other node would have brought the entries back.
        if let Some(path) = &self.damaged_file
            && self.node.config().nodes.len() == 1
        {
            warnings.push(format!(
                "older entries may be missing, because their file was damaged; to end this \
                 warning, remove {}, and run 'pulsar restart'",
                path.display()
            ));
        }
        warnings
    }

    /// Passes the last entries on, because the machine may be shutting down, or leaving for good.
    pub(crate) async fn close(&self) {
        self.take_commands().await;
        let entries = self.node.base.history().to_vec();
        tokio::join!(self.file.close(entries), self.node.base.exchange_history());
    }
}

/// Corrects a recent time of this machine's clock, if most nodes disagree with that.
fn by_cluster_date(node: &Node, own_ms: u64) -> u64 {
    let date_s = node.base.record_date_s();
    let own_s = Duration::from_nanos(node.base.wall_clock()).as_secs();
    // A new second can begin between the two readings.
    if own_s.abs_diff(date_s) <= 1 {
        return own_ms;
    }
    let shifted_ms = own_ms.saturating_add(date_s.saturating_mul(1000));
    shifted_ms.saturating_sub(own_s * 1000)
}
