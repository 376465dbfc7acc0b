//! An inode's archive: the blocks that it has overwritten or freed while a snapshot saw them.
//! `docs/internals/format.md` has the bytes.
//!
//! Invariants:
//! - A record lives while a snapshot in its range covers its inode. Nothing counts references.
//! - A record lies within one window. So a search for a block reads only the records of that
//!   window.
//! - No two records have the same place. After a crash, two can serve the same block and snapshot.
//! - No record owns a block that the live file points to.
//!
//! Excludes: when records come (`keep`) and go (`snapshot::expire`).

use super::btree::{self, Host, Node, Rooted};
use super::format::{BODY_LEN, get_u16, get_u32, get_u64};
use super::inode::{Ino, Inode};
use super::transaction::{Source, Transaction};
use crate::error::{FsError, Result};
use crate::planted::{self, Bug};
use cluster::BlockNo;
use cluster::config::{InodePlace, SnapshotPoint, Snapshots};
use sld::{After, Block, Content, Extent, Kind, Tag, Write, WriteClass, WriteId};
use std::ops::Range;

/// The number of blocks in a window.
pub(crate) const WINDOW: u32 = sld::RUN_MAX;
/// The low bits of a key, which tell the records of one block apart.
const SLOT_BITS: u32 = 8;
const RECORD_LEN: usize = 27;
/// The number of records that one read of the tree returns.
pub(crate) const PORTION: usize = 256;
/// Marks the birth of a copy of returned contents. Later snapshots may have seen other contents
/// although they are older than the copy, so its age proves nothing.
pub(crate) const LATE_COPY: u32 = 1 << 31;

/// Where snapshots find the blocks of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ArchivePlace {
    /// The inode has overwritten the blocks. Their copies begin here.
    Copy(BlockNo),
    /// The inode has given the blocks up, and they stay where they are.
    Stays,
    /// The old block was damaged. Its tag may have been unreadable too, so the record's kind and
    /// offset prove nothing. A [`RepairMark`] also has this place.
    Lost,
    /// A restore has put the old contents back. The live file owns the blocks, and their tags have
    /// the record's [`mark`].
    Returned,
}

/// A record that tells the snapshots from before a repair what that has done to their inode. It
/// covers the inode's own block, and has a kind that no kept block can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RepairMark {
    /// The repair has dropped records. So a block without a record may have changed all the same.
    Gap,
    /// The repair has rebuilt the inode's contents, and may have lost some of them.
    Rebuilt,
}

impl RepairMark {
    /// The kind in its record.
    pub(crate) fn kind(self) -> Kind {
        match self {
            RepairMark::Gap => Kind::Archive,
            RepairMark::Rebuilt => Kind::Kept,
        }
    }

    /// The keys among which the marks of an inode lie.
    pub(crate) fn keys(ino: Ino) -> Range<u64> {
        keys(ino.block(), ino.block())
    }
}

/// The birth in the tags of blocks to which a restore has returned the contents of a snapshot. Any
/// later write removes it.
pub(crate) fn mark(generation: u64, snapshot: SnapshotPoint) -> u32 {
    generation as u32 ^ snapshot.0
}

/// The snapshot in the [`mark`] of a tag. It is 0 for an ordinary block of the file.
pub(crate) fn marked_for(generation: u64, tag: Tag) -> SnapshotPoint {
    SnapshotPoint(generation as u32 ^ tag.birth)
}

/// Where a snapshot finds the contents of a block that has changed since.
#[derive(Clone, Copy, Debug)]
pub(crate) enum OldContents {
    /// In the copy at this place, if its tag names this first snapshot.
    Copy {
        place: BlockNo,
        first: SnapshotPoint,
    },
    /// In the block itself, if its tag has this [`mark`].
    Returned(u32),
}

/// Says where some snapshots find a run of blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) blocks: Extent,
    pub(crate) first: SnapshotPoint,
    pub(crate) last: SnapshotPoint,
    pub(crate) place: ArchivePlace,
    /// The kind and the offset in the tag of the first block.
    pub(crate) kind: Kind,
    pub(crate) offset: u64,
}

