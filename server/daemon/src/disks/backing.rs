//! Finds the storage below a disk. It must be none of Pulsar's own mounts: a mount waits for the
//! recovery of each epoch, and that recovery waits for all disks.
//!
//! Excludes: the contents of a disk (`contents`).

use cluster::config::Class;
use failure::{Context, Outcome, bail};
use linux::Device;
use node::{Backing, SparseFile};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

/// Refuses a disk whose blocks are stored on a Pulsar mount. The path may name a file that does not
/// exist yet.
pub async fn refuse_pulsar(path: &Path) -> Outcome<()> {
    let own = path.to_owned();
    // The daemon itself may have to answer these calls.
    let devices = tokio::task::spawn_blocking(move || devices_below(&own))
        .await
        .context(|| format!("disk {}", path.display()))?;
    let mounts = linux::mounts::of_pulsar().unwrap_or_default();
    let Some(mount) = mounts.iter().find(|mount| devices.contains(&mount.device)) else {
        return Ok(());
    };

    let path = path.display();
    let dir = mount.dir.display();
    bail!(
        "disk {path}: it is stored on the Pulsar mount {dir}, so the cluster would wait for \
         itself; use a local device or file"
    )
}

/// Whether a disk has blocks that a reboot erases.
pub(crate) fn is_in_memory(path: &Path) -> bool {
    const FILE_SYSTEMS: [&str; 4] = ["devtmpfs", "ramfs", "rootfs", "tmpfs"];

    // A device that has lost its name would count as a file in `/dev`.
    if !path.exists() {
        return false;
    }

    let devices = devices_below(path);
    let mut mounts = linux::mounts::all().unwrap_or_default();
    mounts.retain(|mount| FILE_SYSTEMS.contains(&&*mount.fs_type));
    mounts.iter().any(|mount| devices.contains(&mount.device)) || devices.iter().any(is_ram_disk)
}

/// The class of the storage below a disk, if the kernel is right. One rotating device slows a whole
/// volume. Storage that the kernel does not describe counts as rotating too.
pub(crate) fn guess_class(path: &Path) -> Class {
    let answers = Vec::from_iter(devices_below(path).iter().filter_map(rotates));
    let is_flash = !answers.is_empty() && !answers.contains(&true);
    if is_flash || is_in_memory(path) {
        Class::Ssd
    } else {
        Class::Hdd
    }
}

/// Whether the processor reports a hypervisor. Only x86 has such a flag.
pub(crate) fn is_in_virtual_machine() -> bool {
    match linux::look::patiently(|| std::fs::read_to_string("/proc/cpuinfo")) {
        Ok(processors) => has_hypervisor(&processors),
        Err(error) => {
            tracing::warn!(%error, "cannot read /proc/cpuinfo, so this machine counts as physical");
            false
        }
    }
}

fn has_hypervisor(processors: &str) -> bool {
    let flags = processors.lines().find(|line| line.starts_with("flags"));
    flags.is_some_and(|flags| flags.split_whitespace().any(|flag| flag == "hypervisor"))
}

/// Finds out whether a disk is a sparse file, or a loop device on one.
pub(crate) fn of_disk(path: &Path) -> std::io::Result<Backing> {
    let about = path.metadata()?;
    if !about.is_file() {
        let dir = Path::new("/sys/dev/block").join(Device::of(about.rdev()).to_string());
        // A partition has no attributes of its loop device.
        for attribute in ["loop/backing_file", "../loop/backing_file"] {
            match std::fs::read(dir.join(attribute)) {
                Ok(file) => return of_disk(Path::new(OsStr::from_bytes(file.trim_ascii_end()))),
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        return Ok(Backing::Whole);
    }

    let hole_bytes = about
        .len()
        .saturating_sub(about.blocks().saturating_mul(512));
    if hole_bytes == 0 {
        return Ok(Backing::Whole);
    }
    let space = rustix::fs::statvfs(path)?;
    Ok(Backing::Sparse(SparseFile {
        hole_bytes,
        device: about.dev(),
        size_bytes: space.f_blocks.saturating_mul(space.f_frsize),
        free_bytes: space.f_bavail.saturating_mul(space.f_frsize),
    }))
}

/// Whether a device says that it rotates. `None` for one that only leads to other devices.
fn rotates(device: &Device) -> Option<bool> {
    let dir = Path::new("/sys/dev/block").join(device.to_string());
    let has_parts = std::fs::read_dir(dir.join("slaves")).is_ok_and(|parts| parts.count() > 0);
    if has_parts || dir.join("loop").exists() {
        return None;
    }
    let flag = std::fs::read_to_string(dir.join("queue/rotational")).ok()?;
    Some(flag.trim_end() != "0")
}

fn is_ram_disk(device: &Device) -> bool {
    let dir = std::fs::read_link(format!("/sys/dev/block/{device}")).unwrap_or_default();
    let name = dir.file_name().unwrap_or_default().as_bytes();
    name.starts_with(b"ram") || name.starts_with(b"zram")
}

/// All devices that a path depends on. Follows partitions, volumes, RAIDs and loop devices.
pub(super) fn devices_below(path: &Path) -> BTreeSet<Device> {
    let mut found = BTreeSet::new();
    let mut pending = Vec::from_iter(device_of(path));
    while let Some(device) = pending.pop() {
        let dir = Path::new("/sys/dev/block").join(device.to_string());
        if !found.insert(device) {
            continue;
        }

        let parts = std::fs::read_dir(dir.join("slaves"))
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path());
        let whole = dir.join("partition").exists().then(|| dir.join(".."));
        let numbers = parts
            .chain(whole)
            .filter_map(|lower| std::fs::read_to_string(lower.join("dev")).ok());
        pending.extend(numbers.filter_map(|number| Device::parse(number.trim_end())));

        if let Ok(file) = std::fs::read(dir.join("loop/backing_file")) {
            pending.extend(device_of(Path::new(OsStr::from_bytes(
                file.strip_suffix(b"\n").unwrap_or(&file),
            ))));
        }
    }

    found
}

/// The block device at a path, or else the device of its file system. A missing or removed file
/// counts as its directory.
fn device_of(path: &Path) -> Option<Device> {
    let file = path.ancestors().find_map(|path| path.metadata().ok())?;
    Some(Device::of(if file.file_type().is_block_device() {
        file.rdev()
    } else {
        file.dev()
    }))
}

#[cfg(test)]
mod tests {
    use super::has_hypervisor;

    #[test]
    fn only_the_flag_shows_a_hypervisor() {
        assert!(has_hypervisor(
            "processor\t: 0\nflags\t\t: fpu hypervisor lahf_lm\n"
        ));
        assert!(!has_hypervisor(
            "model name\t: hypervisor\nflags\t\t: fpu vmx\n"
        ));
        assert!(!has_hypervisor("processor\t: 0\nFeatures\t: fp asimd\n"));
    }
}
