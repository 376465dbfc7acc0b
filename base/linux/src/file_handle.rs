//! Finds a directory again wherever it has moved in its file system (`open_by_handle_at`).

use nix::errno::Errno;
use nix::libc;
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};

const HANDLE_BYTES_MAX: usize = libc::MAX_HANDLE_SZ as usize;

/// `struct file_handle`, with space for the longest one.
#[repr(C)]
struct Raw {
    length: u32,
    kind: i32,
    bytes: [u8; HANDLE_BYTES_MAX],
}

/// The handle of an open file. It stays valid across boots, and never leads to a later file.
///
/// # Errors
/// `Unsupported` if the file system has no handles.
pub fn of(file: impl AsFd) -> io::Result<Vec<u8>> {
    let mut raw = Raw {
        length: HANDLE_BYTES_MAX as u32,
        kind: 0,
        bytes: [0; HANDLE_BYTES_MAX],
    };
    let mut mount: libc::c_int = 0;
    // SAFETY: the path is a C string, the handle contains its own capacity, and both results
    // outlive the call.
    let done = unsafe {
        libc::syscall(
            libc::SYS_name_to_handle_at,
            file.as_fd().as_raw_fd(),
            c"".as_ptr(),
            &raw mut raw,
            &raw mut mount,
            libc::AT_EMPTY_PATH,
        )
    };
    Errno::result(done)?;
    Ok([&raw.kind.to_le_bytes(), &raw.bytes[..raw.length as usize]].concat())
}

/// Opens the directory with a handle, in the file system of any open directory.
///
/// # Errors
/// `StaleNetworkFileHandle` if it was removed.
pub fn open_directory(beside: impl AsFd, handle: &[u8]) -> io::Result<OwnedFd> {
    let (kind, bytes) = handle.split_first_chunk().ok_or(Errno::EINVAL)?;
    let mut raw = Raw {
        length: bytes.len() as u32,
        kind: i32::from_le_bytes(*kind),
        bytes: [0; HANDLE_BYTES_MAX],
    };
    let used = raw.bytes.get_mut(..bytes.len()).ok_or(Errno::EINVAL)?;
    used.copy_from_slice(bytes);

    // SAFETY: the handle contains its length, and outlives the call, which only reads it.
    let fd = unsafe {
        libc::syscall(
            libc::SYS_open_by_handle_at,
            beside.as_fd().as_raw_fd(),
            &raw const raw,
            libc::O_RDONLY | libc::O_DIRECTORY | libc::O_CLOEXEC,
        )
    };
    let fd = Errno::result(fd)?;
    // SAFETY: the kernel has just made this descriptor, and nobody else knows its number.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as i32) })
}
