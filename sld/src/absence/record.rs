//! Carries a node's grants from one daemon to the next, as a log in the machine's memory.
//!
//! Invariants:
//! - The store has a grant before its program hears of it, or else the store is empty.
//! - A daemon continues a log only if the cluster knows of no later member in this node's place.
//!   An older version keeps no log, and a restored machine has an old one.
//!
//! Excludes: where the log lies (the daemon), and the uses of objects, which end with the daemon.

use super::grants::{Grant, Grants};
use super::{first_known, removed_nodes};
use cluster::node::Predecessor;
use cluster::{Epoch, Incarnation, View};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The log may grow to twice its last compacted size, and by this much more.
const SLACK_BYTES: usize = 64 << 10;

/// Bytes that outlive a daemon, but not its machine's memory. No call waits for a disk.
///
/// A store whose write fails must stay empty until the next `replace`.
pub trait GrantStore: Send {
    /// The bytes that the last daemon has left.
    fn load(&mut self) -> Vec<u8>;

    /// Adds bytes at the end. Returns whether the store has them.
    fn append(&mut self, bytes: &[u8]) -> bool;

    /// Replaces all bytes in one step.
    fn replace(&mut self, bytes: &[u8]);
}

/// A store in this process. Its clones share the bytes.
#[derive(Clone, Debug, Default)]
pub struct MemoryGrants(Arc<Mutex<Vec<u8>>>);

impl GrantStore for MemoryGrants {
    fn load(&mut self) -> Vec<u8> {
        self.0.lock().clone()
    }

    fn append(&mut self, bytes: &[u8]) -> bool {
        self.0.lock().extend(bytes);
        true
    }

    fn replace(&mut self, bytes: &[u8]) {
        *self.0.lock() = bytes.to_vec();
    }
}

/// The last epoch in which the node was a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LastMembership {
    epoch: Epoch,
    incarnation: Incarnation,
    removed_nodes: u64,
    /// The first of the node's epochs with that many removed nodes, if it has seen fewer.
    last_removal: Epoch,
}

/// One entry of the log. A daemon ignores a log with an entry that it does not know.
#[derive(Debug, Serialize, Deserialize)]
enum GrantEntry {
    /// The first entry. The log has all grants of later epochs.
    KnownAfter(Epoch),
    Member(LastMembership),
    Grant(Epoch, Grant),
}

impl GrantEntry {
    fn append_to(&self, mut bytes: Vec<u8>) -> Vec<u8> {
        postcard::to_extend(self, &mut bytes).expect("postcard can encode an entry");
        bytes
    }
}

/// Reads a log. `None` if it is empty or damaged.
fn replay(log: &[u8]) -> Option<(LastMembership, Grants)> {
    let (GrantEntry::KnownAfter(start), mut rest) = postcard::take_from_bytes(log).ok()? else {
        return None;
    };
    let mut grants = Grants::default();
    grants.begin_epoch(Epoch(start.0.checked_add(1)?));

    let mut last = None;
    while !rest.is_empty() {
        let entry;
        (entry, rest) = postcard::take_from_bytes(rest).ok()?;
        match entry {
            GrantEntry::KnownAfter(_) => return None,
            GrantEntry::Member(membership) => last = Some(membership),
            GrantEntry::Grant(epoch, grant) if epoch > start => {
                grants.begin_epoch(epoch);
                grants.note(grant);
            }
            GrantEntry::Grant(..) => {}
        }
    }
    Some((last?, grants))
}

/// The grants of this daemon and of its predecessors.
pub(crate) struct GrantRecord {
    store: Box<dyn GrantStore>,
    grants: Grants,
    /// `None` until this daemon is a member.
    last: Option<LastMembership>,
    /// Whether this process has returned from the past. Its predecessor proves nothing then.
    has_forgotten: bool,
    /// The number of bytes that the log may gain before its next compaction.
    spare_bytes: usize,
}

impl GrantRecord {
    pub(crate) fn new(store: Box<dyn GrantStore>) -> GrantRecord {
        GrantRecord {
            store,
            grants: Grants::default(),
            last: None,
            has_forgotten: false,
            spare_bytes: 0,
        }
    }

