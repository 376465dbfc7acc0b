//! A node's part in the services: it publishes what its machine offers, follows the state, and
//! takes the resource groups that fall to it.
//!
//! Invariants:
//! - A node that allows no user, and has inherited neither a group nor a guard, runs no task here.
//! - When the node loses its locks, its supervisors and their programs are killed before any call
//!   of theirs can continue.
//! - No lock is taken or released while the daemon hands its locks to the next one.
//!
//! Excludes: one group's term (`resource_group`), and the commands (`admin`).

use crate::calls::Calls;
use crate::groups::catalog::{Service, Term};
use crate::groups::hooks::LateHook;
use crate::groups::lock::{self, Lock};
use crate::groups::rehearsal::{self, Series};
use crate::groups::world::{Offer, World};
use crate::programs::strays::UnitDirs;
use crate::report::Overview;
use crate::safety::Safety;
use crate::spec::{Address, ROOT, Spec};
use crate::store::Store;
use crate::{ListenAddress, Machine, Means, Name, Part, Survey, Trial, store};
use cluster::config::Revert;
use cluster::node::Role;
use cluster::{Instant, Layer, Timing, View, watch};
use failure::{Failure, Outcome};
use node::Node;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sld::ObjectId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, OwnedMutexGuard, OwnedRwLockWriteGuard, RwLock};
use tokio::time::{sleep, timeout};

/// The notice that the state has changed.
const CHANGED: ObjectId = ObjectId::Task(u32::MAX - 2, 2);
/// The notice that asks each node to bring its offer up to date.
const OFFER: ObjectId = ObjectId::Task(u32::MAX - 2, 3);
/// The notice that asks each node to guard the units of the newest catalog.
const GUARD: ObjectId = ObjectId::Task(u32::MAX - 2, 8);
/// How often the node looks at its own means.
const TICK: Duration = Duration::from_millis(500);
/// The node reads the state after this many ticks without a notice. The reads come from its cache.
const TICKS_MAX: u32 = 10;
/// How long a node may take to renew its offer for another one.
const OFFER_TIME_MAX: Duration = Duration::from_secs(3);
/// How long a report waits for the state.
const REPORT_TIME_MAX: Duration = Duration::from_millis(600);
/// A report uses an older state until a read has taken this long.
const READ_TIME_MAX: Duration = Duration::from_secs(10);
/// The age at which a survey of the machine is repeated.
const SURVEY_AGE_MAX: Duration = Duration::from_secs(10);
/// How long a survey may take.
const SURVEY_TIME_MAX: Duration = Duration::from_secs(2);
/// A daemon that stops waits this long for the other owners to say that they stop too.
const CLOSE_NEWS: Duration = Duration::from_millis(1500);
/// How long a daemon that stops waits for its services.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(120);

/// How far this node has got with a resource group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The node is taking or leaving the group, and gives no service leases.
    Passing,
    Held,
    /// The supervisor expects a restart of the daemon.
    Warned,
    /// Nothing runs any more. The node still has to say so, and to release the lock.
    Cleared,
}

/// A question to another node.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Question {
    /// Send an [`crate::Excerpt`] of a service's log.
    Log(Name, Part),
    /// Send a [`Survey`] of these services, if this node could run units.
    Survey(Vec<Spec>),
    /// Send the [`crate::Findings`] about these services, which a change would bring.
    Rehearse(Vec<Service>),
    /// Bring the findings about these services in the offer up to date.
    RehearseAgain(Vec<Name>),
    /// Send [`Machine::unfenceable`] for these units, under the same condition.
    Unfenceable(Vec<String>),
    /// Send [`Machine::probe`] for these addresses, if this node could have them.
    Probe(Vec<Address>),
    /// Send [`Machine::outsider`] for a service that this node holds.
    Outsider(Name),
    /// Send [`Services::own_instances`] for these units.
    StrayInstances(Vec<UnitDirs>),
}

/// The daemon's plans.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Plans {
    pub has_resumed: bool,
    pub restarts: bool,
    pub closes: bool,
}

