//! Lets the mounts that have one file open take account of each other. Each kernel knows only its
//! own programs.
//!
//! A writer opens under the exclusive token. So each token tells which other nodes may write, and
//! the mount sends only these a [`Question`]. A node that works alone asks nobody. A separate
//! mount on this node counts as another node.
//!
//! Invariants:
//! - A mount asks without the token of the file.
//! - A caller that holds the inode's lock in the kernel asks no question that needs that lock.
//!
//! Excludes: the databases that take turns (`locks::turns`).

mod absences;
mod adoption;
mod answers;
mod opens;
mod sizes;

pub(crate) use absences::Unguarded;
pub(crate) use adoption::Adoptions;
pub(crate) use opens::{Opener, WithoutWriters};
pub(crate) use sizes::Followed;

use super::context::Context;
use cluster::Epoch;
use cluster::config::Level;
use fs::{FsError, Ino};
use sld::{FileUse, NodeSet, Question, Storer};
use std::sync::Arc;
use std::time::Duration;

/// Returns whether the file system has the setting `mappings=shared`.
pub type SharesMappings = Arc<dyn Fn() -> bool + Send + Sync>;

/// Tells the administrator of a refusal. Must return at once.
pub type OnRefusal = Arc<dyn Fn(Refusal) + Send + Sync>;

/// A refusal whose reason its program cannot tell.
#[derive(Clone, Debug)]
pub enum Refusal {
    /// It comes when an open has waited long, and again if that fails.
    Open(RefusedOpen),
    /// A program gets `SIGBUS`, because the stores into a file have used up its space.
    Fault {
        /// The file.
        ino: Ino,
        /// The process.
        pid: u32,
        /// Its name, as the program itself has chosen it.
        name: Option<String>,
    },
}

/// An open that has waited in vain for the stores of another node.
#[derive(Clone, Debug)]
pub struct RefusedOpen {
    /// The file.
    pub ino: Ino,
    /// The process that opens it.
    pub pid: u32,
    /// Its name, as the program itself has chosen it.
    pub name: Option<String>,
    /// How long it has waited.
    pub waited: Duration,
    /// Whether it has given up.
    pub has_failed: bool,
    /// The program in its way.
    pub storer: Storer,
}

impl Context {
    /// Whether all nodes answer questions.
    pub(crate) fn can_ask(&self) -> bool {
        self.notices.is_some() && self.fs.disk().level() >= Level::GUARDS
    }

    /// The epoch whose members a question would reach now.
    pub(crate) fn epoch_of_questions(&self) -> Epoch {
        let notices = self.notices.as_ref();
        notices.map_or_else(Epoch::default, |notices| notices.epoch())
    }

    /// Whether only one node at a time may store into the mappings of a file.
    pub(crate) fn guards_mappings(&self) -> bool {
        self.can_ask() && !(self.shares_mappings)()
    }

    /// Asks the other mounts of this node, and those of other nodes.
    pub(crate) async fn ask(
        &self,
        ino: Ino,
        question: Question,
        nodes: NodeSet,
    ) -> Result<FileUse, FsError> {
        let mut all = FileUse::default();
        for sibling in self.siblings.others(self.id) {
            all = all.join(sibling.answer(ino, question, NodeSet::NONE).await);
        }
        if let Some(notices) = self.notices.as_ref().filter(|_| !nodes.is_empty()) {
            all = all.join(notices.ask(ino.object(), question, nodes).await?);
        }
        Ok(all)
    }
}
