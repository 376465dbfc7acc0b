//! Keeps a disk's copy of the configuration current, and lets those wait who depend on a change.
//!
//! If all nodes lose their Raft state, the cluster continues from these copies. A change that no
//! disk carries is then undone.
//!
//! Invariants:
//! - A disk takes part in an epoch, gets blocks of a new mirror, or clears an area only after it
//!   carries that change.
//! - A disk that is too small for a configuration keeps its old one, and its label says so before
//!   any wait ends.
//! - No wait outlasts a disk that has failed, does not respond or lacks space.
//! - A node that replays its log never replaces a later configuration on its disks.
//! - A disk keeps the proof of a time that the cluster has forgotten, until a recovery notes it.
//!
//! Excludes: the format of a copy (`config_copy`), and the waits for several disks
//! (`server::carriers`, `client::carriers`).

use super::Disk;
use crate::shell::config_copy::Carried;
use crate::shell::devices::patient::Condition;
use crate::shell::tasks::Tasks;
use cluster::config::{Config, PoolCommand};
use cluster::node::StorePosition;
use cluster::{Cluster, Command, DiskId, View, watch};
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The pause between two writes that no caller waits for. Changes come in bursts when copies catch
/// up.
const PAUSE: Duration = Duration::from_millis(250);

/// The pause before a disk reports its space again.
const REPORT_RETRY: Duration = Duration::from_secs(10);

/// The progress of the task that writes one disk's copy.
pub(super) struct Rounds {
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

            let is_outgrown = disk.with(|core| core.label().is_outgrown);
            disk.rounds.served.send_replace(Served {
                callers,
                is_carried: carried.is_some() && !is_outgrown,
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

/// Tells the cluster how much space a disk has for the configuration, whenever it wants to know.
pub(crate) async fn report_space(id: DiskId, disk: Arc<Disk>, cluster: Arc<dyn Cluster>) {
    let mut views = cluster.view();
    let is_wanted = |view: &Arc<View>| view.member && view.config.awaits_config_space_of(id);
    while views.wait_for(is_wanted).await.is_ok() {
        match Carried::read(&*disk.device()).await {
            Ok(carried) => {
                let report = Command::Pool(PoolCommand::NoteConfigSpace(id, carried.space_bytes()));
                if let Err(error) = cluster.propose(report).await {
                    tracing::warn!(
                        "cannot report the space for the configuration on {id}: {error}"
                    );
                }
            }
            Err(error) => tracing::warn!("cannot read the label of {id}: {error}"),
        }
        tokio::time::sleep(REPORT_RETRY).await;
    }
}

/// Only a member knows that its configuration is current.
async fn store(
    id: DiskId,
    disk: &Arc<Disk>,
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

    // If the label cannot be written, the disk reports its failure to the cluster.
    let has_it = carried.config.as_ref() == Some(&**config);
    if is_needed && !has_it {
        disk.note_outgrown(true).await;
    } else if has_it && *member {
        disk.note_outgrown(false).await;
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
