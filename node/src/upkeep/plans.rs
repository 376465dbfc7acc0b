//! Runs the planner on the leader, and proposes its steps.

use crate::node::Node;
use cluster::{Config, Layer, planner};
use std::sync::Arc;
use std::time::Duration;

/// How often a node looks whether it has become the leader. The view does not show that.
const LOOK: Duration = Duration::from_millis(500);

impl Node {
    /// Plans until the node stops. It waits for each recovery, because only that reveals a disk
    /// that was rolled back.
    pub(crate) async fn follow_plans(self: Arc<Self>) {
        let mut views = self.cluster.view();
        let mut at_rest = None::<Arc<Config>>;
        loop {
            let view = views.borrow_and_update().clone();
            let is_due =
                view.member && view.recovered == Layer::Fs && (self.deciders)().0 == Some(view.me);
            if is_due && at_rest.as_ref() != Some(&view.config) {
                match planner::next_change(&view.config) {
                    Some(change) => drop(
                        self.cluster
                            .propose(change)
                            .await
                            .inspect_err(|why| tracing::debug!("a plan must wait: {why}")),
                    ),
                    None => at_rest = Some(view.config.clone()),
                }
            }

            if let Ok(Err(_)) = tokio::time::timeout(LOOK, views.changed()).await {
                return;
            }
        }
    }
}