impl Record {
    pub(crate) fn serves(&self, snapshot: SnapshotPoint) -> bool {
        (self.first..=self.last).contains(&snapshot)
    }

    /// The mark that this record stands for, if it is one.
    pub(crate) fn repair_mark(&self) -> Option<RepairMark> {
        let mut marks = [RepairMark::Gap, RepairMark::Rebuilt].into_iter();
        marks.find(|mark| self.place == ArchivePlace::Lost && self.kind == mark.kind())
    }

    /// Whether a snapshot needs this record of an inode. One that this node does not know yet may.
    pub(crate) fn is_needed(&self, snapshots: &Snapshots, place: InodePlace) -> bool {
        let mut holders = snapshots.covering(place, self.first..=self.last);
        self.last > snapshots.made && !planted::is(Bug::OldView) || holders.next().is_some()
    }

    pub(crate) fn covers(&self, block: BlockNo) -> bool {
        (self.blocks.start..self.blocks.end()).contains(&block)
    }

    /// The part of the record from one block up to another, if there is one. It does not suit a
    /// copy.
    fn part(&self, start: BlockNo, end: BlockNo) -> Option<Record> {
        let start = start.max(self.blocks.start);
        let end = end.min(self.blocks.end());
        let offset = || {
            self.offset
                .wrapping_add((start.index - self.blocks.start.index).into())
        };
        (start < end).then(|| Record {
            blocks: Extent {
                start,
                len: end.index - start.index,
            },
            offset: offset(),
            ..*self
        })
    }

    /// Adds the next block to the record, if its tag continues the run.
    pub(crate) fn absorb(&mut self, next: &Record) -> bool {
        let continues = (self.blocks.end(), self.first, self.place)
            == (next.blocks.start, next.first, next.place)
            && (self.kind, self.offset.wrapping_add(self.blocks.len.into()))
                == (next.kind, next.offset)
            && self.kind == Kind::Data
            && !next.blocks.start.index.is_multiple_of(WINDOW);
        self.blocks.len += u32::from(continues);
        continues
    }

    /// The blocks that the record owns, with the tag of the first one.
    pub(crate) fn owned(&self, ino: Ino) -> Option<(Extent, Tag)> {
        let tag = |kind, offset| Tag {
            kind,
            owner: ino.0,
            offset,
            birth: self.first.0,
        };
        match self.place {
            ArchivePlace::Copy(start) => Some((
                Extent {
                    start,
                    ..self.blocks
                },
                tag(Kind::Kept, self.blocks.start.pack()),
            )),
            ArchivePlace::Stays => Some((self.blocks, tag(self.kind, self.offset))),
            ArchivePlace::Lost | ArchivePlace::Returned => None,
        }
    }

    fn encode(&self) -> Vec<u8> {
        let place = match self.place {
            ArchivePlace::Copy(start) => start.pack(),
            ArchivePlace::Stays => self.blocks.start.pack(),
            ArchivePlace::Lost => 0,
            ArchivePlace::Returned => u64::MAX,
        };
        let first = self.first.0.to_le_bytes();
        let last = self.last.0.to_le_bytes();
        let len = (self.blocks.len as u16).to_le_bytes();

        [
            &first[..],
            &last,
            &place.to_le_bytes(),
            &len,
            &[self.kind as u8],
            &self.offset.to_le_bytes(),
        ]
        .concat()
    }

    /// The records of a leaf. `None` if one is damaged.
    pub(crate) fn all_in(leaf: &Node) -> Option<Vec<Record>> {
        let decode = |index| Record::decode(leaf.key(index), &leaf.value(index)?);
        (0..leaf.len()).map(decode).collect()
    }

