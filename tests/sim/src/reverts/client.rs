//! A program that changes the files of one directory until its node learns of a revert.
//!
//! A call that waits across the revert may take effect afterwards. So the program reports its last
//! change. None of its earlier ones may reach the kept lineage.
//!
//! Excludes: the faults (`reverts`), and the descriptors that a revert spoils (`fuse`).

use crate::jobs::Shell;
use cluster::Epoch;
use cluster::testing::Rng;
use fs::FileSystem;
use oracle::op::{Op, RenameFlag, Reply, pattern};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::sleep;

/// The files with which each directory begins.
pub(super) const NAMES: [&str; 3] = ["f", "g", "h"];
/// The target of each rename.
const MOVED: &str = "moved";
const WRITE_BYTES_MAX: u64 = 20_000;
const PAUSE_MS_MAX: u64 = 200;

/// The contents of a directory's files, by their names.
pub(super) type Files = BTreeMap<String, Vec<u8>>;

#[derive(Clone, Copy, Debug)]
enum Action {
    Write { offset: u64, len: u32, fill: u32 },
    Truncate { size: u64 },
    Chmod,
    Rename,
    Remove,
}

/// One change of one file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Change {
    name: &'static str,
    action: Action,
}

impl Change {
    /// A write at a random place. It creates its file if necessary.
    pub(super) fn write(name: &'static str, rng: &mut Rng) -> Change {
        let action = Action::Write {
            offset: rng.below(WRITE_BYTES_MAX),
            len: 1 + rng.below(WRITE_BYTES_MAX) as u32,
            fill: rng.next_u64() as u32,
        };
        Change { name, action }
    }

    fn any(files: &Files, rng: &mut Rng) -> Change {
        let name = NAMES[rng.below(NAMES.len() as u64) as usize];
        if !files.contains_key(name) || rng.percent(50) {
            return Change::write(name, rng);
        }

        let size = rng.below(WRITE_BYTES_MAX);
        let action = match rng.below(4) {
            0 => Action::Truncate { size },
            1 => Action::Chmod,
            2 => Action::Rename,
            _ => Action::Remove,
        };
        Change { name, action }
    }

    fn needs_descriptor(self) -> bool {
        matches!(self.action, Action::Write { .. } | Action::Truncate { .. })
    }

    pub(super) fn op(self) -> Op {
        let path = self.name.to_owned();
        match self.action {
            Action::Write { offset, len, fill } => Op::Write {
                slot: 0,
                offset,
                len,
                fill,
            },
            Action::Truncate { size } => Op::Truncate { slot: 0, size },
            Action::Chmod => Op::Chmod { path, mode: 0o700 },
            Action::Rename => Op::Rename {
                from: path,
                to: MOVED.into(),
                flag: RenameFlag::Replace,
            },
            Action::Remove => Op::Unlink { path },
        }
    }

    pub(super) fn apply(self, files: &mut Files) {
        let mut name = self.name;
        let mut bytes = files.remove(name).unwrap_or_default();
        match self.action {
            Action::Write { offset, len, fill } => {
                let range = offset as usize..offset as usize + len as usize;
                bytes.resize(bytes.len().max(range.end), 0);
                bytes[range].copy_from_slice(&pattern(fill, 0, len as usize));
            }
            Action::Truncate { size } => bytes.resize(size as usize, 0),
            Action::Chmod => {}
            Action::Rename => name = MOVED,
            Action::Remove => return,
        }
        files.insert(name.into(), bytes);
    }
}

/// The knowledge that a client has at its end.
#[derive(Default)]
pub(super) struct Account {
    /// Its directory, if nothing has reverted.
    pub files: Files,
    /// The change that was under way at the revert.
    pub last: Option<Change>,
    /// The error that has ended it.
    pub error: Option<String>,
    /// Whether an `fsync` has confirmed the last change, which must then have its name.
    pub is_last_synced: bool,
}

/// See the module.
pub(super) struct Client {
    pub fs: Arc<FileSystem>,
    pub dir: String,
    /// The client also reads this directory, so that tokens move.
    pub neighbour: String,
    /// Whether it calls `fsync` after each write.
    pub syncs: bool,
    pub begun: Epoch,
    pub must_end: Arc<AtomicBool>,
    pub rng: Rng,
}

impl Client {
    /// Works on a directory that has these files.
    pub(super) async fn run(mut self, mut files: Files) -> Account {
        let mut account = Account::default();
        let mut made = BTreeSet::new();
        let mut shell = Shell::new(Some(self.fs.clone()), &self.dir);
        while account.error.is_none() && !self.must_end.load(Ordering::Relaxed) {
            if self.has_reverted() {
                break;
            }

            if self.rng.percent(20) {
                account.error = self.read().await.err();
            } else {
                let change = Change::any(&files, &mut self.rng);
                if !files.contains_key(change.name) {
                    made.insert(change.name);
                }
                account.error = self.change(&mut shell, change, &mut account).await.err();
                change.apply(&mut files);
            }
            sleep(Duration::from_millis(self.rng.below(PAUSE_MS_MAX))).await;
        }

        // A new file loses its name, but can keep its change in a mirror that has not reverted.
        if let Some(Change { name, .. }) = account.last
            && account.is_last_synced
            && made.contains(name)
            && let Ok(Reply::Stat(stat)) = shell.must(Op::Fstat { slot: 0 }).await
        {
            account.is_last_synced = stat.size != files[name].len() as u64;
        }

        // The last file has stayed open across the revert, and may have lost its name before it.
        shell.close().await;
        Account { files, ..account }
    }

    fn has_reverted(&self) -> bool {
        self.fs.disk().last_revert().abandons(self.begun)
    }

    async fn change(
        &self,
        shell: &mut Shell,
        change: Change,
        account: &mut Account,
    ) -> Result<(), String> {
        if change.needs_descriptor() {
            shell.open(change.name).await?;
        }
        if self.has_reverted() {
            return Ok(());
        }

        let syncs = self.syncs && change.needs_descriptor();
        let mut result = shell.must(change.op()).await;
        if syncs && result.is_ok() {
            result = shell.must(Op::Fsync { slot: 0 }).await;
        }

        if self.has_reverted() {
            account.last = Some(change);
            account.is_last_synced = syncs && result.is_ok();
        }
        result.map(drop)
    }

    /// Reads a file and its directory, and records their access times.
    async fn read(&mut self) -> Result<(), String> {
        let is_own = self.rng.percent(60);
        let dir = if is_own { &self.dir } else { &self.neighbour };
        let mut shell = Shell::new(Some(self.fs.clone()), dir);
        let path = String::new();
        shell.must(Op::Readdir { path }).await?;

        let read = shell.read().await;
        shell.close().await;
        self.fs.set_access_times().await;
        read.map(drop)
    }
}
