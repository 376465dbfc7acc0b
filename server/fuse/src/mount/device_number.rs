//! The number in `st_dev`, which a file system keeps on every node and across restarts.
//!
//! The kernel gives a mount without a device the next free number, and the file system has no say
//! in it. A mount of a block device (type `fuseblk`) has the number of that device, and a loop
//! device can have any number. So each mount takes a loop device whose number is derived from the
//! file system's name. Nothing is ever read from that device or written to it.
//!
//! Invariants:
//! - A bound device belongs to one mount. If two mounts want the same number, the second gets the
//!   next one.
//! - A device disappears with its mount, even if the daemon no longer runs: the kernel unbinds it
//!   after its last user.
//!
//! Excludes: what to do if there are no loop devices, or they must not be used (`mount`).

use fs::store::directory::NameHash;
use linux::Device;
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, OFlag, fallocate, open};
use nix::libc;
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::stat::Mode;
use std::ffi::CString;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The block size of the devices, which is that of the file system.
pub(crate) const BLOCK_BYTES: u32 = 4096;
/// The lowest number. Lower ones are left to `losetup --find`.
const FIRST: u64 = 1 << 10;
/// How many numbers there are. The kernel has 2^20, divided by the partitions that each device may
/// have (`loop.max_part`, up to 15).
const COUNT: u64 = (1 << 16) - FIRST;
/// Maximum number of mounts of one file system that can have such a number on one machine.
const MOUNTS_MAX: u64 = 32;
/// The number of the machine's initial mount namespace (include/uapi/linux/nsfs.h,
/// `MNT_NS_INIT_INO`). Other namespaces end with their last process. If that is the killed daemon,
/// the kernel still sends it a request for a mount that has a device, and waits forever.
const FIRST_NAMESPACE: u64 = 0xefff_fff8;
/// Maximum total number of retries for a device that is being removed, and the pause between them.
/// Nothing signals its removal.
const TRIES_MAX: u32 = 100;
const GOING: Duration = Duration::from_millis(5);
/// `LOOP_MAJOR`.
const MAJOR: u32 = 7;
/// The key of the hash of names. Another key would change the number of every file system.
const KEY: &[u8; 16] = b"pulsarfs: st_dev";

mod ioctl {
    use super::Configuration;
    use super::libc;

    // include/uapi/linux/loop.h: `LOOP_CONFIGURE`, `LOOP_CTL_ADD`, `LOOP_CTL_REMOVE`.
    nix::ioctl_write_ptr_bad!(configure, 0x4c0a, Configuration);
    nix::ioctl_write_int_bad!(add, 0x4c80 as libc::c_int);
    nix::ioctl_write_int_bad!(remove, 0x4c81 as libc::c_int);
}

/// `struct loop_config`, with `struct loop_info64` in it.
#[repr(C)]
pub(crate) struct Configuration {
    fd: u32,
    block_size: u32,
    /// Device and inode numbers of the backing file, offset and size limit: 0 for all of the file.
    place: [u64; 5],
    number: u32,
    encryption: [u32; 2],
    flags: u32,
    names_and_key: [u8; 160],
    init: [u64; 2],
    reserved: [u64; 8],
}

const LO_FLAGS_AUTOCLEAR: u32 = 4;
const _: () = assert!(size_of::<Configuration>() == 304);

/// A block device for a mount. It is free again when this is dropped and nothing is mounted from
/// it.
#[derive(Debug)]
pub(crate) struct Numbered {
    pub(crate) path: PathBuf,
    _device: File,
}

/// Before Linux 6.18 a mount of a block device could make threads of the server wait for their own
/// reply. That happened when a file was closed during an asynchronous write. Those kernels also did
/// not pass on `sync(2)`.
fn kernel_can_serve_devices() -> bool {
    linux::kernel_version() >= Some((6, 18))
}

