//! Edits the text of the settings file.
//!
//! Invariant: all other text stays as the administrator wrote it, with its comments, line ends and
//! byte order mark.

use super::Settings;
use failure::Failure;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Orders the daemon's edits. It forgets removed disks in the background, while commands add
/// others.
pub(super) static EDITING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());

/// Changes the text of the file, but only if the result means `wanted`.
pub(super) fn edit(
    file: &Path,
    wanted: &Settings,
    change: impl FnOnce(&str) -> Option<String>,
) -> Result<(), Box<dyn std::error::Error>> {
    // A link stays a link.
    let file = file.canonicalize()?;
    let old = std::fs::read_to_string(&file)?;
    let text = old.trim_start_matches('\u{feff}');
    let new = change(text)
        .filter(|new| toml::from_str::<Settings>(new).is_ok_and(|found| found == *wanted));
    let new = new.ok_or_else(|| {
        Failure::new("write each disk there as a section [[disk]], and try again")
    })?;
    let mark = &old[..old.len() - text.len()];

    Ok(linux::files::replace(
        &file,
        [mark, &new].concat().as_bytes(),
        file.metadata()?.permissions().mode(),
    )?)
}
