//! Compares two snapshots, and turns the difference into a stream that any directory can receive.
//!
//! - `changes` finds the names and bytes that differ, without a walk of the tree.
//! - `send` orders them, so that a receiver needs no table of inodes. The same snapshots always give the same records.
//! - `record` has the format.
//! - `receive` applies a stream.

mod changes;
mod exclusions;
pub mod receive;
pub mod record;
mod send;

pub use changes::{Difference, Scope};
pub use exclusions::Exclusions;
pub use send::Sink;

/// The receiver's own directory within its target. No stream carries it.
pub const OWN_DIRECTORY: &str = ".pulsar-receive";

#[cfg(test)]
pub(crate) mod tests;
