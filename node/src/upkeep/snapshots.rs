//! The work for snapshots and quotas that needs no command.
//!
//! Each node settles its own shares. The lowest node that is up does the rest. Each job of each file system has a task of its own,
//! so a long sweep delays no scheduled snapshot.

use crate::failure::{Context, Outcome};
use crate::node::Node;
use crate::report::events::Kind;
use crate::report::status::SpaceUse;
use crate::snapshots::{Task, schedule};
use cluster::config::{Config, Cut, Level, Origin, Snapshots};
use cluster::{FsId, VecMap, VecSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// The interval between two looks for work.
const LOOK: Duration = Duration::from_secs(1);
/// The pause after a job. A command that has deleted snapshots sweeps them itself meanwhile, and shows the progress.
const PAUSE: Duration = Duration::from_secs(4);
/// The pause after a failure.
const RETRY: Duration = Duration::from_secs(15);
const RETRY_MAX: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Job {
    Settle,
    Schedule,
    Abandon,
    Sweep,
    Count,
}

/// The passing snapshots whose daemons have ended.
fn abandoned(config: &Config, snapshots: &Snapshots) -> VecSet<Cut> {
    let abandoned = snapshots.all.iter().filter(|snapshot| snapshot.passing_for().is_some_and(|life| config.has_ended(life)));
    abandoned.map(|snapshot| snapshot.number).collect()
}

impl Job {
    const ALL: [Job; 5] = [Job::Settle, Job::Schedule, Job::Abandon, Job::Sweep, Job::Count];

    fn is_due(self, node: &Node, config: &Config, id: FsId) -> bool {
        let snapshots = config.snapshots_of(id);
        match self {
            Job::Settle => snapshots.ledger.is_some() && node.open.lock().contains_key(&id),
            _ if config.up().first() != Some(&node.cluster.local()) => false,
            Job::Schedule => snapshots.schedule.is_some(),
            Job::Abandon => !abandoned(config, snapshots).is_empty(),
            Job::Sweep => snapshots.unswept.is_some(),
            Job::Count => snapshots.ledger.is_some(),
        }
    }

    /// The pause after a failure. A cut slows the writers while it tries, so a schedule leaves them most of the time.
    fn pause_after(self, tried: Duration) -> Duration {
        if self == Job::Schedule { (4 * tried).clamp(RETRY, RETRY_MAX) } else { RETRY }
    }

    fn what(self) -> &'static str {
        match self {
            Job::Settle => "settle the quotas",
            Job::Schedule => "follow the schedule of snapshots",
            Job::Abandon => "delete the hidden snapshots",
            Job::Sweep => "free the space of deleted snapshots",
            Job::Count => "count the quotas",
        }
    }

    async fn run(self, node: &Arc<Node>, name: &str) -> Outcome<()> {
        let (id, fs) = node.filesystem(name).await?;
        let (what, quiet) = (|| "the accounts are out of reach".to_owned(), &mut |_: &str, _, _| {});
        match self {
            Job::Settle => fs.tend_shares(false).await.context(what),
            Job::Schedule => node.follow_schedule(name).await,
            Job::Abandon => {
                let config = node.config();
                node.delete_snapshots(id, abandoned(&config, config.snapshots_of(id))).await
            }
            Job::Sweep => {
                sleep(LOOK).await;
                if let skipped @ 1.. = node.free_deleted(name, quiet).await? {
                    let text = format!("{skipped} damaged files keep the blocks of deleted snapshots; run 'pulsar fsck {name}'");
                    node.events().add(Kind::Task, true, text);
                }
                Ok(())
            }
            Job::Count if fs.disk().snapshots().counting().is_none() && !node.needs_count(&fs).await.context(what)? => Ok(()),
            Job::Count => {
                let _turn = Task::Quotas.turn(id, &fs, quiet).await?;
                node.complete_accounts(id, &fs, quiet).await
            }
        }
    }
}

impl Node {
    pub(crate) async fn follow_schedule(self: &Arc<Self>, name: &str) -> Outcome<()> {
        let (id, fs) = self.filesystem(name).await?;
        let (config, now) = (self.config(), self.wall_seconds());
        let snapshots = config.snapshots_of(id);
        self.delete_snapshots(id, schedule::expired(snapshots)).await?;
        let (is_due, may_delete) =
            (schedule::is_due(snapshots, now), snapshots.schedule.is_some_and(|own| own.deletes_when_full));
        if !is_due && !may_delete {
            return Ok(());
        }
        let usage = fs.disk().usage().await.context(|| "the free space is unknown".into())?;
        if !SpaceUse::of(usage).is_short() {
            if is_due {
                self.take_snapshot(name, schedule::name_at(now), Origin::Schedule, None).await?;
            }
            return Ok(());
        }
        // The last deletion may free enough, and the newest snapshot always stays.
        let oldest = schedule::own(snapshots).rev().skip(1).last().filter(|_| may_delete && !usage.is_partial);
        match oldest {
            _ if snapshots.unswept.is_some() => Ok(()),
            Some(oldest) => {
                let text = format!("{name} lacks space, so its schedule deletes snapshot {}", oldest.title.name);
                self.events().add(Kind::Task, true, text);
                self.delete_snapshots(id, [oldest.number].into()).await
            }
            None => Err("it pauses").context(|| "less than 5 % of the space is free".into()),
        }
    }

    /// Runs the jobs until the node stops.
    pub(crate) async fn tend_snapshots(self: Arc<Self>) {
        if self.cluster.view().wait_for(|view| view.config.level >= Level::SNAPSHOTS).await.is_err() {
            return;
        }
        let (mut tasks, mut running, mut failing) = (JoinSet::new(), VecSet::new(), VecMap::new());
        loop {
            let config = self.config();
            for (id, info) in config.filesystems.iter().filter(|_| self.cluster.lease_valid()) {
                for job in Job::ALL.into_iter().filter(|job| job.is_due(&self, &config, *id) && running.insert((*id, *job))) {
                    let (node, key, name) = (self.clone(), (*id, job), info.name.clone());
                    let last: Option<String> = failing.remove(&key);
                    tasks.spawn(async move {
                        let began = Instant::now();
                        let failure = Box::pin(job.run(&node, &name)).await.err().map(|failure| failure.message);
                        if let Some(why) = failure.as_ref().filter(|_| failure != last) {
                            node.events().add(Kind::Task, true, format!("cannot {} of {name} now: {why}", job.what()));
                        }
                        sleep(if failure.is_some() { job.pause_after(began.elapsed()) } else { PAUSE }).await;
                        (key, failure)
                    });
                }
            }
            sleep(LOOK).await;
            while let Some(Ok((key, failure))) = tasks.try_join_next() {
                running.remove(&key);
                failing.extend(failure.map(|why| (key, why)));
            }
        }
    }
}
