//! Makes and deletes snapshots. `docs/internals/protocol.md` describes the steps of a snapshot
//! point.
//!
//! Invariants:
//! - A snapshot exists only if each node of one recovered epoch has stopped its writers and
//!   flushed.
//! - A slow node fails a snapshot point before any writer stops.
//! - No snapshot point begins in the first minute of a node's absence, because it would cost that
//!   node its unwritten changes.
//! - A coordinator takes no snapshot after a revert of the file system. Once its time is over, it
//!   also takes none if it was declared dead meanwhile.
//! - No sweep begins before each node has flushed what it had prepared for the deleted snapshots.
//!
//! Excludes: the commit barrier (`sld`), the kept blocks (`fs`), and the work that needs no command
//! (`jobs`).

use crate::base::questions::{SnapshotReply, SnapshotStep};
use crate::base::task_locks::{PROGRESS_INTERVAL, Task};
use crate::base::{Answers, NEWS_TIME_MAX, find_fs, tell};
use crate::snapshots::{SnapshotTopic, scopes};
use cluster::config::{
    Attempt, Command, Config, Expiry, Life, MemberState, MirrorInfo, Origin, PoolCommand,
    RetentionCommand, Snapshot, SnapshotCommand, SnapshotPoint, SnapshotScope, Title,
};
use cluster::{BoxFuture, Epoch, FsId, Layer, VecSet, View};
use failure::{Context, Failure, Outcome, bail};
use fs::Ino;
use fs::upkeep::check::Progress;
use reports::answer::Answer;
use reports::rules::expiry::{self, Expiries};
use reports::rules::schedule;
use reports::rules::timers::Timed;
use reports::status::node_name;
use sld::{Purpose, TokenSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// A coordinator begins no attempt after this time.
const TRYING_MAX: Duration = Duration::from_secs(15);
/// The number of attempts that a snapshot point gets while others come first.
const ATTEMPTS_MIN: u32 = 3;
/// How long a coordinator waits until each node has little left to write. A slow link can need
/// minutes for a full write-behind.
const DRAIN_MAX: Duration = Duration::from_secs(120);
/// How long a command waits for a cluster that cannot serve the file system.
const OUTAGE_MAX: Duration = Duration::from_secs(20);
/// The time for a flush of all that a node has written.
const FLUSH_MAX: Duration = Duration::from_secs(15);
/// The longest time that the writers wait for a slow node.
pub(super) const HOLD_MAX: Duration = Duration::from_secs(3);
/// The pause before the next attempt.
const PAUSE: Duration = Duration::from_millis(200);

/// The counter with which a node reports the success of any step but [`SnapshotStep::Hold`]. Only
/// that step finds a last write.
const NO_COUNTER: u64 = 0;

/// The snapshot that a snapshot point is to make.
pub(crate) struct Wanted {
    pub(super) title: Title,
    /// The quota file, if the snapshot point switches the quotas on.
    pub(super) quota_file: Option<Ino>,
    pub(super) expiry: Option<Expiry>,
    /// The directories that it covers, unless it covers all.
    pub(super) scope: Option<scopes::PreparedScope>,
}

/// The moment whose state a caller wants to keep.
struct Start {
    at: Instant,
    epoch: Epoch,
    /// The coordinator's incarnation.
    life: Life,
}

impl Start {
    /// Says why a snapshot would now show another state than the one at the start, or returns
    /// `None` if it would not. The snapshot of a received stream would then carry the identity of
    /// its source, but have other contents.
    fn why_outdated(&self, config: &Config, fs: FsId) -> Option<&'static str> {
        if config.last_revert(fs).abandons(self.epoch) {
            Some("the file system has reverted meanwhile")
        } else if self.at.elapsed() > TRYING_MAX && config.has_ended(self.life) {
            Some("this node was cut off meanwhile")
        } else {
            None
        }
    }
}

/// The newest write of all nodes before their writers have stopped.
struct LastWrite {
    counter: u64,
}

/// The time and the attempts that a coordinator has spent.
struct Effort {
    began: Instant,
    attempts: u32,
}

impl Effort {
    fn new() -> Effort {
        Effort {
            began: Instant::now(),
            attempts: 0,
        }
    }

