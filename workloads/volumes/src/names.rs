//! The names of volumes, and the handles by which a claim or fstab names a directory.
//!
//! Invariant: the path of a handle has only plain steps, so it never leads outside its file system.

use crate::{Error, Kind, Result};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

/// The file system of all volumes that name no other one.
pub const FS_NAME: &str = "pulsar.volumes";
/// The directory of a file system that holds its volumes.
pub(crate) const TOP: &str = "volumes";
/// The directory of a volume that its containers see.
pub(crate) const DATA: &str = "data";
pub(crate) const SNAPSHOTS: &str = ".snapshots";
const NAME_BYTES_MAX: usize = 200;

fn check(what: &str, text: &str, first: &str, others: &str) -> Result<String> {
    let is_in = |set: &str, letter: char| letter.is_ascii_alphanumeric() || set.contains(letter);
    if text.len() <= NAME_BYTES_MAX
        && text.starts_with(|letter| is_in(first, letter))
        && text.chars().all(|letter| is_in(others, letter))
    {
        return Ok(text.into());
    }

    let shown = String::from_iter(text.chars().take(NAME_BYTES_MAX));
    let rule = format!(
        "use 1 to {NAME_BYTES_MAX} letters, digits and {others:?}, and begin with a letter or a \
         digit"
    );
    Err(Error::new(
        Kind::Invalid,
        format!("{shown:?} cannot be the name of a {what}: {rule}"),
    ))
}

/// 32 hexadecimal digits that stand for any text.
pub(crate) fn digest(text: &[u8]) -> String {
    // FNV-1a, because all versions must get the same number.
    let step = |hash: u128, byte: &u8| (hash ^ u128::from(*byte)).wrapping_mul((1 << 88) + 0x13b);
    format!(
        "{:032x}",
        text.iter()
            .fold(0x6c62_272e_07bb_0142_62b8_2175_6295_c58d, step)
    )
}

fn fs_name(text: &str) -> Result<String> {
    check("file system", text, "_", "._-")
}

/// Splits `TEXT@SNAPSHOT`.
fn with_snapshot(text: &str) -> Result<(&str, Option<String>)> {
    match text.split_once('@') {
        Some((text, snapshot)) => Ok((text, Some(check("snapshot", snapshot, "_:+", "._-:+")?))),
        None => Ok((text, None)),
    }
}

/// A volume in a file system. Its text is `NAME` or `FS:NAME`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name {
    fs: String,
    name: String,
}

impl Name {
    /// Checks both parts.
    pub fn new(fs: &str, name: &str) -> Result<Name> {
        Ok(Name {
            fs: fs_name(fs)?,
            name: check("volume", name, "", "._-")?,
        })
    }

    /// The name of its file system.
    pub fn fs(&self) -> &str {
        &self.fs
    }

    /// Its name in that file system.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The path of its files within the file system.
    pub fn data(&self) -> PathBuf {
        [TOP, &self.name, DATA].iter().collect()
    }
}

impl FromStr for Name {
    type Err = Error;

    fn from_str(text: &str) -> Result<Name> {
        let (fs, name) = text.split_once(':').unwrap_or((FS_NAME, text));
        Name::new(fs, name)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.fs == FS_NAME {
            f.write_str(&self.name)
        } else {
            write!(f, "{}:{}", self.fs, self.name)
        }
    }
}

/// Names the directory that a bind shows, or that a clone copies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Handle {
    /// `NAME` or `FS:NAME`.
    Volume(Name),
    /// A volume in a snapshot: `NAME@SNAPSHOT`.
    Past(Name, String),
    /// Any directory: `FS:/PATH` or `FS@SNAPSHOT:/PATH`.
    Directory {
        /// The name of its file system.
        fs: String,
        /// The snapshot, unless the handle means the live files.
        snapshot: Option<String>,
        /// Its path from the root, without the first slash.
        path: PathBuf,
    },
}

impl Handle {
    /// The name of its file system.
    pub fn fs(&self) -> &str {
        match self {
            Handle::Volume(name) | Handle::Past(name, _) => name.fs(),
            Handle::Directory { fs, .. } => fs,
        }
    }

    /// The name of its snapshot.
    pub fn snapshot(&self) -> Option<&str> {
        match self {
            Handle::Volume(_) => None,
            Handle::Past(_, snapshot) => Some(snapshot),
            Handle::Directory { snapshot, .. } => snapshot.as_deref(),
        }
    }

