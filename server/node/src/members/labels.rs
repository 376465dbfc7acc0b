//! `node label`.

use crate::base::{Answers, find_node};
use crate::members::MemberTopic;
use crate::redundancy::How;
use cluster::config::{Applied, Command, PoolCommand};
use failure::{Failure, Outcome};
use std::sync::Arc;

impl MemberTopic {
    /// Sets some labels of a node, and removes those that come without a value. Copies then move by
    /// themselves to suit the labels. Returns a sentence with all the node's labels.
    ///
    /// # Errors
    /// If there is no such node, or a label is no valid name. Nothing has changed then.
    pub async fn label(
        self: &Arc<Self>,
        name: &str,
        labels: &[(String, Option<String>)],
        answers: &Answers,
    ) -> Outcome<String> {
        self.base.until_member().await?;
        let before = self.base.config();
        let (node, info) = find_node(&before, name)?;

        // Try all commands on a copy first, so that a bad label changes nothing.
        let mut after = (*before).clone();
        let commands = labels.iter().map(|(key, value)| {
            Command::Pool(PoolCommand::Label(node, key.clone(), value.clone()))
        });
        for command in commands.clone() {
            if let Applied::Refused(why) = after.apply(&command) {
                return Err(Failure::new(why));
            }
        }

        for command in commands {
            self.redundancy
                .change(command, How::default(), answers)
                .await?;
        }

        let new_labels = after.placement.labels.get(&node).into_iter().flatten();
        let all = Vec::from_iter(new_labels.map(|(key, value)| format!("{key}={value}")));
        if all.is_empty() {
            return Ok(format!("{} has no labels", info.name));
        }
        Ok(format!("{} has {}", info.name, all.join(" ")))
    }
}
