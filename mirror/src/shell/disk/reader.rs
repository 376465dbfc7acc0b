//! Reads a disk without a daemon, to check the disks of a stopped cluster or to inspect a disk by
//! hand.
//!
//! The log is replayed in memory, and nothing is written. The results are what the disk's server
//! would have after it has opened the disk. Groups that were in flight may be on one copy and not
//! on another.

use crate::api::{BlockDevice, Kind, Tag, Version};
use crate::events::show;
use crate::format::log::{LogSlot, Record};
use crate::format::log_note::Doubt;
use crate::format::{
    Addr, Checksum, Label, OpenError, TagEntry, block_checksum, first_in_tag_block, tag_block_of,
    tag_bytes_of,
};
use crate::server::disk_core::{DiskCore, Lookup};
use crate::shell::devices::patient::PatientDevice;
use crate::shell::disk::open::{Expected, load_tags, open_core, read_records};
use crate::shell::disk::scattered::read_scattered;
use bytes::Bytes;
use cluster::config::{CopyMap, Piece};
use cluster::{BLOCK_SIZE, BoxFuture, MirrorId};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// `None` if the tag is damaged.
type StoredTag = Option<(Tag, Version)>;

/// Maximum number of tag blocks in memory.
const TAG_BLOCKS_MAX: usize = 4096;

/// A block as one disk has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OfflineBlock {
    /// The block is intact.
    Good {
        /// The contents; zeros if the block is free or was never written.
        data: Bytes,
        /// The tag that the last write supplied.
        tag: Tag,
        /// The version of the last write.
        version: Version,
    },
    /// The tag or the contents are damaged.
    Damaged {
        /// The version in the tag; 0 if the tag is damaged.
        version: Version,
    },
}

/// A disk opened for reading.
pub struct DiskReader {
    device: Arc<dyn BlockDevice>,
    core: DiskCore,
}

