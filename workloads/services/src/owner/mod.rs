//! One term of a resource group on its owner: the lock, the wait for the predecessor, the service
//! leases, and the release.
//!
//! Invariants:
//! - The service leases never wait for the store. So a service survives while the state is out of
//!   reach.
//! - The owner releases the lock only when nothing of the group is left on its machine.
//! - The owner reads the catalog after its first record is durable. A command reads the record
//!   after its catalog is durable. So one of them sees the other.

mod checkpointers;

use crate::base::{Plans, Services, Stage, is_recovered};
use crate::builtin::BuiltinTerm;
use crate::catalog::kind::GroupKind;
use crate::catalog::{Service, Term};
use crate::handover::{Mark, Marking, Tenure, lease_end};
use crate::lock::{self, Lock};
use crate::machine::Link;
use crate::messages::{Directive, Orders, Progress, Report, ServiceState, Serving};
use crate::name::Name;
use crate::programs::supervisor::STUCK;
use crate::reason::Reason;
use crate::store::{self, Store};
use crate::world::reverts::{self, has_reverted};
use crate::world::{Record, World};
use crate::{kv, troupes};
use checkpointers::Checkpointers;
use cluster::{BoxFuture, Epoch, Incarnation, watch};
use failure::Outcome;
use parking_lot::Mutex;
use reports::events::Kind;
use reports::status::node_name;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// The interval between two service leases.
const RENEW: Duration = Duration::from_millis(200);
/// A supervisor that leaves this many service leases unanswered hangs.
const UNCONFIRMED_MAX: u64 = 40;
/// How long a supervisor may take for its first report.
const GREETING_MAX: Duration = Duration::from_secs(5);
/// The pause before the owner tries the store again.
const RETRY: Duration = Duration::from_millis(500);
/// The first pause between two attempts to clear a resource group.
const CLEAR_PAUSE_MIN: Duration = Duration::from_millis(10);
/// That pause doubles up to this length.
const CLEAR_PAUSE_MAX: Duration = Duration::from_secs(1);

/// The owner's part of the record.
type Word = (Marking, Progress);

/// The process or task that runs a resource group.
enum Occupant {
    /// The error says why the group has no supervisor.
    Supervisor(Result<Link, String>),
    Builtin(Box<Service>),
}

/// The orders that a supervisor has got in this term.
#[derive(Default)]
struct Sent {
    orders: Option<Orders>,
    /// The serial of the service lease that went with the last orders of the term.
    yields: Option<u64>,
}

/// The orders that a supervisor lacks.
struct NewOrders {
    /// `None` if the supervisor is up to date, or the node knows no catalog yet.
    orders: Option<Orders>,
    /// Whether the term ends.
    is_last: bool,
}

impl Sent {
    fn note(&mut self, new: NewOrders, serial: u64) {
        if new.orders.is_some() {
            self.orders = new.orders;
        }
        if new.is_last && self.yields.is_none() {
            self.yields = Some(serial);
        }
    }
}

/// A resource group whose lock this node has taken.
struct ResourceGroup<'a> {
    services: &'a Arc<Services>,
    name: &'a Name,
    /// The node's incarnation at that time.
    life: Incarnation,
    /// A revert after this epoch ends the term.
    epoch: Epoch,
    /// See [`Progress::serving`].
    serving: Mutex<Option<Serving>>,
}

impl Services {
    /// Takes a free resource group, unless another node has had it after the term `last`. Returns
    /// at the end of the term.
    pub(crate) async fn take_group(
        self: Arc<Self>,
        name: Name,
        last: Term,
        builtin: Option<Service>,
    ) {
        let life = lock::life(&self.node);
        let restart_lock = self.restart_lock.read().await;
        let is_taken = Lock::of(&name).take(&self.node, last.next()).await;
        drop(restart_lock);
        if let Some(life) = life.filter(|_| is_taken)
            && let Err(error) = (ResourceGroup {
                services: &self,
                name: &name,
                life,
                epoch: self.node.config().epoch,
                serving: Mutex::default(),
            })
            .begin(last, builtin)
            .await
        {
            tracing::warn!("this node cannot take service {name}: {error}");
            sleep(RETRY).await;
        }

        self.leave(&name, is_taken).await;
    }