    pub(crate) fn decode(key: u64, value: &[u8]) -> Option<Record> {
        let blocks = Extent {
            start: BlockNo::unpack(key >> SLOT_BITS),
            len: get_u16(value, 16).into(),
        };
        let place = match BlockNo::unpack(get_u64(value, 8)) {
            place if place == blocks.start => ArchivePlace::Stays,
            place if place.pack() == 0 => ArchivePlace::Lost,
            place if place.pack() == u64::MAX => ArchivePlace::Returned,
            place => ArchivePlace::Copy(place.index.checked_add(blocks.len).map(|_| place)?),
        };
        let first = SnapshotPoint(get_u32(value, 0));
        let last = SnapshotPoint(get_u32(value, 4));
        let kind = Kind::from_u8(*value.get(18)?)?;
        let is_sound = value.len() == RECORD_LEN
            && (1..=WINDOW - blocks.start.index % WINDOW).contains(&blocks.len);

        is_sound.then_some(Record {
            blocks,
            first,
            last,
            place,
            kind,
            offset: get_u64(value, 19),
        })
    }
}

fn key_of(block: BlockNo) -> u64 {
    block.pack() << SLOT_BITS
}

/// The keys of the records that begin with one of these blocks.
fn keys(first: BlockNo, last: BlockNo) -> Range<u64> {
    key_of(first)..key_of(last).saturating_add(1 << SLOT_BITS)
}

/// The first block of a block's window.
pub(crate) fn window_of(block: BlockNo) -> BlockNo {
    BlockNo::new(block.mirror, block.index - block.index % WINDOW)
}

/// The first key after the window of a key.
pub(crate) fn end_of_window(key: u64) -> u64 {
    let within = (u64::from(WINDOW) << SLOT_BITS) - 1;
    (key | within).saturating_add(1)
}

/// The tree of one inode's records.
#[derive(Clone, Debug)]
pub(crate) struct Archive {
    owner: (Ino, u64),
    home: BlockNo,
    root: Node,
}

impl Rooted for Archive {
    fn owner(&self) -> (Ino, u64) {
        self.owner
    }

    fn home(&self) -> BlockNo {
        self.home
    }

    fn node_kind(&self) -> Kind {
        Kind::Archive
    }

    fn has_bounds(&self) -> bool {
        false
    }

    fn root(&self) -> Result<&Node> {
        Ok(&self.root)
    }

    fn set_root(&mut self, root: Node) {
        self.root = root;
    }

    fn count_nodes(&mut self, _more: i64) {}

    fn write_root(&self, after: &[After]) -> Write {
        let content = Content::Data(btree::encode_block(&self.root, self.home, self, 0, None));
        let tag = Host::node_tag(self, 0);
        let object = self.owner.0.object();
        Write {
            block: self.home,
            len: 1,
            object,
            content,
            tag,
            class: WriteClass::Metadata,
            after: after.to_vec(),
        }
    }
}

impl Archive {
    /// An archive without records, in memory.
    pub(crate) fn empty(inode: &Inode, home: BlockNo) -> Archive {
        Archive {
            owner: (inode.ino, inode.generation),
            home,
            root: Node::empty(0, BODY_LEN),
        }
    }

    /// Reads the root of an inode's archive, if it has one.
    pub(crate) async fn of(source: Source<'_>, inode: &Inode) -> Result<Option<Archive>> {
        let Some(home) = inode.age.archive else {
            return Ok(None);
        };
        let bytes = source.read(inode.object(), home).await?;
        Archive::decode((inode.ino, inode.generation), home, &bytes).map(Some)
    }

    /// Decodes the root of an archive. The owner is an inode and its generation.
    pub(crate) fn decode(owner: (Ino, u64), home: BlockNo, bytes: &Block) -> Result<Archive> {
        let root = Node::empty(0, BODY_LEN);
        let mut archive = Archive { owner, home, root };
        archive.root = btree::decode_block(bytes, home, &archive)?;
        Ok(archive)
    }

    /// All records, if the root holds them itself and they are sound.
    pub(crate) fn records_in_root(&self) -> Option<Vec<Record>> {
        if self.root.level() > 0 {
            return None;
        }
        Record::all_in(&self.root)
    }

    /// Up to `max` records from a key on, with their keys.
    pub(crate) async fn records(
        &self,
        source: Source<'_>,
        from: u64,
        max: usize,
    ) -> Result<Vec<(u64, Record)>> {
        self.records_in(source, from..u64::MAX, max).await
    }

