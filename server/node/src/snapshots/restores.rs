//! Guards a restore: it keeps the restore's snapshots from deletion, and other restores away from
//! its path. The rules are in `cluster::config::restores`.
//!
//! Invariant: the cluster knows of a restore before that looks at the present.
//!
//! Excludes: the work of a restore (`daemon::transfer::restore`).

pub(super) mod tagged;

use crate::base::NEWS_TIME_MAX;
use crate::planted::{self, Bug};
use crate::snapshots::SnapshotTopic;
use cluster::config::{
    Config, Level, Life, RestoreCommand, RestoreEnd, RestoreId, RestoreRecord, RetentionCommand,
    SnapshotPoint,
};
use cluster::{FsId, VecSet};
use failure::{Failure, Outcome, bail};
use fs::upkeep::check::Progress;
use reports::snapshots::names_of;
use reports::status::node_name;
use std::sync::Arc;
use std::time::Duration;
use tagged::Tagged;
pub(super) use tagged::is_tag_of_restore;
use tokio::time::{Instant, sleep, timeout};

/// How long a restore waits for one that overlaps. After Ctrl-C, that one still finishes its file.
const RIVAL_TIME_MAX: Duration = Duration::from_secs(10);
/// The pause between two looks at such a restore.
const PAUSE: Duration = Duration::from_millis(100);
/// How long a command waits until the cluster has recorded the end of its restore.
const END_TIME_MAX: Duration = Duration::from_secs(30);

/// The right to restore a path. It counts as running until [`RestoreGuard::end`], or until this
/// daemon has ended.
#[must_use = "the restore must report its end"]
pub struct RestoreGuard {
    topic: Arc<SnapshotTopic>,
    fs: FsId,
    record: RestoreRecord,
    // Window rc.4: its log has no records, so these tags stand in for one.
    tagged: Option<Tagged>,
    /// The end that the restore would have if it stopped now.
    pub outcome: RestoreEnd,
}

/// The result of one attempt to begin a restore.
enum Entry {
    /// The restore may run, and the cluster has its record.
    Recorded,
    /// The restore may run. The cluster's level has no records, so tags keep its snapshots.
    Tagged(Tagged),
    /// This sentence says which restore keeps it out.
    Blocked(String),
}

impl RestoreGuard {
    /// Protects the snapshot in which the restore has saved the present from deletion.
    ///
    /// # Errors
    /// If that is gone, or this node was declared dead meanwhile.
    pub async fn keep_saved(&mut self, saved: SnapshotPoint) -> Outcome<()> {
        if let Some(tagged) = &mut self.tagged {
            return tagged.keep_saved(&self.topic, saved).await;
        }
        let command = RestoreCommand::Saved(self.record.id, saved);
        self.topic.change_restores(self.fs, command).await
    }

    /// Records the paths that the command has yet to restore, each as an interrupted restore. So
    /// the cluster knows of them even if the command never gets that far.
    ///
    /// # Errors
    /// If another restore runs there, or this node was declared dead meanwhile.
    pub async fn owe(&self, paths: &[String]) -> Outcome<()> {
        // Window rc.4: its log has no records.
        if self.tagged.is_some() {
            return Ok(());
        }

        for path in paths {
            let record = RestoreRecord {
                id: RestoreId(self.topic.base.host.random()),
                path: path.clone(),
                has_stopped: true,
                ..self.record.clone()
            };
            let command = RestoreCommand::Begin(record);
            self.topic.change_restores(self.fs, command).await?;
        }
        Ok(())
    }

    /// Whether the cluster still keeps other restores out. It does not for a node that it has
    /// declared dead.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        !self.topic.base.config().has_ended(self.record.life)
    }

    /// Reports the end of the restore. Without a majority, the report follows later.
    pub async fn end(self) {
        let topic = self.topic.clone();
        let (reported, report) = tokio::sync::oneshot::channel();
        topic.base.spawn(async move {
            if let Err(error) = self.report_end().await {
                tracing::warn!("cannot record the end of a restore: {error}");
            }
            let _ = reported.send(());
        });
        let _ = timeout(END_TIME_MAX, report).await;
    }

    /// Records the restore's outcome. A finished restore also removes the tags that any attempt at
    /// its path has set.
    async fn report_end(self) -> Outcome<()> {
        if self.outcome == RestoreEnd::Finished {
            tagged::release_path(&self.topic, self.fs, &self.record.path).await?;
        }
        if let Some(tagged) = self.tagged {
            return tagged.end(&self.topic, self.outcome).await;
        }
        let command = RestoreCommand::End(self.record.id, self.outcome);
        self.topic.change_restores(self.fs, command).await
    }
}

/// Describes each restore that holds a snapshot, for `snapshot list`.
pub(super) fn holders_of(config: &Config, fs: FsId, number: SnapshotPoint) -> Vec<String> {
    let restores = config.retention_of(fs).restores.iter();
    restores
        .filter(|restore| restore.holds(number))
        .map(|restore| describe_hold(config, restore, number))
        .collect()
}

