//! Takes a secret out of this process's command line, which all users can read in `/proc`.

use crate::procfs::Stat;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// Overwrites each argument that contains `sign` with asterisks. From then on, `std::env::args`
/// returns these too.
///
/// # Errors
/// Those of `/proc`.
pub fn hide_containing(sign: &str) -> io::Result<()> {
    let stat = Stat::parse(&std::fs::read("/proc/self/stat")?);
    let mut address = stat
        .and_then(|stat| stat.arguments_at)
        .ok_or(io::ErrorKind::InvalidData)?;
    let memory = File::options().write(true).open("/proc/self/mem")?;

    for argument in std::fs::read("/proc/self/cmdline")?.split(|byte| *byte == 0) {
        if String::from_utf8_lossy(argument).contains(sign) {
            memory.write_all_at(&vec![b'*'; argument.len()], address)?;
        }
        address += argument.len() as u64 + 1;
    }
    Ok(())
}
