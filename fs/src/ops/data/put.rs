//! Changes the blocks of a file within one operation.

use super::{BS, Fill, blocks_of, window};
use crate::Result;
use crate::store::extent::{self, Run};
use crate::store::format::BODY_LEN;
use crate::store::inode::{Body, Inode};
use crate::store::transaction::Transaction;
use bytes::Bytes;
use cluster::{BLOCK_SIZE, BlockNo};
use sld::{After, Content, Extent, Kind, RUN_MAX, RUN_MIN, Write, WriteClass, ZEROS};
use std::ops::Range;

fn write_data(
    tx: &mut Transaction<'_>,
    inode: &Inode,
    at: u64,
    block: BlockNo,
    data: Bytes,
    class: WriteClass,
) {
    let tag = inode.tag(Kind::Data, at);
    let len = (data.len() / BLOCK_SIZE) as u32;
    tx.push(Write {
        block,
        len,
        object: inode.object(),
        content: Content::Data(data),
        tag,
        class,
        after: Vec::new(),
    });
}

/// The effect of `put` on the inode.
pub(super) struct Put {
    /// The edges for its write.
    pub(super) after: Vec<After>,
    /// Whether its body is as before.
    pub(super) is_overwrite: bool,
    /// The blocks that early data has replaced. The caller must free them after its write.
    pub(super) replaced: Vec<Extent>,
    /// Whether the range had reserved blocks.
    pub(super) was_reserved: bool,
}

/// Puts contents into `from..to` of a file: writes data blocks and changes the tree. Changes the
/// inode in memory, except for its size and times. The caller must write the inode. The runs in
/// `early` already have their part of the contents, and leave no gap between them.
pub(super) async fn put(
    tx: &mut Transaction<'_>,
    inode: &mut Inode,
    from: u64,
    to: u64,
    fill: Fill<'_>,
    early: &[Run],
) -> Result<Put> {
    let size = inode.size;
    let had_tree = matches!(inode.body, Body::Tree(_));
    if let Body::Inline(bytes) = &inode.body
        && to <= BODY_LEN as u64
    {
        let mut body = bytes.to_vec();
        match fill {
            Fill::Payload(payload, position) => {
                body.resize(body.len().max(to as usize), 0);
                body[from as usize..to as usize]
                    .copy_from_slice(&payload.piece(position, to - from));
            }
            Fill::Zeros => {
                let len = body.len();
                body[len.min(from as usize)..len.min(to as usize)].fill(0);
            }
            // The body has space, and bytes that it lacks are zeros.
            Fill::Reserve => {}
        }

        inode.body = Body::Inline(Bytes::from(body));
        return Ok(Put {
            after: Vec::new(),
            is_overwrite: false,
            replaced: Vec::new(),
            was_reserved: false,
        });
    }

    let mut inline = leave_inline(inode);
    let object = inode.object();
    let mut first = from / BS;
    let end = blocks_of(to);
    let reserves = matches!(fill, Fill::Reserve);
    if !inline.is_empty() && (first > 0 || reserves) {
        // The bytes from the inode go to block 0, wherever the range is.
        write_first_block(tx, inode, &inline).await?;
        first = first.max(1);
        inline.clear();
    }

    if from > size || reserves && to > size {
        // Reserving does not write the old last block, so zero its tail here.
        zero_tail(tx, inode, size, if reserves { u64::MAX } else { first }).await?;
    }

    let mapped = extent::map(tx.source(), inode, first.saturating_sub(1), end).await?;
    extent::check_places(
        tx.disk(),
        inode,
        mapped.iter().filter_map(|run| run.clip(first, end)),
    )
    .await?;

    let was_reserved = mapped.iter().any(|run| run.unwritten && run.end() > first);
    let (mapped, replaced) = overlay(inode, mapped, early);
    let (all, fresh) = fill_holes(tx, inode, first..end, &mapped, !fill.is_zeros()).await?;
    let mut is_changed = fresh > 0 || !early.is_empty();

    // Zeros need no write if the block has no contents, unless bytes from the inode must go there.
    let stays_empty =
        |run: &Place| fill.is_zeros() && inline.is_empty() && (run.fresh || run.run.unwritten);
    for run in all.iter().filter(|place| !early.contains(&place.run)) {
        let was_there = !run.fresh && !run.run.unwritten;
        if stays_empty(run) {
            if run.fresh {
                let block = run.run.start;
                let len = run.run.len;
                let tag = inode.tag(Kind::Data, run.run.at);
                let class = WriteClass::FreshData;
                tx.push(Write {
                    block,
                    len,
                    object,
                    content: Content::Zeros,
                    tag,
                    class,
                    after: Vec::new(),
                });
            }
            continue;
        }

        is_changed |= run.run.unwritten;
        if reserves {
            continue;
        }

        // Until the file's tree says that a reserved block is written, no read returns its
        // contents.
        let class = if was_there {
            WriteClass::OverwrittenData
        } else {
            WriteClass::FreshData
        };
        let mut places = run.run.at..run.run.end();
        while let Some(at) = places.next() {
            let whole = (to / BS)
                .min(places.end)
                .saturating_sub(at)
                .min(RUN_MAX.into());
            if let Fill::Payload(payload, position) = fill
                && at * BS >= from
                && whole >= RUN_MIN.into()
            {
                let data = payload.piece(position + (at * BS - from), whole * BS);
                write_data(tx, inode, at, run.run.block(at), data, class);
                places.start = at + whole;
                continue;
            }

            let begin = at * BS;
            let limit = (at + 1) * BS;
            let start = from.max(begin);
            let stop = to.min(limit);
            let is_whole = start == begin && stop == limit;
            let block = run.run.block(at);
            let data = match fill {
                Fill::Payload(payload, position) if is_whole => {
                    payload.piece(position + (start - from), BS)
                }
                Fill::Zeros if is_whole => ZEROS,
                _ => {
                    let mut base = if at == 0 && !inline.is_empty() {
                        inline.to_vec()
                    } else if was_there && begin < size {
                        let old = tx.source().read(object, block).await?;
                        old[..(size - begin).min(BS) as usize].to_vec()
                    } else {
                        Vec::new()
                    };
                    base.resize(BLOCK_SIZE, 0);

                    let range = (start - begin) as usize..(stop - begin) as usize;
                    match fill {
                        Fill::Payload(payload, position) => {
                            base[range].copy_from_slice(
                                &payload.piece(position + (start - from), stop - start),
                            );
                        }
                        Fill::Zeros | Fill::Reserve => base[range].fill(0),
                    }

                    Bytes::from(base)
                }
            };
            write_data(tx, inode, at, block, data, class);
        }
    }

    let is_overwrite = had_tree && !is_changed;
    if !is_changed
        && to <= size
        && all
            .iter()
            .all(|place| place.run.start.mirror != inode.ino.block().mirror)
    {
        // The inode already points to these blocks. Ordering writes across two mirrors would cost
        // each fsync a second round trip.
        return Ok(Put {
            after: Vec::new(),
            is_overwrite,
            replaced,
            was_reserved,
        });
    }

    let mut after = vec![After::DataOf(object)];
    if is_changed {
        inode.blocks += fresh;
        let runs: Vec<Run> = all
            .iter()
            .map(|place| Run {
                unwritten: stays_empty(place),
                ..place.run
            })
            .collect();
        after = extent::replace(tx, inode, first, end, &runs, &after).await?;
    }

    Ok(Put {
        after,
        is_overwrite,
        replaced,
        was_reserved,
    })
}

