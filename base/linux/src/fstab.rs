//! Reads Pulsar's lines in `/etc/fstab`.

use crate::mounts::{SOURCE_PREFIX, unescape};
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

/// A line with Pulsar's type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    /// The file system, without a snapshot or a path in it.
    pub fs: String,
    /// The mount point.
    pub dir: PathBuf,
    options: String,
}

impl Line {
    /// Whether it has an option.
    pub fn has(&self, option: &str) -> bool {
        self.options.split(',').any(|own| own == option)
    }

    fn parse(line: &[u8]) -> Option<Line> {
        let mut words = line
            .split(u8::is_ascii_whitespace)
            .filter(|word| !word.is_empty());
        let source = str::from_utf8(words.next()?).ok()?;
        let dir = words.next()?;
        if source.starts_with('#') || !words.next()?.ends_with(b"pulsarfs") {
            return None;
        }

        let name = source.strip_prefix(SOURCE_PREFIX).unwrap_or(source);
        Some(Line {
            fs: name.split([':', '@']).next()?.to_owned(),
            dir: OsString::from_vec(unescape(dir)).into(),
            options: String::from_utf8_lossy(words.next().unwrap_or_default()).into_owned(),
        })
    }
}

/// The lines in this text.
pub fn parse(text: &[u8]) -> Vec<Line> {
    Vec::from_iter(text.split(|byte| *byte == b'\n').filter_map(Line::parse))
}

/// The lines of this machine. It need not have the file.
pub fn read() -> io::Result<Vec<Line>> {
    match std::fs::read("/etc/fstab") {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        text => Ok(parse(&text?)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lines_of_pulsar_count() {
        let text = b"pulsar:data:/app\t/my\\040app pulsarfs noauto,ro 0 0\r\n\
                     #data /b pulsarfs defaults\n\nhost:/ /c nfs defaults\nold@monday /d pulsarfs";
        let [app, old] = &parse(text)[..] else {
            panic!("{:?}", parse(text));
        };
        assert_eq!((&*app.fs, app.dir.to_str()), ("data", Some("/my app")));
        assert!(app.has("noauto") && !app.has("auto"));
        assert_eq!(old.fs, "old");
    }
}
