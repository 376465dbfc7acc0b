//! Returns services to their old node after a move or a standby that has failed.

use super::edit::Change;
use crate::base::Services;
use crate::base::answers::Answers;
use crate::catalog::{Move, Service};
use crate::messages::ServiceState;
use crate::name::Name;
use cluster::NodeId;
use failure::Failure;
use reports::status::node_name;
use std::sync::Arc;

impl Services {
    /// Undoes a move or a standby that has failed: the services that have not arrived return to
    /// their old node.
    pub(crate) async fn take_back(
        self: &Arc<Self>,
        node: NodeId,
        names: &[Name],
        failure: Failure,
        answers: &Answers,
    ) -> Failure {
        let own = names.to_vec();
        let change: Change = Box::new(move |world, catalog| {
            catalog.standby.retain(|other| *other != node);
            let after = world.with(catalog);

            // A start that is still under way may be a long recovery.
            let has_failed = |service: &&Service| {
                !matches!(
                    world.state_of(service).state,
                    ServiceState::Running | ServiceState::Done
                ) && !world.is_starting(service)
            };
            for Service { group, .. } in own
                .iter()
                .filter_map(|name| world.catalog.get(name))
                .filter(has_failed)
            {
                let term = world
                    .records
                    .get(group)
                    .map(|record| record.term)
                    .unwrap_or_default();
                if world.holder(group) != Some(node) && after.fit(node, group) > 0 {
                    catalog.moves.insert(
                        group.clone(),
                        Move {
                            term,
                            to: Some(node),
                            from: None,
                        },
                    );
                }
            }

            Ok(())
        });

        let back = async {
            let was_on_standby = self.look().await?.catalog.standby.contains(&node);
            self.edit(change, answers).await?;
            self.until_ready(names, answers)
                .await
                .map(|ready| (was_on_standby, ready))
        };
        let name = node_name(&self.node.config(), node);
        match back.await {
            Ok((was_on_standby, ready)) => {
                let cause = failure.without_remedy();
                let undone = if was_on_standby {
                    format!("{name} takes services again, and ")
                } else {
                    String::new()
                };
                Failure::new(format!("{cause}\nso {undone}{ready}"))
            }
            Err(second) => Failure::new(format!(
                "{failure}\nthe return to {name} has failed too: {second}"
            )),
        }
    }
}
