//! Runs the collector by itself after a node has died or restarted, or a copy has been stale.
//!
//! Each node sweeps the mirrors whose first current copy it has, batch by batch, with long pauses.
//! The state directory keeps its position. So a sweep reaches the end even if nodes restart more
//! often than it takes.
//!
//! Invariants:
//! - It works only while each copy of the file system is current, or has been absent for longer
//!   than the wait of the healing. An absent copy that may be the better one has no such excuse,
//!   because its files would look like leaks.
//! - After an accepted loss, it waits for the repair and for `pulsar losses ack`.
//! - It holds the collector's token for one batch at a time. So a command's run or a repair takes
//!   precedence.

use crate::base::task_locks::TASK;
use crate::base::{Lives, lives_of};
use crate::space::SpaceTopic;
use cluster::config::{Absentees, Config};
use cluster::shell::pace::{Pace, Share};
use cluster::{BlockNo, Epoch, FsId, NodeId, VecMap};
use cluster::{DiskId, VecSet};
use failure::{Context, Outcome};
use fs::upkeep::gc::{GcOptions, GcReport};
use reports::events::Kind;
use serde::{Deserialize, Serialize};
use sld::{Mode, ObjectId};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const FILE: &str = "collector.json";
/// How often the daemon checks whether a sweep is due or can continue.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const SHARE: Share = Share {
    factor: 9,
    pause_max: Duration::from_secs(10),
};
const SAVE_EVERY: Duration = Duration::from_secs(60);
/// With more skipped objects, the damage needs a person. Files without a name prove none: a crash
/// during `rm` leaves many.
const SKIPPED_MAX: u64 = 1000;

/// The latest sweep of a file system.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Sweep {
    /// The nodes when the sweep began.
    lives: Lives,
    /// The disks that were absent at that time. With others, the nodes share the mirrors anew.
    #[serde(default)]
    absent_disks: VecSet<DiskId>,
    /// The epoch of the last revert at that time.
    #[serde(default)]
    revert: Epoch,
    /// Whether a copy has been stale since then. Overwrites leak blocks when a copy falls behind.
    #[serde(default)]
    has_seen_stale_copy: bool,
    /// Where the sweep continues; `None` if it has ended.
    position: Option<BlockNo>,
    freed: u64,
    rescued: u64,
    skipped: u64,
}

/// What decides whether a file system needs another sweep.
#[derive(Debug, Default)]
struct Circumstances {
    lives: Lives,
    absent_disks: VecSet<DiskId>,
    /// The epoch of the last revert.
    revert: Epoch,
    has_stale_copy: bool,
}

impl Circumstances {
    fn of(config: &Config, fs: FsId) -> Circumstances {
        Circumstances {
            lives: lives_of(config),
            absent_disks: config.absentees().disks,
            revert: config.last_revert(fs).epoch,
            has_stale_copy: config.has_older_copy(fs),
        }
    }
}

impl Sweep {
    /// Adds a batch. Ends the sweep if it finds much damage.
    fn add(&mut self, batch: &GcReport) {
        self.freed += batch.leaked + batch.orphans + batch.truncations;
        self.rescued += batch.rescued;
        self.skipped += batch.skipped;
        self.position = batch.next.filter(|_| self.skipped <= SKIPPED_MAX);
    }

    /// Begins again if the sweep has ended, and blocks may have leaked since it began. A revert
    /// undoes its work, so it then begins again at once.
    fn renew(&mut self, now: &Circumstances) {
        // A sweep spares these leaks until the stale copy has caught up, which can take weeks.
        let has_caught_up = self.has_seen_stale_copy && !now.has_stale_copy;
        let has_other_members = self.lives != now.lives || self.absent_disks != now.absent_disks;
        let may_have_leaked = has_other_members || has_caught_up;
        let is_due = self.position.is_none() && may_have_leaked;
        if is_due || self.revert < now.revert {
            *self = Sweep {
                lives: now.lives.clone(),
                absent_disks: now.absent_disks.clone(),
                revert: now.revert,
                has_seen_stale_copy: now.has_stale_copy,
                position: Some(BlockNo::default()),
                ..Sweep::default()
            };
        }
    }

    fn describe(&self, name: &str) -> String {
        let Sweep {
            freed,
            rescued,
            skipped,
            ..
        } = self;
        let state = match self.position {
            Some(block) => format!("is at block {block}"),
            None if *skipped > SKIPPED_MAX => {
                "has stopped, because it has found much damage".into()
            }
            None => "has ended".into(),
        };
        let advice = if self.needs_attention() {
            format!("; run 'pulsar fsck {name}'")
        } else {
            String::new()
        };
        format!(
            "{name}: the automatic sweep {state}; {freed} leftovers freed, {rescued} files moved \
             to lost+found, {skipped} skipped{advice}"
        )
    }