    /// Forgets all if this process has returned from the past. See [`cluster::Cluster::own_since`].
    pub(crate) fn check_memory(&mut self, own_since: Incarnation) {
        if self.last.is_some_and(|last| last.incarnation < own_since) {
            self.last = None;
            self.has_forgotten = true;
            self.grants = Grants::default();
            self.store.replace(&[]);
        }
    }

    /// Follows a view in which this node is a member.
    pub(crate) fn follow(&mut self, view: &View, predecessor: Option<Predecessor>) {
        let is_first = self.last.is_none();
        if is_first {
            let predecessor = predecessor.filter(|_| !self.has_forgotten);
            self.inherit(view.epoch(), predecessor);
            self.grants
                .begin_epoch(first_known(view.epoch(), predecessor));
            self.grants.begin_epoch(view.epoch());
        }

        let removed_nodes = removed_nodes(&view.config);
        let membership = LastMembership {
            epoch: view.epoch(),
            incarnation: view.config.life_of(view.me).1,
            removed_nodes,
            last_removal: match self.last {
                Some(last) if last.removed_nodes == removed_nodes => last.last_removal,
                Some(_) => view.epoch(),
                None => Epoch(0),
            },
        };
        if self.last.replace(membership) == Some(membership) {
            return;
        }

        // A store that has failed gets another try in each epoch.
        if is_first || !self.append(&GrantEntry::Member(membership)) {
            self.compact();
        }
    }

    fn inherit(&mut self, first: Epoch, predecessor: Option<Predecessor>) {
        if let Some(predecessor) = predecessor
            && let Some((last, grants)) = replay(&self.store.load())
            && last.incarnation == predecessor.incarnation
            && (predecessor.recovered..first).contains(&last.epoch)
        {
            self.last = Some(last);
            self.grants = grants;
        }
    }

    /// Dates the further grants with this epoch.
    pub(crate) fn begin_epoch(&mut self, epoch: Epoch) {
        self.grants.begin_epoch(epoch);
    }

    /// Notes a grant, also for the next daemon.
    pub(crate) fn note(&mut self, grant: Grant) {
        if let Some(epoch) = self.grants.note(grant) {
            self.append(&GrantEntry::Grant(epoch, grant));
        }
    }

    /// Notes a grant for this daemon alone. Only a planted bug does that.
    pub(crate) fn note_without_store(&mut self, grant: Grant) {
        self.grants.note(grant);
    }

    /// The grants of the epochs after this one. `None` if some of them may be forgotten.
    pub(crate) fn after(&self, epoch: Epoch) -> Option<Vec<Grant>> {
        self.grants.after(epoch)
    }

    /// Whether a node has left the cluster after an epoch, and has taken its grants with it.
    pub(crate) fn has_removal_after(&self, epoch: Epoch) -> bool {
        self.last.is_some_and(|last| last.last_removal > epoch)
    }

    /// Stores an entry whose change the tables have already. Returns false if the store refuses it.
    fn append(&mut self, entry: &GrantEntry) -> bool {
        let bytes = entry.append_to(Vec::new());
        if bytes.len() > self.spare_bytes {
            self.compact();
            return true;
        }
        self.spare_bytes -= bytes.len();
        self.store.append(&bytes)
    }

