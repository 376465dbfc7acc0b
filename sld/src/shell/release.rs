//! Proves that mirrors are empty, and gives them back to the pool. `docs/internals/protocol.md`
//! describes the steps.
//!
//! Invariants:
//! - A node that has given a [`Promise`] allocates nothing in its mirrors until its allocator has
//!   entered a later revision.
//! - The proof holds for one revision, and the configuration ignores the release in any other. So
//!   no node stores anything.
//! - Every promise ends: if the coordinator does not end the revision, the node that has promised
//!   does.
//! - A node that is down gives no promise. If it returns, it drops its changes in the released
//!   mirrors (`returning`).
//!
//! Excludes: the messages between the nodes, and the choice of the mirrors (both in `node`).

use super::disk::{DiskShared, PulsarDisk, State};
use super::lease::object;
use crate::api::{DiskError, ObjectId};
use crate::blocks::allocator::RegionId;
use crate::planted::Bug;
use cluster::config::{Absentees, Level, PoolCommand, Regions};
use cluster::{
    BlockNo, BoxFuture, Command, Config, FsId, Layer, MirrorId, NodeId, Revision, VecMap, VecSet,
};
use mirror::{Kind, REGION_BLOCKS};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// The time after which a node ends its promise. Its writers may be waiting for that.
const PROMISE_MAX: Duration = Duration::from_secs(5);
/// The pause before a node proposes the end of a revision again.
const RETRY: Duration = Duration::from_millis(500);

/// A proof by tags ends after it has found so many empty regions. That takes seconds, and the
/// healing should not wait for the hours that a whole disk may need.
pub(super) const TAGGED_REGIONS_MAX: u64 = 1024;

/// The promise to allocate nothing in some mirrors until a revision ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promise {
    /// The file system that owns the mirrors.
    pub fs: FsId,
    /// The revision for which the promise holds.
    // Window rc.4: it knows this field as the epoch.
    #[serde(rename = "epoch")]
    pub revision: Revision,
    /// The mirrors that may go back to the pool.
    pub mirrors: VecSet<MirrorId>,
}

/// Why no space went back to the pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReleaseError {
    /// The configuration does not allow a release now.
    #[error("not all nodes are up and ready")]
    NotReady,
    /// A node gave no promise, or another change ended the revision first.
    #[error("the cluster changed meanwhile, or a node did not answer")]
    Interrupted,
}

/// The idle mirrors that each node has promised.
type Promised = VecMap<NodeId, VecSet<MirrorId>>;

impl PulsarDisk {
    /// The mirrors that the file system could give back, as far as one copy of each knows. The
    /// `excused` disks need not serve.
    ///
    /// # Errors
    /// If the node stops.
    pub fn empty_mirrors<'a>(
        &'a self,
        excused: &'a Absentees,
    ) -> BoxFuture<'a, Result<VecSet<MirrorId>, DiskError>> {
        Box::pin(async move { Ok(self.vacancy(excused).await?.mirrors) })
    }

    /// Gives a promise. Returns those of its mirrors in which this node has no unfinished
    /// allocation, write or free. Returns `None` unless this node has recovered in the promise's
    /// revision.
    pub fn promise(&self, promise: &Promise) -> Option<VecSet<MirrorId>> {
        let Promise {
            fs,
            revision,
            mirrors,
        } = promise;
        self.shared.give_promise(*fs, *revision, |state| {
            state.allocator.withhold(*revision, mirrors).then(|| {
                let mut idle = mirrors - &state.wb.dirty_mirrors();
                idle.retain(|mirror| !state.allocator.is_changing(*mirror));
                idle
            })
        })
    }

    /// Gives those of the mirrors back to the pool that are empty, and returns them. The caller may
    /// drop the future at any time.
    ///
    /// `ask` must call [`PulsarDisk::promise`] on all nodes that are up, this one included, and
    /// return their answers. The `excused` nodes and disks may be absent.
    ///
    /// # Errors
    /// If the cluster cannot decide now. The caller can try again.
    pub fn release<'a>(
        &'a self,
        mirrors: &'a VecSet<MirrorId>,
        excused: &'a Absentees,
        ask: &'a (dyn Fn(Promise) -> BoxFuture<'a, Promised> + Sync),
    ) -> BoxFuture<'a, Result<VecSet<MirrorId>, ReleaseError>> {
        Box::pin(async move {
            let shared = &self.shared;
            let mirrors = shared.without_tagged(mirrors).await;
            let config = &shared.config_for_release(excused).await?;
            let revision = config.revision();

            let mirrors = config.releasable_of(shared.fs, &mirrors, excused);
            if mirrors.is_empty() {
                return Ok(mirrors);
            }

            let idle_everywhere = |mirrors: VecSet<MirrorId>| {
                let answers = ask(Promise {
                    fs: shared.fs,
                    revision,
                    mirrors: mirrors.clone(),
                });
                async move {
                    let answers = answers.await;
                    config
                        .up()
                        .iter()
                        .try_fold(mirrors, |idle, node| Some(&idle & answers.get(node)?))
                }
            };

            let proof = async {
                let idle = idle_everywhere(mirrors).await?;
                let empty = shared.empty_on_all_copies(config, idle).await;
                // A free may have reached all copies while its writer still waits for the
                // acknowledgement.
                idle_everywhere(empty).await
            };
            let proven = tokio::select! {
                biased;
                () = shared.end_of(revision) => None,
                proven = proof => proven,
            };
            let command = release_in(config, proven.clone().unwrap_or_default());
            shared.end_revision(revision, command).await;
            proven
                .filter(|mirrors| mirrors.iter().all(|mirror| shared.is_released(*mirror)))
                .ok_or(ReleaseError::Interrupted)
        })
    }
}

