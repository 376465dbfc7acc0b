//! Keeps the descriptions of all services in the node's state directory.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Replaces the file in one step. The text of another catalog, which has another first line, stays
/// beside it.
pub(super) fn save(dir: &Path, text: &str) -> io::Result<()> {
    let [path, new, lost] =
        ["", ".new", ".before"].map(|suffix| dir.join(format!("services.toml{suffix}")));
    match fs::read_to_string(&path) {
        Ok(old) if old == text => return Ok(()),
        Ok(old) if old.lines().next() != text.lines().next() => fs::rename(&path, lost)?,
        _ => {}
    }

    // Descriptions may hold passwords.
    let mut file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&new)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(new, path)?;
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_catalog_spares_the_old_text() {
        let dir = tempfile::tempdir().unwrap();
        for text in &["1\na", "1\nb", "2\nc", "2\nd"] {
            save(dir.path(), text).unwrap();
        }
        let read = |name| fs::read_to_string(dir.path().join(name)).unwrap();
        assert_eq!(
            ["services.toml.before", "services.toml"].map(read),
            ["1\nb", "2\nd"]
        );
    }
}
