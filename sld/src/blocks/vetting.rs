//! Holds groups back until the disks have confirmed the owners of the blocks that the groups
//! overwrite or free.
//!
//! Invariants:
//! - The groups of a mirror leave in the order in which they came.
//! - A group leaves without the blocks that the disks have refused.
//!
//! Bounds: each group counts as dirty in the write-behind.
//!
//! Excludes: which blocks need a confirmation (`writeback`), and the question (`mirror`).

use super::writeback::{Submission, Ticket};
use cluster::{BlockNo, MirrorId, VecMap};
use mirror::BlockWrite;
use std::collections::{BTreeSet, VecDeque};

/// The groups between the write-behind and the mirrors.
#[derive(Debug, Default)]
pub struct Vetting {
    /// A group waits while it has claims.
    queues: VecMap<MirrorId, VecDeque<Submission>>,
}

impl Vetting {
    /// Queues a group. If it has claims, the caller must pass the disks' answer to `answered`.
    pub fn push(&mut self, submission: Submission) {
        self.queues
            .entry(submission.mirror)
            .or_default()
            .push_back(submission);
    }

    /// Lets a group leave without the blocks at these indexes.
    pub fn answered(&mut self, mirror: MirrorId, ticket: Ticket, refused: &BTreeSet<u32>) {
        let Some(queue) = self.queues.get_mut(&mirror) else {
            return;
        };
        let Ok(at) = queue.binary_search_by_key(&ticket, |held| held.ticket) else {
            return;
        };

        let held = &mut queue[at];
        held.claims.clear();
        if !refused.is_empty() {
            held.group.writes = held
                .group
                .writes
                .iter()
                .filter_map(|write| without(write, refused))
                .collect();
        }
    }

    /// Returns the groups that the caller must submit now, in this order. Some may be empty.
    pub fn take_ready(&mut self) -> Vec<Submission> {
        let mut ready = Vec::new();
        self.queues.retain(|_, queue| {
            ready.extend(
                queue.drain(
                    ..queue
                        .iter()
                        .take_while(|held| held.claims.is_empty())
                        .count(),
                ),
            );
            !queue.is_empty()
        });
        ready.sort_by_key(|submission| submission.ticket);
        ready
    }
}

/// The part of a write before its first refused block. Further parts could make the group too
/// large.
fn without(write: &BlockWrite, refused: &BTreeSet<u32>) -> Option<BlockWrite> {
    let len = kept(write.block, write.len, refused);
    (len > 0).then(|| write.part(0..len))
}

/// The number of blocks that a write keeps. The collector frees the rest of a run that a refusal
/// has cut short.
pub(super) fn kept(start: BlockNo, len: u32, refused: &BTreeSet<u32>) -> u32 {
    refused
        .range(start.index..start.index.saturating_add(len))
        .next()
        .map_or(len, |first| first - start.index)
}
