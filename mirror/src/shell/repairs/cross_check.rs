//! Gives each current copy of a mirror the intact blocks of the others: before a copy goes, and
//! once after the upgrade from a release that could leave holes.
//!
//! Fingerprints settle a healthy region. Tags cross the network only where those differ, and
//! contents only where the tags do.
//!
//! Excludes: when to check, and whether a copy may then go (`node`).

use crate::api::{MirrorError, REGION_BLOCKS};
use crate::format::summary::Fingerprint;
use crate::message::{InspectionDepth, READ_BLOCKS_MAX, Reply, Request};
use crate::repairs::verdict::{Evidence, Verdict};
use crate::shell::client::Client;
use crate::shell::client::inquiry::Inquiry;
use crate::shell::repairs::fingerprints;
use cluster::{BlockNo, DiskId, MirrorId};
use std::collections::BTreeSet;
use std::time::Duration;

/// The pause after a copy has not answered, or has refused a repair.
const RETRY: Duration = Duration::from_millis(500);
/// The fingerprint of a region that was never written.
const UNWRITTEN: Option<Fingerprint> = Some(0);

/// The reason for a cross-check of a mirror's copies. It decides how much the disks read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CrossCheck {
    /// The copies may have holes. Equal summaries rule that out, so most disks read nothing.
    ForHoles,
    /// Some copies are about to go. The others read their tags.
    BeforeDrop {
        /// The disks of the copies that go.
        going: Vec<DiskId>,
        /// Whether the others also read their contents.
        reads_contents: bool,
    },
}

impl CrossCheck {
    /// The disks of the copies that go.
    pub fn going(&self) -> &[DiskId] {
        match self {
            CrossCheck::ForHoles => &[],
            CrossCheck::BeforeDrop { going, .. } => going,
        }
    }

    fn depth(&self) -> InspectionDepth {
        match self {
            CrossCheck::ForHoles => InspectionDepth::Summary,
            CrossCheck::BeforeDrop {
                reads_contents: true,
                ..
            } => InspectionDepth::Contents,
            CrossCheck::BeforeDrop { .. } => InspectionDepth::Tags,
        }
    }
}

/// The damage that a cross-check could not repair.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CrossCheckDamage {
    /// The number of blocks that no current copy has.
    pub lost_blocks: u64,
    /// The number of blocks that a staying copy cannot read although they were rewritten. Only a
    /// check that reads the contents finds them.
    pub unreadable_blocks: u64,
}

/// See `Mirror::cross_check`.
pub(crate) async fn run(
    client: &Client,
    mirror: MirrorId,
    region: u32,
    check: &CrossCheck,
) -> Result<CrossCheckDamage, MirrorError> {
    let first = BlockNo::new(mirror, region.saturating_mul(REGION_BLOCKS));
    loop {
        let view = client.ready().await?;
        Client::check_block(&view, first)?;
        if let Some(damage) = client
            .inquiry(&view, mirror)
            .cross_check(region, check)
            .await
        {
            return Ok(damage);
        }
        let _ = tokio::time::timeout(RETRY, client.server.epoch_after(view.epoch())).await;
    }
}

impl Inquiry<'_> {
    /// Checks a region. `None` if the caller must try again.
    async fn cross_check(&self, region: u32, check: &CrossCheck) -> Option<CrossCheckDamage> {
        let going = check.going();
        let suspects = Vec::from_iter(self.find_suspects(region, check).await?);
        let mut damage = CrossCheckDamage::default();
        for some in suspects.chunks(READ_BLOCKS_MAX) {
            let mending = self.mend(some).await;
            damage.lost_blocks += mending.report_lost(self.client, self.mirror);

            let is_open =
                |block: &Evidence| block.is_incomplete || block.verdict() == Verdict::Unknown;
            if mending.evidence.iter().any(is_open)
                || mending.unrepaired.iter().any(|disk| !going.contains(disk))
            {
                return None;
            }
            self.pass_on_older(&mending.evidence, going).await?;

            // Otherwise another copy stays too, and a worn disk must not hold up its own relief.
            if check.depth() == InspectionDepth::Contents {
                let staying = mending.worn.iter().filter(|disk| !going.contains(disk));
                damage.unreadable_blocks += staying.count() as u64;
            }
        }
        Some(damage)
    }

    /// Finds the blocks of a region that some copy may lack.
    async fn find_suspects(&self, region: u32, check: &CrossCheck) -> Option<BTreeSet<u32>> {
        let Inquiry {
            client,
            view,
            mirror,
        } = *self;
        let sources = client.sources(view, mirror, 0);
        let mut prints = Vec::new();
        for source in &sources {
            let mut known = fingerprints::of_source(client, view, mirror, *source, region, 1).await;
            prints.push(known.pop().flatten());
        }

        let mut suspects = BTreeSet::new();
        if agree(&prints) && prints[0] == UNWRITTEN {
            return Some(suspects);
        }

        // A summary tells what a disk has written, and not what it can still read.
        for (source, print) in sources.iter().zip(&mut prints) {
            if !check.going().contains(&source.disk) {
                let (found, damaged) = self.inspect(source.disk, region, check.depth()).await?;
                *print = found;
                suspects.extend(damaged);
            }
        }

        if !agree(&prints) {
            let first = region * REGION_BLOCKS;
            let count = REGION_BLOCKS.min(view.config.mirrors[&mirror].blocks - first);
            let by_tags = self.compare_tags(first, count).await?;
            suspects.extend(by_tags.differing);
            suspects.extend(by_tags.damaged);
        }
        Some(suspects)
    }

    /// Returns the fingerprint of what a copy can read of a region, and its damaged contents.
    pub(crate) async fn inspect(
        &self,
        disk: DiskId,
        region: u32,
        depth: InspectionDepth,
    ) -> Option<(Option<Fingerprint>, Vec<u32>)> {
        let request = Request::Inspect {
            mirror: self.mirror,
            region,
            depth,
        };
        match self.ask(disk, request).await?.0 {
            Reply::Inspected {
                fingerprint,
                damaged,
            } => Some((fingerprint, damaged)),
            _ => None,
        }
    }
}

/// Whether there are fingerprints, and all are known and equal.
fn agree(prints: &[Option<Fingerprint>]) -> bool {
    let first = prints.first().copied().flatten();
    first.is_some() && prints.iter().all(|print| *print == first)
}
