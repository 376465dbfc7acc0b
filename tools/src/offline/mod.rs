//! Reads the disks of a stopped or lost cluster, without its daemons. Each disk carries the
//! configuration (see [`mirror::config_copy`]). If there are several copies of a block, the newest
//! one wins, as it will when the cluster starts again.
//!
//! This module exposes the disks as a source of blocks for `check` and `salvage`. Only `repair`
//! writes.

mod age;
pub mod check;
pub mod dump;
pub mod exit;
mod halves;
mod open;
mod outdated;
mod repair;
pub mod salvage;
mod solo;
#[cfg(test)]
mod tests;

use crate::setup::small_runtime;
use bytes::Bytes;
use cluster::config::{Config, CopyMap, FsInfo, MemberState};
use cluster::{BlockNo, BoxFuture, DiskId, MirrorId, VecMap};
use failure::{Context, Failure, Outcome};
use mirror::{DiskReader, OfflineBlock, Tag, Version};
use open::open;
use reports::status::node_name;
use sld::{DiskError, Extent, Newer, StoredBlocks};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Mutex;

/// Bounds the memory for a disk that is damaged throughout.
const REPAIRABLE_MAX: usize = 1_000_000;

/// The given disks, by their ids in the configuration.
struct Disks {
    config: Config,
    readers: VecMap<DiskId, Mutex<DiskReader>>,
    given: VecMap<DiskId, age::Given>,
    /// The given disks that have left the cluster, and still have copies.
    former: Vec<outdated::FormerDisk>,
    /// The path of the SSD of each disk with a front, by the disk's path.
    ssd_paths: BTreeMap<PathBuf, PathBuf>,
    /// The fault of each disk that is unusable, wholly or in part.
    unusable: Vec<String>,
    /// Why the cluster may have had a later configuration.
    config_doubt: Option<String>,
    /// Whether it has had a later one that was too large for these disks.
    is_outgrown: bool,
}

/// A file system on these disks.
struct Source {
    disks: Arc<Disks>,
    info: FsInfo,
    /// Blocks with a damaged copy, and whether another current copy is good. At most
    /// `REPAIRABLE_MAX`.
    repairable: parking_lot::Mutex<BTreeMap<BlockNo, bool>>,
    /// Whether outdated copies may supply lost blocks. For a check, that would hide damage.
    uses_outdated: bool,
}

fn failed(message: impl Into<String>) -> Failure {
    Failure::new(message).code(exit::OPERATIONAL)
}

/// Runs work until it ends or a signal cancels it.
fn run<T>(work: impl Future<Output = Outcome<T>>, cancelled: &str) -> Outcome<T> {
    let cancelled = || Failure::new(cancelled).code(exit::CANCELLED);
    small_runtime()?.block_on(async {
        let mut terminated = signal(SignalKind::terminate()).context(|| "cannot start".into())?;
        tokio::select! {
            biased;
            _ = tokio::signal::ctrl_c() => Err(cancelled()),
            _ = terminated.recv() => Err(cancelled()),
            result = work => result,
        }
    })
}

impl Disks {
    /// Fails if a given disk is unusable, wholly or in part.
    fn require_usable(&self) -> Outcome<()> {
        if self.unusable.is_empty() {
            Ok(())
        } else {
            Err(failed(self.unusable.join("\n")))
        }
    }

    /// The failure for something that these disks lack. It also names the damage that may be the
    /// cause.
    fn lack(&self, what: String) -> Failure {
        failed(
            self.common_doubts()
                .chain([what])
                .collect::<Vec<_>>()
                .join("\n"),
        )
    }

    /// The doubts that concern all file systems, also those that the configuration does not show.
    fn common_doubts(&self) -> impl Iterator<Item = String> {
        self.unusable.iter().chain(&self.config_doubt).cloned()
    }

    /// The reasons why these disks may not show the last state of a file system, as lines of a
    /// report.
    fn doubts(&self, info: &FsInfo) -> Vec<String> {
        let doubts = self
            .common_doubts()
            .chain(age::doubts(&self.config, &self.given, info));
        doubts
            .map(|doubt| format!("{}: {doubt}", info.name))
            .collect()
    }

