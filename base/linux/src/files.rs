//! Replaces a small file in one step.
//!
//! Invariant: after a crash, the path has its old contents or its new ones. After a call has
//! returned, it has the new ones.
//!
//! Excludes: two callers that replace the same path at once. They would share one draft.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// Gives a file these contents and exactly this mode. The draft is `PATH.new`.
pub fn replace(path: &Path, contents: &[u8], mode: u32) -> io::Result<()> {
    let mut draft = path.as_os_str().to_owned();
    draft.push(".new");
    replace_with(path, draft.as_ref(), |draft| write(draft, contents, mode))
}

/// Lets `create` make a file or a link at `draft`, and then moves that to `path`. Both must be in
/// one directory.
pub fn replace_with(
    path: &Path,
    draft: &Path,
    create: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<()> {
    // A crash may have left a draft. It may be a link, which `create` would follow.
    let _ = fs::remove_file(draft);

    if let Err(error) = create(draft).and_then(|()| publish(draft, path)) {
        let _ = fs::remove_file(draft);
        return Err(error);
    }
    sync_parent(path)
}

/// Creates a file with these contents and exactly this mode, whatever the umask.
pub fn write(path: &Path, contents: &[u8], mode: u32) -> io::Result<()> {
    // The file has its mode from the start, because the contents may be secret.
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)?;
    file.set_permissions(Permissions::from_mode(mode))?;
    file.write_all(contents)
}

/// Makes the name of a file or a directory durable.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|parent| *parent != Path::new(""));
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}

fn publish(draft: &Path, path: &Path) -> io::Result<()> {
    // The rename could otherwise reach the disk before the contents.
    if draft.symlink_metadata()?.is_file() {
        File::open(draft)?.sync_all()?;
    }
    fs::rename(draft, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_draft_changes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        let other = dir.path().join("other");
        fs::write(&other, "other").unwrap();
        std::os::unix::fs::symlink(&other, dir.path().join("state.new")).unwrap();

        replace(&path, b"new", 0o666).unwrap();

        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::read(&other).unwrap(), b"other");
        assert_eq!(path.metadata().unwrap().permissions().mode(), 0o100666);
    }

    #[test]
    fn a_failure_keeps_the_old_contents() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        let draft = dir.path().join("draft");
        replace(&path, b"old", 0o600).unwrap();

        let fills_the_disk = |draft: &Path| {
            fs::write(draft, "half")?;
            Err(io::ErrorKind::StorageFull.into())
        };
        assert!(replace_with(&path, &draft, fills_the_disk).is_err());

        assert_eq!(fs::read(&path).unwrap(), b"old");
        assert!(!draft.exists());
    }
}
