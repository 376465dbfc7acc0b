//! Creates and removes mounts, for the mount helper and the daemon.
//!
//! The helper opens /dev/fuse and mounts in its caller's namespace. Then it passes the descriptor
//! to `pulsard` over a Unix socket. A mount with a hidden root reaches its directory once the
//! daemon serves it (`detached`). Any other one is there at once, and its requests wait.
//!
//! Excludes: serving (`serve`); the device number of a mount (`device_number`).

use linux::Device;
use linux::mounts::{self, MOUNT_TYPES, SOURCE_PREFIX};
use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::mount::{MntFlags, MsFlags};
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::Mode;
use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, statx};
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::symlink;
use std::path::Path;

mod detached;
pub(crate) mod device_number;
pub(crate) mod fusectl;
pub(crate) mod hidden_names;
mod kernel_lacks;
pub(crate) mod open_inode;
mod options;
pub(crate) mod private;
mod replace;
mod shared;

pub use detached::{Child, Detached};
pub use kernel_lacks::kernel_lacks;
pub use options::{MountOptions, UnknownOption, split_options};
pub use replace::{cover, replace, share};
pub(crate) use shared::loop_device;
pub use shared::{SharedMount, allow_writes, is_disconnected, remount_alone};

/// Maximum number of bytes in one READ or WRITE.
pub const TRANSFER_MAX: u32 = 1024 * 1024;

/// Exists if SELinux runs. Without SELinux the kernel refuses labels.
const SELINUX: &str = "/sys/fs/selinux";

/// Opens a descriptor of /dev/fuse that has no connection yet.
pub fn open_fuse() -> io::Result<OwnedFd> {
    let fuse = OpenOptions::new()
        .read(true)
        .write(true)
        .open("/dev/fuse")
        .map_err(|error| {
            let text = format!("cannot open /dev/fuse: {error}; load the kernel module \"fuse\"");
            io::Error::new(error.kind(), text)
        })?;
    Ok(fuse.into())
}

/// The options of a mount in the kernel's form, besides its flags.
fn data(fuse: &OwnedFd, options: &MountOptions) -> String {
    let fuse = fuse.as_raw_fd();
    format!(
        "fd={fuse},rootmode=40000,user_id=0,group_id=0,default_permissions,allow_other,\
         max_read={TRANSFER_MAX}{}",
        labels(options)
    )
}

/// The labels for SELinux, each behind a comma.
fn labels(options: &MountOptions) -> String {
    let mut data = String::new();
    if Path::new(SELINUX).exists() {
        for label in &options.labels {
            data.extend([",", label]);
        }
    }
    data
}

/// A new mount that no daemon serves yet.
#[derive(Debug)]
pub struct Begun {
    /// The descriptor on which a daemon must serve it.
    pub fuse: OwnedFd,
    /// The mount, if it has a hidden root. Otherwise it is on its directory already, and programs
    /// that touch it wait.
    pub detached: Option<Detached>,
}

/// Fails unless a path leads to a directory.
pub fn require_directory(directory: &Path) -> io::Result<()> {
    // These flags send a dead mount no request, and trigger no automount.
    let found = statx(
        CWD,
        directory,
        AtFlags::STATX_DONT_SYNC | AtFlags::NO_AUTOMOUNT,
        StatxFlags::TYPE,
    )?;
    if !FileType::from_raw_mode(found.stx_mode.into()).is_dir() {
        return Err(nix::errno::Errno::ENOTDIR.into());
    }
    Ok(())
}

/// Like [`mount`], but with a hidden root if this kernel needs one and permits it.
pub fn begin(source: &str, directory: &Path, options: &MountOptions) -> io::Result<Begun> {
    // A wrong directory should fail now, not after the wait for the cluster.
    require_directory(directory)?;

    match detached::create(source, options) {
        Ok((fuse, detached)) => Ok(Begun {
            fuse,
            detached: Some(detached),
        }),
        Err(error) => {
            tracing::debug!(%error, "the mount of {source} gets no hidden root");
            Ok(Begun {
                fuse: mount(source, directory, options)?,
                detached: None,
            })
        }
    }
}

