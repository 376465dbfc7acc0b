//! Finds the processes that write or run some files of a mount. No step sends a request to a mount.
//!
//! Excludes: the processes that `/proc` does not show. Only the mount's handles tell of those.

use super::Thread;
use cluster::numbering::Numbering;
use fs::Ino;
use linux::{Device, procfs};
use nix::libc::{O_ACCMODE, O_CLOEXEC, O_RDONLY};
use std::collections::BTreeSet;
use std::io;

/// These programs read a script piece by piece while they run it.
const SHELLS: [&[u8]; 6] = [b"sh", b"ash", b"bash", b"dash", b"ksh", b"zsh"];
/// A shell hides its script from its children, above the descriptors that the script can name.
const SCRIPT_DESCRIPTOR_MIN: i32 = 10;

/// Why a file must not change beneath a program.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reliance {
    /// The program has it open or mapped for writing.
    Writes,
    /// The file is its executable, one of its libraries, or its shell script.
    Runs,
}

/// A program that relies on a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReliantProgram {
    /// The file.
    pub ino: Ino,
    /// What the program does with it.
    pub reliance: Reliance,
    /// Its process, unless the daemon cannot see that.
    pub pid: Option<u32>,
}

/// The inode number and the use of a line of `/proc/PID/maps`, unless it only reads or is of
/// another device.
fn parse_mapping(line: &[u8], device: Device) -> Option<(u64, Reliance)> {
    let mut fields = procfs::words(line).skip(1);
    let rights = fields.next()?;
    let (major, minor) = fields.nth(1)?.split_once(':')?;
    let ino = fields.next()?.parse().ok()?;

    let number = |text| u32::from_str_radix(text, 16).ok();
    if Device(number(major)?, number(minor)?) != device {
        return None;
    }
    if rights.contains('w') && rights.contains('s') {
        return Some((ino, Reliance::Writes));
    }
    rights.contains('x').then_some((ino, Reliance::Runs))
}

fn last_name(path: &[u8]) -> &[u8] {
    path.rsplit(|byte| *byte == b'/').next().unwrap_or(path)
}

fn is_shell(command_line: &[u8]) -> bool {
    let program = command_line.split(|byte| *byte == 0).next();
    program.is_some_and(|path| SHELLS.contains(&last_name(path)))
}

impl Thread {
    fn reliance_through(self, descriptor: i32) -> io::Result<Option<Reliance>> {
        let info = procfs::read(self.0, &format!("fdinfo/{descriptor}"))?.unwrap_or_default();
        let mut rest = procfs::words(&info).skip_while(|word| *word != "flags:");
        let flags = rest
            .nth(1)
            .and_then(|text| i32::from_str_radix(text, 8).ok());
        let flags = flags.unwrap_or(O_RDONLY);
        if flags & O_ACCMODE != O_RDONLY {
            return Ok(Some(Reliance::Writes));
        }
        if descriptor < SCRIPT_DESCRIPTOR_MIN || flags & O_CLOEXEC == 0 {
            return Ok(None);
        }

        let command_line = procfs::read(self.0, "cmdline")?.unwrap_or_default();
        Ok(is_shell(&command_line).then_some(Reliance::Runs))
    }
}

/// Whether any process has a shared, writable mapping of the file with this inode number. The
/// search begins with `likely`.
pub(crate) fn is_mapped(device: Device, file: u64, likely: Option<Thread>) -> io::Result<bool> {
    let likely = likely.map(|process| process.0);
    for process in likely.into_iter().chain(procfs::processes()?) {
        let maps = procfs::read(process, "maps")?.unwrap_or_default();
        let mut lines = maps.split(|byte| *byte == b'\n');
        if lines.any(|line| parse_mapping(line, device) == Some((file, Reliance::Writes))) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Searches all processes for those that rely on these files of a device.
pub(crate) fn reliant_programs(
    device: Device,
    numbering: Numbering,
    files: &BTreeSet<Ino>,
) -> io::Result<BTreeSet<ReliantProgram>> {
    let files = BTreeSet::from_iter(files.iter().map(|ino| numbering.number(ino.0)));
    let mut found = BTreeSet::new();
    for process in procfs::processes()? {
        let mut add = |number, reliance| {
            let ino = Ino(numbering.key(number));
            let pid = Some(process);
            found.insert(ReliantProgram { ino, reliance, pid });
        };

        let maps = procfs::read(process, "maps")?.unwrap_or_default();
        for line in maps.split(|byte| *byte == b'\n') {
            if let Some((ino, reliance)) = parse_mapping(line, device)
                && files.contains(&ino)
            {
                add(ino, reliance);
            }
        }

        let thread = Thread(process);
        for descriptor in procfs::descriptors_of(process)? {
            if let Some((ino, own_device)) = thread.file_among(descriptor, &files)?
                && own_device == device
                && let Some(reliance) = thread.reliance_through(descriptor)?
            {
                add(ino, reliance);
            }
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_code_and_shared_stores_count() {
        let parse = |rights: &str, device: &str| {
            let line = format!("7f00-7f10 {rights} 00000000 {device} 77   /mnt/a b");
            parse_mapping(line.as_bytes(), Device(0, 0x4a))
        };
        assert_eq!(parse("r-xp", "00:4a"), Some((77, Reliance::Runs)));
        assert_eq!(parse("rw-s", "00:4a"), Some((77, Reliance::Writes)));
        assert_eq!(parse("rw-p", "00:4a"), None);
        assert_eq!(parse("r--s", "00:4a"), None);
        assert_eq!(parse("r-xp", "00:4b"), None);
    }
}
