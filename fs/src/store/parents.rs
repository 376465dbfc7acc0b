//! Parent records of an inode. The first ones are inline, the others in overflow blocks.
//!
//! A change of an overflow block writes a new block and never modifies the old one in place. So the
//! write of the inode stays the only commit point.
//!
//! Excludes: when records are added and removed (`ops`).

use super::format::{
    OVERFLOW_AT, OVERFLOW_MAX, OVERFLOW_PARENTS, PARENT_LEN, PARENTS_INLINE, check_header, get_u16,
    get_u64, magic, put_header, put_u16, put_u64,
};
use super::inode::{Inode, Parent};
use super::transaction::{Source, Transaction};
use crate::error::{FsError, Result};
use bytes::Bytes;
use cluster::{BLOCK_SIZE, BlockNo};
use sld::{After, Kind};

/// Work that the caller must do after a change of the records, besides writing the inode.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Change {
    /// The write of the inode must come after these.
    pub after: Vec<After>,
    /// Blocks to free after the write of the inode.
    pub free: Vec<BlockNo>,
}

/// Reads an overflow block.
pub(crate) async fn overflow(
    source: Source<'_>,
    inode: &Inode,
    block: BlockNo,
) -> Result<Vec<Parent>> {
    let bytes = source.read(inode.object(), block).await?;
    check_header(&bytes, magic::PARENTS, block)?;
    let count = usize::from(get_u16(&bytes, 32));
    if get_u64(&bytes, 16) != inode.ino.0
        || get_u64(&bytes, 24) != inode.generation
        || count > OVERFLOW_PARENTS
    {
        return Err(FsError::corrupt(block, "parent records of another inode"));
    }
    Ok((0..count)
        .map(|i| Parent::get(&bytes, OVERFLOW_AT + i * PARENT_LEN))
        .collect())
}

/// All parent records of an inode.
pub(crate) async fn all(source: Source<'_>, inode: &Inode) -> Result<Vec<Parent>> {
    let mut records = inode.parents.clone();
    for block in &inode.overflow {
        records.extend(overflow(source, inode, BlockNo::unpack(*block)).await?);
    }
    Ok(records)
}

/// Whether the inode has this record.
pub(crate) async fn contains(source: Source<'_>, inode: &Inode, record: Parent) -> Result<bool> {
    if inode.parents.contains(&record) {
        return Ok(true);
    }
    for block in &inode.overflow {
        if overflow(source, inode, BlockNo::unpack(*block))
            .await?
            .contains(&record)
        {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn write_overflow(
    tx: &mut Transaction<'_>,
    inode: &Inode,
    records: &[Parent],
) -> Result<(u64, After)> {
    let block = tx.alloc(Some(inode.ino.block()), 1).await?.start;
    let mut bytes = vec![0; BLOCK_SIZE];
    put_header(&mut bytes, magic::PARENTS, Kind::Attribute, block);
    put_u64(&mut bytes, 16, inode.ino.0);
    put_u64(&mut bytes, 24, inode.generation);
    put_u16(&mut bytes, 32, records.len() as u16);
    for (index, record) in records.iter().enumerate() {
        record.put(&mut bytes, OVERFLOW_AT + index * PARENT_LEN);
    }
    let tag = inode.tag(Kind::Attribute, 0);
    let write = tx.write(inode.object(), block, Bytes::from(bytes), tag, &[]);
    Ok((block.pack(), After::Write(write)))
}

/// Adds a record with its name. The caller must write the inode.
///
/// # Errors
/// `TooManyLinks`, `NoSpace`, those of the disk.
pub(crate) async fn add(
    tx: &mut Transaction<'_>,
    inode: &mut Inode,
    record: Parent,
    name: &[u8],
) -> Result<Change> {
    let mut change = Change::default();
    if inode.parents.len() < PARENTS_INLINE && inode.has_space_for_record() {
        inode.add_record(record, name);
        return Ok(change);
    }

    for index in 0..inode.overflow.len() {
        let old = BlockNo::unpack(inode.overflow[index]);
        let mut records = overflow(tx.source(), inode, old).await?;
        if records.len() < OVERFLOW_PARENTS {
            records.push(record);
            let (block, after) = write_overflow(tx, inode, &records).await?;
            inode.overflow[index] = block;
            inode.links = inode.links.saturating_add(1);
            change.after.push(after);
            change.free.push(old);
            return Ok(change);
        }
    }

    if inode.overflow.len() >= OVERFLOW_MAX {
        return Err(FsError::TooManyLinks);
    }

    let (block, after) = write_overflow(tx, inode, &[record]).await?;
    inode.overflow.push(block);
    inode.blocks += 1;
    inode.links = inode.links.saturating_add(1);
    change.after.push(after);
    Ok(change)
}

/// Removes a record. The caller must write the inode. Returns `None` if the inode does not have the
/// record.
pub(crate) async fn remove(
    tx: &mut Transaction<'_>,
    inode: &mut Inode,
    record: Parent,
) -> Result<Option<Change>> {
    let mut change = Change::default();
    if let Some(index) = inode.parents.iter().position(|r| *r == record) {
        inode.parents.swap_remove(index);
        inode.links = inode.links.saturating_sub(1);
        return Ok(Some(change));
    }

    for index in 0..inode.overflow.len() {
        let old = BlockNo::unpack(inode.overflow[index]);
        let mut records = overflow(tx.source(), inode, old).await?;
        let Some(at) = records.iter().position(|r| *r == record) else {
            continue;
        };

        records.swap_remove(at);
        if records.is_empty() {
            inode.overflow.remove(index);
            inode.blocks = inode.blocks.saturating_sub(1);
        } else {
            let (block, after) = write_overflow(tx, inode, &records).await?;
            inode.overflow[index] = block;
            change.after.push(after);
        }

        change.free.push(old);
        inode.links = inode.links.saturating_sub(1);
        return Ok(Some(change));
    }

    Ok(None)
}
