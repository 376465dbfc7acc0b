//! Refuses to replace a whole directory beneath programs. A restore in place needs none of this,
//! because the daemon knows the files that it changes.

use crate::cli::DaemonChoice;
use crate::cli::send::ask;
use daemon::control::transfer::Order;
use failure::{Context, Outcome};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirEntryExt;
use std::path::Path;

/// The most files in one request.
const FILES_MAX: usize = 32_768;

/// The inode numbers below a directory, without the directories. It follows no link.
fn files_below(top: &Path) -> io::Result<Vec<u64>> {
    let mut files = Vec::new();
    let mut dirs = vec![top.to_path_buf()];
    while let Some(dir) = dirs.pop() {
        let entries = match dir.read_dir() {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                dirs.push(entry.path());
            } else {
                files.push(entry.ino());
            }
        }
    }
    Ok(files)
}

/// Fails if a program on any node locks, writes or runs a file below a directory of a mount.
pub(in crate::cli) fn require_unused(place: &DaemonChoice, fs: &str, dir: &Path) -> Outcome<()> {
    let files = files_below(dir).context(|| format!("cannot list {}", dir.display()))?;
    let client = place.client()?;
    for some in files.chunks(FILES_MAX) {
        let order = Order::RequireUnused {
            fs: fs.into(),
            files: some.iter().copied().collect(),
        };
        ask(&client, order)?;
    }
    Ok(())
}