    /// Continues a resource group of the previous daemon. Without `life`, the lock is lost, and
    /// this only clears the group.
    pub(crate) async fn continue_group(self: Arc<Self>, name: Name, life: Option<Incarnation>) {
        if let Some(life) = life {
            // A supervisor without a term has never had orders.
            if let Some((link, report)) = greet(self.machine.connect(&name).await)
                .await
                .ok()
                .filter(|(_, report)| report.progress.term.0 > 0)
            {
                let group = ResourceGroup {
                    services: &self,
                    name: &name,
                    life,
                    epoch: report.epoch.unwrap_or(self.node.config().epoch),
                    serving: Mutex::default(),
                };
                group
                    .hold(
                        Tenure::resume(report.serial),
                        Occupant::Supervisor(Ok(link)),
                        report.progress,
                    )
                    .await;
            }
        }
        self.leave(&name, true).await;
    }

    async fn leave(&self, name: &Name, may_have_lock: bool) {
        if may_have_lock {
            self.set_stage(name, Stage::Passing);
            self.clear(name).await;
            self.set_stage(name, Stage::Cleared);
            let _restart_lock = self.restart_lock.read().await;
            Lock::of(name).release(&self.node).await;
        }
        self.groups.send_modify(|groups| {
            groups.remove(name);
        });
        if may_have_lock {
            self.announce();
        }
    }

    /// Returns when nothing of a resource group is left on this machine.
    async fn clear(&self, name: &Name) {
        let mut pause = CLEAR_PAUSE_MIN;
        while !self.machine.clear(name).await {
            sleep(pause).await;
            pause = (pause * 2).min(CLEAR_PAUSE_MAX);
        }
    }

    /// Returns when a file system reverts that the programs of a group use, even if no description
    /// names it. `searched` is the epoch up to which none has.
    async fn until_files_revert(&self, group: &Name, searched: &watch::Sender<Epoch>) {
        let mut views = self.node.cluster().view();
        loop {
            let config = views.borrow_and_update().config.clone();
            let since = *searched.borrow();
            for (id, fs) in &config.filesystems {
                if config.last_revert(*id).abandons(since)
                    && self.machine.uses(group, &fs.name).await
                {
                    return;
                }
            }
            searched.send_replace(since.max(config.epoch));

            if views.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }
}

/// Waits for the first report of a supervisor.
async fn greet(link: Result<Link, String>) -> Result<(Link, Report), String> {
    let mut link = link?;
    let report = timeout(GREETING_MAX, link.reports.recv())
        .await
        .ok()
        .flatten();
    Ok((link, report.ok_or("it does not answer")?))
}

impl ResourceGroup<'_> {
    fn is_held(&self) -> bool {
        Lock::of(self.name).is_held(&self.services.node, self.life)
    }

    async fn read(&self) -> Outcome<Record> {
        let node = &self.services.node;
        let revert = reverts::of_catalog(&node.config());
        let store = Store::open(node).await?;
        Record::read(&store, self.name, revert).await
    }

    async fn write(&self, record: &Record) -> Outcome<()> {
        Store::open(&self.services.node)
            .await?
            .put(&Record::key(self.name), record, &|| self.is_held())
            .await?;
        self.services.announce();
        Ok(())
    }

    async fn begin(&self, last: Term, builtin: Option<Service>) -> Outcome<()> {
        let services = self.services;
        let taken = Instant::now();
        let before = self.read().await?;
        if before.term != last {
            return Ok(());
        }

        let occupant = match builtin {
            Some(service) => Occupant::Builtin(service.into()),
            None => {
                let restart_lock = services.restart_lock.read().await;
                let link = services.machine.start(self.name).await;
                drop(restart_lock);
                let link = greet(link).await.map(|(link, _)| link);
                // The predecessor's mark stays until then, because this node may die during the
                // wait.
                sleep_until(taken + before.last_mark().delay(&services.timeouts())).await;
                Occupant::Supervisor(link)
            }
        };

        let catalog = services
            .world
            .borrow()
            .as_ref()
            .map(|world| world.catalog.clone())
            .unwrap_or_default();
        let record = before.succeed(
            (services.node.cluster().local(), self.life),
            &catalog,
            self.name,
        );

        // A record that has failed to flush may be visible, so this node must go through with the
        // term.
        while let Err(error) =
            async { self.write(&record).await.and(services.refresh().await) }.await
        {
            if !self.is_held() {
                return Err(error);
            }
            tracing::warn!("service {} waits: {error}", self.name);
            sleep(10 * RETRY).await;
        }

        self.hold(Tenure::begin(), occupant, record.progress).await;
        Ok(())
    }

