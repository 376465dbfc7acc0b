//! The devices and files that are this node's disks: the daemon finds, checks, formats and opens
//! them.

pub mod ahead;
pub mod backing;
pub mod contents;
mod drives;
pub(crate) mod inventory;
pub mod judge;
pub mod labels;
pub(crate) mod late;
pub(crate) mod open;
pub(crate) mod power;
pub mod prepare;
pub(crate) mod ssds;
