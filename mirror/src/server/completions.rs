//! Remembers how many groups the recent incarnations of each node have completed. Pure.
//!
//! A node whose virtual machine was reverted knows of fewer than its peers do. It must not write
//! its old changes again.

use crate::api::Completion;
use crate::message::Writer;
use cluster::{Incarnation, MirrorId, NodeId, VecMap};

/// The number of incarnations to remember for each node.
const INCARNATIONS_MAX: usize = 8;

#[derive(Debug, Default)]
pub(crate) struct Completions(VecMap<NodeId, VecMap<Incarnation, VecMap<MirrorId, u64>>>);

impl Completions {
    pub(crate) fn note(&mut self, writer: Writer, mirror: MirrorId, groups: u64) {
        if groups == 0 {
            return;
        }

        let lives = self.0.entry(writer.node).or_default();
        let known = lives
            .entry(writer.incarnation)
            .or_default()
            .entry(mirror)
            .or_default();
        *known = groups.max(*known);
        if lives.len() > INCARNATIONS_MAX {
            let oldest = lives.keys().next().copied();
            lives.retain(|life, _| Some(*life) != oldest);
        }
    }

    pub(crate) fn of(&self, node: NodeId) -> Vec<Completion> {
        let mut all = Vec::new();
        for (writer, mirrors) in self.0.get(&node).into_iter().flatten() {
            all.extend(mirrors.iter().map(|(mirror, groups)| Completion {
                writer: *writer,
                mirror: *mirror,
                groups: *groups,
            }));
        }
        all
    }
}
