//! Runs the planner on the leader, and proposes its steps.

use crate::redundancy::RedundancyTopic;
use crate::redundancy::cross_checks::CrossChecks;
use cluster::{Command, Config, Layer, planner};
use std::sync::Arc;
use std::time::Duration;

/// How often a node looks whether it has become the leader. The view does not show that.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

impl RedundancyTopic {
    /// Plans until the node stops. It waits for each recovery, because only that reveals a disk
    /// that was rolled back.
    pub(crate) async fn follow_plans(self: Arc<Self>) {
        let mut views = self.base.cluster.view();
        let mut checks = CrossChecks::new(self.health.checked_regions());
        let mut planned = None::<(Arc<Config>, Option<Command>)>;
        let mut stuck_at = None::<Arc<Config>>;
        loop {
            let view = views.borrow_and_update().clone();
            let config = &view.config;
            checks.observe(config);

            let mut command = None;
            if !view.member || self.base.leader() != Some(view.me) {
                checks.cancel();
            } else if view.recovered == Layer::Fs {
                planned.take_if(|(basis, _)| basis != config);
                let (_, plan) =
                    planned.get_or_insert_with(|| (config.clone(), planner::next_change(config)));
                checks.update(&self.base.mirror, config, plan.as_ref());
                let steps = plan.as_ref().and_then(|plan| checks.allowed(config, plan));
                command = steps.or_else(|| checks.holes_filled(config));

                if command.is_none()
                    && checks.all_drops_wait(config)
                    && stuck_at.as_ref() != Some(config)
                {
                    command = planner::repair_without_drops(config);
                    stuck_at = command.is_none().then(|| config.clone());
                }
            }
            *self.pending_drops.lock() = checks.pending_drops(config);

            if let Some(command) = command
                && let Err(why) = self.base.cluster.propose(command).await
            {
                tracing::debug!("a plan must wait: {why}");
            }

            tokio::select! {
                biased;
                () = checks.next_result() => {}
                changed = tokio::time::timeout(POLL_INTERVAL, views.changed()) => {
                    if let Ok(Err(_)) = changed {
                        return;
                    }
                }
            }
        }
    }
}
