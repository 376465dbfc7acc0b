//! Keeps the descriptions of all services in the node's state directory.

use std::fs;
use std::io;
use std::path::Path;

/// Replaces the file in one step. The text of another catalog, which has another first line, stays
/// beside it.
pub(super) fn save(dir: &Path, text: &str) -> io::Result<()> {
    let path = dir.join("services.toml");
    let lost = dir.join("services.toml.before");
    match fs::read_to_string(&path) {
        Ok(old) if old == text => return Ok(()),
        Ok(old) if old.lines().next() != text.lines().next() => fs::rename(&path, lost)?,
        _ => {}
    }

    // Descriptions may hold passwords.
    linux::files::replace(&path, text.as_bytes(), 0o600)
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
