//! Lets a command wait for other nodes, and tells its administrator why.

use crate::base::{Answers, NodeBase};
use cluster::NodeId;
use reports::answer::Answer;
use reports::rules::limits::ABSENCE_TIME_MAX;
use reports::status::node_name;
use std::fmt;
use std::time::Duration;
use tokio::time::sleep;

/// How often a waiting command checks why it waits. One that ends sooner needs no explanation.
const EXPLANATION_INTERVAL: Duration = Duration::from_secs(2);

/// The interval between two looks at the condition for which a command waits.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns once a condition holds.
pub(crate) async fn until(holds: impl Fn() -> bool) {
    while !holds() {
        sleep(POLL_INTERVAL).await;
    }
}

/// A cause that holds commands up.
#[derive(Debug)]
pub(crate) enum Wait {
    /// It holds up all that needs the cluster.
    Majority,
    /// It holds up only snapshot points, restarts and upkeep.
    Absent { node: String, left: Duration },
}

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Wait::Majority => {
                f.write_str("waiting until this node reaches the majority; see 'pulsar status'")
            }
            Wait::Absent { node, left } => {
                write!(
                    f,
                    "waiting up to {} s for node {node}, which may return with unwritten changes",
                    left.as_secs() + 1
                )
            }
        }
    }
}

impl NodeBase {
    /// Whether this node is a member and reaches the majority. A node that is cut off is still a
    /// member in its own view, so this also checks its lease.
    pub fn is_in_majority(&self) -> bool {
        self.cluster.view().borrow().member && self.cluster.lease_valid()
    }

    /// The cause that holds commands up at this moment, if there is one.
    pub(crate) fn wait(&self) -> Option<Wait> {
        if !self.is_in_majority() {
            return Some(Wait::Majority);
        }
        self.sld.awaited().map(|(node, left)| Wait::Absent {
            node: node_name(&self.config(), node),
            left,
        })
    }

    /// Waits, for a limited time, for the nodes that may return with unwritten changes. Such a node
    /// keeps its changes only if all others remember what they have used meanwhile, and a restart
    /// of this daemon would forget that.
    pub async fn wait_for_absent(&self, answers: &Answers) {
        let returned = until(|| !self.sld.expects_return() || answers.is_closed());
        let is_absence = |wait: &Wait| matches!(wait, Wait::Absent { .. });
        let waiting = self.explaining(answers, is_absence, returned);
        let _ = tokio::time::timeout(ABSENCE_TIME_MAX, waiting).await;
    }

    /// Returns once some mirror has no current copy in service. The first look comes after
    /// `EXPLANATION_INTERVAL`, so a quick command ends before it.
    pub async fn until_data_is_away(&self) {
        loop {
            tokio::time::sleep(EXPLANATION_INTERVAL).await;
            let config = self.config();
            for mirror in config.mirrors.keys() {
                let disks = config.in_sync_disks(*mirror);
                if !disks.iter().any(|disk| config.serves(*disk)) {
                    return;
                }
            }
        }
    }

    /// Runs a command. If it takes long while the node has a cause to wait that `concerns` accepts,
    /// the client gets one note about that cause.
    pub(crate) async fn explaining<T>(
        &self,
        answers: &Answers,
        concerns: fn(&Wait) -> bool,
        command: impl Future<Output = T>,
    ) -> T {
        let explain = async {
            loop {
                tokio::time::sleep(EXPLANATION_INTERVAL).await;
                if let Some(wait) = self.wait().filter(concerns) {
                    let text = wait.to_string();
                    let _ = answers.send(Answer::Note { text }).await;
                    return std::future::pending().await;
                }
            }
        };
        tokio::select! {
            biased;
            done = command => done,
            never = explain => never,
        }
    }

    /// Whether this node and the other one are both in the majority, as far as this one knows.
    pub(crate) fn reaches(&self, node: NodeId) -> bool {
        self.is_in_majority() && self.config().up().contains(&node)
    }
}
