//! Stands between each node's shared disk and what that calls. It records the returns, delays them,
//! and plants bugs.

use super::Planted;
use cluster::{BlockNo, BoxFuture, Epoch, FsId, MirrorId, NodeId, View, watch};
use mirror::{
    BlockRead, Completion, MirrorError, Mirrors, Newer, Ownership, RegionFree, Space, Tag, Version,
    WriteGroup,
};
use parking_lot::Mutex;
use sld::absence::{Used, UsedAfter};
use sld::locks::LockRange;
use sld::{AbsencePeers, Granted, ObjectId, Return};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// The state that the taps of all nodes share with the workload.
#[derive(Default)]
pub(super) struct Taps {
    /// All returns that have ended.
    pub returns: Vec<(NodeId, Return)>,
    /// While this is set, a node that returns does not get the answers about its files. The number
    /// counts such answers.
    pub held: Option<u64>,
    /// Whether the first of these answers still passes. The node gets the second one while it holds
    /// its tokens.
    pub passes_one: bool,
    /// A node that has forgotten all its writes after these, as if somebody had reverted its
    /// machine.
    pub memory: Option<(NodeId, Vec<Completion>)>,
    /// The number of requests for blocks that were in no cache. A server can answer them from its
    /// log, without its disk.
    pub fetches: u64,
    /// The delay of the acknowledgements of early data, so that more can happen before its link.
    pub early_delay: Duration,
    /// The number of groups with early data.
    pub early_groups: u64,
    /// The file whose groups of data alone count as early.
    pub shared_file: Option<fs::Ino>,
    /// The stand-ins that the nodes have seen.
    pub healing: super::healing::HealingRecord,
    /// The changes of maps that the nodes have seen.
    pub trims: super::trims::watch::TrimRecord,
}

impl Taps {
    fn delay_of(&mut self, group: &WriteGroup) -> Duration {
        let is_early = group.fresh_data
            && matches!(&group.writes[..], [only] if Some(fs::Ino(only.tag.owner)) == self.shared_file);
        self.early_groups += u64::from(is_early);
        if is_early {
            self.early_delay
        } else {
            Duration::ZERO
        }
    }

    /// Adds the results of the returns to a run's counts.
    pub(super) fn count(&self, coverage: &mut BTreeMap<&'static str, u64>) {
        self.healing.count(coverage);
        self.trims.count(coverage);
        *coverage.entry("large group of a shared file").or_default() += self.early_groups;
        for (_, report) in &self.returns {
            for (what, count) in [
                ("return", 1),
                (
                    "return that keeps and drops",
                    usize::from(report.kept > 0 && report.dropped > 0),
                ),
                (
                    "return after a trim",
                    usize::from(report.why.contains(&sld::Forfeit::Trimmed)),
                ),
                ("changed file kept", report.kept),
                ("changed file dropped", report.dropped),
                ("lock kept", report.kept_locks),
                ("lock lost", report.lost_locks),
            ] {
                *coverage.entry(what).or_default() += count as u64;
            }
        }
    }
}

/// The tap of one node.
#[derive(Clone)]
pub(super) struct Tap {
    pub me: NodeId,
    pub view: watch::Receiver<Arc<View>>,
    pub planted: Option<Planted>,
    pub taps: Arc<Mutex<Taps>>,
}

impl node::Between for Tap {
    fn mirrors(&self, inner: Arc<dyn Mirrors>) -> Arc<dyn Mirrors> {
        Arc::new(Tapped {
            tap: self.clone(),
            inner,
        })
    }

    fn absence_peers(&self, inner: Box<dyn AbsencePeers>) -> Box<dyn AbsencePeers> {
        Box::new(Tapped {
            tap: self.clone(),
            inner,
        })
    }
}

struct Tapped<T> {
    tap: Tap,
    inner: T,
}

impl AbsencePeers for Tapped<Box<dyn AbsencePeers>> {
    fn grants_after(&self, epoch: Epoch) -> BoxFuture<'_, Granted> {
        Box::pin(async move {
            let mut granted = self.inner.grants_after(epoch).await;
            match self.tap.planted {
                Some(Planted::ForgottenGrants) => granted.grants.clear(),
                Some(Planted::UnprovedLocks) => granted.is_complete = true,
                Some(Planted::IgnoredRanges) => {
                    for grant in &mut granted.grants {
                        grant.range = LockRange::ALL;
                    }
                }
                _ => {}
            }
            granted
        })
    }

    fn wait_for_silent(&self, epoch: Epoch) -> BoxFuture<'_, ()> {
        self.inner.wait_for_silent(epoch)
    }

    fn used_after(&self, question: UsedAfter) -> BoxFuture<'_, Option<Vec<Used>>> {
        Box::pin(async move {
            let mut answers = self.inner.used_after(question).await;
            let are_all_up = self
                .tap
                .view
                .borrow()
                .config
                .nodes
                .values()
                .all(|node| node.up);
            match (self.tap.planted, &mut answers) {
                (Some(Planted::TrustedRestarts), None) if are_all_up => answers = Some(Vec::new()),
                (Some(Planted::SkippedPeers), None) if !are_all_up => answers = Some(Vec::new()),
                (Some(Planted::OldMemory), Some(all)) => {
                    for used in all.iter_mut() {
                        used.completions.clear();
                    }
                }
                (Some(Planted::UnnotedRegions), Some(all)) => {
                    for used in all.iter_mut() {
                        used.objects
                            .retain(|object| !matches!(object, ObjectId::Region(..)))
                    }
                }
                _ => {}
            }

            if std::mem::take(&mut self.tap.taps.lock().passes_one) {
                return answers;
            }

            if let Some(held) = &mut self.tap.taps.lock().held {
                *held += 1;
            }
            while self.tap.taps.lock().held.is_some() {
                sleep(Duration::from_millis(10)).await;
            }
            answers
        })
    }

    fn returned(&self, report: Return) {
        tracing::info!("{} has returned: {report:?}", self.tap.me);
        self.tap
            .taps
            .lock()
            .returns
            .push((self.tap.me, report.clone()));
        self.inner.returned(report);
    }
}