    /// The copies of a mirror on the given disks, each with its map. Copies that are out of
    /// date, and old images, count only if there is no current one.
    fn copies(&self, mirror: MirrorId) -> Vec<(&Mutex<DiskReader>, &CopyMap)> {
        let members = self
            .config
            .mirrors
            .get(&mirror)
            .map(|m| m.members.as_slice())
            .unwrap_or_default();
        let is_current = self.has_current(mirror);
        let members = members
            .iter()
            .filter(|m| !is_current || m.state == MemberState::InSync);
        let mut given = Vec::from_iter(members.filter(|m| self.readers.contains_key(&m.disk)));

        // A refilled region begins at version 0 again, so an image's old blocks would win there.
        if is_current && given.iter().any(|copy| !self.is_old_image(copy.disk)) {
            given.retain(|copy| !self.is_old_image(copy.disk));
        }
        let with_readers = given.into_iter().map(|m| (&self.readers[&m.disk], &m.map));
        with_readers.collect()
    }

    fn is_old_image(&self, disk: DiskId) -> bool {
        let given = self.given.get(&disk);
        given.is_some_and(|given| age::epochs_lacking(&self.config, disk, given).is_some())
    }

    fn has_current(&self, mirror: MirrorId) -> bool {
        let members = self
            .config
            .mirrors
            .get(&mirror)
            .map(|m| m.members.as_slice())
            .unwrap_or_default();
        members
            .iter()
            .any(|m| m.state == MemberState::InSync && self.readers.contains_key(&m.disk))
    }

    /// The nodes whose disks would complete a current copy of every mirror.
    fn missing(&self, info: &FsInfo) -> BTreeSet<String> {
        let lost = info.mirrors.iter().filter(|m| !self.has_current(**m));
        let members = lost
            .filter_map(|m| self.config.mirrors.get(m))
            .flat_map(|m| &m.members);
        let nodes = members
            .filter(|m| m.state == MemberState::InSync)
            .filter_map(|m| self.config.node_of(m.disk));
        nodes.map(|n| node_name(&self.config, n)).collect()
    }
}

impl Source {
    fn new(disks: &Arc<Disks>, info: &FsInfo) -> Source {
        Source {
            disks: disks.clone(),
            info: info.clone(),
            repairable: parking_lot::Mutex::default(),
            uses_outdated: false,
        }
    }

    /// Reads neighbouring blocks, each from the copy with its newest version.
    async fn read_run(&self, first: BlockNo, count: u32) -> Result<Vec<sld::BlockRead>, DiskError> {
        // A leftover entry may name a freed inode in a mirror that has gone back to the pool.
        if self.disks.config.is_released(first.mirror) {
            return Err(DiskError::NoSuchBlock(first));
        }

        let mut best: Vec<Option<(Version, Tag, Bytes)>> = vec![None; count as usize];
        let mut damaged = vec![0; count as usize];
        let mut lost_versions = vec![Version(0); count as usize];
        for (reader, map) in self.disks.copies(first.mirror) {
            let Ok(found) = reader
                .lock()
                .await
                .read_run(first.mirror, map, first.index, count)
                .await
            else {
                for damaged in &mut damaged {
                    *damaged += 1;
                }
                continue;
            };
            for (at, (best, found)) in best.iter_mut().zip(found).enumerate() {
                match found {
                    OfflineBlock::Good { data, tag, version }
                        if best.as_ref().is_none_or(|(v, ..)| *v < version) =>
                    {
                        *best = Some((version, tag, data));
                    }
                    OfflineBlock::Good { .. } => {}
                    OfflineBlock::Damaged { version } => {
                        damaged[at] += 1;
                        lost_versions[at] = lost_versions[at].max(version);
                    }
                }
            }
        }

        for ((best, lost), index) in best.iter_mut().zip(lost_versions).zip(first.index..) {
            if best.is_none() && self.uses_outdated {
                let block = BlockNo::new(first.mirror, index);
                let read = self.disks.read_outdated(block, lost).await;
                *best = read.map(|read| (read.version, read.tag, read.data));
            }
        }

        let mut repairable = self.repairable.lock();
        let found = best
            .iter()
            .zip(damaged)
            .zip(first.index..)
            .filter(|((_, damaged), _)| *damaged > 0);
        let free_space = REPAIRABLE_MAX - repairable.len();
        repairable.extend(
            found
                .take(free_space)
                .map(|((best, _), index)| (BlockNo::new(first.mirror, index), best.is_some())),
        );

        let checked = best.into_iter().zip(first.index..).map(|(best, index)| {
            let block = BlockNo::new(first.mirror, index);
            best.ok_or(DiskError::Corrupt(block))
                .map(|(version, tag, data)| sld::BlockRead { data, tag, version })
        });
        checked.collect()
    }
}

