//! Runs jobs as an ordinary user, for whom the kernel checks more than for root.

use nix::unistd::{self, Gid, Uid};
use std::io;
use std::path::Path;
use std::str::FromStr;

#[derive(Clone, Copy, Debug)]
pub(crate) struct User {
    uid: Uid,
    gid: Gid,
}

impl FromStr for User {
    type Err = String;

    fn from_str(text: &str) -> Result<User, String> {
        if !Uid::effective().is_root() {
            return Err("only root can act as another user".into());
        }

        if let Ok(id) = text.parse() {
            return Ok(User {
                uid: Uid::from_raw(id),
                gid: Gid::from_raw(id),
            });
        }

        let user = unistd::User::from_name(text)
            .ok()
            .flatten()
            .ok_or("this machine has no such user")?;
        Ok(User {
            uid: user.uid,
            gid: user.gid,
        })
    }
}

impl User {
    pub(crate) fn take(self, dir: &Path) -> Result<(), String> {
        unistd::chown(dir, Some(self.uid), Some(self.gid))
            .map_err(|e| format!("cannot give {} to the user: {e}", dir.display()))
    }

    /// Runs a closure as the user. All threads change, and so do the programs that they start.
    pub(crate) fn act<T>(self, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let root = Uid::from_raw(0);
        let group = Gid::effective();
        unistd::setgroups(&[])?;
        unistd::setresgid(self.gid, self.gid, group)?;
        // The saved id is the way back. A program that this process starts does not inherit it.
        unistd::setresuid(self.uid, self.uid, root)?;
        let result = work();
        unistd::setresuid(root, root, root)?;
        unistd::setresgid(group, group, group)?;
        result
    }
}