/// Takes the device of a file system, or one of the next if that is in use.
///
/// # Errors
/// There are no loop devices here, this process must not use them, a mount of one could hang, or
/// all numbers are in use.
pub(crate) fn claim(name: &str) -> io::Result<Numbered> {
    if !kernel_can_serve_devices() {
        return Err(io::Error::new(
            io::ErrorKind::Unsupported,
            "the kernel is too old to serve a mount of a block device",
        ));
    }

    if std::fs::metadata("/proc/thread-self/ns/mnt")?.ino() != FIRST_NAMESPACE {
        return Err(io::Error::new(
            io::ErrorKind::Unsupported,
            "this is a mount namespace that may end",
        ));
    }

    let control = control()?;
    // Without a backing file anybody could take the device.
    let label = CString::new(format!("pulsarfs:{name}")).map_err(io::Error::other)?;
    let backing = memfd_create(label.as_c_str(), MFdFlags::MFD_CLOEXEC)?;
    fallocate(&backing, FallocateFlags::empty(), 0, BLOCK_BYTES.into())?;

    let configuration = Configuration {
        fd: u32::try_from(backing.as_raw_fd()).map_err(io::Error::other)?,
        block_size: BLOCK_BYTES,
        place: [0; 5],
        number: 0,
        encryption: [0; 2],
        flags: LO_FLAGS_AUTOCLEAR,
        names_and_key: [0; 160],
        init: [0; 2],
        reserved: [0; 8],
    };

    let mut tries = 0;
    for number in candidates(name) {
        let path = Path::new("/dev").join(format!("loop{number}"));
        loop {
            match bind(&control, number, &path, &configuration) {
                Ok(device) => {
                    return Ok(Numbered {
                        path,
                        _device: device,
                    });
                }
                Err(Errno::EBUSY) if is_mounted(&path) => break,
                // The device is being removed or unbound after its last mount.
                Err(Errno::EBUSY | Errno::ENOENT | Errno::ENXIO | Errno::ENODEV)
                    if tries < TRIES_MAX =>
                {
                    tries += 1;
                    std::thread::sleep(GOING);
                }
                Err(error) => {
                    // This happens in a container whose /dev does not show new devices.
                    remove(Device(MAJOR, number.cast_unsigned()));
                    return Err(error.into());
                }
            }
        }
    }

    Err(io::Error::new(
        io::ErrorKind::ResourceBusy,
        format!("all numbers of {name} are in use"),
    ))
}

/// Creates a device, if it does not exist, and binds a backing file to it.
fn bind(
    control: &File,
    number: libc::c_int,
    path: &Path,
    configuration: &Configuration,
) -> nix::Result<File> {
    // SAFETY: the descriptor is open, and the argument is a number.
    match unsafe { ioctl::add(control.as_raw_fd(), number) } {
        Ok(_) | Err(Errno::EEXIST) => {}
        Err(error) => return Err(error),
    }

    let device = File::from(open(path, OFlag::O_RDWR | OFlag::O_CLOEXEC, Mode::empty())?);
    // SAFETY: both descriptors are open, and the kernel only reads the configuration, which has the
    // layout that it expects.
    unsafe { ioctl::configure(device.as_raw_fd(), configuration) }?;

    // Some kernels do not mount a device that is open for writing.
    Ok(File::from(open(
        path,
        OFlag::O_RDONLY | OFlag::O_CLOEXEC,
        Mode::empty(),
    )?))
}

/// Whether something is mounted from a device, or another program has opened it exclusively.
fn is_mounted(path: &Path) -> bool {
    open(
        path,
        OFlag::O_RDONLY | OFlag::O_EXCL | OFlag::O_CLOEXEC,
        Mode::empty(),
    )
    .is_err_and(|error| error == Errno::EBUSY)
}

/// Whether a mount has a loop device. The kernel sends SYNCFS only for such a mount.
pub(crate) fn is_loop(Device(major, _): Device) -> bool {
    major == MAJOR
}

/// Removes the device of a mount that is gone. Returns false if the device is still in use. (Where
/// devices can have partitions, the kernel keeps them all. Such a device has no contents and no
/// user, and the next mount takes it.)
pub(crate) fn remove(Device(major, minor): Device) -> bool {
    if major != MAJOR || minor < FIRST as u32 {
        return true;
    }
    let Ok(control) = control() else { return true };
    // SAFETY: the descriptor is open, and the argument is a number.
    let removed = unsafe { ioctl::remove(control.as_raw_fd(), minor.cast_signed()) };
    removed != Err(Errno::EBUSY)
}

/// Removes the device of a mount whose session has ended, as soon as the kernel releases it.
pub(crate) fn remove_after_use(device: Device) {
    // Nothing signals that moment. If it takes longer, the device stays, which is harmless.
    for _ in 0..20 {
        if remove(device) {
            return;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn control() -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .open("/dev/loop-control")
}

/// The numbers that a file system can have, the preferred one first.
fn candidates(name: &str) -> impl Iterator<Item = libc::c_int> {
    let first = NameHash::new(KEY).of(name.as_bytes()) >> 4;
    (0..MOUNTS_MAX).map(move |next| (FIRST + first.wrapping_add(next) % COUNT) as libc::c_int)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_system_keeps_its_device_number() {
        assert_eq!(candidates("data").next(), Some(42_727));
        assert_ne!(candidates("data").next(), candidates("date").next());
        let all: std::collections::BTreeSet<_> = candidates("data").collect();
        assert_eq!(all.len() as u64, MOUNTS_MAX);
        assert!(all.iter().all(|n| (FIRST as i32..1 << 16).contains(n)));
    }
}
