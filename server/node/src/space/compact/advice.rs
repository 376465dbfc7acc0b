//! Estimates what a compaction would gain, for the note of `status`.
//!
//! It reads no disk, so it cannot know which blocks can move. The last survey corrects that, as
//! long as the file system is in about the same state.

use super::bytes;
use crate::base::questions::{CompactionReply, PEERS_TIME_MAX, SurveyVerdict};
use crate::space::SpaceTopic;
use cluster::config::{Absentees, Level};
use cluster::{Config, FsId};
use reports::status::SpaceUse;
use reports::status::fullness::is_worth_compacting;
use std::collections::BTreeMap;
use tokio::time::timeout;

/// A verdict holds until the scattered space has changed by this part of the file system.
const CHANGE_PARTS: u64 = 10;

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
        let empty = bytes(vacancy.regions.blocks());
        let mut gain = Some(unused.saturating_sub(empty)).filter(pays)?;

        let size = bytes(config.size_of(fs));
        let scattered = size.saturating_sub(space.used_bytes + empty);
        let snapshots = config.snapshots_of(fs).shown().count();
        let still_holds = |verdict: &SurveyVerdict| {
            let change = bytes(verdict.scattered_blocks).abs_diff(scattered);
            verdict.snapshots <= snapshots && change < size / CHANGE_PARTS
        };
        for (_, reply) in self.base.ask_all::<CompactionReply>((fs, false)).await {
            let idle = reply.filter(|reply| reply.running.is_none())?;
            if let Some(verdict) = idle.last_survey.filter(still_holds) {
                gain = gain.min(bytes(verdict.gain_blocks));
            }
        }
        Some(gain).filter(pays)
    }
}
