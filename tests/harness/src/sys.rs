//! Thin, safe wrappers of system calls that the standard library lacks, for programs that test
//! mounts.
//!
//! The kernel reads and writes mappings, with `pread` and `pwrite` between the mapping and a
//! scratch file in memory. So an access beyond the end of a file returns an error (`EFAULT`), and
//! does not kill the test with SIGBUS.

use nix::libc;
use std::ffi::CString;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, IntoRawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Converts a path for the kernel.
pub fn c_path(path: &Path) -> io::Result<CString> {
    Ok(CString::new(path.as_os_str().as_bytes())?)
}

/// Returns the error in `errno` if the result is negative.
fn check(result: libc::c_int) -> io::Result<()> {
    if result >= 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

fn count(result: libc::ssize_t) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::last_os_error())
}

/// Identifies a file without a path: `struct file_handle`.
#[repr(C)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Handle {
    len: u32,
    kind: i32,
    bytes: [u8; 128],
}

impl Handle {
    /// The number by which FUSE knows the inode. Unlike `st_ino`, it is not 1 for a hidden root's
    /// child.
    #[must_use]
    pub fn number(&self) -> u64 {
        let (words, _) = self.bytes.as_chunks::<4>();
        let word = |index: usize| u64::from(u32::from_ne_bytes(words[index]));
        word(0) << 32 | word(1)
    }
}

/// The handle of a file (`name_to_handle_at`). It is valid on every node.
pub fn handle(path: &Path) -> io::Result<Handle> {
    let mut handle = Handle {
        len: 128,
        kind: 0,
        bytes: [0; 128],
    };
    let path = c_path(path)?;
    let mut mount = 0i32;

    // SAFETY: the path is a C string, and the handle contains its own capacity.
    let done = unsafe {
        libc::syscall(
            libc::SYS_name_to_handle_at,
            libc::AT_FDCWD,
            path.as_ptr(),
            &raw mut handle,
            &raw mut mount,
            0i64,
        )
    };
    check(done as i32).map(|()| handle)
}

/// Opens the file of a handle, in the file system of `root` (`open_by_handle_at`).
pub fn open_handle(root: &File, handle: &Handle) -> io::Result<File> {
    let mut handle = handle.clone();
    // SAFETY: the handle is valid, contains its length, and outlives the call.
    let fd = unsafe {
        libc::syscall(
            libc::SYS_open_by_handle_at,
            root.as_raw_fd(),
            &raw mut handle,
            libc::O_RDONLY | libc::O_CLOEXEC,
        )
    };
    check(fd as i32)?;

    // SAFETY: the kernel has just created this descriptor, and no other code uses it.
    Ok(unsafe { File::from_raw_fd(fd as i32) })
}

/// Writes asynchronously (`io_submit`), and waits until the write has ended.
pub fn write_async(file: &File, bytes: &[u8], offset: u64) -> io::Result<usize> {
    /// `struct iocb`.
    #[repr(C)]
    #[derive(Default)]
    struct Request {
        data: u64,
        key: u32,
        rw_flags: u32,
        opcode: u16,
        priority: i16,
        fd: u32,
        buffer: u64,
        len: u64,
        offset: i64,
        reserved: u64,
        flags: u32,
        event_fd: u32,
    }

    const PWRITE: u16 = 1;
    /// `struct io_event`.
    #[repr(C)]
    #[derive(Default)]
    struct Event {
        data: u64,
        request: u64,
        result: i64,
        second: i64,
    }

    let fd = file.as_raw_fd() as u32;
    let buffer = bytes.as_ptr() as u64;
    let len = bytes.len() as u64;
    let mut request = Request {
        opcode: PWRITE,
        fd,
        buffer,
        len,
        offset: offset as i64,
        ..Request::default()
    };

    let mut context = 0u64;
    let mut event = Event::default();
    let none: *const libc::timespec = std::ptr::null();

    // SAFETY: the structures have the kernel's layout, and they and the bytes live until the
    // request has ended.
    unsafe {
        check(libc::syscall(libc::SYS_io_setup, 1i64, &raw mut context) as i32)?;
        let requests = [&raw mut request];
        let ended =
            check(libc::syscall(libc::SYS_io_submit, context, 1i64, requests.as_ptr()) as i32)
                .and_then(|()| {
                    check(libc::syscall(
                        libc::SYS_io_getevents,
                        context,
                        1i64,
                        1i64,
                        &raw mut event,
                        none,
                    ) as i32)
                });
        check(libc::syscall(libc::SYS_io_destroy, context) as i32)?;
        ended?;
    }
    usize::try_from(event.result).map_err(|_| io::Error::from_raw_os_error(-event.result as i32))
}

