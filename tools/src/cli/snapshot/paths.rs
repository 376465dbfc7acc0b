//! The option `--path`, which limits a snapshot or a schedule to some directories.

use super::super::DaemonChoice;
use super::super::directories::{self, Past, Preference};
use failure::Outcome;
use std::path::PathBuf;

/// The directories that the user means, as paths from the root of the file system. None means the
/// whole file system.
pub(super) fn resolve(place: &DaemonChoice, fs: &str, paths: &[PathBuf]) -> Outcome<Vec<String>> {
    if paths.is_empty() {
        return Ok(Vec::new());
    }

    let client = place.client()?;
    let schedules = super::list(place, fs.into(), false)?.scoped_schedules;
    let scheduled = Vec::from_iter(schedules.into_iter().flat_map(|schedule| schedule.paths));
    let past = Past::Scheduled(&scheduled);

    let mut inside = Vec::new();
    for path in paths {
        let inner = directories::within(&client, fs, path, Preference::Mount, past)?;
        inside.push(directories::as_text(&inner)?);
    }
    Ok(reports::rules::scope_paths::normal_paths(&inside))
}
