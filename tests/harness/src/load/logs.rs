//! The load of growing logs: each node appends to its own, and follows that of the next node
//! through one descriptor, as `tail -f` does.
//!
//! Each byte of a log follows from its position. So a reader notices each wrong byte.

use super::{Shared, dir};
use oracle::op::pattern;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

/// The lengths of the records vary up to this, so that they end anywhere in a page.
const RECORD_BYTES_MAX: u64 = 701;

/// A descriptor of a log, and the number of bytes that it has read.
pub(super) struct Follower {
    file: File,
    position: u64,
}

fn log(mount: &Path, writer: usize) -> PathBuf {
    dir(mount, writer).join("growing")
}

/// Creates a node's empty log.
pub(super) fn prepare(mount: &Path, writer: usize) -> io::Result<()> {
    File::create(log(mount, writer))?.sync_all()
}

impl Shared {
    pub(super) fn append_record(&self, node: usize, number: u64) -> io::Result<()> {
        let own = &self.nodes[node - 1];
        let mut file = self.call(node, "open of a log", || {
            File::options().append(true).open(log(&own.mount, node))
        })?;

        let end = self.call(node, "append to a log", || {
            let start = file.metadata()?.len();
            let length = 1 + number * 97 % RECORD_BYTES_MAX;
            file.write_all(&pattern(node as u32, start, length as usize))?;
            Ok(start + length)
        })?;
        self.call(node, "fsync of a log", || file.sync_data())?;
        own.log_bytes.store(end, Ordering::SeqCst);
        Ok(())
    }

    /// Reads up to the end of the log. After an error, the next step opens the log again.
    pub(super) fn follow_log(&self, node: usize, kept: &mut Option<Follower>) -> io::Result<()> {
        let follower = kept.take();
        if self.is_away(node) {
            return Ok(());
        }

        let writer = node % self.nodes.len() + 1;
        let mut follower = match follower {
            Some(follower) => follower,
            None => {
                let path = log(&self.nodes[node - 1].mount, writer);
                let file = self.call(node, "open of a log", || File::open(path))?;
                Follower { file, position: 0 }
            }
        };

        let acknowledged = self.nodes[writer - 1].log_bytes.load(Ordering::SeqCst);
        let mut bytes = Vec::new();
        self.call(node, "read of a log", || {
            follower.file.read_to_end(&mut bytes)
        })?;

        let start = follower.position;
        follower.position += bytes.len() as u64;
        let end = follower.position;
        if bytes != pattern(writer as u32, start, bytes.len()) {
            let what = format!("n{node}: the log of n{writer} is wrong from {start} to {end}");
            self.complain(&self.losses, &what);
        } else if end < acknowledged {
            let what = format!("n{node}: the log of n{writer} ends at {end}, not {acknowledged}");
            self.complain(&self.losses, &what);
        }
        *kept = Some(follower);
        Ok(())
    }
}
