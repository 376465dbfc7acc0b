//! The order that makes the kernel look a name up, and so move its entry of a directory there.
//!
//! Other threads wait at a barrier for this look-up, so it must pass all barriers. Its thread
//! therefore introduces itself first, by asking for a secret attribute.

use super::Helper;
use super::orders::{Action, Inode};
use crate::kernel::probe::Probe;
use crate::mount::open_inode::open_inode;
use rustix::fs::{CWD, Mode, OFlags, getxattr, openat};
use rustix::process::fchdir;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct LookUp {
    secret: String,
    name: Vec<u8>,
}

impl Helper {
    /// Makes the kernel look up a name in a directory. Waits for the directory's lock.
    pub(crate) async fn look_up(
        &self,
        probe: &Probe,
        directory: Inode,
        name: &[u8],
    ) -> io::Result<()> {
        let invitation = probe.invite();
        let action = Action::LookUp(LookUp {
            secret: invitation.secret.clone(),
            name: name.to_vec(),
        });
        self.order(probe.device(), directory, action).await
    }
}

impl LookUp {
    /// This runs in the process.
    pub(super) fn obey(&self, root: &OwnedFd, directory: Inode) -> io::Result<()> {
        // This path needs no permission of any inode in the mount.
        let path = format!("/proc/thread-self/fd/{}", root.as_raw_fd());
        let _ = getxattr(path, &self.secret, &mut [0_u8; 0]);

        fchdir(root)?;
        let directory = open_inode(&CWD, directory.node, directory.generation)?;
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        openat(directory, &self.name[..], flags, Mode::empty())?;
        Ok(())
    }
}
