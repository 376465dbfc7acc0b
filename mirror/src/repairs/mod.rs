//! The cores of the repairs: they find a disk from the past, judge the copies of a block, and
//! estimate the time of a resync.

pub(crate) mod forecast;
pub(crate) mod positions;
pub(crate) mod verdict;
