//! The programs that write while two commands run.
//!
//! A writer overwrites its page in `/db`, which no command may touch, and delivers letters into
//! `/wiki/inbox`. A letter arrives by a rename, so no restore finds it open or half written.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

pub(super) const INBOX: &str = "wiki/inbox";
pub(super) const DIRECTORIES: [&str; 3] = [INBOX, "spool", "db"];
const PAUSE: Duration = Duration::from_millis(20);
/// The writers must not cost more on a slow machine.
const LETTERS_MAX: usize = 12;

pub(super) struct Writer {
    stop: Sender<()>,
    thread: JoinHandle<io::Result<Written>>,
}

/// What a writer has written.
pub(super) struct Written {
    page: String,
    pub letters: Vec<String>,
}

fn contents(letter: &str) -> Vec<u8> {
    format!("{letter:>15}\n").repeat(512).into_bytes()
}

impl Writer {
    /// Starts a writer. No other one of this cluster has the same `node` and `round`.
    pub(super) fn start(mount: PathBuf, node: usize, round: u32) -> Writer {
        let (stop, stopped) = channel();
        let thread = std::thread::spawn(move || {
            let page = format!("db/{node}");
            let mut options = File::options();
            options.write(true).create(true).truncate(false);
            let file = options.open(mount.join(&page))?;

            let mut letters = Vec::new();
            while letters.len() < LETTERS_MAX {
                let letter = format!("{round}-{node}-{}", letters.len());
                let draft = mount.join("spool").join(&letter);
                file.write_all_at(&contents(&letter), 0)?;
                fs::write(&draft, contents(&letter))?;
                fs::rename(&draft, mount.join(INBOX).join(&letter))?;
                letters.push(letter);
                if stopped.recv_timeout(PAUSE) != Err(RecvTimeoutError::Timeout) {
                    break;
                }
            }
            Ok(Written { page, letters })
        });
        Writer { stop, thread }
    }

    pub(super) fn finish(self) -> io::Result<Written> {
        drop(self.stop);
        self.thread.join().expect("a writer does not panic")
    }
}

impl Written {
    pub(super) fn has_its_page(&self, root: &Path) -> bool {
        let last = self.letters.last().map(|letter| contents(letter));
        fs::read(root.join(&self.page)).ok() == last
    }
}

/// Whether a mount or a snapshot has a letter intact.
pub(super) fn has_letter(root: &Path, letter: &str) -> bool {
    fs::read(root.join(INBOX).join(letter)).is_ok_and(|bytes| bytes == contents(letter))
}
