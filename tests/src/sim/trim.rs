//! Gives empty mirrors back to the pool as often as possible, from all nodes at once, while programs use them.

use super::stack::StackDisk;
use cluster::NodeId;
use cluster::testing::Rng;
use fs::FileSystem;
use parking_lot::Mutex;
use sld::Promise;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The longest pause between two trims of a node, in milliseconds.
const PAUSE_MAX: u64 = 3000;
/// The longest way of a question or an answer, in milliseconds.
const DELAY_MAX: u64 = 40;

/// Carries the promises between the nodes, as their daemons would.
pub(super) struct Trims {
    mounted: Mutex<BTreeMap<NodeId, Weak<FileSystem<StackDisk>>>>,
    /// A planted bug: the coordinator answers for the other nodes.
    has_false_promises: bool,
}

async fn pause(rng: &Mutex<Rng>, most: u64) {
    let ms = rng.lock().below(most);
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

impl Trims {
    pub(super) fn new(has_false_promises: bool) -> Arc<Trims> {
        Arc::new(Trims { mounted: Mutex::default(), has_false_promises })
    }

    /// Trims on one node for good. Calls `released` for each mirror that goes back.
    pub(super) async fn run(self: Arc<Self>, me: NodeId, fs: Arc<FileSystem<StackDisk>>, rng: Rng, released: impl Fn()) {
        self.mounted.lock().insert(me, Arc::downgrade(&fs));
        let rng = Mutex::new(rng);
        let ask = async |promise: Promise| {
            let (mounted, mut answers) = (self.mounted.lock().clone(), BTreeMap::new());
            for (node, fs) in mounted {
                pause(&rng, DELAY_MAX).await;
                let answer = match fs.upgrade() {
                    Some(_) if self.has_false_promises && node != me => Some(promise.mirrors.clone()),
                    fs => fs.and_then(|fs| fs.disk().promise(&promise)),
                };
                answers.extend(answer.map(|idle| (node, idle)));
            }
            pause(&rng, DELAY_MAX).await;
            answers
        };
        loop {
            pause(&rng, PAUSE_MAX).await;
            let empty = fs.disk().empty_mirrors().await.unwrap_or_default();
            fs.disk().release(&empty, &ask).await.iter().flatten().for_each(|_| released());
        }
    }
}
