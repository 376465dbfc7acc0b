//! Verifies the other copies before a command erases a disk of this cluster, or its front. A copy
//! that counts as current can have a bad sector, and the failed disk may still have that block.
//!
//! Invariant: this step erases nothing, and ends when its client disconnects. It can take hours, so
//! it runs before the part of a command that nothing interrupts.
//!
//! Excludes: the refusals that need no reading (`judge`), which the command checks afterwards.

use super::NewDisk;
use crate::commands::Commands;
use crate::control::disks::{FrontOrder, Wanted};
use crate::disks::contents::{self, Contents};
use crate::disks::judge::{Verdict, mirrors_to_verify};
use crate::disks::labels::{self, Identity};
use crate::disks::prepare::Tell;
use cluster::config::{BlockSpan, Config};
use cluster::{BlockNo, DiskId, MirrorId, VecSet};
use failure::{Context, Outcome, bail};
use mirror::{CrossCheck, FileDevice, REGION_BLOCKS};
use std::path::Path;
use std::time::Duration;
use tokio::time::timeout;

/// The client gives up on a silent daemon, and a bad sector can take minutes.
const TELL_EVERY: Duration = Duration::from_secs(1);

/// The label of a device. An ailing one can be too slow for the first attempt.
async fn label_of(path: &Path) -> Option<Identity> {
    if let Some(label) = labels::read(path).await {
        return Some(label);
    }
    let opened = labels::open_soon(path, FileDevice::open_read_only).await;
    match contents::look(path, &opened.ok()?).await.ok()? {
        Contents::Pulsar(label, _) => Some(*label),
        Contents::Free | Contents::Other(_) => None,
    }
}

/// The number of current copies of a mirror that are in service.
fn serving_copies(config: &Config, mirror: MirrorId) -> usize {
    let disks = config.in_sync_disks(mirror).into_iter();
    disks.filter(|disk| config.serves(*disk)).count()
}

fn regions_of(config: &Config, mirror: MirrorId) -> u32 {
    let info = config.mirrors.get(&mirror);
    info.map_or(0, |info| info.blocks.div_ceil(REGION_BLOCKS))
}

impl Commands {
    /// Comes before `disk add` and `disk replace`.
    pub(crate) async fn verify_before_add(&self, new: &NewDisk, tell: &Tell) -> Outcome<()> {
        let erased = self.erased_with(&new.wanted).await;
        if let Some(old) = new.old.filter(|_| !erased.is_empty()) {
            self.node.disks.replaceable(old)?;
        }
        self.verify_other_copies(erased, tell).await
    }

    /// Comes before each command that names an SSD.
    pub(crate) async fn verify_before_fronts(
        &self,
        order: &FrontOrder,
        tell: &Tell,
    ) -> Outcome<()> {
        let mut erased = Vec::new();
        match order {
            FrontOrder::Add { disk, ssd, .. } => {
                erased.extend(self.erased_with(disk).await);
                erased.extend(self.erased_with(ssd).await);
            }
            FrontOrder::Move { ssd: Some(ssd), .. } => erased.extend(self.erased_with(ssd).await),
            FrontOrder::ReplaceSsd { disk, ssd } => {
                let backs = self.backs_to_rebuild(DiskId(*disk)).await?;
                erased.extend(backs.iter().map(|back| back.label.disk));
                erased.extend(self.erased_with(ssd).await);
            }
            FrontOrder::Move { ssd: None, .. }
            | FrontOrder::Adopt { .. }
            | FrontOrder::Cancel { .. } => {}
        }
        self.verify_other_copies(erased, tell).await
    }

    /// The identities of the disks that nothing can read once a command has taken a device.
    async fn erased_with(&self, wanted: &Wanted) -> Vec<[u8; 16]> {
        if !wanted.overwrite {
            return Vec::new();
        }
        let Some(label) = label_of(&wanted.path).await else {
            return Vec::new();
        };

        // An SSD in use keeps the fronts of all disks that the cluster knows.
        let is_kept = self.ssds.find(label.uuid).is_some();
        if is_kept || matches!(self.judge_device(&label), Verdict::Never(_)) {
            return Vec::new();
        }
        label.disks()
    }

    /// Fails if the other copies lack a block that no administrator has given up.
    async fn verify_other_copies(&self, erased: Vec<[u8; 16]>, tell: &Tell) -> Outcome<()> {
        let config = self.node.config();
        let mut mirrors = VecSet::new();
        for disk in erased {
            mirrors.extend(mirrors_to_verify(&config, disk));
        }

        let regions = |mirror: &MirrorId| u64::from(regions_of(&config, *mirror));
        let total = mirrors.iter().map(regions).sum();
        let mut done = 0;
        for mirror in mirrors {
            let mut lost_blocks = 0;
            for region in 0..regions_of(&config, mirror) {
                let progress = || tell("verifying the other copies", done, total);
                lost_blocks += self.verify_region(mirror, region, &progress).await?;
                done += 1;
            }

            if lost_blocks > 0 && !self.has_given_up_losses(mirror).await {
                bail!(
                    "nothing was erased, because {lost_blocks} block(s) are damaged on all other \
                     copies, and the failed disk may still have them. Try to bring it back, or \
                     read it with 'pulsar salvage'. To give those blocks up, run 'pulsar losses \
                     ack', and repeat this command"
                );
            }
        }
        Ok(())
    }

    /// Returns the number of blocks that no copy in service has.
    async fn verify_region(
        &self,
        mirror: MirrorId,
        region: u32,
        progress: &(dyn Fn() + Sync),
    ) -> Outcome<u64> {
        // As before a move, only a last copy reads its contents.
        let check = CrossCheck::BeforeDrop {
            going: Vec::new(),
            reads_contents: serving_copies(&self.node.config(), mirror) == 1,
        };
        let mut checking = self.node.mirror().cross_check(mirror, region, &check);

        loop {
            progress();
            let result = timeout(TELL_EVERY, &mut checking).await;
            let config = self.node.config();
            if !config.mirrors.contains_key(&mirror) {
                return Ok(0);
            }
            if let Ok(result) = result {
                let damage = result.context(|| "cannot verify the other copies".into())?;
                return Ok(damage.lost_blocks);
            }
            if serving_copies(&config, mirror) == 0 {
                bail!(
                    "nothing was erased, because the other copies are out of reach; see 'pulsar \
                     status'"
                );
            }
        }
    }

    /// Whether an administrator has acknowledged the lost blocks of a mirror.
    async fn has_given_up_losses(&self, mirror: MirrorId) -> bool {
        let lost = self.node.damage.all_lost_blocks().await;
        let whole = BlockSpan::new(BlockNo::new(mirror, 0), u32::MAX);
        let runs = Vec::from_iter(lost.overlapping(whole));
        !runs.is_empty() && runs.iter().all(|run| run.is_acknowledged)
    }
}
