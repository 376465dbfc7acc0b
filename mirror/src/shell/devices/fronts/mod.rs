//! Disks in two halves, and the SSDs that hold their fronts.

mod impatient;
pub(crate) mod split;
pub(crate) mod ssd;
