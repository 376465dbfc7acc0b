//! The SSDs that hold the fronts of this node's disks. The settings list each like a disk, from
//! its first front to its last. So the daemon finds it by its label in the same way.
//!
//! Excludes: their space (`commands::disks::space`).

use cluster::DiskId;
use cluster::config::Config;
use consensus::shell::identity;
use failure::{Context, Failure, Outcome};
use mirror::Ssd;
use mirror::format::halves::{BackLabel, FrontId};
use node::Node;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::MutexGuard;
use tokio::time::timeout;

/// How long a command waits for another one that changes fronts.
const TURN_TIME_MAX: Duration = Duration::from_secs(20);

/// A disk without its front.
pub(super) struct Missing {
    pub label: BackLabel,
    pub ssd_name: String,
    /// Whether the settings have a path for its SSD. If not, another SSD may be at that path.
    pub is_ssd_listed: bool,
}

/// This node's SSDs.
#[derive(Default)]
pub(crate) struct Ssds {
    open: Mutex<Vec<Arc<Ssd>>>,
    /// The disks whose fronts the daemon did not find at its start.
    missing: Mutex<Vec<Missing>>,
    /// Held while a front may exist that its disk does not use yet.
    changing: tokio::sync::Mutex<()>,
    /// The disks of the `disk front` commands, including those that wait or still check their SSD.
    moves: Mutex<Vec<Weak<DiskId>>>,
}

impl Ssds {
    pub(crate) fn all(&self) -> Vec<Arc<Ssd>> {
        self.open.lock().clone()
    }

    pub(crate) fn find(&self, uuid: [u8; 16]) -> Option<Arc<Ssd>> {
        self.all().into_iter().find(|ssd| ssd.uuid() == uuid)
    }

    pub(crate) fn insert(&self, ssd: Arc<Ssd>) {
        self.open.lock().push(ssd);
    }

    pub(crate) fn remove(&self, uuid: [u8; 16]) {
        self.open.lock().retain(|ssd| ssd.uuid() != uuid);
    }

    pub(super) fn note_missing(&self, missing: Missing) {
        self.missing.lock().push(missing);
    }

    /// Whether a disk lacks its front, because its SSD is not open.
    pub(super) fn is_awaited_by(&self, disk: [u8; 16]) -> bool {
        let missing = self.missing.lock();
        missing
            .iter()
            .any(|one| one.label.disk == disk && self.find(one.label.ssd).is_none())
    }

    pub(super) fn note_found(&self, disk: [u8; 16]) {
        self.missing.lock().retain(|one| one.label.disk != disk);
    }

    /// Whether a disk may wait for a front at this SSD's path, which has an old image or the wrong
    /// SSD for now.
    pub(crate) fn is_missed(&self, ssd: [u8; 16]) -> bool {
        let missing = self.missing.lock();
        missing
            .iter()
            .any(|one| one.label.ssd == ssd || !one.is_ssd_listed)
    }

    /// Forgets the missing fronts of disks that have left. Returns these disks, and the missing
    /// SSDs that no disk waits for any more.
    pub(crate) fn take_unmissed(&self, config: &Config) -> Vec<[u8; 16]> {
        let mut missing = self.missing.lock();
        let mut ssds = Vec::from_iter(missing.iter().map(|one| one.label.ssd));
        let mut disks = Vec::from_iter(missing.iter().map(|one| one.label.disk));
        disks.retain(|disk| config.retired.contains(disk));
        missing.retain(|one| !config.retired.contains(&one.label.disk));
        ssds.retain(|ssd| missing.iter().all(|one| one.label.ssd != *ssd));
        ssds.retain(|ssd| self.find(*ssd).is_none());
        [disks, ssds].concat()
    }

    /// Records a command that moves a disk's front, until the caller drops the result.
    pub(crate) fn announce_move(&self, disk: DiskId) -> Arc<DiskId> {
        let announced = Arc::new(disk);
        let mut moves = self.moves.lock();
        moves.retain(|other| other.strong_count() > 0);
        moves.push(Arc::downgrade(&announced));
        announced
    }

    pub(crate) fn has_move(&self, disk: DiskId) -> bool {
        let moves = self.moves.lock();
        moves.iter().filter_map(Weak::upgrade).any(|id| *id == disk)
    }

    /// Waits until no other command changes fronts.
    pub(crate) async fn turn(&self) -> Outcome<MutexGuard<'_, ()>> {
        let turn = timeout(TURN_TIME_MAX, self.changing.lock()).await;
        turn.map_err(|_| {
            Failure::new("another command is moving a front on this node; try again after its end")
        })
    }

    /// Like `turn`, for background work, which no user waits for.
    pub(crate) async fn turn_without_limit(&self) -> MutexGuard<'_, ()> {
        self.changing.lock().await
    }

    /// The disks whose SSDs have failed, hang or are missing, each with the name of its SSD.
    pub(crate) fn lost_fronts(&self, node: &Node) -> Vec<(DiskId, String)> {
        let config = node.config();
        let missing = self.missing.lock();
        let mut lost = Vec::new();
        for (id, disk) in &config.disks {
            if let Some(front) = node.mirror().front_of(*id) {
                if front.ssd().has_failed() || front.ssd().is_silent() {
                    lost.push((*id, front.ssd().name().to_owned()));
                }
            } else if let Some(one) = missing.iter().find(|one| one.label.disk == disk.uuid) {
                lost.push((*id, one.ssd_name.clone()));
            }
        }
        lost
    }
}

pub(crate) fn new_front_id() -> Outcome<FrontId> {
    let random = identity::random().context(|| "cannot name the front".into())?;
    Ok(FrontId(u64::from_le_bytes(random)))
}