/// While this exists, the thread acts as another user, without any capabilities or supplementary
/// groups.
pub struct Acting(std::marker::PhantomData<*mut ()>);

impl Acting {
    /// Starts acting as a user. Makes the system calls directly, because the C library would change
    /// all threads.
    pub fn begin(uid: u32, gid: u32) -> io::Result<Acting> {
        let same = -1i64;
        let none: *const libc::gid_t = std::ptr::null();
        // SAFETY: these calls change only the calling thread's credentials, and an empty list is
        // not read.
        unsafe {
            check(libc::syscall(libc::SYS_setgroups, 0i64, none) as i32)?;
            check(libc::syscall(libc::SYS_setresgid, same, i64::from(gid), same) as i32)?;
            let acting = Acting(std::marker::PhantomData);
            check(libc::syscall(libc::SYS_setresuid, same, i64::from(uid), same) as i32)?;
            Ok(acting)
        }
    }
}

impl Drop for Acting {
    fn drop(&mut self) {
        let same = -1i64;
        let root = 0i64;
        // SAFETY: as above. The real user is still root.
        let back = unsafe {
            libc::syscall(libc::SYS_setresuid, same, root, same) == 0
                && libc::syscall(libc::SYS_setresgid, same, root, same) == 0
        };
        assert!(back, "root again");
    }
}

/// Opens a file with additional flags (`O_DIRECT`, `O_APPEND` …).
pub fn open(path: &Path, write: bool, flags: libc::c_int) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .write(write)
        .custom_flags(flags)
        .open(path)
}

/// `fallocate`.
pub fn fallocate(file: &File, mode: libc::c_int, offset: u64, len: u64) -> io::Result<()> {
    // SAFETY: the descriptor is open as long as `file` is borrowed.
    check(unsafe { libc::fallocate(file.as_raw_fd(), mode, offset as i64, len as i64) })
}

/// `copy_file_range`. Returns the number of bytes that were copied.
pub fn copy_range(
    from: &File,
    from_offset: u64,
    to: &File,
    to_offset: u64,
    len: usize,
) -> io::Result<usize> {
    let mut source = from_offset as i64;
    let mut target = to_offset as i64;
    // SAFETY: the descriptors are open, and the offsets live as long as the call.
    count(unsafe {
        libc::copy_file_range(
            from.as_raw_fd(),
            &mut source,
            to.as_raw_fd(),
            &mut target,
            len,
            0,
        )
    })
}

/// The whole contents of a scratch file.
fn scratched(scratch: &File) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; scratch.metadata()?.len() as usize];
    std::os::unix::fs::FileExt::read_exact_at(scratch, &mut bytes, 0)?;
    Ok(bytes)
}

/// Reads up to `len` bytes of a file with `sendfile`.
pub fn send_file(file: &File, offset: u64, len: usize) -> io::Result<Vec<u8>> {
    let scratch = memory_file()?;
    let mut at = offset as i64;
    let end = at + len as i64;
    while at < end {
        // SAFETY: the descriptors are open, and the offset lives as long as the call.
        let n = unsafe {
            libc::sendfile(
                scratch.as_raw_fd(),
                file.as_raw_fd(),
                &mut at,
                (end - at) as usize,
            )
        };
        if count(n)? == 0 {
            break;
        }
    }

    scratched(&scratch)
}

