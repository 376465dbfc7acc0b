//! Recognises the threads of NFS servers: the kernel's, and NFS-Ganesha.

use super::Thread;
use linux::look::IfKnown;
use linux::procfs;

/// The name that the kernel gives each thread of its NFS server.
const KERNEL_THREAD_NAME: &[u8] = b"nfsd";
/// Ganesha renames its threads, but not its process.
const GANESHA_NAME: &[u8] = b"ganesha.nfsd";

/// The NFS server to which a thread belongs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum NfsServer {
    #[default]
    None,
    /// The daemon cannot tell the thread from those of the kernel's server.
    Perhaps,
    Kernel,
    Ganesha,
}

impl NfsServer {
    /// For a thread without a session.
    pub(super) fn of_kernel_thread(thread: Thread) -> NfsServer {
        // The name is unreadable if the daemon lacks a descriptor.
        match procfs::name(thread.0).if_known() {
            _ if thread.0 == 0 => NfsServer::None,
            Some(name) if name == KERNEL_THREAD_NAME => NfsServer::Kernel,
            Some(_) => NfsServer::None,
            None => NfsServer::Perhaps,
        }
    }

    pub(super) fn of_process(name: Option<&[u8]>) -> NfsServer {
        if name == Some(GANESHA_NAME) {
            NfsServer::Ganesha
        } else {
            NfsServer::None
        }
    }

    /// Adds what can change from one call to the next. A daemon in a container sees no kernel
    /// thread, so only an export can give a hint.
    pub(crate) fn for_call(self, thread: Thread) -> NfsServer {
        let has_no_export = || linux::nfs::pulsar_exports().is_ok_and(|exports| exports.is_empty());
        if thread.0 == 0 && !has_no_export() {
            NfsServer::Perhaps
        } else {
            self
        }
    }
}
