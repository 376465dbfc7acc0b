//! The commands of `pulsar troupe` that services do not have.

use super::{Call, PATIENCE, Refusal};
use crate::base::Services;
use crate::base::answers::Answers;
use crate::catalog::find::find_as;
use crate::catalog::kind::GroupKind;
use crate::catalog::{Catalog, Edition, Service};
use crate::changes::edit::Change;
use crate::messages::ServiceState;
use crate::messages::figures::{RefusedProgram, Roster};
use crate::name::Name;
use crate::spec::{Kind, Spec};
use crate::world::World;
use failure::{Failure, Outcome};
use reports::answer::Answer;
use reports::status::MemberStanding;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The pause between two looks at a troupe.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The pause between two signs of life to the client.
const PROGRESS_EVERY: Duration = Duration::from_secs(1);
/// A command gives up when a troupe's members have made no progress for this long.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// Gives all parts of a troupe this command.
fn set_command(catalog: &mut Catalog, name: &Name, command: &[String]) {
    let parts = catalog
        .services
        .iter_mut()
        .filter(|part| part.name.whole() == *name);
    for part in parts {
        part.spec.command = command.into();
    }
}

impl World {
    /// Says why a troupe has refused the program that the catalog names.
    pub(crate) fn refusal(&self, leader: &Service) -> Option<String> {
        let RefusedProgram { what, advice } =
            self.roster(leader)?.refusal(&leader.name, leader.edition)?;
        Some(format!("{what}; {advice}"))
    }
}

/// Says why a command gives up on the members of a troupe.
fn no_progress(world: &World, leader: &Service) -> Failure {
    let name = &leader.name;
    let status = world.status_of(leader);
    if status.state == ServiceState::Stuck {
        return Failure::new(format!(
            "troupe {name} {}; see 'pulsar troupe logs {name}'",
            status.reason
        ));
    }
    Failure::new(format!(
        "the members of {name} make no progress, and the change stays ordered; it needs a \
         majority beside the member that restarts; see 'pulsar troupe status {name}'"
    ))
}

/// Words a troupe's refusal of a call for the command line.
fn refused(name: &Name, refusal: &Refusal) -> Failure {
    match refusal {
        Refusal::Void(_) => Failure::new(format!(
            "troupe {name}: {refusal}; see 'pulsar troupe logs {name}'"
        )),
        _ => Failure::new(format!("troupe {name}: {refusal}")),
    }
}

impl Services {
    pub(crate) async fn call(
        &self,
        name: &Name,
        call: &Call,
        answers: &Answers,
    ) -> Outcome<String> {
        // An election may need several rounds, and a caller must only wait for it.
        let born = find_as(
            &self
                .look_unless_alone_for(self.timeouts().waits.absent)
                .await?
                .catalog,
            name,
            Kind::Troupe,
        )?
        .born;
        let mut answer = std::pin::pin!(self.call_troupe(name, born, call, PATIENCE));

        loop {
            tokio::select! {
                biased;
                answer = &mut answer => {
                    let reply = answer.map_err(|refusal| refused(name, &refusal))?;
                    let _ = answers.send(Answer::output(&[&reply[..], b"\n"].concat())).await;
                    return Ok(String::new());
                }
                () = sleep(PROGRESS_EVERY) => {
                    // A node without a task for services learns of a new leader only here.
                    let _ = tokio::time::timeout(PROGRESS_EVERY, self.refresh()).await;
                    let text = format!("waiting for {name}");
                    let waiting = Answer::Progress { text, done: 0, total: 0 };
                    answers.send(waiting).await.map_err(|_| Failure::new("the client has left"))?;
                }
            }
        }
    }

    pub(crate) async fn restart_troupe(
        self: &Arc<Self>,
        name: Name,
        command: Vec<String>,
        accepts_loss: bool,
        answers: &Answers,
    ) -> Outcome<String> {
        let old = find_as(&self.look().await?.catalog, &name, Kind::Troupe)?.clone();
        let own = name.clone();
        let change: Change = Box::new(move |_, catalog| {
            let spec = find_as(catalog, &own, Kind::Troupe)?.spec.clone();
            let edition = catalog.edition;
            let spec = if command.is_empty() {
                spec
            } else {
                Spec {
                    command: command.clone(),
                    ..spec
                }
            };
            let spec = spec
                .complete()
                .map_err(|mistake| Failure::new(format!("troupe {own}: {}", mistake.text)))?;

            set_command(catalog, &own, &spec.command);
            if let Some(leader) = catalog.get_mut(&own) {
                leader.edition = edition;
                if accepts_loss {
                    leader.excused = edition;
                }
            }

            Ok(())
        });

        let new = find_as(
            &self.edit(change, answers).await?.catalog,
            &name,
            Kind::Troupe,
        )?
        .edition;
        match self.renew_or_undo(old, new, answers).await? {
            Some(refusal) => Err(Failure::new(refusal)),
            None => Ok(format!("all members of {name} run anew")),
        }
    }

