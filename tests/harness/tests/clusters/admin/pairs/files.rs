//! Writes versions of a directory, and recognizes them again.
//!
//! All versions have the same numbered files with other contents, and one name of their own.

use super::model::Files;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// A restore of so many files lasts long enough for another command to fall within it.
const FILES: u32 = 16;
const FILE_BYTES: usize = 24 << 10;
const MARKER: &str = "version-";

fn contents(version: u32) -> BTreeMap<String, Vec<u8>> {
    let mut all = BTreeMap::from([(format!("{MARKER}{version}"), Vec::new())]);
    for file in 0..FILES {
        let line = format!("{version:>10} {file:>4}\n");
        let text = line.repeat(FILE_BYTES / line.len());
        all.insert(format!("{file:02}"), text.into_bytes());
    }
    all
}

pub(super) fn names_in(dir: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    Ok(names)
}

/// Gives a directory a new version. Its files keep their inodes, so a restore must change them.
pub(super) fn write(dir: &Path, version: u32) -> io::Result<()> {
    for name in names_in(dir)? {
        if name.starts_with(MARKER) {
            fs::remove_file(dir.join(name))?;
        }
    }
    for (name, bytes) in contents(version) {
        let mut options = File::options();
        options.write(true).create(true).truncate(false);
        options.open(dir.join(name))?.write_all(&bytes)?;
    }
    Ok(())
}

/// `None` if the directory is missing.
pub(super) fn read(dir: &Path) -> io::Result<Option<Files>> {
    let names = match names_in(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        names => names?,
    };
    if names.is_empty() {
        return Ok(Some(Files::Empty));
    }

    let mut found = BTreeMap::new();
    for name in names {
        let bytes = fs::read(dir.join(&name))?;
        found.insert(name, bytes);
    }
    let version_of = |name: &String| name.strip_prefix(MARKER)?.parse().ok();
    if let Some(version) = found.keys().find_map(version_of)
        && found == contents(version)
    {
        return Ok(Some(Files::Version(version)));
    }

    println!("{} is a mixture: {}", dir.display(), describe(&found));
    Ok(Some(Files::Mixture))
}

/// Names each file with the version of its first line.
fn describe(files: &BTreeMap<String, Vec<u8>>) -> String {
    let mut words = Vec::new();
    for (name, bytes) in files {
        let text = String::from_utf8_lossy(bytes);
        words.push(match text.split_whitespace().next() {
            None => name.clone(),
            Some(_) if bytes.contains(&0) => format!("{name}:zeros"),
            Some(version) => format!("{name}:{version}"),
        });
    }
    words.join(" ")
}

/// A cheap value that changes soon after a restore has begun to change a directory.
pub(super) fn fingerprint(dir: &Path) -> Vec<Option<i64>> {
    let paths = [
        dir.to_owned(),
        dir.join("00"),
        dir.join(format!("{:02}", FILES - 1)),
    ];
    let change_time = |path| fs::metadata(path).ok().map(|about| about.ctime_nsec());
    paths.into_iter().map(change_time).collect()
}
