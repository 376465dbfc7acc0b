//! `fsck.pulsarfs`: its options and exit codes.

use super::Place;
use crate::failure::{Failure, Outcome};
use crate::settings::Settings;
use clap::Args;
use std::path::PathBuf;

/// Exit codes, as fsck(8) defines them.
pub mod exit {
    /// Nothing is damaged.
    pub const CLEAN: u8 = 0;
    /// The command has repaired all damage.
    pub const CORRECTED: u8 = 1;
    /// The check found damage and left it uncorrected.
    pub const UNCORRECTED: u8 = 4;
    /// An operational error prevented the check.
    pub const OPERATIONAL: u8 = 8;
    /// The command line is invalid.
    pub const USAGE: u8 = 16;
    /// A signal cancelled the check.
    pub const CANCELLED: u8 = 32;

    /// The code for the result of a check or a repair.
    #[must_use]
    pub fn of(report: &crate::control::TaskReport) -> u8 {
        match (report.found, report.repaired) {
            (0, 0) => CLEAN,
            (0, _) => CORRECTED,
            _ => UNCORRECTED,
        }
    }
}

/// `fsck.pulsarfs`.
#[derive(Clone, Debug, Args)]
pub struct FsckArgs {
    /// Disks (devices or files) of the cluster [default: those in the configuration file]
    pub disks: Vec<PathBuf>,
    /// Check only this file system [default: all]
    #[arg(long, value_name = "NAME")]
    pub fs: Option<String>,
    /// Change nothing, and list what -y would change (the default)
    #[arg(short = 'n')]
    pub no: bool,
    /// Repair all damage. This needs all disks of the cluster
    #[arg(short = 'y', conflicts_with = "no")]
    pub yes: bool,
    /// Only replace damaged copies with good ones. This needs all disks of the cluster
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