/// Reads up to `len` bytes of a file with `splice`, through a pipe.
pub fn splice(file: &File, offset: u64, len: usize) -> io::Result<Vec<u8>> {
    let (mut reader, writer) = io::pipe()?;
    let mut bytes = Vec::new();
    let mut at = offset as i64;
    let end = offset as i64 + len as i64;
    while at < end {
        // SAFETY: the descriptors are open, and the offset lives as long as the call.
        let n = unsafe {
            let from = file.as_raw_fd();
            let to = writer.as_raw_fd();
            libc::splice(
                from,
                &mut at,
                to,
                std::ptr::null_mut(),
                (end - at) as usize,
                0,
            )
        };

        let n = count(n)?;
        let had = bytes.len();
        if n == 0 {
            break;
        }

        bytes.resize(had + n, 0);
        io::Read::read_exact(&mut reader, &mut bytes[had..])?;
    }

    Ok(bytes)
}

/// Runs a closure with the file permissions of an ordinary user. Only this thread changes, and only
/// for that time.
pub fn as_user<T>(user: u32, what: impl FnOnce() -> T) -> T {
    struct Back(libc::c_int);
    impl Drop for Back {
        fn drop(&mut self) {
            // SAFETY: the call takes a number, and changes only this thread.
            unsafe { libc::setfsuid(self.0 as u32) };
        }
    }
    // SAFETY: as above.
    let _back = Back(unsafe { libc::setfsuid(user) });
    what()
}

