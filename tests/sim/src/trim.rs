//! Gives empty mirrors back to the pool as often as possible, from all nodes at once, while
//! programs use them.

use super::world::FS_NAME;
use cluster::config::Absentees;
use cluster::testing::Rng;
use node::Node;
use sld::{Promise, PulsarDisk};
use std::sync::Arc;
use std::time::Duration;

/// The longest pause between two trims of a node, in milliseconds.
const PAUSE_MAX: u64 = 3000;

/// Trims on one node for good. Calls `released` after each trim that gives something back.
pub(super) async fn run(
    node: Arc<Node>,
    disk: PulsarDisk,
    has_false_promises: bool,
    mut rng: Rng,
    released: impl Fn(),
) {
    loop {
        tokio::time::sleep(Duration::from_millis(rng.below(PAUSE_MAX))).await;
        if has_false_promises {
            trim_alone(&node, &disk).await;
        } else if node
            .space
            .fs_trim(FS_NAME, false)
            .await
            .is_ok_and(|text| text.contains(" gave "))
        {
            released();
        }
    }
}

/// A planted bug: the node answers for the other nodes.
async fn trim_alone(node: &Node, disk: &PulsarDisk) {
    let answer = async |promise: Promise| {
        let idle = |other| {
            if other == node.cluster().local() {
                disk.promise(&promise)
            } else {
                Some(promise.mirrors.clone())
            }
        };
        let answers = node
            .config()
            .up()
            .into_iter()
            .filter_map(|other| Some((other, idle(other)?)))
            .collect();
        tokio::time::sleep(Duration::from_millis(80)).await;
        answers
    };

    let excused = Absentees::default();
    let empty = disk.empty_mirrors(&excused).await.unwrap_or_default();
    let _ = disk
        .release(&empty, &excused, &|promise| Box::pin(answer(promise)))
        .await;
}
