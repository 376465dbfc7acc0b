//! The store on disk: one `redb` file in the state directory.
//!
//! Tables: `log` (index → entry, `postcard`) and `meta` (name → value, `postcard`): `version`,
//! `memory`, `incarnation`, `hard`, `counts`, `snapshot`. A batch is one transaction.
//!
//! Excludes: the search for damage (`integrity`).

mod legacy;

use super::patient_file::{Patience, PatientFile, WriteFailure};
use crate::counts::Counts;
use crate::store::{Batch, Hard, LogEntry, Saved, SnapshotData, Store, StoreError};
use cluster::ids::Incarnation;
use cluster::{BoxFuture, watch};
use redb::{
    Database, Durability, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
pub(super) const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
/// Version of the tables' contents.
const VERSION: u32 = 4;

/// The store on disk.
pub struct RedbStore {
    database: Arc<Database>,
    patience: Arc<Patience>,
}

impl Drop for RedbStore {
    fn drop(&mut self) {
        // A write that is still being repeated would keep the daemon from exiting.
        self.patience.is_on.store(false, Ordering::Release);
    }
}

fn failed(e: impl std::fmt::Display) -> StoreError {
    StoreError(e.to_string())
}

fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, StoreError> {
    postcard::to_vec(value).map_err(failed)
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, StoreError> {
    postcard::from_bytes(bytes).map_err(|error| failed(cluster::undecodable(error)))
}

impl RedbStore {
    /// Opens the file, or creates it. This call blocks.
    pub fn open(path: &Path) -> Result<Self, StoreError> {
        let at = |e: redb::DatabaseError| StoreError(format!("{}: {e}", path.display()));
        let mut options = std::fs::OpenOptions::new();
        let file = options
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)
            .map_err(|e| at(e.into()))?;
        let patience = Arc::<Patience>::default();
        let file = PatientFile::new(file, Arc::clone(&patience)).map_err(at)?;
        let mut database = Database::builder().create_with_backend(file).map_err(at)?;

        // This also mends the record of free pages, which is no damage to the contents.
        database.check_integrity().map_err(at)?;
        let write = begin(&database)?;
        {
            let mut log = write.open_table(LOG).map_err(failed)?;
            let mut meta = write.open_table(META).map_err(failed)?;
            let version = meta
                .get("version")
                .map_err(failed)?
                .map(|v| decode::<u32>(v.value()))
                .transpose()?;
            match version {
                Some(1) => legacy::upgrade_first(&mut log)?,
                None | Some(2..=VERSION) => {}
                Some(other) => {
                    let text = format!(
                        "{} is of version {other}, this program reads versions 1 to {VERSION}",
                        path.display()
                    );
                    return Err(StoreError(text));
                }
            }

            // The tables are the same. But an older program would not know newer commands in the
            // log, so this keeps it out.
            meta.insert("version", encode(&VERSION)?.as_slice())
                .map_err(failed)?;
        }

        write.commit().map_err(failed)?;
        Ok(RedbStore {
            database: Arc::new(database),
            patience,
        })
    }

    /// From now on, a write that fails is repeated until it succeeds. The returned receiver shows
    /// the error meanwhile.
    pub fn repeat_failed_writes(&self) -> watch::Receiver<Option<WriteFailure>> {
        self.patience.is_on.store(true, Ordering::Release);
        self.patience.failure.subscribe()
    }

    /// Makes a batch durable, in the calling thread.
    pub fn save_blocking(&self, batch: Batch) -> Result<(), StoreError> {
        save(&self.database, batch)
    }
}

/// Begins a transaction that commits in two phases. After a crash, `redb` would otherwise take a
/// damaged commit for an unfinished one, and silently drop it with the vote that it holds.
fn begin(database: &Database) -> Result<WriteTransaction, StoreError> {
    let mut write = database.begin_write().map_err(failed)?;
    write.set_two_phase_commit(true);
    Ok(write)
}

fn save(database: &Database, batch: Batch) -> Result<(), StoreError> {
    let Batch {
        memory,
        incarnation,
        snapshot,
        reset_log,
        compact_to,
        entries,
        hard,
        counts,
        lazy,
    } = batch;

    let mut write = begin(database)?;
    if lazy {
        write.set_durability(Durability::None).map_err(failed)?;
    }
    {
        let mut meta = write.open_table(META).map_err(failed)?;
        let mut put = |name: &str, value: Vec<u8>| {
            meta.insert(name, value.as_slice())
                .map(|_| ())
                .map_err(failed)
        };
        if let Some(memory) = &memory {
            put("memory", encode(memory)?)?;
        }
        if let Some(incarnation) = &incarnation {
            put("incarnation", encode(incarnation)?)?;
        }
        if let Some(snapshot) = &snapshot {
            put("snapshot", encode(snapshot)?)?;
        }
        if let Some(hard) = &hard {
            put("hard", encode(hard)?)?;
        }
        if let Some(counts) = &counts {
            put("counts", encode(counts)?)?;
        }

        let mut log = write.open_table(LOG).map_err(failed)?;
        if reset_log {
            log.retain(|_, _| false).map_err(failed)?;
        }
        if let Some(to) = compact_to {
            log.retain_in(..=to, |_, _| false).map_err(failed)?;
        }

        if let Some(first) = entries.first() {
            log.retain_in(first.index.., |_, _| false).map_err(failed)?;
        }
        for entry in &entries {
            log.insert(entry.index, encode(entry)?.as_slice())
                .map_err(failed)?;
        }
    }

    write.commit().map_err(failed)
}

impl Store for RedbStore {
    fn load(&self) -> Result<Saved, StoreError> {
        let read = self.database.begin_read().map_err(failed)?;
        let meta = read.open_table(META).map_err(failed)?;
        let get = |name: &str| meta.get(name).map_err(failed);
        let mut saved = Saved {
            memory: get("memory")?.map_or(Ok(0), |v| decode(v.value()))?,
            incarnation: get("incarnation")?.map_or(Ok(Incarnation(0)), |v| decode(v.value()))?,
            hard: get("hard")?.map_or(Ok(Hard::default()), |v| decode(v.value()))?,
            counts: get("counts")?.map_or(Ok(Counts::default()), |v| decode(v.value()))?,
            snapshot: get("snapshot")?
                .map_or_else(|| Ok(SnapshotData::default()), |v| decode(v.value()))?,
            entries: Vec::new(),
        };

        for item in read
            .open_table(LOG)
            .map_err(failed)?
            .iter()
            .map_err(failed)?
        {
            let (index, entry) = item.map_err(failed)?;
            let entry: LogEntry = decode(entry.value())?;
            if entry.index != index.value() {
                return Err(StoreError(format!(
                    "entry {} of the log is in the place of {}",
                    entry.index,
                    index.value()
                )));
            }
            saved.entries.push(entry);
        }

        Ok(saved)
    }

    fn save(&self, batch: Batch) -> BoxFuture<'_, Result<(), StoreError>> {
        let database = Arc::clone(&self.database);
        Box::pin(async move {
            tokio::task::spawn_blocking(move || save(&database, batch))
                .await
                .map_err(failed)?
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::decode_machine;
    use crate::raft::refound::newest;
    use crate::store::EntryKind;

    /// Logs of random commands that a release has applied (`tests/formats/logs.sh`). `version` is
    /// that of its store.
    #[track_caller]
    fn reach_their_writers_state(commit: &str, version: u32) {
        let file = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join(format!("../../tests/formats/{commit}.logs"));
        type Encoded = Vec<u8>;
        let logs: Vec<(Encoded, Vec<Encoded>, Encoded)> =
            decode(&std::fs::read(file).unwrap()).unwrap();
        assert!(!logs.is_empty());

        for (number, (machine, entries, last)) in logs.into_iter().enumerate() {
            let dir = tempfile::tempdir().unwrap();
            let open = || RedbStore::open(&dir.path().join("raft.redb")).unwrap();
            let entries = (2..).zip(entries).map(|(index, data)| LogEntry {
                index,
                term: 1,
                kind: EntryKind::Normal,
                data,
            });
            let snapshot = Some(SnapshotData {
                index: 1,
                term: 1,
                machine,
                ..SnapshotData::default()
            });
            let store = open();

            store
                .save_blocking(Batch {
                    snapshot,
                    entries: entries.collect(),
                    ..Batch::default()
                })
                .unwrap();

            let write = begin(&store.database).unwrap();
            write
                .open_table(META)
                .unwrap()
                .insert("version", encode(&version).unwrap().as_slice())
                .unwrap();
            write.commit().unwrap();
            drop(store);

            for start in 1..=2 {
                let replayed = newest(&open().load().unwrap()).unwrap();
                assert_eq!(
                    replayed,
                    decode_machine(&last).unwrap().config,
                    "log {number} of {commit}, start {start}"
                );
            }
        }
    }

    #[test]
    fn logs_of_format_1_keep_their_meaning() {
        reach_their_writers_state("f4a07df", 1);
    }

    #[test]
    fn logs_of_later_releases_keep_their_meaning() {
        for commit in ["03c99a0", "0b7413b", "661ac2e"] {
            reach_their_writers_state(commit, 4);
        }
    }
    use cluster::prng::Prng;

    /// The log grows and is compacted in each round, so that `redb` shrinks. It then doubles from
    /// there, so the file approaches twice the size of the largest log in small steps.
    #[test]
    fn restarts_neither_shrink_nor_inflate_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("raft.redb");
        let mut lengths = Vec::new();
        for round in 0..40_u64 {
            let store = RedbStore::open(&path).unwrap();
            let entry = |number: u64| LogEntry {
                index: round * 100 + number,
                term: 1,
                kind: EntryKind::Normal,
                data: vec![7; 20_000],
            };
            let growth = Batch {
                entries: (1..=100).map(entry).collect(),
                ..Batch::default()
            };
            let compaction = Batch {
                reset_log: true,
                ..Batch::default()
            };
            for batch in [growth, compaction.clone(), compaction] {
                store.save_blocking(batch).unwrap();
            }
            lengths.push(path.metadata().unwrap().len());

            drop(store);
            lengths.push(path.metadata().unwrap().len());
            assert_eq!(crate::shell::integrity::damage(&path).unwrap(), None);
        }

        assert!(lengths.is_sorted(), "{lengths:?}");
        assert_eq!(lengths[72], lengths[79], "{lengths:?}");
    }

    #[test]
    fn redb_and_memory_stores_agree() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("raft.redb");
        let mut rng = Prng::new(1);
        let mut expected = Saved::default();
        for round in 0..6 {
            let store = RedbStore::open(&path).unwrap();
            assert_eq!(store.load().unwrap(), expected, "round {round}");
            for _ in 0..10 {
                let last = expected
                    .entries
                    .last()
                    .map_or(expected.snapshot.index, |e| e.index);
                let mut batch = Batch {
                    lazy: rng.one_in(3),
                    ..Batch::default()
                };
                match rng.below(4) {
                    0 => {
                        (batch.memory, batch.incarnation) =
                            (Some(7), Some(Incarnation(rng.below(100))))
                    }
                    1 => {
                        batch.hard = Some(Hard {
                            term: rng.below(9),
                            vote: 1,
                            commit: rng.below(9),
                        })
                    }
                    2 if last > expected.snapshot.index => {
                        batch.snapshot = Some(SnapshotData {
                            index: last,
                            machine: vec![1, 2],
                            ..SnapshotData::default()
                        });
                        batch.compact_to = Some(last - 1);
                    }
                    _ => {
                        let first = last + 1 - rng.below(2).min(expected.entries.len() as u64);
                        batch.entries = (first..first + 3)
                            .map(|index| LogEntry {
                                index,
                                term: rng.below(5),
                                kind: EntryKind::Normal,
                                data: vec![7; 5],
                            })
                            .collect();
                    }
                }

                expected.apply(batch.clone());
                store.save_blocking(batch).unwrap();
            }
        }
    }
}
