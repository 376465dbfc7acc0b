//! `pulsar heal`: starts and stops the healing, and sets its wait.

use crate::redundancy::RedundancyTopic;
use cluster::config::{Command, PoolCommand, StandInCommand};
use failure::{Outcome, bail};
use reports::rules::limits::HEALING_WAIT_S_MIN;

impl RedundancyTopic {
    /// Changes the settings of the healing on all nodes.
    ///
    /// # Errors
    /// If the wait is too short, or the cluster has no majority.
    pub async fn set_healing(&self, is_on: Option<bool>, wait_s: Option<u32>) -> Outcome<()> {
        if wait_s.is_some_and(|wait_s| wait_s < HEALING_WAIT_S_MIN) {
            bail!("the wait must be at least {HEALING_WAIT_S_MIN} s");
        }
        self.base.until_member().await?;

        // No stand-in may begin between the two changes that the administrator wants together.
        let mut commands = Vec::from_iter(wait_s.map(StandInCommand::SetWait));
        match is_on {
            Some(true) => commands.push(StandInCommand::Switch(true)),
            Some(false) => commands.insert(0, StandInCommand::Switch(false)),
            None => {}
        }
        for command in commands {
            self.base
                .propose(Command::Pool(PoolCommand::StandIns(command)))
                .await?;
        }
        Ok(())
    }
}
