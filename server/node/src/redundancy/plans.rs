//! Runs the planner on the leader, and proposes its steps.

use crate::redundancy::RedundancyTopic;
use crate::redundancy::cross_checks::CrossChecks;
use cluster::{Command, Config, Layer, planner};
use std::sync::Arc;
use std::time::Duration;

/// How often a node looks whether it has become the leader. The view does not show that.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Remembers the planner's results, so that it runs only once for each configuration.
#[derive(Default)]
struct Plans {
    /// The last plan, with the configuration for which it was made.
    last: Option<(Arc<Config>, Option<Command>)>,
    /// The last configuration in which no repair was possible without the removal of a copy.
    stuck_at: Option<Arc<Config>>,
}

impl Plans {
    /// The planner's next change. `None` if it has nothing to do.
    fn next_change(&mut self, config: &Arc<Config>) -> Option<&Command> {
        self.last.take_if(|(basis, _)| basis != config);
        let (_, plan) = self
            .last
            .get_or_insert_with(|| (config.clone(), planner::next_change(config)));
        plan.as_ref()
    }

    /// A repair that removes no copy, if there is one.
    fn repair_without_drops(&mut self, config: &Arc<Config>) -> Option<Command> {
        if self.stuck_at.as_ref() == Some(config) {
            return None;
        }
        let repair = planner::repair_without_drops(config);
        self.stuck_at = repair.is_none().then(|| config.clone());
        repair
    }
}

impl RedundancyTopic {
    /// Proposes the planner's steps whenever this node is the leader, until the node stops. It
    /// waits for each recovery, because only that reveals a disk that was rolled back.
    pub(crate) async fn follow_plans(self: Arc<Self>) {
        let mut views = self.base.cluster.view();
        let mut checks = CrossChecks::new(self.health.checked_regions());
        let mut plans = Plans::default();
        loop {
            let view = views.borrow_and_update().clone();
            let config = &view.config;
            checks.observe(config);

            let mut command = None;
            if !view.member || self.base.leader() != Some(view.me) {
                checks.cancel();
            } else if view.recovered == Layer::Fs {
                command = self.next_command(config, &mut plans, &mut checks);
            }
            *self.pending_drops.lock() = checks.pending_drops(config);

            if command.as_ref().is_some_and(Command::plans_epoch) {
                self.base.mirror.mirrors().lull(config.revision()).await;
            }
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

    /// Starts the comparisons of copies that the plan needs, and returns the command that the
    /// leader may propose now.
    fn next_command(
        &self,
        config: &Arc<Config>,
        plans: &mut Plans,
        checks: &mut CrossChecks,
    ) -> Option<Command> {
        let plan = plans.next_change(config);
        checks.update(&self.base.mirror, config, plan);
        let steps = plan.and_then(|plan| checks.allowed(config, plan));
        let command = steps.or_else(|| checks.holes_filled(config));

        // The removal of copies can wait for weeks, and other repairs must go on meanwhile.
        if command.is_none() && checks.all_drops_wait(config) {
            return plans.repair_without_drops(config);
        }
        command
    }
}
