//! Reclaims stand-ins before a program has to wait for their space. Their drop takes long, because
//! the cluster first reads the copies that stay.
//!
//! Excludes: the choice of the stand-ins (`cluster::planner`), and the writer that has run out of
//! space all the same (`sld`).

use crate::base::host::Backing;
use crate::redundancy::RedundancyTopic;
use cluster::config::{PoolCommand, StandInCommand};
use cluster::{BLOCK_SIZE, Command, Config, DiskId, VecMap, planner};
use sld::Disk;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// A disk discards a cleared area after up to 20 s. Only then does its storage show the space.
const DISCARD_TIME: Duration = Duration::from_secs(30);
/// A file system that does not report its usage in this time is asked again in the next round.
const USAGE_TIME_MAX: Duration = Duration::from_secs(2);

/// When the file systems below this node's disk files were last about to get space back, by their
/// device numbers.
pub(super) type StorageReliefs = VecMap<u64, Instant>;

impl RedundancyTopic {
    /// Reclaims stand-ins for the file systems that are nearly full without their space.
    pub(super) async fn give_way_to_writers(&self, config: &Config) {
        if config.stand_ins.all().is_empty() {
            return;
        }

        for (&fs, info) in &config.filesystems {
            // The usage costs a question to each mirror, so this first assumes that they are full.
            let can_grow = info.formatted && config.limit_of(fs).is_some();
            if !can_grow || planner::reclaim_ahead(config, fs, 0).is_none() {
                continue;
            }

            let usage = match timeout(USAGE_TIME_MAX, self.base.sld().disk(fs).usage()).await {
                Ok(Ok(usage)) if !usage.is_partial => usage,
                _ => {
                    tracing::debug!("the usage of {} is unknown for now", info.name);
                    continue;
                }
            };
            if let Some(command) =
                planner::reclaim_ahead(&self.base.config(), fs, usage.available())
            {
                self.propose_reclaim(command).await;
            }
        }
    }

    /// Reclaims the stand-ins on this node's sparse disk files while their storage runs short.
    pub(super) async fn give_way_to_storage(
        &self,
        config: &Config,
        backings: &[(DiskId, Option<Backing>)],
        reliefs: &mut StorageReliefs,
    ) {
        let mut short = Vec::new();
        for &(disk, backing) in backings {
            if let Some(Backing::Sparse(file)) = backing
                && file.lacking_bytes() > 0
            {
                short.push((disk, file));
            }
        }

        for (disk, file) in &short {
            if let Some(command) = reclaim_unfinished(config, *disk) {
                tracing::warn!("the storage below {disk} runs short, so its healing ends");
                self.propose_reclaim(command).await;
                reliefs.insert(file.device, Instant::now());
            } else if is_vacating(config, *disk) {
                reliefs.insert(file.device, Instant::now());
            }
        }
        reliefs.retain(|_, at| at.elapsed() < DISCARD_TIME);

        // Without discards, the drop of a filled stand-in would give the storage nothing back.
        if !self.base.mirror.may_discard() {
            return;
        }

        for (disk, file) in short {
            let blocks = file.lacking_bytes().div_ceil(BLOCK_SIZE as u64);
            if !reliefs.contains_key(&file.device)
                && let Some(command) = planner::reclaim_on(config, disk, blocks)
            {
                tracing::warn!("the storage below {disk} runs short, so stand-ins leave it");
                self.propose_reclaim(command).await;
                reliefs.insert(file.device, Instant::now());
            }
        }
    }

    /// After a failure, a later round asks again.
    async fn propose_reclaim(&self, command: Command) {
        if let Err(why) = self.base.cluster.propose(command).await {
            tracing::debug!("cannot reclaim stand-ins yet: {why}");
        }
    }
}

/// The command that reclaims all unfinished stand-ins of a disk. They would otherwise fill the rest
/// of its storage while the node waits for discards.
fn reclaim_unfinished(config: &Config, disk: DiskId) -> Option<Command> {
    let mut copies = config.stand_ins.all() - config.stand_ins.reclaimed();
    copies.retain(|&(mirror, own)| own == disk && !config.rollbacks.is_filled(mirror, disk));
    if copies.is_empty() {
        return None;
    }
    let command = StandInCommand::Reclaim(copies);
    Some(Command::Pool(PoolCommand::StandIns(command)))
}

/// Whether a disk is about to drop stand-ins, or clears the areas of former copies.
fn is_vacating(config: &Config, disk: DiskId) -> bool {
    let going = config.stand_ins_on_their_way_out();
    going.iter().any(|(_, own)| *own == disk) || config.is_clearing(disk)
}