/// The services on one node.
pub struct Services {
    pub(crate) node: Arc<Node>,
    pub(crate) machine: Arc<dyn Machine>,
    /// The timing with which the cluster was created.
    initial_timing: Timing,
    pub(crate) calls: Arc<Calls>,
    /// The memory that the sessions of all stores share.
    pub(crate) session_bytes: AtomicUsize,
    /// See [`Means::listen_addresses`].
    listen_addresses: Mutex<Vec<(ListenAddress, Option<String>)>>,
    /// The newest state that this node has read.
    pub(crate) world: watch::Sender<Option<Arc<World>>>,
    pub(crate) groups: watch::Sender<BTreeMap<Name, Stage>>,
    pub(crate) plans: watch::Sender<Plans>,
    /// A restart of the daemon holds this exclusively. Tasks share it while they take or release a
    /// lock.
    pub(crate) restart_lock: Arc<RwLock<()>>,
    /// Held by the command that changes the catalog.
    pub(crate) editing: Arc<tokio::sync::Mutex<()>>,
    /// Orders the reads, so that `world` never goes back.
    reading: Arc<tokio::sync::Mutex<()>>,
    /// The start of the first read since the last successful one, and the last error.
    unread: Mutex<Option<(Instant, String)>>,
    /// The offer that is durable, with its file system and the last revert of that.
    offered: tokio::sync::Mutex<Option<(cluster::FsId, Revert, Offer)>>,
    /// The newest survey, with its time.
    survey: Mutex<(Survey, Instant)>,
    pub(crate) safety: Safety,
    pub(crate) rehearsals: Mutex<BTreeMap<Name, Series>>,
    pub(crate) late_hooks: Mutex<BTreeMap<Name, LateHook>>,
    has_agent: AtomicBool,
    pub(crate) wake: Notify,
}

/// The supervisors expect a restart of the daemon until this is dropped.
pub struct Restarting {
    services: Arc<Services>,
    _editing: Option<OwnedMutexGuard<()>>,
    _restart_lock: OwnedRwLockWriteGuard<()>,
}

impl Drop for Restarting {
    fn drop(&mut self) {
        self.services
            .plans
            .send_modify(|plans| plans.restarts = false);
    }
}

pub(crate) fn is_recovered(view: &View) -> bool {
    view.member && view.recovered == Layer::Fs
}

impl Services {
    /// Begins to answer other nodes. Call [`Services::resume`] next.
    pub fn new(node: Arc<Node>, machine: Arc<dyn Machine>, timing: Timing) -> Arc<Services> {
        let services = Arc::new(Services {
            calls: Calls::new(node.clone()),
            session_bytes: AtomicUsize::new(0),
            listen_addresses: Mutex::default(),
            node,
            machine,
            initial_timing: timing,
            world: watch::Sender::new(None),
            groups: watch::Sender::new(BTreeMap::new()),
            plans: watch::Sender::new(Plans::default()),
            restart_lock: Arc::default(),
            editing: Arc::default(),
            reading: Arc::default(),
            unread: Mutex::default(),
            offered: tokio::sync::Mutex::default(),
            survey: Mutex::default(),
            safety: Safety::default(),
            rehearsals: Mutex::default(),
            late_hooks: Mutex::default(),
            has_agent: AtomicBool::new(false),
            wake: Notify::new(),
        });
        services.listen();
        services
    }

    /// The timings in force now.
    pub(crate) fn timeouts(&self) -> cluster::config::Timeouts {
        self.node.config().timeouts(self.initial_timing)
    }

