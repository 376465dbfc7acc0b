//! Estimates what a compaction would gain, for the note of `status`.
//!
//! It reads no disk, so it cannot know which blocks can move. The last survey corrects that.

use super::bytes;
use crate::base::questions::{CompactionReply, PEERS_TIME_MAX};
use crate::space::SpaceTopic;
use cluster::config::{Absentees, Level};
use cluster::{Config, FsId};
use reports::status::SpaceUse;
use reports::status::fullness::is_worth_compacting;
use std::collections::BTreeMap;
use tokio::time::timeout;

impl SpaceTopic {
    /// The bytes that a compaction could gather, for each file system in which that pays.
    pub(crate) async fn scattered_by_name(
        &self,
        config: &Config,
        space: &BTreeMap<String, SpaceUse>,
    ) -> BTreeMap<String, u64> {
        let mut scattered = BTreeMap::new();
        for (name, space) in space {
            if let Some((fs, _)) = config.fs_named(name)
                && let estimate = timeout(PEERS_TIME_MAX, self.scattered(config, fs, space))
                && let Ok(Some(bytes)) = estimate.await
            {
                scattered.insert(name.clone(), bytes);
            }
        }
        scattered
    }

    async fn scattered(&self, config: &Config, fs: FsId, space: &SpaceUse) -> Option<u64> {
        let pays = |bytes: &u64| is_worth_compacting(config, fs, space, *bytes);
        let kept = space.used_bytes.max(bytes(config.reserve_of(fs)));
        let unused = Some(bytes(config.size_of(fs)).saturating_sub(kept)).filter(pays)?;

        // A snapshot of the whole file system sees nearly all old data.
        let can_move = config.level >= Level::GUARDS
            && config.limit_of(fs).is_some()
            && config.snapshots_of(fs).whole().next().is_none();
        if !can_move || self.require_calm(fs).is_err() {
            return None;
        }

        let disk = self.base.sld().disk(fs);
        let vacancy = disk.vacancy(&Absentees::default()).await.ok()?;
        let scattered =
            Some(unused.saturating_sub(bytes(vacancy.regions.blocks()))).filter(pays)?;

        let mut residue = 0;
        for (_, reply) in self.base.ask_all::<CompactionReply>((fs, false)).await {
            let idle = reply.filter(|reply| reply.running.is_none())?;
            residue = residue.max(idle.residue);
        }
        Some(scattered.saturating_sub(bytes(residue))).filter(pays)
    }
}
