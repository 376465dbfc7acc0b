//! Saves the small files of the state directory, on a system disk that may be full, fail or hang.
//!
//! A [`SmallFile`] can have a *copy* in the spare directory. That usually lies in memory, and
//! serves the next daemon until the machine restarts. The file's policy says who waits:
//!
//! | policy | the caller | after a failure |
//! |---|---|---|
//! | [`Prompt`] | waits | `status` reports `cannot_save`, and [`SmallFiles`] repeats the write |
//! | [`Lazy`] | only marks a change | the file's task logs it, and tries again |
//!
//! Invariants:
//! - After a crash, a file has its old contents or its new ones.
//! - The writes of one place take turns, so a repetition never overtakes newer contents.
//! - A write that hangs holds one thread, however many others wait for their turn.
//!
//! Excludes: the trial writes (`system_disk`), and the store of the cluster (`consensus`).

mod lazy;
mod prompt;

pub(crate) use lazy::Lazy;
pub(crate) use prompt::Prompt;

use crate::settings::Settings;
use node::{Node, Save};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};
use tokio::task::{block_in_place, spawn_blocking};

/// A file of the state directory, with its policy.
pub(crate) struct SmallFile<Policy> {
    durable: Place,
    copy: Option<Place>,
    policy: Policy,
}

/// The file itself, or its copy.
struct Place {
    path: PathBuf,
    /// Two writes at once would share one draft.
    turn: Arc<tokio::sync::Mutex<()>>,
    /// Why the last write in the background has failed.
    failure: Mutex<Option<String>>,
}

impl Place {
    fn new(path: PathBuf) -> Place {
        Place {
            path,
            turn: Arc::default(),
            failure: Mutex::default(),
        }
    }
}

/// Replaces a file, and creates its directory if necessary.
fn replace_or_create(path: &Path, contents: &[u8]) -> io::Result<()> {
    if let Some(dir) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    }
    linux::files::replace(path, contents, 0o600)
}

/// Writes a file each time that it is called. This blocks.
type Write = Box<dyn Fn(&SmallFile<Prompt>) -> io::Result<()> + Send>;

/// The prompt files of a daemon, and their writes that have not succeeded yet.
pub(crate) struct SmallFiles {
    state_dir: PathBuf,
    spare_dir: PathBuf,
    /// It reports the failures.
    node: OnceLock<Weak<Node>>,
    files: Mutex<BTreeMap<Save, Arc<SmallFile<Prompt>>>>,
    failed: Mutex<BTreeMap<Save, Write>>,
}

impl SmallFiles {
    pub(crate) fn new(settings: &Settings) -> Arc<SmallFiles> {
        Arc::new(SmallFiles {
            state_dir: settings.state_dir.clone(),
            spare_dir: settings.spare_dir(),
            node: OnceLock::new(),
            files: Mutex::default(),
            failed: Mutex::default(),
        })
    }

    /// An earlier failure shows with its next repetition.
    pub(crate) fn report_to(&self, node: &Arc<Node>) {
        let _ = self.node.set(Arc::downgrade(node));
    }

    /// See [`SmallFile::vital`].
    pub(crate) fn vital(&self, name: &str) -> SmallFile<Prompt> {
        SmallFile::vital(&self.state_dir, &self.spare_dir, name)
    }

    /// Adds a file that needs more than its name, such as a copy.
    pub(crate) fn add(&self, save: Save, file: SmallFile<Prompt>) {
        self.files.lock().insert(save, Arc::new(file));
    }

    /// Replaces a file. The caller can continue after a failure too.
    pub(crate) async fn save(self: Arc<Self>, name: &'static str, contents: Vec<u8>) {
        self.save_with(name, move |file| file.write(&contents))
            .await;
    }

    /// Like `save`, for contents that depend on what the file has at each attempt.
    pub(crate) async fn save_with(
        self: Arc<Self>,
        name: &'static str,
        write: impl Fn(&SmallFile<Prompt>) -> io::Result<()> + Send + 'static,
    ) {
        let save = Save::File(name);
        let plain = || Arc::new(SmallFile::plain(self.state_dir.join(name)));
        let file = Arc::clone(self.files.lock().entry(save).or_insert_with(plain));

        let turn = file.durable.turn.clone().lock_owned().await;
        let attempt = move || {
            let _turn = turn;
            self.attempt(save, &file, Box::new(write));
        };
        let _ = spawn_blocking(attempt).await;
    }

    /// Like `save`, for a file that was added. It asks for the contents when its turn has come. If
    /// the system disk hangs, only the calling task waits, and the runtime keeps serving.
    pub(crate) fn save_blocking(&self, save: Save, contents: impl FnOnce() -> Vec<u8>) {
        let file = Arc::clone(&self.files.lock()[&save]);
        block_in_place(|| {
            let _turn = file.durable.turn.blocking_lock();
            let contents = contents();
            self.attempt(save, &file, Box::new(move |file| file.write(&contents)));
        });
    }

    /// Repeats the writes that have failed, unless later ones have replaced them.
    pub(crate) async fn repeat_failed(self: Arc<Self>) {
        let files = self.files.lock().clone();
        for (save, file) in files {
            // If the turn is taken, a newer write is under way.
            let Ok(turn) = file.durable.turn.clone().try_lock_owned() else {
                continue;
            };
            let Some(write) = self.failed.lock().remove(&save) else {
                continue;
            };

            let this = self.clone();
            let attempt = move || {
                let _turn = turn;
                this.attempt(save, &file, write);
            };
            let _ = spawn_blocking(attempt).await;
        }
    }

    /// The caller has the file's turn. This blocks.
    fn attempt(&self, save: Save, file: &SmallFile<Prompt>, write: Write) {
        let error = write(file).err();
        if error.is_some() {
            self.failed.lock().insert(save, write);
        } else {
            self.failed.lock().remove(&save);
        }

        if let Some(node) = self.node.get().and_then(Weak::upgrade) {
            node.health
                .note_save(save, error.map(|error| error.to_string()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_newest_failed_write_repeats() {
        let dir = tempfile::tempdir().unwrap();
        let state_dir = dir.path().join("state");
        let files = Arc::new(SmallFiles {
            state_dir: state_dir.clone(),
            spare_dir: dir.path().join("spare"),
            node: OnceLock::new(),
            files: Mutex::default(),
            failed: Mutex::default(),
        });
        files.clone().save("a", b"old".into()).await;
        files.clone().save("a", b"new".into()).await;
        files.clone().save("b", b"old".into()).await;

        std::fs::create_dir(&state_dir).unwrap();
        files.clone().save("b", b"new".into()).await;
        files.clone().repeat_failed().await;
        for name in ["a", "b"] {
            assert_eq!(std::fs::read(state_dir.join(name)).unwrap(), b"new");
        }
        assert!(files.failed.lock().is_empty());
    }
}
