//! Asks SATA and SCSI drives whether they have spun down.
//!
//! Invariant: the questions change no drive's power state. A drive without a clear answer counts as
//! awake.

use super::drives::{self, attribute};
use linux::Device;
use nix::libc::{O_NONBLOCK, c_int, c_uint};
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

/// The sense data of a SCSI command.
type Sense = [u8; SENSE_BYTES as usize];
const SENSE_BYTES: u8 = 32;
/// The first byte of sense data in the fixed format, without its highest bit.
const FIXED: u8 = 0x70;
/// That bit says that the bytes 3 to 6 have a meaning.
const VALID: u8 = 0x80;
/// The first byte of sense data with descriptors.
const DESCRIPTORS: u8 = 0x72;
/// The type of the descriptor with the registers of an ATA drive.
const ATA_REGISTERS: u8 = 0x09;
/// The bits of the ATA status that say "busy", "ready", "fault" and "error".
const ATA_STATUS_BITS: u8 = 0xe1;
const ATA_READY: u8 = 0x40;
/// The power modes Standby_z and Standby_y.
const ATA_STANDBY: [u8; 2] = [0x00, 0x01];
/// The additional sense code for a condition of low power.
const LOW_POWER: u8 = 0x5e;
/// Its qualifiers for the two kinds of standby, each by a timer or by a command.
const SCSI_STANDBY: [u8; 4] = [0x02, 0x04, 0x09, 0x0a];

/// ATA PASS-THROUGH (16) with CHECK POWER MODE. It asks for the registers as sense data.
const CHECK_POWER_MODE: [u8; 16] = [0x85, 0x06, 0x20, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xe5, 0];
const REQUEST_SENSE: [u8; 6] = [0x03, 0, 0, 0, SENSE_BYTES, 0];
/// The kernel resets a drive that takes longer, so this is as long as its limit for a read.
const COMMAND_TIME_MAX_MS: c_uint = 30_000;
const SG_DXFER_NONE: c_int = -1;
const SG_DXFER_FROM_DEV: c_int = -3;

/// `struct sg_io_hdr` of `<scsi/sg.h>`.
#[repr(C)]
struct SgIoHeader {
    interface_id: c_int,
    dxfer_direction: c_int,
    cmd_len: u8,
    mx_sb_len: u8,
    iovec_count: u16,
    dxfer_len: c_uint,
    dxferp: *mut u8,
    cmdp: *const u8,
    sbp: *mut u8,
    timeout: c_uint,
    flags: c_uint,
    pack_id: c_int,
    usr_ptr: *mut u8,
    /// The fields from `status` to `info`. A failed command leaves the buffers without an answer.
    results: [c_uint; 5],
}

/// Whether a read of a disk could wake a drive. This can hang with the storage.
pub(crate) fn is_asleep(path: &Path) -> bool {
    drives::below(path).iter().any(|dir| {
        let sleeps = ask(dir);
        tracing::debug!("does the drive {} sleep? {sleeps:?}", dir.display());
        sleeps == Some(true)
    })
}

/// Whether two paths lie on one drive that can spin down.
pub(crate) fn share_a_spindle(one: &Path, other: &Path) -> bool {
    let mut spindles = drives::below(one);
    spindles.retain(|dir| can_spin_down(dir));
    !spindles.is_empty()
        && drives::below(other)
            .iter()
            .any(|dir| spindles.contains(dir))
}

fn can_spin_down(dir: &Path) -> bool {
    let rotates = attribute(dir, "queue/rotational").as_deref() == Some("1");
    rotates && dir.join("device/scsi_disk").exists()
}

fn ask(dir: &Path) -> Option<bool> {
    if !dir.join("device/scsi_disk").exists() {
        return None;
    }
    // Any command would make the kernel resume a drive that it has suspended.
    if attribute(dir, "device/power/runtime_status").as_deref() == Some("suspended") {
        return Some(true);
    }

    let drive = open(dir)?;
    let is_ata = attribute(dir, "device/vendor").as_deref() == Some("ATA");
    if is_ata || dir.join("device/vpd_pg89").exists() {
        return ata_sleeps(&send(&drive, &CHECK_POWER_MODE, &mut [])?);
    }
    let mut reply = Sense::default();
    send(&drive, &REQUEST_SENSE, &mut reply)?;
    scsi_sleeps(&reply)
}

