//! Finds the nodes whose loss the cluster could not heal. That runs the planner once for each node,
//! so no report waits long for it.

use crate::base::host::Host;
use cluster::Config;
use cluster::planner::{self, Healing};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// How long a report waits for a new answer before it takes the last one.
const PATIENCE: Duration = Duration::from_millis(300);

#[derive(Default)]
pub(crate) struct Outlook {
    /// The last answer, with the configuration for which it holds.
    known: Mutex<Option<(Arc<Config>, Healing)>>,
    /// Held while the planner runs.
    exclusive: Arc<tokio::sync::Mutex<()>>,
}

impl Outlook {
    /// The planner's verdict on which losses the cluster could heal. For a new configuration it
    /// starts the planner, waits briefly, and otherwise returns the previous verdict. Returns
    /// `None` until the first one exists.
    pub(crate) async fn healing(
        self: &Arc<Self>,
        host: &dyn Host,
        config: &Arc<Config>,
    ) -> Option<Healing> {
        let is_outdated = self
            .known
            .lock()
            .as_ref()
            .is_none_or(|(basis, _)| basis != config);
        if is_outdated && let Ok(exclusive) = self.exclusive.clone().try_lock_owned() {
            let this = self.clone();
            let config = config.clone();
            let job = move || {
                let _exclusive = exclusive;
                let healing = planner::healing(&config);
                *this.known.lock() = Some((config, healing));
            };
            let _ = tokio::time::timeout(PATIENCE, host.compute(Box::new(job))).await;
        }

        self.known
            .lock()
            .as_ref()
            .map(|(_, healing)| healing.clone())
    }
}
