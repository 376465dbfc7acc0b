//! Keeps the disks' copies of the configuration current, and lets those wait who depend on a
//! change.
//!
//! If all nodes lose their Raft state, the cluster continues from these copies. A change that no
//! disk carries is then undone.
//!
//! Invariants:
//! - A disk takes part in an epoch, gets blocks of a new mirror, or clears an area only after it
//!   carries that change.
//! - A node sends no write while it knows of a deleted snapshot that the disks still list. The
//!   write would not keep its blocks.
//! - A mirror on flash waits only for flash. Its own disks then carry the change, and the cluster
//!   never continues by itself from disks that disagree.
//! - No wait outlasts a disk that has failed, does not respond or lacks space.
//! - A node that replays its log never replaces a later configuration on its disks.
//! - A disk keeps the proof of a time that the cluster has forgotten, until a recovery notes it.
//!
//! Excludes: the format of a copy (`config_copy`).

use crate::message::{Reply, Request};
use crate::shell::client::Client;
use crate::shell::config_copy::Carried;
use crate::shell::devices::patient::Condition;
use crate::shell::disk::Disk;
use crate::shell::server::Server;
use crate::shell::tasks::{Tasks, parallel};
use cluster::config::{Class, Config};
use cluster::node::StorePosition;
use cluster::{BoxFuture, Cluster, DiskId, MirrorId, NodeId, VecSet, View, watch};
use parking_lot::Mutex;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;

/// The pause between two writes that no caller waits for. Changes come in bursts when copies catch
/// up.
const PAUSE: Duration = Duration::from_millis(250);
/// After this time, one disk with the change is enough. `pulsar recover` then finds that its
/// configuration is the newest.
const ALL_DISKS_MAX: Duration = Duration::from_secs(3);

/// The disks that must carry a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Carriers {
    All,
    /// The disks of the class `ssd`.
    Flash,
}

impl Carriers {
    /// The disks that the writes to a mirror wait for.
    pub(crate) fn of(config: &Config, mirror: MirrorId) -> Carriers {
        if config.is_on_flash(mirror) {
            Carriers::Flash
        } else {
            Carriers::All
        }
    }

    pub(crate) fn include(self, config: &Config, disk: DiskId) -> bool {
        self == Carriers::All || config.class_of(disk) == Some(Class::Ssd)
    }

    /// The request that makes these disks of a node carry a change.
    pub(crate) fn request(self, newest: MirrorId, position: Option<u64>) -> Request {
        match self {
            Carriers::All => Request::Knows(newest, position),
            Carriers::Flash => Request::KnowsOnFlash(newest, position),
        }
    }
}

/// The progress of the task that writes one disk's copy.
pub(crate) struct Rounds {
    /// The number of callers that have asked for a round.
    asked: watch::Sender<u64>,
    served: watch::Sender<Served>,
    /// The configuration that the first round has found.
    found: OnceLock<Option<Config>>,
}

/// The result of the last round.
#[derive(Clone, Copy, Default)]
struct Served {
    /// The number of callers that the rounds have served so far.
    callers: u64,
    /// Whether the disk then carried the configuration.
    is_carried: bool,
}

/// A disk without a task lets no caller wait.
const NO_TASK: Served = Served {
    callers: u64::MAX,
    is_carried: false,
};

impl Default for Rounds {
    fn default() -> Rounds {
        Rounds {
            asked: watch::Sender::new(0),
            served: watch::Sender::new(NO_TASK),
            found: OnceLock::new(),
        }
    }
}

/// Ends the waits when the task ends.
struct Running(Arc<Disk>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.rounds.served.send_replace(NO_TASK);
    }
}

