//! `fsck.pulsarfs -p` and `-y`: repairs a file system on the disks of a stopped cluster.
//!
//! The real layers run on a [`Solo`] cluster. So each change reaches all copies through their logs,
//! in the usual order.
//!
//! Invariants:
//! - It writes only if it has all copies, and no daemon can hold any block of them in its cache.
//! - It leaves a reverted file system to the cluster, which alone can finish that repair.
//! - It names each file before it changes that file.
//! - It destroys no older version of lost metadata. Only `pulsar fsck` offers that choice.

use super::Disks;
use super::age::Given;
use super::halves::Ssds;
use super::solo::Solo;
use crate::show::progress::Bar;
use cluster::config::{BlockSpan, Config, DiskHealth, Drainee, Level, MemberState};
use cluster::{BlockNo, BoxFuture, Cluster, DiskId, Epoch, FsId, Incarnation, VecMap, VecSet};
use daemon::host::wall_ns;
use failure::{Context, Failure, Outcome, bail};
use fs::upkeep::check::Progress;
use fs::upkeep::repair::{Announcer, Change};
use fs::{FileSystem, Ino};
use mirror::{BlockHealth, Kind, Mirror, MirrorOptions, OpenDisk};
use reports::answer::TaskReport;
use reports::check::repair::repair;
use reports::check::{place_of, report_of};
use reports::status::node_name;
use sld::Sld;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const TELL_EVERY: Duration = Duration::from_millis(500);
/// The number of lost blocks that one step reads again.
const STEP_BLOCKS: u32 = 256;

/// How far a repair goes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Depth {
    /// It only replaces bad copies with good ones.
    Copies,
    /// It also rebuilds what no copy has.
    Structures,
}

/// Refuses unless disks whose labels have these epochs allow a repair.
fn require_all(config: &Config, fs: FsId, given: &VecMap<DiskId, Epoch>) -> Outcome<()> {
    let refuse = |why: String| Err(Failure::new(why));
    for disk in config.disks.keys() {
        let needed = config.needs(Drainee::Disk(*disk));
        if needed
            .iter()
            .any(|copy| copy.fs == fs && copy.need.is_held())
        {
            return refuse(
                "its copies may have diverged; start all nodes, and follow 'pulsar status'".into(),
            );
        }
    }

    if !config.suspects(fs).is_empty() {
        return refuse("it has reverted, and its automatic repair has not ended".into());
    }

    for copy in config
        .mirrors
        .values()
        .filter(|mirror| mirror.fs == fs)
        .flat_map(|mirror| &mirror.members)
    {
        let node = config.node_of(copy.disk).unwrap_or_default();
        let disk = format!("disk {} of {}", copy.disk, node_name(config, node));
        let Some(epoch) = given.get(&copy.disk) else {
            return refuse(format!("a repair also needs {disk}"));
        };

        let oldest = match copy.state {
            MemberState::InSync => config
                .nodes
                .get(&node)
                .map_or(Epoch(0), |node| node.recovered),
            MemberState::Stale { since } | MemberState::Syncing { since } => since,
        };

        if config
            .disks
            .get(&copy.disk)
            .is_some_and(|disk| disk.health == DiskHealth::Failed)
        {
            return refuse(format!("{disk} has failed"));
        }

        if !(oldest.max(Epoch(1))..=config.epoch).contains(epoch) {
            return refuse(format!(
                "{disk} is older or newer than the configuration on the disks"
            ));
        }
    }

    let stopped: VecSet<_> = given
        .keys()
        .filter(|disk| config.serves(**disk))
        .filter_map(|disk| config.node_of(*disk))
        .collect();
    match config.up().difference(&stopped).next() {
        Some(node) => refuse(format!(
            "node {} may still run, since none of these disks is its own",
            node_name(config, *node)
        )),
        None => Ok(()),
    }
}

/// Prints each change before the repair makes it. A stopped cluster has no other place for that.
struct Terminal<'a> {
    name: &'a str,
    fs: &'a FileSystem,
    bar: &'a Bar,
}

impl Announcer for Terminal<'_> {
    fn announce<'a>(&'a mut self, plan: &'a [(Ino, Change)]) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            for (ino, change) in plan {
                let place = place_of(self.fs, *ino).await;
                let line = format!("{}: {place}: will {change}", self.name);
                self.bar.note(&line);
            }
        })
    }
}

