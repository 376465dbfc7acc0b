//! `fsck.pulsarfs`: checks the disks of a stopped cluster. Any one in-sync copy of each mirror is enough.
//!
//! It never writes, whatever the options. The running cluster makes repairs, because it has all copies and changes them under
//! tokens. Boot scripts pass `-p` and `-y`, so both are accepted. The output says that nothing was changed.
//!
//! The exit code is a combination of those of fsck(8): 0 clean, 4 errors left uncorrected, 8 operational error, 16 wrong usage,
//! 32 cancelled. It never contains 1 (corrected) or 2 (restart the system).

use super::Place;
use crate::failure::{Failure, Outcome};
use crate::settings::Settings;
use clap::Args;
use std::path::PathBuf;

/// Exit codes, as fsck(8) defines them.
pub mod exit {
    /// Nothing is damaged.
    pub const CLEAN: u8 = 0;
    /// The check found damage and left it uncorrected.
    pub const UNCORRECTED: u8 = 4;
    /// An operational error prevented the check.
    pub const OPERATIONAL: u8 = 8;
    /// The command line is invalid.
    pub const USAGE: u8 = 16;
    /// A signal cancelled the check.
    pub const CANCELLED: u8 = 32;
}

/// `fsck.pulsarfs`.
#[derive(Clone, Debug, Args)]
pub struct FsckArgs {
    /// Disks (devices or files) of the cluster [default: those in the configuration file]
    pub disks: Vec<PathBuf>,
    /// Check only this file system [default: all]
    #[arg(long, value_name = "NAME")]
    pub fs: Option<String>,
    /// Change nothing
    #[arg(short = 'n')]
    pub no: bool,
    /// Same as -n, for scripts. If there is damage, shows how to repair it on the running cluster
    #[arg(short = 'y', conflicts_with = "no")]
    pub yes: bool,
    /// Same as -n, for boot scripts. Leftovers of a crash are harmless, and do not count as errors
    #[arg(short = 'p', short_alias = 'a', conflicts_with_all = ["no", "yes"])]
    pub preen: bool,
    /// Check even if the file system looks clean (always on)
    #[arg(short = 'f')]
    pub force: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

pub(super) fn run(place: &Place, args: &FsckArgs) -> Outcome<u8> {
    let mut disks = args.disks.clone();
    if disks.is_empty() {
        let settings = Settings::load(&place.config_file()).map_err(|e| e.code(exit::OPERATIONAL))?;
        disks = settings.disks.into_iter().map(|d| d.path).collect();
    }
    if disks.is_empty() {
        return Err(
            Failure::new("there is no disk to check: the configuration file lists none, so name the disks").code(exit::USAGE)
        );
    }
    crate::offline::check::check(&disks, args)
}
