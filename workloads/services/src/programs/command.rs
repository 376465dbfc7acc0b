//! The commands of `pulsar ha` that stop, start, reload and move a service, or hand it to the
//! administrator.

use crate::base::Services;
use crate::base::answers::{Answers, Pace};
use crate::base::questions::Question;
use crate::catalog::find::find;
use crate::catalog::{Move, Service};
use crate::changes::edit::Change;
use crate::changes::wait::SLACK;
use crate::messages::ServiceState;
use crate::name::Name;
use crate::reason::{ExplainedState, Reason};
use crate::world::World;
use crate::world::lack::Lack;
use cluster::NodeId;
use failure::{Failure, Outcome};
use node::find_node;
use reports::status::node_name;
use std::sync::Arc;
use tokio::time::Instant;

/// When a command starts a service.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Start {
    IfDown,
    Again,
    /// Again, and without its checkpoint.
    Anew,
}

/// The change that moves a service's resource group. It fails if no node could take the group.
fn order_move(name: Name, to: Option<NodeId>) -> Change {
    Box::new(move |world, catalog| {
        let service = find(&world.catalog, &name)?;
        let Some(&(owner, term)) = world.holders.get(&service.group) else {
            return Err(Failure::new(format!(
                "service {name} runs nowhere; 'pulsar ha status {name}' says why"
            )));
        };
        if to == Some(owner) {
            return Ok(());
        }

        world.require_no_maintenance(service)?;
        // The administrator may have mended a node, and then names it.
        let mut world = world.clone();
        if let Some(to) = to
            && let Some(record) = world.records.get_mut(&service.group)
        {
            record.forgive(to);
        }

        if !world
            .others_for(&service.group, owner)
            .any(|other| to.is_none_or(|to| to == other))
        {
            let reasons = world.refusals_of(&service.group, |node| {
                node != owner && to.is_none_or(|to| to == node)
            });
            return Err(Failure::new(format!(
                "service {name} cannot move: {reasons}"
            )));
        }

        catalog.moves.insert(
            service.group.clone(),
            Move {
                term,
                to,
                from: Some(owner),
            },
        );
        Ok(())
    })
}

impl Services {
    pub(crate) async fn stop(self: &Arc<Self>, name: Name, answers: &Answers) -> Outcome<String> {
        let warnings = Box::pin(self.save_before_stop(&name, answers)).await?;
        let own = name.clone();
        let change: Change = Box::new(move |_, catalog| {
            find(catalog, &own)?;
            if let Some(service) = catalog.get_mut(&own) {
                service.is_stopped = true;
            }
            Ok(())
        });
        let world = self.edit(change, answers).await?;

        self.until_down(&world.catalog, &[name.clone()].into(), answers)
            .await?;
        Ok(format!(
            "service {name} has stopped; 'pulsar ha start {name}' starts it again{warnings}"
        ))
    }

    pub(crate) async fn start(
        self: &Arc<Self>,
        name: Name,
        how: Start,
        answers: &Answers,
    ) -> Outcome<String> {
        let own = name.clone();
        let anew = how != Start::IfDown;
        if anew {
            self.rehearse_group(&name).await?;
        }

        let change: Change = Box::new(move |world, catalog| {
            let service = find(&world.catalog, &own)?;
            if anew {
                // The checkpoint may be the cause, and the restart then gives it up.
                world.require_restart(service, |lack| {
                    how == Start::Anew && matches!(lack, Lack::Library(_))
                })?;
            }

            let edition = catalog.edition;
            // A slow start must continue.
            let is_down = !world.is_starting(service)
                && matches!(
                    world.state_of(service).state,
                    ServiceState::Failing | ServiceState::Stuck
                );
            if let Some(service) = catalog
                .get_mut(&own)
                .filter(|service| anew || is_down || service.is_stopped)
            {
                service.is_stopped = false;
                service.edition = edition;
                service.born = if how == Start::Anew {
                    edition
                } else {
                    service.born
                };
            }

            Ok(())
        });

        let world = self.edit(change, answers).await?;
        let followers = world
            .catalog
            .active(&find(&world.catalog, &name)?.group)
            .map(|service| service.name.clone());
        let mut names = vec![name.clone()];
        names.extend(followers.skip_while(|other| *other != name).skip(1));
        self.until_ready(&names, answers).await
    }