/// Lays early runs over those of a file, and corrects its count of blocks. Also returns the blocks
/// below them.
fn overlay(inode: &mut Inode, mapped: Vec<Run>, early: &[Run]) -> (Vec<Run>, Vec<Extent>) {
    let Some((first, last)) = early.first().zip(early.last()) else {
        return (mapped, Vec::new());
    };

    let part = |from, to| mapped.iter().filter_map(move |run| run.clip(from, to));
    let below = Vec::from_iter(part(first.at, last.end()).map(|run| run.extent()));
    inode.blocks = (inode.blocks + (last.end() - first.at))
        .saturating_sub(below.iter().map(|blocks| u64::from(blocks.len)).sum());
    (
        part(0, first.at)
            .chain(early.iter().copied())
            .chain(part(last.end(), u64::MAX))
            .collect(),
        below,
    )
}

/// A run, and whether its blocks are newly allocated.
struct Place {
    run: Run,
    fresh: bool,
}

/// Covers all of `first..end` with blocks: those that are mapped there, and new ones for holes. For
/// locality, `mapped` starts one block earlier. Also returns the number of new blocks.
async fn fill_holes(
    tx: &mut Transaction<'_>,
    inode: &Inode,
    Range { start: first, end }: Range<u64>,
    mapped: &[Run],
    has_contents: bool,
) -> Result<(Vec<Place>, u64)> {
    let mut all: Vec<Place> = Vec::new();
    let mut at = first;
    let mut fresh = 0;
    let mut near = None;
    let mut mapped = mapped.iter().peekable();
    while at < end {
        while let Some(run) = mapped.next_if(|run| run.end() <= at) {
            near = run
                .start
                .index
                .checked_add(run.len)
                .map(|index| BlockNo::new(run.start.mirror, index));
        }
        match mapped.peek().and_then(|run| run.clip(at, end)) {
            Some(run) if run.at == at => {
                at = run.end();
                near = run
                    .start
                    .index
                    .checked_add(run.len)
                    .map(|index| BlockNo::new(run.start.mirror, index));
                all.push(Place { run, fresh: false });
            }
            next => {
                if near.is_none() {
                    near = match extent::before(tx.source(), inode, at).await? {
                        Some(run) => run
                            .start
                            .index
                            .checked_add(run.len)
                            .map(|index| BlockNo::new(run.start.mirror, index)),
                        None => Some(inode.ino.block()),
                    };
                }

                let hole = next.map_or(end, |run| run.at) - at;
                let count = u32::try_from(hole).unwrap_or(u32::MAX);
                let windowed =
                    match window::place(tx.source(), inode, at, count, has_contents).await? {
                        Some(place) => tx.alloc_in_window(place, count).await,
                        None => None,
                    };
                let extent = match windowed {
                    Some(extent) => extent,
                    None => tx.alloc_data(inode.ino.block(), near, count).await?,
                };
                let len = extent.len.min(count);
                let run = Run {
                    at,
                    start: extent.start,
                    len,
                    unwritten: false,
                };

                fresh += u64::from(len);
                at += u64::from(len);
                near = extent
                    .start
                    .index
                    .checked_add(len)
                    .map(|index| BlockNo::new(extent.start.mirror, index));
                all.push(Place { run, fresh: true });
            }
        }
    }

    Ok((all, fresh))
}