/// Says why a restore holds the snapshot `held`.
fn describe_hold(config: &Config, restore: &RestoreRecord, held: SnapshotPoint) -> String {
    if !config.is_interrupted(restore) {
        let Life(node, _) = restore.life;
        return format!("restore on {}", node_name(config, node));
    }

    let path = &restore.path;
    if restore.source == held {
        return format!("interrupted restore of {path}");
    }

    // Each attempt saves the present in a snapshot. Only the first has the state before them all.
    let is_first_saved = restore.saved.first() == Some(&held);
    if is_first_saved {
        format!("undo of the interrupted restore of {path}")
    } else {
        format!("state before a repetition of the restore of {path}")
    }
}

impl SnapshotTopic {
    async fn change_restores(&self, fs: FsId, command: RestoreCommand) -> Outcome<()> {
        self.change_retention(fs, RetentionCommand::Restore(command))
            .await
    }

    /// Gets the right to restore a path from the snapshot `source`. It waits a while if a restore
    /// of an overlapping path is running. `path` must be in printable form.
    ///
    /// # Errors
    /// If the snapshot is gone, or a restore that overlaps does not end soon.
    pub async fn begin_restore(
        self: &Arc<Self>,
        fs: FsId,
        source: SnapshotPoint,
        path: String,
        progress: Progress<'_>,
    ) -> Outcome<RestoreGuard> {
        let mut record = RestoreRecord {
            id: RestoreId(self.base.host.random()),
            life: self.base.config().life_of(self.base.cluster.local()),
            source,
            path,
            saved: VecSet::new(),
            has_stopped: false,
        };
        if planted::is(Bug::RestoresOverlap) {
            record.path = format!("/{:?}", record.id);
        }

        let began = Instant::now();
        let tagged = loop {
            let rival = match self.enter_restore(fs, &record).await? {
                Entry::Recorded => break None,
                Entry::Tagged(tagged) => break Some(tagged),
                Entry::Blocked(rival) => rival,
            };
            if began.elapsed() > RIVAL_TIME_MAX {
                bail!("{rival}; nothing was changed. Try again when that has ended");
            }
            progress("waiting for another restore", 0, 0);
            // The pause is random, so two restores that have blocked each other do not meet again.
            let [jitter_ms, ..] = self.base.host.random();
            sleep(PAUSE + Duration::from_millis(jitter_ms.into())).await;
        };

        Ok(RestoreGuard {
            topic: self.clone(),
            fs,
            record,
            tagged,
            outcome: RestoreEnd::Untouched,
        })
    }

    /// Makes one attempt to register a restore with the cluster.
    async fn enter_restore(&self, fs: FsId, record: &RestoreRecord) -> Outcome<Entry> {
        let config = self.base.config();
        if let Some(rival) = config.rival_of(fs, record) {
            return Ok(Entry::Blocked(rival));
        }
        if config.level < Level::GUARDS {
            return tagged::enter(self, fs, record).await;
        }

        let command = RestoreCommand::Begin(record.clone());
        match self.change_restores(fs, command).await {
            Ok(()) => Ok(Entry::Recorded),
            // A rival may have begun since the check above.
            Err(why) => match self.base.config().rival_of(fs, record) {
                Some(rival) => Ok(Entry::Blocked(rival)),
                None => Err(why),
            },
        }
    }

    /// Fails if a restore needs one of these snapshots. One may have just ended on another node,
    /// so this waits a moment for the news.
    pub(super) async fn require_no_restore(
        &self,
        fs: FsId,
        numbers: &VecSet<SnapshotPoint>,
    ) -> Outcome<()> {
        let mut views = self.base.cluster.view();
        let is_free = views.wait_for(|view| view.config.admit_deletion(fs, numbers).is_ok());
        let _ = timeout(NEWS_TIME_MAX, is_free).await;
        let admitted = self.base.config().admit_deletion(fs, numbers);
        admitted.map_err(Failure::new)
    }

    /// Forgets the interrupted restores from the snapshots `sources`, and leaves their files as
    /// they are. Fails if there is no such restore.
    pub(super) async fn acknowledge_restores(
        &self,
        name: &str,
        fs: FsId,
        sources: &VecSet<SnapshotPoint>,
    ) -> Outcome<String> {
        let config = self.base.config();
        let mut ids = VecSet::new();
        let mut paths = Vec::new();
        for restore in &config.retention_of(fs).restores {
            if sources.contains(&restore.source) && config.is_interrupted(restore) {
                ids.insert(restore.id);
                paths.push(restore.path.clone());
            }
        }

        let list = names_of(config.snapshots_of(fs), sources);
        // Below `Level::GUARDS`, an interrupted restore has left tags instead of a record.
        let had_tags = tagged::acknowledge(self, fs, sources).await?;
        if ids.is_empty() && had_tags {
            return Ok(format!("acknowledged the interrupted restore from {list}"));
        }
        if ids.is_empty() {
            bail!(
                "no restore from {list} was interrupted; 'pulsar snapshot list {name}' shows what \
                 holds each snapshot"
            );
        }

        self.change_restores(fs, RestoreCommand::Acknowledge(ids))
            .await?;
        Ok(format!(
            "acknowledged the interrupted restore of {}; its files stay as they are",
            paths.join(", ")
        ))
    }
}