impl DiskReader {
    /// Opens a disk. If `cluster` is given, refuses disks of other clusters.
    ///
    /// # Errors
    /// If it is not a complete disk of a known version, or cannot be read.
    pub fn open(
        device: Arc<dyn BlockDevice>,
        cluster: Option<[u8; 16]>,
    ) -> BoxFuture<'static, Result<DiskReader, OpenError>> {
        Box::pin(async move {
            let device = PatientDevice::new(device, Duration::MAX);
            let core = open_core(
                &device,
                Expected {
                    cluster,
                    uuid: None,
                },
                TAG_BLOCKS_MAX,
            )
            .await?;
            Ok(DiskReader { device, core })
        })
    }

    /// The label as it is on the disk: its tail is where the replay began.
    pub fn label(&self) -> &Label {
        self.core.label()
    }

    /// Whether the log is damaged, so that the disk may lack acknowledged writes.
    pub fn is_doubtful(&self) -> bool {
        self.core.is_doubtful || self.label().log_note.doubt == Doubt::LostRecords
    }

    /// Describes the records in the log, line by line.
    pub fn describe_log(&self, line: fn(String)) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let describe = |at,
                            Record {
                                kind,
                                sequence,
                                mirror,
                                epoch,
                                writer,
                                wseq,
                                slots,
                                ..
                            }| {
                line(format!(
                    "record {sequence} at {at}: {kind:?} in epoch {epoch}, group {wseq} of {} for \
                     {mirror}",
                    writer.node
                ));
                for LogSlot { slot, applied, .. } in slots {
                    let index = slot.index;
                    let kind = slot.tag.kind;
                    let note = if applied { "" } else { ", skipped" };
                    line(format!(
                        "  {mirror}:{index}, length {}: {kind}, version {}{note}",
                        slot.len,
                        show(slot.version)
                    ));
                }
            };
            read_records(&*self.device, &self.core, describe).await;
        })
    }

    /// The first of these blocks of a copy that may have been written, or their end.
    pub fn skip_unwritten(&self, map: &CopyMap, blocks: Range<u32>) -> u32 {
        let is_on_disk = self.pieces(map, blocks.start, blocks.len() as u32).is_ok();
        if !is_on_disk || self.core.is_doubtful {
            return blocks.start;
        }
        map.find(blocks, |area| self.core.summary.skip_unwritten(area))
    }

    /// Returns tags and versions of blocks of a copy. `None` stands for a damaged tag.
    ///
    /// # Errors
    /// If the place is not on the disk.
    pub fn tags<'a>(
        &'a mut self,
        map: &'a CopyMap,
        first: u32,
        count: u32,
    ) -> BoxFuture<'a, io::Result<Vec<StoredTag>>> {
        Box::pin(async move {
            let unwritten = Some((Tag::default(), Version(0)));
            let mut tags = Vec::new();
            for piece in self.pieces(map, first, count)? {
                tags.resize((piece.indexes().start - first) as usize, unwritten);
                self.add_tags(piece.area(), &mut tags).await;
            }
            tags.resize(count as usize, unwritten);
            Ok(tags)
        })
    }

    async fn add_tags(&mut self, Range { start, end }: Range<Addr>, out: &mut Vec<StoredTag>) {
        let device = &*self.device;
        let table = self.core.geometry.tags_start;
        let blocks = Vec::from_iter(tag_block_of(start)..=tag_block_of(end - 1));
        let reads = read_scattered(device, table, &blocks, |at| device.read(at, 1)).await;
        for (block, read) in reads {
            // A tag block that the replay has loaded is newer than the stored one.
            let tags = self.core.tag_block(block).or(read.as_deref().ok());
            let first = start.max(first_in_tag_block(block));
            for addr in first..end.min(first_in_tag_block(block + 1)) {
                let bytes = tags.and_then(|tags| tags.get(tag_bytes_of(addr)));
                let entry = bytes.and_then(|bytes| self.core.entry_from(bytes, addr));
                out.push(entry.map(|entry| (entry.tag, entry.version)));
            }
        }
    }

    /// Reads neighbouring blocks of a copy, with few reads. `mirror` is needed for the checksum.
    ///
    /// # Errors
    /// If the place is not on the disk.
    pub fn read_run<'a>(
        &'a mut self,
        mirror: MirrorId,
        map: &'a CopyMap,
        first: u32,
        count: u32,
    ) -> BoxFuture<'a, io::Result<Vec<OfflineBlock>>> {
        Box::pin(async move {
            let unwritten = || check(mirror, first, TagEntry::default(), None);
            let mut blocks = Vec::new();
            for piece in self.pieces(map, first, count)? {
                blocks.resize_with((piece.indexes().start - first) as usize, unwritten);
                blocks.extend(self.read_piece(mirror, piece).await?);
            }
            blocks.resize_with(count as usize, unwritten);
            Ok(blocks)
        })
    }

    async fn read_piece(
        &mut self,
        mirror: MirrorId,
        piece: Piece,
    ) -> io::Result<Vec<OfflineBlock>> {
        let Range { start, end } = piece.area();
        let first = piece.indexes().start;
        let count = piece.indexes().len();
        let mut found = Vec::with_capacity(count);
        for addr in start..end {
            found.push(self.find(addr).await);
            self.core.evict_tags();
        }

        let is_home =
            |found: &Lookup| matches!(found, Lookup::Entry(entry, None) if entry.has_data);
        let home = self.core.geometry.data_start + start;
        let run = match found.iter().filter(|found| is_home(found)).count() {
            0 | 1 => None,
            // If one sector is bad, the others are read one by one.
            _ => self.device.read(home, count).await.ok(),
        };
        let mut blocks = Vec::with_capacity(count);
        for (i, found) in found.into_iter().enumerate() {
            let is_home = is_home(&found);
            let (entry, pending) = match found {
                Lookup::Entry(entry, pending) => (entry, pending),
                Lookup::Damaged(damage) => {
                    blocks.push(OfflineBlock::Damaged {
                        version: damage.version,
                    });
                    continue;
                }
                Lookup::NeedTags(_) => {
                    return Err(io::Error::other("the disk's tags cannot be loaded"));
                }
            };

            let data = match &run {
                _ if !is_home => pending,
                Some(run) => Some(run.slice(i * BLOCK_SIZE..(i + 1) * BLOCK_SIZE)),
                None => match self.device.read(home + i as u64, 1).await {
                    Ok(data) => Some(data),
                    Err(_) => {
                        blocks.push(OfflineBlock::Damaged {
                            version: entry.version,
                        });
                        continue;
                    }
                },
            };
            blocks.push(check(mirror, first + i as u32, entry, data));
        }

        Ok(blocks)
    }

    async fn find(&mut self, addr: Addr) -> Lookup {
        loop {
            match self.core.lookup(addr) {
                Lookup::NeedTags(block) => {
                    load_tags(&*self.device, &mut self.core, [block].into()).await
                }
                found => return found,
            }
        }
    }

    /// The backed parts of a range. Fails unless all lie on this disk.
    fn pieces(&self, map: &CopyMap, first: u32, count: u32) -> io::Result<Vec<Piece>> {
        let outside =
            || io::Error::new(io::ErrorKind::InvalidInput, "the place is not on this disk");
        let end = first.checked_add(count).ok_or_else(outside)?;
        let pieces = Vec::from_iter(map.pieces(first..end));
        let data_blocks = self.core.geometry.data_blocks;
        if pieces.iter().any(|piece| piece.area().end > data_blocks) {
            return Err(outside());
        }
        Ok(pieces)
    }
}

fn check(mirror: MirrorId, index: u32, entry: TagEntry, data: Option<Bytes>) -> OfflineBlock {
    let TagEntry {
        version,
        tag,
        checksum,
        ..
    } = entry;
    let right: Checksum = block_checksum(mirror, index, version, &tag, data.as_deref());
    if version != Version(0) && right != checksum {
        return OfflineBlock::Damaged { version };
    }

    let data = data
        .filter(|_| tag.kind != Kind::Free)
        .unwrap_or_else(|| Bytes::from(vec![0; BLOCK_SIZE]));
    OfflineBlock::Good { data, tag, version }
}
