//! The side jobs of a soak. Each uses one feature as an administrator would, verifies the result,
//! and removes what it has made.

use crate::watcher::Watcher;
use harness::cluster::{RealCluster, run};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use oracle::op::pattern;
use parking_lot::Mutex;
use serde_json::Value;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hasher};
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The time limit of a command. A check or a replication reads all files.
const COMMAND_TIME: Duration = Duration::from_secs(300);
const QUOTA_MIB: usize = 8;
const SET_FILES: u32 = 16;
/// Together these files exceed the default cache. Each is too small to count as a stream, which
/// would pass the cache.
const ARCHIVE_FILES: usize = 36;
const ARCHIVE_FILE_BYTES: usize = 16 << 20;
/// The commits of each turn at the database.
const COMMITS: u64 = 20;
const STORE_PORT: &str = "6379";
/// The address of the status page in each node's own network.
const PAGE: &str = "http://127.0.0.1:9744";

/// Why a job has not succeeded.
pub(crate) enum Trouble {
    /// A command or a call has failed. A fault can excuse that.
    Failed(String),
    /// Acknowledged data is lost or wrong.
    Lost(String),
}

impl From<io::Error> for Trouble {
    fn from(error: io::Error) -> Trouble {
        Trouble::Failed(error.to_string())
    }
}

type Outcome<T = ()> = Result<T, Trouble>;

/// A job that the soak repeats.
pub(crate) struct Job {
    pub(crate) name: &'static str,
    /// The pause after each turn, in pauses of the load.
    pub(crate) pauses: u32,
    pub(crate) turn: fn(&Jobs, usize) -> Outcome,
}

pub(crate) const JOBS: [Job; 12] = [
    Job {
        name: "archive",
        pauses: 8,
        turn: |jobs, turn| jobs.archive(turn),
    },
    Job {
        name: "snapshots",
        pauses: 230,
        turn: |jobs, turn| jobs.snapshots(turn),
    },
    Job {
        name: "restore",
        pauses: 290,
        turn: |jobs, turn| jobs.restore(turn),
    },
    Job {
        name: "quota",
        pauses: 170,
        turn: |jobs, turn| jobs.quota(turn),
    },
    Job {
        name: "replication",
        pauses: 710,
        turn: |jobs, _| jobs.replication(),
    },
    Job {
        name: "volumes",
        pauses: 190,
        turn: |jobs, turn| jobs.volumes(turn),
    },
    Job {
        name: "service",
        pauses: 310,
        turn: |jobs, turn| jobs.service(turn),
    },
    Job {
        name: "store",
        pauses: 20,
        turn: |jobs, turn| jobs.store(turn),
    },
    Job {
        name: "database",
        pauses: 12,
        turn: |jobs, turn| jobs.database(turn),
    },
    Job {
        name: "watcher",
        pauses: 10,
        turn: |jobs, turn| jobs.watcher(turn),
    },
    Job {
        name: "upkeep",
        pauses: 370,
        turn: |jobs, turn| jobs.upkeep(turn),
    },
    Job {
        name: "monitoring",
        pauses: 15,
        turn: |jobs, turn| jobs.monitoring(turn),
    },
];

/// The cluster, and what the jobs remember between their turns.
pub(crate) struct Jobs<'a> {
    cluster: &'a RealCluster,
    nodes: usize,
    /// The turn that took the last snapshot, and the digest of that snapshot.
    snapshot: Mutex<Option<(usize, u64)>>,
    /// The last count that the store has acknowledged.
    count: AtomicU64,
    /// The last row that the database has acknowledged.
    last_row: AtomicU64,
    /// One for each node.
    watchers: Vec<Watcher>,
    /// Which files of the archive are durable.
    archived: Mutex<[bool; ARCHIVE_FILES]>,
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

/// The files that a restore or a clone must bring back.
fn set_of(turn: usize) -> impl Iterator<Item = (String, Vec<u8>)> {
    (0..SET_FILES).map(move |at| {
        (
            format!("file-{at}"),
            pattern(turn as u32 * SET_FILES + at, 0, 100 << (at % 12)),
        )
    })
}

fn write_set(dir: &Path, turn: usize) -> io::Result<()> {
    for (name, bytes) in set_of(turn) {
        let mut file = File::create(dir.join(name))?;
        file.write_all(&bytes)?;
        file.sync_all()?;
    }
    File::open(dir)?.sync_all()
}

fn check_set(dir: &Path, turn: usize) -> Outcome {
    set_of(turn).try_for_each(|(name, bytes)| check_file(&dir.join(name), &bytes))
}

fn check_file(path: &Path, bytes: &[u8]) -> Outcome {
    match fs::read(path) {
        Ok(found) if found == bytes => Ok(()),
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error.into()),
        _ => Err(Trouble::Lost(format!(
            "{} is lost or wrong",
            path.display()
        ))),
    }
}

