//! The work that makes copies agree: the recovery, the resync and the scrub.

pub(crate) mod bad_sectors;
pub(crate) mod clear;
pub(crate) mod compare;
pub(crate) mod cross_check;
pub(crate) mod fingerprints;
pub(crate) mod foreign;
pub(crate) mod older;
pub(crate) mod recovery;
pub(crate) mod resync;
pub(crate) mod scrub;
