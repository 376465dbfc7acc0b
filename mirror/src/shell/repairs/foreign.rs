//! Clears *foreign* blocks: those that the former user of a place has written.
//!
//! A disk from the past has missed the clearing of places that its copies have got since. A disk
//! from a forgotten time has given their places to others. A resync overwrites such blocks. But a
//! copy that serves as it is would show their tags to the repair, and report them as lost.
//!
//! Invariants:
//! - A region comes into doubt only if the disk's own configuration does not have it in that place.
//!   So an ordinary start reads nothing.
//! - The label remembers that doubts are left, but not their regions. After a restart, all regions
//!   of the outdated copies are in doubt. That too reads nothing unless one of them takes over.
//! - A block is cleared only if it has been read, and lacks the checksum of its mirror and index.
//! - The blocks of one epoch in one region mostly have one user, so a few intact ones acquit them.
//!
//! Excludes: the free space of such a disk (`clear`).

use crate::api::{REGION_BLOCKS, Version, WriteGroup};
use crate::format::block_checksum;
use crate::message::READ_BLOCKS_MAX;
use crate::server::disk_core::{Incoming, MapBug};
use crate::shell::client::Client;
use crate::shell::disk::{Disk, Doubts, Got, Outcome, ReadEffort, config_sync};
use crate::shell::server::Copy;
use crate::shell::tasks::parallel;
use cluster::config::{Config, MemberState};
use cluster::{BoxFuture, DiskId, Epoch, MirrorId, View};
use std::collections::BTreeMap;

/// The number of blocks that speak for those of one epoch in one region.
const SAMPLES: usize = 8;

/// Clears the foreign blocks of the copies here that no resync is going to overwrite. This is a
/// part of a recovery, so nothing else writes to them.
pub(crate) async fn clear_foreign_blocks(client: &Client, view: &View, has_old_memory: bool) {
    let config = &view.config;
    if client.server.is_offline() {
        return;
    }

    for (id, disk) in client.server.disks() {
        if !config.serves(id) || disk.with(|core| core.has_bug(MapBug::KeepsForeignBlocks)) {
            continue;
        }

        let earlier = disk.doubts.lock().clone().filter(|_| !has_old_memory);
        let doubts = match earlier {
            Some(mut doubts) => {
                doubts.retain(|mirror, _| !has_had_resync(config, *mirror, id));
                doubts
            }
            None => find_doubts(config, id, &disk).await,
        };
        if let Some(postponed) = clear_disk(client, view, id, doubts).await {
            let are_left = postponed.values().any(|regions| !regions.is_empty());
            *disk.doubts.lock() = Some(postponed);
            // If this fails, the disk reports its failure to the cluster.
            tokio::select! {
                biased;
                _ = disk.note_foreign_blocks(are_left) => {}
                () = disk.lacks_space_for_long() => std::future::pending().await,
            }
        }
    }
}

/// Returns the doubts that are left; `None` if the disk has failed, or the epoch has ended.
async fn clear_disk(client: &Client, view: &View, id: DiskId, doubts: Doubts) -> Option<Doubts> {
    let mut postponed = Doubts::new();
    if doubts.is_empty() {
        return Some(postponed);
    }

    for (mirror, disk, copy) in client.server.copies() {
        let Some(regions) = doubts.get(&mirror).filter(|_| disk == id) else {
            continue;
        };

        // All nodes wait for this recovery, so it leaves to a resync what it can. The doubt stays,
        // because the copy may take over before that has ended.
        let mut sources = view.config.in_sync_disks(mirror).into_iter();
        if copy.state != MemberState::InSync && sources.any(|source| view.config.serves(source)) {
            postponed.insert(mirror, regions.clone());
            continue;
        }

        for region in regions.numbers() {
            clear_region(client, view.epoch(), mirror, &copy, region).await?;
        }
    }
    Some(postponed)
}

/// Whether a copy that was outdated has become current, and not by a revert.
fn has_had_resync(config: &Config, mirror: MirrorId, disk: DiskId) -> bool {
    let mut copies = config
        .mirrors
        .get(&mirror)
        .into_iter()
        .flat_map(|info| &info.members);
    let is_current = copies.any(|copy| copy.disk == disk && copy.state == MemberState::InSync);
    is_current && !config.safeguards.suspect.contains_key(&mirror)
}

