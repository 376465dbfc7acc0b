//! The programs that rely on some files, so that a restore must not change those.

use fs::Ino;
use serde::{Deserialize, Serialize};

/// What a program does with a file. Mere reading is none of these.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FileUse {
    /// It holds a lock, perhaps a shared one. QEMU takes no others.
    Locks,
    /// It has the file open or mapped for writing.
    Writes,
    /// It runs the file's code.
    Runs,
}

/// A program that relies on a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileUser {
    /// Name of its node.
    pub node: String,
    /// The file.
    pub ino: Ino,
    /// What it does with the file.
    pub how: FileUse,
    /// Its process, unless its daemon cannot see that.
    pub pid: Option<u32>,
    /// Its name, likewise.
    pub command: Option<String>,
}

/// The answers of all nodes that are up.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UserCensus {
    /// The programs, or the first of them.
    pub users: Vec<FileUser>,
    /// The nodes that have not answered.
    pub silent: Vec<String>,
    /// The nodes that have the file system mounted, and could only tell their locks.
    // Window rc.4: it cannot tell who writes or runs a file.
    pub older: Vec<String>,
}

impl FileUser {
    /// A sentence about the program and its file, which has this name.
    #[must_use]
    pub fn describe(&self, file: &str) -> String {
        let command = self.command.as_deref().unwrap_or("a program");
        let process = match self.pid {
            Some(pid) => format!("process {pid}"),
            None => "perhaps the NFS server".into(),
        };
        let deed = match self.how {
            FileUse::Locks => format!("has a lock on {file}"),
            FileUse::Writes => format!("has {file} open for writing"),
            FileUse::Runs => format!("runs {file}"),
        };
        format!("{command} ({process}) on {} {deed}", self.node)
    }
}
