//! Makes sure that the owners in a report are alive.
//!
//! The record of a dead owner says "running" until the cluster declares the death. A silent owner
//! may also be busy or restarting, so the report waits for that verdict, and guesses none.

use crate::base::Services;
use crate::base::questions::Question;
use crate::machine::{Excerpt, Part};
use crate::name::Name;
use crate::world::World;
use cluster::NodeId;
use failure::Outcome;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// The pause between two questions to a silent owner.
const RETRY: Duration = Duration::from_millis(100);

impl Services {
    /// Reads the state after each owner of a running program has answered or died.
    pub(crate) async fn look_with_live_owners(&self) -> Outcome<Arc<World>> {
        let world = self.look().await?;
        let mut owners = BTreeMap::new();
        for service in &world.catalog.services {
            if let Some(node) = world.holder(&service.group)
                && node != self.node.cluster().local()
                && service.spec.kind() == crate::spec::Kind::Service
                && world.is_ready(&service.name)
            {
                owners.insert(node, &service.name);
            }
        }
        if owners.is_empty() {
            return Ok(world);
        }

        // The verdict takes longer if the owner was the leader too.
        let deadline = Instant::now() + self.timeouts().waits.dead * 2;
        let mut views = self.node.cluster().view();
        for (node, name) in owners {
            let life = world.config.life_of(node);
            tokio::select! {
                biased;
                _ = views.wait_for(|view| view.config.has_ended(life)) => {}
                () = self.until_answer(node, name) => {}
                () = sleep_until(deadline) => break,
            }
        }

        let world = self.look().await?;
        Ok(Arc::new(world.without_dead_owners(&self.node.config())))
    }

    async fn until_answer(&self, node: NodeId, name: &Name) {
        // All versions answer this question.
        let question = Question::Log(name.clone(), Part::Last(0));
        while self.ask::<Excerpt>(node, &question).await.is_none() {
            sleep(RETRY).await;
        }
    }
}
