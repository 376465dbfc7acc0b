//! What a node does and knows while it waits for its store.
//!
//! Invariant: no message that promises an entry or a vote leaves before that is durable.
//!
//! Excludes: when such a node steps back (`shell::driver::step_back`).

use super::{RaftCore, Work};
use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

/// The maximum number of messages that wait for the store. Older ones count as lost.
const WAITING_MESSAGES_MAX: usize = 256;
/// The maximum number of uncommitted entries on a leader. Further requests count as lost.
const UNCOMMITTED_MAX: u64 = 1024;
/// The maximum number of a follower's entries that wait for the store. Further ones count as lost.
const UNSAVED_MAX: usize = 1024;

impl RaftCore {
    /// Returns the answers to the leader's heartbeats, which promise nothing. A leader that needs
    /// this node for its majority would otherwise resign, and all leases would end.
    pub(super) fn answer_heartbeats(&mut self) -> Option<Work> {
        let waiting = &mut self.raw.raft.msgs;
        let is_answer =
            |message: &mut Message| message.get_msg_type() == MessageType::MsgHeartbeatResponse;
        let answers = Vec::from_iter(waiting.extract_if(.., is_answer));
        waiting.drain(..waiting.len().saturating_sub(WAITING_MESSAGES_MAX));
        if answers.is_empty() {
            return None;
        }

        Some(Work {
            send: self.outgoing(answers),
            ..Work::default()
        })
    }

    /// Returns the messages of a leader that waits for its store. Each heartbeat would otherwise
    /// queue an empty batch, for as long as the store fails.
    pub(super) fn send_beside_save(&mut self) -> Option<Work> {
        if self.saving.is_empty() || self.raw.raft.msgs.is_empty() {
            return None;
        }

        let messages = std::mem::take(&mut self.raw.raft.msgs);
        Some(Work {
            send: self.outgoing(messages),
            ..Work::default()
        })
    }

    /// Whether a follower must take no further entries. The leader keeps sending them while the
    /// node follows by previews, and repeats them once the store works.
    pub(super) fn has_too_much_unsaved(&self) -> bool {
        let unsaved = self.raw.raft.raft_log.unstable_entries();
        !self.saving.is_empty() && unsaved.len() >= UNSAVED_MAX
    }

    /// Whether the leader must take no further request. It stays in office while a voter that it
    /// needs cannot save, and each repetition of a request would add an entry meanwhile.
    pub(super) fn has_full_backlog(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        log.last_index().saturating_sub(log.committed) >= UNCOMMITTED_MAX
    }

    /// Learns from a message of the leader whether that has committed all its entries.
    pub(super) fn note_leaders_commit(&mut self, message: &Message) {
        if message.term < self.raw.raft.term {
            return;
        }

        match message.get_msg_type() {
            MessageType::MsgAppend => {
                let last = message.index.saturating_add(message.entries.len() as u64);
                self.complete_commit = (message.commit >= last).then_some(message.commit);
            }
            MessageType::MsgSnapshot => {
                self.complete_commit = Some(message.get_snapshot().get_metadata().index);
            }
            _ => {}
        }
    }

    /// Whether the other nodes have committed all entries, and this node has not applied them. That
    /// proves that enough of them can save their state.
    pub(crate) fn is_left_behind(&self) -> bool {
        let raft = &self.raw.raft;
        let complete_commit = if raft.state == StateRole::Leader {
            let log = &raft.raft_log;
            (log.committed == log.last_index()).then_some(log.committed)
        } else {
            self.complete_commit
        };
        complete_commit.is_some_and(|commit| commit > self.newest_index())
    }
}