    /// Whether the coordinator should give up, because its time is over. If the last attempt has
    /// not failed, it still gets [`ATTEMPTS_MIN`] attempts: one long wait for the flushes may use
    /// up the time, and another snapshot may then come first.
    fn is_used_up(&self, last_attempt: &Outcome<()>) -> bool {
        let has_tried_enough = last_attempt.is_err() || self.attempts >= ATTEMPTS_MIN;
        has_tried_enough && self.began.elapsed() > TRYING_MAX
    }
}

fn not_taken(why: &str) -> Failure {
    Failure::new(format!(
        "no snapshot was taken: {why}; see 'pulsar status', and try again"
    ))
}

/// Whether this node is a member of an epoch that has not recovered yet.
fn is_recovering(view: &View) -> bool {
    view.member && view.recovered != Layer::Fs
}

/// Whether a mirror of the file system waits for a repair.
fn awaits_repair(config: &Config, fs: FsId) -> bool {
    !config.suspects(fs).is_empty()
}

/// Says why the cluster cannot take a snapshot now, or returns `None` if it can.
fn obstacle(view: &View, fs: FsId) -> Option<&'static str> {
    let config = &view.config;
    let mut mirrors = config.mirrors.values().filter(|mirror| mirror.fs == fs);
    let has_current_copy = |mirror: &MirrorInfo| {
        mirror
            .members
            .iter()
            .any(|copy| copy.state == MemberState::InSync && config.serves(copy.disk))
    };

    if !view.member || view.recovered != Layer::Fs {
        Some("the cluster is recovering, or this node has no majority")
    } else if !mirrors.all(has_current_copy) {
        Some("a part of the file system has no current copy within reach")
    } else {
        None
    }
}

impl SnapshotTopic {
    /// Calls `judge` with the expiry dates of a file system's snapshots, as they stand now. The
    /// timers are locked during the call.
    pub(super) fn with_expiries<T>(
        &self,
        config: &Config,
        fs: FsId,
        judge: impl FnOnce(&Expiries) -> T,
    ) -> T {
        let now_s = self.base.date_s();
        let timers = self.base.clocks.timers.lock();
        judge(&Expiries {
            config,
            fs,
            timers: &timers,
            now_s,
        })
    }

    /// The snapshots that the schedules of a file system no longer keep.
    pub(super) fn thinned(&self, config: &Config, fs: FsId) -> VecSet<SnapshotPoint> {
        let date = self.base.date();
        let timers = self.base.clocks.timers.lock();
        // A snapshot that a schedule cannot judge by its date goes after some running time.
        let waited_s = |SnapshotPoint(number)| timers.seconds(Timed::Reprieves(fs), number.into());

        let mut thinned = VecSet::new();
        for (paths, periods) in schedule::running(config, fs) {
            let taken = schedule::taken(config.snapshots_of(fs), paths);
            let surplus = periods.thinned(&taken, date, waited_s);

            // The last snapshot of a directory that has gone missing stays longer.
            let gaps = schedule::gaps(config.snapshots_of(fs), paths);
            let spared = schedule::last_before_gaps(&gaps, &surplus);
            thinned.extend(&surplus - &spared);
        }
        thinned
    }

    /// Whether the schedule with these paths wants a snapshot now.
    pub(super) fn is_snapshot_due(&self, config: &Config, fs: FsId, paths: &[String]) -> bool {
        let taken = schedule::taken(config.snapshots_of(fs), paths);
        schedule::Periods::with_paths(config, fs, paths)
            .is_some_and(|periods| periods.is_due(&taken, &self.base.now()))
    }

    /// Carries out a command, but gives up with an error if the file system stays out of service
    /// for too long. Meanwhile it sends progress, so the client knows that the daemon lives.
    pub(crate) async fn unless_out(
        &self,
        fs: &str,
        answers: &Answers,
        command: BoxFuture<'_, Outcome<Answer>>,
    ) -> Outcome<Answer> {
        self.base.until_member().await?;
        let id = find_fs(&self.base.config(), fs)?;
        let outage = self.until_long_outage(id, Instant::now(), answers);

        tokio::select! {
            biased;
            answer = command => answer,
            why = outage => Err(Failure::new(format!(
                "{why}; see 'pulsar status'. A change may still take effect later"
            ))),
        }
    }