/// Opens a drive for reading. The close of a writer would make udev read the drive.
fn open(dir: &Path) -> Option<File> {
    let path = Path::new("/dev").join(dir.read_link().ok()?.file_name()?);
    let file = File::options()
        .read(true)
        .custom_flags(O_NONBLOCK)
        .open(path)
        .ok()?;
    let found = Device::of(file.metadata().ok()?.rdev());
    (attribute(dir, "dev")? == found.to_string()).then_some(file)
}

/// Runs a SCSI command that fills `reply`, and returns its sense data.
fn send(drive: &File, command: &[u8], reply: &mut [u8]) -> Option<Sense> {
    const SG_IO: u16 = 0x2285;

    let mut sense = Sense::default();
    let mut header = SgIoHeader {
        interface_id: b'S'.into(),
        dxfer_direction: if reply.is_empty() {
            SG_DXFER_NONE
        } else {
            SG_DXFER_FROM_DEV
        },
        cmd_len: command.len().try_into().ok()?,
        mx_sb_len: SENSE_BYTES,
        iovec_count: 0,
        dxfer_len: reply.len().try_into().ok()?,
        dxferp: reply.as_mut_ptr(),
        cmdp: command.as_ptr(),
        sbp: sense.as_mut_ptr(),
        timeout: COMMAND_TIME_MAX_MS,
        flags: 0,
        pack_id: 0,
        usr_ptr: std::ptr::null_mut(),
        results: [0; 5],
    };
    // SAFETY: the header has the kernel's layout, and the true lengths of its three buffers. These
    // live until the call returns.
    let code = unsafe { nix::libc::ioctl(drive.as_raw_fd(), SG_IO.into(), &raw mut header) };
    (code == 0).then_some(sense)
}

fn ata_sleeps(sense: &Sense) -> Option<bool> {
    let (status, mode) = match sense[0] & !VALID {
        DESCRIPTORS if sense[8] == ATA_REGISTERS => (sense[21], sense[13]),
        FIXED => (sense[4], sense[6]),
        _ => return None,
    };
    (status & ATA_STATUS_BITS == ATA_READY).then(|| ATA_STANDBY.contains(&mode))
}

fn scsi_sleeps(sense: &Sense) -> Option<bool> {
    let (code, qualifier) = match sense[0] & !VALID {
        DESCRIPTORS => (sense[2], sense[3]),
        FIXED => (sense[12], sense[13]),
        _ => return None,
    };
    Some(code == LOW_POWER && SCSI_STANDBY.contains(&qualifier))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sense(bytes: &[(usize, u8)]) -> Sense {
        let mut sense = Sense::default();
        for (at, byte) in bytes {
            sense[*at] = *byte;
        }
        sense
    }

    #[test]
    fn only_standby_counts_as_sleep() {
        for (status, mode, sleeps) in [
            (0x50, 0, Some(true)),
            (0x50, 0xff, Some(false)),
            (0x51, 0, None),
            (0, 0, None),
        ] {
            let fixed = sense(&[(0, 0xf0), (4, status), (6, mode)]);
            let described = sense(&[(0, 0x72), (8, 9), (13, mode), (21, status)]);
            assert_eq!([ata_sleeps(&fixed), ata_sleeps(&described)], [sleeps; 2]);
        }

        for (qualifier, sleeps) in [(1, false), (2, true)] {
            let reply = sense(&[(0, 0x70), (12, 0x5e), (13, qualifier)]);
            assert_eq!(scsi_sleeps(&reply), Some(sleeps));
        }
        assert_eq!(scsi_sleeps(&Sense::default()), None);
    }
}
