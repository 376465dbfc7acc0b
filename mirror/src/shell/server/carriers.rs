//! Waits until this node's disks carry the configuration.
//!
//! Invariant: a mirror on flash waits only for flash. Its own disks then carry the change, and the
//! cluster never continues by itself from disks that disagree.

use super::Server;
use crate::message::Request;
use crate::shell::disk::config_sync::on_disk;
use crate::shell::tasks::parallel;
use cluster::config::{Class, Config};
use cluster::{BoxFuture, DiskId, MirrorId};
use std::sync::Arc;

/// The disks that must carry a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Carriers {
    All,
    /// The disks of the class `ssd`.
    Flash,
}

impl Carriers {
    /// The disks that the writes to a mirror wait for.
    pub(crate) fn of(config: &Config, mirror: MirrorId) -> Carriers {
        if config.is_on_flash(mirror) {
            Carriers::Flash
        } else {
            Carriers::All
        }
    }

    pub(crate) fn include(self, config: &Config, disk: DiskId) -> bool {
        self == Carriers::All || config.class_of(disk) == Some(Class::Ssd)
    }

    /// The request that makes these disks of a node carry a change.
    pub(crate) fn request(self, newest: MirrorId, position: Option<u64>) -> Request {
        match self {
            Carriers::All => Request::Knows(newest, position),
            Carriers::Flash => Request::KnowsOnFlash(newest, position),
        }
    }
}

/// Like [`on_disk`], for the carriers here that the cluster uses. Returns the number of those that
/// carry the configuration.
pub(crate) async fn on_own_disks(server: &Server, carriers: Carriers) -> u32 {
    let config = server.view().config.clone();
    let mut disks = server.disks();
    disks.retain(|(id, _)| config.disks.get(id).is_none_or(|disk| !disk.is_out()));
    disks.retain(|(id, _)| carriers.include(&config, *id));
    let waits = disks
        .iter()
        .map(|(_, disk)| -> BoxFuture<'_, bool> { Box::pin(on_disk(disk)) });
    parallel(usize::MAX, waits.collect())
        .await
        .into_iter()
        .map(u32::from)
        .sum()
}

impl Server {
    /// Makes the carriers here remember the mirrors up to `newest`. Returns the number of those
    /// that carry the configuration.
    pub(super) async fn note_mirrors(&self, carriers: Carriers, newest: MirrorId) -> u32 {
        let carrying = on_own_disks(self, carriers).await;

        // A disk may have missed the configuration. After a power loss, only its label can reveal
        // that.
        let config = Arc::clone(&self.view().config);
        for (mirror, disk, copy) in self.copies().into_iter().rev() {
            if mirror <= newest && config.serves(disk) && carriers.include(&config, disk) {
                copy.disk.note_mirror(mirror).await;
            }
        }
        carrying
    }
}
