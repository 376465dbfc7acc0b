//! Packages, upgrades, and what stays compatible with earlier releases.

mod formats;
mod inode_numbers;
mod install;
pub(crate) mod json_keys;
mod migrations;
mod older_clusters;
pub(crate) mod packages;
pub(crate) mod promises;
pub(crate) mod upgrades;
mod window;
