//! The questions that a node asks others about a file, and their answers.
//!
//! They need `Level::GUARDS`.

use crate::api::NodeSet;
use cluster::Epoch;
use serde::{Deserialize, Serialize};

/// The receiving mount takes this step, and then says how its programs use a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Question {
    /// It notes that the sender opens the file for reading and writing, and so needs `Size`.
    Use,
    /// It writes back what programs have stored into mappings.
    Fetch,
    /// Like `Fetch`, but it first gives the newest openers the time for their first store. It
    /// skips both if it knows of a store already.
    Stores,
    /// It gives its kernel the new size, if a program has the file open for reading and writing.
    Size {
        /// The sender's own kernel takes no size until the answer has come.
        is_blocking: bool,
    },
    /// It drops the old pages of the file, if a program could store into them.
    Pages,
    /// It gives up its right to lock a directory, as far as the locks of its programs allow.
    Yield,
}

/// How the programs of a node use a file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileUse {
    /// A program runs the file.
    pub runs: bool,
    /// A program has it open for writing.
    pub writes: bool,
    /// A program could store into a mapping of it.
    pub can_store: bool,
    /// The nodes of those programs. `Notices` fills this in.
    pub mappers: NodeSet,
    /// The epoch of the last open that has allowed such stores, while one of them lasts.
    pub opened_in: Option<Epoch>,
    /// A program that has stores which it has neither synced nor unmapped.
    pub storer: Option<Storer>,
    /// A program keeps a lock on the directory.
    pub keeps_lock: bool,
}

/// A program that has stored into a mapping.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Storer {
    /// Its node.
    pub node: cluster::NodeId,
    /// Its process id; 0 if the node cannot tell.
    pub pid: u32,
    /// Its name, as the program itself has chosen it.
    pub name: Option<String>,
}

impl FileUse {
    /// The use by the programs of both answers.
    #[must_use]
    pub fn join(self, other: FileUse) -> FileUse {
        FileUse {
            runs: self.runs || other.runs,
            writes: self.writes || other.writes,
            can_store: self.can_store || other.can_store,
            mappers: self.mappers.join(other.mappers),
            opened_in: self.opened_in.max(other.opened_in),
            storer: self.storer.or(other.storer),
            keeps_lock: self.keeps_lock || other.keeps_lock,
        }
    }
}
