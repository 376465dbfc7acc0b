//! The calls that drop the counter's pages, bypass them, or hold the lock of its inode.

use crate::checks::{PAGE, evict, read_once};
use crate::{Dice, FILE_BYTES, Run, Side};
use clap::ValueEnum;
use harness::sys::{self, LockKind, LockMode, Mapping};
use nix::libc;
use std::io;
use std::os::unix::fs::FileExt;

/// The longest pause between two calls.
const PAUSE_US: u64 = 10_000;

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Disturbance {
    /// The near mount evicts the pages.
    Evictions,
    /// The far mount opens the file, which fetches the stores of the near one.
    Opens,
    /// The near mount gives up a write lock, which does the same.
    Unlocks,
    /// The near mount reads with `O_DIRECT`.
    DirectReads,
    /// The near mount maps the file through `O_APPEND`, which drops all pages without a request.
    Maps,
    /// The near mount stores into a mapping of another page.
    Stores,
    /// The near mount extends the file, and so pushes its size.
    Growth,
    /// The near mount sets an attribute, looks for data and syncs, each under the inode's lock.
    LockedCalls,
}

impl Disturbance {
    pub(crate) fn repeat(self, run: &Run) -> io::Result<()> {
        let path = run.path(Side::Near, "counter");
        let file = match self {
            Disturbance::DirectReads => sys::open(&path, false, libc::O_DIRECT)?,
            Disturbance::Maps => sys::open(&path, true, libc::O_APPEND)?,
            _ => run.open(Side::Near, "counter")?,
        };
        let mut dice = Dice(self as u64 + 10);
        while run.goes_on() {
            dice.pause(PAUSE_US);
            match self {
                Disturbance::Evictions => evict(&file)?,
                Disturbance::Opens => {
                    let opened = sys::open(&run.path(Side::Far, "counter"), false, 0)?;
                    read_once(run, &opened)?;
                }
                Disturbance::Unlocks => {
                    for mode in [LockMode::Write, LockMode::Unlock] {
                        sys::lock(&file, LockKind::Flock, mode, 0, 0, true)?;
                    }
                }
                Disturbance::DirectReads => read_once(run, &file)?,
                Disturbance::Maps => drop(Mapping::private(&file, FILE_BYTES)?),
                Disturbance::Stores => {
                    let mut mapping = Mapping::new(&file, FILE_BYTES, true)?;
                    mapping.store(8 * PAGE as usize, &dice.0.to_le_bytes())?;
                    mapping.sync()?;
                }
                Disturbance::Growth => file.write_all_at(b"x", file.metadata()?.len())?,
                Disturbance::LockedCalls => {
                    sys::set_xattr_of(&file, "user.order", b"x")?;
                    sys::seek(&file, 0, libc::SEEK_DATA)?;
                    file.sync_data()?;
                }
            }
        }
        Ok(())
    }
}
