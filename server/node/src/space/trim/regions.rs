//! Gives the empty regions of mirrors back that stay in use.

use super::pace::{TrimPace, Urgency};
use super::{name_of, retried};
use crate::base::questions::RegionPromiseReply;
use crate::space::SpaceTopic;
use cluster::config::{Absentees, RegionSet};
use cluster::{BoxFuture, Config, FsId, NodeId, VecMap, View};
use sld::{RegionPromise, ReleaseError};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// The longest wait for the disks to report their space for larger maps.
const REPORT_TIME_MAX: Duration = Duration::from_secs(5);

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

        let urgency = if healing_lacks_space {
            Urgency::ForHealing
        } else if config.is_space_awaited(part) {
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
        let ask = |promise| -> BoxFuture<'_, _> { Box::pin(self.collect_region_promises(promise)) };
        let gone = retried(|| disk.trim(regions, excused, &ask)).await?;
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
        loop {
            let config = self.config_with_reported_space().await;
            regions = config.trimmable_of(fs, &regions, excused);
            let next = config.affordable(&regions);
            if next.is_empty() {
                return Ok(blocks);
            }

            let gone = self.trim_regions(fs, &next, excused).await?;
            blocks += gone.blocks();
            // A proof by tags covers only some regions, so the others get a further turn.
            regions = &regions - if gone.is_empty() { &next } else { &gone };
        }
    }

    /// The disks report their space for the maps only once a trim has made these large.
    async fn config_with_reported_space(&self) -> Arc<Config> {
        let has_all_reports = |view: &Arc<View>| {
            let mut disks = view.config.disks.keys();
            !disks.any(|disk| view.config.awaits_config_space_of(*disk))
        };
        let mut views = self.base.cluster().view();
        // Without a report, the trim keeps to the space of the smallest possible disk.
        let _ = timeout(REPORT_TIME_MAX, views.wait_for(has_all_reports)).await;
        self.base.config()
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
            Ok(gone) => pace.note_trim(Instant::now(), gone.blocks()),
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
