//! Gives empty space back to the pool: regularly, for `fs trim`, for a lower limit, and for
//! whatever lacks space.
//!
//! Invariant: a trim does without an absent node or disk only for `fs trim`, or if that member is
//! overdue and the healing lacks space. The node may have unwritten changes in empty space, and a
//! revert may want that space back.
//!
//! Excludes: the proof that space is empty (`sld`), and how much a file system keeps (`cluster`).

mod claims;
mod pace;
mod regions;

use crate::base::questions::PromiseReply;
use crate::base::{Answers, find_fs, with_progress};
use crate::space::SpaceTopic;
use cluster::config::{Absentees, Config, Level};
use cluster::ids::REGION_BLOCKS;
use cluster::{BLOCK_SIZE, BoxFuture, FsId, MirrorId, NodeId, VecMap, VecSet};
use failure::{Context, Outcome, bail};
use pace::TrimPace;
use reports::events::Kind;
use reports::size::human;
use sld::{Promise, ReleaseError, Vacancy};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// The interval between two searches. Only space that both find empty goes back, because programs
/// often fill it again at once.
const SEARCH_INTERVAL: Duration = Duration::from_secs(10);
/// The pauses before the further tries of a proof. A failed try ends the revision, and a node
/// promises nothing until it has entered the next one. With busy HDDs that can take seconds.
const RETRY_PAUSES_MS: [u64; 4] = [100, 400, 1600, 6400];

type Mirrors = VecSet<MirrorId>;

fn shown(blocks: u64) -> String {
    human(blocks * BLOCK_SIZE as u64)
}

fn name_of(config: &Config, fs: FsId) -> &str {
    config.filesystems.get(&fs).map_or("?", |info| &info.name)
}

/// The end of the report of a trim that does without some members.
fn describe_costs(config: &Config, excused: &Absentees) -> String {
    let mut text = String::new();
    for node in &excused.nodes {
        let name = config.node_name(*node);
        text += &format!("; node {name} is down, and loses its unwritten changes in that space");
    }
    if !config.copies_on(&excused.disks).is_empty() {
        text += "; absent disks keep their part of it, so 'df' can show less until they are back";
    }
    text
}

/// The number of blocks that a trim would give back, if the maps have the space.
fn foreseen_gain(config: &Config, fs: FsId, vacancy: Vacancy, excused: &Absentees) -> u64 {
    let Vacancy {
        mirrors,
        mut regions,
    } = vacancy;
    regions.retain(|mirror, _| !mirrors.contains(&mirror));

    let blocks = config.blocks_in(&mirrors) + config.trimmable_of(fs, &regions, excused).blocks();
    blocks.min(config.size_of(fs).saturating_sub(config.reserve_of(fs)))
}

/// Repeats a proof that another change has interrupted, or that a node was not ready for.
async fn retried<T, Proof>(prove: impl Fn() -> Proof) -> Result<T, ReleaseError>
where
    Proof: Future<Output = Result<T, ReleaseError>>,
{
    for pause in RETRY_PAUSES_MS {
        match prove().await {
            Err(ReleaseError::Interrupted) => sleep(Duration::from_millis(pause)).await,
            result => return result,
        }
    }
    prove().await
}

/// Explains why a file system gives no more space back.
fn reason_to_keep(config: &Config, fs: FsId) -> &'static str {
    let is_unconfirmed = |id: &MirrorId| !config.has_all_copies(*id) || config.may_have_holes(*id);
    let mirrors = config.filesystems.get(&fs).map(|info| &info.mirrors);
    if config.level < Level::GUARDS {
        "files use each of its mirrors, and smaller parts go back only once all nodes are upgraded"
    } else if config.has_full_maps() {
        "the smallest disk has no space to record further gaps; remove the disks of at most \
         256 MiB, and replace those that are older than version 1.0"
    } else if mirrors.into_iter().flatten().any(is_unconfirmed) {
        "each part of it is in use, or has a copy to update"
    } else {
        "files or snapshots use each part of it ('pulsar fs compact' gathers scattered files)"
    }
}