/// The disks of a file system, open for writing.
pub(super) struct WritableDisks {
    name: String,
    id: FsId,
    cluster: Arc<Solo>,
    mirror: Arc<Mirror>,
}

/// A cluster that has not finished its upgrade may go back to its release, so the repair writes
/// nothing that this would misread. Any other cluster must keep the bounds of its trees.
fn sld_options(stopped: &Config) -> sld::Options {
    sld::Options {
        stores_bounds: stopped.level >= Level::FLOOR,
        ..sld::Options::default()
    }
}

impl WritableDisks {
    /// Opens the disks. After an error, the file system is unchanged.
    pub(super) async fn open(disks: &Disks, id: FsId, name: &str) -> Outcome<WritableDisks> {
        if disks.is_outgrown {
            bail!("the configuration has become too large for these disks, which keep an old one");
        }

        let config = &disks.config;
        let mut epochs = VecMap::new();
        for (disk, reader) in &disks.readers {
            let reader = reader.lock().await;
            if reader.is_doubtful() || reader.label().epoch == Epoch(0) {
                bail!("disk {disk} has a damaged log or an old format");
            }
            if reader.label().newest.0 >= config.next.mirror {
                bail!("disk {disk} is newer than the configuration on the disks");
            }
            epochs.insert(*disk, reader.label().epoch);
        }

        require_all(config, id, &epochs)?;
        let options = MirrorOptions {
            is_offline: true,
            ..MirrorOptions::default()
        };
        let mut ssds = Ssds::default();
        let mut open = Vec::new();
        let copies = config
            .mirrors
            .values()
            .filter(|mirror| mirror.fs == id)
            .flat_map(|mirror| &mirror.members);

        for (disk, Given { path, .. }) in disks
            .given
            .iter()
            .filter(|(disk, _)| copies.clone().any(|copy| copy.disk == **disk))
        {
            let device = ssds.open_writable(path, disks.ssd_paths.get(path)).await?;
            let opened = OpenDisk::open_patiently(device, config.cluster, options).await;
            epochs.insert(*disk, opened.epoch());
            open.push((*disk, opened));
        }

        // A daemon may have run since the check.
        require_all(config, id, &epochs)?;
        let cluster = Solo::new(config, id, Incarnation(wall_ns()));
        let mirror = Mirror::start_open(cluster.clone(), open, options)
            .context(|| "cannot open the disks".into())?;
        Ok(WritableDisks {
            name: name.into(),
            id,
            cluster,
            mirror,
        })
    }

    /// Repairs the file system, and closes the disks. `bad` lists blocks with a damaged copy.
    pub(super) async fn repair(
        self,
        depth: Depth,
        bad: BTreeSet<BlockNo>,
        bar: &Bar,
    ) -> Outcome<TaskReport> {
        let what = || format!("cannot repair {}", self.name);
        let disk_failed = || Failure::new(format!("{}: a disk has failed; see 'dmesg'", what()));
        let done = tokio::select! {
            biased;
            () = self.cluster.failure() => Err(disk_failed()),
            done = self.work(depth, bad, bar) => done.context(what),
        };
        self.mirror.shutdown().await;
        done
    }

    /// Whether some lost metadata keeps an older version. A check must have read the metadata.
    async fn has_older_metadata(&self) -> bool {
        let config = self.cluster.view().borrow().config.clone();
        let mut runs = config.lost_blocks.runs_of(&config, self.id);
        runs.extend(self.mirror.lost_news().findings().runs());

        for run in runs {
            for first in run.span.blocks().step_by(STEP_BLOCKS as usize) {
                let count = STEP_BLOCKS.min(run.span.end - first.index);
                let blocks = BlockSpan::new(first, count).blocks().collect();
                for health in self.mirror.recheck(blocks).await {
                    if let BlockHealth::Lost { older, .. } = health
                        && older.is_some_and(|tag| !matches!(tag.kind, Kind::Data | Kind::Kept))
                    {
                        return true;
                    }
                }
            }
        }
        false
    }

