//! A program that holds a lock for its whole life, as a database does, and the journal of the
//! changes that it has synced.

use crate::Outcome;
use crate::change::{ABSENT, DONE, contents};
use cluster::testing::Rng;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

/// The pause between two changes.
const PAUSE: Duration = Duration::from_millis(250);
/// A writer makes these changes in turn.
pub(crate) const VERBS: [&str; 6] = ["append", "save", "overwrite", "move", "save", "remove"];

/// The files that a writer changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Scope {
    Nothing,
    /// Those in its own directory, which no other node uses.
    Own,
    /// Also those in the directory of all writers.
    #[default]
    Shared,
}

/// The contents that the files of one machine's writers may have.
#[derive(Clone, Default)]
pub(crate) struct Journal {
    last_version: u64,
    lines: BTreeSet<u64>,
    /// For each name the last synced version, and those that a writer has begun since.
    versions: BTreeMap<String, BTreeSet<u64>>,
    pub synced: u64,
}

impl Journal {
    /// Compares a mount with the journal of the machine `home`.
    pub(crate) fn verify(&self, mount: &Path, home: &str) -> Outcome {
        let log = fs::read_to_string(mount.join(home).join("log"))?;
        let found: BTreeSet<u64> = log.lines().filter_map(|line| line.parse().ok()).collect();
        if let Some(line) = self.lines.difference(&found).next() {
            return Err(format!("{home}/log lacks the synced line {line}").into());
        }

        for (name, versions) in &self.versions {
            let path = mount.join(name);
            let is_right = if name == home {
                let is_first = path.join("0/tree/leaf").try_exists()?;
                let is_second = path.join("1/tree/leaf").try_exists()?;
                is_first != is_second && versions.contains(&u64::from(is_second))
            } else if path.try_exists()? {
                let bytes = fs::read(&path)?;
                versions
                    .iter()
                    .any(|version| bytes == contents(name, *version))
            } else {
                versions.contains(&ABSENT)
            };
            if !is_right {
                return Err(
                    format!("{} has none of the versions {versions:?}", path.display()).into(),
                );
            }
        }
        Ok(())
    }
}

/// The orders and the results of a writer.
#[derive(Default)]
pub(crate) struct Progress {
    pub scope: Scope,
    /// Whether its daemon has stopped since it has opened its log. Appends may fail then.
    pub has_dead_log: bool,
    pub is_busy: bool,
    pub answers: usize,
    pub errors: Vec<String>,
    has_ended: bool,
}

/// A running writer. Dropping this kills it.
pub(crate) struct Writer {
    process: Option<Child>,
    pub progress: Arc<Mutex<Progress>>,
}

impl Writer {
    pub(crate) fn start(
        mount: &Path,
        home: &str,
        journal: Arc<Mutex<Journal>>,
        random: Rng,
    ) -> Outcome<Writer> {
        let mut process = Command::new("/proc/self/exe")
            .arg("--write-in")
            .arg(mount)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let progress = Arc::<Mutex<Progress>>::default();
        let driver = Driver {
            home: home.into(),
            input: process.stdin.take().ok_or("a writer has no input")?,
            output: BufReader::new(process.stdout.take().ok_or("a writer has no output")?),
            progress: progress.clone(),
            journal,
            random,
        };
        std::thread::spawn(move || driver.run());
        Ok(Writer {
            process: Some(process),
            progress,
        })
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.progress.lock().has_ended = true;
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            // The process ends only after its call, which may wait for a frozen daemon.
            std::thread::spawn(move || process.wait());
        }
    }
}

/// The thread that gives a writer its changes.
struct Driver {
    home: String,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    progress: Arc<Mutex<Progress>>,
    journal: Arc<Mutex<Journal>>,
    random: Rng,
}

impl Driver {
    fn run(mut self) {
        let log = format!("{}/log", self.home);
        self.ask("lock", &log, ABSENT);
        for verb in VERBS.into_iter().cycle() {
            std::thread::sleep(PAUSE);
            let mut progress = self.progress.lock();
            let scope = progress.scope;
            if progress.has_ended {
                return;
            }
            if scope == Scope::Nothing || verb == "append" && progress.has_dead_log {
                continue;
            }

            progress.is_busy = true;
            drop(progress);
            if verb == "append" {
                self.append(&log);
            } else {
                self.change(verb, scope);
            }
            self.progress.lock().is_busy = false;
        }
    }

    fn next_version(&self) -> u64 {
        let mut journal = self.journal.lock();
        journal.last_version += 1;
        journal.last_version
    }

    fn append(&mut self, log: &str) {
        let line = self.next_version();
        if self.ask("append", log, line) {
            self.journal.lock().lines.insert(line);
        }
    }

    fn change(&mut self, verb: &str, scope: Scope) {
        let home = self.home.clone();
        let is_shared = scope == Scope::Shared && self.random.percent(50);
        let folder = if is_shared { "shared" } else { home.as_str() };
        let file = format!("{folder}/{home}-{}", self.random.below(3));
        let (name, version) = match verb {
            "move" => (home, self.random.below(2)),
            "remove" => (file, ABSENT),
            "overwrite" => (format!("{file}-page"), self.next_version()),
            _ => (file, self.next_version()),
        };

        let mut journal = self.journal.lock();
        let versions = journal.versions.entry(name.clone());
        versions.or_insert_with(|| [ABSENT].into()).insert(version);
        drop(journal);
        if self.ask(verb, &name, version) {
            self.journal.lock().versions.insert(name, [version].into());
        }
    }

    /// Returns whether the change is durable.
    fn ask(&mut self, verb: &str, name: &str, version: u64) -> bool {
        let mut answer = String::new();
        let _ = writeln!(self.input, "{verb} {name} {version}");
        let _ = self.output.read_line(&mut answer);

        let is_done = answer.trim() == DONE;
        let mut progress = self.progress.lock();
        progress.answers += 1;
        if is_done {
            self.journal.lock().synced += 1;
        } else {
            progress.errors.push(answer.trim().into());
        }
        is_done
    }
}
