//! Compares all copies of some blocks, and repairs those that are damaged or outdated.
//!
//! Excludes: copies that are being synced (resync rewrites them), and the search for such blocks
//! on a whole disk (`repairs::scrub`).

use crate::api::MirrorError;
use crate::events::ScrubReport;
use crate::message::{READ_BLOCKS_MAX, Reply, Request, TagState};
use crate::repairs::verdict::{CopyState, Evidence, StoredBlock, Verdict};
use crate::shell::client::Client;
use crate::shell::client::inquiry::{Inquiry, Reader, Replacement};
use cluster::{BlockNo, DiskId, Epoch, MirrorId};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

/// Number of comparisons before a difference in versions counts as damage. Until then, writes may
/// be in flight.
const TRIES: u32 = 5;
const RETRY: Duration = Duration::from_millis(50);

/// Mends the blocks of a range whose tags differ, and returns whether all agreed. A copy that does
/// not reply counts as a disagreement.
pub(crate) async fn compare_tags(
    client: &Client,
    first: BlockNo,
    count: u32,
    report: &Mutex<ScrubReport>,
) -> Result<bool, MirrorError> {
    let view = client.ready().await?;
    let inquiry = client.inquiry(&view, first.mirror);
    let Some(suspects) = inquiry.compare_tags(first.index, count).await else {
        return Ok(false);
    };

    mend_blocks(
        client,
        first.mirror,
        Vec::from_iter(suspects.differing.clone()),
        report,
    )
    .await;
    Ok(suspects.differing.is_empty())
}

/// The result of a comparison of the tags on all current copies.
#[derive(Default)]
pub(crate) struct TagSuspects {
    /// The blocks on which the copies disagree.
    pub differing: BTreeSet<u32>,
    /// The blocks that some copy knows to be damaged or lost.
    pub damaged: BTreeSet<u32>,
}

/// The result of a comparison of the contents on all current copies.
#[derive(Default)]
pub(crate) struct Mending {
    /// The last evidence on each block, in no order.
    pub evidence: Vec<Evidence>,
    /// The number of copies of blocks that are repaired.
    pub repaired: u64,
    /// The disk of each copy of a block that still needs its repair.
    pub unrepaired: Vec<DiskId>,
    /// The disk of each copy of a block that is unreadable even after its repair.
    pub worn: Vec<DiskId>,
}

impl Mending {
    /// Reports the lost blocks, and returns their number.
    pub(crate) fn report_lost(&self, client: &Client, mirror: MirrorId) -> u64 {
        let mut count = 0;
        for evidence in &self.evidence {
            if let Verdict::Lost(damage) = evidence.verdict() {
                client.report_lost(BlockNo::new(mirror, evidence.index), damage.owner());
                count += 1;
            }
        }
        count
    }
}

/// Repairs the copies of some blocks, and reports the lost ones. A block that a copy has not
/// answered for counts as unrepaired, because nothing has verified it.
pub(crate) async fn mend_blocks(
    client: &Client,
    mirror: MirrorId,
    blocks: Vec<u32>,
    report: &Mutex<ScrubReport>,
) {
    for some in blocks.chunks(READ_BLOCKS_MAX) {
        let Ok(view) = client.ready().await else {
            report.lock().unrepaired += some.len() as u64;
            continue;
        };
        let mending = client.inquiry(&view, mirror).mend(some).await;
        mending.report_lost(client, mirror);

        let mut report = report.lock();
        report.repaired += mending.repaired;
        report.unrepaired += (mending.unrepaired.len() + mending.worn.len()) as u64;
        for evidence in &mending.evidence {
            report.unrepaired += match evidence.verdict() {
                Verdict::Lost(_) => evidence.others.len() as u64,
                Verdict::Unknown => 1,
                Verdict::Intact(_) | Verdict::NeverWritten => evidence.is_incomplete.into(),
            };
        }
    }
}

