//! Turns the hooks that cannot run into notes of the status.
//!
//! An ordinary exit code is the hook's own business, and causes no note.

use super::programs;
use node::Node;
use parking_lot::Mutex;
use reports::events::Kind;
use reports::names::show_name;
use reports::status::{Problem, ProblemCode};
use std::collections::BTreeMap;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The interval at which the daemon checks the hooks.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Linux reads this much of a script to find its interpreter.
const HEAD_BYTES: u64 = 256;

/// A run that has failed.
struct FailedRun {
    /// Most hooks ignore most events, so only a good run for the same kind proves a repair.
    kind: Kind,
    why: String,
    /// The time of the program's last change before that. `None` until the next check.
    changed: Option<(i64, i64)>,
}

/// The last failure of each program.
#[derive(Default)]
pub(crate) struct HookTroubles(Mutex<BTreeMap<PathBuf, FailedRun>>);

impl HookTroubles {
    /// Records the result of a run.
    pub(super) fn record(&self, program: &Path, kind: Kind, trouble: Option<String>) {
        let mut failed = self.0.lock();
        if let Some(why) = trouble {
            let changed = None;
            failed.insert(program.into(), FailedRun { kind, why, changed });
        } else if failed.get(program).is_some_and(|run| run.kind == kind) {
            failed.remove(program);
        }
    }

    /// Keeps the node's notes up to date, until the node stops.
    pub(crate) async fn report(self: Arc<Self>, node: Arc<Node>, directory: PathBuf) {
        loop {
            let troubles = self.clone();
            let directory = directory.clone();
            if let Ok(notes) = tokio::task::spawn_blocking(move || troubles.find(&directory)).await
            {
                node.health.set_own_notes(ProblemCode::HookFailing, notes);
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// This blocks.
    fn find(&self, directory: &Path) -> Vec<Problem> {
        let found = programs(directory);
        let mut texts = found.refusals;
        for path in &found.not_executable {
            let head = head_of(path);
            if head.starts_with(b"#!") || head.starts_with(b"\x7fELF") {
                texts.push(cannot_run(
                    path,
                    "it is not executable; run 'chmod 755' on it",
                ));
            }
        }

        self.0.lock().retain(|path, _| found.safe.contains(path));
        for path in &found.safe {
            let why = flaw_in(&head_of(path)).map(String::from);
            if let Some(why) = why.or_else(|| self.last_failure(path)) {
                texts.push(cannot_run(path, &why));
            }
        }

        let action = "correct the hook, or move it out of its directory";
        let note = |what: String| Problem::new(ProblemCode::HookFailing, what, action);
        texts.into_iter().map(note).collect()
    }

    /// A failure no longer counts once somebody has changed the program.
    fn last_failure(&self, path: &Path) -> Option<String> {
        let file = path.metadata().ok()?;
        let changed = (file.ctime(), file.ctime_nsec());
        let mut failed = self.0.lock();
        let run = failed.get_mut(path)?;
        if *run.changed.get_or_insert(changed) == changed {
            return Some(run.why.clone());
        }
        failed.remove(path);
        None
    }
}

fn cannot_run(path: &Path, why: &str) -> String {
    show_name(format!("the hook {} cannot run: {why}", path.display()).as_bytes())
}

/// A file that cannot be read has an empty head. Its next run then reports the error.
fn head_of(path: &Path) -> Vec<u8> {
    let mut head = Vec::new();
    let file = std::fs::File::open(path);
    let _ = file.and_then(|file| file.take(HEAD_BYTES).read_to_end(&mut head));
    head
}

/// Finds the damage that an editor of Windows does to a script, before any event needs it.
fn flaw_in(head: &[u8]) -> Option<&'static str> {
    let first_line = head.split(|byte| *byte == b'\n').next()?;
    if first_line.starts_with("\u{feff}#!".as_bytes()) {
        Some("it begins with a byte order mark; run 'dos2unix' on it")
    } else if first_line.starts_with(b"#!") && first_line.ends_with(b"\r") {
        Some("its lines end in CRLF; run 'dos2unix' on it")
    } else {
        None
    }
}