    /// Runs the term to its end, and keeps the record up to date.
    async fn hold(&self, mut tenure: Tenure, occupant: Occupant, progress: Progress) {
        let (word, words) = watch::channel((tenure.marking(false), progress));
        let (stored, storeds) = watch::channel(None);
        let run = async move {
            let lost = match occupant {
                Occupant::Supervisor(Ok(link)) => {
                    let mut checkpointers = Checkpointers::new();
                    let searched = watch::Sender::new(self.epoch);
                    let directing =
                        self.direct(tenure, link, &word, storeds, &searched, &mut checkpointers);
                    // The search can wait for a process, and the service leases must not.
                    let reverted = self.services.until_files_revert(self.name, &searched);
                    let progress = || word.borrow().1.clone();
                    let probing = self
                        .services
                        .watch_shares(self.name, progress, &self.serving);
                    let directed = tokio::select! {
                        biased;
                        directed = directing => directed,
                        () = reverted => Err(self.abandon()),
                        never = probing => match never {},
                    };
                    checkpointers.end().await;
                    directed.err()
                }
                Occupant::Supervisor(Err(why)) => Some(Reason::NoSupervisor(why)),
                Occupant::Builtin(service) => Box::pin(self.reside(*service, &word)).await.err(),
            };
            self.end(&word, lost).await;
        };
        tokio::join!(run, self.record(words, &stored));
    }