    fn listen(self: &Arc<Self>) {
        let weak = Arc::downgrade(self);
        self.node.locks().0.on_lost(Box::new(move |objects| {
            let Some(this) = weak.upgrade() else {
                return false;
            };
            if objects.contains(&lock::GROUPS) {
                this.strike_all();
            }
            true
        }));

        let weak = Arc::downgrade(self);
        self.node.notices().on_notice(Box::new(move |object| {
            let this = weak.upgrade()?;
            Some(Box::pin(async move {
                match object {
                    CHANGED => this.wake.notify_one(),
                    OFFER => this.renew_offer().await,
                    GUARD => this.renew_guards().await,
                    _ => {}
                }
            }))
        }));

        let weak = Arc::downgrade(self);
        self.node.answer_for_services(Arc::new(move |question| {
            let this = weak.upgrade();
            Box::pin(async move {
                let this = this?;
                match serde_json::from_value(question).ok()? {
                    Question::Log(name, part) => {
                        serde_json::to_value(this.machine.log(&name, part).await).ok()
                    }
                    Question::Survey(specs) if this.machine.means().allows(ROOT) => {
                        serde_json::to_value(this.machine.survey(specs, Default::default()).await)
                            .ok()
                    }
                    Question::Unfenceable(units) if this.machine.means().allows(ROOT) => {
                        serde_json::to_value(this.machine.unfenceable(units).await).ok()
                    }
                    Question::Probe(addresses) if this.machine.means().allows(ROOT) => {
                        serde_json::to_value(this.machine.probe(addresses).await).ok()
                    }
                    Question::Outsider(name) => {
                        let world = this.world.borrow().clone()?;
                        let service = world
                            .catalog
                            .get(&name)
                            .filter(|own| this.groups.borrow().contains_key(&own.group))?;
                        let dirs = world.dirs_on(&this.machine.means(), service);
                        this.machine
                            .outsider(service.spec.unit.clone(), dirs)
                            .await
                            .map(Into::into)
                    }
                    Question::StrayInstances(units) => {
                        serde_json::to_value(this.own_instances(&units).await).ok()
                    }
                    Question::Rehearse(drafts) => {
                        serde_json::to_value(this.rehearse_drafts(&drafts).await).ok()
                    }
                    Question::RehearseAgain(names) if this.has_agent.load(Ordering::Relaxed) => {
                        this.rehearse_again(&names).await;
                        Some(true.into())
                    }
                    Question::Survey(_)
                    | Question::Unfenceable(_)
                    | Question::Probe(_)
                    | Question::RehearseAgain(_) => None,
                }
            })
        }));
    }

    fn strike_all(&self) {
        let groups: Vec<Name> = self.groups.borrow().keys().cloned().collect();
        for group in &groups {
            self.machine.strike(group);
        }
    }

    /// Continues the resource groups whose locks this daemon has inherited, and kills the programs
    /// of all others. Serve no mount before this has returned. `has_locks`: see
    /// [`crate::has_resource_groups`].
    pub async fn resume(self: &Arc<Self>, has_locks: bool) {
        let look = || std::io::Result::Ok((self.machine.leftovers()?, self.machine.too_old()?));
        let (left, too_old) = loop {
            match look() {
                Ok(found) => break found,
                Err(error) => tracing::warn!("cannot look for services that still run: {error}"),
            }
            sleep(TICK).await;
        };
        self.groups.send_modify(|groups| {
            groups.extend(left.iter().map(|group| (group.clone(), Stage::Passing)))
        });
        if has_locks {
            let _ = self
                .node
                .cluster()
                .view()
                .wait_for(|view| is_recovered(view))
                .await;
        }

        let life = lock::life(&self.node);
        for group in &too_old {
            let text = format!(
                "service {group} restarts, because a version before 1.0.0-rc.4 has started it, and \
                 this one cannot continue it"
            );
            self.node
                .events()
                .add(reports::events::Kind::Daemon, true, text);
        }
        for group in &left {
            let life = life.filter(|life| Lock::of(group).is_held(&self.node, *life));
            let life = life.filter(|_| !too_old.contains(group));
            match life {
                Some(_) => self.set_stage(group, Stage::Held),
                None => self.machine.strike(group),
            }
            self.node
                .spawn(self.clone().continue_group(group.clone(), life));
        }

        for lock in Lock::all(&self.node)
            .into_iter()
            .filter(|lock| left.iter().all(|group| Lock::of(group) != *lock))
        {
            lock.release(&self.node).await;
        }

        self.plans.send_modify(|plans| plans.has_resumed = true);
        self.follow_consent();
    }

