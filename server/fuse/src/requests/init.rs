//! Answers INIT: chooses the features of the session, and the sizes of its requests.

use super::handler::Fuse;
use crate::caller::Thread;
use crate::kernel::background::BACKGROUND_MAX;
use crate::mount::TRANSFER_MAX;
use crate::mount_state::{Fact, Greeting};
use fuser::{InitFlags, KernelConfig, Request};
use std::io;
use std::sync::atomic::Ordering;

impl Fuse {
    pub(crate) fn init(&mut self, _request: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let cx = &self.context;
        let first = || {
            self.inherited_greeting
                .unwrap_or_else(|| Greeting::of(config))
        };
        let greeting = *cx.greeting.get_or_init(first);
        cx.mount_state.note(Fact::Greeted(greeting));

        // Not `FUSE_ATOMIC_O_TRUNC`: some time after the reply the kernel would set the size to 0
        // once more.
        let required = InitFlags::FUSE_AUTO_INVAL_DATA
            | InitFlags::FUSE_MAX_PAGES
            // A directory's default access list replaces the umask, so the kernel must leave the
            // umask to us.
            | InitFlags::FUSE_DONT_MASK
            | InitFlags::FUSE_POSIX_ACL;
        config.add_capabilities(required).map_err(|missing| {
            let text =
                format!("this kernel's FUSE lacks {missing:?}; Linux 6.1 or newer is needed");
            io::Error::new(io::ErrorKind::Unsupported, text)
        })?;

        // This would change the layout of SETXATTR. A daemon that inherits a session could not tell
        // whether the first one has asked for it.
        config.remove_capabilities(InitFlags::FUSE_SETXATTR_EXT);

        let maps_direct = config
            .add_capabilities(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP)
            .is_ok();
        cx.maps_direct.store(maps_direct, Ordering::Relaxed);
        for wished in [
            InitFlags::FUSE_ASYNC_DIO,
            InitFlags::FUSE_PARALLEL_DIROPS,
            InitFlags::FUSE_DO_READDIRPLUS,
            InitFlags::FUSE_READDIRPLUS_AUTO,
            InitFlags::FUSE_CACHE_SYMLINKS,
            // File handles (of NFS servers, `open_by_handle_at`) can lead to inodes that the kernel
            // does not have.
            InitFlags::FUSE_EXPORT_SUPPORT,
        ] {
            if config.add_capabilities(wished).is_err() {
                tracing::info!(?wished, "this kernel does not support these features");
            }
        }

        // From FUSE 7.47 on, the kernel then sends SYNCFS without a block device too.
        let _ = config.add_capabilities(InitFlags::FUSE_HAS_SYNCFS);
        if greeting.sends_syncfs() {
            cx.tripwires.dismiss();
        }
        let _ = config.add_capabilities(InitFlags::FUSE_HANDLE_KILLPRIV_V2);

        // This takes the ids from all requests, so `/proc` must have them.
        if Thread::are_all_seen() {
            let _ = config.add_capabilities(InitFlags::FUSE_ALLOW_IDMAP);
        }
        if cx.locks.is_some() {
            let locks = InitFlags::FUSE_POSIX_LOCKS | InitFlags::FUSE_FLOCK_LOCKS;
            config.add_capabilities(locks).map_err(|_| {
                io::Error::new(
                    io::ErrorKind::Unsupported,
                    "this kernel's FUSE does not pass on file locks",
                )
            })?;
        }

        let _ = config.set_max_write(TRANSFER_MAX);
        if let Err(most) = config.set_max_readahead(TRANSFER_MAX) {
            let _ = config.set_max_readahead(most);
        }

        let _ = config.set_max_background(BACKGROUND_MAX);
        let _ = config.set_congestion_threshold(BACKGROUND_MAX);
        Ok(())
    }
}
