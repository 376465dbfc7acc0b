//! Exit codes, as fsck(8) defines them.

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
pub fn of(report: &reports::answer::TaskReport) -> u8 {
    match (report.found, report.repaired) {
        (0, 0) => CLEAN,
        (0, _) => CORRECTED,
        _ => UNCORRECTED,
    }
}
