//! The SSDs that hold the fronts of this node's disks. The settings list each like a disk, from
//! its first front to its last. So the daemon finds it by its label in the same way.
//!
//! Invariant: the daemon frees a front only if it can prove that no disk of the cluster needs it.
//!
//! Excludes: the commands (`fronts`).

use super::contents::is_same;
use super::judge::{self, Verdict, judge_on_node};
use super::labels::{self, Identity};
use super::prepare::{self, Candidate, Tell};
use crate::commands::Commands;
use crate::control::disks::Wanted;
use cluster::config::Config;
use cluster::{BLOCK_SIZE, DiskId};
use consensus::shell::identity;
use mirror::Ssd;
use mirror::format::halves::{BackLabel, FrontId, ssd_blocks};
use node::Node;
use node::failure::{Context, Failure, Outcome, bail};
use node::report::size::human;
use parking_lot::Mutex;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::MutexGuard;
use tokio::time::timeout;

/// How long a command waits for another one that changes fronts.
const TURN_TIME_MAX: Duration = Duration::from_secs(20);
/// How long an SSD may take to free fronts. One that hangs must not block its own replacement.
const FREE_TIME_MAX: Duration = Duration::from_secs(5);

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
}

impl Ssds {
    pub(crate) fn all(&self) -> Vec<Arc<Ssd>> {
        self.open.lock().clone()
    }

    pub(super) fn find(&self, uuid: [u8; 16]) -> Option<Arc<Ssd>> {
        self.all().into_iter().find(|ssd| ssd.uuid() == uuid)
    }

    pub(super) fn insert(&self, ssd: Arc<Ssd>) {
        self.open.lock().push(ssd);
    }

    pub(super) fn note_missing(&self, missing: Missing) {
        self.missing.lock().push(missing);
    }

    /// Whether a disk may wait for a front at this SSD's path, which has an old image or the wrong
    /// SSD for now.
    fn is_missed(&self, ssd: [u8; 16]) -> bool {
        let missing = self.missing.lock();
        missing
            .iter()
            .any(|one| one.label.ssd == ssd || !one.is_ssd_listed)
    }

    /// Forgets the missing fronts of disks that have left. Returns these disks, and the missing
    /// SSDs that no disk waits for any more.
    fn take_unmissed(&self, config: &Config) -> Vec<[u8; 16]> {
        let mut missing = self.missing.lock();
        let mut ssds = Vec::from_iter(missing.iter().map(|one| one.label.ssd));
        let mut disks = Vec::from_iter(missing.iter().map(|one| one.label.disk));
        disks.retain(|disk| config.retired.contains(disk));
        missing.retain(|one| !config.retired.contains(&one.label.disk));
        ssds.retain(|ssd| missing.iter().all(|one| one.label.ssd != *ssd));
        ssds.retain(|ssd| self.find(*ssd).is_none());
        [disks, ssds].concat()
    }

    /// Waits until no other command changes fronts.
    pub(super) async fn turn(&self) -> Outcome<MutexGuard<'_, ()>> {
        let turn = timeout(TURN_TIME_MAX, self.changing.lock()).await;
        turn.map_err(|_| {
            Failure::new("another command is moving a front on this node; try again after its end")
        })
    }

    /// The disks whose SSDs have failed or are missing, each with the name of its SSD.
    pub(crate) fn lost_fronts(&self, node: &Node) -> Vec<(DiskId, String)> {
        let config = node.config();
        let missing = self.missing.lock();
        let mut lost = Vec::new();
        for (id, disk) in &config.disks {
            if let Some(front) = node.mirror().front_of(*id) {
                if front.ssd().has_failed() {
                    lost.push((*id, front.ssd().name().to_owned()));
                }
            } else if let Some(one) = missing.iter().find(|one| one.label.disk == disk.uuid) {
                lost.push((*id, one.ssd_name.clone()));
            }
        }
        lost
    }
}

/// An SSD that has space for a command's fronts.
pub(super) enum Checked {
    InUse(Arc<Ssd>),
    /// It is still unchanged.
    New(Box<Candidate>),
}

pub(super) fn new_front_id() -> Outcome<FrontId> {
    let random = identity::random().context(|| "cannot name the front".into())?;
    Ok(FrontId(u64::from_le_bytes(random)))
}

pub(super) fn in_words(blocks: u64) -> String {
    human(blocks * BLOCK_SIZE as u64)
}

fn id_of(config: &Config, uuid: [u8; 16]) -> Option<DiskId> {
    let found = config.disks.iter().find(|(_, disk)| disk.uuid == uuid);
    found.map(|(id, _)| *id)
}

fn require_space(path: &Path, free_blocks: u64, needed_blocks: u64) -> Outcome<()> {
    if free_blocks < needed_blocks {
        bail!(
            "the SSD {} is too small: it has {} free, but needs {}. A front takes 1/64 of its \
             disk and the log; enlarge the SSD by {}, or name another one",
            path.display(),
            in_words(free_blocks),
            in_words(needed_blocks),
            in_words(needed_blocks - free_blocks)
        );
    }
    Ok(())
}