    fn needs_attention(&self) -> bool {
        self.skipped > 0
    }
}

fn may_sweep(config: &Config, fs: FsId, overdue: &Absentees) -> bool {
    let excused = config.excusable_for_collector(overdue);
    let mut mirrors = config.mirrors.iter().filter(|(_, mirror)| mirror.fs == fs);
    mirrors.all(|(id, _)| config.has_copies_except(*id, &excused))
}

/// The first block at or after `from` that a node must sweep.
fn share_from(config: &Config, fs: FsId, node: NodeId, from: BlockNo) -> Option<BlockNo> {
    config
        .mirrors
        .range(from.mirror..)
        .find_map(|(id, mirror)| {
            let start = from.max(BlockNo::new(*id, 0));
            let first = mirror.members.iter().find(|copy| config.is_current(copy))?;
            (mirror.fs == fs
                && config.node_of(first.disk) == Some(node)
                && start.index < mirror.blocks)
                .then_some(start)
        })
}

async fn collect_batch(topic: &SpaceTopic, name: &str, from: BlockNo) -> Outcome<GcReport> {
    let what = || format!("garbage collection cannot continue in {name}");
    let (id, fs) = topic.mounts.filesystem_until_revert(name).await?;
    let _lock = fs
        .disk()
        .acquire(&[(ObjectId::Task(id.0, TASK), Mode::Shared)])
        .await
        .context(what)?;
    let fs = fs.for_purpose(sld::Purpose::Upkeep);

    fs.collect(
        GcOptions {
            from: Some(from),
            is_automatic: true,
            dry_run: false,
        },
        &mut |_| false,
    )
    .await
    .context(what)
}

/// Continues a sweep by one batch. Returns whether the sweep has ended.
async fn advance(topic: &SpaceTopic, name: &str, sweep: &mut Sweep, from: Option<BlockNo>) -> bool {
    let mut pace = Pace::new(SHARE, None);
    let batch = match from {
        Some(from) => collect_batch(topic, name, from).await,
        None => Ok(GcReport::default()),
    };
    match batch {
        Ok(batch) => sweep.add(&batch),
        Err(error) => {
            tracing::warn!("{error}");
            sleep(SHARE.pause_max).await;
        }
    }

    if sweep.position.is_none() && sweep.freed + sweep.rescued + sweep.skipped > 0 {
        topic.base.events().add(
            Kind::Task,
            sweep.needs_attention(),
            format!("collector: {}", sweep.describe(name)),
        );
    }

    topic
        .collector
        .sweeps
        .lock()
        .insert(name.into(), sweep.describe(name));
    pace.rest().await;
    sweep.position.is_none()
}

async fn save(topic: &SpaceTopic, sweeps: &VecMap<FsId, Sweep>) {
    let json = serde_json::to_vec(sweeps).expect("JSON encodes the numbers of a sweep");
    topic.base.host.save(FILE, json).await;
}

