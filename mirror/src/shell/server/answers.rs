//! The answers that need nothing but one copy. An `Err` is the refusal for the peer.
//!
//! Invariant: no request reaches blocks outside its copy.
//!
//! Excludes: the fence (`server`).

use super::Copy;
use crate::api::{Space, Version};
use crate::format::{Digest, TagEntry};
use crate::message::{Change, FoundBlock, FoundTag, READ_BLOCKS_MAX, Reply, TAGS_MAX};
use crate::shell::disk::{Disk, Faulted, Got, ReadEffort, Unread};
use bytes::Bytes;
use cluster::{Epoch, MirrorId};

/// Reads blocks. With `marks_uncertain`, also says which of them belong to uncertain groups.
pub(super) async fn read(
    copy: &Copy,
    mirror: MirrorId,
    blocks: Vec<u32>,
    marks_uncertain: bool,
    effort: ReadEffort,
) -> Result<(Reply, Vec<Bytes>), Reply> {
    if blocks.len() > READ_BLOCKS_MAX || blocks.iter().any(|index| *index >= copy.blocks) {
        return Err(Reply::Refused);
    }

    let addrs = Vec::from_iter(blocks.iter().map(|index| copy.addr(*index)));
    let got = copy
        .disk
        .read_with(&addrs, effort)
        .await
        .map_err(|Faulted| Reply::Faulted)?;

    let mut parts = Vec::new();
    let mut found = Vec::with_capacity(got.len());
    for (got, index) in got.into_iter().zip(blocks) {
        match got {
            Err(Unread(damage)) => found.push(FoundBlock::Unread(damage)),
            Ok(Got::Damaged(damage)) => found.push(FoundBlock::Damaged(damage)),
            Ok(Got::Block(entry, data)) => {
                let uncertain = marks_uncertain
                    && copy
                        .disk
                        .with(|core| core.is_uncertain(mirror, index, entry.version));
                found.push(FoundBlock::Block {
                    tag: entry.tag,
                    version: entry.version,
                    has_data: data.is_some(),
                    checksum: entry.checksum,
                    uncertain,
                });
                if let Some(data) = data {
                    parts.push(data);
                }
            }
        }
    }
    Ok((Reply::Blocks(found), parts))
}

/// Reports the tags of a range.
pub(super) async fn tags(copy: &Copy, first: u32, count: u32) -> Result<Reply, Reply> {
    let entries = entries(copy, first, count).await?;
    copy.note_tags_read(first, &entries);
    let found = entries.into_iter().map(|entry| FoundTag {
        tag: entry.map(|entry| entry.tag),
        version: entry.map_or(Version(0), |entry| entry.version),
    });
    Ok(Reply::Tags(found.collect()))
}

/// Reports the blocks of a range that were written from epoch `since` on. A damaged block may be
/// one of them, so it is reported too.
pub(super) async fn changed(
    copy: &Copy,
    mirror: MirrorId,
    first: u32,
    count: u32,
    since: Epoch,
) -> Result<Reply, Reply> {
    let mut changes = Vec::new();
    if copy.is_unchanged(first, count, since) {
        return Ok(Reply::Changed(changes));
    }

    let mut tags = entries(copy, first, count).await?;
    let exposed = copy.expose_outdated_tags(mirror, first).await;
    if exposed.map_err(|Faulted| Reply::Faulted)? {
        tags = entries(copy, first, count).await?;
    }

    for (entry, index) in tags.into_iter().zip(first..) {
        let is_recent = |version: Version| version > Version(0) && version.epoch() >= since;
        if entry.is_none_or(|entry| entry.lost || is_recent(entry.version)) {
            changes.push(Change::of(index, entry));
        }
    }
    Ok(Reply::Changed(changes))
}

/// Reports the copy's free space.
pub(super) fn space(copy: &Copy) -> Reply {
    let free = copy
        .disk
        .with(|core| core.bitmap.free_counts(copy.base, copy.blocks));
    Reply::Space(Space::of(copy.blocks, free))
}

/// Says for each block whether its contents here are the peer's.
pub(super) async fn same(copy: &Copy, blocks: Vec<(u32, Option<Digest>)>) -> Result<Reply, Reply> {
    if blocks.len() > READ_BLOCKS_MAX || blocks.iter().any(|(index, _)| *index >= copy.blocks) {
        return Err(Reply::Refused);
    }

    let mut same = Vec::with_capacity(blocks.len());
    for (index, theirs) in blocks {
        if theirs.is_none() {
            same.push(!copy.disk.with(|core| core.is_allocated(copy.addr(index))));
            continue;
        }

        let ours = copy
            .disk
            .contents(copy.addr(index))
            .await
            .map_err(|Faulted| Reply::Faulted)?;
        same.push(ours == Some(theirs));
    }
    Ok(Reply::Same(same))
}

/// Reports those of some repaired blocks that the disk still cannot read.
pub(super) async fn read_back(copy: &Copy, mut blocks: Vec<u32>) -> Result<Reply, Reply> {
    if blocks.len() > READ_BLOCKS_MAX || blocks.iter().any(|index| *index >= copy.blocks) {
        return Err(Reply::Refused);
    }

    let ended = copy.disk.until_read_back().await;
    ended.map_err(|Faulted| Reply::Faulted)?;
    blocks.retain(|index| copy.disk.is_worn(copy.addr(*index)));
    Ok(Reply::Worn(blocks))
}

/// Reads the tag entries of a range. A damaged one is `None`.
async fn entries(copy: &Copy, first: u32, count: u32) -> Result<Vec<Option<TagEntry>>, Reply> {
    if count > TAGS_MAX || first.checked_add(count).is_none_or(|end| end > copy.blocks) {
        return Err(Reply::Refused);
    }
    copy.disk
        .tags(copy.addr(first), count)
        .await
        .map_err(|Faulted| Reply::Faulted)
}

/// Acknowledges a program's write, with the pause that the disk asks for.
pub(super) fn written(disk: &Disk) -> Reply {
    match disk.with(|core| core.speed.pause(core.debt())) {
        Some(pause) => Reply::WrittenSlowly {
            pause_us: pause.as_micros() as u32,
        },
        None => Reply::Written,
    }
}
