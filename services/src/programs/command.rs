//! The commands of `pulsar ha` that stop, start and move a service.

use crate::admin::{Answers, find};
use crate::groups::catalog::Move;
use crate::groups::edit::Change;
use crate::groups::lack::Lack;
use crate::messages::ServiceState;
use crate::{Name, Services};
use node::admin::find_node;
use node::failure::{Failure, Outcome};
use node::report::status::node_name;
use std::sync::Arc;

/// When a command starts a service.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Start {
    IfDown,
    Again,
    /// Again, and without its checkpoint.
    Anew,
}

impl Services {
    pub(crate) async fn stop(self: &Arc<Self>, name: Name, answers: &Answers) -> Outcome<String> {
        let (warnings, own) = (Box::pin(self.save_before_stop(&name, answers)).await?, name.clone());
        let change: Change = Box::new(move |_, catalog| {
            find(catalog, &own)?;
            catalog.get_mut(&own).into_iter().for_each(|service| service.is_stopped = true);
            Ok(())
        });
        let world = self.edit(change, answers).await?;
        self.until_down(&world.catalog, &[name.clone()].into(), answers).await?;
        Ok(format!("service {name} has stopped; 'pulsar ha start {name}' starts it again{warnings}"))
    }

    pub(crate) async fn start(self: &Arc<Self>, name: Name, how: Start, answers: &Answers) -> Outcome<String> {
        let (own, anew) = (name.clone(), how != Start::IfDown);
        if anew {
            self.rehearse_group(&name).await?;
        }
        let change: Change = Box::new(move |world, catalog| {
            let service = find(&world.catalog, &own)?;
            let restarted = world.catalog.active(&service.seat).skip_while(|other| other.name != own);
            for other in restarted.filter(|other| anew && world.is_ready(&other.name)) {
                // The checkpoint may be the cause, and the restart then gives it up.
                world.require_start(other, |lack| how == Start::Anew && matches!(lack, Lack::Library(_)))?;
            }
            let edition = catalog.edition;
            // A slow start must continue.
            let is_down =
                !world.is_starting(service) && matches!(world.state_of(service).0, ServiceState::Failing | ServiceState::Stuck);
            if let Some(service) = catalog.get_mut(&own).filter(|service| anew || is_down || service.is_stopped) {
                (service.is_stopped, service.edition) = (false, edition);
                service.born = if how == Start::Anew { edition } else { service.born };
            }
            Ok(())
        });
        let world = self.edit(change, answers).await?;
        let followers = world.catalog.active(&find(&world.catalog, &name)?.seat).map(|service| service.name.clone());
        let mut names = vec![name.clone()];
        names.extend(followers.skip_while(|other| *other != name).skip(1));
        self.until_ready(&names, answers).await
    }

    pub(crate) async fn move_to(self: &Arc<Self>, name: Name, to: Option<String>, answers: &Answers) -> Outcome<String> {
        let to = to.map(|to| find_node(&self.node.config(), &to).map(|(id, _)| id)).transpose()?;
        self.until_tried(answers).await?;
        self.rehearse_group(&name).await?;
        let own = name.clone();
        let change: Change = Box::new(move |world, catalog| {
            let service = find(&world.catalog, &own)?;
            let Some(&(owner, term)) = world.holders.get(&service.seat) else {
                return Err(Failure::new(format!("service {own} runs nowhere; 'pulsar ha status {own}' says why")));
            };
            if to == Some(owner) {
                return Ok(());
            }
            if !world.others_for(&service.seat, owner).any(|other| to.is_none_or(|to| to == other)) {
                let reasons = world.refusals_of(&service.seat, |node| node != owner && to.is_none_or(|to| to == node));
                return Err(Failure::new(format!("service {own} cannot move: {reasons}")));
            }
            catalog.moves.insert(service.seat.clone(), Move { term, to, from: Some(owner) });
            Ok(())
        });
        let world = self.edit(change, answers).await?;
        let seat = &find(&world.catalog, &name)?.seat;
        let Some(owner) = world.holder(seat) else { return self.until_ready(&[name], answers).await };
        // The move may serve to bring up a follower that the owner cannot run.
        let gained = to.map(|to| world.fit(to, seat)).filter(|fit| *fit > world.fit(owner, seat)).unwrap_or(0);
        let needed = Vec::from_iter(world.needed(seat).map(|service| service.name.clone()));
        let names = Vec::from_iter(world.catalog.active(seat).take(gained.max(needed.len())).map(|service| service.name.clone()));
        let ready = match self.until_ready(&names, answers).await {
            Err(failure) if to != Some(owner) && !world.catalog.standby.contains(&owner) => {
                return Err(Box::pin(self.take_back(owner, &needed, failure, answers)).await);
            }
            ready => ready?,
        };
        let now = self.look().await?;
        let holder = now.holder(seat);
        match to.or_else(|| now.history(seat).nodes.last().copied().filter(|_| holder == Some(owner))) {
            Some(to) if holder != Some(to) => {
                let to = node_name(&world.config, to);
                Err(Failure::new(format!("{to} has not taken it, so {ready}; 'pulsar ha logs {name} --node {to}' shows why")))
            }
            _ => Ok(ready),
        }
    }

    async fn rehearse_group(&self, name: &Name) -> Outcome<()> {
        let world = self.look().await?;
        let own = &find(&world.catalog, name)?.seat;
        self.rehearse_everywhere(&world, |seat| seat == own).await;
        Ok(())
    }
}
