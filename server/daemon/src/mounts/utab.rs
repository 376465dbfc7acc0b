//! Keeps the option `_netdev` visible. systemd needs it to unmount before the network stops.
//!
//! The kernel does not store this option, so mount(8) notes it in a file. But its line has the root
//! `/`. The kernel shows another one for Pulsar, so that line matches no mount. This module adds
//! one that does.

use rustix::fs::{FlockOperation, flock};
use std::fs::File;
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

const DIRECTORY: &str = "/run/mount";

/// Notes `_netdev` for a mount, if its options have it. Otherwise removes the note of an earlier
/// mount in that place.
pub fn note(dir: &Path, options: &[String]) -> io::Result<()> {
    let file = Path::new(DIRECTORY).join("utab");
    let is_wanted = options.iter().any(|option| option == "_netdev");
    let Some(mount) = super::table::mounted_at(dir)
        .ok()
        .flatten()
        .filter(|_| is_wanted || file.exists())
    else {
        return Ok(());
    };

    let head = format!(
        "SRC={} TARGET={} ROOT={} ",
        mount.source,
        escape(dir),
        escape(&mount.root)
    );
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o755)
        .create(DIRECTORY)?;

    // libmount takes the same lock, and systemd reads the file again when a process closes the
    // lock.
    let lock = File::options()
        .append(true)
        .create(true)
        .mode(0o644)
        .open(file.with_extension("lock"))?;
    flock(&lock, FlockOperation::LockExclusive)?;

    let old = std::fs::read(&file).or_else(|e| {
        if e.kind() == io::ErrorKind::NotFound {
            Ok(Vec::new())
        } else {
            Err(e)
        }
    })?;
    let others = old
        .split_inclusive(|byte| *byte == b'\n')
        .filter(|line| !line.starts_with(head.as_bytes()));
    let mut new: Vec<u8> = others.flatten().copied().collect();
    if is_wanted {
        new.extend(format!("{head}OPTS=_netdev\n").bytes());
    }

    if new == old {
        return Ok(());
    }

    linux::files::replace(&file, &new, 0o644)?;
    std::fs::set_permissions(&file, PermissionsExt::from_mode(0o644))
}

fn escape(path: &Path) -> String {
    let escape = |byte: &u8| match byte {
        b'!'..=b'~' if *byte != b'\\' => char::from(*byte).to_string(),
        _ => format!("\\{byte:03o}"),
    };
    path.as_os_str()
        .as_encoded_bytes()
        .iter()
        .map(escape)
        .collect()
}
