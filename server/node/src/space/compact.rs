//! Carries out `pulsar fs compact`: a survey, the moves, and a trim.
//!
//! Invariants:
//! - Only a command starts it, and it ends when that command's client disconnects.
//! - A file system has at most one run in the whole cluster, which holds a token for it.
//! - It ends as soon as a node is down or a copy is stale.
//!
//! Excludes: the choice of the regions, and the moves (`fs::upkeep::compact`).

mod advice;
mod pace;
mod regions;
mod sentences;

use crate::base::Answers;
use crate::base::questions::{CompactionReply, SurveyVerdict};
use crate::base::task_locks::Task;
use crate::space::SpaceTopic;
use cluster::config::{Absentees, Level};
use cluster::{BLOCK_SIZE, Config, FsId};
use failure::{Context, Failure, Outcome, bail};
use fs::upkeep::compact::{Achieved, Compaction, Survey};
use fs::{FileSystem, FsError};
use pace::Pace;
use parking_lot::Mutex;
use reports::answer::{Answer, TaskState};
use reports::compaction::{CompactionOrder, CompactionReport};
use reports::events::Kind;
use reports::status::SCHEMA_VERSION;
use sld::{Mode, ObjectId, TokenSet};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How often a run looks for a reason to end, and reports its progress.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);
/// The wait for the token, before the node asks again who has it.
const LOCK_PATIENCE: Duration = Duration::from_secs(1);
/// The number of these waits.
const LOCK_TRIES: u32 = 10;

fn bytes(blocks: u64) -> u64 {
    blocks * BLOCK_SIZE as u64
}

/// What one node knows of the compactions of a file system.
#[derive(Debug, Default)]
struct Known {
    /// The report of its run, while that lasts.
    running: Option<CompactionReport>,
    must_stop: bool,
    last_survey: Option<SurveyVerdict>,
}

/// The compactions of one node.
#[derive(Debug, Default)]
pub(super) struct Compactions(Mutex<BTreeMap<FsId, Known>>);

impl Compactions {
    fn with<T>(&self, fs: FsId, act: impl FnOnce(&mut Known) -> T) -> T {
        act(self.0.lock().entry(fs).or_default())
    }
}

/// The step that a run shows.
#[derive(Clone, Copy, Default)]
struct Progress {
    text: &'static str,
    done: u64,
    total: u64,
}

/// One command at work.
struct Run<'a> {
    topic: &'a SpaceTopic,
    id: FsId,
    fs: FileSystem,
    answers: &'a Answers,
    /// `None` for a dry run, which no other command sees.
    lock: Option<TokenSet>,
    report: Mutex<CompactionReport>,
    progress: Mutex<Progress>,
}

impl Drop for Run<'_> {
    fn drop(&mut self) {
        if self.lock.is_some() {
            self.topic.compactions.with(self.id, |known| {
                known.running = None;
                known.must_stop = false;
            });
        }
    }
}

