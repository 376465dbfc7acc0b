//! The option `--path`, which limits a snapshot or a schedule to some directories.

use super::super::{DaemonChoice, inner_paths, restore};
use failure::{EXIT_USAGE, Failure, Outcome};
use std::path::PathBuf;

/// The directories that the user means, as paths from the root of the file system. None means the
/// whole file system.
pub(super) fn resolve(place: &DaemonChoice, fs: &str, paths: &[PathBuf]) -> Outcome<Vec<String>> {
    if paths.is_empty() {
        return Ok(Vec::new());
    }

    let mut mounts = restore::mounts_of(&place.client()?)?;
    mounts.retain(|mount| mount.name() == fs);
    let dirs = Vec::from_iter(mounts.iter().map(|mount| mount.dir.as_path()));
    let mut inside = Vec::new();
    for path in paths {
        let inner = inner_paths::within(&dirs, path)?;
        let Ok(text) = str::from_utf8(&inner.0) else {
            let text = format!("{} is not in UTF-8; rename it first", path.display());
            return Err(Failure::new(text).code(EXIT_USAGE));
        };
        inside.push(text.to_owned());
    }
    Ok(reports::rules::scope_paths::normal_paths(&inside))
}
