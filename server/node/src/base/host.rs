//! The machine below a node. The daemon has the real one, and the simulator its own.

use cluster::BoxFuture;
use cluster::config::{Class, Level};
use sld::absence::GrantStore;
use std::io;

/// The kind of storage that holds the blocks of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backing {
    /// A device, or a file that has all its space.
    Whole,
    /// A file that takes its space as it fills.
    Sparse(SparseFile),
}

/// A sparse disk file, and the file system that it lies on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SparseFile {
    /// The space that the file has not taken yet.
    pub hole_bytes: u64,
    /// The device number of the file system.
    pub device: u64,
    /// The size of the file system.
    pub size_bytes: u64,
    /// Its free space.
    pub free_bytes: u64,
}

/// The machine of a node.
pub trait Host: Send + Sync {
    /// Nanoseconds since 1970. The clock may jump, so only events and file timestamps use it
    /// directly.
    fn wall_ns(&self) -> u64;

    /// Random bytes, for identities and the key of the name hash.
    fn random(&self) -> [u8; 16];

    /// Reads a small file in the state directory.
    ///
    /// # Errors
    /// `NotFound` if the node has never written it.
    fn read(&self, file: &str) -> io::Result<Vec<u8>>;

    /// Replaces such a file atomically and durably. After a failure, the host tells
    /// [`crate::HealthTopic::note_save`] and keeps trying, so the caller can continue.
    fn save(&self, file: &'static str, bytes: Vec<u8>) -> BoxFuture<'static, ()>;

    /// Replaces a file that must be written even on a full disk. If that fails all the same, `read`
    /// still returns these bytes until the machine restarts.
    fn write_vital(&self, file: &'static str, bytes: Vec<u8>)
    -> BoxFuture<'static, io::Result<()>>;

    /// Creates a small file in the state directory, makes it durable, and removes it.
    fn try_write(&self) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// The memory in which this node's grants of locks outlive its daemon.
    fn grant_store(&self) -> Box<dyn GrantStore>;

    /// Runs a long computation where it holds up no other work. It begins at once, and the future
    /// resolves at its end.
    fn compute(&self, job: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        job();
        Box::pin(std::future::ready(()))
    }

    /// The feature level that the node reports. The simulator plays older programs with a lower
    /// one.
    fn level(&self) -> Level {
        Level::OWN
    }

    /// The commit from which the node's program was built.
    fn commit(&self) -> &str {
        "unknown"
    }

    /// The class that the kernel suggests for the disk at a path; `None` if it gives no answer.
    fn guess_class(&self, _path: &str) -> BoxFuture<'static, Option<Class>> {
        Box::pin(std::future::ready(None))
    }

    /// The kind of storage below the disk at a path; `None` if the machine could not look.
    fn backing_of(&self, _path: &str) -> BoxFuture<'static, Option<Backing>> {
        Box::pin(std::future::ready(Some(Backing::Whole)))
    }

    /// Whether a drive below the disk at a path says that it has spun down.
    fn is_asleep(&self, _path: &str) -> BoxFuture<'static, bool> {
        Box::pin(std::future::ready(false))
    }

    /// Whether a drive below the state directory says that it has spun down.
    fn is_state_asleep(&self) -> BoxFuture<'static, bool> {
        Box::pin(std::future::ready(false))
    }

    /// A number that changes with each boot of the machine.
    fn boot(&self) -> u64;

    /// A number that tells a process from a later one with the same id. `None` if it has ended.
    ///
    /// # Errors
    /// If the machine could not look. The process may still run then.
    fn start_of(&self, _pid: u32) -> BoxFuture<'static, std::io::Result<Option<u64>>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// The name of the program that a process runs.
    fn program_name(&self, pid: u32) -> Option<Vec<u8>>;
}
