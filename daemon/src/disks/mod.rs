//! The devices and files that are this node's disks: the daemon finds, checks, formats and opens
//! them.

pub mod ahead;
pub mod backing;
pub mod contents;
pub mod judge;
pub mod labels;
pub(crate) mod open;
pub mod prepare;
pub(crate) mod ssds;
