//! Gives empty mirrors back to the pool: regularly, for `fs trim`, and for a lower limit.
//!
//! Excludes: the proof that a mirror is empty (`sld`), and how many a file system keeps
//! (`cluster`).

use crate::base::find_fs;
use crate::base::questions::PromiseReply;
use crate::space::SpaceTopic;
use cluster::config::Config;
use cluster::ids::REGION_BLOCKS;
use cluster::{BLOCK_SIZE, FsId, MirrorId, NodeId, VecMap, VecSet};
use failure::{Context, Outcome, bail};
use reports::events::Kind;
use reports::size::human;
use sld::{Promise, ReleaseError};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The interval between two searches. Only mirrors that both find empty go back, because programs
/// often refill them at once.
const SEARCH_INTERVAL: Duration = Duration::from_secs(10);
/// How often a command starts again after another change has ended the revision.
const TRIES: u32 = 5;

type Mirrors = VecSet<MirrorId>;

fn shown(blocks: u64) -> String {
    human(blocks * BLOCK_SIZE as u64)
}

fn name_of(config: &Config, fs: FsId) -> &str {
    config.filesystems.get(&fs).map_or("?", |info| &info.name)
}

impl SpaceTopic {
    async fn collect_promises(&self, promise: Promise) -> VecMap<NodeId, Mirrors> {
        let config = self.base.config();
        let mut answers: BTreeMap<String, _> = self
            .base
            .ask_all::<PromiseReply>(promise)
            .await
            .into_iter()
            .collect();
        config
            .nodes
            .iter()
            .filter_map(|(id, node)| Some((*id, answers.remove(&node.name)??.idle?)))
            .collect()
    }

    /// Releases those of the mirrors that are empty. Returns the number of their blocks.
    async fn release(&self, fs: FsId, mirrors: &Mirrors) -> Result<u64, ReleaseError> {
        let before = self.base.config();
        let blocks = before.blocks_in(
            &self
                .base
                .sld()
                .disk(fs)
                .release(mirrors, &|promise| Box::pin(self.collect_promises(promise)))
                .await?,
        );
        if blocks > 0 {
            let text = format!(
                "file system {} gave {} back to the pool",
                name_of(&before, fs),
                shown(blocks)
            );
            self.base.events().add(Kind::Task, false, text);
        }

        Ok(blocks)
    }

    /// Trims the pooled file systems until the node stops. The node with the lowest id does this
    /// for the cluster.
    pub(crate) async fn trim_regularly(self: Arc<Self>) {
        let mut earlier = Mirrors::new();
        loop {
            tokio::time::sleep(SEARCH_INTERVAL).await;
            let config = self.base.config();
            let before = std::mem::take(&mut earlier);
            let is_mine = config.nodes.keys().next() == Some(&self.base.cluster().local());
            if !(is_mine && config.nodes.values().all(|node| node.up)) {
                continue;
            }

            for fs in
                config.filesystems.keys().copied().filter(|fs| {
                    !self.damage.keeps_remains(*fs) && !config.releasable(*fs).is_empty()
                })
            {
                let Ok(empty) = self.base.sld().disk(fs).empty_mirrors().await else {
                    continue;
                };
                let mirrors = self.base.config().dispensable(fs, &empty & &before);
                earlier.extend(empty);
                if !mirrors.is_empty()
                    && let Err(error) = self.release(fs, &mirrors).await
                {
                    tracing::info!("the trim of {} must wait: {error}", name_of(&config, fs));
                }
            }
        }
    }

    /// Releases all empty mirrors of a pooled file system. Returns the number of their blocks.
    async fn trim(&self, fs: FsId, dry_run: bool) -> Outcome<u64> {
        self.base.until_member().await?;
        let config = self.base.config();
        let what = format!("cannot trim {}", name_of(&config, fs));
        if let Some(down) = config.nodes.values().find(|node| !node.up) {
            bail!("{what}: node {} is down; start it, or remove it", down.name);
        }

        self.finish_removals().await;
        let mut tries = 1;
        loop {
            let empty = self
                .base
                .sld()
                .disk(fs)
                .empty_mirrors()
                .await
                .context(|| what.clone())?;
            if dry_run {
                return Ok(self.base.config().blocks_in(&empty));
            }
            match self.release(fs, &empty).await {
                Ok(blocks) => return Ok(blocks),
                Err(ReleaseError::Interrupted) if tries < TRIES => tries += 1,
                Err(error) => bail!("{what}: {error}; see 'pulsar status', and try again"),
            }
        }
    }

    /// Frees the files that programs have just removed on this node. Other nodes do that by
    /// themselves within seconds.
    async fn finish_removals(&self) {
        for fs in self.mounts.opened() {
            fs.free_removed().await;
        }
        self.mounts.write_back().await;
    }

    /// Gives the empty mirrors of a pooled file system back to the pool.
    pub async fn fs_trim(&self, name: &str, dry_run: bool) -> Outcome<String> {
        self.base.until_member().await?;
        let fs = find_fs(&self.base.config(), name)?;
        if self.base.config().limit_of(fs).is_none() {
            bail!(
                "{name} has reserved its space; 'pulsar fs set {name} limit=none' lets it share \
                 the pool"
            );
        }

        let blocks = self.trim(fs, dry_run).await?;
        let size = shown(self.base.config().size_of(fs));
        let reserve = self.base.config().reserve_of(fs);
        let given = shown(blocks);
        Ok(match blocks {
            0 if reserve > 0 => format!(
                "file system {name} keeps its {size}, with a reserve of {}",
                shown(reserve)
            ),
            0 => format!(
                "file system {name} keeps its {size}: each of its mirrors is in use, or has a \
                 copy to update"
            ),
            _ if dry_run => {
                format!("file system {name} would give {given} of its {size} back to the pool")
            }
            _ => format!(
                "file system {name} gave {given} back to the pool, and keeps {size}; recent \
                 removals can free more"
            ),
        })
    }

    /// Trims a file system that is larger than a new limit in blocks, and describes the result.
    /// Returns `None` if it fits.
    pub(crate) async fn trim_to(
        &self,
        fs: FsId,
        limit: u64,
        dry_run: bool,
    ) -> Outcome<Option<String>> {
        let config = self.base.config();
        let name = name_of(&config, fs);
        let size = config.size_of(fs);
        let limit = limit.next_multiple_of(REGION_BLOCKS.into());
        if size <= limit {
            return Ok(None);
        }

        if config.reserve_of(fs) > limit {
            let reserve = shown(config.reserve_of(fs));
            bail!(
                "{name} has reserved {reserve}; run 'pulsar fs set {name} reserve=none' first, so \
                 that it can shrink"
            );
        }

        let blocks = self.trim(fs, dry_run).await?;
        let kept = self
            .base
            .config()
            .size_of(fs)
            .saturating_sub(if dry_run { blocks } else { 0 });
        if kept > limit {
            let kept = shown(kept);
            bail!(
                "{name} cannot shrink below {kept}, because files use each of its mirrors; choose \
                 at least that, or remove files"
            );
        }

        Ok(Some(format!(
            "{name} {} {} back to the pool",
            if dry_run { "would give" } else { "gave" },
            shown(blocks)
        )))
    }

    /// Promises to allocate nothing in those of some mirrors that this node does not use.
    pub(crate) fn answer_promise(&self, promise: &Promise) -> PromiseReply {
        if !self.base.config().filesystems.contains_key(&promise.fs) {
            return PromiseReply { idle: None };
        }

        // This opens the disk, so the promise also binds a later mount.
        let idle = self.base.sld.disk(promise.fs).promise(promise);
        PromiseReply { idle }
    }
}