impl Commands {
    /// Checks that a device can take fronts with this many blocks.
    pub(super) async fn check_ssd(
        &self,
        wanted: &Wanted,
        blocks: u64,
        tell: &Tell,
    ) -> Outcome<Checked> {
        let path = &wanted.path;
        let shown = path.display();
        super::backing::refuse_pulsar(path).await?;
        if let Some(label) = labels::read(path).await {
            if let Some(ssd) = self.ssds.find(label.uuid) {
                self.check_ssd_in_use(&ssd, path, blocks).await?;
                return Ok(Checked::InUse(ssd));
            }
            if self.node.has_disk(&label.uuid) {
                bail!(
                    "{shown} is a disk of this node, so it cannot hold fronts too; give the SSD \
                     one partition for each use"
                );
            }
        }
        if !path.exists() && wanted.size.is_none() && !path.starts_with("/dev") {
            bail!(
                "there is no file {shown}; to make one, write {shown}:SIZE. This command needs \
                 {} there, and each further disk needs its own share",
                in_words(ssd_blocks(blocks))
            );
        }

        let candidate = prepare::check(wanted, tell, |label| self.judge_device(label)).await?;
        require_space(path, candidate.blocks(), ssd_blocks(blocks))?;
        Ok(Checked::New(Box::new(candidate)))
    }

    /// Decides whether this node may erase a device that it does not have open.
    pub(super) fn judge_device(&self, label: &Identity) -> Verdict {
        let config = self.node.config();
        let fronts = label.fronts();
        judge::device(label, |disk| {
            // A machine that returns to an image from before `disk front` leaves such a front.
            let mut own = fronts.iter().filter(|(_, owner)| *owner == disk);
            let is_left_over = label.is_ssd()
                && label.cluster == config.cluster
                && own.all(|(front, _)| self.is_unused(*front, disk));
            if is_left_over {
                return judge::left_over_front(&config);
            }
            judge_on_node(&config, label.cluster, disk)
        })
    }

    async fn check_ssd_in_use(&self, ssd: &Ssd, path: &Path, blocks: u64) -> Outcome<()> {
        let shown = path.display();
        if ssd.has_failed() {
            bail!(
                "the SSD {shown} has failed; name another one. If only its cable or controller \
                 was at fault, run 'pulsar restart'"
            );
        }
        if !is_same(path, Path::new(ssd.name())) {
            bail!("{shown} is a copy of the SSD {}; name that one", ssd.name());
        }

        let what = || format!("SSD {shown}");
        let config = self.node.config();
        for (front, disk) in ssd.fronts() {
            // An interrupted `disk add` leaves such a front.
            let is_unknown = id_of(&config, disk).is_none() && !self.node.has_disk(&disk);
            if is_unknown || self.is_unused(front, disk) {
                ssd.remove_front(front).await.context(what)?;
            }
        }
        require_space(path, ssd.free_blocks().await.context(what)?, blocks)
    }

    /// Formats a new SSD, and adds it to the settings.
    pub(super) async fn take_ssd(&self, checked: Checked) -> Outcome<Arc<Ssd>> {
        let candidate = match checked {
            Checked::InUse(ssd) => return Ok(ssd),
            Checked::New(candidate) => *candidate,
        };
        let path = candidate.path.clone();
        let uuid = identity::random().context(|| format!("SSD {}", path.display()))?;
        let ssd = candidate.into_ssd(self.node.config().cluster, uuid).await?;
        self.list_ssd(&path, &ssd)?;
        Ok(ssd)
    }

    /// Keeps an SSD open, and lets the next daemon open it too.
    pub(super) fn list_ssd(&self, path: &Path, ssd: &Arc<Ssd>) -> Outcome<()> {
        let old_path = self.listed_path(&ssd.uuid())?;
        self.list_device(path, ssd.uuid())?;
        if let Some(old_path) = old_path.filter(|old| old != path) {
            self.forget(&old_path, &ssd.uuid())?;
        }
        self.node.disk_forgotten(&path.display().to_string());
        self.ssds.insert(ssd.clone());
        Ok(())
    }

    /// Removes a device from the settings, and closes it if it is an SSD.
    pub(super) fn unlist(&self, uuid: [u8; 16]) -> Outcome<()> {
        if let Some(path) = self.listed_path(&uuid)? {
            self.forget(&path, &uuid)?;
        }
        self.ssds.open.lock().retain(|ssd| ssd.uuid() != uuid);
        Ok(())
    }

    fn is_unused(&self, front: FrontId, disk: [u8; 16]) -> bool {
        let config = self.node.config();
        match id_of(&config, disk) {
            Some(id) => self.node.mirror().works_without(id, front),
            None => config.retired.contains(&disk) && !self.node.has_disk(&disk),
        }
    }

    /// Frees the unused fronts, and closes each SSD that has no others. The caller has the turn.
    pub(super) async fn free_fronts(&self) {
        let mut idle = self.ssds.take_unmissed(&self.node.config());
        for ssd in self.ssds.all() {
            let uuid = ssd.uuid();
            let (unused, used): (Vec<_>, Vec<_>) = ssd
                .fronts()
                .into_iter()
                .partition(|(front, disk)| self.is_unused(*front, *disk));

            let freed = tokio::spawn(async move {
                for (front, _) in unused {
                    if let Err(error) = ssd.remove_front(front).await {
                        tracing::warn!("cannot free a front on {}: {error}", ssd.name());
                    }
                }
            });
            let _ = timeout(FREE_TIME_MAX, freed).await;
            if used.is_empty() && !self.ssds.is_missed(uuid) {
                idle.push(uuid);
            }
        }

        for uuid in idle {
            if let Err(error) = self.unlist(uuid) {
                tracing::warn!("cannot remove an unused device from the settings: {error}");
            }
        }
    }

    /// Like `free_fronts`, in the background.
    pub(super) fn free_fronts_soon(self: &Arc<Self>) {
        let this = self.clone();
        self.node.spawn(async move {
            let _turn = this.ssds.changing.lock().await;
            this.free_fronts().await;
        });
    }
}
