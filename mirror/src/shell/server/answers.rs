//! The answers that need nothing but one copy. An `Err` is the refusal for the peer.
//!
//! Invariant: no request reaches blocks outside its copy.
//!
//! Excludes: the fence (`server`).

use super::Copy;
use crate::api::{Ownership, Space, Version, WriteGroup};
use crate::format::{Digest, TagEntry};
use crate::message::{Change, Damage, FoundBlock, FoundTag, READ_BLOCKS_MAX, Reply, TAGS_MAX};
use crate::server::disk_core::Lookup;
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

    let got = copy
        .read(&blocks, effort)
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

/// Reads the older versions that lost blocks keep.
pub(super) async fn read_older(copy: &Copy, blocks: &[u32]) -> Result<(Reply, Vec<Bytes>), Reply> {
    if blocks.len() > READ_BLOCKS_MAX || blocks.iter().any(|index| *index >= copy.blocks) {
        return Err(Reply::Refused);
    }

    let mut all = Vec::new();
    let mut parts = Vec::new();
    for index in blocks {
        let read = older_version(copy, *index).await;
        let (found, data) = read.map_err(|Faulted| Reply::Faulted)?;
        all.push(found);
        parts.extend(data);
    }
    Ok((Reply::Blocks(all), parts))
}

async fn older_version(copy: &Copy, index: u32) -> Result<(FoundBlock, Option<Bytes>), Faulted> {
    let Some(addr) = copy.map.addr(index) else {
        return Ok((FoundBlock::Damaged(Damage::OF_TAG), None));
    };
    let (entry, mut data) = loop {
        match copy.disk.with(|core| core.lookup_older(addr)) {
            Lookup::Entry(entry, data) => break (entry, data),
            Lookup::Damaged(damage) => return Ok((FoundBlock::Damaged(damage), None)),
            // The read loads the tags.
            Lookup::NeedTags(_) => copy.disk.read(&[addr]).await?,
        };
    };

    if entry.has_data && data.is_none() {
        let Some(read) = copy.disk.read_sector_of(addr).await? else {
            return Ok((FoundBlock::Damaged(Damage::of(&entry)), None));
        };
        data = Some(read);
    }

    let found = FoundBlock::Block {
        tag: entry.tag,
        version: entry.version,
        has_data: entry.has_data,
        checksum: entry.checksum,
        uncertain: false,
    };
    Ok((found, data))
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

/// Reports the inodes and archives with a counter above `counter`, in the next region that may have
/// any.
pub(super) async fn newer(copy: &Copy, first: u32, counter: u64) -> Reply {
    // The bitmap has no checksum, so only the summary may skip a region.
    let rest = copy.rest_from(first);
    let first = copy.disk.with(|core| {
        copy.map
            .find(rest, |area| core.summary.skip_up_to(area, counter))
    });
    let next = copy.region_end(first);

    let Ok(entries) = copy.tags(first, next - first).await else {
        return Reply::Faulted;
    };

    let mut newer = Vec::new();
    for (entry, index) in entries.into_iter().zip(first..) {
        if entry.is_none_or(|entry| entry.tag.kind.is_tracked()) {
            let own = entry.map_or(u64::MAX, |entry| entry.version.counter());
            newer.extend((own > counter).then(|| (index, entry.map(|entry| entry.tag))));
        }
    }

    Reply::Newer(newer, next)
}

/// Reports the blocks that may not belong to the inodes that claim them.
pub(super) async fn owners(copy: &Copy, claims: &[Ownership]) -> Reply {
    let weight: usize = claims
        .iter()
        .map(|claim| WriteGroup::weight_of(claim.len).max(1))
        .sum();
    if weight > WriteGroup::BLOCKS_MAX || !claims.iter().all(|claim| claim.lies_within(copy.blocks))
    {
        return Reply::Refused;
    }

    let count = claims.iter().map(|claim| claim.len as usize).sum();
    let mut backed = Vec::with_capacity(count);
    let mut refused = Vec::new();
    for claim in claims {
        for index in claim.indexes() {
            match copy.map.addr(index) {
                Some(addr) => backed.push((addr, claim.owner)),
                None => refused.push((index, true)),
            }
        }
    }
    let Ok(others) = copy.disk.not_owned(backed).await else {
        return Reply::Faulted;
    };

    for (addr, is_certain) in others {
        refused.extend(copy.index_at(addr).map(|index| (index, is_certain)));
    }
    Reply::Owners(refused)
}

/// Reports the copy's free space.
pub(super) fn space(copy: &Copy) -> Reply {
    let backed = copy.map.backed_blocks(copy.blocks) as u32;
    Reply::Space(Space::of(backed, copy.free_counts()))
}

/// Says for each block whether its contents here are the peer's.
pub(super) async fn same(copy: &Copy, blocks: Vec<(u32, Option<Digest>)>) -> Result<Reply, Reply> {
    if blocks.len() > READ_BLOCKS_MAX || blocks.iter().any(|(index, _)| *index >= copy.blocks) {
        return Err(Reply::Refused);
    }

    let mut same = Vec::with_capacity(blocks.len());
    for (index, theirs) in blocks {
        if theirs.is_none() {
            same.push(!copy.is_allocated(index));
            continue;
        }

        let Some(addr) = copy.map.addr(index) else {
            same.push(false);
            continue;
        };
        let ours = copy
            .disk
            .contents(addr)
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
    let is_worn = |addr| copy.disk.is_worn(addr);
    blocks.retain(|index| copy.map.addr(*index).is_some_and(is_worn));
    Ok(Reply::Worn(blocks))
}

/// Reads the tag entries of a range. A damaged one is `None`.
async fn entries(copy: &Copy, first: u32, count: u32) -> Result<Vec<Option<TagEntry>>, Reply> {
    if count > TAGS_MAX || first.checked_add(count).is_none_or(|end| end > copy.blocks) {
        return Err(Reply::Refused);
    }
    copy.tags(first, count)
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
