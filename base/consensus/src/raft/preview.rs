//! Lets a node follow the configuration while its store is slow or cannot save.
//!
//! Such a node asks the leader for its applied state, and shows that *preview* to the layers above.
//! A majority has saved that state, so this node's store adds nothing to its durability. Raft's log
//! stays as it is, and catches up in the usual way once the store works.
//!
//! The node may restart with its old store. That revives no old epoch: a new process serves nothing
//! until it has applied its own `NodeUp`, which comes after each entry of each preview.
//!
//! Invariants:
//! - A preview never counts as an acknowledgement or a vote.
//! - Each preview continues the lineage that the node has shown before, so the configuration never
//!   goes back.
//! - The node's stamp names the preview, so its peers notice a lineage that lacks it.
//!
//! Excludes: when a node asks (`shell::driver::step_back`), and its votes after a restart with the
//! old store (`cold_start`).

use super::past::Comparison;
use super::{RaftCore, decode_machine};
use crate::machine::Machine;
use crate::store::SnapshotData;
use raft::StateRole;

/// A committed state that this node's store lacks.
pub(crate) struct Preview {
    state: SnapshotData,
    machine: Machine,
}

impl RaftCore {
    /// The preview, until the log has caught up with it.
    fn current_preview(&self) -> Option<&Preview> {
        let preview = self.preview.as_ref();
        preview.filter(|preview| preview.state.index > self.applied())
    }

    /// Whether this node acts on changes that it has not saved.
    pub(crate) fn has_preview(&self) -> bool {
        self.current_preview().is_some()
    }

    /// The newest committed state that this node knows, whether or not it has saved it.
    pub(crate) fn newest_machine(&self) -> &Machine {
        self.current_preview()
            .map_or(&self.machine, |preview| &preview.machine)
    }

    /// The index of the last entry in [`RaftCore::newest_machine`].
    pub(crate) fn newest_index(&self) -> u64 {
        self.current_preview()
            .map_or(self.applied(), |preview| preview.state.index)
    }

    /// [`RaftCore::newest_machine`], as a peer can take it over.
    pub(super) fn newest_state(&self) -> Option<SnapshotData> {
        match self.current_preview() {
            Some(preview) => Some(preview.state.clone()),
            None => self.applied_state(),
        }
    }

    /// Whether the leader has applied an entry that this node does not know.
    pub(crate) fn lags_behind_leader(&self) -> bool {
        let leaders_index = self.followed().and_then(|leader| self.applied_by(leader));
        leaders_index.is_some_and(|index| index > self.newest_index())
    }

    /// Asks the leader for a preview. A leader first needs a successor that it can ask.
    pub(crate) fn ask_for_preview(&mut self) {
        if self.raw.raft.state == StateRole::Leader {
            if let Some(heir) = self.best_other_voter() {
                self.raw.transfer_leader(heir);
            }
        } else if let Some(leader) = self.followed()
            && self.peers.asked.insert(leader)
        {
            self.tell(leader, Comparison::Ask);
        }
    }

    /// The other voter that has saved the longest log.
    fn best_other_voter(&self) -> Option<u64> {
        let raft = &self.raw.raft;
        let voters = raft.prs().conf().to_conf_state().voters;
        let others = raft
            .prs()
            .iter()
            .filter(|(id, _)| **id != raft.id && voters.contains(id));
        let best = others.max_by_key(|(id, progress)| (progress.matched, **id));
        best.map(|(id, _)| *id)
    }

    /// Keeps the leader's answer for [`RaftCore::take_offered_preview`], if it is news.
    pub(super) fn offer_preview(&mut self, state: SnapshotData) {
        let machine = match decode_machine(&state.machine) {
            Ok(machine) => machine,
            Err(error) => return tracing::warn!("cannot use the leader's state: {error}"),
        };

        let own_tip = self.newest_machine().lineage.tip();
        let continues = own_tip.is_some_and(|tip| machine.lineage.contains(tip) == Some(true));
        if continues && state.index > self.newest_index() {
            self.offered_preview = Some(Preview { state, machine });
        }
    }

    /// The preview that the last message has brought.
    pub(crate) fn take_offered_preview(&mut self) -> Option<Preview> {
        self.offered_preview.take()
    }

    /// Makes a preview the newest state. The caller has just taken it.
    pub(crate) fn use_preview(&mut self, preview: Preview) {
        assert!(preview.state.index > self.newest_index());
        self.preview = Some(preview);
    }
}
