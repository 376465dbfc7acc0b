//! What an administrator needs to find a disk in the rack.

use serde::{Deserialize, Serialize};

/// The names that a drive gives itself. For a volume on several drives, each field is a list with
/// commas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drive {
    /// Its model.
    pub model: Option<String>,
    /// Its serial number.
    pub serial: Option<String>,
}

impl Drive {
    /// Both names for a message; `None` if the drive has neither.
    pub fn describe(&self) -> Option<String> {
        match (&self.model, &self.serial) {
            (Some(model), Some(serial)) => Some(format!("{model}, serial {serial}")),
            (None, Some(serial)) => Some(format!("serial {serial}")),
            (model, None) => model.clone(),
        }
    }
}

/// An SSD with fronts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SsdStatus {
    /// The device or file on its node.
    pub path: String,
    /// The drive below it.
    pub drive: Drive,
    /// Its space for fronts.
    pub size_bytes: u64,
    /// The space that the fronts of all its disks take.
    pub used_bytes: u64,
}

/// The devices of a disk, as its node has last seen them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskDevices {
    /// The device or file on its node.
    pub path: String,
    /// The drive below it.
    pub drive: Drive,
    /// The SSD with its front.
    pub ssd: Option<SsdStatus>,
}
