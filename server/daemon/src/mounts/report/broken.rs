//! Tells a client which programs of this node need a restart: those that have lost data, locks, a
//! tenancy or their mount.
//!
//! Invariants: each report has the whole state, so a client that reconnects misses nothing. No
//! report waits for the cluster.

use crate::mounts::Mounts;
use node::Answers;
use reports::answer::Answer;
use reports::status::SCHEMA_VERSION;
use reports::tenancies::{Broken, LiveMount};
use std::time::Duration;
use tokio::time::Instant;

/// The interval between two looks for a change.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The longest silence, so that a client can tell a frozen daemon from a quiet one.
const SILENCE_MAX: Duration = Duration::from_secs(4);

impl Mounts {
    fn broken(&self, more: bool) -> Broken {
        let (programs, refused_groups) = self.blocklist.broken();
        let tenancies = self.node.space.fenced_tenancies();
        self.forget_unmounted();
        let state = self.state.lock();
        let mounts = state.listed().into_iter().map(|(mount, served)| LiveMount {
            fs: mount.source().fs.to_owned(),
            dir: mount.dir.clone(),
            device: mount.device.clone(),
            resumed_at_ms: served.resumed_at().map(|at| at.as_millis() as u64),
        });
        let mounts = mounts.collect();
        let is_restoring = !state.has_restored || state.aborts_pending > 0;

        Broken {
            schema_version: SCHEMA_VERSION,
            more,
            programs,
            refused_groups,
            tenancies,
            mounts,
            is_restoring,
        }
    }

    /// Returns the last report. With `follow`, others precede it until the client disconnects.
    pub(crate) async fn report_broken(&self, follow: bool, answers: &Answers) -> Answer {
        let mut last: Option<(Instant, Broken)> = None;
        while follow && !answers.is_closed() {
            let now = self.broken(true);
            if last
                .as_ref()
                .is_none_or(|(sent, before)| *before != now || sent.elapsed() >= SILENCE_MAX)
            {
                let _ = answers.send(Answer::Broken(now.clone())).await;
                last = Some((Instant::now(), now));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        Answer::Broken(self.broken(false))
    }
}
