//! The limits that a node applies, and that a command or a report must know too.

use mirror::REGION_BLOCKS;
use std::time::Duration;

/// A shorter wait would heal each disk that a recovery misses for a moment.
pub const HEALING_WAIT_S_MIN: u32 = 5;

/// The longest check of the disks before a stop.
pub const PROBE_TIME_MAX: Duration = Duration::from_secs(45);

/// The longest wait for absent nodes. Each absence has a limit, but one can follow another.
pub const ABSENCE_TIME_MAX: Duration = Duration::from_secs(65);

/// Whether a disk with `blocks` data blocks gains from a capacity. The pool uses whole regions.
pub fn can_grow(blocks: u64, capacity: u64) -> bool {
    let region = u64::from(REGION_BLOCKS);
    capacity / region > blocks / region
}