    /// Like `records`, but ends with the leaf that covers the last of some keys.
    pub(crate) async fn records_in(
        &self,
        source: Source<'_>,
        keys: Range<u64>,
        max: usize,
    ) -> Result<Vec<(u64, Record)>> {
        let decode = |(key, value): (u64, bytes::Bytes)| Some((key, Record::decode(key, &value)?));
        let records = btree::range_in(source, self, keys, max)
            .await?
            .into_iter()
            .map(decode);
        records.collect::<Option<_>>().ok_or(FsError::corrupt(
            self.home,
            "a record of its history is damaged",
        ))
    }

    /// Shows each record with one of these keys.
    pub(crate) async fn visit(
        &self,
        source: Source<'_>,
        mut keys: Range<u64>,
        show: &mut (dyn FnMut(Record) + Send),
    ) -> Result<()> {
        // Most searches need only a few records.
        let mut count = 8;
        loop {
            let found = self.records_in(source, keys.clone(), count).await?;
            for (_, record) in found.iter().filter(|(key, _)| *key < keys.end) {
                show(*record);
            }
            match found.last() {
                Some((key, _)) if found.len() == count && *key < keys.end => {
                    keys.start = key + 1;
                    count = PORTION;
                }
                _ => return Ok(()),
            }
        }
    }

    /// Shows at least the records that cover a block.
    pub(crate) async fn around(
        &self,
        source: Source<'_>,
        block: BlockNo,
        show: &mut (dyn FnMut(Record) + Send),
    ) -> Result<()> {
        let window = window_of(block);
        let last = BlockNo::new(window.mirror, window.index + (WINDOW - 1));
        self.visit(source, keys(window, last), show).await
    }

    /// The records that cover any of some blocks, with their keys.
    pub(crate) async fn overlapping(
        &self,
        source: Source<'_>,
        blocks: Extent,
    ) -> Result<Vec<(u64, Record)>> {
        let mut all = Vec::new();
        let mut from = key_of(window_of(blocks.start));
        loop {
            let found = self.records(source, from, PORTION).await?;
            let next = found
                .last()
                .filter(|(_, last)| found.len() == PORTION && last.blocks.start < blocks.end());
            let next = next.and_then(|(key, _)| key.checked_add(1));
            all.extend(
                found
                    .into_iter()
                    .filter(|(_, record)| record.part(blocks.start, blocks.end()).is_some()),
            );
            match next {
                Some(next) => from = next,
                None => return Ok(all),
            }
        }
    }

    /// Finds a snapshot's contents of some blocks, which must ascend.
    pub(crate) async fn copies(
        &self,
        source: Source<'_>,
        blocks: &[BlockNo],
        snapshot: SnapshotPoint,
    ) -> Result<Vec<Option<OldContents>>> {
        let mut all = Vec::with_capacity(blocks.len());
        for blocks in blocks.chunk_by(|a, b| window_of(*a) == window_of(*b)) {
            let first = blocks[0];
            let last = blocks[blocks.len() - 1];
            let mut found = vec![None; blocks.len()];

            // A database has many records in a window, but each begins at its own block.
            for keys in [keys(first, last), key_of(window_of(first))..key_of(first)] {
                let mut note = |record: Record| {
                    if !record.serves(snapshot) {
                        return;
                    }

                    let from = blocks.partition_point(|block| *block < record.blocks.start);
                    for (block, found) in blocks
                        .iter()
                        .zip(&mut found)
                        .skip(from)
                        .take_while(|(b, _)| record.covers(**b))
                    {
                        let skipped = block.index - record.blocks.start.index;
                        *found = match record.place {
                            ArchivePlace::Copy(copy) => Some(OldContents::Copy {
                                place: BlockNo::new(copy.mirror, copy.index + skipped),
                                first: record.first,
                            }),
                            ArchivePlace::Returned => found.or(Some(OldContents::Returned(mark(
                                self.owner.1,
                                record.first,
                            )))),
                            ArchivePlace::Stays | ArchivePlace::Lost => *found,
                        };
                    }
                };

                self.visit(source, keys, &mut note).await?;
                if found.iter().all(Option::is_some) {
                    break;
                }
            }

            all.extend(found);
        }

        Ok(all)
    }