impl Run<'_> {
    /// Changes the report, and shows it to the commands of other administrators.
    fn update(&self, change: impl FnOnce(&mut CompactionReport)) {
        let mut report = self.report.lock();
        change(&mut report);
        if self.lock.is_some() {
            let compactions = &self.topic.compactions;
            compactions.with(self.id, |known| known.running = Some(report.clone()));
        }
    }

    fn show(&self, text: &'static str, done: u64, total: u64) {
        *self.progress.lock() = Progress { text, done, total };
    }

    /// Reports the progress, until the administrator stops the run or something hinders it.
    async fn watch(&self) -> Outcome<()> {
        loop {
            sleep(WATCH_INTERVAL).await;
            let must_stop = self.topic.compactions.with(self.id, |own| own.must_stop);
            if must_stop && self.lock.is_some() || self.answers.is_closed() {
                return Ok(());
            }
            self.topic.require_calm(self.id)?;

            // A slow client may miss steps, but not the end.
            let Progress { text, done, total } = *self.progress.lock();
            let text = text.into();
            let _ = self
                .answers
                .try_send(Answer::Progress { text, done, total });
        }
    }

    /// Returns `None` if the administrator has stopped the work.
    async fn watched<T>(&self, work: impl Future<Output = fs::Result<T>>) -> Outcome<Option<T>> {
        let result = tokio::select! {
            biased;
            result = work => result,
            ended = self.watch() => return ended.map(|()| None),
        };
        match result {
            Ok(value) => Ok(Some(value)),
            Err(error) => {
                self.topic.require_calm(self.id)?;
                if error == FsError::Busy {
                    bail!("a copy was stale for a moment; run the command again");
                }
                bail!("{error}; see 'pulsar status', and run the command again")
            }
        }
    }

    async fn survey(&self, empty_blocks: u64) -> fs::Result<Survey> {
        let config = self.topic.base.config();
        let surplus = (config.size_of(self.id)).saturating_sub(config.reserve_of(self.id));
        let regions = regions::of(&config, self.id);
        let mut survey = Survey::new(regions, surplus.saturating_sub(empty_blocks));

        let mut pace = Pace::begin(self.topic, self.id).await;
        while survey.step(&self.fs).await? {
            self.show("finding sparse regions", survey.decided(), survey.regions());
            pace.give_way().await;
        }
        Ok(survey)
    }

    async fn copy(&self, compaction: &mut Compaction, planned: u64) -> fs::Result<()> {
        self.show("copying", 0, planned);
        let mut pace = Pace::begin(self.topic, self.id).await;
        while compaction.step(&self.fs).await? {
            let Achieved { passed, copied, .. } = compaction.achieved();
            self.show("copying", passed, planned);
            self.update(|report| report.copied_bytes = bytes(copied));
            pace.give_way().await;
        }
        Ok(())
    }

    /// Makes the survey, and notes its forecast. Returns `None` if the administrator has stopped
    /// it.
    async fn plan(&self) -> Outcome<Option<Survey>> {
        self.show("finding sparse regions", 0, 0);
        let empty = self
            .topic
            .trim(self.id, &Absentees::default(), true)
            .await?;
        let Some(survey) = self.watched(self.survey(empty)).await? else {
            return Ok(None);
        };

        let forecast = survey.forecast();
        let config = self.topic.base.config();
        let verdict = SurveyVerdict {
            gain_blocks: forecast.gained,
            scattered_blocks: forecast.scattered,
            snapshots: config.snapshots_of(self.id).shown().count(),
        };
        let compactions = &self.topic.compactions;
        compactions.with(self.id, |known| known.last_survey = Some(verdict));
        self.update(|report| {
            report.planned_bytes = bytes(forecast.copied);
            report.expected_gain_bytes = bytes(forecast.gained + empty);
            report.kept_by_snapshots_bytes = bytes(forecast.kept_by_snapshots);
        });
        Ok(Some(survey))
    }

    async fn say(&self, lines: Vec<String>) -> fs::Result<()> {
        for text in lines {
            let _ = self.answers.send(Answer::Note { text }).await;
        }
        Ok(())
    }

    /// Keeps `status` from advising a second run for what this one could not gain.
    fn note_completion(&self, gained: u64) {
        self.topic.compactions.with(self.id, |known| {
            if let Some(verdict) = &mut known.last_survey {
                let emptied = gained.min(verdict.gain_blocks);
                verdict.scattered_blocks = verdict.scattered_blocks.saturating_sub(emptied);
                verdict.gain_blocks = 0;
            }
        });
    }

    async fn carry_out(&self) -> Outcome<CompactionReport> {
        let name = self.report.lock().fs.clone();
        let before = self.topic.base.config();
        let planned = self.plan().await;
        let Some(survey) = planned.context(|| format!("cannot compact {name}"))? else {
            return Ok(self.ended(TaskState::Stopped, Achieved::default()));
        };

        let is_dry_run = self.lock.is_none();
        let lines = sentences::forecast(&self.report.lock(), &before, self.id, is_dry_run);
        if is_dry_run {
            let report = self.report.lock().clone();
            return Ok(CompactionReport { lines, ..report });
        }
        // A suspended client must not keep others from stopping the run.
        if self.watched(self.say(lines)).await?.is_none() {
            return Ok(self.ended(TaskState::Stopped, Achieved::default()));
        }

        let planned = survey.forecast().copied;
        let mut compaction = survey.into_compaction();
        let copied = self.watched(self.copy(&mut compaction, planned)).await;
        let achieved = compaction.achieved();
        let state = match copied {
            Ok(Some(())) => TaskState::Done,
            Ok(None) => TaskState::Stopped,
            Err(error) => return Err(self.failed(achieved, &error)),
        };

        // The regular trim may have taken some of the regions during the run.
        let nobody = Absentees::default();
        let trim = self.topic.trim(self.id, &nobody, false);
        let trimmed = self
            .topic
            .with_trim_progress(&name, self.answers, trim)
            .await;
        let trimmed = trimmed.map_err(|error| self.failed(achieved, &error))?;
        let size = self.topic.base.config().size_of(self.id);
        let gained = trimmed.max(before.size_of(self.id).saturating_sub(size));
        self.update(|report| report.gain_bytes = bytes(gained));
        if state == TaskState::Done {
            self.note_completion(gained);
        }
        Ok(self.ended(state, achieved))
    }

    fn ended(&self, state: TaskState, achieved: Achieved) -> CompactionReport {
        let mut report = self.report.lock().clone();
        report.state = state;
        report.copied_bytes = bytes(achieved.copied);
        let size = self.topic.base.config().size_of(self.id);
        report.lines = sentences::result(&report, achieved, size);
        if self.lock.is_some() {
            let text = report.lines.join("; ");
            self.topic.base.events().add(Kind::Task, false, text);
        }
        report
    }

    fn failed(&self, achieved: Achieved, error: &Failure) -> Failure {
        let text = sentences::failure(&self.report.lock(), achieved, error);
        self.topic.base.events().add(Kind::Task, true, text.clone());
        Failure::new(text)
    }
}

