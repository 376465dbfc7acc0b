//! Recognizes a killed process that cannot end, because its threads wait for a FUSE connection.
//!
//! Invariant: a process counts as stuck only if `/proc` shows all of its threads and descriptors.
//!
//! Excludes: the abort of such a connection (`mounts::keep::killed`).

use crate::process::Process;
use linux::Device;
use linux::look::IfKnown;
use linux::procfs::{self, Stat};
use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// The descriptors up to this one are the standard streams, which each thread keeps.
const STANDARD_ERROR: i32 = 2;

/// The descriptor table of one thread.
#[derive(Debug, Default)]
struct Descriptors {
    /// The threads that serve requests have sockets. Those with a table of their own have none.
    has_socket: bool,
    has_fuse: bool,
    /// The connections of the descriptors of /dev/fuse. Older kernels do not show them.
    connections: BTreeSet<Device>,
}

impl Descriptors {
    /// `None` if the table cannot be read completely.
    fn of(thread: u32) -> Option<Descriptors> {
        let numbers: Vec<i32> = procfs::numbers(format!("/proc/{thread}/fd")).ok()?;
        let mut found = Descriptors::default();
        for fd in numbers.into_iter().filter(|fd| *fd > STANDARD_ERROR) {
            let target = procfs::link(thread, &format!("fd/{fd}")).if_known()?;
            found.has_socket |= target.as_os_str().as_bytes().starts_with(b"socket:");
            if target == Path::new("/dev/fuse") {
                let info = procfs::read(thread, &format!("fdinfo/{fd}")).if_known()?;
                let connection = fuse::connection_in(&String::from_utf8_lossy(&info));
                found.has_fuse = true;
                found.connections.extend(connection);
            }
        }
        Some(found)
    }
}

/// The connections that keep a killed process from ending. `None` unless its first thread has
/// ended, and each other one waits in the kernel with a descriptor table of its own.
pub(crate) fn awaited_connections(process: Process) -> Option<BTreeSet<Device>> {
    let pid = process.pid.cast_unsigned();
    let first = Stat::of(pid).if_known()?;
    if first.started != process.started || first.state != 'Z' || first.threads <= 1 {
        return None;
    }

    let threads = procfs::threads(pid).ok()?;
    let waiting = Vec::from_iter(threads.into_iter().filter(|thread| *thread != pid));
    let mut connections = BTreeSet::new();
    for &thread in &waiting {
        let descriptors = Descriptors::of(thread)?;
        if Stat::of(thread).if_known()?.state != 'D'
            || descriptors.has_socket
            || !descriptors.has_fuse
        {
            return None;
        }
        connections.extend(descriptors.connections);
    }
    (!waiting.is_empty()).then_some(connections)
}

/// Whether a process has been killed, and only its waits for a mount keep it from ending.
pub(crate) fn is_stuck(process: Process) -> bool {
    awaited_connections(process).is_some()
}

/// The FUSE connections that a running process has open. `None` if `/proc` does not tell.
pub(crate) fn connections_of(process: Process) -> Option<BTreeSet<Device>> {
    let descriptors = Descriptors::of(process.pid.cast_unsigned())?;
    Some(descriptors.connections)
}