/// Sweeps until the node stops. It works only after no node has come or gone for `quiet`.
pub(crate) async fn run(topic: Arc<SpaceTopic>, quiet: Duration) {
    let mut sweeps: VecMap<FsId, Sweep> =
        serde_json::from_slice(&topic.base.host.read(FILE).unwrap_or_default()).unwrap_or_default();
    let mut lives = Lives::new();
    let mut changed = Instant::now();
    let mut saved = Instant::now();
    loop {
        let config = topic.base.config();
        if lives != lives_of(&config) {
            lives = lives_of(&config);
            changed = Instant::now();
        }

        for (id, sweep) in &mut sweeps {
            sweep.has_seen_stale_copy |= config.has_older_copy(*id);
        }

        let overdue = topic.redundancy.overdue(&config);
        let mut is_idle = true;
        for (id, info) in config
            .filesystems
            .iter()
            .filter(|(id, info)| info.formatted && may_sweep(&config, **id, &overdue))
        {
            if changed.elapsed() < quiet || !topic.base.cluster().lease_valid() {
                break;
            }
            if topic.damage.keeps_remains(*id) {
                continue;
            }

            let sweep = sweeps.entry(*id).or_default();
            sweep.renew(&Circumstances::of(&config, *id));
            let Some(position) = sweep.position else {
                continue;
            };

            is_idle = false;
            let from = share_from(&config, *id, topic.base.cluster().local(), position);
            if advance(&topic, &info.name, sweep, from).await || saved.elapsed() > SAVE_EVERY {
                sweeps.retain(|id, _| config.filesystems.contains_key(id));
                save(&topic, &sweeps).await;
                saved = Instant::now();
            }
        }

        if is_idle {
            sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::Command;
    use cluster::Incarnation;
    use cluster::MirrorId;

    #[test]
    fn each_mirror_has_one_sweeping_node() {
        let mut config = reports::testing::three();
        config.apply(&Command::DiskFault { disk: DiskId(2) });
        config.nodes.remove(&NodeId(2));
        for (id, mirror) in &config.mirrors {
            let start = BlockNo::new(*id, 5);
            assert_eq!(
                config
                    .nodes
                    .keys()
                    .filter(|node| share_from(&config, mirror.fs, **node, start) == Some(start))
                    .count(),
                1
            );
        }
    }

    #[test]
    fn restarts_never_reset_a_running_sweep() {
        let lives = |incarnation| Circumstances {
            lives: Lives::from([(NodeId(1), Incarnation(incarnation))]),
            ..Circumstances::default()
        };
        let mut sweep = Sweep::default();
        let next = Some(BlockNo::new(MirrorId(1), 7));
        sweep.renew(&lives(1));
        sweep.add(&GcReport {
            next,
            ..GcReport::default()
        });

        let mut sweep: Sweep =
            serde_json::from_slice(&serde_json::to_vec(&sweep).unwrap()).unwrap();
        for expected in [next, Some(BlockNo::default()), None] {
            sweep.renew(&lives(2));
            assert_eq!(sweep.position, expected);
            sweep.add(&GcReport::default());
        }
    }

    #[test]
    fn each_revert_restarts_the_sweep_once() {
        let middle = Some(BlockNo::new(MirrorId(1), 7));
        let mut sweep = Sweep::default();
        for expected in [Some(BlockNo::default()), middle] {
            sweep.position = middle;
            sweep.renew(&Circumstances {
                revert: Epoch(9),
                ..Circumstances::default()
            });
            assert_eq!(sweep.position, expected);
        }
    }

    #[test]
    fn a_dead_disk_causes_two_sweeps() {
        let mut config = reports::testing::three();
        let mut sweep = Sweep::default();
        let mut count_sweeps = |config: &Config| {
            let begins = |_: &u32| {
                sweep.renew(&Circumstances::of(config, FsId(1)));
                sweep.position.take().is_some()
            };
            (0..5).filter(begins).count()
        };
        assert_eq!(count_sweeps(&config), 1);

        let disk = DiskId(2);
        config.apply(&Command::Recovered {
            epoch: config.epoch,
        });
        config.apply(&Command::DiskFault { disk });
        config.apply(&Command::Recovered {
            epoch: config.epoch,
        });
        assert!(!may_sweep(&config, FsId(1), &Absentees::default()));
        assert!(may_sweep(&config, FsId(1), &config.absentees()));
        assert_eq!(count_sweeps(&config), 1);

        for mirror in config.mirrors.values_mut() {
            mirror.members.retain(|copy| copy.disk != disk);
        }
        assert_eq!(count_sweeps(&config), 1);
    }

    /// The first node may have started from an image, which only the missing disk could tell.
    #[test]
    fn no_sweep_trusts_a_possible_image() {
        let mut config = reports::testing::three();
        config.apply(&Command::Recovered {
            epoch: config.epoch,
        });
        let node = NodeId(1);
        config.apply(&Command::NodeUp {
            node,
            incarnation: Incarnation(9),
            addr: config.nodes[&node].addr.clone(),
        });
        config.apply(&Command::DiskMissing { disk: DiskId(2) });
        config.apply(&Command::Recovered {
            epoch: config.epoch,
        });

        let overdue = config.absentees();
        assert!(config.has_copies_except(MirrorId(1), &overdue));
        assert!(!may_sweep(&config, FsId(1), &overdue));
    }

    #[test]
    fn only_damage_stops_it() {
        let mut sweep = Sweep::default();
        let next = Some(BlockNo::default());
        sweep.add(&GcReport {
            rescued: 100_000,
            next,
            ..GcReport::default()
        });
        assert!(sweep.position.is_some() && !sweep.needs_attention());

        sweep.add(&GcReport {
            skipped: SKIPPED_MAX + 1,
            next,
            ..GcReport::default()
        });
        assert!(sweep.position.is_none() && sweep.needs_attention());
    }
}
