//! Remembers blocks without a good copy for `pulsar status`, until they are rewritten, freed or
//! readable again.
//!
//! The status only needs to know whether there are any. So the daemon watches one block at a time.

use cluster::{BlockNo, Cluster};
use mirror::{MirrorError, Mirrors};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

const BLOCKS_MAX: usize = 100_000;
const POLL: Duration = Duration::from_secs(1);
/// Interval between reads of a block that has not changed. Its sector may work again.
const READ_EVERY: Duration = Duration::from_secs(3600);

#[derive(Default)]
pub(crate) struct LostBlocks {
    blocks: Mutex<BTreeSet<BlockNo>>,
    added: Notify,
}

impl LostBlocks {
    pub(crate) fn add(&self, block: BlockNo) {
        let mut blocks = self.blocks.lock();
        if blocks.len() < BLOCKS_MAX && blocks.insert(block) {
            self.added.notify_one();
        }
    }

    pub(crate) fn first(&self) -> Option<BlockNo> {
        self.blocks.lock().first().copied()
    }

    pub(crate) async fn watch(
        self: Arc<Self>,
        cluster: Arc<dyn Cluster>,
        mirrors: Arc<dyn Mirrors>,
    ) {
        loop {
            let Some(block) = self.first() else {
                self.added.notified().await;
                continue;
            };

            // Each failed read causes an event, so the next one waits for a new tag or a new epoch.
            let epoch = || cluster.view().borrow().epoch();
            let before = (epoch(), mirrors.tags(block, 1).await.ok());
            if matches!(
                mirrors.read(vec![block]).await,
                Ok(_) | Err(MirrorError::NoSuchBlock { .. })
            ) {
                self.blocks.lock().remove(&block);
                continue;
            }

            let changed = async {
                while before.0 == epoch()
                    && (before.1.is_none() || before.1 == mirrors.tags(block, 1).await.ok())
                {
                    sleep(POLL).await;
                }
            };
            let _ = timeout(READ_EVERY, changed).await;
        }
    }
}