    /// Waits for each troupe with members that has got a new program since `before`. Fails if any
    /// has refused that.
    pub(crate) async fn renew_troupes(
        self: &Arc<Self>,
        before: &World,
        now: &Catalog,
        answers: &Answers,
    ) -> Outcome<()> {
        let mut failures = Vec::new();
        let has_members = |roster: &Roster| {
            roster
                .members
                .iter()
                .any(|(standing, _)| *standing != MemberStanding::Absent)
        };
        for old in Vec::from_iter(
            before
                .catalog
                .wholes()
                .filter(|old| before.roster(old).is_some_and(has_members)),
        ) {
            if let Some(new) = now
                .get(&old.name)
                .filter(|new| new.born == old.born && new.edition != old.edition)
            {
                let refusal = self.renew_or_undo(old.clone(), new.edition, answers).await;
                failures.extend(refusal.unwrap_or_else(|error| Some(error.message)));
            }
        }

        if failures.is_empty() {
            Ok(())
        } else {
            Err(Failure::new(failures.join("\n")))
        }
    }

    /// Waits until a troupe runs the edition `new`. If it refuses that, the catalog names its old
    /// program again, and the result says why.
    async fn renew_or_undo(
        self: &Arc<Self>,
        old: Service,
        new: Edition,
        answers: &Answers,
    ) -> Outcome<Option<String>> {
        let Some(refusal) = self.until_renewed(&old.name, answers).await? else {
            return Ok(None);
        };

        let change: Change = Box::new(move |_, catalog| {
            if let Some(leader) = catalog
                .get_mut(&old.name)
                .filter(|leader| leader.edition == new)
            {
                leader.edition = old.edition;
                set_command(catalog, &old.name, &old.spec.command);
            }
            Ok(())
        });
        self.edit(change, answers).await.map(|_| Some(refusal))
    }

    /// Waits until all members of a troupe run its newest version. Returns why the troupe has
    /// refused that.
    pub(crate) async fn until_renewed(
        &self,
        name: &Name,
        answers: &Answers,
    ) -> Outcome<Option<String>> {
        let mut seen = Vec::new();
        let mut advanced = Instant::now();
        let mut told = Instant::now();
        loop {
            let world = self.look().await?;
            let Some(leader) = world
                .catalog
                .get(name)
                .filter(|own| own.kind() == GroupKind::Leader)
            else {
                return Ok(None);
            };

            let is_present = |((standing, _), part): (&(MemberStanding, u64), &Service)| {
                *standing != MemberStanding::Absent || world.holder(&part.group).is_none()
            };
            let has_arrived = world.is_ready(name)
                || world
                    .live(name)
                    .is_some_and(|record| record.progress.basis == leader.edition);
            if let Some(refusal) = world.refusal(leader).filter(|_| has_arrived) {
                return Ok(Some(refusal));
            }

            match world.roster(leader).filter(|_| has_arrived) {
                Some(roster)
                    if roster.version == Some(leader.edition)
                        && roster.has_majority
                        && roster
                            .members
                            .iter()
                            .zip(world.catalog.parts(name).skip(1))
                            .all(is_present) =>
                {
                    return Ok(None);
                }
                Some(roster) => {
                    let lagging = Vec::from_iter(
                        roster
                            .members
                            .iter()
                            .filter(|(standing, _)| *standing == MemberStanding::Rebuilding)
                            .map(|(_, applied)| *applied),
                    );
                    if told.elapsed() >= PROGRESS_EVERY {
                        let text = format!("a member of {name} replays the log");
                        let done = lagging.first().copied().unwrap_or(0);
                        let _ = answers.try_send(Answer::Progress {
                            text,
                            done,
                            total: roster.calls,
                        });
                        told = Instant::now();
                    }

                    if lagging != seen && roster.failure.is_none() {
                        advanced = Instant::now();
                    }
                    seen = lagging;
                }
                None => {}
            }

            if advanced.elapsed() >= IDLE_MAX {
                return Err(no_progress(&world, leader));
            }

            sleep(POLL_INTERVAL).await;
        }
    }
}
