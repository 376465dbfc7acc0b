//! Keeps a copy that may be from the past from outdating the others.
//!
//! A dead node's copies become stale if a node that has recovered has a current one. But a new
//! process may run on a restored disk, and only a recovery with its partners can show that.
//!
//! Invariants:
//! - The leader declares no death while a process counts as up whose successor it knows.
//! - A leader that knows of its restore counts as recovered only when no current copy of its own
//!   has a current partner that is away.
//!
//! Excludes: the proof of a restore (`raft::past`), and the comparison of the disks (`mirror`).

use super::{Membership, Output};
use cluster::VecSet;
use cluster::config::Command;
use cluster::ids::{DiskId, Epoch};

/// Nobody knows the age of the image. A resync since this epoch compares all tags.
const FIRST_EPOCH: Epoch = Epoch(1);

impl Membership {
    /// See [`cluster::Cluster::is_restored`].
    pub(crate) fn is_restored(&self) -> bool {
        self.is_restored
    }

    /// Whether this node is about to replace its former incarnation, which still counts as up.
    pub(super) fn is_entering(&self) -> bool {
        let nodes = &self.config.nodes;
        let is_up = nodes.get(&self.me).is_some_and(|node| node.up);

        // A node that has taken over another's address can enter only after that one's death.
        let mut others = nodes.iter().filter(|(id, node)| **id != self.me && node.up);
        let is_refused = others.any(|(_, node)| self.addr.as_ref() == Some(&node.addr));
        is_up && !self.member() && !is_refused
    }

    /// Records the end of the mirrors' recovery. A restored leader first gives up the copies that
    /// this recovery could not compare, so that their mirrors wait for the later ones.
    pub(super) fn record_recovery(&self, out: &mut Vec<Output>) {
        let behind = self.disks_behind();
        if behind.is_empty() {
            let epoch = self.config.epoch;
            out.push(Output::Propose(Command::Recovered { epoch }));
        }

        for disk in behind {
            tracing::warn!("{disk} may be from the past: waiting for the copies that are away");
            let epoch = FIRST_EPOCH;
            out.push(Output::Propose(Command::DiskBehind { disk, epoch }));
        }
    }

    /// The disks of this restored node that share a mirror with a current copy on a dead node.
    fn disks_behind(&self) -> VecSet<DiskId> {
        let mut behind = VecSet::new();
        if !self.is_restored {
            return behind;
        }

        let config = &self.config;
        let is_own = |disk: &DiskId| config.node_of(*disk) == Some(self.me);
        let works = |disk: &DiskId| config.disks.get(disk).is_some_and(|info| !info.is_out());
        let is_away = |disk: &DiskId| !is_own(disk) && works(disk) && !config.serves(*disk);
        for mirror in config.mirrors.keys() {
            let current = config.in_sync_disks(*mirror);
            if current.iter().any(is_away) {
                behind.extend(current.into_iter().filter(is_own));
            }
        }
        behind
    }
}
