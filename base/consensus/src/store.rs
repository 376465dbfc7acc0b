//! The state that Raft keeps on disk, and the interface to it.
//!
//! Invariants of every store:
//! - When `save` resolves, the batch and all earlier ones are durable. Only a lazy batch may become
//!   durable later. A crash before that keeps the whole batch or loses all of it.
//! - `load` returns the result of all batches saved so far.
//!
//! Excludes: the format on disk (`shell::redb_store`), the meaning of the bytes (`machine`).

use crate::counts::Counts;
use cluster::BoxFuture;
use cluster::ids::Incarnation;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// An entry of Raft's log, as the store keeps it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEntry {
    /// Its position in the log. The first is 1.
    pub index: u64,
    /// The term of the leader that appended the entry.
    pub term: u64,
    /// Whether it changes the set of voters, and in which encoding.
    pub kind: EntryKind,
    /// The encoded request or voter change.
    pub data: Vec<u8>,
}

/// Says how Raft interprets an entry's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntryKind {
    /// A request to the machine, or the empty first entry of a new leader.
    Normal,
    /// A change of the voters.
    ConfChange,
    /// A change of the voters, the newer encoding.
    ConfChangeV2,
}

/// The part of Raft's state that a node must never forget.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hard {
    /// The newest term seen.
    pub term: u64,
    /// The voter that got this node's vote in that term; 0 for none.
    pub vote: u64,
    /// The newest entry known to be committed.
    pub commit: u64,
}

/// The voters and learners.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Voters {
    /// The ids of the current voters.
    pub voters: Vec<u64>,
    /// Nodes that follow the log without a vote.
    pub learners: Vec<u64>,
    /// The old voters, while a change is in progress.
    pub outgoing: Vec<u64>,
    /// Voters that become learners when the change is complete.
    pub learners_next: Vec<u64>,
    /// Whether the change completes automatically.
    pub auto_leave: bool,
}

/// The state after one entry of the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotData {
    /// The index of that entry.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
    /// The voters after that entry.
    pub voters: Voters,
    /// The machine's state after that entry.
    pub machine: Vec<u8>,
}

/// Changes that become durable together, in the order of the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// The id of a new Raft state (see [`Saved::memory`]).
    pub memory: Option<u32>,
    /// The node's new incarnation.
    pub incarnation: Option<Incarnation>,
    /// Replaces the stored snapshot.
    pub snapshot: Option<SnapshotData>,
    /// Whether the snapshot replaces the whole log before this batch, for example because it came
    /// from the leader.
    pub reset_log: bool,
    /// Entries up to this one are no longer needed.
    pub compact_to: Option<u64>,
    /// New entries. Older ones with the same or a greater index are dropped.
    pub entries: Vec<LogEntry>,
    /// Replaces the stored value.
    pub hard: Option<Hard>,
    /// Replaces the stored counts.
    pub counts: Option<Counts>,
    /// Whether nothing depends on this batch. It may become durable later, with the next batch that
    /// is not lazy.
    pub lazy: bool,
}

impl Batch {
    /// Whether there is nothing to do.
    pub fn is_empty(&self) -> bool {
        *self
            == Batch {
                lazy: self.lazy,
                ..Batch::default()
            }
    }

    /// Whether it touches nothing but the end of the log, and Raft's own state.
    pub(crate) fn only_appends(&self) -> bool {
        self.memory.is_none()
            && self.incarnation.is_none()
            && self.snapshot.is_none()
            && !self.reset_log
            && self.compact_to.is_none()
    }

    /// Adds the next batch, so that one save has the effect of both.
    pub(crate) fn append(&mut self, next: Batch) {
        assert!(next.only_appends());
        if let Some(first) = next.entries.first() {
            self.entries.retain(|entry| entry.index < first.index);
        }
        self.entries.extend(next.entries);
        self.hard = next.hard.or(self.hard);
        self.counts = next.counts.or(self.counts.take());
        self.lazy &= next.lazy;
    }
}

/// Everything that a store holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Saved {
    /// The id of this Raft state: 0 for the first one, a random number for each that replaces a
    /// lost one.
    pub memory: u32,
    /// The node's last incarnation.
    pub incarnation: Incarnation,
    /// Raft's own state.
    pub hard: Hard,
    /// How often this store and those of the peers have saved. Empty below `Level::GUARDS`.
    pub counts: Counts,
    /// The newest snapshot.
    pub snapshot: SnapshotData,
    /// Entries after the last compaction, without gaps. They may begin before the snapshot.
    pub entries: Vec<LogEntry>,
}

/// Why the store failed. The node that gets this must stop, because its state may not be durable.
#[derive(Debug, thiserror::Error)]
#[error("the cluster state cannot be read or written: {0}")]
pub struct StoreError(pub String);

/// Keeps the state of Raft.
pub trait Store: Send + Sync + 'static {
    /// Reads everything. Called once, when the node starts; may block.
    fn load(&self) -> Result<Saved, StoreError>;

    /// Makes a batch durable. Calls do not overlap.
    ///
    /// # Errors
    /// If the batch may not be durable. The store must not be used after that.
    fn save(&self, batch: Batch) -> BoxFuture<'_, Result<(), StoreError>>;
}

impl Saved {
    /// Applies a batch to the state.
    pub fn apply(&mut self, batch: Batch) {
        let Batch {
            memory,
            incarnation,
            snapshot,
            reset_log,
            compact_to,
            entries,
            hard,
            counts,
            lazy: _,
        } = batch;
        self.memory = memory.unwrap_or(self.memory);
        self.incarnation = incarnation.unwrap_or(self.incarnation);
        self.hard = hard.unwrap_or(self.hard);
        if let Some(counts) = counts {
            self.counts = counts;
        }
        if let Some(snapshot) = snapshot {
            self.snapshot = snapshot;
        }

        if reset_log {
            self.entries.clear();
        }
        if let Some(to) = compact_to {
            self.entries.retain(|e| e.index > to);
        }

        if let Some(first) = entries.first() {
            let first = first.index;
            self.entries.retain(|e| e.index < first);
            self.entries.extend(entries);
        }
    }
}

/// A store in memory. A node that crashed in the simulator restarts from the same one.
#[derive(Default)]
pub struct MemoryStore {
    state: Mutex<MemoryState>,
}

#[derive(Default)]
struct MemoryState {
    /// The state that survives a crash.
    durable: Saved,
    /// The durable state with the lazy batches since then.
    newest: Saved,
    saves: u64,
}

impl MemoryStore {
    /// An empty store, for a node that has saved nothing yet.
    pub fn new() -> Self {
        Self::default()
    }

    /// A store that holds a state, as if it was restored from a backup.
    pub fn with(saved: Saved) -> Self {
        MemoryStore {
            state: Mutex::new(MemoryState {
                durable: saved.clone(),
                newest: saved,
                saves: 0,
            }),
        }
    }

    /// How many batches were saved.
    pub fn saves(&self) -> u64 {
        self.state.lock().saves
    }

    /// The machine loses power, and with it everything that was not durable.
    pub fn crash(&self) {
        let mut state = self.state.lock();
        state.newest = state.durable.clone();
    }
}

impl Store for MemoryStore {
    fn load(&self) -> Result<Saved, StoreError> {
        Ok(self.state.lock().newest.clone())
    }

    fn save(&self, batch: Batch) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async move {
            let mut state = self.state.lock();
            state.saves += 1;
            let lazy = batch.lazy;
            state.newest.apply(batch);
            if !lazy {
                state.durable = state.newest.clone();
            }
            Ok(())
        })
    }
}