/// Whether the nodes that are down may miss a release.
fn has_enough_nodes(config: &Config, excused: &Absentees) -> bool {
    // Window rc.4: when it returns, it keeps its changes in a released mirror.
    if config.level < Level::GUARDS {
        return config.has_nodes_except(&Absentees::default());
    }
    config.has_nodes_except(excused)
}

/// The command that releases mirrors in the revision of a configuration.
fn release_in(config: &Config, mirrors: VecSet<MirrorId>) -> PoolCommand {
    let revision = config.revision();
    if mirrors.iter().all(|mirror| config.has_all_copies(*mirror)) {
        PoolCommand::Release { revision, mirrors }
    } else {
        PoolCommand::ReleaseBesideAbsent { revision, mirrors }
    }
}

impl DiskShared {
    /// Runs `withhold` if this node has recovered in a revision, and sees to it that the revision
    /// ends.
    pub(super) fn give_promise<T>(
        self: &Arc<Self>,
        fs: FsId,
        revision: Revision,
        withhold: impl FnOnce(&mut State) -> Option<T>,
    ) -> Option<T> {
        let view = self.node.cluster.view().borrow().clone();
        let is_ready =
            view.member && view.config.revision() == revision && view.recovered >= Layer::Sld;
        if !is_ready || fs != self.fs {
            return None;
        }

        let mut state = self.state.lock();
        let is_first = !state.allocator.is_withholding();
        let idle = withhold(&mut state)?;
        drop(state);

        if is_first {
            let disk = self.clone();
            self.node.spawn(async move {
                let _ = tokio::time::timeout(PROMISE_MAX, disk.end_of(revision)).await;
                let mirrors = VecSet::new();
                disk.end_revision(revision, PoolCommand::Release { revision, mirrors })
                    .await;
            });
        }
        Some(idle)
    }

    /// Waits a moment for a configuration in which all nodes can promise.
    pub(super) async fn config_for_release(
        &self,
        excused: &Absentees,
    ) -> Result<Arc<Config>, ReleaseError> {
        let mut views = self.node.cluster.view();
        let recovered = views.wait_for(|view| view.recovered == Layer::Fs);
        let _ = tokio::time::timeout(PROMISE_MAX, recovered).await;

        let view = views.borrow().clone();
        if view.member && view.recovered == Layer::Fs && has_enough_nodes(&view.config, excused) {
            Ok(view.config.clone())
        } else {
            Err(ReleaseError::NotReady)
        }
    }

    pub(super) fn is_released(&self, mirror: MirrorId) -> bool {
        self.config().is_released(mirror)
    }

