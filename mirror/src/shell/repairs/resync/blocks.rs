//! Fetches blocks from a copy's sources, and writes them. Each call returns `None` if the resync
//! must try again.

use super::Work;
use crate::api::Version;
use crate::format::log::RecordKind;
use crate::format::places::SlotPlaces;
use crate::message::{Slot, WriteHead, WriteMode, Writer};
use crate::repairs::verdict::{StoredBlock, Verdict};
use crate::server::disk_core::Incoming;
use crate::server::governor::Access;
use crate::shell::client::inquiry::Reader;
use crate::shell::disk::Outcome;
use crate::shell::tasks::parallel;
use bytes::Bytes;
use cluster::{BlockNo, BoxFuture};
use std::time::Duration;

/// Interval between checks for writes that are in flight.
const ARRIVAL_POLL: Duration = Duration::from_millis(5);
/// Number of checks after which a resync no longer waits for writes that are in flight. It then
/// compares them again.
const ARRIVAL_TRIES: u32 = 2_000;

/// Blocks as the sources have them.
#[derive(Default)]
pub(super) struct Blocks {
    pub slots: Vec<Slot>,
    data: Vec<Option<Bytes>>,
}

impl Blocks {
    fn push(&mut self, block: StoredBlock) {
        self.slots.push(block.slot);
        self.data.push(block.data);
    }
}

impl Work<'_> {
    /// Reads blocks from the sources. Returns what the caller must `write`, and the versions in
    /// flight, whose `arrival` it must await.
    pub(super) async fn fetch(&self, wanted: Vec<u32>) -> Option<(Blocks, Vec<(u32, Version)>)> {
        let all = self
            .inquiry()
            .read(Reader::Resync, &self.sources, wanted)
            .await;
        let may_have_holes = self.view.config.may_have_holes(self.mirror);
        let mut blocks = Blocks::default();
        let mut in_flight = Vec::new();
        let mut unreadable = Vec::new();

        for evidence in all {
            let index = evidence.index;
            if let Some(version) = evidence.in_flight {
                in_flight.push((index, version));
                continue;
            }

            if evidence.repairs().is_some() {
                self.note_source_damage(index);
            }
            match evidence.verdict() {
                Verdict::Intact(block) => blocks.push(block.clone()),
                Verdict::NeverWritten if !may_have_holes => blocks.push(StoredBlock::blank(index)),
                Verdict::NeverWritten | Verdict::Lost(_) => unreadable.push(evidence),
                Verdict::Unknown => return None,
            }
        }

        for block in self.settle_unreadable(&unreadable).await? {
            blocks.push(block);
        }
        Some((blocks, in_flight))
    }

    pub(super) fn note_source_damage(&self, index: u32) {
        let block = BlockNo::new(self.mirror, index);
        self.source_damage.note(block);
    }

    /// Waits until the copy has received versions from their writers. If it copied them from the
    /// source, and both the source and the writer died, the other copies might never have them.
    pub(super) async fn arrival(&self, mut versions: Vec<(u32, Version)>) -> Option<()> {
        for _ in 0..ARRIVAL_TRIES {
            let mut missing = Vec::new();
            for (index, version) in versions {
                let ours = self.copy.tags(index, 1).await.ok()?;
                if ours
                    .into_iter()
                    .flatten()
                    .all(|ours| ours.version < version)
                {
                    missing.push((index, version));
                }
            }

            if missing.is_empty() {
                return Some(());
            }

            versions = missing;
            tokio::time::sleep(ARRIVAL_POLL).await;
        }
        None
    }

    /// Makes groups of blocks durable. It queues all at once, so that they share one flush.
    pub(super) async fn write(&self, groups: Vec<Blocks>) -> Option<()> {
        let disk = &self.copy.disk;
        let mut writes: Vec<BoxFuture<'_, Outcome>> = Vec::new();
        for group in groups {
            if !group.slots.is_empty() {
                let incoming = self.incoming(group)?;
                writes.push(Box::pin(self.client.server.write_copy(disk, incoming)));
            }
        }
        if writes.is_empty() {
            return Some(());
        }

        let _turn = disk.governor.turn_for(self.chore, Access::Write).await;
        let outcomes = parallel(usize::MAX, writes).await;
        outcomes
            .iter()
            .all(|outcome| *outcome == Outcome::Written)
            .then_some(())
    }

    fn incoming(&self, Blocks { slots, data }: Blocks) -> Option<Incoming> {
        let places = SlotPlaces::of(&self.copy.map, &slots)?;
        let head = WriteHead {
            mirror: self.mirror,
            mode: WriteMode::Copy,
            writer: Writer::default(),
            wseq: 0,
            completed_upto: 0,
            clock: 0,
            fresh_data: true,
            slots,
        };
        Some(Incoming {
            kind: RecordKind::Write,
            head,
            data: data.into_iter().collect(),
            places,
            epoch: self.view.epoch(),
            is_syncing: true,
        })
    }
}