/// Writes each new configuration to a disk. The task never gives a write up: only a write that has
/// waited for space tells the disk that there is space again.
pub(crate) fn follow(
    id: DiskId,
    disk: Arc<Disk>,
    mut views: watch::Receiver<Arc<View>>,
    cluster: Arc<dyn Cluster>,
    tasks: &Tasks,
) {
    let mut asked = disk.rounds.asked.subscribe();
    disk.rounds.served.send_replace(Served::default());
    let running = Running(disk);
    tasks.spawn(async move {
        let disk = &running.0;
        let mut last = None;
        let mut carried = None;
        let mut scrubs = disk.scrub.subscribe();
        let mut last_scrub = scrubs.borrow().number;
        loop {
            // Each scrub reads the copies again, because a quiet cluster never rewrites them.
            let scrub = scrubs.borrow().number;
            if scrub != last_scrub {
                last_scrub = scrub;
                last = None;
                carried = None;
            }

            let callers = *asked.borrow_and_update();
            let view = views.borrow_and_update().clone();
            let wanted = Some((view.member, view.config.clone()));
            if last != wanted {
                let stored = store(id, disk, carried, &view, cluster.store_position()).await;
                carried = stored
                    .inspect_err(|e| {
                        tracing::warn!("cannot write the configuration to a disk: {e}")
                    })
                    .ok();
                last = wanted;
            }

            disk.rounds.served.send_replace(Served {
                callers,
                is_carried: carried.is_some(),
            });
            let changed = async {
                tokio::time::sleep(PAUSE).await;
                views.changed().await
            };
            tokio::select! {
                biased;
                _ = asked.changed() => {}
                _ = scrubs.wait_for(|record| record.number != last_scrub) => {}
                changed = changed => if changed.is_err() { return },
            }
        }
    });
}

/// Only a member knows that its configuration is current.
async fn store(
    id: DiskId,
    disk: &Disk,
    carried: Option<Carried>,
    View { config, member, .. }: &View,
    position: Option<StorePosition>,
) -> io::Result<Carried> {
    let device = &*disk.device();
    let mut carried = match carried {
        Some(carried) => carried,
        None => Carried::read(device).await?,
    };
    disk.rounds.found.get_or_init(|| carried.config.clone());

    let is_needed = match &carried.config {
        Some(kept) if config.forgotten_time(id, kept).is_some() => false,
        Some(kept) if kept.cluster == config.cluster => {
            let differs = *kept != **config || !carried.is_redundant;
            differs && (*member || kept.rank() < config.rank())
        }
        _ => config.epoch.0 > 0,
    };
    if is_needed {
        carried.replace(device, config, position).await?;
    }

    Ok(carried)
}

/// Waits until a disk carries the configuration that this node knows now. Returns false if the disk
/// cannot take it.
pub(crate) async fn on_disk(disk: &Disk) -> bool {
    let mut served = disk.rounds.served.subscribe();
    let mut condition = disk.condition();
    let mut caller = 0;
    disk.rounds.asked.send_modify(|asked| {
        *asked += 1;
        caller = *asked;
    });

    let is_stalled =
        |condition: &Condition| disk.is_faulted() || *condition != Condition::default();
    tokio::select! {
        biased;
        _ = condition.wait_for(is_stalled) => return false,
        _ = served.wait_for(|served| served.callers >= caller) => {}
    }
    served.borrow().is_carried
}

/// The configuration that a disk carried when this daemon opened it.
pub(crate) async fn at_start(disk: &Disk) -> Option<&Config> {
    if disk.rounds.found.get().is_none() {
        on_disk(disk).await;
    }
    disk.rounds.found.get()?.as_ref()
}

