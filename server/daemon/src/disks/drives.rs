//! Reads the models and serial numbers of drives from sysfs. It needs no udev, and wakes no drive.

use super::backing;
use reports::drives::Drive;
use std::ops::Range;
use std::path::{Path, PathBuf};

/// The length of the header of a SCSI page of vital product data.
const PAGE_HEADER_BYTES: usize = 4;
/// Page 0x89 has the reply to IDENTIFY DEVICE from byte 60 on. Its words 27 to 46 are the model.
const ATA_MODEL: Range<usize> = 114..154;
/// The longest name that a drive may give itself.
const NAME_BYTES_MAX: usize = 64;

/// The directories in sysfs of the drives below a path. Partitions, volumes and loop devices have
/// no link `device`.
pub(super) fn below(path: &Path) -> Vec<PathBuf> {
    let devices = backing::devices_below(path).into_iter();
    let dirs = devices.map(|device| Path::new("/sys/dev/block").join(device.to_string()));
    dirs.filter(|dir| dir.join("device").exists()).collect()
}

/// Names the drives below a disk; `None` if the path has vanished. This can hang with the storage.
pub(super) fn identify(path: &Path) -> Option<Drive> {
    let drives = below(path);
    let drive = Drive {
        model: join(drives.iter().filter_map(|dir| model(dir))),
        serial: join(drives.iter().filter_map(|dir| serial(dir))),
    };
    path.exists().then_some(drive)
}

/// Several paths can lead to one drive, so each name counts once.
fn join(names: impl Iterator<Item = String>) -> Option<String> {
    let mut distinct = Vec::new();
    for name in names {
        if !distinct.contains(&name) {
            distinct.push(name);
        }
    }
    (!distinct.is_empty()).then(|| distinct.join(", "))
}

fn model(dir: &Path) -> Option<String> {
    // SCSI cuts the model of a SATA drive to 16 letters.
    if let Ok(page) = std::fs::read(dir.join("device/vpd_pg89"))
        && let Some(words) = page.get(ATA_MODEL)
    {
        let letters = Vec::from_iter(words.chunks(2).flat_map(|word| [word[1], word[0]]));
        if let Some(model) = printable(&letters) {
            return Some(model);
        }
    }

    let is_virtio =
        || attribute(dir, "device/modalias").is_some_and(|alias| alias.starts_with("virtio:"));
    attribute(dir, "device/model").or_else(|| is_virtio().then(|| "virtio".into()))
}

fn serial(dir: &Path) -> Option<String> {
    let of_virtio = attribute(dir, "serial");
    let of_nvme = || attribute(dir, "device/serial");
    let of_scsi = || {
        let page = std::fs::read(dir.join("device/vpd_pg80")).ok()?;
        printable(page.get(PAGE_HEADER_BYTES..)?)
    };
    of_virtio.or_else(of_nvme).or_else(of_scsi)
}

/// The text of a file in sysfs; `None` if it is missing or blank.
pub(super) fn attribute(dir: &Path, name: &str) -> Option<String> {
    printable(&std::fs::read(dir.join(name)).ok()?)
}

/// Firmware pads its names, and may send any bytes.
fn printable(bytes: &[u8]) -> Option<String> {
    let words = bytes.split(|byte| !byte.is_ascii_graphic());
    let words = words.filter(|word| !word.is_empty());
    let mut text = Vec::from_iter(words.map(String::from_utf8_lossy)).join(" ");
    text.truncate(NAME_BYTES_MAX);
    (!text.is_empty()).then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(files: &[(&str, &[u8])]) -> [String; 2] {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("device")).unwrap();
        for (name, bytes) in files {
            std::fs::write(dir.path().join(name), bytes).unwrap();
        }
        [model(dir.path()), serial(dir.path())].map(Option::unwrap_or_default)
    }

    #[test]
    fn each_bus_names_its_drives() {
        let virtio = names(&[
            ("device/modalias", b"virtio:d00000002v00001AF4\n"),
            ("serial", b"vol-7"),
        ]);
        assert_eq!(virtio, ["virtio", "vol-7"]);

        let nvme = names(&[
            ("device/model", b"PM9A3   \n"),
            ("device/serial", b"S6\x1b4  \n"),
        ]);
        assert_eq!(nvme, ["PM9A3", "S6 4"]);

        let identity = [&[0; 114][..], b"DW CDW04FEXR6-N8230N", &[b' '; 438]].concat();
        let sata = names(&[
            ("device/model", b"WDC WD40EFRX-68N\n"),
            ("device/vpd_pg80", b"\0\x80\0\x24   WD-WCC7"),
            ("device/vpd_pg89", &identity),
        ]);
        assert_eq!(sata, ["WDC WD40EFRX-68N32N0", "WD-WCC7"]);
        assert_eq!(
            names(&[("serial", b""), ("device/vpd_pg80", b"\0")]),
            ["", ""]
        );
    }
}
