//! The steps of a clean stop: all nodes flush, this one releases its tokens, and closes its disks.

use crate::node::Node;
use std::time::Duration;

/// A node that has had no lease for this many checks in a row counts as cut off.
const CUT_OFF_POLLS: u32 = 10;
/// How long a stopping node waits for all nodes to flush.
const LEAVING_MAX: Duration = Duration::from_secs(8);

/// How often the daemon checks whether it can flush.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a node that stops waits until its disks carry the configuration.
const CONFIG_TIME_MAX: Duration = Duration::from_secs(5);
/// How long it waits for the state directory to take its timers.
const TIMERS_TIME_MAX: Duration = Duration::from_secs(2);

impl Node {
    /// Makes all nodes flush their writes, and waits a limited time for that. Call this once local
    /// writes have stopped. The others flush too, because if all nodes stop together, the last ones
    /// have no majority left to flush to.
    pub async fn take_leave(&self) {
        self.mounts.finish_end();
        let flush_all = async {
            tokio::join!(
                self.space.close_accounts(),
                self.mounts.write_back_everywhere()
            );
        };

        // Without a majority nothing can be made durable, so there is no point in waiting.
        let has_flushed = tokio::select! {
            biased;
            () = flush_all => true,
            () = tokio::time::sleep(LEAVING_MAX) => false,
            () = self.until_cut_off() => false,
        };
        if !has_flushed {
            tracing::warn!("not every node flushed its data before this node stopped");
        }
    }

    /// Returns once this node has had no lease for [`CUT_OFF_POLLS`] checks in a row.
    async fn until_cut_off(&self) {
        let mut polls_without_lease = 0;
        while polls_without_lease < CUT_OFF_POLLS {
            tokio::time::sleep(POLL_INTERVAL).await;
            if self.base.cluster.lease_valid() {
                polls_without_lease = 0;
            } else {
                polls_without_lease += 1;
            }
        }
    }

    /// Stops the node's background tasks, which would otherwise keep it alive, and closes its file
    /// systems. It flushes nothing.
    pub fn halt(&self) {
        self.base.abort_tasks();
        self.space.stop_collector();
        self.mounts.close_all();
    }

    /// Stops the tasks, makes writes durable, and releases this node's tokens. It needs the other
    /// nodes.
    pub async fn flush(&self) {
        self.halt();
        if let Err(e) = self.base.sld.shutdown().await {
            tracing::warn!("the shutdown was not clean: {e}");
        }
    }

    /// Closes this node's disks, after it has written the newest configuration to each and moved
    /// every block from the log to its home. It also saves the timers, and needs no other node.
    pub async fn close_disks(&self) {
        let written = self.base.mirror.until_config_is_on_own_disks();
        if tokio::time::timeout(CONFIG_TIME_MAX, written)
            .await
            .is_err()
        {
            tracing::warn!("writing the configuration to a disk took too long");
        }
        self.base.mirror.shutdown().await;

        if tokio::time::timeout(TIMERS_TIME_MAX, self.base.save_timers())
            .await
            .is_err()
        {
            tracing::warn!("saving the timers took too long, so grace times may end late");
        }
    }
}
