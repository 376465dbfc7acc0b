//! Shows a run of a replication in the status, and ends it once an administrator has given it up.
//!
//! Invariant: new orders end no run that makes progress, because a comparison cannot resume.

use super::run::Runner;
use failure::{Failure, Outcome};
use std::time::Duration;

/// The interval at which a run looks at the orders of its replication.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Runner<'_> {
    /// Carries out a run or a comparison. Fails if an administrator has given it up meanwhile.
    pub(super) async fn watch<T>(&self, work: impl Future<Output = T>) -> Outcome<T> {
        let pulse = self.meter.pulse.clone();
        let _run = self
            .fs
            .node
            .snapshots
            .announce_run(self.fs.id, self.target, pulse);
        let mut views = self.fs.node.cluster().view();
        let mut work = std::pin::pin!(work);
        loop {
            if let Some(why) = self.why_given_up() {
                return Err(Failure::new(why));
            }
            tokio::select! {
                biased;
                Ok(()) = views.changed() => {}
                result = &mut work => return Ok(result),
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }

    fn why_given_up(&self) -> Option<&'static str> {
        let config = self.fs.node.config();
        let all = config.snapshots_of(self.fs.id);
        let Some(replica) = all.replicas.get(self.target) else {
            return Some("somebody has removed the replication meanwhile");
        };

        // A stalled run would keep the token of the target from the run that takes the new route.
        let options = all.sites.options.get(self.target);
        let program = options.and_then(|options| options.program.as_ref());
        let has_new_command = replica.ssh != self.link.ssh || program != self.link.program.as_ref();
        let local = self.fs.node.cluster().local();
        let has_new_sender = replica.node != self.replica.node && replica.node != local;
        let is_stalled = self.meter.pulse.lock().stalled_for().is_some();
        (is_stalled && (has_new_command || has_new_sender))
            .then_some("the run has stalled, and somebody has given the replication another route")
    }
}
