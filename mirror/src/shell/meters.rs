//! Meters for the work of the mirror layer.

cluster::meters! { "mirrors":
    /// Groups of writes, until they are durable on every copy.
    WRITE = "write to all copies",
    /// Requests for blocks, of this node or another one.
    READ = "read from a copy",
}

/// Per-disk meters. The times include the wait for one of the disk's threads.
pub mod disks {
    cluster::meters! { "disks":
        /// Reads from the device.
        READ = "read",
        /// Writes to the device.
        WRITE = "write",
        /// Flushes of the device.
        FLUSH = "flush",
    }
}
