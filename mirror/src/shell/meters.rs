//! This layer counts these kinds of work.

cluster::meters! { "mirrors":
    /// Groups of writes, until they are durable on every copy.
    WRITE = "write to all copies",
    /// Requests for blocks, of this node or another one.
    READ = "read from a copy",
}

/// Each disk counts these. The times include the wait for one of the disk's threads.
pub mod disks {
    cluster::meters! { "disks":
        /// Reads.
        READ = "read",
        /// Writes.
        WRITE = "write",
        /// Flushes.
        FLUSH = "flush",
    }
}
