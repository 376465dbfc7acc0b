//! The output of a service: `NAME.log` in the state directory, and its older half in `NAME.log.1`.
//!
//! Invariants: a program never fills the disk, and a full disk never stops a program.

use crate::machine::{Excerpt, Part};
use crate::name::Name;
use std::fs::File;
use std::io::{self, PipeWriter, Read, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

/// A log of this size becomes the older half.
const BYTES_MAX: u64 = 4 << 20;
/// The limit of an excerpt, before its characters are escaped.
const EXCERPT_MAX: u64 = 96 << 10;

pub(crate) fn path(logs: &Path, service: &Name) -> PathBuf {
    logs.join(format!("{service}.log"))
}

/// Returns a pipe into a log. A thread copies from it until all its writers have closed it.
pub(super) fn open(path: PathBuf) -> io::Result<PipeWriter> {
    let (mut reader, writer) = io::pipe()?;
    std::thread::Builder::new().spawn(move || {
        let mut buffer = vec![0; 64 << 10];
        while let Some(bytes) = reader
            .read(&mut buffer)
            .ok()
            .and_then(|count| buffer.get(..count))
            .filter(|bytes| !bytes.is_empty())
        {
            let _ = append(&path, bytes);
        }
    })?;
    Ok(writer)
}

/// A line of Pulsar's own.
pub(crate) fn note(text: &str) -> String {
    let now = UNIX_EPOCH + Duration::from_secs(cluster::shell::clock::unix_seconds());
    format!(
        "{} pulsar: {text}\n",
        humantime::format_rfc3339_seconds(now)
    )
}

pub(crate) fn append(path: &Path, bytes: &[u8]) -> io::Result<()> {
    if path.metadata().is_ok_and(|file| file.len() >= BYTES_MAX) {
        std::fs::rename(path, path.with_extension("log.1"))?;
    }
    File::options()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(path)?
        .write_all(bytes)
}

pub(crate) fn read(path: &Path, part: Part) -> io::Result<Excerpt> {
    let file = File::open(path)?;
    let size = file.metadata()?.len();
    let start = match part {
        Part::Last(_) => size.saturating_sub(EXCERPT_MAX),
        // The log has begun anew if it is shorter.
        Part::From(offset) => Some(offset).filter(|offset| *offset <= size).unwrap_or(0),
    };
    let mut bytes = vec![0; (size - start).min(EXCERPT_MAX) as usize];

    file.read_exact_at(&mut bytes, start)?;
    if let Part::From(_) = part {
        let is_full = bytes.len() as u64 == EXCERPT_MAX;
        let whole = bytes
            .iter()
            .rposition(|byte| *byte == b'\n')
            .map(|at| at + 1);
        bytes.truncate(whole.unwrap_or(if is_full { bytes.len() } else { 0 }));
    }

    let mut lines: Vec<String> = String::from_utf8_lossy(&bytes)
        .lines()
        .map(printable)
        .collect();
    if let Part::Last(count) = part {
        let is_truncated = start > 0 && lines.len() > 1;
        lines.drain(..lines.len().saturating_sub(count).max(is_truncated.into()));
    }

    Ok(Excerpt {
        lines,
        end: start + bytes.len() as u64,
    })
}

/// Escapes the characters with which a program could steer the administrator's terminal.
pub(crate) fn printable(line: &str) -> String {
    line.chars()
        .map(|c| {
            if c.is_control() && c != '\t' {
                c.escape_default().to_string()
            } else {
                c.into()
            }
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_stay_small_and_stay_text() {
        let dir = tempfile::tempdir().unwrap();
        let path = path(dir.path(), &"a.b".parse().unwrap());
        for _ in 0..20 {
            append(&path, &[b'\n'; 1 << 20]).unwrap();
        }

        append(&path, b"one\n\x1b[2Jtwo\tx\r\nhalf").unwrap();
        let sizes = std::fs::read_dir(&dir)
            .unwrap()
            .map(|entry| entry.unwrap().metadata().unwrap().len());
        assert!(sizes.sum::<u64>() <= 2 * BYTES_MAX);
        assert_eq!(
            read(&path, Part::Last(2)).unwrap().lines,
            ["\\u{1b}[2Jtwo\tx", "half"]
        );

        let whole = read(&path, Part::From(BYTES_MAX)).unwrap();
        append(&path, b" done\n").unwrap();
        assert_eq!(
            (
                whole.lines.len(),
                read(&path, Part::From(whole.end)).unwrap().lines
            ),
            (2, vec!["half done".into()])
        );
    }
}
