//! One node's record of the losses in its cluster.
//!
//! A node lists its own losses with their files. Of every node it keeps a *mark*: the last loss,
//! and the time up to which an administrator has acknowledged the losses. Nodes exchange only
//! marks. A node can lose data while it has no majority, so the replicated configuration cannot
//! hold them.
//!
//! Invariants:
//! - Marks only grow, so nodes agree whatever the order of their exchanges.
//! - An acknowledgement covers only the losses that its node knew, and the earlier ones of the same
//!   nodes.
//! - The bounds drop details, but never the alarm.
//! - A loss of stores ends with its file, and that of a repair with its report. That never ends or
//!   hides another loss.

use super::{Cause, Loss};
use cluster::{FsId, NodeId, VecMap};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, VecDeque};

/// The maximum number of a node's own losses in its record.
const LOSSES_MAX: usize = 64;
/// The maximum number of further losses that concern the stores of one file each.
const STORE_LOSSES_MAX: usize = 256;
/// The maximum number of files in all these losses.
const FILES_MAX: usize = 2000;
/// The maximum length of a path in bytes. A longer one loses its beginning.
const PATH_BYTES_MAX: usize = 512;
/// The maximum number of marks.
const MARKS_MAX: usize = 256;
/// For this long, a further report about a file belongs to the same loss.
const SAME_LOSS_MS: u64 = 10_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Mark {
    /// The node's last loss, without files.
    last: Loss,
    /// The time of the last loss that is acknowledged.
    acknowledged_ms: u64,
}

impl Mark {
    fn is_open(&self) -> bool {
        self.last.time_ms > self.acknowledged_ms
    }
}

/// The marks of the nodes that have ever lost data. They name no file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marks(VecMap<NodeId, Mark>);

impl Marks {
    /// Whether no node has ever lost data.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The last loss of each node, unless it is acknowledged.
    pub fn open(&self) -> impl Iterator<Item = (NodeId, &Loss)> {
        self.0
            .iter()
            .filter(|(_, mark)| mark.is_open())
            .map(|(node, mark)| (*node, &mark.last))
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    loss: Loss,
    /// Whether the node has looked for the paths of the files.
    is_named: bool,
}

/// The record of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    marks: Marks,
    /// This node's losses that are not acknowledged, oldest first.
    own: VecDeque<Entry>,
    /// The keys of the last losses, acknowledged or not.
    keys: VecDeque<String>,
    /// The newest loss of this node that `own` has dropped or never had. Only an administrator can
    /// end it.
    #[serde(default)]
    unlisted: Option<Loss>,
}

impl Record {
    /// The marks of all nodes.
    pub fn marks(&self) -> &Marks {
        &self.marks
    }

    /// This node's losses that are not acknowledged, oldest first.
    pub fn own(&self) -> impl Iterator<Item = &Loss> {
        self.own.iter().map(|entry| &entry.loss)
    }

    /// The number of these losses. An open mark counts as one if the record has lost its details.
    pub fn open_count(&self, me: NodeId) -> usize {
        let has_open_mark = self.marks.0.get(&me).is_some_and(Mark::is_open);
        self.own.len().max(usize::from(has_open_mark))
    }

    /// Those of them whose paths the node has yet to find.
    pub fn unnamed(&self) -> impl Iterator<Item = &Loss> {
        self.own
            .iter()
            .filter(|entry| !entry.is_named)
            .map(|entry| &entry.loss)
    }

    /// The inodes whose data a running daemon has lost a moment ago, unless an administrator has
    /// acknowledged that. The disks refuse a large file group by group, and each group causes a
    /// report.
    pub fn just_listed(&self, fs: &str, now_ms: u64) -> BTreeSet<u64> {
        self.own()
            .filter(|loss| (loss.cause == Cause::CutOff || loss.by_revert) && !loss.of_locks)
            .filter(|loss| loss.fs.as_deref() == Some(fs))
            .filter(|loss| loss.time_ms.abs_diff(now_ms) < SAME_LOSS_MS)
            .flat_map(|loss| &loss.files)
            .map(|file| file.inode)
            .collect()
    }

