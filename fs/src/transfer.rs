//! Compares two snapshots, and turns the difference into a stream that any directory can receive.
//!
//! - `changes` finds the names and bytes that differ, without a walk of the tree.
//! - `emit` orders them, so that a receiver needs no table of inodes. The same snapshots always
//!   give the same steps. It also mends and compares a copy.
//! - `record` has the frames, and `step` their contents. Stored streams can also have the records
//!   of version 1.
//! - `receive` applies a stream.

mod changes;
mod emit;
mod exclusions;
pub mod receive;
pub mod record;
pub mod step;

pub use changes::{Difference, Keeping, Precautions, Scope};
pub use emit::{Request, Sink};
pub use exclusions::Exclusions;

/// The receiver's own directory within its target. No stream carries it.
pub const OWN_DIRECTORY: &str = ".pulsar-receive";

#[cfg(test)]
pub(crate) mod tests;