/// `linkat` of an open file: gives it a name, even if it was created without one (`O_TMPFILE`).
pub fn link_open(file: &File, to: &Path) -> io::Result<()> {
    let from = CString::new(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
    let to = c_path(to)?;
    let at = libc::AT_FDCWD;
    // SAFETY: both paths outlive the call.
    check(unsafe { libc::linkat(at, from.as_ptr(), at, to.as_ptr(), libc::AT_SYMLINK_FOLLOW) })
}

/// `syncfs`.
pub fn sync_all(within: &File) -> io::Result<()> {
    // SAFETY: the descriptor is open as long as `within` is borrowed.
    check(unsafe { libc::syncfs(within.as_raw_fd()) })
}

/// Whether a mount has the file system's own device number (docs/reference/semantics.md). Only then
/// does `syncfs` reach the daemon.
pub fn has_own_number(mount: &Path) -> io::Result<bool> {
    const LOOP_MAJOR: u32 = 7;
    Ok(
        libc::major(std::os::unix::fs::MetadataExt::dev(&std::fs::metadata(
            mount,
        )?)) == LOOP_MAJOR,
    )
}

/// `umount`.
pub fn unmount(directory: &Path) -> io::Result<()> {
    Ok(nix::mount::umount(directory)?)
}

/// `renameat2`.
pub fn rename(from: &Path, to: &Path, flags: libc::c_uint) -> io::Result<()> {
    let from = c_path(from)?;
    let to = c_path(to)?;
    let at = libc::AT_FDCWD;
    // SAFETY: both paths outlive the call.
    check(unsafe { libc::renameat2(at, from.as_ptr(), at, to.as_ptr(), flags) })
}

/// `lseek`.
pub fn seek(file: &File, offset: i64, whence: libc::c_int) -> io::Result<u64> {
    // SAFETY: the descriptor is open as long as `file` is borrowed.
    let found = unsafe { libc::lseek(file.as_raw_fd(), offset, whence) };
    u64::try_from(found).map_err(|_| io::Error::last_os_error())
}

/// `setxattr`.
pub fn set_xattr(path: &Path, name: &str, value: &[u8]) -> io::Result<()> {
    let path = c_path(path)?;
    let name = CString::new(name)?;
    // SAFETY: the strings and the value outlive the call, and the length is the value's.
    check(unsafe {
        libc::setxattr(
            path.as_ptr(),
            name.as_ptr(),
            value.as_ptr().cast(),
            value.len(),
            0,
        )
    })
}

/// `fsetxattr`.
pub fn set_xattr_of(file: &File, name: &str, value: &[u8]) -> io::Result<()> {
    let name = CString::new(name)?;
    // SAFETY: the string and the value outlive the call, and the length is the value's.
    check(unsafe {
        libc::fsetxattr(
            file.as_raw_fd(),
            name.as_ptr(),
            value.as_ptr().cast(),
            value.len(),
            0,
        )
    })
}

/// `removexattr`.
pub fn remove_xattr(path: &Path, name: &str) -> io::Result<()> {
    let path = c_path(path)?;
    let name = CString::new(name)?;
    // SAFETY: the strings outlive the call.
    check(unsafe { libc::removexattr(path.as_ptr(), name.as_ptr()) })
}

/// `getxattr`.
pub fn get_xattr(path: &Path, name: &str) -> io::Result<Vec<u8>> {
    let path = c_path(path)?;
    let name = CString::new(name)?;
    let mut value = vec![0u8; 65_536];

    // SAFETY: the strings and the buffer outlive the call, and the length is the buffer's.
    let n = count(unsafe {
        libc::getxattr(
            path.as_ptr(),
            name.as_ptr(),
            value.as_mut_ptr().cast(),
            value.len(),
        )
    })?;
    value.truncate(n);
    Ok(value)
}

/// `fgetxattr`.
pub fn get_xattr_of(file: &File, name: &str) -> io::Result<Vec<u8>> {
    let name = CString::new(name)?;
    let mut value = vec![0u8; 65_536];
    // SAFETY: the string and the buffer outlive the call, and the length is the buffer's.
    let n = count(unsafe {
        libc::fgetxattr(
            file.as_raw_fd(),
            name.as_ptr(),
            value.as_mut_ptr().cast(),
            value.len(),
        )
    })?;
    value.truncate(n);
    Ok(value)
}

/// `setxattr` with flags (`XATTR_CREATE` …) and a name of any bytes.
pub fn set_xattr_how(path: &Path, name: &[u8], value: &[u8], flags: libc::c_int) -> io::Result<()> {
    let path = c_path(path)?;
    let name = CString::new(name)?;
    // SAFETY: the strings and the value outlive the call, and the length is the value's.
    check(unsafe {
        libc::setxattr(
            path.as_ptr(),
            name.as_ptr(),
            value.as_ptr().cast(),
            value.len(),
            flags,
        )
    })
}

/// `getxattr` with a buffer of this size. Returns the result of the call, which is the length of
/// the value.
pub fn get_xattr_into(path: &Path, name: &[u8], size: usize) -> io::Result<usize> {
    let path = c_path(path)?;
    let name = CString::new(name)?;
    let mut value = vec![0u8; size];
    let place = if size == 0 {
        std::ptr::null_mut()
    } else {
        value.as_mut_ptr()
    };
    // SAFETY: the strings and the buffer outlive the call, and the length is the buffer's.
    count(unsafe { libc::getxattr(path.as_ptr(), name.as_ptr(), place.cast(), size) })
}

/// `listxattr` with a buffer of this size. Returns the result of the call, which is the length of
/// the list.
pub fn list_xattr_into(path: &Path, size: usize) -> io::Result<usize> {
    let path = c_path(path)?;
    let mut list = vec![0u8; size];
    let place = if size == 0 {
        std::ptr::null_mut()
    } else {
        list.as_mut_ptr()
    };
    // SAFETY: the path and the buffer outlive the call, and the length is the buffer's.
    count(unsafe { libc::listxattr(path.as_ptr(), place.cast(), size) })
}

/// Stops the ext4 at this mount point as a power cut would: it writes neither data nor its journal.
pub fn shut_down_ext4(mount: &Path) -> io::Result<()> {
    use std::os::unix::fs::MetadataExt;
    const EXT4_IOC_SHUTDOWN: u64 = 0x8004_587d;
    const EXT4_GOING_FLAGS_NOLOGFLUSH: u32 = 2;

    // Without its mount, the directory would lead to this machine's own file system.
    let root = File::open(mount)?;
    if root.metadata()?.dev() == mount.join("..").metadata()?.dev() {
        return Err(io::Error::other("the directory is no mount point"));
    }

    let flags = EXT4_GOING_FLAGS_NOLOGFLUSH;
    // SAFETY: the descriptor is open, and the kernel only reads the flags.
    check(unsafe { libc::ioctl(root.as_raw_fd(), EXT4_IOC_SHUTDOWN as _, &raw const flags) })?;
    Ok(())
}

/// `FS_IOC_GETVERSION`: the generation of an open file's inode.
pub fn generation(file: &File) -> io::Result<u32> {
    // The number of the request encodes a `long`, but all kernels write an `int`.
    const FS_IOC_GETVERSION: u64 = 0x8008_7601;
    let mut generation = [0u32; 2];
    // SAFETY: the descriptor is open, and the buffer has space for a `long`.
    check(unsafe {
        libc::ioctl(
            file.as_raw_fd(),
            FS_IOC_GETVERSION as _,
            generation.as_mut_ptr(),
        )
    })?;
    Ok(generation[0])
}

/// `pathconf`.
pub fn path_limit(path: &Path, name: libc::c_int) -> io::Result<i64> {
    let path = c_path(path)?;
    // SAFETY: the path outlives the call.
    let limit = unsafe { libc::pathconf(path.as_ptr(), name) };
    if limit < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(limit)
    }
}