    /// Acts on a change of [`crate::Means::allowed`].
    pub fn follow_consent(self: &Arc<Self>) {
        let is_needed = !self.machine.means().allowed.is_empty()
            || !self.groups.borrow().is_empty()
            || self.machine.has_guards();
        if is_needed
            && self.plans.borrow().has_resumed
            && !self.has_agent.swap(true, Ordering::Relaxed)
        {
            self.node.spawn(self.clone().act());
        }
        self.wake.notify_one();
    }

    /// Asks a node. `None` if it gives no answer.
    pub(crate) async fn ask<T: serde::de::DeserializeOwned>(
        &self,
        node: cluster::NodeId,
        question: &Question,
    ) -> Option<T> {
        serde_json::from_value(
            self.node
                .ask_services(node, serde_json::to_value(question).ok()?)
                .await?,
        )
        .ok()
    }

    /// The means of this machine, with the newest survey.
    pub(crate) fn means(&self) -> Means {
        let findings = self.findings();
        let late_hooks = self.late_hooks();
        Means {
            survey: self.survey.lock().0.clone(),
            listen_addresses: self.listen_addresses.lock().clone(),
            findings,
            late_hooks,
            ..self.machine.means()
        }
    }

    /// The result of this machine's trial of CRIU.
    pub(crate) fn criu(&self) -> Option<Trial> {
        self.survey.lock().0.criu.clone()
    }

    /// The addresses at which this node should listen.
    pub fn listen_addresses(&self) -> Vec<ListenAddress> {
        self.listen_addresses
            .lock()
            .iter()
            .map(|(listen_address, _)| listen_address.clone())
            .collect()
    }

    fn open_listeners(self: &Arc<Self>) {
        let Some(world) = self.world.borrow().clone() else {
            return;
        };
        let listen_addresses = world.catalog.listen_addresses(&self.machine.means());
        let errors = self.machine.listen(&listen_addresses, self);
        *self.listen_addresses.lock() = listen_addresses.into_iter().zip(errors).collect();
    }

    /// Lets this node look at its machine again now.
    pub(crate) fn survey_soon(&self) {
        self.survey.lock().1 = Instant(0);
        self.wake.notify_one();
    }

    /// Repeats the survey if the catalog has changed, or if it is older than `age_max`.
    async fn renew_survey(&self, age_max: Duration) {
        let now = self.node.cluster().now();
        let (old, taken) = self.survey.lock().clone();
        let Some(world) = self.world.borrow().clone() else {
            return;
        };

        let libraries = world
            .catalog
            .services
            .iter()
            .flat_map(|service| world.libraries(service))
            .map(|(path, _)| path.clone());

        // A trial of CRIU and a look at any file need consent.
        let is_trusted = self.machine.means().allows(ROOT);
        let libraries = BTreeSet::from_iter(libraries.filter(|_| is_trusted));
        let is_complete = old.criu != Some(Trial::Running)
            && libraries
                .iter()
                .all(|path| old.libraries.contains_key(path));
        if world.catalog.edition == old.edition && now.since(taken) < age_max && is_complete {
            return;
        }

        let specs = world
            .catalog
            .services
            .iter()
            .map(|service| service.spec.clone());
        let specs = specs
            .map(|spec| {
                if is_trusted {
                    spec
                } else {
                    Spec {
                        keep: None,
                        hold: false,
                        troupe: None,
                        ..spec
                    }
                }
            })
            .collect();

        let known = old.stray_instances.unwrap_or_default();
        let (found, instances, writers) = tokio::join!(
            timeout(SURVEY_TIME_MAX, self.machine.survey(specs, libraries)),
            Box::pin(self.survey_instances(&world, &known, SURVEY_TIME_MAX)),
            Box::pin(timeout(SURVEY_TIME_MAX, self.survey_writers(&world))),
        );
        let mut last = self.survey.lock();
        *last = (
            Survey {
                edition: world.catalog.edition,
                stray_instances: Some(instances),
                outside_writers: writers.unwrap_or(old.outside_writers),
                ..found.unwrap_or_else(|_| last.0.clone())
            },
            now,
        );
    }