/// Adds the names and the contents below a path to a digest.
fn digest(path: &Path, hasher: &mut DefaultHasher) -> io::Result<()> {
    hasher.write(path.file_name().unwrap_or_default().as_encoded_bytes());
    if fs::metadata(path)?.is_dir() {
        let mut paths = fs::read_dir(path)?
            .map(|entry| Ok(entry?.path()))
            .collect::<io::Result<Vec<_>>>()?;
        paths.sort();
        return paths.iter().try_for_each(|path| digest(path, hasher));
    }

    let file = File::open(path)?;
    let mut piece = Vec::new();
    while (&file).take(1 << 20).read_to_end(&mut piece)? > 0 {
        hasher.write(&piece);
        piece.clear();
    }
    Ok(())
}

impl<'a> Jobs<'a> {
    /// Turns all features on. The load has already made its directory.
    pub(crate) fn prepare(cluster: &'a RealCluster, nodes: usize) -> Outcome<Jobs<'a>> {
        let jobs = Jobs {
            cluster,
            nodes,
            snapshot: Mutex::default(),
            count: AtomicU64::new(0),
            last_row: AtomicU64::new(0),
            watchers: (0..nodes)
                .map(|_| Watcher::new())
                .collect::<io::Result<_>>()?,
            archived: Mutex::new([false; _]),
        };
        let dir = |name: &str| text(&cluster.mount(1).join(name));
        [
            "archive", "restore", "quota", "service", "database", "watcher",
        ]
        .into_iter()
        .try_for_each(|name| fs::create_dir(dir(name)))?;
        File::open(cluster.mount(1))?.sync_all()?;
        jobs.on(1, &["fs", "set", "dev", "events=on"])?;
        jobs.on(
            1,
            &[
                "quota",
                "set",
                &dir("quota"),
                "--size",
                &format!("{QUOTA_MIB}M"),
            ],
        )?;

        jobs.on(1, &["quota", "set", &dir("load"), "--files", "1M"])?;
        jobs.on(
            1,
            &["snapshot", "schedule", "dev", "--hourly", "1", "--yes"],
        )?;

        let copy = text(&cluster.dir().join("state/copy"));
        jobs.on(
            1,
            &[
                "replicate",
                "add",
                "dev",
                &copy,
                "--dir",
                "/load",
                "--exclude",
                "large",
                "--exclude",
                "pool-*",
            ],
        )?;

        let script = "while :; do echo $$ > beat; sync beat; echo beat; sleep 5; done";
        jobs.on(
            1,
            &[
                "ha",
                "add",
                "beat",
                "--dir",
                &dir("service"),
                "--",
                "sh",
                "-c",
                script,
            ],
        )?;
        jobs.on(
            1,
            &[
                "kv",
                "add",
                "store",
                "--listen",
                STORE_PORT,
                "--no-password",
            ],
        )?;
        Ok(jobs)
    }

    /// Calls `fsync` for the job's directory and its files, on all nodes. The first `fsync` after a
    /// loss fails, however late it comes, and would fail a turn that has met no fault.
    pub(crate) fn clear_loss_reports(&self, job: &Job) {
        for node in 1..=self.nodes {
            let dir = self.cluster.mount(node).join(job.name);
            let Ok(entries) = fs::read_dir(&dir) else {
                continue;
            };

            let files = entries.flatten().map(|entry| entry.path());
            for path in files.chain([dir]) {
                drop(File::open(path).and_then(|file| file.sync_all()));
            }
        }
    }

    fn node(&self, turn: usize) -> usize {
        turn % self.nodes + 1
    }

    /// Runs a program in the network of a node.
    fn exec(&self, node: usize, args: &[&str]) -> Outcome<String> {
        let mut command = Command::new(self.cluster.program());
        command
            .args(["dev", "--dir"])
            .arg(self.cluster.dir())
            .args(["exec", &node.to_string(), "--"])
            .args(args);

        match run(command, COMMAND_TIME)? {
            output if output.code == 0 => Ok(output.text),
            output => {
                let said = [output.errors.trim(), output.text.trim()].join(" ");
                Err(Trouble::Failed(format!(
                    "'{}' on n{node} ends with {}: {said:.600}",
                    args.join(" "),
                    output.code
                )))
            }
        }
    }

    /// Runs a command of `pulsar` on a node.
    fn on(&self, node: usize, args: &[&str]) -> Outcome<String> {
        self.exec(node, &[&[&*text(self.cluster.program())], args].concat())
    }

    /// The names in a list that a command prints as JSON.
    fn names(&self, node: usize, args: &[&str], key: &str) -> Outcome<Vec<String>> {
        let all: Value = serde_json::from_str(&self.on(node, args)?).map_err(io::Error::from)?;
        let list = all[key]
            .as_array()
            .ok_or_else(|| Trouble::Failed(format!("'{}' prints no {key}", args.join(" "))))?;
        Ok(list
            .iter()
            .filter_map(|one| Some(one["name"].as_str()?.to_owned()))
            .collect())
    }

    /// Deletes the snapshots with this word in their names, also those that a failed turn has left.
    fn delete_snapshots(&self, node: usize, word: &str) -> Outcome {
        let names = self.names(
            node,
            &["snapshot", "list", "dev", "--json", "--no-space"],
            "snapshots",
        )?;
        let mut names = names.iter().filter(|name| name.contains(word));
        names.try_for_each(|name| {
            self.on(node, &["snapshot", "delete", "dev", name])
                .map(drop)
        })
    }

    /// Writes each file once. Then all nodes read them in turn, so that their caches fill and
    /// evict.
    fn archive(&self, turn: usize) -> Outcome {
        let dir = self.cluster.mount(self.node(turn)).join("archive");
        let at = turn / self.nodes % ARCHIVE_FILES;
        let path = dir.join(at.to_string());
        let bytes = pattern(at as u32, 0, ARCHIVE_FILE_BYTES);
        if !self.archived.lock()[at] {
            fs::write(&path, &bytes)?;
            File::open(&path)?.sync_all()?;
            File::open(dir)?.sync_all()?;
            self.archived.lock()[at] = true;
        }

        // Otherwise the kernel would answer.
        posix_fadvise(
            File::open(&path)?,
            0,
            0,
            PosixFadviseAdvice::POSIX_FADV_DONTNEED,
        )
        .map_err(io::Error::from)?;
        check_file(&path, &bytes)
    }

    /// Reads a part of a snapshot.
    fn digest_snapshot(&self, node: usize, turn: usize) -> io::Result<u64> {
        let load = self
            .cluster
            .mount(node)
            .join(format!(".snapshots/turn-{turn}/load"));
        let mut hasher = DefaultHasher::new();
        let large = format!("n{}/large", self.node(turn / self.nodes));
        ["trees", "log", &large]
            .into_iter()
            .try_for_each(|part| digest(&load.join(part), &mut hasher))?;
        Ok(hasher.finish())
    }

    /// Verifies on another node that the last snapshot has not changed, and replaces it.
    fn snapshots(&self, turn: usize) -> Outcome {
        let node = self.node(turn);
        let last = self.snapshot.lock().take();
        if let Some((taken, digest)) = last
            && self.digest_snapshot(node, taken)? != digest
        {
            return Err(Trouble::Lost(format!(
                "n{node} reads other bytes in the snapshot turn-{taken}"
            )));
        }

        self.delete_snapshots(node, "turn-")?;
        self.on(
            node,
            &["snapshot", "create", "dev", &format!("turn-{turn}")],
        )?;
        *self.snapshot.lock() = Some((turn, self.digest_snapshot(node, turn)?));
        Ok(())
    }

    fn restore(&self, turn: usize) -> Outcome {
        let node = self.node(turn);
        let name = format!("restore-{turn}");
        let dir = |turn| self.cluster.mount(self.node(turn)).join("restore");
        self.delete_snapshots(node, "restore-")?;
        write_set(&dir(turn), turn)?;
        self.on(node, &["snapshot", "create", "dev", &name])?;
        write_set(&dir(turn + 1), turn + 1)?;
        fs::remove_file(dir(turn + 1).join("file-3"))?;
        self.on(
            node,
            &["snapshot", "restore", "dev", &name, "/restore", "--yes"],
        )?;
        check_set(&dir(turn + 2), turn)?;
        self.delete_snapshots(node, "restore-")
    }

    /// Writes until the quota refuses.
    fn quota(&self, turn: usize) -> Outcome {
        let path = self.cluster.mount(self.node(turn)).join("quota/file");
        let piece = pattern(turn as u32, 0, 1 << 20);
        let mut file = File::create(&path)?;
        let written = (0..2 * QUOTA_MIB).try_for_each(|_| file.write_all(&piece));
        drop(file);
        fs::remove_file(path)?;

        match written {
            Ok(()) => Err(Trouble::Failed(
                "a file has grown to twice its quota".into(),
            )),
            Err(error) if error.kind() == ErrorKind::QuotaExceeded => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    fn replication(&self) -> Outcome {
        self.on(1, &["replicate", "run", "dev"])?;
        self.on(1, &["replicate", "verify", "dev"]).map(drop)
    }

    fn volumes(&self, turn: usize) -> Outcome {
        let node = self.node(turn);
        let other = self.node(turn + 1);
        let path = |node, name| {
            self.on(node, &["volume", "path", name])
                .map(|path| PathBuf::from(path.trim()))
        };
        for name in self.names(node, &["status", "--json"], "volumes")? {
            self.on(node, &["volume", "remove", &name, "--yes"])?;
        }

        let first = format!("first-{turn}");
        let second = format!("second-{turn}");
        self.on(node, &["volume", "create", &first, "--size", "16M"])?;
        write_set(&path(node, &first)?, turn)?;
        self.on(other, &["volume", "clone", &first, &second])?;
        self.on(other, &["volume", "resize", &second, "32M"])?;
        check_set(&path(node, &second)?, turn)
    }

    fn service(&self, turn: usize) -> Outcome {
        self.on(self.node(turn), &["ha", "move", "beat"])?;
        self.on(self.node(turn), &["ha", "logs", "beat", "--lines", "3"])
            .map(drop)
    }

    /// Counts in the store, and sets a key that expires.
    fn store(&self, turn: usize) -> Outcome {
        let call = |args: &[&str]| {
            self.exec(
                self.node(turn),
                &[&["redis-cli", "-e", "-p", STORE_PORT], args].concat(),
            )
        };
        for line in call(&["-r", "20", "INCR", "count"])?.lines() {
            let count: u64 = line
                .parse()
                .map_err(|_| Trouble::Failed(format!("the store replies '{line}'")))?;
            let last = self.count.swap(count, Ordering::SeqCst);
            if count <= last {
                return Err(Trouble::Lost(format!(
                    "the store's count went back from {last} to {count}"
                )));
            }
        }

        call(&[
            "SET",
            &format!("key-{turn}"),
            &"value".repeat(2000),
            "EX",
            "60",
        ])
        .map(drop)
    }

    /// Commits rows with SQLite in WAL mode, and checks the database.
    fn database(&self, turn: usize) -> Outcome {
        let node = self.node(turn);
        let path = text(&self.cluster.mount(node).join("database/db"));
        let inserts = "insert into t values (randomblob(2000));".repeat(COMMITS as usize);
        let script = format!(
            "pragma journal_mode = wal; pragma synchronous = full; \
             create table if not exists t (bytes); {inserts} \
             delete from t where rowid < last_insert_rowid() - 500; \
             pragma integrity_check; select max(rowid) from t"
        );
        let said = self.exec(node, &["sqlite3", "-bail", &path, &script])?;

        let row = said.trim_end().strip_prefix("wal\nok\n");
        let Some(row) = row.and_then(|row| row.parse::<u64>().ok()) else {
            return Err(Trouble::Lost(format!("SQLite says: {said:.600}")));
        };
        let expected = self.last_row.swap(row, Ordering::SeqCst) + COMMITS;
        if row < expected {
            return Err(Trouble::Lost(format!(
                "the database ends at row {row}, not {expected}"
            )));
        }
        Ok(())
    }

    /// Watches the load on one node, and waits there for the event of another node's file.
    fn watcher(&self, turn: usize) -> Outcome {
        let node = self.node(turn);
        let watcher = &self.watchers[node - 1];
        let mount = self.cluster.mount(node);
        // A fault may have replaced the mount.
        watcher.watch(&mount.join("watcher"))?;
        for entry in fs::read_dir(mount.join("load"))? {
            let path = entry?.path();
            if path.is_dir() {
                watcher.watch(&path)?;
            }
        }
        watcher.drain()?;

        let name = format!("for-n{node}-{turn}");
        let other = self.cluster.mount(self.node(turn + 1));
        let path = other.join("watcher").join(&name);
        File::create(&path)?;
        if let Err(error) = watcher.wait_for(&name) {
            // The notes tell a late event from a missing one.
            let status = self.cluster.status(node).unwrap_or_default();
            return Err(Trouble::Failed(format!(
                "{error}; notes: {}",
                status["notes"]
            )));
        }
        Ok(fs::remove_file(path)?)
    }

    fn upkeep(&self, turn: usize) -> Outcome {
        let commands: [&[&str]; 4] = [
            &["gc", "start", "dev"],
            &["fsck", "dev"],
            &["scrub", "start"],
            &["fs", "trim", "dev"],
        ];
        self.on(self.node(turn), commands[turn % commands.len()])
            .map(drop)
    }

    fn monitoring(&self, turn: usize) -> Outcome {
        let node = self.node(turn);
        self.exec(
            node,
            &[
                "curl",
                "-fsS",
                "--noproxy",
                "*",
                "--max-time",
                "60",
                &format!("{PAGE}/metrics"),
                PAGE,
            ],
        )?;

        let commands: [&[&str]; 5] = [
            &["events"],
            &["locks"],
            &["quota", "list"],
            &["ha", "status"],
            &["volume", "list"],
        ];
        self.on(node, commands[turn % commands.len()]).map(drop)
    }
}
