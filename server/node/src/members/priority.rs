//! `pulsar priority`: the side that busy disks and links favour.

use crate::members::MemberTopic;
use cluster::config::{Command, PoolCommand, Priority};
use failure::Outcome;

fn describe(priority: Priority) -> &'static str {
    match priority {
        Priority::Programs => {
            "programs: a resync keeps 10 % of a busy disk's time, and a scrub 3 %"
        }
        Priority::Balanced => {
            "balanced: a resync keeps 33 % of a busy disk's time, and a scrub 10 %"
        }
        Priority::Background => {
            "background: a resync keeps 75 % of a busy disk's time, and a scrub 45 %"
        }
    }
}

impl MemberTopic {
    /// Sets the priority between programs and background work on all nodes, if `new` has one.
    /// Returns a description of the priority that now applies.
    ///
    /// # Errors
    /// If the cluster has no majority.
    pub async fn priority(&self, new: Option<Priority>) -> Outcome<&'static str> {
        if let Some(new) = new {
            self.base.until_member().await?;
            self.base
                .propose(Command::Pool(PoolCommand::SetPriority(new)))
                .await?;
        }

        let priority = new.unwrap_or(self.base.config().background.priority);
        Ok(describe(priority))
    }
}
