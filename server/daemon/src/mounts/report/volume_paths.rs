//! Finds the mounts of `FS:/PATH`, and the volumes that somebody has mounted by their paths, in
//! that way or with `mount --bind`.
//!
//! Such a mount of a volume has no tenancy, because no process would release that after `umount`.
//!
//! Excludes: the binds of the driver, and those in other namespaces.

use crate::mounts::{Mounts, table};
use linux::mounts::Mounted;
use reports::status::MountInfo;
use std::cell::LazyCell;
use std::path::Path;

/// The directory with the volumes of a file system.
const TOP: &str = "volumes";
/// The maximum number of such mounts in the report of one mount.
const BINDS_MAX: usize = 1000;

/// The volume that a bind of a whole mount shows, or of which it shows a part.
fn volume_of<'a>(bind: &'a Mounted, whole: &Mounted) -> Option<&'a str> {
    if bind.device != whole.device {
        return None;
    }
    let below = bind.root.strip_prefix(whole.root.join(TOP)).ok()?;
    below.iter().next()?.to_str()
}

impl Mounts {
    /// Like [`Mounts::list`], with these mounts and volumes.
    pub(crate) fn list_with_volumes(&self) -> Vec<MountInfo> {
        let mut served = self.list();
        let all = table::mounted().unwrap_or_default();
        let is_drivers = LazyCell::new(|| self.driver.tells_own_binds());
        for mount in &mut served {
            let Some(whole) = linux::mounts::visible(all.clone(), Path::new(&mount.dir)) else {
                continue;
            };

            for bind in &all {
                // Of the driver's binds, only those of `FS:/PATH` depend on the namespace.
                let is_of_directory = bind.device == whole.device
                    && bind.dir != whole.dir
                    && (*is_drivers)(bind, true)
                    && !(*is_drivers)(bind, false);
                if is_of_directory {
                    mount.directory_mounts.push(bind.dir.display().to_string());
                }

                if let Some(volume) = volume_of(bind, &whole)
                    && !(*is_drivers)(bind, false)
                {
                    let dir = bind.dir.display().to_string();
                    mount.volumes_by_path.push((volume.to_owned(), dir));
                }
            }
            mount.directory_mounts.truncate(BINDS_MAX);
            mount.volumes_by_path.truncate(BINDS_MAX);
        }
        served
    }
}
