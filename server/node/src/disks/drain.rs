//! `node drain` and `disk drain`.

use crate::base::{Answers, find_node};
use crate::disks::DiskTopic;
use crate::redundancy::How;
use cluster::config::{Command, Drainee, PoolCommand};
use cluster::{Config, DiskId};
use failure::Outcome;
use reports::answer::DrainTarget;
use reports::events::Kind;
use reports::status::node_name;
use std::sync::Arc;

impl DiskTopic {
    /// Moves all copies off a node or a disk that stays in the cluster, and waits until it is
    /// empty. With `how.cancel`, it ends the drain instead.
    pub async fn drain(
        self: &Arc<Self>,
        target: &DrainTarget,
        how: How,
        answers: &Answers,
    ) -> Outcome<String> {
        self.base.until_member().await?;
        let config = self.base.config();
        let (drainee, kind, name) = match target {
            DrainTarget::Node(name) => find_node(&config, name)
                .map(|(id, node)| (Drainee::Node(id), "node", node.name.clone()))?,
            DrainTarget::Disk(disk) => (
                Drainee::Disk(DiskId(*disk)),
                "disk",
                DiskId(*disk).to_string(),
            ),
        };

        let drains = !how.cancel;
        let command = Command::Pool(PoolCommand::Drain(drainee, drains));
        let changed = self.redundancy.change(command, how, answers).await?;
        if changed.is_none() {
            return Ok("nothing was changed".into());
        }

        let event = if how.cancel {
            "no longer drains"
        } else {
            "drains"
        };
        self.base
            .events
            .inform(Kind::Task, format!("the cluster {event} {kind} {name}"));

        if how.cancel {
            return Ok(describe_cancelled(&config, drainee, &name));
        }

        let what = format!("the drain of {name}");
        let is_wanted = |config: &Config| config.has_drain(drainee);
        let is_empty = |config: &Config| config.is_vacant(drainee);
        self.redundancy
            .follow_exit(drainee, &what, answers, is_wanted, is_empty)
            .await?;
        Ok(format!(
            "{name} is empty, and stays in the cluster; 'pulsar {kind} drain {name} --cancel' uses \
             it again"
        ))
    }
}

/// Says what becomes of a node or a disk whose drain has ended.
fn describe_cancelled(config: &Config, drainee: Drainee, name: &str) -> String {
    if let Drainee::Disk(disk) = drainee
        && let Some(node) = config.node_of(disk)
        && config.has_drain(Drainee::Node(node))
    {
        let node = node_name(config, node);
        return format!(
            "{name} stays drained with its node; 'pulsar node drain {node} --cancel' ends that"
        );
    }

    format!(
        "{name} takes copies again; copies move there if other disks are much fuller ('pulsar \
         balance')"
    )
}
