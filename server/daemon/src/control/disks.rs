//! The orders that concern disks and their fronts.

use cluster::config::Class;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// A disk as given in a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wanted {
    /// The device or file, absolute.
    pub path: PathBuf,
    /// Size of a file to create.
    pub size: Option<u64>,
    /// Whether the command may erase existing data on the disk.
    pub overwrite: bool,
    /// Whether to create a sparse file instead of reserving its space.
    pub sparse: bool,
}

/// A request that concerns fronts.
// Window rc.4: it would ignore a field for fronts in the other requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FrontOrder {
    /// Add a disk with a front.
    Add {
        /// The failed disk that it replaces, if any.
        old: Option<u32>,
        /// The new disk.
        disk: Wanted,
        /// The SSD for its front.
        ssd: Wanted,
        /// The disk's class, if the administrator has named one.
        class: Option<Class>,
    },
    /// Take over both halves of another node's disk.
    Adopt {
        /// The disk's own device.
        path: PathBuf,
        /// The SSD that has its front.
        ssd: PathBuf,
        /// Only report the consequences.
        dry_run: bool,
    },
    /// Move the front of a disk in use.
    Move {
        /// The disk's number.
        disk: u32,
        /// The new place. Without one, the front returns to the disk.
        ssd: Option<Wanted>,
    },
    /// Replace a failed SSD, and fill its disks again.
    ReplaceSsd {
        /// One of these disks.
        disk: u32,
        /// The new SSD.
        ssd: Wanted,
    },
    /// End the move of a front, which then stays where it was.
    Cancel {
        /// The disk's number.
        disk: u32,
    },
}
