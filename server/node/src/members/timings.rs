//! `pulsar timings`. The leader ends a change, so the command only begins it and waits.

use crate::base::Answers;
use crate::members::MemberTopic;
use cluster::Timing;
use cluster::config::{Command, PoolCommand, TimingCommand};
use failure::{Outcome, bail};
use reports::answer::Answer;

impl MemberTopic {
    /// Changes the cluster's timing to `to`, and waits until the change has ended. `initial` is the
    /// timing with which the cluster was created.
    ///
    /// # Errors
    /// If a node is down, or the change does not end in time.
    pub async fn set_timing(&self, initial: Timing, to: Timing, answers: &Answers) -> Outcome<()> {
        self.base.until_member().await?;
        let from = self.settled_timing(initial, answers).await?;
        if from == to {
            return Ok(());
        }

        let set = TimingCommand::Set {
            from: Box::new(from),
            to: Box::new(to),
        };
        self.base
            .propose(Command::Pool(PoolCommand::Timings(set)))
            .await?;
        self.settled_timing(initial, answers).await?;
        Ok(())
    }

    /// Waits until no change is in progress, and returns the timing.
    async fn settled_timing(&self, initial: Timing, answers: &Answers) -> Outcome<Timing> {
        let timeouts = self.base.config().timeouts(initial);
        if timeouts.is_settled() {
            return Ok(timeouts.leases);
        }

        let settling_time = timeouts.settling_time();
        let text = format!(
            "waiting {} s until the longer leases have ended",
            settling_time.as_secs()
        );
        let _ = answers.send(Answer::Note { text }).await;

        // A new leader begins the wait again, so allow for two waits and the death of a leader.
        let limit = settling_time * 2 + timeouts.waits.dead;
        let mut views = self.base.cluster.view();
        let settled = views.wait_for(|view| view.config.timeouts(initial).is_settled());
        let has_settled = matches!(tokio::time::timeout(limit, settled).await, Ok(Ok(())));
        if !has_settled {
            bail!(
                "a change of the timings has begun, but not ended; the cluster ends it by itself \
                 once it has a steady leader; see 'pulsar status' and 'pulsar timings'"
            );
        }
        Ok(self.base.config().timeouts(initial).leases)
    }
}