    pub(crate) fn set_stage(&self, group: &Name, stage: Stage) {
        self.groups
            .send_if_modified(|groups| groups.insert(group.clone(), stage) != Some(stage));
    }

    /// Reads the state.
    pub(crate) async fn refresh(&self) -> Outcome<Arc<World>> {
        let _one = self.reading.lock().await;
        self.read().await
    }

    async fn read(&self) -> Outcome<Arc<World>> {
        let now = self.node.cluster().now();
        let since = self
            .unread
            .lock()
            .get_or_insert_with(|| {
                (
                    now,
                    format!("file system {} does not answer", store::FS_NAME),
                )
            })
            .0;

        let world = Box::pin(World::load(&self.node)).await.map(Arc::new);
        *self.unread.lock() = world
            .as_ref()
            .err()
            .map(|error| (since, error.message.clone()));
        self.calls.route(world.clone()?.routes());
        self.world.send_replace(Some(world.clone()?));
        self.save_descriptions(&world.clone()?);
        world
    }

    /// Lets all nodes read the state again.
    pub(crate) fn announce(&self) {
        let notices = self.node.notices();
        self.node.spawn(async move { notices.tell(CHANGED).await });
        self.wake.notify_one();
    }

    /// Returns when the offers of all nodes are up to date.
    pub(crate) async fn gather_offers(&self) {
        let notices = self.node.notices();
        tokio::join!(notices.tell(OFFER), self.renew_offer());
    }

    pub(crate) async fn renew_offer(&self) {
        if self.has_agent.load(Ordering::Relaxed) {
            self.renew_survey(Duration::ZERO).await;
            let _ = timeout(OFFER_TIME_MAX, self.offer()).await;
        }
    }

    /// Returns when all nodes guard the units of the newest catalog, and no others.
    pub(crate) async fn gather_guards(&self) {
        let notices = self.node.notices();
        tokio::join!(notices.tell(GUARD), self.renew_guards());
    }

    async fn renew_guards(&self) {
        let renewed = async { self.refresh().await.ok().and_then(|_| self.guard()) };
        if self.has_agent.load(Ordering::Relaxed)
            && let Ok(Some(guarded)) = timeout(OFFER_TIME_MAX, renewed).await
        {
            let _ = timeout(OFFER_TIME_MAX, guarded).await;
        }
    }