    /// Adds a loss of this node, and returns it as recorded. Several processes can find the same
    /// loss, and then give it the same key. Returns `None` if the record has had that key.
    pub fn add(
        &mut self,
        me: NodeId,
        name: &str,
        mut loss: Loss,
        key: Option<String>,
    ) -> Option<Loss> {
        if key.as_ref().is_some_and(|key| self.keys.contains(key)) {
            return None;
        }

        self.keys.extend(key);
        self.keys
            .drain(..self.keys.len().saturating_sub(LOSSES_MAX));
        self.keep_unlisted_mark(me);
        let mark = self.marks.0.entry(me).or_default();

        // A clock that has gone back must not make the loss look acknowledged.
        loss.time_ms = loss.time_ms.max(mark.last.time_ms.saturating_add(1));
        loss.node = name.into();
        mark.last = Loss {
            files: Vec::new(),
            ..loss.clone()
        };
        self.own.push_back(Entry {
            loss: loss.clone(),
            is_named: loss.files.is_empty(),
        });
        self.drop_oldest_like(me, loss.cause);

        let mut free_space = FILES_MAX;
        for Entry { loss, .. } in self.own.iter_mut().rev() {
            loss.files.truncate(free_space);
            free_space -= loss.files.len();
        }
        Some(loss)
    }

    /// Keeps the number of losses within its bound. Losses of stores have a bound of their own, so
    /// that a full volume does not push out the report of a crash.
    fn drop_oldest_like(&mut self, me: NodeId, cause: Cause) {
        let is_alike = |entry: &Entry| entry.loss.cause.is_of_stores() == cause.is_of_stores();
        let max = if cause.is_of_stores() {
            STORE_LOSSES_MAX
        } else {
            LOSSES_MAX
        };
        if self.own.iter().filter(|entry| is_alike(entry)).count() > max
            && let Some(oldest) = self.own.iter().position(is_alike)
            && let Some(Entry { mut loss, .. }) = self.own.remove(oldest)
        {
            loss.files.clear();
            if cause.is_of_stores()
                && let Some(earlier) = self.unlisted_stores(me)
            {
                loss.file_count = earlier.file_count.map(|count| count + 1);
                loss.fs.take_if(|fs| Some(&*fs) != earlier.fs.as_ref());
            }
            self.unlisted = self.unlisted.take().max(Some(loss));
        }
    }

    /// One loss that counts the files with lost stores for which the record has had no slot, unless
    /// it is acknowledged.
    pub fn unlisted_stores(&self, me: NodeId) -> Option<&Loss> {
        let acknowledged_ms = self.marks.0.get(&me)?.acknowledged_ms;
        let unlisted = self.unlisted.as_ref()?;
        (unlisted.cause.is_of_stores() && unlisted.time_ms > acknowledged_ms).then_some(unlisted)
    }

    /// Call this before this node's mark changes. After a loss of its record, the node has that
    /// mark only from the others.
    fn keep_unlisted_mark(&mut self, me: NodeId) {
        let Some(Mark { last, .. }) = self.marks.0.get(&me).filter(|mark| mark.is_open()) else {
            return;
        };
        if self.own().all(|loss| loss.time_ms != last.first_time_ms()) {
            self.unlisted = self.unlisted.take().max(Some(last.clone()));
        }
    }

    /// This node's losses of the stores into the files with an inode number.
    pub fn lost_stores(&self, fs: FsId, inode: u64) -> impl Iterator<Item = &Loss> {
        self.own()
            .filter(move |loss| loss.cause.is_of_stores() && loss.fs_id == Some(fs))
            .filter(move |loss| loss.files.iter().any(|file| file.inode == inode))
    }

    /// Ends the loss with this time, because the file with the lost stores is gone, or because the
    /// repair has listed its files. Returns that loss, if the record still had it.
    pub fn end(&mut self, me: NodeId, time_ms: u64) -> Option<Loss> {
        let may_end = |cause: Cause| cause.is_of_stores() || cause == Cause::Repair;
        let is_meant = |loss: &Loss| loss.time_ms == time_ms && may_end(loss.cause);
        let at = self.own().position(is_meant)?;
        self.keep_unlisted_mark(me);
        let ended = self.own.remove(at)?.loss;

        let mark = self.marks.0.entry(me).or_default();
        let listed = self.own.iter().map(|entry| &entry.loss);
        let newest = listed
            .chain(&self.unlisted)
            .filter(|loss| loss.time_ms > mark.acknowledged_ms)
            .max_by_key(|loss| loss.first_time_ms());
        match newest {
            None => mark.acknowledged_ms = mark.acknowledged_ms.max(mark.last.time_ms),
            Some(loss) if loss.first_time_ms() == mark.last.first_time_ms() => {}
            Some(loss) => {
                mark.last = Loss {
                    time_ms: mark.last.time_ms.saturating_add(1),
                    original_time_ms: Some(loss.first_time_ms()),
                    files: Vec::new(),
                    ..loss.clone()
                };
            }
        }
        Some(ended)
    }