/// Gives a file with inline data a tree instead, and returns that data.
pub(super) fn leave_inline(inode: &mut Inode) -> Bytes {
    let Body::Inline(bytes) = &inode.body else {
        return Bytes::new();
    };
    let bytes = bytes.clone();
    inode.make_tree();
    bytes
}

/// Gives the bytes that have left the inode a block of their own. Returns the writes that the inode
/// must come after.
async fn write_first_block(
    tx: &mut Transaction<'_>,
    inode: &mut Inode,
    inline: &[u8],
) -> Result<Vec<After>> {
    let start = tx
        .alloc_data(inode.ino.block(), Some(inode.ino.block()), 1)
        .await?
        .start;
    inode.blocks += 1;

    let mut block = inline.to_vec();
    block.resize(BLOCK_SIZE, 0);
    write_data(tx, inode, 0, start, block.into(), WriteClass::FreshData);
    let run = Run {
        at: 0,
        start,
        len: 1,
        unwritten: false,
    };
    extent::replace(tx, inode, 0, 1, &[run], &[After::DataOf(inode.object())]).await
}

/// Prepares a file to grow without new data: its old last block must end in zeros. Returns the
/// edges for the write of the inode.
pub(super) async fn grow(
    tx: &mut Transaction<'_>,
    inode: &mut Inode,
    size: u64,
) -> Result<Vec<After>> {
    if let Body::Inline(_) = &inode.body {
        if size <= BODY_LEN as u64 {
            return Ok(Vec::new());
        }
        let inline = leave_inline(inode);
        if inline.is_empty() {
            return Ok(Vec::new());
        }
        return write_first_block(tx, inode, &inline).await;
    }
    zero_tail(tx, inode, inode.size, u64::MAX).await?;
    Ok(vec![After::DataOf(inode.object())])
}

/// Zeroes the bytes after the end `size` in its block. Does nothing if this is block `except` or a
/// later one, which the caller writes anyway.
pub(super) async fn zero_tail(
    tx: &mut Transaction<'_>,
    inode: &Inode,
    size: u64,
    except: u64,
) -> Result<()> {
    let at = size / BS;
    if !size.is_multiple_of(BS) && at < except {
        zero_within_block(tx, inode, size, (at + 1) * BS).await?;
    }
    Ok(())
}

/// Zeroes a range within one block, unless it is a hole.
pub(super) async fn zero_within_block(
    tx: &mut Transaction<'_>,
    inode: &Inode,
    from: u64,
    to: u64,
) -> Result<()> {
    if from >= to {
        return Ok(());
    }

    let at = from / BS;
    let runs = extent::map(tx.source(), inode, at, at + 1).await?;
    let Some(run) = runs.first().filter(|run| !run.unwritten) else {
        return Ok(());
    };

    extent::check_places(tx.disk(), inode, [*run].into_iter()).await?;
    let block = run.block(at);
    let old = tx.source().read(inode.object(), block).await?;
    let range = (from - at * BS) as usize..(to - at * BS) as usize;
    if old[range.clone()].iter().any(|byte| *byte != 0) {
        let mut new = old.to_vec();
        new[range].fill(0);
        write_data(
            tx,
            inode,
            at,
            block,
            Bytes::from(new),
            WriteClass::OverwrittenData,
        );
    }

    Ok(())
}