    /// The handle of this directory in a snapshot.
    pub(crate) fn at(&self, snapshot: &str) -> Handle {
        match self.clone() {
            Handle::Volume(name) | Handle::Past(name, _) => Handle::Past(name, snapshot.into()),
            Handle::Directory { fs, path, .. } => Handle::Directory {
                fs,
                snapshot: Some(snapshot.into()),
                path,
            },
        }
    }

    /// Its path among the live files, even if it names a snapshot.
    pub(crate) fn live_path(&self) -> PathBuf {
        match self {
            Handle::Volume(name) | Handle::Past(name, _) => name.data(),
            Handle::Directory { path, .. } => path.clone(),
        }
    }

    /// Its path below a mount of the file system.
    pub(crate) fn path(&self) -> PathBuf {
        let root = self
            .snapshot()
            .map(|snapshot| Path::new(SNAPSHOTS).join(snapshot))
            .unwrap_or_default();
        match self {
            Handle::Volume(name) | Handle::Past(name, _) => root.join(name.data()),
            Handle::Directory { path, .. } => root.components().chain(path.components()).collect(),
        }
    }
}

impl FromStr for Handle {
    type Err = Error;

    fn from_str(text: &str) -> Result<Handle> {
        let Some((source, path)) = text.split_once(":/") else {
            let (name, snapshot) = with_snapshot(text)?;
            let name = name.parse()?;
            return Ok(if let Some(snapshot) = snapshot {
                Handle::Past(name, snapshot)
            } else {
                Handle::Volume(name)
            });
        };

        let (fs, snapshot) = with_snapshot(source)?;
        let steps = path.split('/').filter(|step| !["", "."].contains(step));
        if path.len() > 4000
            || path.contains(char::is_control)
            || steps.clone().any(|step| step == "..")
        {
            let shown = String::from_iter(text.chars().take(NAME_BYTES_MAX));
            return Err(Error::new(
                Kind::Invalid,
                format!("{shown:?} names no directory: write a plain path, without '..'"),
            ));
        }

        Ok(Handle::Directory {
            fs: fs_name(fs)?,
            snapshot,
            path: steps.collect(),
        })
    }
}

impl fmt::Display for Handle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Handle::Volume(name) => name.fmt(f),
            Handle::Past(name, snapshot) => write!(f, "{name}@{snapshot}"),
            Handle::Directory {
                fs,
                snapshot: None,
                path,
            } => write!(f, "{fs}:/{}", path.display()),
            Handle::Directory {
                fs,
                snapshot: Some(snapshot),
                path,
            } => write!(f, "{fs}@{snapshot}:/{}", path.display()),
        }
    }
}

impl TryFrom<String> for Handle {
    type Error = Error;

    fn try_from(text: String) -> Result<Handle> {
        text.parse()
    }
}

impl From<Handle> for String {
    fn from(handle: Handle) -> String {
        handle.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Component;

    #[test]
    fn handles_name_their_paths() {
        for (text, fs, path) in [
            ("db", FS_NAME, "volumes/db/data"),
            ("fast:db", "fast", "volumes/db/data"),
            ("db@10:30", FS_NAME, ".snapshots/10:30/volumes/db/data"),
            ("data:/a b/c@d", "data", "a b/c@d"),
            ("data@10:30:/app", "data", ".snapshots/10:30/app"),
            ("data:/", "data", ""),
        ] {
            let handle: Handle = text.parse().unwrap();
            assert_eq!(
                (handle.fs(), &*handle.path(), &*handle.to_string()),
                (fs, Path::new(path), text)
            );
        }
    }

    #[test]
    fn no_handle_leads_outside() {
        let pieces = ["", "a", ".", "..", "/", ":", "@", "-", "\n", "\0", "é"];
        let mut accepted = 0;
        for number in 0..pieces.len().pow(5) {
            let text = String::from_iter(
                (0..5).map(|place| pieces[number / pieces.len().pow(place) % pieces.len()]),
            );
            let Ok(handle) = text.parse::<Handle>() else {
                continue;
            };

            let path = handle.path();
            assert!(
                path.components()
                    .all(|step| matches!(step, Component::Normal(_))),
                "{text:?}"
            );
            assert!(
                matches!(handle, Handle::Directory { .. }) || [3, 5].contains(&path.iter().count()),
                "{text:?}"
            );
            assert_eq!(handle.to_string().parse(), Ok(handle));
            accepted += 1;
        }

        assert!(accepted > 500, "{accepted}");
        assert!(
            [".trash", "-v", &"a".repeat(201)]
                .iter()
                .all(|bad| bad.parse::<Name>().is_err())
        );
    }
}