/// Compares the maps of a newly opened disk with those that it has carried.
async fn find_doubts(config: &Config, id: DiskId, disk: &Disk) -> Doubts {
    let cleared = disk.with(|core| core.label().cleared);
    let lacks_clearings = cleared < config.cleared_on(id);
    let had_doubts = disk.with(|core| core.label().may_have_foreign_blocks);

    // A daemon that has died since the rollback may have stored a later configuration.
    let carried = config_sync::at_start(disk).await;
    let carried = carried.filter(|carried| carried.cleared_on(id) <= cleared);

    let mut doubts = Doubts::new();
    for (mirror, info) in &config.mirrors {
        let Some(copy) = info.members.iter().find(|copy| copy.disk == id) else {
            continue;
        };
        let backed = copy.map.backed(info.blocks);
        if had_doubts && !has_had_resync(config, *mirror, id) {
            doubts.insert(*mirror, backed);
            continue;
        }
        // Other maps in a forgotten time make all mirrors suspect.
        if !lacks_clearings && !config.safeguards.suspect.contains_key(mirror) {
            continue;
        }

        let then = carried.and_then(|carried| carried.mirrors.get(mirror));
        let then = then.and_then(|info| info.members.iter().find(|copy| copy.disk == id));
        let is_new_place = |region: &u32| {
            let first = region * REGION_BLOCKS;
            then.is_none_or(|then| then.map.addr(first) != copy.map.addr(first))
        };
        let new = backed.numbers().filter(is_new_place);
        doubts.insert(*mirror, new.map(|region| region..region + 1).collect());
    }
    doubts
}

async fn clear_region(
    client: &Client,
    epoch: Epoch,
    mirror: MirrorId,
    copy: &Copy,
    region: u32,
) -> Option<()> {
    let first = region * REGION_BLOCKS;
    let count = copy.region_end(first) - first;
    if copy.is_unchanged(first, count, Epoch(0)) {
        return Some(());
    }

    let mut by_epoch = BTreeMap::<Epoch, Vec<u32>>::new();
    for (entry, index) in copy.tags(first, count).await.ok()?.into_iter().zip(first..) {
        if let Some(entry) = entry.filter(|entry| entry.version != Version(0)) {
            by_epoch
                .entry(entry.version.epoch())
                .or_default()
                .push(index);
        }
    }

    let mut foreign = Vec::new();
    for blocks in by_epoch.into_values() {
        let distance = blocks.len().div_ceil(SAMPLES);
        let samples = Vec::from_iter(blocks.iter().copied().step_by(distance));
        if !mismatches(mirror, copy, &samples).await?.is_empty() {
            foreign.extend(mismatches(mirror, copy, &blocks).await?);
        }
    }
    if foreign.is_empty() {
        return Some(());
    }

    tracing::info!(
        "{mirror}: clearing {} blocks that a former copy has left in region {region}",
        foreign.len()
    );
    foreign.sort_unstable();
    let mut writes: Vec<BoxFuture<'_, Outcome>> = Vec::new();
    for blocks in foreign.chunks(WriteGroup::BLOCKS_MAX) {
        let clearing = Incoming::clearing(mirror, &copy.map, blocks, epoch)?;
        writes.push(Box::pin(client.server.write_copy(&copy.disk, clearing)));
    }
    let outcomes = parallel(usize::MAX, writes).await;
    let is_written = |outcome: &Outcome| *outcome == Outcome::Written;
    outcomes.iter().all(is_written).then_some(())
}

/// Those of these blocks that the disk can read, and that lack the checksum of their place.
async fn mismatches(mirror: MirrorId, copy: &Copy, blocks: &[u32]) -> Option<Vec<u32>> {
    let mut found = Vec::new();
    for batch in blocks.chunks(READ_BLOCKS_MAX) {
        let read = copy.read(batch, ReadEffort::Sparing).await.ok()?;
        for (&index, block) in batch.iter().zip(read) {
            if let Ok(Got::Block(entry, data)) = block {
                let contents = data.as_deref();
                let own = block_checksum(mirror, index, entry.version, &entry.tag, contents);
                if own != entry.checksum {
                    found.push(index);
                }
            }
        }
    }
    Some(found)
}