    /// Gives the files of a loss their paths, in their order.
    pub fn name(&mut self, time_ms: u64, paths: Vec<Option<String>>) {
        let Some(entry) = self
            .own
            .iter_mut()
            .find(|entry| entry.loss.time_ms == time_ms)
        else {
            return;
        };
        entry.is_named = true;
        for (file, path) in entry.loss.files.iter_mut().zip(paths) {
            file.path = path.map(shorten);
        }
    }

    /// Adds what another node knows.
    pub fn merge(&mut self, me: NodeId, theirs: &Marks) {
        for (node, their) in &theirs.0 {
            let mark = self.marks.0.entry(*node).or_default();
            mark.acknowledged_ms = mark.acknowledged_ms.max(their.acknowledged_ms);
            if rank(&their.last) > rank(&mark.last) {
                mark.last = their.last.clone();
            }
        }

        while self.marks.0.len() > MARKS_MAX {
            let least = self
                .marks
                .0
                .iter()
                .min_by_key(|(_, mark)| (mark.is_open(), mark.last.time_ms))
                .map(|(node, _)| *node);
            self.marks.0.retain(|node, _| Some(*node) != least);
        }

        let acknowledged_ms = self.marks.0.get(&me).map_or(0, |mark| mark.acknowledged_ms);
        self.own
            .retain(|entry| entry.loss.time_ms > acknowledged_ms);
    }

    /// Acknowledges all losses that this node knows. Returns the last one of each node.
    pub fn acknowledge(&mut self) -> Vec<Loss> {
        let open = self.marks.open().map(|(_, loss)| loss.clone()).collect();
        for mark in self.marks.0.values_mut() {
            mark.acknowledged_ms = mark.acknowledged_ms.max(mark.last.time_ms);
        }
        self.own.clear();
        open
    }
}

/// The order of a node's marks. An older daemon returns a new cause as unknown, which must not
/// replace that cause.
fn rank(loss: &Loss) -> (u64, bool, &Loss) {
    (loss.time_ms, loss.cause != Cause::Unknown, loss)
}

