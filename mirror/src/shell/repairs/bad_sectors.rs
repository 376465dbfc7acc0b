//! Repairs the blocks that one of this node's disks could not read.
//!
//! Invariant: a repair counts only if the disk has served throughout. A slow bad sector makes its
//! disk drop out, and the other copies alone would call the block healthy.
//!
//! Excludes: the comparison of the copies (`client::mending`).

use crate::api::Version;
use crate::events::{MirrorEvent, ScrubReport, show};
use crate::format::Addr;
use crate::message::READ_BLOCKS_MAX;
use crate::server::governor::Chore;
use crate::shell::client::Client;
use crate::shell::client::mending::mend_blocks;
use crate::shell::disk::{Disk, Rewritten};
use crate::shell::server::Copy;
use cluster::config::MemberState;
use cluster::{BlockNo, DiskId, Epoch, MirrorId};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The pause while a copy is not in sync.
pub(super) const RETRY: Duration = Duration::from_millis(500);

/// Repairs a disk's suspect blocks as they appear, until the disk fails.
pub(crate) async fn follow(client: Arc<Client>, id: DiskId, disk: Arc<Disk>) {
    while !disk.is_faulted() {
        let places = disk.examine_suspects().await;
        if !places.is_empty() {
            let _repairing = disk.repairing.lock().await;
            repair_places(&client, id, &places).await;
        }
    }
}

/// Repairs the damaged ones among some data blocks of a disk.
pub(crate) async fn repair_places(client: &Client, disk: DiskId, places: &[Addr]) {
    if client.ready().await.is_err() {
        return;
    }

    client.server.adopt();
    let copies = client.server.copies().into_iter();
    for (mirror, _, copy) in copies.filter(|(_, on, _)| *on == disk) {
        let blocks = Vec::from_iter(places.iter().filter_map(|addr| copy.index_at(*addr)));

        let own = OwnCopy {
            client,
            disk,
            mirror,
        };
        if let Some(report) = own.repair(&copy, &blocks, Chore::Rebuild).await
            && report.unrepaired > 0
        {
            tracing::error!(
                "{disk}: {} damaged blocks could not be repaired yet; the next read or scrub will \
                 retry",
                report.unrepaired
            );
        }
    }
}

/// Reports a repair that its disk has read back.
pub(crate) fn report_repair(client: &Client, disk: DiskId, rewritten: Rewritten) {
    let Rewritten { mirror, slot, bad } = rewritten;
    let what = match (bad, slot.version) {
        (_, Version(0)) => "the tag of an unused block was damaged".to_owned(),
        (Version(0), good) => format!("the tag of version {} was lost", show(good)),
        (bad, good) => format!(
            "version {} was damaged, replaced by {}",
            show(bad),
            show(good)
        ),
    };
    let block = BlockNo::new(mirror, slot.index);
    tracing::warn!("repaired block {block} on {disk}: {what}");

    client.repaired.fetch_add(1, Ordering::Relaxed);
    let event = MirrorEvent::Repaired { block, disk, what };
    let _ = client.events.send(event);
}

/// A copy on one of this node's disks, whose state may change with each epoch.
pub(super) struct OwnCopy<'a> {
    pub client: &'a Client,
    pub disk: DiskId,
    pub mirror: MirrorId,
}

/// The end of a wait for a copy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CopyService {
    /// The copy is current, and its disk answers.
    ServesIn(Epoch),
    /// The copy is outdated, and will not be current soon.
    Outdated,
    Removed,
}

impl OwnCopy<'_> {
    /// Whether the copy is being filled from nothing, or cannot catch up.
    pub(super) fn stays_outdated(&self, state: MemberState) -> bool {
        let view = self.client.server.view();
        match state {
            MemberState::InSync => false,
            MemberState::Syncing { since } => {
                since == Epoch(0) || self.client.reachable(&view, self.mirror, 0).is_empty()
            }
            // The copies of a disk that has dropped out catch up when it returns.
            MemberState::Stale { .. } => view.config.serves(self.disk),
        }
    }

    /// Waits while the disk has dropped out, or the copy catches up. Returns `None` if the disk has
    /// failed, or the node stops.
    pub(super) async fn until_back(&self) -> Option<CopyService> {
        loop {
            let view = self.client.ready().await.ok()?;
            self.client.server.adopt();
            let Some(copy) = self.client.server.copy(self.mirror, self.disk) else {
                return Some(CopyService::Removed);
            };
            if copy.disk.is_faulted() {
                return None;
            }
            if self.stays_outdated(copy.state) {
                return Some(CopyService::Outdated);
            }

            let answers = view.config.serves(self.disk) && !copy.disk.condition().borrow().silent;
            if answers && copy.state == MemberState::InSync {
                return Some(CopyService::ServesIn(view.epoch()));
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Repairs those of the suspects that are damaged here. Returns `None` like `until_back`.
    pub(super) async fn repair(
        &self,
        copy: &Copy,
        suspects: &[u32],
        chore: Chore,
    ) -> Option<ScrubReport> {
        let mut total = ScrubReport::default();
        for some in suspects.chunks(READ_BLOCKS_MAX) {
            let damaged = copy.find_damaged(self.mirror, some, chore).await.ok()?;
            if !damaged.is_empty() {
                self.repair_damaged(&damaged, &mut total).await?;
            }
        }
        Some(total)
    }

    async fn repair_damaged(&self, damaged: &[u32], total: &mut ScrubReport) -> Option<()> {
        let mut service = self.until_back().await?;
        while let CopyService::ServesIn(_) = service {
            let found = Mutex::default();
            mend_blocks(self.client, self.mirror, damaged.to_vec(), &found).await;
            let found = found.into_inner();
            total.repaired += found.repaired;

            // A new epoch or a dropout ends a repair early.
            let after = self.until_back().await?;
            if after == service {
                total.unrepaired += found.unrepaired;
                return Some(());
            }
            service = after;
        }

        if service == CopyService::Outdated {
            total.unrepaired += damaged.len() as u64;
        }
        Some(())
    }
}
