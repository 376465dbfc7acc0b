//! `pulsar heal`: starts and stops the healing, and sets its wait.

use crate::redundancy::RedundancyTopic;
use cluster::config::{Command, PoolCommand, StandInCommand};
use failure::{Outcome, bail};
use reports::rules::limits::HEALING_WAIT_S_MIN;

impl RedundancyTopic {
    /// Switches the healing on or off, and sets how long it waits for an absent copy. `None` keeps
    /// a setting as it is.
    ///
    /// # Errors
    /// If the wait is too short, or the cluster has no majority.
    pub async fn set_healing(&self, is_on: Option<bool>, wait_s: Option<u32>) -> Outcome<()> {
        if wait_s.is_some_and(|wait_s| wait_s < HEALING_WAIT_S_MIN) {
            bail!("the wait must be at least {HEALING_WAIT_S_MIN} s");
        }
        self.base.until_member().await?;

        // The healing goes off before the wait changes, and on after that. So it makes no copy
        // between the two changes that the administrator wants together.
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
