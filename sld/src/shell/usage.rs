//! Asks the mirrors for their free blocks, and adds them up for `df`.

use super::disk::DiskShared;
use super::fetch::disk_error;
use super::lease::PATIENCE;
use super::view::{Scope, is_within_reach};
use crate::api::{DiskError, Usage};
use crate::blocks::allocator::Floor;
use crate::blocks::search::{Search, SearchResult};
use crate::calls::{Cause, waiting_for};
use cluster::config::Purpose;
use cluster::{Config, MirrorId, VecMap};
use mirror::Space;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

/// How long a result of `usage` is valid.
const USAGE_AGE: Duration = Duration::from_secs(1);

impl DiskShared {
    /// The mirrors of the file system, each with the number of its backed blocks.
    fn backed_in(&self, config: &Config) -> Vec<(MirrorId, u64)> {
        let mirrors = self.mirrors_in(config).into_iter();
        mirrors
            .map(|(id, _)| (id, config.mirrors[&id].backed_blocks()))
            .collect()
    }

    /// Asks the mirrors for their space in parallel. Once one mirror has replied, it does not wait
    /// long for the others.
    pub(super) async fn spaces(
        &self,
        config: &Config,
        scope: Scope,
    ) -> Result<Vec<(MirrorId, Space)>, DiskError> {
        let mut asked = self.backed_in(config);
        if asked
            .iter()
            .any(|(mirror, _)| is_within_reach(config, *mirror))
        {
            asked.retain(|(mirror, _)| is_within_reach(config, *mirror));
        }
        asked.retain(|(mirror, _)| scope.covers(config, *mirror));

        let mut asking = JoinSet::new();
        for &(mirror, blocks) in &asked {
            let space = self.node.mirrors.space(mirror);
            asking.spawn(async move { (mirror, blocks, space.await) });
        }

        let mut spaces = Vec::new();
        let until = Instant::now() + PATIENCE;
        while !asking.is_empty() {
            let answer = match timeout_at(until, asking.join_next()).await {
                Ok(answer) => answer,
                Err(_) if spaces.is_empty() => {
                    waiting_for(Cause::Mirror(asked[0].0), pin!(asking.join_next())).await
                }
                Err(_) => break,
            };
            let Some(Ok((mirror, blocks, space))) = answer else {
                continue;
            };

            let space = match space {
                // Its blocks are in the pool now, where `config` does not count them.
                Err(_) if self.is_released(mirror) => Space {
                    blocks,
                    free: blocks,
                    offers: Vec::new(),
                },
                space => space.map_err(disk_error)?,
            };
            spaces.push((mirror, space));
        }

        spaces.sort_by_key(|(mirror, _)| *mirror);
        Ok(spaces)
    }

    /// The space of the mirrors that a search may use. Also returns `Late` if a mirror within reach
    /// has not replied.
    pub(super) async fn open_spaces(
        &self,
        search: &Search,
    ) -> Result<(Vec<(MirrorId, Space)>, Option<SearchResult>), DiskError> {
        let config = self.config();
        let scope = self.scope_of(&config, search);
        let mut spaces = self.spaces(&config, scope).await?;
        let suspects = config.suspects(self.fs);
        let is_late = |id: &MirrorId| {
            spaces
                .binary_search_by_key(id, |(heard, _)| *heard)
                .is_err()
                && is_within_reach(&config, *id)
                && scope.covers(&config, *id)
        };
        let late = self
            .mirrors_in(&config)
            .into_iter()
            .map(|(id, _)| id)
            .find(is_late);

        spaces.retain(|(mirror, _)| search.is_in_suspects() || !suspects.contains(mirror));
        let spaces = self.seen_by(search, |allocator| {
            spaces
                .into_iter()
                .map(|(mirror, space)| (mirror, allocator.above_floor(space)))
                .collect()
        });
        Ok((
            spaces,
            late.map(|mirror| SearchResult::Late(Cause::Mirror(mirror))),
        ))
    }

    /// The free blocks of the mirrors that reply, and whether all do. While all is well, that costs
    /// one request to each node.
    async fn free_counts(
        &self,
        config: &Config,
    ) -> Result<(Vec<(MirrorId, u64)>, bool), DiskError> {
        let all = self
            .mirrors_in(config)
            .into_iter()
            .map(|(mirror, _)| mirror)
            .collect();
        if let Ok(Some(counts)) = timeout(PATIENCE / 4, self.node.mirrors.free_counts(all)).await {
            return Ok((counts, true));
        }

        let spaces = timeout(2 * PATIENCE, self.spaces(config, Scope::All))
            .await
            .unwrap_or_else(|_| Ok(Vec::new()))?;
        let is_all = spaces.len() == self.mirrors_in(config).len();
        Ok((
            spaces
                .into_iter()
                .map(|(mirror, space)| (mirror, space.free))
                .collect(),
            is_all,
        ))
    }

    pub(super) async fn usage(self: &Arc<Self>) -> Result<Usage, DiskError> {
        let now = self.node.cluster.now();
        {
            let state = self.state.lock();
            if now < state.usage_until {
                return Ok(state.usage);
            }
        }

        // A count from another side of a trim or a refill would show their regions as used.
        let (config, mirrors, (spaces, is_all)) = loop {
            let config = self.config();
            let mirrors = self.backed_in(&config);
            let counts = self.free_counts(&config).await?;
            let now = self.config();
            let is_unchanged = |(id, blocks): &(MirrorId, u64)| {
                let info = now.mirrors.get(id);
                info.is_none_or(|info| info.backed_blocks() == *blocks)
            };
            if mirrors.iter().all(is_unchanged) {
                break (config, mirrors, counts);
            }
        };
        let pooled = config.space_promised_to(self.fs);
        let pooled_away = config.space_away_for(self.fs);
        let may_data_spill = self.may_data_spill(&config, pooled + pooled_away);
        let mut state = self.state.lock();
        let state = &mut *state;
        let counted = VecMap::from_iter(spaces);

        let mut usage = Usage {
            blocks: pooled,
            free: pooled,
            is_partial: !is_all,
            ..Usage::default()
        };
        for (mirror, blocks) in mirrors {
            if let Some(free) = counted.get(&mirror) {
                state.last_used.insert(mirror, blocks.saturating_sub(*free));
            }
            let used = state.last_used.get(&mirror).copied().unwrap_or(blocks);
            let free = blocks.saturating_sub(used);
            if config.purpose_of(mirror) == Purpose::Structures && !may_data_spill {
                // Programs take the free space for a promise to their data.
                usage.blocks += blocks - free;
                continue;
            }

            usage.blocks += blocks;
            let is_heard = counted.is_empty() || counted.contains_key(&mirror);
            let sum = if is_heard {
                &mut usage.free
            } else {
                &mut usage.free_away
            };
            *sum += free;
        }

        usage.free = usage
            .free
            .saturating_sub(state.allocator.pending_count() as u64)
            + state.wb.frees() as u64;
        usage.free = usage.free.min(usage.blocks - usage.free_away);
        usage.for_removals = Floor::under(config.snapshots_of(self.fs)).of(usage.blocks);

        // A node that is down changes neither the size nor the used space.
        usage.blocks += pooled_away;
        usage.free_away += pooled_away;
        state.usage = usage;
        state.usage_until = now + USAGE_AGE;
        Ok(usage)
    }
}
