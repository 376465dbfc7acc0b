//! Raises the feature level of a running cluster, once all nodes know the next one.
//!
//! Invariant: a node that is down holds the level back. It may return with the last release, and
//! may have the only current copy of some data.
//!
//! Excludes: the rise of an older cluster to [`Level::FLOOR`] (`members::upgrade`).

use crate::base::NodeBase;
use crate::base::questions::ProgramLevel;
use cluster::config::Level;
use failure::{Outcome, bail};
use std::sync::Arc;
use std::time::Duration;

/// The interval between two attempts to raise the level.
const ASK_AGAIN: Duration = Duration::from_secs(10);

impl NodeBase {
    /// Raises the level to this one, unless the cluster has it already.
    ///
    /// # Errors
    /// If a node is down, or runs the last release.
    pub async fn require(&self, level: Level) -> Outcome<()> {
        self.until_member().await?;
        loop {
            let config = self.config();
            if config.level >= level {
                return Ok(());
            }

            let up = Vec::from_iter(config.up());
            let programs = self.ask::<ProgramLevel>(&up, ()).await;
            let is_behind = |node: &&_| programs.get(node).is_none_or(|own| own.level < level);
            let behind = config.node_names(config.nodes.keys().filter(is_behind));
            if !behind.is_empty() {
                bail!(
                    "this needs a version newer than 1.0.0-rc.4 on all nodes; upgrade or start \
                     {behind}"
                );
            }
            self.propose(config.raise()).await?;
        }
    }

    /// Tries to raise the cluster's level to that of this program, until that succeeds or the node
    /// stops.
    pub(super) async fn raise_level_soon(self: Arc<Self>) {
        let mut views = self.cluster().view();
        // A busy node may miss a question, and the configuration may then stay the same for months.
        while self.require(Level::OWN).await.is_err() {
            let changed = tokio::time::timeout(ASK_AGAIN, views.changed()).await;
            let has_stopped = matches!(changed, Ok(Err(_)));
            if has_stopped {
                return;
            }
        }
    }
}