    async fn reside(&self, service: Service, word: &watch::Sender<Word>) -> Result<(), Reason> {
        let (marking, first) = word.borrow().clone();
        let is_abandoned = || has_reverted(&self.services.node.config(), [&service], self.epoch);
        let is_held = || self.is_held() && !is_abandoned();
        let tell = |progress: &Progress| {
            let before = word.borrow().1.clone();
            if before != *progress {
                self.tell(&before, progress);
                word.send_replace((marking, progress.clone()));
            }
        };

        let term = BuiltinTerm::new(self.services, service.clone(), first.term, &is_held);
        let work: BoxFuture<'_, _> = if service.kind() == GroupKind::Partition {
            Box::pin(kv::own(&term))
        } else {
            Box::pin(troupes::lead(&term))
        };
        match term.run(work, first, tell).await {
            Err(_) if is_abandoned() => Err(Reason::Reverted),
            ended => ended,
        }
    }

    /// Writes each change of the record, until the last one is durable or the lock is lost.
    async fn record(
        &self,
        mut words: watch::Receiver<Word>,
        stored: &watch::Sender<Option<Marking>>,
    ) {
        let mut has_warned = false;
        while self.is_held() {
            let (marking, progress) = words.borrow_and_update().clone();
            let written = async {
                let before = self.read().await?;
                let mut record = before.clone();
                record.owner = Some((self.services.node.cluster().local(), self.life));
                record.mark = marking.mark;
                record.is_outdated = false;
                record.term = progress.term;
                record.update(progress);
                // A failed write may be visible without being durable.
                if record == before && !has_warned {
                    Ok(())
                } else {
                    self.write(&record).await
                }
            };

            if let Err(error) = written.await {
                if !has_warned && self.is_held() {
                    tracing::warn!("cannot record the state of service {}: {error}", self.name);
                }
                has_warned = true;
                sleep(RETRY).await;
                continue;
            }

            has_warned = false;
            stored.send_replace(Some(marking));
            if marking.mark == Mark::Released || words.changed().await.is_err() {
                return;
            }
        }
    }

    /// Sends service leases and orders until the supervisor runs nothing any more. Fails if the
    /// supervisor or the lock is lost before that, or a file system reverts.
    async fn direct(
        &self,
        mut tenure: Tenure,
        mut link: Link,
        word: &watch::Sender<Word>,
        mut stored: watch::Receiver<Option<Marking>>,
        searched: &watch::Sender<Epoch>,
        checkpointers: &mut Checkpointers,
    ) -> Result<(), Reason> {
        let services = self.services;
        let cluster = self.services.node.cluster();
        let mut worlds = services.world.subscribe();
        let mut plans = services.plans.subscribe();
        let mut views = cluster.view();
        let mut epoch = self.epoch;
        let mut progress = word.borrow().1.clone();

        // The supervisor's own report.
        let mut said = progress.clone();
        let mut insides = checkpointers.insides.subscribe();

        let mut sent = Sent::default();
        let mut confirmed = 0;
        let mut next = Instant::now();
        loop {
            // A service lease is safe only if the node has held the lock after it read its own
            // lease, and then the timings.
            let lease = cluster.lease_until();
            let until = lease_end(lease, &services.timeouts());
            let plan = *plans.borrow_and_update();
            if !self.is_held() {
                return Err(Reason::NodeDead);
            }
            epoch = self.confirm_lineage(epoch)?;

            let has_yielded = sent.yields.is_some_and(|serial| confirmed >= serial);
            if said.is_idle() && (said.has_given_up || has_yielded) {
                self.tell(&progress, &said);
                word.send_modify(|(_, last)| last.clone_from(&said));
                return Ok(());
            }

            if Instant::now() >= next {
                let world = worlds.borrow_and_update().clone();
                let new = self.new_orders(world, &progress, &sent, plan, checkpointers);
                let is_calm = cluster.now() < lease && is_recovered(&cluster.view().borrow());
                let marking = *stored.borrow_and_update();
                let mut service_lease =
                    tenure.service_lease(until, is_calm, plan.restarts, marking);
                service_lease.epoch = Some(epoch.min(*searched.borrow()));
                let directive = Directive {
                    service_lease,
                    orders: new.orders.clone(),
                };
                if link.directives.try_send(directive).is_ok() {
                    sent.note(new, service_lease.serial);
                }
                next = Instant::now() + RENEW;
            }

            if tenure.unconfirmed() > UNCONFIRMED_MAX {
                return Err(Reason::SupervisorSilent);
            }

            drop(insides.borrow_and_update());
            let complete = self.complete(&said, checkpointers);
            self.tell(&progress, &complete);
            progress = complete;
            self.publish(word, &mut tenure, plan, &progress);

            tokio::select! {
                biased;
                report = link.reports.recv() => {
                    let Some(report) = report else {
                        if self.is_held() {
                            return Err(Reason::SupervisorDead);
                        }
                        continue;
                    };
                    confirmed = report.serial;
                    tenure.confirm(confirmed);
                    // The reports before the first orders know no term.
                    if report.progress.term == progress.term {
                        if report.progress.is_leaving && !progress.is_leaving {
                            services.survey_soon();
                        }
                        said = report.progress;
                    }
                    continue;
                }
                _ = insides.changed() => continue,
                Ok(()) = views.changed() => continue,
                _ = plans.changed() => {}
                _ = stored.changed(), if plan.restarts => {}
                // Each change of any resource group comes here. Only the timer may add to a
                // backlog, because that counts the supervisor's silence.
                _ = worlds.changed(), if tenure.unconfirmed() == 0 => {}
                () = sleep_until(next) => {}
            }
            next = Instant::now();
        }
    }

    /// Adds what only the daemon knows to the supervisor's report.
    fn complete(&self, said: &Progress, checkpointers: &Checkpointers) -> Progress {
        let mut progress = said.clone();
        checkpointers.complete(&mut progress);
        self.services.add_users(&mut progress);
        progress.serving.clone_from(&self.serving.lock());
        progress
    }

    /// Kills the programs if one of their file systems has reverted after an epoch. Otherwise
    /// returns the newest epoch up to which none has.
    fn confirm_lineage(&self, since: Epoch) -> Result<Epoch, Reason> {
        let config = self.services.node.config();
        let Some(world) = self.services.world.borrow().clone() else {
            return Ok(since);
        };

        if has_reverted(&config, world.catalog.services_in(self.name), since) {
            return Err(self.abandon());
        }
        Ok(since.max(config.epoch))
    }

    /// Kills the programs after a revert. One that ends in order would save what it has in memory.
    fn abandon(&self) -> Reason {
        self.services.machine.strike(self.name);
        Reason::Reverted
    }

    /// Finds the orders that the supervisor lacks, and lets the checkpointers follow the catalog.
    fn new_orders(
        &self,
        world: Option<Arc<World>>,
        progress: &Progress,
        sent: &Sent,
        plan: Plans,
        checkpointers: &mut Checkpointers,
    ) -> NewOrders {
        let mut wanted = None;
        let mut is_last = sent.yields.is_some() || plan.closes;
        if let Some(world) = world {
            checkpointers.follow(
                self.services,
                &world.catalog.services,
                (self.name, progress.term, self.life),
            );
            wanted = self.wanted_orders(&world, progress, checkpointers);
            is_last |= wanted.is_none();
        }

        if is_last {
            // Orders without members end all services.
            wanted = Some(Orders {
                term: progress.term,
                edition: progress.edition,
                basis: progress.basis,
                ..Orders::default()
            });
        }

        let orders =
            wanted.filter(|orders| sent.orders.as_ref() != Some(orders) && sent.yields.is_none());
        NewOrders { orders, is_last }
    }

    /// The orders that the catalog asks for. `None` if this node must give the resource group up.
    fn wanted_orders(
        &self,
        world: &World,
        progress: &Progress,
        checkpointers: &mut Checkpointers,
    ) -> Option<Orders> {
        let node = &self.services.node;
        let owner = (node.cluster().local(), progress.term);
        let mut orders = world.orders(self.name, owner, &self.services.means(), progress)?;

        // A store may have taken the name since.
        if world
            .catalog
            .get(self.name)
            .is_some_and(Service::is_builtin)
        {
            return None;
        }

        orders.stalled = world.stalled(self.name, &node.health.held_up());
        if !store::is_within_reach(&node.config()) {
            // No other node could take the resource group.
            orders.stays_from = Some(0);
        }
        checkpointers.describe(&mut orders);
        self.services.machine.add_servers(&mut orders);
        Some(orders)
    }

    /// Hands the state of the term to the task that writes the record, and to the node's agent.
    fn publish(
        &self,
        word: &watch::Sender<Word>,
        tenure: &mut Tenure,
        plan: Plans,
        progress: &Progress,
    ) {
        let new = (tenure.marking(plan.restarts), progress.clone());
        word.send_if_modified(|old| {
            let has_changed = *old != new;
            *old = new;
            has_changed
        });

        let stage = if plan.restarts && tenure.is_warned() {
            Stage::Warned
        } else {
            Stage::Held
        };
        self.services.set_stage(self.name, stage);
    }

    /// Clears the group, and completes its record. `lost` says what has happened to the services,
    /// if they did not end in order.
    async fn end(&self, word: &watch::Sender<Word>, lost: Option<Reason>) {
        self.services.set_stage(self.name, Stage::Passing);
        let (marking, before) = word.borrow().clone();
        let mut last = before.clone();
        if let Some(why) = lost {
            // systemd starts no supervisor in a shutdown, which the last survey may have missed.
            if matches!(why, Reason::NoSupervisor(_)) {
                self.services.renew_survey(Duration::ZERO).await;
                last.is_leaving |= self.services.means().survey.is_shutting_down;
            }

            // Neither that nor a revert is a fault of the service or its node.
            let is_refused = matches!(why, Reason::NoSupervisor(_)) && last.is_leaving;
            if why != Reason::Reverted && !is_refused {
                last.failures.count += 1;
                last.failures.last = Some((self.name.clone(), why.clone()));
                last.has_given_up = true;
            }
            for member in last
                .members
                .values_mut()
                .filter(|member| member.runs.is_some())
            {
                member.state = ServiceState::Failing;
                member.reason = why.clone();
            }

            self.tell(&before, &last);
            word.send_replace((marking, last.clone()));
        }

        let mut cleared = std::pin::pin!(self.services.clear(self.name));
        if timeout(STUCK, &mut cleared).await.is_err() {
            for member in last
                .members
                .values_mut()
                .filter(|member| member.runs.is_some())
            {
                member.state = ServiceState::Stuck;
                member.reason = Reason::Unkillable;
            }
            word.send_replace((marking, last.clone()));
            cleared.await;
        }

        if last.is_leaving {
            // The resource group would otherwise come back to this machine.
            self.services.renew_offer().await;
        }
        self.services.set_stage(self.name, Stage::Cleared);
        word.send_replace((Marking::RELEASED, last));
    }

    /// Turns the changes between two reports into events.
    fn tell(&self, before: &Progress, now: &Progress) {
        let node = &self.services.node;
        let here = node_name(&node.config(), node.cluster().local());
        for name in now.members.keys().chain(
            before
                .members
                .keys()
                .filter(|name| !now.members.contains_key(*name)),
        ) {
            let [old, new] = [before, now].map(|progress| {
                progress
                    .members
                    .get(name)
                    .filter(|member| member.runs.is_some())
            });
            let (kind, bad, text) = match (
                old.map(|member| member.state),
                new.map(|member| (member.state, &member.reason)),
            ) {
                (old, Some((new, _))) if old == Some(new) => continue,
                (_, Some((ServiceState::Running, _))) => (
                    Kind::ServiceStarted,
                    false,
                    format!("runs on {here}, in term {}", now.term.0),
                ),
                (_, Some((ServiceState::Failing | ServiceState::Stuck, why))) => {
                    (Kind::ServiceStopped, true, format!("on {here} {why}"))
                }
                (_, Some((ServiceState::Done, _))) => {
                    (Kind::ServiceStopped, false, format!("is done on {here}"))
                }
                (
                    Some(ServiceState::Waiting | ServiceState::Starting | ServiceState::Running),
                    None,
                ) => (
                    Kind::ServiceStopped,
                    false,
                    format!("has stopped on {here}"),
                ),
                _ => continue,
            };

            let title = self
                .services
                .world
                .borrow()
                .as_ref()
                .and_then(|world| world.catalog.get(name).map(Service::title));
            let title = title.unwrap_or_else(|| format!("service {name}"));
            node.events().add_about(
                Some(name.whole().to_string()),
                kind,
                bad,
                format!("{title} {text}"),
            );
        }
    }
}
