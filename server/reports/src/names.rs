//! Makes the names that users have chosen safe to print.

/// Makes a path printable, since it may hold any byte. Unprintable ones are escaped, so that no
/// file name can look like another event.
pub fn show_path(path: &[u8]) -> String {
    format!("/{}", show_name(path))
}

/// A path as a shell takes it.
pub fn shell_word(path: &str) -> String {
    let is_plain = |letter: char| letter.is_alphanumeric() || "/._-+".contains(letter);
    if path.chars().all(is_plain) {
        return path.into();
    }
    format!("'{}'", path.replace('\'', r"'\''"))
}

/// Escapes the unprintable bytes of a name that a user has chosen.
pub fn show_name(name: &[u8]) -> String {
    let mut shown = String::new();
    for chunk in name.utf8_chunks() {
        for c in chunk.valid().chars() {
            if c.is_control() || c == '\\' {
                shown.extend(c.escape_default())
            } else {
                shown.push(c)
            }
        }
        shown.extend(chunk.invalid().iter().map(|byte| format!("\\x{byte:02x}")));
    }
    shown
}
