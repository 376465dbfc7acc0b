//! Keeps other programs from the files that a program has mapped, after it has lost a lock or the
//! file system has reverted.
//!
//! All mappings of a file on one mount share the kernel's pages, and a store sends no request. So
//! a successor would read what the blocked program stores, and lose its own stores together with
//! these. Only its `open` can prevent that.
//!
//! Invariant: only a shared mapping that allows stores is in the way. A descriptor alone is not,
//! because the mount refuses its writes, and all mapped pages of its file.

use super::LossGuard;
use crate::caller::{Actor, Census, PROC_WAIT_MAX, Program};
use fs::Ino;
use linux::look::Look;
use linux::procfs;

/// Whether a line of `/proc/PID/maps` shows such a mapping of the inode with a number.
fn is_shared_and_writable(line: &str, ino: u64) -> bool {
    let fields = Vec::from_iter(line.split_ascii_whitespace());
    let [_, access, _, _, number, ..] = fields[..] else {
        return false;
    };
    access.contains('w') && access.ends_with('s') && number.parse() == Ok(ino)
}

/// Can wait for the mount.
fn find_mapper(programs: Vec<Program>, ino: u64) -> Look<Program> {
    let mut census = Census::default();
    for program in programs {
        for process in census.members(program)? {
            let maps = procfs::read(process.0, "maps")?.unwrap_or_default();
            let maps = String::from_utf8_lossy(&maps);
            if maps.lines().any(|line| is_shared_and_writable(line, ino)) {
                return Ok(Some(program));
            }
        }
    }
    Ok(None)
}

impl LossGuard {
    /// Whether an actor would share the pages of a file with such a program. That counts as a
    /// refusal.
    pub(super) async fn refuses_sharing(&self, actor: &Actor, ino: Ino) -> bool {
        let mut suspects = Vec::from_iter(self.losses().outdated_writers(ino));
        suspects.retain(|suspect| actor.programs().all(|own| own != *suspect));
        let Some(&first) = suspects.first() else {
            return false;
        };

        let number = self.numbers.of(ino.0);
        let search = tokio::task::spawn_blocking(move || find_mapper(suspects, number));
        // The box keeps the futures of all other opens small.
        let mapper = match Box::pin(tokio::time::timeout(PROC_WAIT_MAX, search)).await {
            Ok(Ok(Ok(found))) => found,
            _ => Some(first),
        };
        if let Some(mapper) = mapper {
            self.losses().refuse_sharing(actor, mapper);
        }
        mapper.is_some()
    }
}
