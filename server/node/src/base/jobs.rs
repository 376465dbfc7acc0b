//! Runs the recurring jobs of a topic. Each job of each file system has a task of its own, so a
//! long sweep delays no scheduled snapshot.

use crate::base::NodeBase;
use cluster::config::Config;
use cluster::{FsId, VecMap, VecSet};
use failure::Outcome;
use reports::events::Kind;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a job. A command that has deleted snapshots sweeps them itself meanwhile, and
/// shows the progress.
const PAUSE: Duration = Duration::from_secs(4);

/// The pause after a failure.
pub(crate) const RETRY: Duration = Duration::from_secs(15);

/// The kinds of jobs that a topic has for each file system.
pub(crate) trait Recurring: Copy + Ord + Send + Sync + 'static {
    type Topic: Send + Sync + 'static;

    const ALL: &[Self];

    /// Whether this node should run the job now.
    fn is_due(self, topic: &Self::Topic, config: &Config, id: FsId) -> bool;

    /// The pause after a failure. `tried` is the time that the failed attempt has taken.
    fn pause_after(self, _tried: Duration) -> Duration {
        RETRY
    }

    /// The words after "cannot" in the event of a failure.
    fn what(self) -> &'static str;

    /// Runs the job once for the file system with this name.
    fn run(self, topic: &Arc<Self::Topic>, name: &str) -> impl Future<Output = Outcome<()>> + Send;
}

impl NodeBase {
    /// Starts each job of a topic for each file system whenever it is due and not yet running,
    /// until the node stops. A node without a valid lease starts none.
    pub(crate) async fn run_jobs<J: Recurring>(self: Arc<Self>, topic: Arc<J::Topic>) {
        let mut tasks = JoinSet::new();
        let mut running = VecSet::new();
        // The reason for each job whose last run has failed.
        let mut failures = VecMap::new();
        loop {
            let config = self.config();
            for (id, info) in &config.filesystems {
                if !self.cluster.lease_valid() {
                    continue;
                }

                for &job in J::ALL {
                    let key = (*id, job);
                    if job.is_due(&topic, &config, *id) && running.insert(key) {
                        let name = info.name.clone();
                        let last_failure = failures.remove(&key);
                        let run = self.clone().run_job(job, topic.clone(), name, last_failure);
                        tasks.spawn(async move { (key, run.await) });
                    }
                }
            }

            sleep(POLL_INTERVAL).await;
            while let Some(Ok((key, failure))) = tasks.try_join_next() {
                running.remove(&key);
                if let Some(why) = failure {
                    failures.insert(key, why);
                }
            }
        }
    }

    /// Runs a job once, and then pauses. Returns the reason if it has failed. A failure gets an
    /// event unless its reason is the same as `last_failure`.
    async fn run_job<J: Recurring>(
        self: Arc<Self>,
        job: J,
        topic: Arc<J::Topic>,
        fs_name: String,
        last_failure: Option<String>,
    ) -> Option<String> {
        let began = Instant::now();
        let Err(failure) = Box::pin(job.run(&topic, &fs_name)).await else {
            sleep(PAUSE).await;
            return None;
        };

        let why = failure.message;
        if last_failure.as_ref() != Some(&why) {
            let text = format!("cannot {} of {fs_name} now: {why}", job.what());
            self.events.warn(Kind::Task, text);
        }
        sleep(job.pause_after(began.elapsed())).await;
        Some(why)
    }
}
