//! Takes a checkpoint before a change interrupts a kept service.
//!
//! The shim takes another one at its end. But that one comes after the change, so its failure could
//! refuse nothing, and warn nobody.

use super::wait::SLACK;
use crate::base::Services;
use crate::base::answers::{Answers, Pace};
use crate::catalog::find::find;
use crate::catalog::{Catalog, Service};
use crate::messages::figures::{Inside, Phase};
use crate::name::Name;
use crate::spec::{Mistake, ROOT, Spec};
use crate::world::World;
use crate::world::lack::Lack;
use bytes::Bytes;
use failure::{Failure, Outcome};
use tokio::time::Instant;

/// Refuses checkpoints for another user than root, unless `known` has them already. No trial has
/// restored such a program, and a restore that fails would cost all its work.
pub(crate) fn check_user(spec: &Spec, known: Option<&Spec>) -> Result<(), Mistake> {
    if !spec.is_kept()
        || spec.user() == ROOT
        || known.is_some_and(|known| known.is_kept() && known.user() == spec.user())
    {
        return Ok(());
    }
    Err(Mistake::new(
        "user",
        "--keep and --hold are proven only for root; leave out either the user or the checkpoints",
    ))
}

impl Services {
    /// Waits until each node knows whether its CRIU works. A daemon that has just started would
    /// otherwise refuse a move.
    pub(crate) async fn until_tried(&self, answers: &Answers) -> Outcome<()> {
        let mut pace = Pace::new(answers);
        let began = Instant::now();
        loop {
            let world = self.look().await?;
            if began.elapsed() >= SLACK
                || !world
                    .catalog
                    .services
                    .iter()
                    .any(|service| world.awaits_trial(service))
            {
                return Ok(());
            }
            pace.wait(|| format!("a node {}", Lack::TriesCriu), 0, 0)
                .await;
        }
    }

    /// Waits for a new checkpoint of each service that the way to `next` interrupts.
    pub(crate) async fn save_work(
        &self,
        world: &World,
        next: &Catalog,
        answers: &Answers,
    ) -> Outcome<()> {
        for service in world
            .catalog
            .services
            .iter()
            .filter(|service| service.spec.is_kept() && world.interrupts(service, next))
        {
            if let Some(why) = self.checkpoint(service, answers).await? {
                return Err(Failure::new(format!(
                    "service {0} would lose its work since its last checkpoint, because {why}; \
                     'pulsar ha stop {0}' accepts that",
                    service.name
                )));
            }
        }
        Ok(())
    }

    /// Waits for a new checkpoint of a service, and of those that stop with it. Returns a further
    /// line for each failure.
    pub(crate) async fn save_before_stop(&self, name: &Name, answers: &Answers) -> Outcome<String> {
        let world = self.look().await?;
        let mut warnings = String::new();
        let ending = world
            .catalog
            .active(&find(&world.catalog, name)?.group)
            .skip_while(|other| other.name != *name);
        for service in Vec::from_iter(ending.filter(|service| service.spec.is_kept())) {
            if let Some(why) = self.checkpoint(service, answers).await? {
                warnings += &format!(
                    "\nwarning: the checkpoints of {} have failed, because {why}; its next start \
                     takes its directory back, so copy its results first",
                    service.name
                );
            }
        }

        Ok(warnings)
    }

    /// Returns why the checkpoint has failed. A program that does not run needs none.
    async fn checkpoint(&self, service: &Service, answers: &Answers) -> Outcome<Option<String>> {
        let name = &service.name;
        let mut pace = Pace::new(answers);
        let mut call = std::pin::pin!(self.calls.call(
            name,
            service.born,
            Bytes::new(),
            service.spec.stop_time()
        ));
        loop {
            match self.look().await?.inside(service) {
                Some(Inside {
                    trouble: Some(why), ..
                }) => return Ok(Some(why.clone())),
                Some(Inside {
                    phase: Phase::Running,
                    ..
                }) => {}
                _ => return Ok(None),
            }
            tokio::select! {
                biased;
                answer = &mut call => {
                    let why = "a checkpoint takes longer than its --stop-time";
                    return Ok(answer.is_none().then(|| why.into()));
                }
                () = pace.wait(|| format!("waiting for a checkpoint of {name}"), 0, 0) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_root_gets_new_checkpoints() {
        let spec = |user: &str, hold| Spec {
            user: Some(user.into()),
            hold,
            ..Spec::default()
        };
        assert!(
            [spec(ROOT, true), spec("app", false)]
                .iter()
                .all(|new| check_user(new, None).is_ok())
        );

        let before = [
            None,
            Some(spec("app", false)),
            Some(spec(ROOT, true)),
            Some(spec("app", true)),
        ];
        assert_eq!(
            before.map(|known| check_user(&spec("app", true), known.as_ref()).is_ok()),
            [false, false, false, true]
        );
    }
}
