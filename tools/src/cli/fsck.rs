//! `fsck.pulsarfs`: finds the disks to check.

use super::DaemonChoice;
use crate::offline::check::FsckArgs;
use crate::offline::exit;
use daemon::settings::Settings;
use failure::{Failure, Outcome};

pub(super) fn run(place: &DaemonChoice, args: &FsckArgs) -> Outcome<u8> {
    let mut disks = args.disks.clone();
    if disks.is_empty() {
        let settings =
            Settings::load(&place.config_file()).map_err(|e| e.code(exit::OPERATIONAL))?;
        disks = settings.disks.into_iter().map(|d| d.path).collect();
    }
    if disks.is_empty() {
        let text =
            "there is no disk to check: the configuration file lists none, so name the disks";
        return Err(Failure::new(text).code(exit::USAGE));
    }
    crate::offline::check::check(&disks, args)
}