    pub(crate) async fn move_to(
        self: &Arc<Self>,
        name: Name,
        to: Option<String>,
        answers: &Answers,
    ) -> Outcome<String> {
        let to = to
            .map(|to| find_node(&self.node.config(), &to).map(|(id, _)| id))
            .transpose()?;
        self.until_tried(answers).await?;
        self.rehearse_group(&name).await?;

        let change = order_move(name.clone(), to);
        let world = self.edit(change, answers).await?;
        let group = &find(&world.catalog, &name)?.group;
        let Some(owner) = world.holder(group) else {
            return self.until_ready(&[name], answers).await;
        };

        // The move may serve to bring up a follower that the owner cannot run.
        let gained = to
            .map(|to| world.fit(to, group))
            .filter(|fit| *fit > world.fit(owner, group))
            .unwrap_or(0);
        let needed = Vec::from_iter(world.needed(group).map(|service| service.name.clone()));
        let names = Vec::from_iter(
            world
                .catalog
                .active(group)
                .take(gained.max(needed.len()))
                .map(|service| service.name.clone()),
        );
        let ready = match self.until_ready(&names, answers).await {
            Err(failure) if to != Some(owner) && !world.catalog.standby.contains(&owner) => {
                return Err(Box::pin(self.take_back(owner, &needed, failure, answers)).await);
            }
            ready => ready?,
        };
        let now = self.look().await?;
        let holder = now.holder(group);

        let last_owner = || {
            now.past_failures(group)
                .nodes
                .last()
                .copied()
                .filter(|_| holder == Some(owner))
        };
        match to.or_else(last_owner) {
            Some(to) if holder != Some(to) => {
                let is_up = now.offers.contains_key(&to);
                let to = node_name(&world.config, to);
                let why = if is_up {
                    format!("'pulsar ha logs {name} --node {to}' shows why")
                } else {
                    format!("{to} is down")
                };
                Err(Failure::new(format!(
                    "{to} has not taken it, so {ready}; {why}"
                )))
            }
            _ => Ok(ready),
        }
    }

    /// Begins or ends the maintenance of a service's group.
    pub(crate) async fn maintain(
        self: &Arc<Self>,
        name: Name,
        cancel: bool,
        answers: &Answers,
    ) -> Outcome<String> {
        if cancel {
            self.require_no_outsider(&name).await?;
        }

        let own = name.clone();
        let change: Change = Box::new(move |world, catalog| {
            let group = &find(&world.catalog, &own)?.group;
            let edition = catalog.edition;
            if cancel {
                catalog.maintained.remove(group);
                return Ok(());
            }

            if let Some(kept) = world
                .catalog
                .services_in(group)
                .find(|service| service.has_shim())
            {
                return Err(Failure::new(format!(
                    "{} returns to its checkpoints, which would undo a repair; stop it instead",
                    kept.title()
                )));
            }

            catalog.maintained.insert(group.clone());
            // A service that fails everywhere would otherwise wait for its next attempt.
            let is_failing = |own: &&Service| {
                world.state_of(own).state == ServiceState::Failing && !world.is_starting(own)
            };
            for failing in world.catalog.active(group).filter(is_failing) {
                if let Some(service) = catalog.get_mut(&failing.name) {
                    service.edition = edition;
                }
            }
            Ok(())
        });

        let world = self.edit(change, answers).await?;
        let names = world
            .catalog
            .active(&find(&world.catalog, &name)?.group)
            .map(|service| service.name.clone());
        let ready = self.until_ready(&Vec::from_iter(names), answers).await?;
        let last = if cancel {
            format!("the maintenance of {name} has ended")
        } else {
            format!(
                "Pulsar neither checks nor starts its programs until 'pulsar ha maintenance \
                 {name} --cancel'"
            )
        };
        Ok(format!("{ready}\n{last}").trim_start().into())
    }