    /// Sends progress to the client, until the cluster has been unable to serve a file system for
    /// too long. Returns the reason. `last_served` is the last moment at which it could.
    async fn until_long_outage(
        &self,
        id: FsId,
        mut last_served: Instant,
        answers: &Answers,
    ) -> &'static str {
        loop {
            sleep(PROGRESS_INTERVAL).await;
            let wait = self.base.wait().map(|wait| wait.to_string());
            tell(answers)(&wait.unwrap_or_default(), 0, 0);

            let no_majority = (!self.base.is_in_majority()).then_some("this node has no majority");
            let view = self.base.cluster.view().borrow().clone();

            // A recovery waits for a hanging disk as a flush does, so it gets as much time.
            let patience = if no_majority.is_none() && is_recovering(&view) {
                DRAIN_MAX
            } else {
                OUTAGE_MAX
            };
            match no_majority.or_else(|| obstacle(&view, id)) {
                None => last_served = Instant::now(),
                Some(why) if last_served.elapsed() > patience => return why,
                Some(_) => {}
            }
        }
    }

    /// The expiry date of a snapshot that a restore takes now.
    pub fn usual_expiry(&self) -> Expiry {
        Expiry::At(self.base.date_s().saturating_add(expiry::LIFETIME_S))
    }

    /// Takes a snapshot of the whole file system. It gets a random UUID unless the caller gives
    /// one.
    ///
    /// # Errors
    /// If the name is bad or taken, or the cluster cannot flush.
    pub async fn take_snapshot(
        self: &Arc<Self>,
        fs: &str,
        name: String,
        origin: Origin,
        uuid: Option<[u8; 16]>,
        expiry: Option<Expiry>,
    ) -> Outcome<Snapshot> {
        let (id, _) = self.mounts.filesystem(fs).await?;
        let title = Title {
            name,
            uuid: uuid.unwrap_or_else(|| self.base.host.random()),
            // The time is filled in when the writers have stopped.
            taken: 0,
            origin,
        };

        // A typing error must not stop the writers.
        self.base
            .config()
            .admit_snapshot(id, &title, expiry)
            .map_err(Failure::new)?;
        self.base.until_member().await?;
        let wanted = Wanted {
            title,
            quota_file: None,
            expiry,
            scope: None,
        };
        self.make_snapshot(id, wanted).await
    }

    /// Takes a hidden snapshot in which this daemon can count the use of the quotas. With a
    /// `quota_file`, the same snapshot point switches the quotas on.
    pub(crate) async fn snapshot_for_count(
        self: &Arc<Self>,
        fs: FsId,
        quota_file: Option<Ino>,
    ) -> Outcome<Snapshot> {
        let origin = Origin::Count(self.base.config().life_of(self.base.cluster.local()));
        let title = Title {
            uuid: self.base.host.random(),
            origin,
            ..Title::default()
        };
        let wanted = Wanted {
            title,
            quota_file,
            expiry: None,
            scope: None,
        };
        self.make_snapshot(fs, wanted).await
    }

    /// Takes the wanted snapshot. The attempts run in a task of their own, because a caller that
    /// leaves halfway must not keep the writers waiting.
    pub(super) async fn make_snapshot(
        self: &Arc<Self>,
        fs: FsId,
        wanted: Wanted,
    ) -> Outcome<Snapshot> {
        let topic = self.clone();
        let (sender, receiver) = tokio::sync::oneshot::channel();
        self.base.spawn(async move {
            let is_caller_waiting = || !sender.is_closed();
            let made = topic.try_snapshots(fs, &wanted, &is_caller_waiting).await;
            let _ = sender.send(made);
        });
        receiver.await.context(|| "the daemon is stopping".into())?
    }

    /// Repeats the attempts until the snapshot exists. It gives up if the time is over, or if the
    /// snapshot would no longer show the state that the caller expects.
    async fn try_snapshots(
        &self,
        fs: FsId,
        wanted: &Wanted,
        is_caller_waiting: &(dyn Fn() -> bool + Sync),
    ) -> Outcome<Snapshot> {
        let title = &wanted.title;
        let is_own =
            |made: &&Snapshot| made.title.name == title.name && made.title.uuid == title.uuid;
        let mut effort = Effort::new();
        let start = Start {
            at: effort.began,
            epoch: self.base.config().epoch,
            life: self.base.config().life_of(self.base.cluster.local()),
        };

        loop {
            while self.is_node_awaited() {
                sleep(PAUSE).await;
                // An administrator interrupts the wait to spare the absent node.
                if !is_caller_waiting() {
                    bail!("the command was interrupted");
                }
                effort = Effort::new();
            }

            self.require_admitted(fs, wanted)?;
            let epoch = self.base.config().epoch;
            let tried = self.try_snapshot(fs, wanted, &start).await;
            let config = self.base.config();
            if let Some(made) = config.snapshots_of(fs).all.iter().find(is_own) {
                // A program on another node may look for it as soon as the command returns.
                self.spread_revision(&config, fs).await;
                return Ok(made.clone());
            }
            if let Some(why) = start.why_outdated(&config, fs) {
                return Err(not_taken(why));
            }

            // A hanging disk holds up each flush and each recovery, until a new epoch leaves it
            // out. So a change of the cluster renews the time, for as long as a flush may take.
            if self.is_changing_since(epoch)
                && start.at.elapsed() < DRAIN_MAX
                && is_caller_waiting()
            {
                effort.began = Instant::now();
            }

            effort.attempts += 1;
            if effort.is_used_up(&tried) && !self.is_node_awaited() {
                return Err(match tried {
                    Ok(()) => not_taken("other snapshots or a change of the cluster came first"),
                    Err(why) => not_taken(&why.message),
                });
            }
            sleep(PAUSE).await;
        }
    }

    /// Whether a node that was just declared dead may still return with unwritten changes. A
    /// snapshot would cost it these.
    fn is_node_awaited(&self) -> bool {
        self.base.sld.awaited().is_some()
    }

    /// Fails if the newest configuration refuses the snapshot, or its schedule no longer needs it.
    fn require_admitted(&self, fs: FsId, wanted: &Wanted) -> Outcome<()> {
        if self.is_redundant(&self.base.config(), fs, wanted) {
            bail!("the schedule already has a snapshot of this period");
        }
        let admitted = self
            .base
            .config()
            .admit_snapshot(fs, &wanted.title, wanted.expiry);
        admitted.map_err(Failure::new)
    }

    /// Whether the cluster has left `epoch`, or is still recovering.
    fn is_changing_since(&self, epoch: Epoch) -> bool {
        let view = self.base.cluster.view().borrow().clone();
        view.config.epoch != epoch || is_recovering(&view)
    }

    /// The newest configuration, unless something keeps the cluster from taking the snapshot now.
    fn config_if_ready(&self, fs: FsId, wanted: &Wanted) -> Outcome<Arc<Config>> {
        let view = self.base.cluster.view().borrow().clone();
        if let Some(why) = obstacle(&view, fs) {
            return Err(Failure::new(why));
        }

        // While a mirror waits for a repair, a snapshot would keep false holes in files and wrong
        // pointers for good, and its reads there would not even fail. The snapshot for a count of
        // the quotas is exempt, because it does not last.
        let is_for_count = matches!(wanted.title.origin, Origin::Count(_));
        if !is_for_count && awaits_repair(&view.config, fs) {
            return Err(Failure::new(fs::snapshot::AWAITS_REPAIR));
        }
        Ok(view.config.clone())
    }

    /// Asks all nodes to flush, again and again, until each has little left to write. Fails if a
    /// node is still too slow after [`DRAIN_MAX`], or the cluster cannot take the snapshot.
    async fn drain_all_nodes(&self, fs: FsId, wanted: &Wanted) -> Outcome<()> {
        let began = Instant::now();
        loop {
            // Each request keeps the quick nodes ready, too.
            let config = self.config_if_ready(fs, wanted)?;
            match self
                .step_on_all_nodes(&config, SnapshotStep::Prepare(fs), HOLD_MAX)
                .await
            {
                Ok(_) => return Ok(()),
                Err(slow) if began.elapsed() > DRAIN_MAX => return Err(slow),
                Err(_) => sleep(PAUSE).await,
            }
        }
    }

    /// Whether this is a scheduled snapshot whose period already has one of all its directories.
    /// The command that sets a schedule races with the daemon that follows it.
    fn is_redundant(&self, config: &Config, fs: FsId, wanted: &Wanted) -> bool {
        let scope = wanted.planned_scope();
        let paths = scope.wanted_paths();
        wanted.title.origin == Origin::Schedule
            && schedule::Periods::with_paths(config, fs, &paths).is_some()
            && !self.is_snapshot_due(config, fs, &paths)
            && !schedule::has_left_out(config.snapshots_of(fs), &paths, &scope.paths())
    }

    /// Makes one attempt at a snapshot. `Ok` does not mean that the snapshot exists, because the
    /// attempt may have given way to something else. The caller must look into the configuration.
    async fn try_snapshot(&self, fs: FsId, wanted: &Wanted, start: &Start) -> Outcome<()> {
        self.drain_all_nodes(fs, wanted).await?;
        let config = self.config_if_ready(fs, wanted)?;
        // The epoch has recovered, so the shared disk knows who is absent in it.
        if self.is_node_awaited() {
            return Ok(());
        }

        // These checks may use an old configuration: a rival snapshot or a new epoch that it does
        // not show yet ends the attempt anyway.
        if self.is_redundant(&config, fs, wanted) || start.why_outdated(&config, fs).is_some() {
            return Ok(());
        }

        // Get the tokens that keep the directories in place before the writers stop, because their
        // holders may still have to commit. Only a new epoch takes the tokens away, and that ends
        // the attempt too.
        let (scope, _pins) = match &wanted.scope {
            Some(prepared) => prepared.pin().await?,
            None => (SnapshotScope::default(), TokenSet::new(())),
        };

        let attempt = config.attempt(fs);
        let taken = self
            .hold_and_take(&config, fs, attempt, wanted, scope)
            .await;
        if taken.is_err() {
            // The writers wait until the attempt has ended.
            let abandon = PoolCommand::Snapshots(fs, SnapshotCommand::Abandon(attempt));
            self.base.commit(Command::Pool(abandon)).await?;
        }

        self.until_ended(fs, attempt).await;
        taken
    }

    /// Stops the writers of all nodes, and proposes the snapshot.
    async fn hold_and_take(
        &self,
        config: &Config,
        fs: FsId,
        attempt: Attempt,
        wanted: &Wanted,
        scope: SnapshotScope,
    ) -> Outcome<()> {
        // A new daemon may have to ask for the date, and the writers must not wait for that.
        self.base.checked_date_s().await;
        let hold = SnapshotStep::Hold(fs, attempt);
        let LastWrite { counter } = self.step_on_all_nodes(config, hold, HOLD_MAX).await?;
        let title = Title {
            taken: self.base.date_s(),
            ..wanted.title.clone()
        };
        let quota_file = wanted.quota_file.map(|Ino(number)| number);

        if !scope.is_whole() {
            let take = RetentionCommand::TakeScoped {
                attempt,
                counter,
                title,
                expiry: wanted.expiry,
                scope,
            };
            return self.change_retention(fs, take).await;
        }

        let take = RetentionCommand::Take {
            attempt,
            counter,
            title,
            quota_file,
            expiry: wanted.expiry,
        };
        self.change_retention(fs, take).await
    }

    /// Waits until all nodes know the file system's snapshots as `config` has them. A silent node
    /// delays this only briefly.
    pub(super) async fn spread_revision(&self, config: &Config, fs: FsId) {
        let step = SnapshotStep::CatchUp(fs, config.snapshots_of(fs).revision);
        let _ = self.step_on_all_nodes(config, step, NEWS_TIME_MAX).await;
    }

    /// Waits until the configuration shows that an attempt has ended, with or without a snapshot.
    async fn until_ended(&self, fs: FsId, attempt: Attempt) {
        let _ = self
            .base
            .cluster
            .view()
            .wait_for(|view| view.config.attempt(fs) != attempt)
            .await;
    }

    /// Makes all nodes that are up take a step, and fails unless each does so within `limit`. The
    /// result has a meaning only for [`SnapshotStep::Hold`].
    async fn step_on_all_nodes(
        &self,
        config: &Config,
        step: SnapshotStep,
        limit: Duration,
    ) -> Outcome<LastWrite> {
        let nodes = Vec::from_iter(config.up());
        let replies = self
            .base
            .ask_within::<SnapshotReply>(&nodes, step, limit)
            .await;

        let mut last = LastWrite {
            counter: NO_COUNTER,
        };
        for node in nodes {
            let Some(counter) = replies.get(&node).and_then(|reply| reply.clock) else {
                bail!("node {} has not flushed in time", node_name(config, node));
            };
            last.counter = last.counter.max(counter);
        }
        Ok(last)
    }

    /// Carries out one step of a snapshot point on this node, for the node that coordinates it. The
    /// reply has no counter if the step has failed.
    ///
    /// This opens the file system's shared disk, so that a mount that comes later also waits at the
    /// commit barrier.
    pub(crate) fn take_step(&self, step: SnapshotStep) -> BoxFuture<'static, SnapshotReply> {
        let (SnapshotStep::Prepare(fs) | SnapshotStep::Hold(fs, _) | SnapshotStep::CatchUp(fs, _)) =
            step;
        let disk = self
            .base
            .config()
            .filesystems
            .contains_key(&fs)
            .then(|| self.base.sld.disk(fs));
        let run_step = async move {
            match step {
                SnapshotStep::Prepare(_) => disk?.prepare_snapshot().await.then_some(NO_COUNTER),
                SnapshotStep::Hold(_, attempt) => disk?.hold_for_snapshot(attempt).await,
                SnapshotStep::CatchUp(_, revision) => {
                    disk?.catch_up(revision).await.then_some(NO_COUNTER)
                }
            }
        };
        let view = self.base.cluster.view();

        Box::pin(async move {
            // The coordinator has given up by then.
            let counter = timeout(FLUSH_MAX, run_step).await.ok().flatten();
            // A new daemon cannot flush the writes of its predecessor. Only the recovery of the
            // next epoch settles them.
            SnapshotReply {
                clock: counter.filter(|_| view.borrow().member),
            }
        })
    }

    /// Changes the record of a file system's snapshots.
    ///
    /// # Errors
    /// If the cluster refuses that. Without a majority this waits.
    pub async fn change_snapshots(&self, fs: FsId, command: SnapshotCommand) -> Outcome<()> {
        self.base
            .propose(Command::Pool(PoolCommand::Snapshots(fs, command)))
            .await
            .map(drop)
    }

    /// Proposes a change of a file system's snapshots, holds or schedules, and waits for the
    /// result.
    pub(super) async fn change_retention(
        &self,
        fs: FsId,
        command: RetentionCommand,
    ) -> Outcome<()> {
        self.base
            .propose(Command::Pool(PoolCommand::Retention(fs, command)))
            .await
            .map(drop)
    }

    /// Deletes those of these snapshots that nobody holds. The upkeep frees their blocks.
    pub async fn delete_snapshots(
        &self,
        fs: FsId,
        mut numbers: VecSet<SnapshotPoint>,
    ) -> Outcome<()> {
        // The caller may have dropped a `SnapshotHold` just now, which the cluster must know first.
        self.record_holds(fs).await;
        let config = self.base.config();
        numbers.retain(|number| !config.retention_of(fs).holds(*number));
        if numbers.is_empty() {
            return Ok(());
        }
        self.change_retention(fs, RetentionCommand::Thin(numbers))
            .await
    }

    /// Frees the blocks of all deleted snapshots. Returns the number of damaged inodes that keep
    /// theirs.
    pub(super) async fn free_deleted(&self, name: &str, progress: Progress<'_>) -> Outcome<u64> {
        let (id, fs) = self.mounts.filesystem_until_revert(name).await?;
        if let Some(why) = obstacle(&self.base.cluster.view().borrow(), id) {
            return Err(Failure::new(why));
        }
        let _lock = Task::Expiry.task_lock(id, &fs, progress).await?;
        let config = self.base.config();
        let snapshots = config.snapshots_of(id);
        let Some(oldest_deleted) = snapshots.unswept else {
            return Ok(0);
        };

        if awaits_repair(&config, id) {
            bail!("the repair after the accepted loss must end first");
        }

        // Each node must first flush what it had prepared for the deleted snapshots.
        let catch_up = SnapshotStep::CatchUp(id, snapshots.revision);
        self.step_on_all_nodes(&config, catch_up, FLUSH_MAX).await?;

        let are_all_up = config.up().len() == config.nodes.len();
        let damaged_inodes = fs
            .for_purpose(Purpose::Upkeep)
            .expire(oldest_deleted, are_all_up, progress)
            .await
            .context(|| "the sweep has stopped".into())?;
        self.change_snapshots(id, SnapshotCommand::Swept(snapshots.revision))
            .await?;
        Ok(damaged_inodes)
    }

    /// Deletes the hidden snapshots that were taken to count the use of the quotas.
    pub(crate) async fn delete_counts(&self, id: FsId) -> Outcome<()> {
        let config = self.base.config();
        let hidden = config
            .snapshots_of(id)
            .all
            .iter()
            .filter(|snapshot| matches!(snapshot.title.origin, Origin::Count(_)));
        self.delete_snapshots(id, hidden.map(|snapshot| snapshot.number).collect())
            .await
    }
}
