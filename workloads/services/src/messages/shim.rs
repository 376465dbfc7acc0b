//! The messages between a daemon and a *shim*.
//!
//! A shim is the parent of one program, and process 1 of its own namespaces. So it can checkpoint
//! the program, and restore it with the same process ids. The supervisor runs it in place of the
//! program. The resource group's daemon connects to it, and connects again after a restart.
//!
//! Invariant: a shim outlives upgrades, and journals store [`Part`]s. So these types never change,
//! and new variants go to the end.

use crate::catalog::Edition;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::mpsc;

/// The daemon appends this to the manifest of a checkpoint whose successors a revert may have
/// taken. Older shims ignore it.
pub(crate) const OUTDATED_MARK: &[u8] = b"outdated";

/// A file of a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Blob {
    /// A file of CRIU, by its name.
    Image(String),
    /// A file of the service's directory, by its path there.
    File(Vec<u8>),
}

/// Bytes that differ from the checkpoint before.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Piece {
    /// Their file.
    pub blob: Blob,
    /// Their place in it.
    pub offset: u64,
    /// The new contents of that range.
    pub bytes: Bytes,
}

/// How far a program has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Stage {
    /// It has not begun. The checkpoint has only its directory.
    Unborn,
    /// The checkpoint has its memory too.
    Alive,
    /// It has exited with code 0. Its directory is durable, and never returns to an earlier moment.
    Done,
}

/// The end of a checkpoint.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Commit {
    /// The state of the program.
    pub stage: Stage,
    /// The shim's own description of the files.
    pub manifest: Bytes,
    /// The fingerprints of the files that the program has mapped outside its directory, by their
    /// paths.
    pub libraries: BTreeMap<String, String>,
    /// The time until the next checkpoint, unless only held packets cause one.
    pub next_in: Option<Duration>,
}

/// The way in which a part begins a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Opening {
    /// The checkpoint needs no earlier one.
    Whole,
    /// It has the changes since the last complete one.
    Changes,
}

/// A part of a checkpoint, and a record of its journal. A checkpoint counts once its commit is
/// durable.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Part {
    /// Set in the first part.
    pub opening: Option<Opening>,
    /// Some of its bytes.
    pub pieces: Vec<Piece>,
    /// Set in the last part.
    pub commit: Option<Commit>,
}

/// From the daemon to the shim.
#[derive(Debug, Serialize, Deserialize)]
pub enum ToShim {
    /// Continue from this checkpoint, or else start the program. Parts follow a checkpoint, up to
    /// one with the commit.
    Begin(Option<Commit>),
    /// Write these pieces.
    Part(Part),
    /// The checkpoint is durable. The next one must open in this way.
    Stored(Opening),
    /// The administrator has given up this run, so it needs no further checkpoint.
    Obsolete,
    /// An order of a troupe's leader, and whether this node may use its CRIU.
    Order(Bytes, bool),
    /// Take a checkpoint now, unless one is under way.
    Checkpoint,
    /// The daemon has dropped the checkpoint for this reason. The next one must be whole.
    Refused(String),
}

/// From the shim to the daemon.
#[derive(Debug, Serialize, Deserialize)]
pub enum FromShim {
    /// The first message: the run that the shim belongs to, and its stage unless it waits for
    /// `Begin`.
    Hello(Edition, Option<Stage>),
    /// A part of a new checkpoint. The first checkpoint on each connection is whole.
    Part(Part),
    /// The program runs, but cannot be checkpointed for this reason.
    Trouble(String),
    /// The shim has returned to a checkpoint of this stage.
    Restored(Stage),
    /// A member's report on the last order.
    Member(Bytes),
    /// The program stands still for a checkpoint.
    Begun,
}

/// A connection to a shim.
pub struct Pipe {
    /// Dropping this closes the connection.
    pub to: mpsc::Sender<ToShim>,
    /// Ends with the connection.
    pub from: mpsc::Receiver<FromShim>,
}