    /// Refuses to start a program beside one that the administrator has left running. The start
    /// would fail, the service would move, and no lock file stops a server on another node.
    async fn require_no_outsider(&self, name: &Name) -> Outcome<()> {
        let world = self.look().await?;
        let group = &find(&world.catalog, name)?.group;
        let Some(owner) = world
            .holder(group)
            .filter(|_| world.catalog.maintained.contains(group))
        else {
            return Ok(());
        };

        for Service { name: own, .. } in world
            .catalog
            .active(group)
            .filter(|own| own.home.is_some() && !world.is_ready(&own.name))
        {
            if let Some(process) = self
                .ask::<String>(owner, &Question::Outsider(own.clone()))
                .await
            {
                let owner = node_name(&world.config, owner);
                return Err(Failure::new(format!(
                    "service {own} stays in maintenance, because {process} on {owner} works in \
                     its directory; end that process. If it is no server, run 'pulsar ha stop \
                     {own}', this command, and 'pulsar ha start {own}'"
                )));
            }
        }

        Ok(())
    }

    pub(crate) async fn reload(self: &Arc<Self>, name: Name, answers: &Answers) -> Outcome<String> {
        let own = name.clone();
        let change: Change = Box::new(move |world, catalog| {
            let spec = &find(&world.catalog, &own)?.spec;
            let edition = catalog.edition;
            if spec.care.reload.is_none() && spec.unit.is_none() && spec.shares.is_empty() {
                let line = if spec.has_program() {
                    "kill -HUP $MAINPID"
                } else {
                    "nginx -s reload"
                };
                return Err(Failure::new(format!(
                    "service {own} has no command for a reload; give it one, as with: pulsar ha \
                     set {own} 'reload={line}'"
                )));
            }

            if world.state_of(find(&world.catalog, &own)?)
                == ExplainedState::new(ServiceState::Waiting, Reason::Maintained)
            {
                return Err(Failure::new(format!(
                    "service {own} is in maintenance, and its program is yours; reload it by hand"
                )));
            }

            if !world.is_ready(&own) {
                return Err(Failure::new(format!(
                    "service {own} does not run; 'pulsar ha status {own}' says why"
                )));
            }

            if let Some(service) = catalog.get_mut(&own) {
                service.reload = edition;
            }
            Ok(())
        });

        let before = self.edit(change, answers).await?;
        let service = find(&before.catalog, &name)?;
        let why = match self.await_reload(&before, service, answers).await? {
            Some(Ok(())) => return Ok(format!("service {name} has reloaded")),
            Some(Err(why)) => why,
            None => "has not ended before the service".into(),
        };
        Err(Failure::new(format!(
            "the reload of service {name} {why}; 'pulsar ha logs {name}' shows its output"
        )))
    }

    /// Waits for the result of the reload that the catalog of `before` asks for. `None` if the
    /// service has ended first.
    pub(crate) async fn await_reload(
        &self,
        before: &World,
        service: &Service,
        answers: &Answers,
    ) -> Outcome<Option<Result<(), String>>> {
        let name = &service.name;
        let mut pace = Pace::new(answers);
        let began = Instant::now();
        loop {
            let world = self.look().await?;
            let result = world
                .live(&service.group)
                .and_then(|record| record.progress.reloads.get(name));
            let runs = world.is_ready(name) || world.is_starting(service);
            match result.filter(|(edition, _)| *edition >= service.reload) {
                Some((_, result)) => return Ok(Some(result.clone())),
                None if !runs || world.starts(service) != before.starts(service) => {
                    return Ok(None);
                }
                None if began.elapsed() >= service.spec.start_time() + SLACK => {
                    return Ok(Some(Err("has no result yet".into())));
                }
                None => pace.wait(|| format!("{name} reloads"), 0, 0).await,
            }
        }
    }

    async fn rehearse_group(&self, name: &Name) -> Outcome<()> {
        let world = self.look().await?;
        let own = &find(&world.catalog, name)?.group;
        self.rehearse_everywhere(&world, |group| group == own).await;
        Ok(())
    }
}