/// Opens /dev/fuse and mounts a file system on a directory, in the caller's mount namespace. The
/// kernel shows `source` as it is given. All users can use the mount; the kernel checks
/// permissions. Needs CAP_SYS_ADMIN.
///
/// `st_dev` is the file system's own number if this machine can use loop devices for it. Otherwise
/// the kernel chooses the number.
///
/// # Errors
/// Those of opening /dev/fuse and of `mount(2)`.
pub fn mount(source: &str, directory: &Path, options: &MountOptions) -> io::Result<OwnedFd> {
    let fuse = open_fuse()?;
    let data = format!(
        "{},blksize={}",
        data(&fuse, options),
        device_number::BLOCK_BYTES
    );
    let directory = std::path::absolute(directory)?;
    let mount = || {
        Ok(nix::mount::mount(
            Some(source),
            &directory,
            Some(MOUNT_TYPES[0]),
            options.flags,
            Some(&*data),
        )?)
    };
    match with_number(source, |device| beside_link(device, source, mount)) {
        Some(()) => Ok(fuse),
        None => mount_plain(source, &directory, options),
    }
}

/// Mounts like [`mount`], with a device number that the kernel chooses.
pub fn mount_plain(source: &str, directory: &Path, options: &MountOptions) -> io::Result<OwnedFd> {
    let fuse = open_fuse()?;
    nix::mount::mount(
        Some(source),
        directory,
        Some(MOUNT_TYPES[1]),
        options.flags,
        Some(data(&fuse, options).as_str()),
    )?;
    Ok(fuse)
}

/// Calls `mount` with the device that has the file system's own number. `None` if that fails.
fn with_number<T>(source: &str, mount: impl Fn(&Path) -> io::Result<T>) -> Option<T> {
    let name = source.strip_prefix(SOURCE_PREFIX).unwrap_or(source);
    let attempt = || {
        let device = device_number::claim(name)?;
        mount(&device.path)
    };
    // Another mount may hold the device for a moment, to see whether it is in use.
    let mounted = attempt().or_else(|error| {
        if error.kind() == ErrorKind::ResourceBusy {
            attempt()
        } else {
            Err(error)
        }
    });
    mounted
        .inspect_err(
            |error| tracing::info!(%error, "cannot give {name} its own st_dev on this machine"),
        )
        .ok()
}

/// Lets `mount` name a device by `source` instead of its path, because the kernel shows a mount's
/// source as it was given. A link of that name exists for a moment, in the working directory of a
/// separate thread.
fn beside_link<T: Send>(
    device: &Path,
    source: &str,
    mount: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    if source.contains('/') {
        return Err(ErrorKind::InvalidInput.into());
    }
    let links = tempfile::tempdir()?;
    symlink(device, links.path().join(source))?;
    in_thread(|| {
        unshare(CloneFlags::CLONE_FS)?;
        nix::unistd::chdir(links.path())?;
        mount()
    })
}

fn in_thread<T: Send>(body: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, body)?;
        let panicked = |_| io::Error::other("the thread that mounts panicked");
        thread.join().map_err(panicked)?
    })
}

/// How many of our mounts are stacked on a directory.
pub(crate) fn count(directory: &Path) -> io::Result<usize> {
    Ok(mounts::all()?
        .iter()
        .filter(|mount| mount.dir == directory && mount.is_pulsar())
        .count())
}

/// The device that is mounted on a directory. Sends no request to the mount itself, because perhaps
/// no daemon serves it.
pub(crate) fn device(directory: &Path) -> Option<Device> {
    let directory = mounts::mount_point(directory).ok()?;
    mounts::visible(mounts::all().ok()?, &directory).map(|mount| mount.device)
}

