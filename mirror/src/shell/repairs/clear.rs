//! Clears areas of this node's disks that copies have vacated. The next copy there must find blocks
//! that were never written.
//!
//! Invariants:
//! - Nothing is cleared that a new copy may have written: the server queues each piece only while
//!   the configuration lists the area.
//! - A copy that the configuration keeps for a revert is not cleared.
//! - An area is reported as cleared only after that is durable.
//! - The work can be interrupted at any time: blocks that are already cleared have no tag, and are
//!   skipped.

use crate::api::{Version, WriteGroup};
use crate::format::bitmap::Bitmap;
use crate::message::TAGS_MAX;
use crate::server::governor::{Access, Chore};
use crate::shell::client::Client;
use crate::shell::disk::{Disk, Outcome, config_sync};
use cluster::config::{Config, Waste};
use cluster::{Command, DiskId, ProposeError};
use std::sync::Arc;
use std::time::Duration;

/// Pause before a retry.
const RETRY: Duration = Duration::from_millis(500);

/// Clears the areas here that the configuration lists, now or later. The caller drops this future
/// when a newer epoch begins.
pub(crate) async fn clear(client: &Client) {
    let mut views = client.cluster.view();
    loop {
        let config = views.borrow_and_update().config.clone();
        for (id, disk) in client.server.disks() {
            for area in config.waste_to_clear(id) {
                clear_and_report(client, id, &disk, area).await;
            }
        }

        if views
            .wait_for(|view| view.config.revision() > config.revision())
            .await
            .is_err()
        {
            return;
        }
    }
}

async fn clear_and_report(client: &Client, id: DiskId, disk: &Arc<Disk>, area: &Waste) {
    while !disk.is_faulted() && is_waste(client, id, area) {
        if clear_area(client, id, disk, area).await.is_some() {
            match client
                .cluster
                .propose(Command::AreaCleared {
                    disk: id,
                    area: *area,
                })
                .await
            {
                Ok(_) => return,
                Err(e) => tracing::warn!(
                    "an area of {id} is cleared, but that could not be recorded yet: {e}"
                ),
            }
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Whether the newest configuration still lists an area.
fn is_waste(client: &Client, disk: DiskId, area: &Waste) -> bool {
    client.server.adopt();
    let view = client.server.view();
    view.config.waste_to_clear(disk).any(|own| own == area)
}

/// Returns `None` if the caller must try again.
async fn clear_area(client: &Client, id: DiskId, disk: &Arc<Disk>, area: &Waste) -> Option<()> {
    config_sync::on_disk(disk).await;
    // A release ends no epoch, so a repair of the former copy may still wait in the disk's queue.
    disk.barrier().await.then_some(())?;
    let map = area.map();
    let mut first = 0;
    while first < area.blocks {
        let count = TAGS_MAX.min(area.blocks - first);
        let turn = disk.governor.turn(Chore::Clear).await;
        let tags = disk.tags(map.addr(first)?, count).await.ok()?;
        drop(turn);

        let is_used =
            |tag: &Option<_>| tag.is_none_or(|t: crate::format::TagEntry| t.version != Version(0));
        let used: Vec<u32> = (first..)
            .zip(&tags)
            .filter(|(_, tag)| is_used(tag))
            .map(|(index, _)| index)
            .collect();
        for piece in used.chunks(WriteGroup::BLOCKS_MAX) {
            let _turn = disk.governor.turn_for(Chore::Clear, Access::Write).await;
            if client.server.clear(id, area, piece).await? != Outcome::Written {
                return None;
            }
            client.advanced.lock().cleared += 1;
        }

        client.advanced.lock().cleared += 1;
        let rest = first + count..area.blocks;
        first = disk.with(|core| map.find(rest, |blocks| core.summary.skip_unwritten(blocks)));
    }

    // The uncertain groups of a copy that has gone are useless, and would stay in the log.
    client.server.clear(id, area, &[]).await?;
    if !disk.barrier().await {
        return None;
    }

    // Once the cluster records the area as clear, a damaged record in the log must not bring back
    // the old contents.
    disk.checkpoint_detached().await.then_some(())?;

    // A label that lags behind must show that until a recovery has handled it.
    let cleared = client.server.view().config.cleared_on(id);
    (disk.with(|core| core.label().cleared) < cleared || disk.note_cleared(cleared + 1).await)
        .then_some(())
}

/// Has the free space of a newly opened disk cleared, if a restored image has brought former copies
/// back there.
pub(crate) async fn check_free_space(client: Arc<Client>, id: DiskId, disk: Arc<Disk>) {
    let Ok(view) = client.ready().await else {
        return;
    };
    if disk.with(|core| has_stray_blocks(&view.config, id, &core.bitmap)) {
        distrust_free_space(&client, id).await;
    }
}

/// Whether a disk has blocks in regions that the configuration considers clear.
fn has_stray_blocks(config: &Config, disk: DiskId, bitmap: &Bitmap) -> bool {
    let Some(info) = config.disks.get(&disk) else {
        return false;
    };
    let known = config.taken_areas_on(disk).into_iter();
    bitmap.count(0..info.blocks) > known.map(|area| bitmap.count(area)).sum()
}

/// Asks the cluster to list all free space of a disk for zeroing.
pub(crate) async fn distrust_free_space(client: &Client, disk: DiskId) {
    while client
        .cluster
        .propose(Command::ClearFreeSpace { disk })
        .await
        == Err(ProposeError::Unavailable)
    {
        tokio::time::sleep(RETRY).await;
    }
}