    /// Whether this node has dirty or cached blocks of an object.
    pub(super) fn has_blocks_of(&self, object: ObjectId) -> bool {
        let state = self.state.lock();
        state.wb.is_dirty(object) || state.cache.has_object(object)
    }

    /// Ends the promises of earlier revisions, and the leases of the regions that have gone back to
    /// the pool.
    pub(super) fn forget_released(&self, config: &Config) {
        let keeps_leases = self.node.options.planted.is(Bug::KeepsTrimmedLeases);
        let is_gone = |(mirror, region): RegionId| {
            let is_unbacked = config.mirrors.contains_key(&mirror) && !config.backs(mirror, region);
            config.is_released(mirror) || is_unbacked && !keeps_leases
        };
        let regions = {
            let mut state = self.state.lock();
            state
                .last_used
                .retain(|mirror, _| !config.is_released(*mirror));

            let denied: Vec<_> = state
                .leases
                .keys()
                .copied()
                .filter(|region| is_gone(*region))
                .collect();
            for waiting in denied
                .iter()
                .filter_map(|region| state.leases.remove(region))
            {
                waiting.tell(super::lease::Leased::No);
            }

            state
                .allocator
                .enter(config.revision(), |region| !is_gone(region))
        };
        for region in regions {
            self.node
                .step(|t, now, step| t.with(now, step, |h, out| h.give_up(object(region), out)));
        }
    }

    /// Leaves out mirrors with a single current copy whose tags show blocks in use. No second
    /// bitmap would reveal a damaged one there. It also leaves out those that must wait for the
    /// next call.
    async fn without_tagged(&self, mirrors: &VecSet<MirrorId>) -> VecSet<MirrorId> {
        let config = self.config();
        let mut untagged = mirrors.clone();
        let mut empty_regions = 0;
        for (id, mirror) in config
            .mirrors
            .iter()
            .filter(|(id, _)| mirrors.contains(id) && config.in_sync_disks(**id).len() == 1)
        {
            let backed = mirror.backed();
            if empty_regions < TAGGED_REGIONS_MAX && self.has_only_free_tags(*id, &backed).await {
                empty_regions += backed.count();
            } else {
                untagged.remove(id);
            }
        }

        untagged
    }

    async fn has_only_free_tags(&self, mirror: MirrorId, regions: &Regions) -> bool {
        for region in regions.numbers() {
            if !self.has_free_tags(mirror, region).await {
                return false;
            }
        }
        true
    }

    /// Reads the tags of a region, and returns whether all call their blocks free.
    pub(super) async fn has_free_tags(&self, mirror: MirrorId, region: u32) -> bool {
        let first = BlockNo::new(mirror, region * REGION_BLOCKS);
        let tags = self.node.mirrors.tags(first, REGION_BLOCKS).await;
        tags.is_ok_and(|tags| tags.iter().all(|(tag, _)| tag.kind == Kind::Free))
    }

    async fn empty_on_all_copies(
        &self,
        config: &Config,
        mirrors: VecSet<MirrorId>,
    ) -> VecSet<MirrorId> {
        let mut empty = VecSet::new();
        for (id, mirror) in config.mirrors.iter().filter(|(id, _)| mirrors.contains(id)) {
            if self
                .node
                .mirrors
                .skip_empty(BlockNo::new(*id, 0))
                .await
                .index
                == mirror.blocks
            {
                empty.insert(*id);
            }
        }

        empty
    }

    /// Returns when a revision has ended, or the node stops.
    pub(super) async fn end_of(&self, revision: Revision) {
        let _ = self
            .node
            .cluster
            .view()
            .wait_for(|view| view.config.revision() > revision)
            .await;
    }

    /// Proposes a release until the revision has ended, for whatever reason.
    pub(super) async fn end_revision(&self, revision: Revision, release: PoolCommand) {
        let release = Command::Pool(release);
        tokio::select! {
            biased;
            () = self.end_of(revision) => {}
            _ = async {
                while !self.node.is_stopped() {
                    let _ = self.node.cluster.propose(release.clone()).await;
                    tokio::time::sleep(RETRY).await;
                }
            } => {}
        }
    }
}
