//! Identifies a disk's contents and users before Pulsar formats it. `blkid` of util-linux knows the
//! formats. Pulsar's own label is read here.
//!
//! Excludes: the decision whether to take the disk (`prepare`).

use super::labels::{Identity, identify};
use bytes::Bytes;
use failure::{Context, Outcome};
use mirror::format::OpenError;
use mirror::{BlockDevice, FileDevice, config_copy};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::OpenOptions;
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::Path;

/// Formats have their signatures within this many bytes of the beginning or the end.
const ENDS: u64 = 1 << 20;
/// `blkid` reads within this many bytes of the beginning and the end. Its search for LUKS goes
/// furthest, to 4 MiB.
const PROBED_BYTES: u64 = 8 << 20;
/// Where `blkid` may be, because root's search path is not always set.
const BLKID: [&str; 3] = ["blkid", "/usr/sbin/blkid", "/sbin/blkid"];

/// The contents of a disk.
#[derive(Debug)]
pub(crate) enum Contents {
    /// No recognized data.
    Free,
    /// A disk of a Pulsar cluster.
    Pulsar(Box<Identity>, String),
    /// Other data, with a description.
    Other(String),
}

/// Identifies the contents of a disk.
pub(crate) async fn look(path: &Path, device: &FileDevice) -> Outcome<Contents> {
    let what = || format!("disk {}", path.display());
    match identify(device).await {
        Ok(label) if label.is_ssd() => {
            let text = "the logs and tags of Pulsar disks, which are lost without it";
            return Ok(Contents::Pulsar(Box::new(label), text.into()));
        }
        Ok(label) if label.back().is_some() => {
            let text = "data of a Pulsar disk whose log and tags lie on an SSD";
            return Ok(Contents::Pulsar(Box::new(label), text.into()));
        }
        Ok(label) => {
            let config = config_copy::read(device).await.context(what)?;
            let name = config.map_or_else(
                || "a Pulsar cluster".into(),
                |copy| format!("the Pulsar cluster {}", copy.config.name),
            );
            return Ok(Contents::Pulsar(Box::new(label), format!("data of {name}")));
        }
        Err(OpenError::NotPulsar) => {}
        Err(e @ OpenError::Io(_)) => return Err(e).context(what),
        Err(e) => return Ok(Contents::Other(format!("Pulsar data ({e})"))),
    }

    let found = ask_blkid(path).await;
    // `blkid` gives up at the first bad sector, and then answers as if the device were empty.
    if found == Some(None)
        && let Err(error) = read_ends(device, PROBED_BYTES).await
    {
        return Ok(Contents::Other(format!(
            "sectors that cannot be read ({error}), and perhaps data"
        )));
    }

    Ok(match found {
        Some(Some(known)) => Contents::Other(known),
        // Any data in a file needs confirmation. A device may hold remnants of earlier use, which
        // do not count.
        Some(None) if !path.is_file() || is_blank(device).await.context(what)? => Contents::Free,
        Some(None) => Contents::Other("data of an unknown kind".into()),
        None if is_blank(device).await.context(what)? => Contents::Free,
        None => Contents::Other(
            "data of an unknown kind (to identify it, install 'blkid' from util-linux)".into(),
        ),
    })
}

/// Describes what `blkid` finds. Returns `None` if there is no usable `blkid`.
async fn ask_blkid(path: &Path) -> Option<Option<String>> {
    for program in BLKID {
        let mut command = tokio::process::Command::new(program);
        let Ok(output) = command
            .args(["-p", "-o", "export", "--"])
            .arg(path)
            .output()
            .await
        else {
            continue;
        };

        return match output.status.code() {
            // Another program of this name may return the same code, but it prints something else.
            Some(0) if String::from_utf8_lossy(&output.stdout).contains("DEVNAME=") => {
                Some(in_words(&String::from_utf8_lossy(&output.stdout)))
            }
            // It has the same code for a device that it cannot open, but then it says why.
            Some(2) if output.stderr.is_empty() => Some(None),
            Some(8) => Some(Some(format!(
                "signatures of several formats ('wipefs {}' lists them)",
                path.display()
            ))),
            _ => None,
        };
    }
    None
}

/// Describes the output of `blkid -o export`. A blank partition has an entry in a partition table,
/// but no type.
fn in_words(text: &str) -> Option<String> {
    let found: BTreeMap<&str, &str> = text
        .lines()
        .filter_map(|line| line.split_once('='))
        .collect();
    let Some(kind) = found.get("TYPE") else {
        return found
            .get("PTTYPE")
            .map(|table| format!("a partition table ({table})"));
    };

    let what = match found.get("USAGE") {
        Some(&"filesystem") => "a file system",
        Some(&"raid") => "a member of a RAID, a pool or a volume group",
        Some(&"crypto") => "encrypted data",
        _ if *kind == "swap" => "swap space",
        _ => "data",
    };
    let name = found
        .get("LABEL")
        .map(|label| format!(", named {label}"))
        .unwrap_or_default();
    Some(format!("{what} ({kind}{name})"))
}

/// Reads up to this many bytes at the beginning of a device, and as many at its end.
async fn read_ends(device: &FileDevice, bytes: u64) -> std::io::Result<[Bytes; 2]> {
    let count = device.blocks().min(bytes / cluster::BLOCK_SIZE as u64);
    let beginning = device.read(0, count as usize).await?;
    let end = device.read(device.blocks() - count, count as usize).await?;
    Ok([beginning, end])
}