fn shorten(path: String) -> String {
    if path.len() <= PATH_BYTES_MAX {
        return path;
    }
    let tail = (path.len() - PATH_BYTES_MAX..).find_map(|start| path.get(start..));
    format!("...{}", tail.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::losses::{LockHolder, LostFile};

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    #[test]
    fn a_mark_outlives_its_unsaved_record() {
        let mut unsaved = Record::default();
        unsaved.add(A, "a", loss(5, 1), None);

        let mut next = Record::default();
        next.merge(A, unsaved.marks());
        assert_eq!([next.open_count(A), next.open_count(B)], [1, 0]);
        next.acknowledge();
        assert_eq!(next.open_count(A), 0);
    }

    fn loss(time_ms: u64, files: usize) -> Loss {
        let holders = vec![
            LockHolder {
                pid: u32::MAX,
                command: Some("\\xff".repeat(15))
            };
            super::super::HOLDERS_MAX
        ];
        Loss::of(
            time_ms,
            Cause::Crash,
            "data",
            vec![
                LostFile {
                    holders,
                    ..LostFile::default()
                };
                files
            ],
        )
    }

    fn open(record: &Record) -> Vec<u64> {
        record
            .marks()
            .open()
            .map(|(_, loss)| loss.time_ms)
            .collect()
    }

    #[test]
    fn acknowledgements_spare_unknown_losses() {
        let mut a = Record::default();
        let mut b = Record::default();
        a.add(A, "a", loss(10, 1), None);
        b.merge(B, a.marks());
        assert!(
            b.marks().open().all(|(_, loss)| loss.files.is_empty()),
            "only the node itself has the names"
        );

        // The clock of this node has gone back.
        a.add(A, "a", loss(5, 1), None);
        assert_eq!((b.acknowledge().len(), open(&b)), (1, vec![]));
        a.merge(A, b.marks());
        b.merge(B, a.marks());
        assert_eq!(
            (open(&a), open(&b), a.own().count()),
            (vec![11], vec![11], 1)
        );
    }

    #[test]
    fn absent_nodes_revive_no_acknowledged_loss() {
        let mut a = Record::default();
        let mut b = Record::default();
        a.add(A, "a", loss(10, 1), Some("key".into()));
        b.merge(B, a.marks());
        b.acknowledge();
        b.merge(B, a.marks());
        a.merge(A, b.marks());
        assert_eq!(a.add(A, "a", loss(20, 1), Some("key".into())), None);
        assert_eq!((open(&a), open(&b), a.own().count()), (vec![], vec![], 0));
    }

    #[test]
    fn only_a_fresh_loss_absorbs_reports() {
        let mut record = Record::default();
        let of_data = Loss {
            cause: Cause::CutOff,
            ..loss(10, 1)
        };
        let of_locks = Loss {
            of_locks: true,
            ..of_data.clone()
        };
        record.add(A, "a", of_locks, None);
        record.add(A, "a", loss(10, 1), None);
        assert!(record.just_listed("data", 20).is_empty());

        record.add(A, "a", of_data, None);
        assert_eq!(record.just_listed("data", 20), [0].into());
        assert!(record.just_listed("other", 20).is_empty());
        assert!(record.just_listed("data", 20 + SAME_LOSS_MS).is_empty());

        record.acknowledge();
        assert!(record.just_listed("data", 20).is_empty());
    }

    fn add_stores(record: &mut Record, time_ms: u64) -> u64 {
        let stores = Loss {
            cause: Cause::NoSpace,
            ..loss(time_ms, 1)
        };
        record.add(A, "a", stores, None).unwrap().time_ms
    }

    fn shown(record: &Record) -> Vec<(Cause, u64)> {
        let open = record.marks().open();
        Vec::from_iter(open.map(|(_, loss)| (loss.cause, loss.first_time_ms())))
    }

    #[test]
    fn ended_stores_uncover_the_earlier_loss() {
        let mut a = Record::default();
        let mut b = Record::default();
        let first = add_stores(&mut a, 10);
        let second = add_stores(&mut a, 20);
        b.merge(B, a.marks());
        a.end(A, second);
        b.merge(B, a.marks());
        assert_eq!(shown(&b), [(Cause::NoSpace, 10)]);
        a.end(A, first);
        b.merge(B, a.marks());
        assert_eq!(shown(&b), []);

        a.add(A, "a", loss(30, 1), None);
        let third = add_stores(&mut a, 40);
        assert_eq!(a.end(A, 30), None, "a crash does not end by itself");
        a.end(A, third);
        b.merge(B, a.marks());
        assert_eq!(shown(&b), [(Cause::Crash, 30)]);

        b.acknowledge();
        a.merge(A, b.marks());
        assert_eq!((shown(&a), a.own().count()), (vec![], 0));
    }

    #[test]
    fn ended_stores_acknowledge_no_unlisted_loss() {
        let mut full = Record::default();
        let times = Vec::from_iter((0..=STORE_LOSSES_MAX).map(|_| add_stores(&mut full, 10)));
        for time_ms in times {
            full.end(A, time_ms);
        }
        assert_eq!(shown(&full), [(Cause::NoSpace, 10)]);

        // This node has lost its record, and knows of its crash from another node.
        let mut before = Record::default();
        before.add(A, "a", loss(10, 1), None);
        let mut wiped = Record::default();
        wiped.merge(A, before.marks());
        let time_ms = add_stores(&mut wiped, 20);
        wiped.end(A, time_ms);
        assert_eq!(shown(&wiped), [(Cause::Crash, 10)]);
    }

    #[test]
    fn older_daemons_erase_no_cause() {
        let mut a = Record::default();
        add_stores(&mut a, 10);
        let text = serde_json::to_string(a.marks()).unwrap();
        let echo: Marks = serde_json::from_str(&text.replace("no_space", "unknown")).unwrap();
        let mut b = Record::default();
        b.merge(B, &echo);
        b.merge(B, a.marks());
        a.merge(A, &echo);
        assert_eq!([shown(&a), shown(&b)], [[(Cause::NoSpace, 10)]; 2]);
    }

    #[test]
    fn the_record_fits_into_one_message() {
        let mut record = Record::default();
        for _ in 0..2 * STORE_LOSSES_MAX {
            add_stores(&mut record, 0);
        }
        for n in 0..3 * LOSSES_MAX as u64 {
            let added = record
                .add(A, "a", loss(n, 1500), Some(n.to_string()))
                .unwrap();
            if n >= 3 * LOSSES_MAX as u64 - 2 {
                record.name(
                    added.time_ms,
                    vec![Some("\"ä".repeat(2000)); added.files.len()],
                );
            }
        }

        assert_eq!(
            (record.own().count(), record.keys.len()),
            (LOSSES_MAX + STORE_LOSSES_MAX, LOSSES_MAX)
        );
        assert_eq!(
            record
                .own()
                .last()
                .map(|loss| (loss.file_count, loss.files.len())),
            Some((Some(1500), 1000))
        );
        assert!(
            serde_json::to_vec(&record).unwrap().len() < cluster::transport::MESSAGE_BYTES_MAX / 2
        );
    }
}