/// `statx` of a path, with all fields.
pub fn statx(path: &Path) -> io::Result<libc::statx> {
    let path = c_path(path)?;
    let flags = libc::AT_SYMLINK_NOFOLLOW;
    let all = libc::STATX_BASIC_STATS | libc::STATX_BTIME;

    // SAFETY: zeros are a valid value of this structure, and the path and the structure outlive the
    // call.
    unsafe {
        let mut found: libc::statx = std::mem::zeroed();
        check(libc::statx(
            libc::AT_FDCWD,
            path.as_ptr(),
            flags,
            all,
            &raw mut found,
        ))?;
        Ok(found)
    }
}

fn names(list: &[u8]) -> Vec<String> {
    let names = list.split(|b| *b == 0).filter(|n| !n.is_empty());
    let mut names: Vec<_> = names
        .map(|n| String::from_utf8_lossy(n).into_owned())
        .collect();
    names.sort();
    names
}

/// `listxattr`, sorted.
pub fn list_xattr(path: &Path) -> io::Result<Vec<String>> {
    let path = c_path(path)?;
    let mut list = vec![0u8; 65_536];
    // SAFETY: the path and the buffer outlive the call, and the length is the buffer's.
    let n = count(unsafe { libc::listxattr(path.as_ptr(), list.as_mut_ptr().cast(), list.len()) })?;
    Ok(names(&list[..n]))
}

/// `flistxattr`, sorted.
pub fn list_xattr_of(file: &File) -> io::Result<Vec<String>> {
    let mut list = vec![0u8; 65_536];
    // SAFETY: the buffer outlives the call, and the length is the buffer's.
    let n =
        count(unsafe { libc::flistxattr(file.as_raw_fd(), list.as_mut_ptr().cast(), list.len()) })?;
    Ok(names(&list[..n]))
}

/// `access`.
pub fn access(path: &Path, mode: libc::c_int) -> io::Result<()> {
    let path = c_path(path)?;
    // SAFETY: the path outlives the call.
    check(unsafe { libc::access(path.as_ptr(), mode) })
}

/// Sets the modification time with `utimensat`, in nanoseconds since 1970. The access time stays
/// the same.
pub fn set_mtime(path: &Path, nanoseconds: i64) -> io::Result<()> {
    let path = c_path(path)?;
    let times = [
        libc::timespec {
            tv_sec: 0,
            tv_nsec: libc::UTIME_OMIT,
        },
        libc::timespec {
            tv_sec: nanoseconds.div_euclid(1_000_000_000),
            tv_nsec: nanoseconds.rem_euclid(1_000_000_000),
        },
    ];

    // SAFETY: the path and the two times outlive the call.
    check(unsafe {
        libc::utimensat(
            libc::AT_FDCWD,
            path.as_ptr(),
            times.as_ptr(),
            libc::AT_SYMLINK_NOFOLLOW,
        )
    })
}

/// An open directory, which can be listed several times.
pub struct Directory(*mut libc::DIR);

// SAFETY: a DIR can be used from any thread, but only from one at a time. It is owned here, and
// only used through `&mut`.
unsafe impl Send for Directory {}

