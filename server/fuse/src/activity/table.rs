//! The counts of one recording, by process and by file.
//!
//! Invariants:
//! - The table is bounded, however many processes and files there are.
//! - The processes' counts add up to all requests. A file's counts may be too low, because the
//!   table forgets the least busy files.

use foldhash::HashMap;
use fs::Ino;
use std::cmp::Reverse;
use std::sync::Arc;

/// Further processes share one row for each command and user.
const PROCESSES_MAX: usize = 1024;
/// All that still follows shares a single row.
const ROWS_MAX: usize = PROCESSES_MAX + 256;
/// A process with this many files forgets the less busy half.
const FILES_MAX: usize = 64;
/// Moving this many bytes takes about as long as a call does.
const BYTES_PER_CALL: u64 = 32 << 10;
/// A flush keeps the disks of all copies busy, so it weighs as much as this many calls.
const CALLS_PER_FLUSH: u64 = 32;

/// The work that some requests have caused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestCounts {
    /// The number of requests.
    pub calls: u64,
    /// The bytes that they have read.
    pub read_bytes: u64,
    /// The bytes that they have written.
    pub written_bytes: u64,
    /// The number of those that have waited for the disks, such as `fsync`.
    pub flushes: u64,
}

impl RequestCounts {
    pub(crate) const NONE: RequestCounts = RequestCounts {
        calls: 0,
        read_bytes: 0,
        written_bytes: 0,
        flushes: 0,
    };
    pub(crate) const CALL: RequestCounts = RequestCounts {
        calls: 1,
        ..RequestCounts::NONE
    };

    /// Adds other counts to these.
    pub fn add(&mut self, other: RequestCounts) {
        self.calls += other.calls;
        self.read_bytes += other.read_bytes;
        self.written_bytes += other.written_bytes;
        self.flushes += other.flushes;
    }

    /// A rough measure of the whole work, in calls.
    pub fn load(&self) -> u64 {
        let bytes = self.read_bytes + self.written_bytes;
        self.calls + bytes / BYTES_PER_CALL + self.flushes * CALLS_PER_FLUSH
    }
}

/// The file or the directory that a request is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct BusyFile {
    /// Its number, which also tells its file system.
    pub ino: Ino,
    /// Tells it from a later file with the same number.
    pub generation: Option<u64>,
    /// Whether it stands for all files in snapshots. `ino` is the root then.
    pub is_in_snapshot: bool,
}

/// What `/proc` says about a process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ProcessName {
    /// `None` for the kernel, and for a row of several processes.
    pub pid: Option<u32>,
    /// The id of its parent.
    pub parent: Option<u32>,
    /// Its effective user.
    pub uid: Option<u32>,
    /// The name of its program, which may hold any byte.
    pub command: Vec<u8>,
}

impl ProcessName {
    /// The kernel sends the thread 0 with its own requests, and with those from outside the
    /// daemon's process namespace.
    pub(super) fn unseen(thread: u32) -> ProcessName {
        ProcessName::collective(if thread == 0 { "(kernel)" } else { "(unknown)" })
    }

    fn collective(command: &str) -> ProcessName {
        ProcessName {
            command: command.into(),
            ..ProcessName::default()
        }
    }
}

/// The requests of one process.
#[derive(Clone, Debug)]
pub struct ProcessActivity {
    /// Its latest name.
    pub name: Arc<ProcessName>,
    /// The sum of all its requests.
    pub counts: RequestCounts,
    /// Its busiest files.
    pub files: HashMap<BusyFile, RequestCounts>,
}

impl ProcessActivity {
    fn add(&mut self, file: BusyFile, counts: RequestCounts) {
        self.counts.add(counts);
        if self.files.len() >= FILES_MAX && !self.files.contains_key(&file) {
            let mut files = Vec::from_iter(self.files.drain());
            files.sort_unstable_by_key(|(_, counts)| Reverse(counts.load()));
            files.truncate(FILES_MAX / 2);
            self.files.extend(files);
        }
        self.files.entry(file).or_default().add(counts);
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
enum Key {
    Process(u32),
    Shared(Arc<ProcessName>),
}

#[derive(Debug, Default)]
pub(super) struct Table {
    rows: HashMap<Key, ProcessActivity>,
    newcomers: Vec<Arc<ProcessName>>,
}

impl Table {
    pub(super) fn add(&mut self, name: &Arc<ProcessName>, file: BusyFile, counts: RequestCounts) {
        let key = self.key_of(name);
        let name = match &key {
            Key::Process(_) => name.clone(),
            Key::Shared(shared) => shared.clone(),
        };

        let row = self.rows.entry(key).or_insert_with(|| {
            self.newcomers.push(name.clone());
            ProcessActivity {
                name: name.clone(),
                counts: RequestCounts::NONE,
                files: HashMap::default(),
            }
        });
        row.name = name;
        row.add(file, counts);
    }

    fn key_of(&self, name: &ProcessName) -> Key {
        if let Some(own) = name.pid.map(Key::Process)
            && (self.rows.len() < PROCESSES_MAX || self.rows.contains_key(&own))
        {
            return own;
        }

        let shared = Key::Shared(Arc::new(ProcessName {
            pid: None,
            parent: None,
            ..name.clone()
        }));
        if self.rows.len() < ROWS_MAX || self.rows.contains_key(&shared) {
            return shared;
        }
        Key::Shared(Arc::new(ProcessName::collective("(others)")))
    }

    pub(super) fn take_newcomers(&mut self) -> Vec<Arc<ProcessName>> {
        std::mem::take(&mut self.newcomers)
    }

    pub(super) fn into_processes(self) -> Vec<ProcessActivity> {
        self.rows.into_values().collect()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::activity) fn file(number: u64) -> BusyFile {
        BusyFile {
            ino: Ino(number),
            generation: None,
            is_in_snapshot: false,
        }
    }

    fn process(pid: u32) -> Arc<ProcessName> {
        Arc::new(ProcessName {
            pid: Some(pid),
            command: pid.to_string().into(),
            ..ProcessName::default()
        })
    }

    #[test]
    fn many_processes_fit_and_all_count() {
        let mut table = Table::default();
        for pid in 1..=10_000 {
            table.add(&process(pid), file(1), RequestCounts::CALL);
        }

        assert_eq!(table.take_newcomers().len(), ROWS_MAX + 1);
        let rows = table.into_processes();
        assert_eq!(rows.len(), ROWS_MAX + 1);
        assert_eq!(rows.iter().map(|row| row.counts.calls).sum::<u64>(), 10_000);
    }

    #[test]
    fn a_busy_file_survives_a_scan() {
        let mut table = Table::default();
        for number in 1..=10_000 {
            table.add(&process(1), file(number), RequestCounts::CALL);
            if number > 5_000 && number % 10 == 0 {
                table.add(&process(1), file(0), RequestCounts::CALL);
            }
        }

        let files = &table.into_processes()[0].files;
        assert!(files.len() <= FILES_MAX);
        assert!(files[&file(0)].calls > 490);
    }
}