/// Why the data of a file system must not move now, and what to do about that.
fn hindrance(config: &Config, fs: FsId) -> Option<String> {
    if let Some(node) = config.absentees().nodes.first() {
        let node = config.node_name(*node);
        return Some(format!("node {node} is down; start it, or remove it"));
    }

    let mirrors = config.mirrors.values().filter(|mirror| mirror.fs == fs);
    let mut copies = mirrors.flat_map(|mirror| &mirror.members);
    if let Some(copy) = copies.find(|copy| !config.serves(copy.disk)) {
        let disk = copy.disk;
        return Some(format!(
            "its copies on disk {disk} are stale, because that is out of service; bring it back, \
             replace it, or remove it"
        ));
    }

    let is_catching_up = config.has_older_copy(fs);
    is_catching_up.then(|| "a copy is stale; wait until 'pulsar status' shows no resync".into())
}

impl SpaceTopic {
    /// Carries out `pulsar fs compact`. A run ends soon after the receiver of `answers` has gone.
    ///
    /// # Errors
    /// If a node is down or runs the last release, a copy is stale, or a run is in progress.
    pub async fn fs_compact(
        &self,
        name: &str,
        order: CompactionOrder,
        answers: &Answers,
    ) -> Outcome<CompactionReport> {
        let what = || format!("cannot compact {name}");
        self.base.require(Level::GUARDS).await.context(what)?;
        let id = self.find_pooled(name)?;
        let mut report = CompactionReport {
            schema_version: SCHEMA_VERSION,
            fs: name.into(),
            ..CompactionReport::default()
        };
        if matches!(order, CompactionOrder::Status | CompactionOrder::Stop) {
            return self.follow_compaction(id, order, report).await;
        }

        self.require_calm(id).context(what)?;
        self.require_no_compaction(id).await?;
        let (_, fs) = self.mounts.filesystem_until_revert(name).await?;
        let mut lock = None;
        if order == CompactionOrder::Start {
            lock = Some(self.lock_compaction(id, &fs).await?);
            report.state = TaskState::Running;
            let me = self.base.cluster().local();
            report.node = Some(self.base.config().node_name(me));
        }

        let run = Run {
            topic: self,
            id,
            fs: fs.for_purpose(sld::Purpose::Upkeep),
            answers,
            lock,
            report: Mutex::new(report),
            progress: Mutex::default(),
        };
        run.update(|_| {});
        Box::pin(run.carry_out()).await
    }