    /// Adds a record. Returns the write that makes it durable.
    pub(crate) async fn add(
        &mut self,
        tx: &mut Transaction<'_>,
        record: &Record,
        after: &[After],
    ) -> Result<WriteId> {
        let mut free = keys(record.blocks.start, record.blocks.start);
        if free.start >> SLOT_BITS != record.blocks.start.pack() {
            return Err(FsError::Invalid(
                "snapshots need mirrors with numbers below 2²⁴",
            ));
        }

        while btree::get(tx.source(), self, free.start).await?.is_some() {
            free.start += 1;
            if free.is_empty() {
                return Box::pin(self.replace_unneeded(tx, record, after)).await;
            }
        }
        btree::insert(tx, self, free.start, &record.encode(), 0, after).await
    }

    /// Ends the claims of all records on some blocks that stay where they are. The blocks leak
    /// until the file points to them.
    pub(crate) async fn release(&mut self, tx: &mut Transaction<'_>, blocks: Extent) -> Result<()> {
        for (key, record) in self.overlapping(tx.source(), blocks).await? {
            if record.place != ArchivePlace::Stays {
                continue;
            }

            let gone = Vec::from_iter(btree::remove(tx, self, key, &[]).await?.map(After::Write));
            let head = record.part(record.blocks.start, blocks.start);
            let tail = record.part(blocks.end(), record.blocks.end());
            for rest in [head, tail].into_iter().flatten() {
                self.add(tx, &rest, &gone).await?;
            }
        }
        Ok(())
    }

    /// Changes the place in the record of a copy, because the blocks themselves have its contents
    /// again. Frees the copy.
    pub(crate) async fn drop_copy(
        &mut self,
        tx: &mut Transaction<'_>,
        key: u64,
        record: &Record,
    ) -> Result<()> {
        let returned = Record {
            place: ArchivePlace::Returned,
            ..*record
        };

        // The inode has the flag that makes later writes look for this record.
        let after = [
            After::DataOf(self.owner.0.object()),
            After::Block(self.owner.0.block()),
        ];
        let changed = btree::insert(tx, self, key, &returned.encode(), 0, &after).await?;
        let after =
            Vec::from_iter((!planted::is(Bug::FreeBeforeReturn)).then_some(After::Write(changed)));
        if let Some((copy, _)) = record.owned(self.owner.0) {
            tx.free_run(self.owner.0.object(), copy, &after);
        }
        Ok(())
    }

    /// Puts a record into the slot of one that no snapshot needs. A sweep that is late can leave
    /// all slots of a block to deleted snapshots.
    async fn replace_unneeded(
        &mut self,
        tx: &mut Transaction<'_>,
        new: &Record,
        after: &[After],
    ) -> Result<WriteId> {
        let snapshots = tx.disk().snapshots();
        let ino = self.owner.0;
        let mut slots = self
            .records(tx.source(), key_of(new.blocks.start), 1 << SLOT_BITS)
            .await?
            .into_iter();
        let (key, old) = slots
            .find(|(_, old)| {
                old.place != ArchivePlace::Stays && !old.is_needed(&snapshots, InodePlace::UNKNOWN)
            })
            .ok_or(FsError::NoSpace)?;
        let replaced = btree::insert(tx, self, key, &new.encode(), 0, after).await?;
        if let Some((copy, _)) = old.owned(ino) {
            tx.free_run(ino.object(), copy, &[After::Write(replaced)]);
        }

        Ok(replaced)
    }

    /// The blocks of the tree, with the root last.
    pub(crate) async fn nodes(&self, source: Source<'_>) -> Result<Vec<BlockNo>> {
        let mut nodes = btree::blocks(source, self, usize::MAX).await?;
        nodes.push(self.home);
        Ok(nodes)
    }
}

#[cfg(test)]
mod tests;
