//! Tells "there is none" from "I could not look".
//!
//! A process that lacks descriptors or memory cannot read `/proc`, a control group or a state file.
//! If it took that for their absence, it would start a service twice, or delete a live record.
//!
//! Invariant: only an error that proves the absence becomes `None`. After any other error, the
//! caller must not release, delete, unblock or kill anything. It tries again, or it fails.

use nix::errno::Errno;
use std::fs::DirEntry;
use std::io;
use std::path::Path;
use std::time::Duration;

/// The pause between two tries of [`patiently`].
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// That function gives up after ten seconds.
const RETRIES_MAX: u32 = 200;

/// The three answers of a look: `Ok(Some(_))` has found the thing, `Ok(None)` has proved that there
/// is none, and `Err(_)` could not look.
pub type Look<T> = io::Result<Option<T>>;

/// Drops the difference between "none" and "unknown".
pub trait IfKnown<T> {
    /// Use this only where `None` leads to the careful choice, or merely leaves out a detail of a
    /// report.
    fn if_known(self) -> Option<T>;
}

impl<T> IfKnown<T> for Look<T> {
    fn if_known(self) -> Option<T> {
        self.unwrap_or(None)
    }
}

/// Whether an error proves that a file, a process or a control group does not exist.
pub fn proves_absence(error: &io::Error) -> bool {
    // The kernel reports `ESRCH` if a process ends between the `open` and the access, and `ENODEV`
    // if a control group goes then.
    is_among(
        error,
        &[Errno::ENOENT, Errno::ENOTDIR, Errno::ESRCH, Errno::ENODEV],
    )
}

/// Whether a call has failed for lack of descriptors or of kernel memory. That usually passes.
pub fn is_shortage(error: &io::Error) -> bool {
    is_among(
        error,
        &[Errno::EMFILE, Errno::ENFILE, Errno::ENOMEM, Errno::ENOBUFS],
    )
}

fn is_among(error: &io::Error, errors: &[Errno]) -> bool {
    let errno = error.raw_os_error().map(Errno::from_raw);
    errno.is_some_and(|errno| errors.contains(&errno))
}

/// Turns the result of an access to a path into one of the three answers.
pub fn at<T>(path: &Path, result: io::Result<T>) -> Look<T> {
    // `open` fails for lack of a descriptor before it looks the path up, and `lstat` needs none.
    let is_absent = || path.symlink_metadata().is_err_and(|e| proves_absence(&e));
    match result {
        Ok(found) => Ok(Some(found)),
        Err(error) if proves_absence(&error) => Ok(None),
        Err(error) if is_shortage(&error) && is_absent() => Ok(None),
        Err(error) => Err(error),
    }
}

/// The contents of a file.
pub fn read(path: impl AsRef<Path>) -> Look<Vec<u8>> {
    at(path.as_ref(), std::fs::read(&path))
}

/// All entries of a directory. One that does not exist has none.
pub fn list(dir: impl AsRef<Path>) -> io::Result<Vec<DirEntry>> {
    let entries = std::fs::read_dir(&dir).and_then(Iterator::collect);
    Ok(at(dir.as_ref(), entries)?.unwrap_or_default())
}

/// Whether a path surely does not exist.
pub fn is_absent(path: &Path) -> bool {
    path.metadata().is_err_and(|error| proves_absence(&error))
}

/// Repeats a step while it fails with a shortage, for work that gets no second chance. This blocks.
pub fn patiently<T>(mut step: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    for _ in 0..RETRIES_MAX {
        match step() {
            Err(error) if is_shortage(&error) => std::thread::sleep(RETRY_PAUSE),
            result => return result,
        }
    }
    step()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_proof_means_none() {
        let dir = tempfile::tempdir().unwrap();
        let missing = dir.path().join("missing");
        let fail = |path: &Path, errno: Errno| at::<()>(path, Err(errno.into()));

        for errno in [Errno::EMFILE, Errno::ENOMEM, Errno::EIO] {
            assert!(fail(dir.path(), errno).is_err(), "{errno}");
        }
        assert_eq!(fail(&missing, Errno::EMFILE).unwrap(), None);
        assert_eq!(read(&missing).unwrap(), None);
        assert!(list(&missing).unwrap().is_empty());
    }

    #[test]
    fn only_a_shortage_is_retried() {
        let mut errors = vec![Errno::EPERM, Errno::EIO, Errno::ENOMEM, Errno::EMFILE];
        let result: io::Result<()> = patiently(|| Err(errors.pop().unwrap().into()));
        assert_eq!(result.unwrap_err().raw_os_error(), Some(Errno::EIO as i32));
    }
}
