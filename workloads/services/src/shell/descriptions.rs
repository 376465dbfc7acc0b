//! Keeps the descriptions of all services in the node's state directory.

use std::path::Path;
use std::{fs, io};

fn first_line(text: &[u8]) -> Option<&[u8]> {
    text.split(|byte| *byte == b'\n').next()
}

/// Replaces the file in one step. The text of another catalog, which has another first line, stays
/// beside it.
pub(super) fn save(dir: &Path, text: &str) -> io::Result<()> {
    let path = dir.join("services.toml");
    let lost = dir.join("services.toml.before");
    match fs::read(&path) {
        Ok(old) if old == text.as_bytes() => return Ok(()),
        Ok(old) if first_line(&old) != first_line(text.as_bytes()) => fs::rename(&path, lost)?,
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        // Nobody can read a file with a bad sector again, so it must not block its successor.
        Err(error) if error.raw_os_error() == Some(nix::libc::EIO) => {}
        // After any other error, it may be the only text of a lost catalog.
        Err(error) => return Err(error),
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

    #[test]
    fn a_damaged_old_text_is_spared_too() {
        let dir = tempfile::tempdir().unwrap();
        let old = b"1\na \xff b";
        fs::write(dir.path().join("services.toml"), old).unwrap();
        save(dir.path(), "2\nc").unwrap();
        let kept = fs::read(dir.path().join("services.toml.before"));
        assert_eq!(kept.ok().as_deref(), Some(&old[..]));
    }
}