impl Mirrors for Tapped<Arc<dyn Mirrors>> {
    fn submit_as(
        &self,
        origin: Option<mirror::Origin>,
        mirror: MirrorId,
        group: WriteGroup,
    ) -> BoxFuture<'static, Result<Version, MirrorError>> {
        let is_repeated = self.tap.planted == Some(Planted::RepeatedFrees)
            && group
                .writes
                .iter()
                .any(|write| write.tag.kind == mirror::Kind::Free);
        let delay = self.tap.taps.lock().delay_of(&group);
        let written = self.inner.submit_as(origin, mirror, group);
        if !delay.is_zero() {
            return Box::pin(async move { tokio::join!(written, sleep(delay)).0 });
        }

        if self.tap.planted == Some(Planted::EarlyAck) {
            tokio::spawn(async move {
                sleep(Duration::from_millis(100)).await;
                let _ = written.await;
            });
            return Box::pin(std::future::ready(Ok(Version(self.clock().into()))));
        }

        if !is_repeated {
            return written;
        }

        // The group seems never to have left the node.
        let unsent = |error| {
            if let MirrorError::Fenced { .. } = error {
                MirrorError::Fenced { counter: 0 }
            } else {
                error
            }
        };
        Box::pin(async move { written.await.map_err(unsent) })
    }
    fn completions(&self, node: NodeId) -> Vec<Completion> {
        let memory = self
            .tap
            .taps
            .lock()
            .memory
            .clone()
            .filter(|(forgetful, _)| [node, self.tap.me] == [*forgetful; 2]);
        memory.map_or_else(|| self.inner.completions(node), |(_, known)| known)
    }
    fn refused(
        &self,
        fs: FsId,
        mirror: MirrorId,
        claims: Vec<Ownership>,
    ) -> BoxFuture<'static, Result<BTreeSet<u32>, MirrorError>> {
        self.inner.refused(fs, mirror, claims)
    }
    fn read(
        &self,
        blocks: Vec<BlockNo>,
    ) -> BoxFuture<'static, Result<Vec<BlockRead>, MirrorError>> {
        self.tap.taps.lock().fetches += 1;
        self.inner.read(blocks)
    }
    fn tags(
        &self,
        first: BlockNo,
        count: u32,
    ) -> BoxFuture<'static, Result<Vec<(Tag, Version)>, MirrorError>> {
        self.inner.tags(first, count)
    }
    fn newer(&self, first: BlockNo, counter: u64) -> BoxFuture<'_, Result<Newer, MirrorError>> {
        self.inner.newer(first, counter)
    }
    fn compare(&self, first: BlockNo, count: u32) -> BoxFuture<'static, Result<bool, MirrorError>> {
        self.inner.compare(first, count)
    }
    fn skip_empty(&self, first: BlockNo) -> BoxFuture<'_, BlockNo> {
        self.inner.skip_empty(first)
    }
    fn empty_regions(&self, mirror: MirrorId) -> BoxFuture<'_, Option<mirror::EmptyRegions>> {
        self.inner.empty_regions(mirror)
    }
    fn region_free(
        &self,
        mirror: MirrorId,
        region: u32,
    ) -> BoxFuture<'static, Result<RegionFree, MirrorError>> {
        self.inner.region_free(mirror, region)
    }
    fn space(&self, mirror: MirrorId) -> BoxFuture<'static, Result<Space, MirrorError>> {
        self.inner.space(mirror)
    }
    fn free_counts(&self, mirrors: Vec<MirrorId>) -> BoxFuture<'_, Option<Vec<(MirrorId, u64)>>> {
        self.inner.free_counts(mirrors)
    }
    fn scatter_pause(&self, mirror: MirrorId) -> Option<std::time::Duration> {
        self.inner.scatter_pause(mirror)
    }
    fn lull(&self, revision: cluster::Revision) -> BoxFuture<'_, ()> {
        self.inner.lull(revision)
    }
    fn advance_clock(&self, seen: u64) -> u64 {
        self.inner.advance_clock(seen)
    }
    fn clock(&self) -> u64 {
        self.inner.clock()
    }
}
