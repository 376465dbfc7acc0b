//! Keeps new tenants, removals and creations away from the directories that a restore covers.
//!
//! Invariant: a restore announces its path before it looks at the tenants, and a tenant looks at
//! the announcements after its grant. The cluster's log orders both, so one of the two sees the
//! other.

use super::{COMMAND, own_prefix};
use crate::names::digest;
use crate::{Daemon, Error, Kind, Result, Tenancy, Volumes};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Tells all nodes of a restore, until it is dropped or its process ends.
#[must_use = "the announcement ends with this value"]
pub struct Announcement {
    daemon: Arc<dyn Daemon>,
    fs: String,
    user: String,
}

impl Drop for Announcement {
    fn drop(&mut self) {
        // If this fails, the announcement ends with this process.
        let _ = self.daemon.release(&self.fs, &self.user);
    }
}

/// How the user of an announcement ends. A path can be too long for it.
fn ending(path: &Path) -> String {
    format!(
        "/restore-{}",
        digest(
            PathBuf::from_iter(path.iter().filter(|step| *step != "/"))
                .as_os_str()
                .as_bytes()
        )
    )
}

impl Tenancy {
    /// Whether a removal or a restore in another process has it. The work of a node that is down
    /// has ended.
    pub fn is_of_other_command(&self) -> bool {
        self.is_up
            && self.user.starts_with(COMMAND)
            && !(self.is_here && self.user.starts_with(&own_prefix()))
    }
}

impl Volumes {
    /// Announces the restore of a path in a file system. The caller must then look at the present
    /// tenants.
    pub fn announce_restore(&self, fs: &str, path: &Path) -> Result<Announcement> {
        let user = own_prefix() + &ending(path)[1..];
        self.daemon.announce(fs, &user).map(|()| Announcement {
            daemon: self.daemon.clone(),
            fs: fs.into(),
            user,
        })
    }

    /// Fails while another process restores a path, or a directory above it.
    pub(super) fn require_no_restore(&self, fs: &str, path: &Path) -> Result<()> {
        let endings = Vec::from_iter(path.ancestors().map(ending));
        let covers = |own: &Tenancy| {
            own.is_of_other_command() && endings.iter().any(|ending| own.user.ends_with(ending))
        };
        self.daemon.tenancies(fs)?.into_iter().find(covers).map_or(
            Ok(()),
            |Tenancy { node, .. }| {
                Err(Error::new(
                    Kind::Busy,
                    format!(
                        "{node} is restoring {fs}:/{}; try again when that has ended",
                        path.display()
                    ),
                ))
            },
        )
    }
}