impl Directory {
    /// `opendir`.
    pub fn open(path: &Path) -> io::Result<Directory> {
        let path = c_path(path)?;
        // SAFETY: the path outlives the call.
        let dir = unsafe { libc::opendir(path.as_ptr()) };
        if dir.is_null() {
            Err(io::Error::last_os_error())
        } else {
            Ok(Directory(dir))
        }
    }

    /// `fdopendir`.
    pub fn of(file: File) -> io::Result<Directory> {
        let fd = file.into_raw_fd();
        // SAFETY: the descriptor is open, and no other code owns it any more.
        let dir = unsafe { libc::fdopendir(fd) };
        if dir.is_null() {
            Err(io::Error::last_os_error())
        } else {
            Ok(Directory(dir))
        }
    }

    fn fd(&self) -> libc::c_int {
        // SAFETY: the DIR is open as long as `self` lives.
        unsafe { libc::dirfd(self.0) }
    }

    /// `openat`.
    pub fn open_file(&self, name: &str, flags: libc::c_int) -> io::Result<File> {
        let name = CString::new(name)?;
        // SAFETY: the name outlives the call. The returned descriptor is new, and no other code
        // uses it.
        unsafe {
            let fd = libc::openat(self.fd(), name.as_ptr(), flags | libc::O_CLOEXEC);
            check(fd)?;
            Ok(File::from_raw_fd(fd))
        }
    }

    /// `faccessat`, with this thread's current permissions.
    pub fn access(&self, name: &str, mode: libc::c_int) -> io::Result<()> {
        let name = CString::new(name)?;
        // SAFETY: the name outlives the call.
        check(unsafe { libc::faccessat(self.fd(), name.as_ptr(), mode, libc::AT_EACCESS) })
    }

    /// `rewinddir`.
    pub fn rewind(&mut self) {
        // SAFETY: the DIR is open as long as `self` lives.
        unsafe { libc::rewinddir(self.0) }
    }

    /// `telldir`: the position of the next entry.
    pub fn tell(&mut self) -> i64 {
        // SAFETY: the DIR is open as long as `self` lives.
        unsafe { libc::telldir(self.0) }
    }

    /// `seekdir`, to a position from [`Self::tell`].
    pub fn seek(&mut self, place: i64) {
        // SAFETY: the DIR is open as long as `self` lives. The file system handles invalid
        // positions.
        unsafe { libc::seekdir(self.0, place) };
    }

    /// The next name and its inode number. `None` at the end.
    pub fn next_entry(&mut self) -> io::Result<Option<(Vec<u8>, u64)>> {
        nix::errno::Errno::clear();
        // SAFETY: the DIR is open as long as `self` lives.
        let entry = unsafe { libc::readdir64(self.0) };
        if entry.is_null() {
            let error = io::Error::last_os_error();
            return if error.raw_os_error() == Some(0) {
                Ok(None)
            } else {
                Err(error)
            };
        }

        // SAFETY: the entry is valid until the next call, and its name ends with a zero.
        let (name, ino) = unsafe {
            (
                std::ffi::CStr::from_ptr((*entry).d_name.as_ptr()),
                (*entry).d_ino,
            )
        };
        Ok(Some((name.to_bytes().to_vec(), ino)))
    }

    /// All names except `.` and `..`, from the start.
    pub fn names(&mut self) -> io::Result<Vec<Vec<u8>>> {
        self.rewind();
        let mut names = Vec::new();
        while let Some((name, _)) = self.next_entry()? {
            if name != b"." && name != b".." {
                names.push(name);
            }
        }
        Ok(names)
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        // SAFETY: the DIR is open, and no other code uses it.
        unsafe { libc::closedir(self.0) };
    }
}

/// Creates a scratch file in memory.
pub fn memory_file() -> io::Result<File> {
    // SAFETY: the name is a C string. The returned descriptor is new, and no other code uses it.
    unsafe {
        let fd = libc::memfd_create(c"scratch".as_ptr(), libc::MFD_CLOEXEC);
        check(fd)?;
        Ok(File::from_raw_fd(fd))
    }
}

