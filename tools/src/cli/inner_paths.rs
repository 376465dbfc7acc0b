//! Finds the path within a file system that a user means.
//!
//! Invariant: no link within the file system is followed, because any user may have swapped one in.

use super::send::inner_path;
use failure::{Context, EXIT_USAGE, Failure, Outcome};
use fs::transfer::record::Path as Inner;
use std::path::{Component, Path, PathBuf};

/// A shell that has removed its own working directory still knows the path.
pub(super) fn absolute(path: &Path) -> Outcome<PathBuf> {
    let remembered = || {
        std::env::var_os("PWD")
            .map(PathBuf::from)
            .filter(|dir| dir.is_absolute())
    };
    let full = std::path::absolute(path)
        .or_else(|error| remembered().map(|dir| dir.join(path)).ok_or(error));
    let mut plain = PathBuf::new();
    for step in full
        .context(|| format!("cannot find {}", path.display()))?
        .components()
    {
        match step {
            Component::ParentDir => {
                plain.pop();
            }
            step => plain.push(step),
        }
    }

    Ok(plain)
}

fn below<'a>(mounts: &[&Path], full: &'a Path) -> Option<&'a Path> {
    mounts
        .iter()
        .find_map(|mount| full.strip_prefix(mount).ok())
}

/// The path within a file system with these mount points. A relative one begins in the working
/// directory, so `.` is not the root.
pub(super) fn within(mounts: &[&Path], path: &Path) -> Outcome<Inner> {
    let full = absolute(path)?;
    match below(mounts, &full) {
        None if path.is_relative() => through_link(mounts, path).ok_or_else(|| {
            let text = format!(
                "{} is in no mount of this file system; a path from its root begins with '/'",
                full.display()
            );
            Failure::new(text).code(EXIT_USAGE)
        }),
        inside => inner_path(inside.unwrap_or(path)),
    }
}

/// The absolute path below a mount for a path that reaches that mount through a link outside it.
pub(super) fn beyond_link(mounts: &[&Path], path: &Path) -> Option<PathBuf> {
    let full = absolute(path).ok()?;
    Vec::from_iter(full.ancestors())
        .into_iter()
        .rev()
        .find_map(|above| {
            let target = above.canonicalize().ok()?;
            below(mounts, &target)?;
            Some(target.join(full.strip_prefix(above).ok()?))
        })
}

/// Like [`within`], for such a path.
pub(super) fn through_link(mounts: &[&Path], path: &Path) -> Option<Inner> {
    inner_path(below(mounts, &beyond_link(mounts, path)?)?).ok()
}

/// The live path of a file that a user has found in a snapshot's directory.
pub(super) fn live(path: Inner, snapshot: &str) -> Inner {
    let names = Vec::from_iter(path.names());
    let past = [fs::snapshot::DIRECTORY.as_bytes(), snapshot.as_bytes()];
    // The snapshot's directory itself would mean a restore of all files, which nobody should get by
    // a slip.
    match names
        .strip_prefix(&past[..])
        .filter(|rest| !rest.is_empty())
    {
        Some(rest) => rest
            .iter()
            .fold(Inner::default(), |above, name| above.join(name)),
        None => path,
    }
}

/// Where a file below the `.snapshots` of a directory lives, unless somebody has renamed it.
pub(super) fn likely_live(path: &Inner) -> Option<Inner> {
    let names = Vec::from_iter(path.names());
    let is_snapshots = |name: &&[u8]| *name == fs::snapshot::DIRECTORY.as_bytes();
    let at = names.iter().position(is_snapshots).filter(|at| *at > 0)?;
    let kept = names[..at].iter().chain(names.get(at + 2..)?);
    Some(kept.fold(Inner::default(), |above, name| above.join(name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inner(path: &str) -> Option<Inner> {
        inner_path(Path::new(path)).ok()
    }

    #[test]
    fn a_dot_means_the_working_directory() {
        let here = std::env::current_dir().unwrap();
        let find = |mount: &Path, path: &str| within(&[mount], Path::new(path)).ok();
        assert_eq!(
            find(here.parent().unwrap(), "."),
            inner(here.file_name().unwrap().to_str().unwrap())
        );
        assert_eq!(find(here.parent().unwrap(), "../other"), inner("other"));
        let mount = here.join("mount");
        assert_eq!(
            [".", "etc", "/etc"].map(|path| find(&mount, path)),
            [None, None, inner("etc")]
        );
    }

    #[test]
    fn only_links_outside_are_followed() {
        let dir = tempfile::tempdir().unwrap();
        let [mount, outer] =
            ["mount", "outer"].map(|name| dir.path().canonicalize().unwrap().join(name));
        std::fs::create_dir_all(mount.join("etc")).unwrap();
        std::os::unix::fs::symlink(&mount, &outer)
            .and_then(|()| std::os::unix::fs::symlink("etc", mount.join("home")))
            .unwrap();
        assert_eq!(
            through_link(&[&mount], &outer.join("home/file")),
            inner("home/file")
        );
        assert_eq!(through_link(&[&mount], dir.path()), None);
    }

    #[test]
    fn exposed_files_suggest_their_live_path() {
        let paths = ["home/.snapshots/a/x", ".snapshots/a/x", "home/.snapshots"];
        assert_eq!(
            paths.map(|path| likely_live(&inner(path).unwrap())),
            [inner("home/x"), None, None]
        );
    }

    #[test]
    fn a_past_file_means_the_live_one() {
        let paths = [".snapshots/a/etc", ".snapshots/b/etc", ".snapshots/a"];
        assert_eq!(
            paths.map(|path| Some(live(inner(path).unwrap(), "a"))),
            ["etc", paths[1], paths[2]].map(inner)
        );
    }
}