    fn compact(&mut self) {
        let mut log = Vec::new();
        if let Some((last, start)) = self.last.zip(self.grants.known_after()) {
            log = GrantEntry::KnownAfter(start).append_to(log);
            for (epoch, grant) in self.grants.dated() {
                log = GrantEntry::Grant(epoch, grant).append_to(log);
            }
            log = GrantEntry::Member(last).append_to(log);
        }
        self.store.replace(&log);
        self.spare_bytes = log.len() + SLACK_BYTES;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::ObjectId;
    use crate::locks::{LockKind, LockRange, LockSpace, LockTarget};
    use cluster::testing::test_config;
    use cluster::{Layer, NodeId};

    /// The daemon of `first_daemon`, as the cluster remembers it.
    const FIRST: Predecessor = Predecessor {
        incarnation: Incarnation(1),
        recovered: Epoch(10),
    };

    fn view(epoch: u64, incarnation: u64) -> View {
        let me = NodeId(1);
        let mut config = test_config(3, 2, 1000);
        config.epoch = Epoch(epoch);
        config.nodes.get_mut(&me).unwrap().incarnation = Incarnation(incarnation);
        View {
            me,
            config: config.into(),
            recovered: Layer::Fs,
            member: true,
        }
    }

    fn grant(file: u64) -> Grant {
        Grant {
            target: LockTarget {
                object: ObjectId::Inode(file),
                space: LockSpace::Flock,
            },
            kind: LockKind::Write,
            range: LockRange::ALL,
        }
    }

    /// A daemon that has got one lock in epoch 10.
    fn first_daemon() -> (GrantRecord, MemoryGrants) {
        let store = MemoryGrants::default();
        let mut record = GrantRecord::new(Box::new(store.clone()));
        record.follow(&view(10, 1), None);
        record.note(grant(7));
        (record, store)
    }

    fn next_daemon(store: &MemoryGrants, view: &View, predecessor: Predecessor) -> GrantRecord {
        let mut record = GrantRecord::new(Box::new(store.clone()));
        record.follow(view, Some(predecessor));
        record
    }

    #[test]
    fn grants_outlive_several_daemons() {
        let (_, store) = first_daemon();
        next_daemon(&store, &view(20, 2), FIRST).note(grant(8));
        let second = Predecessor {
            incarnation: Incarnation(2),
            ..FIRST
        };

        let third = next_daemon(&store, &view(30, 3), second);
        assert_eq!(third.after(Epoch(8)), None);
        assert_eq!(third.after(Epoch(9)), Some(vec![grant(7), grant(8)]));
        assert_eq!(third.after(Epoch(10)), Some(vec![grant(8)]));
    }

    #[test]
    fn a_log_with_a_gap_proves_nothing() {
        let older_version = Predecessor {
            incarnation: Incarnation(2),
            ..FIRST
        };
        let later_self = Predecessor {
            recovered: Epoch(11),
            ..FIRST
        };
        for predecessor in [older_version, later_self] {
            let (_, store) = first_daemon();
            let record = next_daemon(&store, &view(20, 3), predecessor);
            assert_eq!(record.after(Epoch(18)), None, "{predecessor:?}");
        }
    }

    #[test]
    fn a_new_node_has_granted_nothing() {
        let nobody = Predecessor {
            incarnation: Incarnation(0),
            recovered: Epoch(0),
        };
        let mut record = next_daemon(&MemoryGrants::default(), &view(20, 1), nobody);
        assert_eq!(record.after(Epoch(5)), Some(Vec::new()));

        record.check_memory(Incarnation(2));
        record.follow(&view(30, 2), Some(nobody));
        assert_eq!(record.after(Epoch(5)), None);
    }

    #[test]
    fn a_torn_log_proves_nothing() {
        let (_, store) = first_daemon();
        store.0.lock().pop();
        assert_eq!(
            next_daemon(&store, &view(20, 2), FIRST).after(Epoch(9)),
            None
        );
    }

    #[test]
    fn old_memory_proves_nothing() {
        let (mut record, store) = first_daemon();
        record.check_memory(Incarnation(2));
        assert_eq!(record.after(Epoch(9)), None);
        assert_eq!(
            next_daemon(&store, &view(20, 3), FIRST).after(Epoch(9)),
            None
        );
    }

    #[test]
    fn the_next_daemon_misses_a_removed_node() {
        let (_, store) = first_daemon();
        let mut later = view(20, 2);
        Arc::make_mut(&mut later.config).nodes.remove(&NodeId(3));
        let record = next_daemon(&store, &later, FIRST);
        assert!(record.has_removal_after(Epoch(10)));
        assert!(!record.has_removal_after(Epoch(20)));
    }

    #[test]
    fn compactions_bound_the_log() {
        let (mut record, mut store) = first_daemon();
        for epoch in 11..60 {
            record.follow(&view(epoch, 1), None);
            record.begin_epoch(Epoch(epoch));
            for file in epoch..epoch + 500 {
                record.note(grant(file));
            }
        }
        assert!(store.load().len() < 2 * SLACK_BYTES);

        let next = next_daemon(&store, &view(60, 2), FIRST);
        for epoch in (8..60).map(Epoch) {
            assert_eq!(next.after(epoch), record.after(epoch));
        }
    }
}
