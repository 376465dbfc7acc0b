//! Fetches blocks from a copy's sources, and writes them. Also settles those that no source can
//! supply. Each call returns `None` if the resync must try again.

use super::Work;
use crate::api::Version;
use crate::events::MirrorEvent;
use crate::format::log::RecordKind;
use crate::format::{block_checksum, digest};
use crate::message::{Damage, Found, Reply, Request, Slot, WriteHead, WriteMode, Writer};
use crate::server::governor::Access;
use crate::server::replica::{Incoming, counter};
use crate::shell::client::fetch::{check_found, with_digests};
use crate::shell::disk::{Got, Outcome};
use crate::shell::tasks::parallel;
use bytes::Bytes;
use cluster::{BlockNo, BoxFuture, MirrorId};
use std::collections::BTreeMap;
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

/// The blocks that `fetch` has not copied so far.
pub(super) struct Uncopied {
    /// The blocks to read from the next source.
    wanted: Vec<u32>,
    /// The blocks that no source had intact so far, each with its newest damage.
    damaged: BTreeMap<u32, Damage>,
    /// The versions of uncertain groups. The copy gets these from their writers.
    under_way: Vec<(u32, Version)>,
}

impl Uncopied {
    /// Takes a source's reply for the wanted blocks. Adds the intact ones to `blocks`.
    fn take_reply(
        &mut self,
        mirror: MirrorId,
        found: Vec<Found>,
        parts: Vec<Bytes>,
        blocks: &mut Blocks,
    ) {
        let mut parts = with_digests(parts);
        for (index, found) in std::mem::take(&mut self.wanted).into_iter().zip(found) {
            if let Found::Block {
                uncertain: true,
                version,
                has_data,
                ..
            } = found
            {
                if has_data {
                    parts.next();
                }
                self.damaged.remove(&index);
                self.under_way.push((index, version));
                continue;
            }

            // An intact version does not count if another source has a newer, damaged one.
            let newest = self.damaged.get(&index).map_or(0, |d| counter(d.version));
            match check_found(mirror, index, found, &mut parts) {
                Ok((read, sum)) if counter(read.version) >= newest => {
                    let (checksum, has_data) = sum.unwrap_or_default();
                    blocks.slots.push(Slot {
                        index,
                        len: 1,
                        tag: read.tag,
                        version: read.version,
                        has_data,
                        lost: false,
                        checksum,
                    });
                    blocks.data.push(has_data.then_some(read.data));
                    self.damaged.remove(&index);
                }
                Ok(_) => self.wanted.push(index),
                Err(damage) => {
                    if counter(damage.version) >= newest {
                        self.damaged.insert(index, damage);
                    }
                    self.wanted.push(index);
                }
            }
        }
    }
}

impl Work<'_> {
    /// Reads blocks from the sources. The caller must `write` them, and `settle` the rest.
    pub(super) async fn fetch(&self, wanted: Vec<u32>) -> Option<(Blocks, Uncopied)> {
        let mut left = Uncopied {
            wanted,
            damaged: BTreeMap::new(),
            under_way: Vec::new(),
        };
        let mut blocks = Blocks::default();
        let mut all_answered = true;
        for source in &self.sources {
            if left.wanted.is_empty() {
                break;
            }

            let request = Request::Read {
                mirror: self.mirror,
                blocks: left.wanted.clone(),
                uncertain: true,
            };
            match self.ask(source, request).await {
                Some((Reply::Blocks(found), parts)) if found.len() == left.wanted.len() => {
                    left.take_reply(self.mirror, found, parts, &mut blocks);
                }
                _ => all_answered = false,
            }
        }

        (all_answered || left.wanted.is_empty()).then_some((blocks, left))
    }

    /// Settles the blocks that are uncertain or damaged at the sources.
    pub(super) async fn settle(&self, mut left: Uncopied) -> Option<()> {
        self.arrival(left.under_way).await?;
        self.keep_equal(&mut left.damaged).await?;
        self.mark_lost(left.damaged).await
    }

    /// Marks blocks as lost whose contents no source has. From now on the copy must say so, because
    /// its own contents are older.
    async fn mark_lost(&self, damaged: BTreeMap<u32, Damage>) -> Option<()> {
        let lost = |(index, damage): (&u32, &Damage)| {
            let known = damage.version != Version(0);
            let version = if known {
                damage.version
            } else {
                Version::new(self.view.epoch(), 0)
            };
            Slot {
                index: *index,
                len: 1,
                tag: damage.tag.unwrap_or_default(),
                version,
                has_data: false,
                lost: true,
                checksum: [0; 16],
            }
        };

        let slots: Vec<Slot> = damaged.iter().map(lost).collect();
        let data = vec![None; slots.len()];
        self.write(vec![Blocks { slots, data }]).await?;
        for (index, damage) in damaged {
            let _ = self.client.events.send(MirrorEvent::Corrupt {
                block: BlockNo::new(self.mirror, index),
                owner: damage.owner(),
            });
        }
        Some(())
    }

    /// Waits until the copy has received versions from their writers. If it copied them from the
    /// source, and both the source and the writer died, the other copies might never have them.
    async fn arrival(&self, mut versions: Vec<(u32, Version)>) -> Option<()> {
        for _ in 0..ARRIVAL_TRIES {
            let mut missing = Vec::new();
            for (index, version) in versions {
                let ours = self.copy.disk.tags(self.copy.addr(index), 1).await.ok()?;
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

    /// If a source has lost only the tag of a block, its contents show whether the copy's block is
    /// current. Removes current blocks from `damaged`. Returns `None` if the disk has failed or the
    /// epoch has ended.
    async fn keep_equal(&self, damaged: &mut BTreeMap<u32, Damage>) -> Option<()> {
        let suspects: Vec<u32> = damaged
            .iter()
            .filter(|(_, d)| d.version == Version(0))
            .map(|(index, _)| *index)
            .collect();
        if suspects.is_empty() {
            return Some(());
        }

        let places: Vec<_> = suspects
            .iter()
            .map(|index| self.copy.addr(*index))
            .collect();
        let mut ours = Vec::new();
        for (index, got) in suspects
            .into_iter()
            .zip(self.copy.disk.read(&places).await.ok()?)
        {
            if let Got::Block(entry, data) = got
                && (entry.version == Version(0)
                    || block_checksum(
                        self.mirror,
                        index,
                        entry.version,
                        &entry.tag,
                        data.as_deref(),
                    ) == entry.checksum)
            {
                ours.push((index, data.as_deref().map(digest)));
            }
        }

        for source in &self.sources {
            let request = Request::Same {
                mirror: self.mirror,
                blocks: ours.clone(),
            };
            match self.ask(source, request).await?.0 {
                Reply::Same(same) => {
                    for ((index, _), _) in ours.iter().zip(same).filter(|(_, same)| *same) {
                        damaged.remove(index);
                    }
                }
                _ => return None,
            }
        }

        Some(())
    }

    /// Makes groups of blocks durable. It queues all at once, so that they share one flush.
    pub(super) async fn write(&self, groups: Vec<Blocks>) -> Option<()> {
        let disk = &self.copy.disk;
        let mut writes: Vec<BoxFuture<'_, Outcome>> = Vec::new();
        for group in groups {
            if !group.slots.is_empty() {
                let incoming = self.incoming(group);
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

    fn incoming(&self, Blocks { slots, data }: Blocks) -> Incoming {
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
        Incoming {
            kind: RecordKind::Write,
            head,
            data: data.into_iter().collect(),
            base: self.copy.base,
            epoch: self.view.epoch(),
            is_syncing: true,
        }
    }
}