    /// Fails if the data of a file system must not move now.
    fn require_calm(&self, fs: FsId) -> Outcome<()> {
        if !self.base.is_in_majority() {
            bail!("this node has no majority; see 'pulsar status'");
        }
        let config = self.base.config();
        if !config.filesystems.contains_key(&fs) {
            bail!("the file system has been deleted");
        }
        if let Some(why) = hindrance(&config, fs) {
            bail!("{why}");
        }
        if self.damage.keeps_remains(fs) || !config.suspects(fs).is_empty() {
            bail!("a loss waits for its repair or for 'pulsar losses ack'; see 'pulsar status'");
        }
        Ok(())
    }

    async fn require_no_compaction(&self, fs: FsId) -> Outcome<()> {
        let replies = self.base.ask_all::<CompactionReply>((fs, false)).await;
        let mut running = replies.into_iter().filter_map(|(_, reply)| reply?.running);
        match running.next() {
            Some(report) => bail!(
                "{}; 'pulsar fs compact {} --stop' stops it",
                sentences::progress(&report),
                report.fs
            ),
            None => Ok(()),
        }
    }

    async fn lock_compaction(&self, id: FsId, fs: &FileSystem) -> Outcome<TokenSet> {
        let token = ObjectId::Task(id.0, Task::Compaction as u32);
        let wanted = [(token, Mode::Exclusive)];
        for _ in 0..LOCK_TRIES {
            if let Ok(tokens) = timeout(LOCK_PATIENCE, fs.disk().acquire(&wanted)).await {
                return tokens.context(|| "cannot begin the compaction".into());
            }
            self.require_no_compaction(id).await?;
        }
        bail!("cannot begin the compaction, because a node does not answer; see 'pulsar status'")
    }

    /// Reports or stops the run of any node. `idle` is the report if there is none.
    async fn follow_compaction(
        &self,
        fs: FsId,
        order: CompactionOrder,
        mut idle: CompactionReport,
    ) -> Outcome<CompactionReport> {
        let stops = order == CompactionOrder::Stop;
        let mut silent = None;
        for (node, reply) in self.base.ask_all::<CompactionReply>((fs, stops)).await {
            match reply.map(|reply| reply.running) {
                Some(Some(mut report)) => {
                    report.lines = vec![sentences::progress(&report)];
                    if stops {
                        report.state = TaskState::Stopped;
                        let text = "it stops now, and gives the emptied regions back to the pool";
                        report.lines.push(text.into());
                    }
                    return Ok(report);
                }
                Some(None) => {}
                None => silent = Some(node),
            }
        }

        if let Some(node) = silent {
            bail!("node {node} does not answer, and may have a compaction; try again");
        }
        idle.lines = vec![format!("no compaction of {} is running", idle.fs)];
        Ok(idle)
    }

    /// Answers any node's question about the compaction of a file system.
    pub(crate) fn answer_compaction(&self, fs: FsId, stops: bool) -> CompactionReply {
        let opened = self.mounts.opened();
        let activity = opened.iter().map(|fs| fs.activity()).sum();
        self.compactions.with(fs, |known| {
            known.must_stop |= stops && known.running.is_some();
            CompactionReply {
                running: known.running.clone(),
                last_survey: known.last_survey,
                activity,
            }
        })
    }
}
