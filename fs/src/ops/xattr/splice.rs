//! Removes or shortens an attribute in a full file system. A new chain can take 64 blocks, and the
//! reserve for removals may have only 16. So this replaces only the blocks with changed bytes.
//!
//! Invariants:
//! - One write commits the change. That is the inode's, or else the overwrite of the first changed
//!   block. A crash before such an overwrite leaves the old attributes, and a wrong block count.
//! - The chain gets another first block before any later one changes, because a comparison of two
//!   snapshots looks only at that pointer.
//! - The flags and the mode change in the same write as the attributes that they stand for.

use super::{
    Attributes, Changed, Link, STREAM_LEN, chain, encode, flags_for, records, stream_of,
    write_chain, write_link,
};
use crate::store::inode::Inode;
use crate::store::transaction::Transaction;
use crate::{FsError, Result};
use bytes::Bytes;
use cluster::BlockNo;
use sld::After;
use std::ops::Range;

/// Gives the records of a stream their new values in the old order, and drops the removed ones.
fn revised(stream: &Bytes, at: BlockNo, attributes: &Attributes) -> Result<Vec<u8>> {
    let mut revised = Vec::new();
    for (name, _) in records(stream.clone(), at)? {
        if let Some(value) = attributes.get(&name) {
            encode(&name, value, &mut revised);
        }
    }

    // Only a name that the inode has twice could make a stream longer.
    if revised.len() > stream.len() {
        return Err(FsError::NoSpace);
    }
    Ok(revised)
}

/// The bytes of `old` between the start and the end that it shares with `new`.
fn changed_bytes(old: &[u8], new: &[u8]) -> Range<usize> {
    let is_same = |(old, new): &(&u8, &u8)| old == new;
    let start = old.iter().zip(new).take_while(is_same).count();
    let from_end = old[start..].iter().rev().zip(new[start..].iter().rev());
    start..old.len() - from_end.take_while(is_same).count()
}

/// Splits a chain into the blocks before some bytes, those with them, and those behind.
fn split(links: &[Link], bytes: Range<usize>) -> (&[Link], &[Link], &[Link]) {
    let mut before = 0;
    let mut touched = 0;
    let mut start = 0;
    for link in links {
        let end = start + link.part.len();
        if touched == 0 && end <= bytes.start {
            before += 1;
        } else if start < bytes.end {
            touched += 1;
        }
        start = end;
    }

    let (before, rest) = links.split_at(before);
    let (touched, behind) = rest.split_at(touched);
    (before, touched, behind)
}

fn pointer_to(links: &[Link]) -> u64 {
    links.first().map_or(0, |link| link.block.pack())
}

fn blocks_of(links: &[Link]) -> Vec<BlockNo> {
    links.iter().map(|link| link.block).collect()
}

/// Writes an inode with `attributes`, which must be its own except for a removed or shorter one.
pub(super) async fn write_spliced(
    tx: &mut Transaction<'_>,
    inode: &mut Inode,
    attributes: &Attributes,
    has_new_mode: bool,
) -> Result<()> {
    let at = inode.ino.block();
    let links = chain(tx.source(), inode).await?;
    let old = stream_of(&links);
    let new = revised(&old, at, attributes)?;
    inode.attributes_inline = revised(&inode.attributes_inline, at, attributes)?.into();

    let flags = flags_for(inode, attributes);
    let mut changed = changed_bytes(&old, &new);
    if !changed.is_empty() && (has_new_mode || flags != inode.flags) {
        changed.start = 0;
    }
    inode.flags = flags;

    // An earlier splice may not be durable yet, and this one builds on it.
    let mut after = Vec::from_iter(links.iter().map(|link| After::Block(link.block)));
    if changed.is_empty() {
        inode.write(tx, &after);
        return Ok(());
    }

    let (before, touched, behind) = split(&links, changed);
    let middle = &new[stream_of(before).len()..new.len() - stream_of(behind).len()];
    inode.blocks = inode.blocks.saturating_sub(touched.len() as u64);
    let Some(head) = before.first() else {
        let (first, written) = write_chain(tx, inode, middle, pointer_to(behind)).await?;
        inode.attribute_block = first;
        after.extend(written);
        let free = blocks_of(touched);
        Changed { after, free }.write(tx, inode);
        return Ok(());
    };

    // The first touched block stays, and the head only moves.
    inode.blocks += 1;
    let new_head = tx.alloc(Some(at), 1).await?.start;
    let second = pointer_to(&links[1..]);
    let head_written = write_link(tx, inode, new_head, &head.part, second, &[]);
    inode.attribute_block = new_head.pack();
    after.push(After::Write(head_written));

    let (part, rest) = middle.split_at(middle.len().min(STREAM_LEN));
    let (next, mut before_commit) = write_chain(tx, inode, rest, pointer_to(behind)).await?;
    let inode_written = inode.write(tx, &after);
    before_commit.push(After::Write(inode_written));
    let committed = write_link(tx, inode, touched[0].block, part, next, &before_commit);

    tx.free_after(inode.object(), vec![head.block], inode_written);
    tx.free_after(inode.object(), blocks_of(&touched[1..]), committed);
    Ok(())
}