/// Lets the kernel read ahead by whole transfers; its default for FUSE is an eighth of that. Call
/// this when the mount is served. Ignores errors, because the mount works without this.
pub(crate) fn raise_read_ahead(device: Device) {
    // A mount of a block device has settings of its own, besides those of the device.
    let settings =
        ["-fuseblk", ""].map(|kind| format!("/sys/class/bdi/{device}{kind}/read_ahead_kb"));
    if let Some(setting) = settings.iter().find(|setting| Path::new(setting).exists()) {
        let _ = std::fs::write(setting, (TRANSFER_MAX / 1024).to_string());
    }
}

/// Lets a mount without a block device keep some dirty pages. Older kernels grant it only its share
/// of the machine's recent write-backs. So they write its first page at once, and make the writer
/// wait.
pub(crate) fn allow_dirty_pages(device: Device) -> io::Result<()> {
    // This percentage of the machine's limit is also the most that FUSE gets.
    const SHARE: &[u8] = b"1";
    // A container has only a read-only `/sys`.
    fusectl::open_in("sysfs", &format!("class/bdi/{device}/min_ratio"))?.write_all(SHARE)
}

/// Changes the options of an existing mount (`mount -o remount`).
pub fn remount(directory: &Path, options: &MountOptions) -> io::Result<()> {
    const ATTEMPTS_MAX: usize = 200;
    const PAUSE: std::time::Duration = std::time::Duration::from_millis(2);
    const NONE: Option<&str> = None;

    let flags = options.flags | MsFlags::MS_REMOUNT;
    let attempt = || nix::mount::mount(NONE, directory, NONE, flags, NONE);
    for number in 1..ATTEMPTS_MAX {
        match attempt() {
            // A tripwire is a file that is open for writing, until this call trips it.
            Err(nix::Error::EBUSY) if number == 1 => rustix::fs::syncfs(File::open(directory)?)?,
            // The kernel takes an echo for a writer.
            Err(nix::Error::EBUSY) => std::thread::sleep(PAUSE),
            result => return Ok(result?),
        }
    }
    Ok(attempt()?)
}

/// How to unmount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unmount {
    /// Only if no program uses the mount (`EBUSY` otherwise). Written data goes to the disks as
    /// usual; nothing is lost.
    Idle,
    /// Removes the mount from the tree at once. Programs that still use it can continue.
    Lazy,
    /// Removes the mount at once. Requests in flight fail, and so do all later ones.
    Abort,
    /// Leaves the mount in place, but unserved: all requests fail (`ENOTCONN`), and the directory
    /// below stays unreachable.
    Keep,
}

/// Unmounts, in the caller's mount namespace.
///
/// # Errors
/// Those of `umount2(2)`.
pub fn unmount(directory: &Path, how: Unmount) -> io::Result<()> {
    let flags = match how {
        Unmount::Idle => MntFlags::empty(),
        Unmount::Lazy => MntFlags::MNT_DETACH,
        Unmount::Abort => MntFlags::MNT_FORCE | MntFlags::MNT_DETACH,
        Unmount::Keep => return cut_off(directory),
    } | MntFlags::UMOUNT_NOFOLLOW;
    let device = device(directory);
    nix::mount::umount2(directory, flags)?;
    if let Some(device) = device {
        device_number::remove(device);
    }
    Ok(())
}

/// Aborts a mount's requests, and leaves the mount in place.
fn cut_off(directory: &Path) -> io::Result<()> {
    // A forced unmount aborts the requests even if the mount is busy, and this descriptor makes it
    // busy. Opening it this way sends no request.
    let _used = open(
        directory,
        OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC,
        Mode::empty(),
    )?;
    match nix::mount::umount2(directory, MntFlags::MNT_FORCE | MntFlags::UMOUNT_NOFOLLOW) {
        Ok(()) | Err(Errno::EBUSY) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
