//! Gives a new disk a front on the SSD of the disk that it replaces.
//!
//! Invariant: the old front goes before its disk only while other disks serve a current copy of all
//! its data.
//!
//! Excludes: the replacement itself (`add`), and the count of the SSD's space (`space`).

use crate::commands::Commands;
use crate::disks::prepare::{Candidate, Tell};
use cluster::{Command, DiskId};
use failure::{Context, Outcome, bail};
use mirror::{BlockDevice, Ssd};
use reports::rules::departures::refusal;
use std::sync::Arc;
use tokio::sync::MutexGuard;

/// The SSD on which a failed disk has had its front.
pub(super) enum FormerSsd {
    Working(Arc<Ssd>),
    /// The SSD with this name has failed, is missing, or has left the settings.
    Lost(String),
}

/// The disk that a new one replaces.
pub(super) struct Predecessor {
    pub id: DiskId,
    pub ssd: Option<FormerSsd>,
}

/// A new disk with its front.
pub(super) struct Inherited<'a> {
    pub halves: Arc<dyn BlockDevice>,
    /// Other commands would take the front for unused until its disk serves.
    _turn: MutexGuard<'a, ()>,
}

impl Commands {
    /// Finds the SSD of a failed disk. The caller must not have closed that disk.
    pub(super) fn predecessor(&self, id: DiskId, uuid: [u8; 16]) -> Predecessor {
        let mut lost = self.ssds.lost_fronts(&self.node).into_iter();
        let ssd = if let Some((_, name)) = lost.find(|(disk, _)| *disk == id) {
            Some(FormerSsd::Lost(name))
        } else if let Some(front) = self.node.mirror().front_of(id) {
            Some(FormerSsd::Working(front.ssd().clone()))
        } else {
            let mut open = self.ssds.all().into_iter();
            let found = open.find(|ssd| ssd.blocks_of_disk(uuid) > 0);
            found
                .map(FormerSsd::Working)
                .or_else(|| self.remembered_ssd(uuid))
        };
        Predecessor { id, ssd }
    }

    /// No label names the SSD if both halves are missing, or if an interrupted command has erased
    /// the old front.
    fn remembered_ssd(&self, uuid: [u8; 16]) -> Option<FormerSsd> {
        let name = self.node.disks.last_ssd_of(&uuid)?;
        let open = self.ssds.all().into_iter().find(|ssd| ssd.name() == name);
        Some(open.map_or(FormerSsd::Lost(name), FormerSsd::Working))
    }

    /// Formats a new disk with a front, if its predecessor has had one. After a failure, the caller
    /// must format it again.
    pub(super) async fn inherit_front(
        &self,
        disk: &Candidate,
        uuid: [u8; 16],
        old: &Predecessor,
        tell: &Tell,
    ) -> Outcome<Option<Inherited<'_>>> {
        let ssd = match &old.ssd {
            None => return Ok(None),
            Some(FormerSsd::Lost(name)) => bail!("the SSD {name} is out of service"),
            Some(FormerSsd::Working(ssd)) => ssd,
        };

        let turn = self.ssds.turn().await?;
        self.make_space(ssd, disk.front_blocks(), Some(old.id))
            .await?;
        let cluster = self.node.config().cluster;
        let halves = disk.label_with_front(ssd, cluster, uuid, tell).await?;
        Ok(Some(Inherited {
            halves,
            _turn: turn,
        }))
    }

    /// Frees the front of a disk that is out of service. Nothing can read that disk afterwards.
    pub(super) async fn erase_front(&self, ssd: &Ssd, old: DiskId, uuid: [u8; 16]) -> Outcome<()> {
        let config = self.node.config();
        if let Some(copy) = config.most_needed(old) {
            bail!(
                "the SSD {} has no room beside the old front, and {}",
                ssd.name(),
                refusal(&config, copy)
            );
        }

        // A disk that is only silent would return to service by itself.
        self.node
            .base
            .propose(Command::DiskFault { disk: old })
            .await?;
        self.node.disks.close_device(&uuid).await;
        for (front, disk) in ssd.fronts() {
            if disk == uuid {
                let freed = ssd.remove_front(front).await;
                freed.context(|| format!("SSD {}", ssd.name()))?;
            }
        }
        Ok(())
    }

    /// Returns a further line for the answer of `disk replace`, if either disk has a front.
    pub(super) fn describe_front(
        &self,
        new: DiskId,
        old: &Predecessor,
        why: Option<String>,
    ) -> String {
        if let Some(front) = self.node.mirror().front_of(new) {
            return format!("\n{new} has its front on {}", front.ssd().name());
        }
        if old.ssd.is_none() {
            return String::new();
        }

        let why = why.unwrap_or_else(|| "it was added without one".into());
        format!(
            "\nwarning: unlike {}, {new} has no front: {why}\nTo give it one, run 'pulsar disk \
             front {new} SSD'",
            old.id
        )
    }
}
