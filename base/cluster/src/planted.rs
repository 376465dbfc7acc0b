//! Bugs that tests switch on, to show that they would notice. They exist only with debug
//! assertions.
//!
//! A configuration is plain data, which cannot carry a switch. So a bug holds for a whole thread,
//! as a simulated cluster runs in one.

use std::cell::Cell;

/// A rule of thin mirrors that a test can break.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A refill does not wait for the clearing of its mirror's waste.
    RefillsBesideWaste,
    /// A copy with another map in a forgotten time counts as another copy.
    KnowsCopiesByMaps,
    /// Other maps in a forgotten time ask for no repair.
    IgnoresForgottenMaps,
    /// A trim takes its regions from the absent copies too.
    TrimsAbsentCopies,
    /// A release keeps no absent copy.
    ReleasesAbsentCopies,
    /// The maps may outgrow a disk's copy of the configuration.
    IgnoresConfigSpace,
}

thread_local! {
    static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
}

/// Chooses the bug of this thread.
pub fn plant(bug: Option<Bug>) {
    PLANTED.set(bug);
}

pub(crate) fn is(bug: Bug) -> bool {
    cfg!(debug_assertions) && PLANTED.get() == Some(bug)
}
