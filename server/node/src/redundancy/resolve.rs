//! `fs resolve`: an administrator chooses between copies that have diverged.

use crate::base::{find_fs, find_node};
use crate::redundancy::RedundancyTopic;
use cluster::config::{Applied, Command, Config, PoolCommand, RollbackCommand};
use failure::{Outcome, bail};
use reports::rules::departures::require_one_side;
use reports::status::reverted::Sides;
use std::sync::Arc;

impl RedundancyTopic {
    /// Keeps the copies on one node, and lets resyncs overwrite the other side. A dry run returns
    /// what is lost by that, and the costs for programs and snapshots.
    ///
    /// # Errors
    /// If the node has no diverged copy of the file system, or has both sides.
    pub async fn fs_resolve(
        self: &Arc<Self>,
        name: &str,
        keep: &str,
        dry_run: bool,
    ) -> Outcome<String> {
        if !self.base.cluster.findings().split.is_empty() {
            bail!("the whole cluster has split; 'pulsar status' names the steps that keep a side");
        }

        self.base.until_member().await?;
        let before = self.base.config();
        let fs = find_fs(&before, name)?;
        let (node, info) = find_node(&before, keep)?;
        let Some(sides) = Sides::of(&before, fs) else {
            bail!("the copies of {name} have not diverged, so nothing needs a choice");
        };
        require_one_side(&before, fs, node)?;

        let command = Command::Pool(PoolCommand::Rollbacks(RollbackCommand::Keep(fs, node)));
        let mut after = Config::clone(&before);
        if let Applied::Refused(why) = after.apply(&command) {
            bail!("cannot keep the side of {}: {why}", info.name);
        }

        let still_ahead = after.copies_ahead(fs);
        let undecided = Sides::of(&after, fs).map_or(0, |sides| sides.mirrors);
        let lost = if sides.ahead.contains(&node) {
            "programs have written there since the restored machine started"
        } else {
            "programs wrote there between the machine's backup and its restore"
        };
        let effect = format!(
            "{} mirror(s) of {name} keep their copies on {}, and lose all that {lost}",
            sides.mirrors - undecided,
            info.name,
        );
        if dry_run {
            let mut lines = vec![effect];
            lines.extend(self.revert_costs(&before, &after).await);
            return Ok(lines.join("\n"));
        }

        let is_done = |now: &Config| now.copies_ahead(fs) == still_ahead;
        self.carry_out(|_| Ok(command.clone()), is_done).await?;
        let chosen = format!("{name} keeps the side of {}", info.name);
        if undecided > 0 {
            return Ok(format!(
                "{chosen}; {undecided} mirror(s) need a further choice, which 'pulsar status' names"
            ));
        }
        Ok(format!("{chosen}; the cluster now repairs the file system"))
    }
}
