//! Checks each change of the maps that a node sees.
//!
//! The rules:
//! - Each region of a disk is free, waste, or in one map.
//! - No map changes within an epoch.
//! - A region goes only if its tags are free on each current copy.
//! - A region that a refill has backed holds nothing older than that refill.
//! - A mirror gets no refill while its disks have waste of it.

use crate::taps::Taps;
use cluster::config::{CopyMap, Member, MemberState, MirrorInfo, Regions};
use cluster::{Config, DiskId, Epoch, MirrorId, VecSet};
use mirror::{Kind, REGION_BLOCKS, Version};
use node::Node;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// The trims and refills that the nodes of a run have seen.
#[derive(Default)]
pub(crate) struct TrimRecord {
    /// Whether the nodes also read their disks. An image may break those rules until its recovery.
    pub reads_disks: bool,
    /// The first rule that was broken.
    pub violation: Option<String>,
    seen: VecSet<(&'static str, MirrorId, Epoch)>,
}

impl TrimRecord {
    /// Adds the trims and refills to a run's counts.
    pub(crate) fn count(&self, coverage: &mut BTreeMap<&'static str, u64>) {
        for (what, ..) in &self.seen {
            *coverage.entry(what).or_default() += 1;
        }
    }
}

/// A copy whose map has changed.
struct Change {
    mirror: MirrorId,
    before: Member,
    after: Member,
    gone: Regions,
    new: Regions,
}

fn changes(before: &Config, after: &Config) -> Vec<Change> {
    let mut changes = Vec::new();
    for (id, mirror) in &after.mirrors {
        let earlier = before.mirrors.get(id).into_iter();
        for old in earlier.flat_map(|mirror| &mirror.members) {
            let is_same = |copy: &&Member| copy.disk == old.disk && copy.map.id() == old.map.id();
            let copy = mirror.members.iter().find(is_same);
            if let Some(copy) = copy.filter(|copy| copy.map != old.map) {
                let [had, has] = [old, copy].map(|copy| copy.map.backed(mirror.blocks));
                changes.push(Change {
                    mirror: *id,
                    before: old.clone(),
                    after: copy.clone(),
                    gone: &had - &has,
                    new: &has - &had,
                });
            }
        }
    }
    changes
}

fn areas(map: &CopyMap, regions: &Regions) -> Vec<Range<u64>> {
    let indexes = |region: u32| region * REGION_BLOCKS..(region + 1) * REGION_BLOCKS;
    let areas = regions.numbers().flat_map(|at| map.areas(indexes(at)));
    areas.collect()
}

/// Whether an area has a block from before an epoch that satisfies `is_wrong`. Later blocks belong
/// to the area's next use.
async fn has_older_block(
    node: &Node,
    (disk, area): (DiskId, Range<u64>),
    epoch: Epoch,
    is_wrong: fn(Kind) -> bool,
) -> bool {
    let blocks = node.mirror().copy_of(disk, area).await;
    blocks.into_iter().flatten().any(|(version, tag, _)| {
        version > Version(0) && version.epoch() < epoch && is_wrong(tag.kind)
    })
}

async fn check_disk(node: &Node, change: &Change, epoch: Epoch) -> Result<(), String> {
    let Change {
        mirror,
        before,
        after,
        ..
    } = change;
    let disk = after.disk;
    for area in areas(&before.map, &change.gone) {
        if has_older_block(node, (disk, area), epoch, |kind| kind != Kind::Free).await {
            return Err(format!("{mirror} has lost a used region on {disk}"));
        }
    }
    for area in areas(&after.map, &change.new) {
        if has_older_block(node, (disk, area), epoch, |_| true).await {
            return Err(format!("{mirror} has got old blocks on {disk}"));
        }
    }
    Ok(())
}

async fn check(
    node: &Node,
    [before, after]: [&Config; 2],
    taps: &Mutex<Taps>,
) -> Result<(), String> {
    let changes = changes(before, after);
    if !changes.is_empty() {
        after.check_invariants();
    }

    for (id, mirror) in &after.mirrors {
        let has_grown = |old: &MirrorInfo| mirror.backed_blocks() > old.backed_blocks();
        if before.kept_copies.mirrors().any(|kept| kept == *id) {
            let event = ("kept copy revived", *id, after.epoch);
            taps.lock().trims.seen.insert(event);
        }

        let is_refill =
            |change: &Change| change.mirror == *id && change.before.state == MemberState::InSync;
        if before.mirrors.get(id).is_some_and(has_grown) && !changes.iter().any(is_refill) {
            let event = ("trimmed regions returned", *id, after.epoch);
            taps.lock().trims.seen.insert(event);
        }
    }

    for change in changes {
        if after.epoch == before.epoch {
            return Err(format!("{} has changed within an epoch", change.mirror));
        }
        if after.epoch != before.epoch.next() {
            continue;
        }

        let was_current = change.before.state == MemberState::InSync;
        let what = match (was_current, change.new.is_empty()) {
            (true, true) => "regions trimmed",
            (true, false) => "regions refilled",
            (false, true) => "kept regions given up",
            (false, false) => "regions brought back",
        };
        let mut waste = after.disks[&change.after.disk].waste.iter();
        if was_current && change.gone.is_empty() && waste.any(|area| area.mirror == change.mirror) {
            return Err(format!("{} has a refill beside its waste", change.mirror));
        }

        let reads_disks = {
            let record = &mut taps.lock().trims;
            record.seen.insert((what, change.mirror, after.epoch));
            record.reads_disks
        };
        if reads_disks && was_current {
            check_disk(node, &change, after.epoch).await?;
        }
    }
    Ok(())
}

/// Watches until the node stops.
pub(crate) async fn run(node: Arc<Node>, taps: Arc<Mutex<Taps>>) {
    let mut views = node.cluster().view();
    let mut before = views.borrow_and_update().clone();
    while views.changed().await.is_ok() {
        let after = views.borrow_and_update().clone();
        if before.member
            && after.member
            && let Err(violation) = check(&node, [&before.config, &after.config], &taps).await
        {
            taps.lock().trims.violation.get_or_insert(violation);
        }
        before = after;
    }
}