/// Whether the beginning and the end contain only zeros.
async fn is_blank(device: &FileDevice) -> std::io::Result<bool> {
    let ends = read_ends(device, ENDS).await?;
    Ok(ends.iter().flatten().all(|byte| *byte == 0))
}

/// Clears the end of a disk, where some formats have their signatures. Otherwise an old RAID could
/// be assembled again at the next boot. The beginning is cleared when the disk is formatted.
pub(crate) fn clear_end(path: &Path) -> std::io::Result<()> {
    let mut file = OpenOptions::new().write(true).open(path)?;
    let end = file.seek(SeekFrom::End(0))?;
    // This bypasses `BlockDevice`, because the last sectors may be shorter than a block.
    let zeros = vec![0; end.min(ENDS) as usize];
    file.write_all_at(&zeros, end - zeros.len() as u64)?;
    file.sync_all()
}

/// Describes what uses a file, or a device or a partition on it, if that can be determined.
pub(crate) fn used_for(path: &Path) -> Option<String> {
    let path = path.canonicalize().ok()?;
    if path.is_file() {
        user_of_file(&path)
    } else {
        user_of_device(&path)
    }
}

fn user_of_file(path: &Path) -> Option<String> {
    if first_columns("/proc/swaps")
        .iter()
        .any(|(file, _)| Path::new(file) == path)
    {
        return Some("it is used as swap space".into());
    }

    let holds = |device: &std::fs::DirEntry| {
        let file = std::fs::read_to_string(device.path().join("loop/backing_file"));
        file.is_ok_and(|file| Path::new(file.trim_end()) == path)
    };
    let device = entries(Path::new("/sys/class/block")).find(holds)?;
    Some(format!(
        "it is attached to /dev/{}",
        device.file_name().to_string_lossy()
    ))
}

fn user_of_device(path: &Path) -> Option<String> {
    let name = path.file_name()?.to_str()?;
    let block = Path::new("/sys/class/block");
    let parts = entries(&block.join(name)).filter(|entry| entry.path().join("partition").exists());
    let mut names: BTreeSet<String> = parts
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect();
    names.insert(name.to_owned());

    let is_it = |source: &str| {
        let source = Path::new(source)
            .canonicalize()
            .ok()
            .filter(|source| source.starts_with("/dev"));
        source.is_some_and(|source| {
            source
                .file_name()
                .and_then(|name| name.to_str())
                .is_some_and(|name| names.contains(name))
        })
    };

    let find = |file: &str| {
        first_columns(file)
            .into_iter()
            .find(|(source, _)| is_it(source))
    };
    if let Some((source, dir)) = find("/proc/self/mounts") {
        return Some(format!("{source} is mounted at {dir}"));
    }
    if let Some((source, _)) = find("/proc/swaps") {
        return Some(format!("{source} is used as swap space"));
    }

    names.iter().find_map(|name| {
        let holder = entries(&block.join(name).join("holders"))
            .next()?
            .file_name();
        Some(format!(
            "/dev/{name} is part of /dev/{}",
            holder.to_string_lossy()
        ))
    })
}

fn entries(dir: &Path) -> impl Iterator<Item = std::fs::DirEntry> + use<> {
    std::fs::read_dir(dir).into_iter().flatten().flatten()
}

/// The first two columns of a kernel table, for the rows that begin with a path.
fn first_columns(file: &str) -> Vec<(String, String)> {
    // One path that is not UTF-8 must not hide the other rows.
    let text = String::from_utf8_lossy(&std::fs::read(file).unwrap_or_default()).into_owned();
    let columns = text.lines().filter_map(|line| {
        let mut columns = line.split_whitespace();
        Some((
            columns.next()?.to_owned(),
            columns.next().unwrap_or_default().to_owned(),
        ))
    });
    columns
        .filter(|(source, _)| source.starts_with('/'))
        .collect()
}

/// Whether two paths lead to the same file or device.
pub fn is_same(one: &Path, other: &Path) -> bool {
    let id = |path: &Path| {
        let meta = std::fs::metadata(path).ok()?;
        // A device may have several device nodes.
        Some(if meta.file_type().is_block_device() {
            (0, meta.rdev())
        } else {
            (meta.dev(), meta.ino())
        })
    };
    one == other || id(one).is_some_and(|id_of_one| Some(id_of_one) == id(other))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;

    #[test]
    fn formats_get_readable_descriptions() {
        let words = |text| in_words(text);
        let ext4 = "DEVNAME=/dev/sdb\nLABEL=backup\nTYPE=ext4\nUSAGE=filesystem\n";
        assert_eq!(
            words(ext4).as_deref(),
            Some("a file system (ext4, named backup)")
        );
        assert_eq!(
            words("PTUUID=3\nPTTYPE=gpt\n").as_deref(),
            Some("a partition table (gpt)")
        );
        assert_eq!(
            words("TYPE=swap\nUSAGE=other\n").as_deref(),
            Some("swap space (swap)")
        );
        assert_eq!(words("DEVNAME=/dev/sdb1\nPART_ENTRY_SCHEME=gpt\n"), None);
    }

    #[tokio::test]
    async fn zeroing_the_end_leaves_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("disk");
        let file = File::create(&path).unwrap();
        // The size is not a whole number of blocks.
        let end = (8 << 20) + 512;
        file.set_len(end).unwrap();
        file.write_all_at(b"signature", end - 512).unwrap();
        clear_end(&path).unwrap();
        assert!(std::fs::read(&path).unwrap().iter().all(|byte| *byte == 0));
        assert_eq!(std::fs::metadata(&path).unwrap().len(), end);
    }
}
