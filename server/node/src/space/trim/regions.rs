//! Gives the empty regions of mirrors back that stay in use.

use super::pace::{TrimPace, Urgency};
use super::{TRIES, name_of};
use crate::base::questions::RegionPromiseReply;
use crate::space::SpaceTopic;
use cluster::config::{Absentees, RegionSet};
use cluster::{Config, FsId, NodeId, VecMap};
use sld::{RegionPromise, ReleaseError};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The most trims for one command. The maps may have space for more after each one.
const ROUNDS_MAX: u32 = 16;
/// The time in which the disks report their space for larger maps.
const ROUND_PAUSE: Duration = Duration::from_millis(500);

/// Selects the `empty` regions that a file system should give back now.
fn due_regions(
    config: &Config,
    fs: FsId,
    empty: &RegionSet,
    healing_lacks_space: bool,
    pace: &TrimPace,
) -> RegionSet {
    // The first mirror lets a small file system go on while a runaway job fills the pool.
    let first = config
        .filesystems
        .get(&fs)
        .and_then(|fs| fs.mirrors.first());
    let is_spared = |mirror| first == Some(&mirror) && !healing_lacks_space;

    let mut due = RegionSet::default();
    for part in config.parts_of(fs) {
        let mut own = empty.clone();
        own.retain(|mirror, _| config.part_of(mirror) == Some(part) && !is_spared(mirror));
        if own.is_empty() {
            continue;
        }

        let urgency = if healing_lacks_space || config.is_space_awaited(part) {
            Urgency::Urgent
        } else {
            own = config.dispensable_regions(part, &own);
            Urgency::Leisurely
        };
        if pace.allows(urgency, Instant::now()) {
            due = &due | &own;
        }
    }
    due
}

impl SpaceTopic {
    async fn collect_region_promises(&self, promise: RegionPromise) -> VecMap<NodeId, RegionSet> {
        let answers = self.base.ask_all::<RegionPromiseReply>(promise).await;
        self.by_node(answers, |reply| reply.idle)
    }

    /// Gives back those of the regions that are empty, and returns them.
    async fn trim_regions(
        &self,
        fs: FsId,
        regions: &RegionSet,
        excused: &Absentees,
    ) -> Result<RegionSet, ReleaseError> {
        let disk = self.base.sld().disk(fs);
        let gone = disk
            .trim(regions, excused, &|promise| {
                Box::pin(self.collect_region_promises(promise))
            })
            .await?;
        self.announce_trim(fs, gone.blocks());
        Ok(gone)
    }

    /// Gives back as many of the regions as the maps allow. Returns the number of their blocks.
    pub(super) async fn trim_all_regions(
        &self,
        fs: FsId,
        mut regions: RegionSet,
        excused: &Absentees,
    ) -> Result<u64, ReleaseError> {
        let mut blocks = 0;
        let mut tries = 1;
        for _ in 0..ROUNDS_MAX {
            let config = self.base.config();
            regions = config.trimmable_of(fs, &regions, excused);
            let next = config.affordable(&regions);
            if next.is_empty() {
                break;
            }

            match self.trim_regions(fs, &next, excused).await {
                Ok(gone) => blocks += gone.blocks(),
                Err(ReleaseError::Interrupted) if tries < TRIES => {
                    tries += 1;
                    continue;
                }
                Err(error) => return Err(error),
            }

            regions = &regions - &next;
            if !regions.is_empty() {
                sleep(ROUND_PAUSE).await;
            }
        }
        Ok(blocks)
    }

    /// Gives back those of the `empty` regions that a file system should not keep now. The healing
    /// lacks space if any members are `excused`.
    pub(super) async fn trim_dispensable_regions(
        &self,
        fs: FsId,
        empty: &RegionSet,
        excused: &Absentees,
        pace: &mut TrimPace,
    ) {
        let config = self.base.config();
        let healing_lacks_space = *excused != Absentees::default();
        let excused = config.excusable_for_trim(fs, excused);
        let regions = due_regions(&config, fs, empty, healing_lacks_space, pace);
        let regions = config.affordable(&config.trimmable_of(fs, &regions, &excused));
        if regions.is_empty() {
            return;
        }

        // A proof that fails changes the configuration too, so it counts against the pace.
        match self.trim_regions(fs, &regions, &excused).await {
            Ok(_) => pace.note_trim(Instant::now()),
            Err(error) => tracing::info!("the trim of {} must wait: {error}", name_of(&config, fs)),
        }
    }

    /// Promises to allocate nothing in those of some regions that this node does not use.
    pub(crate) fn answer_region_promise(&self, promise: &RegionPromise) -> RegionPromiseReply {
        if !self.base.config().filesystems.contains_key(&promise.fs) {
            return RegionPromiseReply { idle: None };
        }

        // This opens the disk, so the promise also binds a later mount.
        let idle = self.base.sld.disk(promise.fs).promise_regions(promise);
        RegionPromiseReply { idle }
    }
}
