//! Starts real clusters, and puts loads and faults on their mounts. See
//! `docs/internals/testing.md`.
//!
//! It drives the program `pulsar` from outside, so a change in `fs` or above does not rebuild it.

pub mod baddisk;
pub mod callgrind;
pub mod cluster;
pub mod costs;
pub mod delay;
pub mod driver;
pub mod load;
pub mod locker;
pub mod problem_events;
pub mod rotating;
pub mod shortage;
pub mod soak;
pub mod sys;
pub mod trees;

/// The exit code of a comparing program (`coherence`, `fsx2`, `linear`, `oracle`, `rounds`) that
/// has found a difference. Other failures have other codes: 1 for a test that cannot run, 2 for a
/// wrong argument, 101 for a panic. So a test knows that a planted bug was found.
pub const FOUND: u8 = 3;

/// `ci` counts a check that prints this as skipped, and shows the rest of the line.
pub const NOT_RUN: &str = "NOT RUN: ";

/// Begins the message of a failure that a busy machine can cause. `ci` repeats no other failure.
/// Shell scripts spell it out.
pub const LATE: &str = "TIME LIMIT: ";

/// A program that continues after wrong data prints this, so that no time limit excuses its run.
pub const WRONG: &str = "WRONG DATA: ";

/// Begins the reason of a skip that an idle machine would avoid. `ci` repeats that check.
pub const BUSY: &str = "no verdict on a busy machine";

/// Says why a test cannot run on this machine.
pub fn skip(why: &str) {
    println!("{NOT_RUN}{why}");
}

/// The size of a long check, which a variable of the environment can change.
///
/// # Panics
/// If the variable holds no whole number.
#[must_use]
pub fn size(variable: &str, usual: u32) -> u32 {
    std::env::var(variable).map_or(usual, |text| {
        text.parse()
            .unwrap_or_else(|_| panic!("{variable} must be a whole number"))
    })
}

/// Describes the exit codes in the `--help` of these programs.
pub const ENDS: &str = "Ends with 0 if all was as it should be, with 3 if a difference was found, \
                        and with another number if it could not compare (to the end).";