    async fn work(
        &self,
        mut depth: Depth,
        bad: BTreeSet<BlockNo>,
        bar: &Bar,
    ) -> Result<TaskReport, fs::FsError> {
        let progress: Progress<'_> = &mut |text, done, total| bar.show(text, done, total);
        let mut most = 0;
        let config = self.cluster.view().borrow().config.clone();
        let sld = Sld::start(
            self.cluster.clone(),
            self.mirror.mirrors(),
            sld_options(&config),
        );

        while tokio::time::timeout(TELL_EVERY, self.cluster.in_sync())
            .await
            .is_err()
        {
            let resyncs = self
                .mirror
                .status()
                .disks
                .into_iter()
                .flat_map(|disk| disk.copies)
                .filter_map(|copy| copy.resync);
            let left: u64 = resyncs.map(|resync| resync.blocks - resync.scanned).sum();
            most = most.max(left);
            progress("updating stale copies", most - left, most);
        }

        for (done, block) in (0..).zip(&bad) {
            progress("replacing damaged copies", done, bad.len() as u64);
            self.mirror.scrub_block(*block).await;
        }

        let fs = FileSystem::mount(
            Arc::new(sld.disk(self.id)),
            Arc::new(|| fs::Time::from_nanos(wall_ns())),
        )
        .await?;
        let found = fs.check(progress).await?;
        let keeps_older = !found.has_sound_structures() && self.has_older_metadata().await;
        if keeps_older {
            depth = Depth::Copies;
        }

        let mut report = match depth {
            Depth::Copies => {
                report_of(
                    &self.name,
                    &fs,
                    &fs.take_from_copies(found, progress).await?,
                )
                .await
            }
            Depth::Structures => {
                let name = &self.name;
                let mut terminal = Terminal { name, fs: &fs, bar };
                repair(name, &fs, found, &|| true, &mut terminal, progress).await?
            }
        };

        sld.shutdown().await?;
        if keeps_older {
            let name = &self.name;
            let line = format!(
                "{name}: nothing was rebuilt, because that would destroy older versions of lost \
                 metadata. Start the cluster, and run 'pulsar fsck {name} --repair' with \
                 --accept-older or --discard-older"
            );
            report.lines.insert(0, line);
        }
        self.mirror.until_repairs_are_read_back().await;
        if let copies @ 1.. = self.mirror.status().repaired {
            report.lines.insert(
                0,
                format!(
                    "{}: bad copies of blocks replaced with good ones: {copies}",
                    self.name
                ),
            );
            report.repaired += copies;
        }

        Ok(report)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::config::NodeInfo;
    use cluster::{MirrorId, NodeId};

    #[test]
    fn repairs_need_all_disks_and_no_daemon() {
        let mut config = reports::testing::three();
        config.epoch = Epoch(9);
        for node in config.nodes.values_mut() {
            node.recovered = Epoch(8);
        }

        let refusal = |config: &Config, epochs: &[u64]| {
            let given = (1..)
                .map(DiskId)
                .zip(epochs.iter().copied().map(Epoch))
                .collect();
            require_all(config, FsId(1), &given)
                .map_or_else(|failure| failure.message, |()| String::new())
        };
        assert_eq!(refusal(&config, &[8, 9, 9]), "");
        assert!(refusal(&config, &[9]).contains("also needs disk"));
        assert!(
            refusal(&config, &[9, 7, 9]).contains("older or newer")
                && refusal(&config, &[9, 10, 9]).contains("older or newer")
        );

        let mut reverted = config.clone();
        reverted.safeguards.suspect.insert(MirrorId(1), Epoch(8));
        assert!(refusal(&reverted, &[9, 9, 9]).contains("has reverted"));

        config.nodes.insert(
            NodeId(4),
            NodeInfo {
                up: true,
                ..NodeInfo::default()
            },
        );
        assert!(refusal(&config, &[9, 9, 9]).contains("may still run"));
    }

    #[test]
    fn repairs_keep_bounds_where_they_exist() {
        let stores_bounds = |level| {
            let stopped = Config {
                level,
                ..Config::default()
            };
            sld_options(&stopped).stores_bounds
        };
        assert!(!stores_bounds(Level::default()));
        assert!(stores_bounds(Level::FLOOR));
        assert!(stores_bounds(Level::OWN));
    }
}