    /// See [`Machine::guard`]. The borrow keeps an older state from overtaking a newer one.
    fn guard(&self) -> Option<cluster::BoxFuture<'static, ()>> {
        let world = self.world.borrow();
        // A state from before the file system says nothing about its catalog.
        let current = world
            .as_ref()
            .filter(|world| store::exists(&world.config) == store::exists(&self.node.config()));
        current.map(|world| {
            self.machine
                .guard(world.guarded(self.node.cluster().local()))
        })
    }

    /// Writes this node's offer if it has changed. Returns whether it has.
    pub(crate) async fn offer(&self) -> Outcome<bool> {
        let mut offered = self.offered.lock().await;
        let store = Store::open(&self.node).await?;
        let (fs, _) = self.node.filesystem(store::FS_NAME).await?;
        let revert = self.node.config().last_revert(fs);
        let life = lock::life(&self.node).ok_or_else(|| Failure::new("this node is no member"))?;
        let offer = Offer {
            life,
            means: self.means(),
            is_closing: self.plans.borrow().closes,
        };

        let current = Some((fs, revert, offer.clone()));
        if *offered == current {
            return Ok(false);
        }

        *offered = None;
        store
            .put(&Offer::key(self.node.cluster().local()), &offer, &|| true)
            .await?;
        *offered = current;
        self.announce();
        Ok(true)
    }

    /// Follows the state, and takes resource groups. Never returns.
    async fn act(self: Arc<Self>) {
        let mut views = self.node.cluster().view();
        let mut free = BTreeMap::new();
        let mut idle = TICKS_MAX;
        let mut said = None;
        loop {
            let view = views.borrow_and_update().clone();
            let has_state = store::exists(&view.config);
            let has_resource_groups = !self.groups.borrow().is_empty();
            self.node
                .cluster()
                .set_role(Role::Services, has_resource_groups);

            if !has_state {
                self.world.send_replace(Some(Arc::new(World {
                    config: view.config.clone(),
                    ..World::default()
                })));
                drop(is_recovered(&view).then(|| self.guard()));
            } else if is_recovered(&view) {
                let must_read = idle >= TICKS_MAX || !free.is_empty();
                if must_read {
                    idle = 0;
                }
                let failure = self.run_round(must_read, &mut free).await.err();
                if failure != said
                    && let Some(failure) = &failure
                {
                    tracing::warn!("this node cannot take services now: {failure}");
                }
                said = failure;
            }

            idle = tokio::select! {
                biased;
                changed = views.changed() => if changed.is_ok() { TICKS_MAX } else { return },
                () = self.wake.notified() => TICKS_MAX,
                () = sleep(TICK), if has_state => idle + 1,
            };
        }
    }

    async fn run_round(
        self: &Arc<Self>,
        must_read: bool,
        free: &mut BTreeMap<(Name, Term), Instant>,
    ) -> Outcome<()> {
        let world = if must_read {
            Some(self.refresh().await)
        } else {
            None
        };
        drop(self.guard());
        self.open_listeners();
        self.renew_survey(SURVEY_AGE_MAX).await;
        for world in world.iter().flatten() {
            self.judge_hooks(world);
        }

        let unrehearsed = self.rehearse();
        // A new offer wakes this task again, and can change the choice.
        if !self.offer().await?
            && let Some(world) = world.transpose()?
        {
            self.take_groups(&world, &unrehearsed, free);
            self.follow_copies(&world);
        }
        Ok(())
    }

    /// `free` remembers since when this node has been a candidate for a resource group, and after
    /// which term.
    fn take_groups(
        self: &Arc<Self>,
        world: &World,
        unrehearsed: &BTreeSet<Name>,
        free: &mut BTreeMap<(Name, Term), Instant>,
    ) {
        let now = self.node.cluster().now();
        let before = std::mem::take(free);
        for (group, wait) in world.place(self.node.cluster().local()) {
            let key = (
                group.clone(),
                world
                    .records
                    .get(&group)
                    .map(|record| record.term)
                    .unwrap_or_default(),
            );
            let since = before.get(&key).copied().unwrap_or(now);
            let is_busy = self.groups.borrow().contains_key(&group) || self.plans.borrow().closes;
            let wait = if unrehearsed.contains(&group) {
                wait.max(rehearsal::TIME_MAX)
            } else {
                wait
            };

            if now.since(since) >= wait && !is_busy {
                self.set_stage(&group, Stage::Passing);
                let builtin = world
                    .catalog
                    .get(&group)
                    .filter(|service| service.is_builtin())
                    .cloned();
                self.node
                    .spawn(self.clone().take_group(group, key.1, builtin));
            }

            free.insert(key, since);
        }
    }

    /// The services and their problems. This never waits long.
    pub async fn overview(self: &Arc<Self>) -> Overview {
        if !store::exists(&self.node.config()) || !self.node.cluster().lease_valid() {
            return Overview::without_catalog(&self.node.config());
        }

        let fresh = async {
            let one = self.reading.clone().lock_owned().await;
            let this = self.clone();
            // The read continues without this caller, and serves the next one.
            self.node
                .spawn(async move { drop((this.read().await, one)) });
            drop(self.reading.lock().await);
        };
        let _ = timeout(REPORT_TIME_MAX, fresh).await;

        if let Some((_, why)) = self
            .unread
            .lock()
            .as_ref()
            .filter(|(since, _)| self.node.cluster().waited_since(*since) >= READ_TIME_MAX)
        {
            return Overview::unknown(why);
        }

        let world = self.world.borrow().clone();
        let unread = || {
            store::require_within_reach(&self.node.config())
                .err()
                .map(|error| Overview::unknown(&error.message))
        };
        world
            .map(|world| world.without_dead_owners(&self.node.config()).overview())
            .or_else(unread)
            .unwrap_or_default()
    }

    /// Prepares the supervisors for a restart of the daemon. Pass the locks on while the result
    /// exists.
    ///
    /// # Errors
    /// If the restart would harm a service, unless it `must` happen.
    pub async fn expect_restart(self: &Arc<Self>, must: bool) -> Outcome<Restarting> {
        let can_mark = if self.groups.borrow().is_empty() {
            Ok(())
        } else {
            store::require_within_reach(&self.node.config())
        };

        // A change that has stopped services must also start them again.
        let _editing = timeout(OFFER_TIME_MAX, self.editing.clone().lock_owned())
            .await
            .ok();
        if !must {
            can_mark.clone()?;
            _editing.as_ref().ok_or_else(|| {
                Failure::new("a command on this node is changing the services; try again after it")
            })?;
        }

        let restarting = Restarting {
            services: self.clone(),
            _editing,
            _restart_lock: self.restart_lock.clone().write_owned().await,
        };
        self.plans.send_modify(|plans| plans.restarts = true);

        if can_mark.is_ok() {
            let _ = self
                .groups
                .subscribe()
                .wait_for(|groups| groups.values().all(|stage| *stage != Stage::Held))
                .await;
        }
        Ok(restarting)
    }

    /// Stops this node's services, so that other nodes take them at once. Call this before the
    /// mounts end.
    pub async fn close(&self) {
        self.plans.send_modify(|plans| plans.closes = true);
        if !self.plans.borrow().has_resumed || !store::exists(&self.node.config()) {
            return self.strike_all();
        }

        // Without a service lease the programs are frozen, and cannot end.
        let is_alone = async {
            let cluster = self.node.cluster();
            while cluster.now() < cluster.lease_until() + self.timeouts().waits.lease {
                sleep(TICK).await;
            }
        };
        let mut groups = self.groups.subscribe();
        let own = async {
            let _ = groups
                .wait_for(|groups| groups.values().all(|stage| *stage == Stage::Cleared))
                .await;
            let _ = timeout(OFFER_TIME_MAX, groups.wait_for(BTreeMap::is_empty)).await;
        };
        let ended = async { tokio::join!(self.renew_offer(), own, self.outlast_others()) };

        tokio::select! {
            biased;
            _ = timeout(CLOSE_TIME_MAX, ended) => {}
            () = is_alone => {}
        }

        let left: Vec<Name> = self.groups.borrow().keys().cloned().collect();
        for group in &left {
            self.machine.clear(group).await;
        }
    }

    /// Waits while other nodes stop their services. If all nodes stop at once, those still need a
    /// majority.
    async fn outlast_others(&self) {
        let began = tokio::time::Instant::now();
        while let Ok(Ok(world)) = timeout(OFFER_TIME_MAX, self.refresh()).await {
            let mut others = world
                .holders
                .iter()
                .filter(|(_, (node, _))| *node != self.node.cluster().local())
                .peekable();
            let may_stop = others.peek().is_some() && began.elapsed() < CLOSE_NEWS;
            let stops = others.any(|(group, (node, _))| {
                world.offers.get(node).is_some_and(Offer::is_stopping)
                    || world
                        .live(group)
                        .is_some_and(|record| record.progress.is_leaving)
            });
            if !may_stop && !stops {
                return;
            }

            sleep(TICK / 5).await;
        }
    }
}
