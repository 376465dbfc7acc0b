//! Resource groups that run in their owner's daemon, without a supervisor.
//!
//! Such a group has no address and no program. The fence for files keeps its writes apart from a
//! successor's, and the node's lease its reads. So a successor needs no wait.

use crate::base::Services;
use crate::catalog::{Service, Term};
use crate::messages::figures::{Roster, Usage};
use crate::messages::{Condition, Progress, ServiceState};
use crate::reason::{ExplainedState, Reason};
use crate::spec::Spec;
use cluster::watch;
use failure::{Failure, Outcome};
use fs::ops::data::Allowed;
use parking_lot::Mutex;
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The pause between two looks at the lease.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The pause between two looks at the orders.
const ORDERS_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often the resource group's record follows its figures.
const FIGURES_EVERY: Duration = Duration::from_secs(3);
/// A built-in group reports after each batch of calls. After this time without a report, it counts
/// as stalled.
const STALL: Duration = Duration::from_secs(15);
/// The failures of earlier terms expire after this time.
const STEADY: Duration = Duration::from_secs(60);

/// The figures that a built-in group reports while it serves calls.
#[derive(Clone, Debug)]
pub(crate) enum Figures {
    Store(Usage),
    Troupe(Roster),
}

/// One term of a built-in group.
pub(crate) struct BuiltinTerm<'a> {
    pub services: &'a Services,
    /// As at the start of the term.
    pub service: Service,
    pub term: Term,
    pub is_held: Allowed<'a>,
    spec: Mutex<Spec>,
    /// `None` until the resource group serves calls.
    figures: watch::Sender<Option<Figures>>,
    reported_at: Mutex<Instant>,
}

impl<'a> BuiltinTerm<'a> {
    pub(crate) fn new(
        services: &'a Services,
        service: Service,
        term: Term,
        is_held: Allowed<'a>,
    ) -> BuiltinTerm<'a> {
        let spec = service.spec.clone().into();
        let reported_at = Instant::now().into();
        BuiltinTerm {
            services,
            spec,
            service,
            term,
            is_held,
            figures: watch::Sender::new(None),
            reported_at,
        }
    }

    /// Looks at the newest description.
    pub(crate) fn spec<T>(&self, look: impl FnOnce(&Spec) -> T) -> T {
        look(&self.spec.lock())
    }

    /// A number that no other term has had.
    pub(crate) fn seed(&self) -> u64 {
        self.services.node.base.wall_clock() ^ u64::from(self.term.0) << 32
    }

    /// Returns as soon as this node is sure that no other node owns the group.
    pub(crate) async fn until_sure(&self) -> Outcome<()> {
        loop {
            let has_lease = self.services.node.cluster().lease_valid();
            if !(self.is_held)() {
                return Err(Failure::new(Reason::NodeDead));
            }
            if has_lease {
                return Ok(());
            }
            sleep(LEASE_POLL_INTERVAL).await;
        }
    }

    /// Says that the resource group serves calls. Mere numbers reach the record only now and then.
    pub(crate) fn report(&self, new: Figures) {
        *self.reported_at.lock() = Instant::now();
        self.figures
            .send_if_modified(|figures| match (figures.replace(new), &*figures) {
                (Some(Figures::Troupe(old)), Some(Figures::Troupe(new))) => {
                    old.health() != new.health()
                }
                (old, _) => old.is_none(),
            });
    }

    /// Runs the `work` of the resource group until it must yield, and tells each change of its
    /// progress.
    pub(crate) async fn run(
        &self,
        work: impl Future<Output = Outcome<Infallible>>,
        progress: Progress,
        tell: impl FnMut(&Progress),
    ) -> Result<(), Reason> {
        tokio::select! {
            biased;
            ended = self.follow(progress, tell) => ended,
            Err(failure) = work => {
                if (self.is_held)() {
                    Err(Reason::Failed(failure.message))
                } else {
                    Err(Reason::NodeDead)
                }
            }
        }
    }

    async fn follow(
        &self,
        mut progress: Progress,
        mut tell: impl FnMut(&Progress),
    ) -> Result<(), Reason> {
        let services = self.services;
        let name = &self.service.name;
        let mut worlds = services.world.subscribe();
        let mut plans = services.plans.subscribe();
        let mut figures = self.figures.subscribe();
        let began = Instant::now();
        let mut figures_at = Instant::now();
        loop {
            if !(self.is_held)() {
                return Err(Reason::NodeDead);
            }

            let world = worlds.borrow_and_update().clone().unwrap_or_default();
            let orders = world.orders(
                name,
                (services.node.cluster().local(), self.term),
                &services.means(),
                &progress,
            );
            let service = world
                .catalog
                .get(name)
                .filter(|service| service.born == self.service.born);

            let Some((orders, service)) = orders
                .zip(service)
                .filter(|_| !plans.borrow_and_update().closes)
            else {
                for member in progress.members.values_mut() {
                    member.runs = None;
                }
                tell(&progress);
                return Ok(());
            };

            self.spec.lock().clone_from(&service.spec);
            if figures_at <= Instant::now() {
                let has_changed = match figures.borrow_and_update().clone() {
                    Some(Figures::Store(usage)) => progress.usage.replace(usage) != progress.usage,
                    Some(Figures::Troupe(roster)) => {
                        progress.roster.replace(roster) != progress.roster
                    }
                    None => false,
                };
                figures_at = Instant::now()
                    + if has_changed {
                        FIGURES_EVERY
                    } else {
                        Duration::ZERO
                    };
            }

            let ExplainedState { state, reason } =
                state_of(&progress, self.reported_at.lock().elapsed());
            let own = Condition {
                state,
                reason,
                runs: Some(service.edition),
                starts: 1,
                inside: None,
            };
            progress.edition = orders.edition;
            progress.basis = orders.basis;
            progress.members = [(name.clone(), own)].into();
            progress.is_steady = state == ServiceState::Running && began.elapsed() >= STEADY;
            tell(&progress);
            tokio::select! {
                biased;
                _ = figures.changed() => figures_at = Instant::now(),
                _ = worlds.changed() => {}
                _ = plans.changed() => {}
                () = sleep(ORDERS_POLL_INTERVAL) => {}
            }
        }
    }
}

/// The state of a resource group whose last report has this age.
fn state_of(progress: &Progress, age: Duration) -> ExplainedState {
    match (&progress.usage, &progress.roster) {
        (None, None) => ExplainedState::new(ServiceState::Starting, Reason::ReadingLog),
        _ if age >= STALL => ExplainedState::new(ServiceState::Starting, Reason::Stalled),
        (_, Some(roster)) => roster.state(),
        (Some(_), None) => ExplainedState::new(ServiceState::Running, Reason::None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stalled_store_is_not_running() {
        let progress = Progress {
            usage: Some(Usage::default()),
            ..Progress::default()
        };
        let states = [ORDERS_POLL_INTERVAL, STALL].map(|age| state_of(&progress, age).state);
        assert_eq!(states, [ServiceState::Running, ServiceState::Starting]);
    }
}
