//! Reads what the kernel's NFS server exports. It never touches a mount, which may be dead.

use crate::mounts::{self, Mounted};
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

/// Lists the exports of the reader's network namespace. An export appears when a client first uses
/// it. The file exists only while the module `nfsd` is loaded.
const EXPORTS: &str = "/proc/fs/nfs/exports";

/// The directories in Pulsar's mounts that the kernel's NFS server serves to a client.
pub fn pulsar_exports() -> io::Result<Vec<PathBuf>> {
    let mut exports = match std::fs::read(EXPORTS) {
        Ok(table) => parse(&table),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        Err(error) => return Err(error),
    };
    if !exports.is_empty() {
        let mounts = mounts::all()?;
        exports.retain(|dir| is_in_pulsar(dir, &mounts));
    }
    Ok(exports)
}

/// The directories in the table of exports, each once. A line reads `PATH<tab>CLIENT(FLAGS)`.
fn parse(table: &[u8]) -> Vec<PathBuf> {
    let mut dirs = Vec::new();
    for line in table.split(|byte| *byte == b'\n') {
        let Some(tab) = line.iter().position(|byte| *byte == b'\t') else {
            continue;
        };

        // NFS 4 also lists the ancestors of each export. Clients can only pass through those.
        let mut flags = line[tab..].split(|byte| b"(,)".contains(byte));
        if line.starts_with(b"/") && !flags.any(|flag| flag == b"v4root") {
            let dir = OsString::from_vec(mounts::unescape(&line[..tab]));
            dirs.push(PathBuf::from(dir));
        }
    }

    dirs.sort();
    dirs.dedup();
    dirs
}

fn is_in_pulsar(dir: &Path, mounts: &[Mounted]) -> bool {
    // Of several mounts on one directory, this takes the newest.
    let above = mounts.iter().filter(|mount| dir.starts_with(&mount.dir));
    let innermost = above.max_by_key(|mount| mount.dir.components().count());
    innermost.is_some_and(Mounted::is_pulsar)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exports_in_pulsar_count() {
        let table = b"# Version 1.1\n\
            # Path Client(Flags) # IPs\n\
            /mnt\t*(ro,root_squash,sync,no_wdelay,v4root,fsid=0,sec=1)\n\
            /mnt/my\\040share\t10.0.0.0/24(rw,root_squash,sync,wdelay,fsid=1,sec=1)\n\
            /mnt/my\\040share\t10.0.1.7(ro,root_squash,sync,wdelay,fsid=1,sec=1)\n\
            /mnt/local/inner\t*(rw,sync,sec=1)\n\
            /mnt2\t*(rw,sync,sec=1)\n";
        let mounts = [
            "1 0 8:1 / / rw - ext4 /dev/sda1 rw",
            "2 1 0:40 / /mnt rw - fuse.pulsarfs data rw",
            "3 2 0:41 / /mnt/local rw - tmpfs none rw",
        ];
        let mounts = mounts.map(|line| Mounted::parse(line.as_bytes()).unwrap());

        let mut exports = parse(table);
        assert_eq!(exports.len(), 3);
        exports.retain(|dir| is_in_pulsar(dir, &mounts));
        assert_eq!(exports, [Path::new("/mnt/my share")]);
    }
}
