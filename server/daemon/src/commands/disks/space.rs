//! Finds space for fronts on the SSDs, and frees it again.
//!
//! Invariant: the daemon frees a front only if it can prove that no disk of the cluster needs it,
//! not even one that the cluster has forgotten.
//!
//! Excludes: the commands (`fronts`).

use crate::commands::Commands;
use crate::control::disks::Wanted;
use crate::disks::ahead::front_may_have_served;
use crate::disks::backing;
use crate::disks::contents::is_same;
use crate::disks::judge::{self, Verdict, judge_on_node};
use crate::disks::labels::{self, Identity};
use crate::disks::prepare::{self, Candidate, Tell};
use cluster::config::Config;
use cluster::{BLOCK_SIZE, DiskId};
use consensus::shell::identity;
use failure::{Context, Failure, Outcome, bail};
use mirror::Ssd;
use mirror::format::halves::{FrontId, ssd_blocks};
use reports::size::human;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// How long an SSD may take to free fronts. One that hangs must not block its own replacement.
const FREE_TIME_MAX: Duration = Duration::from_secs(5);

/// An SSD that has space for a command's fronts.
pub(super) enum Checked {
    InUse(Arc<Ssd>),
    /// It is still unchanged.
    New(Box<Candidate>),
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
    /// Checks that a device can take fronts with this many blocks. They may get the place of the
    /// front of `old`, the disk that the command replaces.
    pub(super) async fn check_ssd(
        &self,
        wanted: &Wanted,
        blocks: u64,
        old: Option<DiskId>,
        tell: &Tell,
    ) -> Outcome<Checked> {
        let path = &wanted.path;
        let shown = path.display();
        backing::refuse_pulsar(path).await?;
        if let Some(label) = labels::read(path).await {
            if let Some(ssd) = self.ssds.find(label.uuid) {
                Self::check_ssd_in_use(&ssd, path)?;
                if wanted.overwrite {
                    self.erase_forgotten_fronts(&ssd, blocks).await?;
                }
                self.make_space(&ssd, blocks, old).await?;
                return Ok(Checked::InUse(ssd));
            }
            if self.node.disks.has_disk(&label.uuid) {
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

    fn check_ssd_in_use(ssd: &Ssd, path: &Path) -> Outcome<()> {
        let shown = path.display();
        if let Err(error) = ssd.require_answers() {
            bail!("{error}");
        }
        if ssd.has_failed() {
            bail!(
                "the SSD {shown} has failed; name another one. If only its cable or controller \
                 was at fault, run 'pulsar restart'"
            );
        }
        if !is_same(path, Path::new(ssd.name())) {
            bail!("{shown} is a copy of the SSD {}; name that one", ssd.name());
        }
        Ok(())
    }

    /// Frees the unused fronts of an SSD, and that of `old` if only this gives it enough blocks.
    pub(super) async fn make_space(
        &self,
        ssd: &Arc<Ssd>,
        blocks: u64,
        old: Option<DiskId>,
    ) -> Outcome<()> {
        let what = || format!("SSD {}", ssd.name());
        let mut has_forgotten = false;
        for (front, disk) in ssd.fronts() {
            let is_unused = self.is_unused(front, disk);
            if !is_unused && !self.is_unknown(disk) {
                continue;
            }

            // An interrupted `disk add` leaves a front that has never served.
            if !is_unused && front_may_have_served(ssd, front, disk).await {
                has_forgotten = true;
            } else {
                ssd.remove_front(front).await.context(what)?;
            }
        }

        let path = Path::new(ssd.name());
        let explain = |lack: Failure| {
            if !has_forgotten {
                return lack;
            }
            Failure::new(format!(
                "{lack}. It also has the front of a disk that the cluster has forgotten, as after \
                 a restore from older images; 'pulsar salvage' may find files there, and \
                 --overwrite erases it"
            ))
        };
        let free = ssd.free_blocks().await.context(what)?;
        match old {
            Some(old) if free < blocks => {
                let uuid = self.node.disks.replaceable(old)?;
                require_space(path, free + ssd.blocks_of_disk(uuid), blocks).map_err(explain)?;
                self.erase_front(ssd, old, uuid).await
            }
            _ => require_space(path, free, blocks).map_err(explain),
        }
    }

    /// Erases the fronts of disks that the cluster does not know, until an SSD has enough blocks.
    async fn erase_forgotten_fronts(&self, ssd: &Ssd, blocks: u64) -> Outcome<()> {
        let what = || format!("SSD {}", ssd.name());
        for (front, disk) in ssd.fronts() {
            if self.is_unknown(disk) && ssd.free_blocks().await.context(what)? < blocks {
                ssd.remove_front(front).await.context(what)?;
            }
        }
        Ok(())
    }

    fn is_unknown(&self, disk: [u8; 16]) -> bool {
        id_of(&self.node.config(), disk).is_none() && !self.node.disks.has_disk(&disk)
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
        self.node.disks.disk_forgotten(&path.display().to_string());
        self.ssds.insert(ssd.clone());
        Ok(())
    }

    /// Removes a device from the settings, and closes it if it is an SSD.
    pub(super) fn unlist(&self, uuid: [u8; 16]) -> Outcome<()> {
        if let Some(path) = self.listed_path(&uuid)? {
            self.forget(&path, &uuid)?;
        }
        self.ssds.remove(uuid);
        Ok(())
    }

    fn is_unused(&self, front: FrontId, disk: [u8; 16]) -> bool {
        let config = self.node.config();
        match id_of(&config, disk) {
            Some(id) => self.node.mirror().works_without(id, front),
            None => config.retired.contains(&disk) && !self.node.disks.has_disk(&disk),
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
            let _turn = this.ssds.turn_without_limit().await;
            this.free_fronts().await;
        });
    }
}
