//! Repairs the damage that resyncs have met at their sources, once these resyncs have ended. Until
//! then the source may be the last current copy, and a failed write would take it out of service.

use crate::message::READ_BLOCKS_MAX;
use crate::shell::client::Client;
use crate::shell::client::mending::mend_blocks;
use crate::shell::server::admission::resync_chore;
use cluster::{BlockNo, View};
use parking_lot::Mutex;
use std::collections::BTreeSet;

/// The next scrub finds the blocks beyond this number, and those that a restart forgets.
const BLOCKS_MAX: usize = 65_536;

/// The blocks that a copy here has, and that one of its sources lacks.
#[derive(Default)]
pub(crate) struct SourceDamage(Mutex<BTreeSet<BlockNo>>);

impl SourceDamage {
    pub(super) fn note(&self, block: BlockNo) {
        let mut blocks = self.0.lock();
        if blocks.len() < BLOCKS_MAX {
            blocks.insert(block);
        }
    }

    /// Repairs the blocks of the mirrors that no longer have a resync. The caller may drop this
    /// future at any time.
    pub(super) async fn mend(&self, client: &Client, view: &View) {
        let all = Vec::from_iter(self.0.lock().clone());
        for of_mirror in all.chunk_by(|a, b| a.mirror == b.mirror) {
            let mirror = of_mirror[0].mirror;
            if resync_chore(&view.config, mirror).is_some() {
                continue;
            }

            for some in of_mirror.chunks(READ_BLOCKS_MAX) {
                let indexes = some.iter().map(|block| block.index).collect();
                mend_blocks(client, mirror, indexes, &Mutex::default()).await;
                for block in some {
                    self.0.lock().remove(block);
                }
            }
        }
    }
}
