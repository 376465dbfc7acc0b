//! Reads this node's status regularly, and adds an event for each problem that begins or ends.
//!
//! The list of the lasting problems outlives the daemon. So a restart announces none of them again,
//! and those that have ended meanwhile still get their end.
//!
//! Excludes: when a problem counts as begun or ended ([`ProblemWatch`]).

mod replay;

use crate::settings::Settings;
use crate::small_files::{Lazy, SmallFile};
use node::Node;
use replay::Replays;
use reports::problem::{LastingProblem, ProblemWatch};
use reports::status::Status;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// The file in the state directory.
const FILE: &str = "problems.json";
/// The shortest interval between two writes to the state directory.
const SAVE_EVERY: Duration = Duration::from_secs(1);
/// The shortest pause between two reports.
const PAUSE_MIN: Duration = Duration::from_secs(5);
/// Each report asks all nodes, so the pause of a large cluster grows with their number.
const PAUSE_FOR_EACH_NODE: Duration = Duration::from_millis(250);

/// The daemon's watch over the problems.
pub(crate) struct ProblemEvents {
    node: Arc<Node>,
    file: SmallFile<Lazy>,
    watch: watch::Sender<ProblemWatch>,
    pub replays: Replays,
}

impl ProblemEvents {
    /// Continues the watch of the previous daemon. This blocks.
    pub(crate) fn load(node: &Arc<Node>, settings: &Settings, cluster: [u8; 16]) -> ProblemEvents {
        let file = SmallFile::lazy(settings, cluster, FILE);
        let newest = file.load::<Vec<LastingProblem>>().pop();
        ProblemEvents {
            node: node.clone(),
            file,
            watch: watch::Sender::new(ProblemWatch::resume(newest.unwrap_or_default())),
            replays: Replays::default(),
        }
    }

    /// The receiver is notified after each report.
    pub(crate) fn subscribe(&self) -> watch::Receiver<ProblemWatch> {
        self.watch.subscribe()
    }

    /// Runs until the node stops. `report` makes a status.
    pub(crate) async fn follow<F: Future<Output = Status>>(&self, report: impl Fn() -> F) {
        let contents = || self.watch.borrow().to_save();
        let watching = async {
            let started = Instant::now();
            loop {
                sleep(self.pause()).await;
                self.observe(&report().await, started.elapsed());
            }
        };
        tokio::join!(self.file.keep(&self.node, SAVE_EVERY, contents), watching);
    }

    /// Saves the list, because the machine may be shutting down.
    pub(crate) async fn close(&self) {
        let lasting = self.watch.borrow().to_save();
        self.file.close(lasting).await;
    }

    fn pause(&self) -> Duration {
        let nodes = self.node.config().nodes.len() as u32;
        PAUSE_MIN.max(PAUSE_FOR_EACH_NODE * nodes)
    }

    fn observe(&self, status: &Status, uptime: Duration) {
        let now_s = self.node.base.record_date_s();
        let mut changes = Vec::new();
        self.watch
            .send_modify(|watch| changes = watch.observe(status, uptime, now_s));
        for change in &changes {
            self.node.events().add_of_problem(change);
            self.file.mark_changed();
        }
    }
}
