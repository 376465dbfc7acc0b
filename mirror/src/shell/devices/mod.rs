//! The devices below a disk, and the layers that wrap them.

pub(crate) mod file;
pub(crate) mod fronts;
pub(crate) mod patient;
pub(crate) mod segmented;
pub(crate) mod wary;
pub(crate) mod watched;