/// A mapping of a file.
pub struct Mapping {
    start: *mut libc::c_void,
    len: usize,
    scratch: File,
}

// SAFETY: the mapping is owned, and only the kernel accesses it.
unsafe impl Send for Mapping {}

impl Mapping {
    /// Maps the first `len` bytes, at least one. The mapping can extend beyond the end of the file.
    pub fn new(file: &File, len: usize, write: bool) -> io::Result<Mapping> {
        Mapping::with(
            file,
            len,
            libc::PROT_READ | if write { libc::PROT_WRITE } else { 0 },
            libc::MAP_SHARED,
        )
    }

    /// Creates a private mapping (`MAP_PRIVATE`), so stores do not change the file. The file need
    /// not be open for writing.
    pub fn private(file: &File, len: usize) -> io::Result<Mapping> {
        Mapping::with(
            file,
            len,
            libc::PROT_READ | libc::PROT_WRITE,
            libc::MAP_PRIVATE,
        )
    }

    fn with(file: &File, len: usize, rights: libc::c_int, how: libc::c_int) -> io::Result<Mapping> {
        let scratch = memory_file()?;
        // SAFETY: the kernel chooses a free address for the new mapping.
        let start = unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                len.max(1),
                rights,
                how,
                file.as_raw_fd(),
                0,
            )
        };

        if start == libc::MAP_FAILED {
            Err(io::Error::last_os_error())
        } else {
            Ok(Mapping {
                start,
                len: len.max(1),
                scratch,
            })
        }
    }

    fn place(&self, offset: usize, len: usize) -> *mut libc::c_void {
        assert!(offset + len <= self.len, "outside of the mapping");
        // SAFETY: the range was just checked to be inside the mapping.
        unsafe { self.start.byte_add(offset) }
    }

    /// Reads bytes from the mapping.
    pub fn load(&self, offset: usize, len: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; len];
        let mut done = 0;
        while done < len {
            let place = self.place(offset + done, len - done);
            // SAFETY: the kernel checks the address, which is inside the mapping. It writes no
            // memory of this program.
            done += count(unsafe {
                libc::pwrite(self.scratch.as_raw_fd(), place, len - done, done as i64)
            })?;
        }
        std::os::unix::fs::FileExt::read_exact_at(&self.scratch, &mut bytes, 0)?;
        Ok(bytes)
    }

    /// Writes the mapping from `skip` on to a place in a file, in one call. Returns the bytes
    /// written.
    pub fn write_to(&self, skip: usize, file: &File, offset: i64) -> io::Result<usize> {
        let len = self.len - skip;
        // SAFETY: the kernel only reads the mapping, which exists as long as `self` lives.
        count(unsafe { libc::pwrite(file.as_raw_fd(), self.place(skip, len), len, offset) })
    }

    /// Writes bytes to the mapping.
    pub fn store(&mut self, offset: usize, bytes: &[u8]) -> io::Result<()> {
        std::os::unix::fs::FileExt::write_all_at(&self.scratch, bytes, 0)?;
        let mut done = 0;
        while done < bytes.len() {
            let place = self.place(offset + done, bytes.len() - done);
            // SAFETY: the kernel writes only inside the mapping, and this program has no references
            // to that.
            let n = count(unsafe {
                libc::pread(
                    self.scratch.as_raw_fd(),
                    place,
                    bytes.len() - done,
                    done as i64,
                )
            })?;
            if n == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }

            done += n;
        }

        Ok(())
    }

    /// `msync(MS_SYNC)` of the whole mapping.
    pub fn sync(&self) -> io::Result<()> {
        // SAFETY: the mapping exists as long as `self` lives.
        check(unsafe { libc::msync(self.start, self.len, libc::MS_SYNC) })
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: the mapping exists, and there are no references to it any more.
        unsafe { libc::munmap(self.start, self.len) };
    }
}

/// The three kinds of file locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockKind {
    /// `flock`: the whole file, owned by the open file.
    Flock,
    /// `fcntl(F_SETLK)`: a range, owned by the process.
    Process,
    /// `fcntl(F_OFD_SETLK)`: a range, owned by the open file.
    OpenFile,
}