impl SpaceTopic {
    async fn collect_promises(&self, promise: Promise) -> VecMap<NodeId, Mirrors> {
        let answers = self.base.ask_all::<PromiseReply>(promise).await;
        self.by_node(answers, |reply| reply.idle)
    }

    /// The promise of each node that has given one.
    fn by_node<R, T>(
        &self,
        answers: impl IntoIterator<Item = (String, Option<R>)>,
        promise_in: impl Fn(R) -> Option<T>,
    ) -> VecMap<NodeId, T> {
        let mut answers = BTreeMap::from_iter(answers);
        let config = self.base.config();
        let nodes = config.nodes.iter();
        nodes
            .filter_map(|(id, node)| Some((*id, promise_in(answers.remove(&node.name)??)?)))
            .collect()
    }

    fn announce_trim(&self, fs: FsId, blocks: u64) {
        if blocks > 0 {
            let config = self.base.config();
            let name = name_of(&config, fs);
            let text = format!("file system {name} gave {} back to the pool", shown(blocks));
            self.base.events().add(Kind::Task, false, text);
        }
    }

    /// Releases those of the mirrors that are empty. Returns the number of their blocks.
    async fn release(
        &self,
        fs: FsId,
        mirrors: &Mirrors,
        excused: &Absentees,
    ) -> Result<u64, ReleaseError> {
        let before = self.base.config();
        let disk = self.base.sld().disk(fs);
        let ask = |promise| -> BoxFuture<'_, _> { Box::pin(self.collect_promises(promise)) };
        let gone = retried(|| disk.release(mirrors, excused, &ask)).await?;

        let blocks = before.blocks_in(&gone);
        self.announce_trim(fs, blocks);
        Ok(blocks)
    }

    /// Repeats `release` until no more mirrors go, because a proof by tags covers only some.
    async fn release_all(
        &self,
        fs: FsId,
        mirrors: &Mirrors,
        excused: &Absentees,
    ) -> Result<u64, ReleaseError> {
        let mut blocks = 0;
        loop {
            match self.release(fs, mirrors, excused).await? {
                0 => return Ok(blocks),
                more => blocks += more,
            }
        }
    }

    /// Runs a command's trim, and tells its client how much has gone back so far. Beside an absent
    /// disk, a trim reads tags for a long time.
    pub async fn with_trim_progress<T>(
        &self,
        name: &str,
        answers: &Answers,
        trim: impl Future<Output = T>,
    ) -> T {
        let size = || {
            let config = self.base.config();
            config
                .fs_named(name)
                .map_or(0, |(fs, _)| config.size_of(fs))
        };
        let size_before = size();
        let text = || {
            let given = shown(size_before.saturating_sub(size()));
            format!("trimming {name}: {given} so far")
        };
        with_progress(answers, text, trim).await
    }

    /// The absent members for which the regular trim does not wait.
    fn excused(&self, config: &Config) -> Absentees {
        if self.redundancy.healing_lacks_space(config) {
            self.redundancy.overdue(config)
        } else {
            Absentees::default()
        }
    }

    /// Trims the pooled file systems until the node stops. Of the nodes that are up, the one with
    /// the lowest id does this for the cluster.
    pub(crate) async fn trim_regularly(self: Arc<Self>) {
        let mut earlier = VecMap::<FsId, Vacancy>::new();
        let mut paces = VecMap::<FsId, TrimPace>::new();
        loop {
            sleep(SEARCH_INTERVAL).await;
            let config = self.base.config();
            let before = std::mem::take(&mut earlier);
            if config.up().first() != Some(&self.base.cluster().local()) {
                continue;
            }
            let excused = self.excused(&config);
            if !config.has_nodes_except(&excused) {
                continue;
            }

            paces.retain(|fs, _| config.filesystems.contains_key(fs));
            for &fs in config.filesystems.keys() {
                let excusable = config.excusable_for_trim(fs, &excused);
                if self.damage.keeps_remains(fs) || !config.may_shrink(fs, &excusable) {
                    continue;
                }
                let Ok(vacancy) = self.base.sld().disk(fs).vacancy(&excusable).await else {
                    continue;
                };

                if let Some(before) = before.get(&fs) {
                    let mirrors = &vacancy.mirrors & &before.mirrors;
                    self.release_dispensable(fs, mirrors, &excusable).await;

                    let regions = &vacancy.regions & &before.regions;
                    let pace = paces.entry(fs).or_default();
                    self.trim_dispensable_regions(fs, &regions, &excused, pace)
                        .await;
                }
                earlier.insert(fs, vacancy);
            }
        }
    }