impl Inquiry<'_> {
    /// The tags of a range from the epoch `since` on, and the damaged ones. `None` if the disk does
    /// not answer.
    pub(crate) async fn changes(
        &self,
        disk: DiskId,
        blocks: Range<u32>,
        since: Epoch,
    ) -> Option<BTreeMap<u32, TagState>> {
        let request = Request::Changed {
            mirror: self.mirror,
            first: blocks.start,
            count: blocks.len() as u32,
            since,
        };
        let (Reply::Changed(changes), _) = self.ask(disk, request).await? else {
            return None;
        };
        Some(changes.iter().map(|c| (c.index, c.state())).collect())
    }

    /// Compares the tags of a range on all current copies. `None` if one does not answer.
    pub(crate) async fn compare_tags(&self, first: u32, count: u32) -> Option<TagSuspects> {
        let mut copies = Vec::new();
        for source in self.client.sources(self.view, self.mirror, 0) {
            let blocks = first..first.saturating_add(count);
            copies.push(self.changes(source.disk, blocks, Epoch(0)).await?);
        }

        let mut suspects = TagSuspects::default();
        for (index, state) in copies.iter().flatten() {
            if *state == TagState::Damaged {
                suspects.damaged.insert(*index);
            }
            if copies.iter().any(|other| other.get(index) != Some(state)) {
                suspects.differing.insert(*index);
            }
        }
        (!copies.is_empty()).then_some(suspects)
    }

    /// Reads all current copies of some blocks, and repairs those that are damaged or outdated.
    pub(crate) async fn mend(&self, blocks: &[u32]) -> Mending {
        let sources = self.client.reachable(self.view, self.mirror, 0);
        let is_copy_away = sources.len() < self.view.config.in_sync_disks(self.mirror).len();
        let mut mending = Mending::default();
        let mut blocks = blocks.to_vec();

        for attempt in 1..=TRIES {
            let mut repairs = Vec::new();
            let mut markers = Vec::new();
            let asked = std::mem::take(&mut blocks);
            for mut evidence in self.read(Reader::Scrub, &sources, asked).await {
                evidence.is_incomplete |= is_copy_away;
                let may_be_moving = self.may_be_moving(&evidence);
                if may_be_moving && attempt < TRIES {
                    blocks.push(evidence.index);
                    continue;
                }

                // The writer of a version in flight brings it to all copies itself.
                if !may_be_moving || evidence.in_flight.is_none() {
                    if let Some((block, wrong)) = evidence.repairs() {
                        repairs.extend(wrong.iter().map(|copy| Replacement::of(*copy, &block)));
                    }
                    markers.extend(self.markers_for(&evidence));
                }
                mending.evidence.push(evidence);
            }

            self.write_repairs(repairs, markers, &mut mending).await;
            if blocks.is_empty() {
                break;
            }
            tokio::time::sleep(RETRY).await;
        }
        mending
    }

    /// Whether a write in flight could explain why a healthy copy differs from another one.
    fn may_be_moving(&self, evidence: &Evidence) -> bool {
        let states = || evidence.states().map(|(_, state)| state);
        let newest = states().map(CopyState::version).max().unwrap_or_default();
        let lags = |state: CopyState| state.is_readable() && state.version() != newest;
        newest.epoch() >= self.view.epoch() && states().any(lags)
    }

    /// Marks a lost block on the copies that would hide the loss if they were the only ones.
    fn markers_for(&self, evidence: &Evidence) -> Vec<Replacement> {
        let Verdict::Lost(damage) = evidence.verdict() else {
            return Vec::new();
        };
        let older = evidence.newest.as_ref().map(|(_, block)| block);
        let epoch = self.view.epoch();
        let marker = StoredBlock::marker(self.mirror, evidence.index, damage, epoch, older);
        let hiding = evidence.states().filter(|(_, state)| state.is_readable());
        hiding.map(|copy| Replacement::of(copy, &marker)).collect()
    }

    async fn write_repairs(
        &self,
        repairs: Vec<Replacement>,
        markers: Vec<Replacement>,
        mending: &mut Mending,
    ) {
        let place = |one: &Replacement| (one.disk, one.block.slot.index);
        let mut left = BTreeSet::from_iter(repairs.iter().chain(&markers).map(place));
        let mut written = BTreeMap::<DiskId, Vec<u32>>::new();
        for (disk, index) in self.replace(repairs).await.iter().map(place) {
            written.entry(disk).or_default().push(index);
        }
        for one in self.replace(markers).await {
            left.remove(&place(&one));
        }

        for (disk, blocks) in written {
            let Some(worn) = self.read_back(disk, blocks.clone()).await else {
                continue;
            };
            for index in blocks {
                left.remove(&(disk, index));
                if worn.contains(&index) {
                    mending.worn.push(disk);
                } else {
                    mending.repaired += 1;
                }
            }
        }
        mending.unrepaired.extend(left.iter().map(|(disk, _)| disk));
    }
}
