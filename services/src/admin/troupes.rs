//! The commands of `pulsar troupe` that services do not have.

use super::edit::Change;
use super::{Answers, find_as};
use crate::catalog::{Catalog, Service};
use crate::messages::{Roster, ServiceState, Standing};
use crate::spec::{Kind, Spec};
use crate::troupe::{Call, OTHER_REPLY, PATIENCE, Refusal};
use crate::{Name, Services};
use node::failure::{Failure, Outcome};
use node::report::answer::Answer;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The pause between two looks at a troupe, and between two signs of life to the client.
const LOOK: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
/// A command gives up when a troupe's members have made no progress for this long.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// Gives all parts of a troupe this command.
fn set_command(catalog: &mut Catalog, name: &Name, command: &[String]) {
    let parts = catalog.services.iter_mut().filter(|part| part.name.whole() == *name);
    parts.for_each(|part| part.spec.command = command.into());
}

impl Services {
    pub(super) async fn call(&self, name: &Name, call: &Call, answers: &Answers) -> Outcome<String> {
        let born = find_as(&self.look().await?.catalog, name, Kind::Troupe)?.born;
        let mut answer = std::pin::pin!(self.call_troupe(name, born, call, PATIENCE));
        loop {
            tokio::select! {
                biased;
                answer = &mut answer => {
                    let reply = answer.map_err(|refusal| match refusal {
                        Refusal::Void(_) => Failure::new(format!("troupe {name}: {refusal}; see 'pulsar troupe logs {name}'")),
                        _ => Failure::new(format!("troupe {name}: {refusal}")),
                    })?;
                    let _ = answers.send(Answer::output(&[&reply[..], b"\n"].concat())).await;
                    return Ok(String::new());
                }
                () = sleep(LOOK.1) => {
                    // A node without a task for services learns of a new leader only here.
                    let _ = tokio::time::timeout(LOOK.1, self.refresh()).await;
                    let waiting = Answer::Progress { text: format!("waiting for {name}"), done: 0, total: 0 };
                    answers.send(waiting).await.map_err(|_| Failure::new("the client has left"))?;
                }
            }
        }
    }

    pub(super) async fn restart_troupe(
        self: &Arc<Self>,
        name: Name,
        command: Vec<String>,
        accepts_loss: bool,
        answers: &Answers,
    ) -> Outcome<String> {
        let (old, own) = (find_as(&self.look().await?.catalog, &name, Kind::Troupe)?.clone(), name.clone());
        let change: Change = Box::new(move |_, catalog| {
            let (spec, edition) = (find_as(catalog, &own, Kind::Troupe)?.spec.clone(), catalog.edition);
            let spec = if command.is_empty() { spec } else { Spec { command: command.clone(), ..spec } };
            let spec = spec.complete().map_err(|mistake| Failure::new(format!("troupe {own}: {}", mistake.text)))?;
            set_command(catalog, &own, &spec.command);
            let leader = catalog.get_mut(&own).into_iter();
            leader.for_each(|leader| {
                (leader.edition, leader.excused) = (edition, if accepts_loss { edition } else { leader.excused })
            });
            Ok(())
        });
        let new = find_as(&self.edit(change, answers).await?.catalog, &name, Kind::Troupe)?.edition;
        let Some(why) = self.until_renewed(&name, answers).await? else { return Ok(format!("all members of {name} run anew")) };
        let change: Change = Box::new(move |_, catalog| {
            if let Some(leader) = catalog.get_mut(&old.name).filter(|leader| leader.edition == new) {
                leader.edition = old.edition;
                set_command(catalog, &old.name, &old.spec.command);
            }
            Ok(())
        });
        self.edit(change, answers).await?;
        let advice = if why.contains(OTHER_REPLY) {
            "--accept-loss takes it anyway".into()
        } else {
            format!("'pulsar troupe logs {name}' shows its output")
        };
        Err(Failure::new(format!("troupe {name} keeps its old program, because the new one {why}; {advice}")))
    }

    /// Waits until all members of a troupe run its newest version. Returns why the troupe has refused that.
    pub(super) async fn until_renewed(&self, name: &Name, answers: &Answers) -> Outcome<Option<String>> {
        let (mut seen, mut advanced, mut told) = (Vec::new(), Instant::now(), Instant::now());
        loop {
            let world = self.look().await?;
            let Some(leader) = world.catalog.get(name).filter(|own| own.spec.kind() == Kind::Troupe) else { return Ok(None) };
            let is_present = |((standing, _), part): (&(Standing, u64), &Service)| {
                *standing != Standing::Absent || world.holder(&part.seat).is_none()
            };
            let has_arrived =
                world.is_ready(name) || world.live(name).is_some_and(|record| record.progress.basis == leader.edition);
            match world.roster(leader).filter(|_| has_arrived) {
                Some(Roster { refused: Some((edition, why)), .. }) if *edition == leader.edition => return Ok(Some(why.clone())),
                Some(roster)
                    if roster.version == Some(leader.edition)
                        && roster.has_majority
                        && roster.members.iter().zip(world.catalog.parts(name).skip(1)).all(is_present) =>
                {
                    return Ok(None);
                }
                Some(roster) => {
                    let lagging = Vec::from_iter(
                        roster
                            .members
                            .iter()
                            .filter(|(standing, _)| *standing == Standing::Rebuilding)
                            .map(|(_, applied)| *applied),
                    );
                    if told.elapsed() >= LOOK.1 {
                        let (text, done) = (format!("a member of {name} replays the log"), lagging.first().copied().unwrap_or(0));
                        let _ = answers.try_send(Answer::Progress { text, done, total: roster.calls });
                        told = Instant::now();
                    }
                    if std::mem::replace(&mut seen, lagging) != seen && roster.failure.is_none() {
                        advanced = Instant::now();
                    }
                }
                None => {}
            }
            if advanced.elapsed() >= IDLE_MAX {
                let status = world.status_of(leader);
                if status.state == ServiceState::Stuck {
                    return Err(Failure::new(format!("troupe {name} {}; see 'pulsar troupe logs {name}'", status.reason)));
                }
                return Err(Failure::new(format!(
                    "the members of {name} make no progress, and the change stays ordered; it needs a majority beside the member that restarts; see 'pulsar troupe status {name}'"
                )));
            }
            sleep(LOOK.0).await;
        }
    }
}