/// The mode of a lock request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockMode {
    /// Takes a shared (read) lock.
    Read,
    /// Takes an exclusive (write) lock.
    Write,
    /// Releases the lock.
    Unlock,
}

/// Locks or unlocks a range. With `len` 0 it extends to the end of the file, even if that moves.
/// `flock` locks whole files only.
pub fn lock(
    file: &File,
    kind: LockKind,
    mode: LockMode,
    start: u64,
    len: u64,
    wait: bool,
) -> io::Result<()> {
    let fd = file.as_raw_fd();
    if kind == LockKind::Flock {
        let how = match mode {
            LockMode::Read => libc::LOCK_SH,
            LockMode::Write => libc::LOCK_EX,
            LockMode::Unlock => libc::LOCK_UN,
        };
        // SAFETY: the descriptor is open as long as `file` is borrowed.
        return check(unsafe { libc::flock(fd, how | if wait { 0 } else { libc::LOCK_NB }) });
    }

    let command = match (kind, wait) {
        (LockKind::Process, false) => libc::F_SETLK,
        (LockKind::Process, true) => libc::F_SETLKW,
        (_, false) => libc::F_OFD_SETLK,
        (_, true) => libc::F_OFD_SETLKW,
    };
    let lock = region(mode, start, len);

    // SAFETY: the descriptor is open, and the structure outlives the call.
    check(unsafe { libc::fcntl(fd, command, &raw const lock) })
}

fn region(mode: LockMode, start: u64, len: u64) -> libc::flock {
    let l_type = match mode {
        LockMode::Read => libc::F_RDLCK,
        LockMode::Write => libc::F_WRLCK,
        LockMode::Unlock => libc::F_UNLCK,
    };
    libc::flock {
        l_type: l_type as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: start as i64,
        l_len: len as i64,
        l_pid: 0,
    }
}

/// `F_GETLK`: a conflicting lock of another process, with its mode, start, length and process id.
pub fn lock_in_the_way(
    file: &File,
    mode: LockMode,
    start: u64,
    len: u64,
) -> io::Result<Option<(LockMode, u64, u64, i32)>> {
    let mut lock = region(mode, start, len);
    // SAFETY: the descriptor is open, and the structure outlives the call, which can change it.
    check(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_GETLK, &raw mut lock) })?;
    let mode = match i32::from(lock.l_type) {
        libc::F_UNLCK => return Ok(None),
        libc::F_RDLCK => LockMode::Read,
        _ => LockMode::Write,
    };
    Ok(Some((
        mode,
        lock.l_start as u64,
        lock.l_len as u64,
        lock.l_pid,
    )))
}

/// Whether a program is installed, in `$PATH` or in Debian's directory for PostgreSQL.
#[must_use]
pub fn is_installed(program: &str) -> bool {
    let mut places: Vec<std::path::PathBuf> =
        std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).collect();
    for version in std::fs::read_dir("/usr/lib/postgresql")
        .into_iter()
        .flatten()
        .flatten()
    {
        places.push(version.path().join("bin"));
    }
    places.iter().any(|place| place.join(program).exists())
}

/// The settings of this machine that forbid operations which the oracle allows. These are the ones
/// that are not 0.
#[must_use]
pub fn protections() -> Vec<String> {
    let paths =
        ["symlinks", "regular", "fifos"].map(|what| format!("/proc/sys/fs/protected_{what}"));
    let is_set =
        |path: &String| !std::fs::read_to_string(path).is_ok_and(|value| value.trim() == "0");
    paths.into_iter().filter(is_set).collect()
}

/// Whether the kernel passes `syncfs` on to Pulsar's mounts. It does from Linux 6.18 on, in the
/// machine's first mount namespace.
#[must_use]
pub fn passes_syncfs() -> bool {
    use std::os::unix::fs::MetadataExt;
    // Only these kernels give that namespace a fixed number (`MNT_NS_INIT_INO`).
    std::fs::metadata("/proc/self/ns/mnt").is_ok_and(|namespace| namespace.ino() == 0xefff_fff8)
}