/// Like [`on_disk`], for the carriers here that the cluster uses. Returns the number of those that
/// carry the configuration.
pub(crate) async fn on_own_disks(server: &Server, carriers: Carriers) -> u32 {
    let config = server.view().config.clone();
    let mut disks = server.disks();
    disks.retain(|(id, _)| config.disks.get(id).is_none_or(|disk| !disk.is_out()));
    disks.retain(|(id, _)| carriers.include(&config, *id));
    let waits = disks
        .iter()
        .map(|(_, disk)| -> BoxFuture<'_, bool> { Box::pin(on_disk(disk)) });
    parallel(usize::MAX, waits.collect())
        .await
        .into_iter()
        .map(u32::from)
        .sum()
}

/// Waits until the carriers of all nodes have the configuration that this node knows now.
pub(crate) async fn on_all_disks(client: &Client, carriers: Carriers) {
    let config = client.cluster.view().borrow().config.clone();
    let position = client.cluster.position();
    let carried = Notify::new();
    let others = config.up().into_iter().filter(|node| *node != client.me);
    let waits = others.chain([client.me]).map(|node| -> BoxFuture<'_, ()> {
        let carried = &carried;
        Box::pin(async move {
            if on_disks_of(client, node, carriers, position).await > 0 {
                carried.notify_one();
            }
        })
    });

    tokio::select! {
        biased;
        _ = parallel(usize::MAX, waits.collect()) => {}
        () = async {
            tokio::time::sleep(ALL_DISKS_MAX).await;
            carried.notified().await;
        } => {}
    }
}

/// Returns the number of a node's disks that certainly carry the configuration at a position of the
/// log.
async fn on_disks_of(client: &Client, node: NodeId, carriers: Carriers, position: u64) -> u32 {
    loop {
        let config = client.cluster.view().borrow().config.clone();
        if node != client.me && !config.up().contains(&node) {
            return 0;
        }

        match client
            .ask(
                config.epoch,
                node,
                DiskId(0),
                carriers.request(MirrorId(0), Some(position)),
            )
            .await
        {
            Some((Reply::Index(disks), _)) => return disks,
            _ => client.pause(config.epoch).await,
        }
    }
}

/// Holds this node's writes back until the disks know of each deleted snapshot.
#[derive(Default)]
pub(crate) struct Deletions {
    all: Hold,
    flash: Hold,
    /// The mirrors that only `flash` holds back.
    on_flash: Mutex<VecSet<MirrorId>>,
}

impl Deletions {
    pub(crate) fn follow(&self, config: &Config) {
        let mirrors = config.mirrors.keys().copied();
        let on_flash = mirrors.filter(|mirror| Carriers::of(config, *mirror) == Carriers::Flash);
        *self.on_flash.lock() = on_flash.collect();
    }

    /// Notes the configuration under which a write comes.
    pub(crate) fn check(&self, config: &Config) {
        self.all.check(config);
        if self.all.is_holding() {
            self.flash.check(config);
        }
    }

    pub(crate) fn holds(&self, mirror: MirrorId) -> bool {
        self.all.is_holding()
            && (self.flash.is_holding() || !self.on_flash.lock().contains(&mirror))
    }

    /// Waits until writes are held back for these carriers, and then until they may leave.
    pub(crate) async fn release(&self, client: &Client, carriers: Carriers) {
        let hold = match carriers {
            Carriers::All => &self.all,
            Carriers::Flash => &self.flash,
        };
        hold.release(client, carriers).await;
    }
}

/// The wait for one kind of carriers.
#[derive(Default)]
struct Hold {
    /// A configuration that the disks carry.
    carried: Mutex<Arc<Config>>,
    is_holding: AtomicBool,
    wake: Notify,
}

fn deletes_more(config: &Config, than: &Config) -> bool {
    config
        .snapshots
        .iter()
        .any(|(fs, snapshots)| snapshots.deleted > than.snapshots_of(*fs).deleted)
}

impl Hold {
    fn check(&self, config: &Config) {
        let carried = self.carried.lock();
        if deletes_more(config, &carried) && !self.is_holding.swap(true, Ordering::AcqRel) {
            self.wake.notify_one();
        }
    }

    fn is_holding(&self) -> bool {
        self.is_holding.load(Ordering::Acquire)
    }

    async fn release(&self, client: &Client, carriers: Carriers) {
        self.wake.notified().await;
        let views = client.cluster.view();
        while self.is_holding() {
            let config = views.borrow().config.clone();
            on_all_disks(client, carriers).await;
            let mut carried = self.carried.lock();
            self.is_holding.store(
                deletes_more(&views.borrow().config, &config),
                Ordering::Release,
            );
            *carried = config;
        }
    }
}
