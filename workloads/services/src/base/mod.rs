//! [`Services`]: the state that all tasks and commands share on one node, and the reads that keep
//! it current. The layers above add their methods to it.
//!
//! - `offer` publishes what this machine can run. `survey`, `rehearsal` and `hooks` find that out.
//! - `questions` asks and answers the other nodes, and `answers` talks to the client of a command.
//! - `safety` creates the file systems of this layer.
//!
//! Invariant: when the node loses its locks, its supervisors and their programs are killed before
//! any call of theirs can continue.

pub(crate) mod answers;
mod hooks;
pub(crate) mod offer;
pub(crate) mod questions;
pub(crate) mod rehearsal;
pub(crate) mod safety;
pub(crate) mod survey;

use crate::calls::Calls;
use crate::catalog::listen_address::ListenAddress;
use crate::machine::Machine;
use crate::name::Name;
use crate::world::{Offer, World};
use crate::{lock, store};
use cluster::config::Revert;
use cluster::{Instant, Layer, Timing, View, watch};
use failure::{Failure, Outcome};
use hooks::LateHook;
use node::Node;
use parking_lot::Mutex;
use rehearsal::Series;
use safety::Safety;
use sld::ObjectId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;
use survey::LastSurvey;
use tokio::sync::{Notify, RwLock};
use tokio::time::timeout;

/// How long a command waits for the state.
const LOOK_TIME_MAX: Duration = Duration::from_secs(20);
/// The notice that the state has changed.
const CHANGED: ObjectId = ObjectId::Task(u32::MAX - 2, 2);
/// The notice that asks each node to bring its offer up to date.
const OFFER: ObjectId = ObjectId::Task(u32::MAX - 2, 3);
/// The notice that asks each node to guard the units of the newest catalog.
const GUARD: ObjectId = ObjectId::Task(u32::MAX - 2, 8);
/// How long a report waits for the state.
const REPORT_TIME_MAX: Duration = Duration::from_millis(600);
/// A report uses an older state until a read has taken this long.
const READ_TIME_MAX: Duration = Duration::from_secs(10);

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

/// The daemon's plans.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Plans {
    pub has_resumed: bool,
    pub restarts: bool,
    pub closes: bool,
}

/// The reads of the state since the last successful one.
struct Unread {
    /// The start of the first.
    since: Instant,
    /// The last error.
    why: String,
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
    /// See [`crate::Means::listen_addresses`].
    pub(crate) listen_addresses: Mutex<Vec<(ListenAddress, Option<String>)>>,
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
    /// `None` after a read has succeeded, until the next one begins.
    unread: Mutex<Option<Unread>>,
    /// The offer that is durable, with its file system and the last revert of that.
    offered: tokio::sync::Mutex<Option<(cluster::FsId, Revert, Offer)>>,
    survey: Mutex<LastSurvey>,
    pub(crate) safety: Safety,
    pub(crate) rehearsals: Mutex<BTreeMap<Name, Series>>,
    pub(crate) late_hooks: Mutex<BTreeMap<Name, LateHook>>,
    pub(crate) has_agent: AtomicBool,
    pub(crate) wake: Notify,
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

    /// The directories of the services that this node runs, from the root of a file system.
    pub fn own_directories(&self, fs: cluster::FsId) -> Vec<std::path::PathBuf> {
        let Some(world) = self.world.borrow().clone() else {
            return Vec::new();
        };

        let groups = self.groups.borrow();
        let services = world.catalog.services.iter();
        let own = services.filter(|service| groups.contains_key(&service.group));
        let places = own.flat_map(|service| service.places());
        let here = places.filter(|(home, _)| *home == fs);
        Vec::from_iter(here.map(|(_, dir)| dir.to_owned()))
    }

    /// The timings in force now.
    pub(crate) fn timeouts(&self) -> cluster::config::Timeouts {
        self.node.config().timeouts(self.initial_timing)
    }

    fn listen(self: &Arc<Self>) {
        let weak = Arc::downgrade(self);
        self.node.base.locks().0.on_lost(Box::new(move |objects| {
            let Some(this) = weak.upgrade() else {
                return false;
            };
            if objects.contains(&lock::GROUPS) {
                this.strike_all();
            }
            true
        }));

        let weak = Arc::downgrade(self);
        self.node.base.notices().on_notice(Box::new(move |object| {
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
        self.node
            .base
            .answer_for_services(Arc::new(move |question| {
                let this = weak.upgrade();
                Box::pin(async move {
                    let this = this?;
                    this.answer(serde_json::from_value(question).ok()?).await
                })
            }));
    }

    pub(crate) fn strike_all(&self) {
        let groups: Vec<Name> = self.groups.borrow().keys().cloned().collect();
        for group in &groups {
            self.machine.strike(group);
        }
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

    /// Starts a read, and waits for it only as long as a report may.
    pub(crate) async fn refresh_briefly(self: &Arc<Self>) {
        let fresh = async {
            let one = self.reading.clone().lock_owned().await;
            let this = self.clone();
            // The read continues without this caller, and serves the next one.
            self.node
                .spawn(async move { drop((this.read().await, one)) });
            drop(self.reading.lock().await);
        };
        let _ = timeout(REPORT_TIME_MAX, fresh).await;
    }

    /// Says why the last state is too old for a report, if it is.
    pub(crate) fn why_unreadable(&self) -> Option<String> {
        let unread = self.unread.lock();
        let Unread { since, why } = unread.as_ref()?;
        (self.node.cluster().waited_since(*since) >= READ_TIME_MAX).then(|| why.clone())
    }

    async fn read(&self) -> Outcome<Arc<World>> {
        let now = self.node.cluster().now();
        let unanswered = || Unread {
            since: now,
            why: format!("file system {} does not answer", store::FS_NAME),
        };
        let since = self.unread.lock().get_or_insert_with(unanswered).since;

        let loaded = Box::pin(World::load(&self.node)).await;
        *self.unread.lock() = loaded.as_ref().err().map(|error| Unread {
            since,
            why: error.message.clone(),
        });

        let world = Arc::new(loaded?);
        self.calls.route(world.routes());
        self.world.send_replace(Some(world.clone()));
        self.save_descriptions(&world);
        Ok(world)
    }

    /// Lets all nodes read the state again.
    pub(crate) fn announce(&self) {
        let notices = self.node.base.notices();
        self.node.spawn(async move { notices.tell(CHANGED).await });
        self.wake.notify_one();
    }

    /// Reads the state, unless that takes too long.
    pub(crate) async fn look(&self) -> Outcome<Arc<World>> {
        self.look_unless_alone_for(self.timeouts().waits.dead).await
    }

    pub(crate) async fn look_unless_alone_for(&self, limit: Duration) -> Outcome<Arc<World>> {
        let cluster = self.node.cluster();
        // A lease also ends during an election, and while a new daemon waits for its first one.
        let is_alone = async {
            let mut since = cluster.now();
            while cluster.waited_since(since) < limit {
                since = if cluster.lease_valid() {
                    cluster.now()
                } else {
                    since
                };
                tokio::time::sleep(self.timeouts().waits.heartbeat).await;
            }
        };

        let why = tokio::select! {
            biased;
            read = self.refresh() => return read,
            () = is_alone => "it has no majority",
            () = tokio::time::sleep(LOOK_TIME_MAX) => "their file system is out of reach",
        };
        Err(Failure::new(format!(
            "this node cannot read the state of the services, because {why}; see 'pulsar status'"
        )))
    }
}