impl StoredBlocks for Source {
    fn stored<'a>(
        &'a self,
        blocks: &'a [BlockNo],
    ) -> BoxFuture<'a, Result<Vec<sld::BlockRead>, DiskError>> {
        Box::pin(async move {
            let runs: Vec<&[BlockNo]> = blocks
                .chunk_by(|a, b| a.mirror == b.mirror && a.index.checked_add(1) == Some(b.index))
                .collect();
            let mut stored = Vec::with_capacity(blocks.len());
            for run in runs {
                stored.extend(self.read_run(run[0], run.len() as u32).await?);
            }
            Ok(stored)
        })
    }

    fn tags(&self, first: BlockNo, count: u32) -> BoxFuture<'_, Result<Vec<Tag>, DiskError>> {
        Box::pin(async move {
            let size = self
                .disks
                .config
                .mirrors
                .get(&first.mirror)
                .map_or(0, |m| m.blocks);
            let count = count.min(size.saturating_sub(first.index));
            let mut best: Vec<Option<(Tag, Version)>> = vec![None; count as usize];
            for (reader, map) in self.disks.copies(first.mirror) {
                let Ok(found) = reader.lock().await.tags(map, first.index, count).await else {
                    continue;
                };
                for (best, found) in best.iter_mut().zip(found) {
                    if let Some((_, version)) = found
                        && best.is_none_or(|(_, v)| v < version)
                    {
                        *best = found;
                    }
                }
            }

            best.into_iter()
                .map(|tag| tag.map(|(t, _)| t).ok_or(DiskError::Corrupt(first)))
                .collect()
        })
    }

    fn skip_empty(&self, first: BlockNo) -> BoxFuture<'_, BlockNo> {
        Box::pin(async move {
            let size = self
                .disks
                .config
                .mirrors
                .get(&first.mirror)
                .map_or(0, |m| m.blocks);
            let mut next = size.max(first.index);
            for (reader, map) in self.disks.copies(first.mirror) {
                next = reader.lock().await.skip_unwritten(map, first.index..next);
            }
            BlockNo::new(first.mirror, next)
        })
    }

    fn mirrors(&self) -> Vec<(MirrorId, u32)> {
        let sizes = self.info.mirrors.iter().map(|id| {
            (
                *id,
                self.disks.config.mirrors.get(id).map_or(0, |m| m.blocks),
            )
        });
        sizes.collect()
    }

    fn backed_blocks(&self) -> u64 {
        let mirrors = self.info.mirrors.iter().copied().collect();
        self.disks.config.blocks_in(&mirrors)
    }

    fn dated_tags(&self, blocks: Extent) -> BoxFuture<'_, Result<Vec<(Tag, u64)>, DiskError>> {
        Box::pin(async move {
            let reads = self.stored(&Vec::from_iter(blocks.blocks())).await?;
            Ok(reads
                .iter()
                .map(|read| (read.tag, read.version.counter()))
                .collect())
        })
    }

    fn newer(&self, first: BlockNo, counter: u64) -> BoxFuture<'_, Result<Newer, DiskError>> {
        sld::api::newer_by_tags(self, first, counter)
    }

    /// Each read returns the newest of all copies, so no outdated one can mislead the caller.
    fn compare(&self, _blocks: Extent) -> BoxFuture<'_, Result<bool, DiskError>> {
        Box::pin(async { Ok(true) })
    }
}
