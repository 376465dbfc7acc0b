//! Disks in two halves, and the SSDs that hold their fronts.

pub(crate) mod split;
pub(crate) mod ssd;
