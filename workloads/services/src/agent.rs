//! A node's part in the services, from its start to its end: it follows the state, takes the
//! resource groups that fall to it, and passes each client on to its product.
//!
//! Invariants:
//! - A node that allows no user, and has inherited neither a group nor a guard, runs no task here.
//! - No lock is taken or released while the daemon hands its locks to the next one.
//!
//! Excludes: one group's term (`owner`), and the commands (`admin`).

use crate::base::offer::OFFER_TIME_MAX;
use crate::base::survey::SURVEY_AGE_MAX;
use crate::base::{Services, Stage, is_recovered, rehearsal};
use crate::catalog::Term;
use crate::catalog::listen_address::ListenAddress;
use crate::lock::{self, Lock};
use crate::machine::{ClientServer, Connection};
use crate::name::Name;
use crate::report::Overview;
use crate::spec::Kind;
use crate::store;
use crate::world::{Offer, World};
use cluster::node::Role;
use cluster::{BoxFuture, Instant};
use failure::{Failure, Outcome};
use kv::Ending;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{OwnedMutexGuard, OwnedRwLockWriteGuard};
use tokio::time::{sleep, timeout};

/// How often the node looks at its own means.
const TICK: Duration = Duration::from_millis(500);
/// The node reads the state after this many ticks without a notice. The reads come from its cache.
const TICKS_MAX: u32 = 10;
/// A daemon that stops waits this long for the other owners to say that they stop too.
const CLOSE_NEWS: Duration = Duration::from_millis(1500);
/// How long a daemon that stops waits for its services.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(120);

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

impl Services {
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
            self.node.events().warn(reports::events::Kind::Daemon, text);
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
        let server: Weak<dyn ClientServer> = Arc::<Services>::downgrade(self);
        let errors = self.machine.listen(&listen_addresses, &server);
        *self.listen_addresses.lock() = listen_addresses.into_iter().zip(errors).collect();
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

        self.refresh_briefly().await;
        if let Some(why) = self.why_unreadable() {
            return Overview::unknown(&why);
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

    /// Lets this node's services begin to stop. The node takes no more until its next daemon.
    pub fn begin_close(&self) {
        self.plans.send_modify(|plans| plans.closes = true);
        self.wake.notify_one();
    }

    /// Stops this node's services, so that other nodes take them at once. Call this before the
    /// mounts end.
    pub async fn close(&self) {
        self.begin_close();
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

impl ClientServer for Services {
    fn serve_client<'a>(
        &'a self,
        listen_address: &'a ListenAddress,
        connection: Connection<'a>,
        pause: BoxFuture<'a, ()>,
    ) -> BoxFuture<'a, Ending> {
        let stream = (connection.reader, connection.writer);
        match listen_address.kind {
            Kind::Troupe => Box::pin(self.serve_troupe(listen_address, stream, pause)),
            _ => Box::pin(self.serve_store(listen_address, connection.session, stream, pause)),
        }
    }
}
