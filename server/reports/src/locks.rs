//! The report of `pulsar locks`: the file locks that processes hold and wait for, on all nodes.

use super::status::{Problem, ProblemCode};
use serde::{Deserialize, Serialize};

/// The locks of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockReport {
    /// See [`crate::status::SCHEMA_VERSION`].
    pub schema_version: u32,
    /// The locks by file. The holders of a file come before its waiters.
    pub locks: Vec<Lock>,
    /// The number of further locks, which the report does not list.
    pub omitted: usize,
    /// The nodes that did not answer.
    pub silent: Vec<String>,
}

/// A lock that a process holds or waits for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    /// Name of the file system.
    pub fs: String,
    /// The file's inode number.
    pub inode: u64,
    /// One of the file's paths in its file system; `None` if it has no name, or the name is out of
    /// reach.
    pub path: Option<String>,
    /// Name of the node on which the process runs.
    pub node: String,
    /// The process that asked for the lock.
    pub pid: u32,
    /// The name of its program; `None` if it has exited, and left the lock to a child.
    pub command: Option<String>,
    /// Whether the process still waits for the lock.
    pub waits: bool,
    /// How long the process has waited, or has held any lock on the file without a break.
    pub age_ms: u64,
    /// `flock` or `fcntl`.
    pub call: String,
    /// Whether the lock also keeps readers out.
    pub exclusive: bool,
    /// The first locked byte.
    pub start: u64,
    /// The last locked byte; `None` for the end of the file.
    pub end: Option<u64>,
}

/// A process that waits for its turn at a database of SQLite's WAL mode or of LMDB.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseWait {
    /// The lock that it waits for.
    pub lock: Lock,
    /// Name of the node that has the database open.
    pub holder: String,
}

impl DatabaseWait {
    /// The note for `pulsar status`.
    pub(super) fn note(&self) -> Problem {
        let Lock {
            fs,
            inode,
            node,
            pid,
            ..
        } = &self.lock;
        let program = self.lock.command.as_deref().unwrap_or("a program");
        let file = self
            .lock
            .path
            .clone()
            .unwrap_or_else(|| format!("inode {inode}"));
        let holder = if self.holder == *node {
            format!("another mount of {node}")
        } else {
            self.holder.clone()
        };

        let what = format!(
            "{program} (process {pid}) on {node} waits for {file} in file system {fs}, because \
             {holder} has that database open"
        );
        let action = format!(
            "close the database on {holder}, or run the program there; 'pulsar locks' names the \
             holders"
        );
        Problem::new(ProblemCode::DatabaseInUse, what, action)
            .of_node(node)
            .of_fs(fs)
            .of_item(format!("inode {inode}"))
    }
}