    async fn release_dispensable(&self, fs: FsId, empty: Mirrors, excused: &Absentees) {
        let config = self.base.config();
        let mirrors = config.dispensable(fs, empty);
        if !mirrors.is_empty()
            && let Err(error) = self.release(fs, &mirrors, excused).await
        {
            tracing::info!("the trim of {} must wait: {error}", name_of(&config, fs));
        }
    }

    /// Gives all empty space of a pooled file system back. Returns the number of its blocks.
    pub(super) async fn trim(&self, fs: FsId, excused: &Absentees, dry_run: bool) -> Outcome<u64> {
        self.base.until_member().await?;
        let config = self.base.config();
        let what = format!("cannot trim {}", name_of(&config, fs));
        if let Some(down) = (&config.absentees().nodes - &excused.nodes).first() {
            let down = config.node_name(*down);
            bail!(
                "{what}: node {down} is down; start it, or remove it. 'pulsar fs trim' waits for it only \
                 during the first minute"
            );
        }

        self.finish_removals().await;
        let disk = self.base.sld().disk(fs);
        let vacancy = disk.vacancy(excused).await.context(|| what.clone())?;
        if dry_run {
            return Ok(foreseen_gain(&self.base.config(), fs, vacancy, excused));
        }

        let given: Result<u64, ReleaseError> = async {
            let of_mirrors = self.release_all(fs, &vacancy.mirrors, excused).await?;
            let of_regions = self.trim_all_regions(fs, vacancy.regions, excused).await?;
            Ok(of_mirrors + of_regions)
        }
        .await;
        match given {
            Ok(blocks) => Ok(blocks),
            Err(error) => bail!("{what}: {error}; see 'pulsar status', and try again"),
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

    /// Finds a file system that can give space back to the pool.
    pub(super) fn find_pooled(&self, name: &str) -> Outcome<FsId> {
        let fs = find_fs(&self.base.config(), name)?;
        if self.base.config().limit_of(fs).is_none() {
            bail!(
                "{name} has reserved its space; 'pulsar fs set {name} limit=none' lets it share \
                 the pool"
            );
        }
        Ok(fs)
    }

    /// Gives the empty space of a pooled file system back to the pool.
    pub async fn fs_trim(&self, name: &str, dry_run: bool) -> Outcome<String> {
        self.base.until_member().await?;
        let fs = self.find_pooled(name)?;
        let config = self.base.config();
        // Window rc.4: it can do without no absent member.
        let excused = if config.level >= Level::GUARDS {
            config.excusable_for_trim(fs, &self.redundancy.absent_beyond_courtesy(&config))
        } else {
            Absentees::default()
        };
        let blocks = self.trim(fs, &excused, dry_run).await?;
        let size = shown(self.base.config().size_of(fs));
        let reserve = self.base.config().reserve_of(fs);
        let given = shown(blocks);
        let caveat = describe_costs(&config, &excused);
        Ok(match blocks {
            0 if reserve > 0 => format!(
                "file system {name} keeps its {size}, with a reserve of {}",
                shown(reserve)
            ),
            0 => format!(
                "file system {name} keeps its {size}: {}",
                reason_to_keep(&config, fs)
            ),
            _ if dry_run => {
                format!(
                    "file system {name} would give {given} of its {size} back to the pool{caveat}"
                )
            }
            _ => format!(
                "file system {name} gave {given} back to the pool, and keeps {size}; recent \
                 removals can free more{caveat}"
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

        let blocks = self.trim(fs, &Absentees::default(), dry_run).await?;
        let kept = self
            .base
            .config()
            .size_of(fs)
            .saturating_sub(if dry_run { blocks } else { 0 });
        if kept > limit {
            let kept = shown(kept);
            let reason = reason_to_keep(&self.base.config(), fs);
            bail!(
                "{name} cannot shrink below {kept}, because {reason}; choose at least that, or \
                 remove files"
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
