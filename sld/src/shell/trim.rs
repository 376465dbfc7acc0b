//! Proves that regions are empty, and gives them back to the pool. The steps and the promises are
//! those for whole mirrors (`release`).
//!
//! Invariants:
//! - A region goes only if each current copy shows it empty, and no node that is up has an
//!   unfinished allocation, write or free there.
//! - A node that is down gives no promise. If it returns, it drops its changes in the mirrors that
//!   were trimmed (`returning`).
//!
//! Excludes: the messages between the nodes, and the choice of the regions (both in `node`).

use super::disk::{DiskShared, PulsarDisk};
use super::release::{ReleaseError, TAGGED_REGIONS_MAX};
use super::view::Scope;
use crate::api::DiskError;
use cluster::config::{Absentees, Level, PoolCommand, RegionSet, Regions};
use cluster::{BoxFuture, Config, FsId, MirrorId, NodeId, Revision, VecMap, VecSet};
use mirror::{REGION_BLOCKS, Space};
use serde::{Deserialize, Serialize};

/// The promise to allocate nothing in some regions until a revision ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegionPromise {
    /// The file system that owns the regions.
    pub fs: FsId,
    /// The revision for which the promise holds.
    pub revision: Revision,
    /// The regions that may go back to the pool.
    pub regions: RegionSet,
}

/// The space that a file system does not use, as far as one copy of each mirror knows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Vacancy {
    /// The mirrors that it could give back.
    pub mirrors: VecSet<MirrorId>,
    /// All empty regions, also those of these mirrors.
    pub regions: RegionSet,
}

/// The idle regions that each node has promised.
type Promised = VecMap<NodeId, RegionSet>;

impl PulsarDisk {
    /// Finds the empty mirrors and regions. The `excused` disks need not serve.
    ///
    /// # Errors
    /// If the node stops.
    pub fn vacancy<'a>(
        &'a self,
        excused: &'a Absentees,
    ) -> BoxFuture<'a, Result<Vacancy, DiskError>> {
        Box::pin(async move {
            let config = self.shared.config();
            let mut mirrors = VecSet::new();
            let mut regions = Vec::new();
            for (id, space) in self.shared.spaces(&config, Scope::All).await? {
                if space.free == space.blocks {
                    mirrors.insert(id);
                }
                if config.level >= Level::GUARDS {
                    regions.push((id, self.shared.empty_regions_in(id, &space).await));
                }
            }

            Ok(Vacancy {
                mirrors: config.releasable_of(self.shared.fs, &mirrors, excused),
                regions: regions.into(),
            })
        })
    }

    /// Like [`PulsarDisk::promise`], for regions.
    pub fn promise_regions(&self, promise: &RegionPromise) -> Option<RegionSet> {
        let RegionPromise {
            fs,
            revision,
            regions,
        } = promise;
        self.shared.give_promise(*fs, *revision, |state| {
            state
                .allocator
                .withhold_regions(*revision, regions)
                .then(|| {
                    let busy = &state.wb.dirty_regions() | &state.allocator.changing_regions();
                    regions - &busy
                })
        })
    }

    /// Like [`PulsarDisk::release`], for regions. `ask` must call [`PulsarDisk::promise_regions`].
    /// It leaves out the regions for which the maps have no space.
    ///
    /// # Errors
    /// If the cluster cannot decide now. The caller can try again.
    pub fn trim<'a>(
        &'a self,
        regions: &'a RegionSet,
        excused: &'a Absentees,
        ask: &'a (dyn Fn(RegionPromise) -> BoxFuture<'a, Promised> + Sync),
    ) -> BoxFuture<'a, Result<RegionSet, ReleaseError>> {
        Box::pin(async move {
            let shared = &self.shared;
            let select = |config: &Config, regions: &RegionSet| {
                config.affordable(&config.trimmable_of(shared.fs, regions, excused))
            };
            let regions = select(&shared.config(), regions);
            let regions = shared.without_tagged_regions(regions).await;

            let config = shared.config_for_release(excused).await?;
            let revision = config.revision();
            let regions = select(&config, &regions);
            if regions.is_empty() {
                return Ok(regions);
            }

            // This comes first, because a promise lasts only a few seconds.
            shared.node.mirrors.lull(revision).await;

            let idle_everywhere = async |regions: RegionSet| {
                let promise = RegionPromise {
                    fs: shared.fs,
                    revision,
                    regions: regions.clone(),
                };
                let answers = ask(promise).await;
                let up = config.up();
                up.iter()
                    .try_fold(regions, |idle, node| Some(&idle & answers.get(node)?))
            };
            let proof = async {
                let idle = idle_everywhere(regions).await?;
                let empty = shared.proven_empty(&idle).await;
                // A free may have reached all copies while its writer still waits for the
                // acknowledgement.
                idle_everywhere(empty).await
            };
            let proven = tokio::select! {
                biased;
                () = shared.end_of(revision) => None,
                proven = proof => proven,
            };

            // The answers may have split ranges, and these cost further runs.
            let proven = proven.map(|regions| select(&config, &regions));
            let regions = proven.clone().unwrap_or_default();
            shared
                .end_revision(revision, PoolCommand::Trim { revision, regions })
                .await;

            let after = shared.config();
            let is_gone =
                |(mirror, range): (_, std::ops::Range<u32>)| !after.backs(mirror, range.start);
            proven
                .filter(|regions| regions.ranges().all(is_gone))
                .ok_or(ReleaseError::Interrupted)
        })
    }
}

impl DiskShared {
    /// The regions of a mirror that look empty. Its offers usually show all of them, so an idle
    /// cluster asks nothing more.
    async fn empty_regions_in(&self, mirror: MirrorId, space: &Space) -> Regions {
        let offers = space.offers.iter();
        let empty = offers.filter(|(_, free)| *free == REGION_BLOCKS);
        let offered = Regions::from_iter(empty.map(|(region, _)| *region..*region + 1));
        if offered.count() < Space::OFFERS_MAX as u64 {
            return offered;
        }
        let all = self.node.mirrors.empty_regions(mirror).await;
        all.map_or(offered, |all| all.likely)
    }

    /// Reads the tags of the regions whose only current copy has not confirmed its bitmap, and
    /// leaves out those with blocks in use, or that must wait for the next call. That can take
    /// longer than a promise lasts.
    async fn without_tagged_regions(&self, regions: RegionSet) -> RegionSet {
        let config = self.config();
        let mut on_one_copy = regions.clone();
        on_one_copy.retain(|mirror, _| config.in_sync_disks(mirror).len() == 1);
        let unconfirmed = &on_one_copy - &self.proven_empty(&on_one_copy).await;

        let mut untagged = Vec::new();
        let all = unconfirmed.iter();
        for (mirror, region) in all.flat_map(|(id, own)| own.numbers().map(move |at| (id, at))) {
            if untagged.len() as u64 == TAGGED_REGIONS_MAX {
                break;
            }
            if self.has_free_tags(mirror, region).await {
                untagged.push((mirror, region..region + 1));
            }
        }
        &regions - &(&unconfirmed - &RegionSet::of_ranges(untagged))
    }

    /// Those of some regions that all current copies show empty.
    async fn proven_empty(&self, regions: &RegionSet) -> RegionSet {
        let mut proven = Vec::new();
        for (mirror, own) in regions.iter() {
            if let Some(empty) = self.node.mirrors.empty_regions(mirror).await {
                proven.push((mirror, own & &empty.proven));
            }
        }
        proven.into()
    }
}
