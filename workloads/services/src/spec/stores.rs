//! The part of a description that concerns stores.

use super::{Mistake, Spec};
use crate::unknown::Unknown;
use reports::size::human;
use serde::{Deserialize, Serialize};

const PARTITIONS_MAX: u16 = 64;
/// The least memory of one partition.
const PARTITION_BYTES_MIN: u64 = 64 << 10;

/// The size of a store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreSpec {
    /// The number of its partitions, which never changes.
    pub partitions: u16,
    /// The memory of all its keys. Each partition has an equal share.
    pub max_memory: u64,
    /// The keys of later versions.
    #[serde(flatten)]
    pub unknown: Unknown,
}

impl Default for StoreSpec {
    fn default() -> StoreSpec {
        StoreSpec {
            partitions: 1,
            max_memory: 256 << 20,
            unknown: Unknown::default(),
        }
    }
}

impl StoreSpec {
    pub(crate) fn partition_bytes(&self) -> u64 {
        self.max_memory / u64::from(self.partitions.max(1))
    }

    pub(crate) fn check(&self, spec: &Spec) -> Result<(), Mistake> {
        Err(if spec.listen.is_none() {
            Mistake::new("", "it needs a port, such as listen = 6379")
        } else if !(1..=PARTITIONS_MAX).contains(&self.partitions) {
            Mistake::new(
                "partitions",
                format!("it can have 1 to {PARTITIONS_MAX} partitions"),
            )
        } else if self.partition_bytes() < PARTITION_BYTES_MIN {
            let given = human(self.max_memory);
            let least = human(PARTITION_BYTES_MIN);
            Mistake::new(
                "max_memory",
                format!("{given} is too little, with {least} for each partition; write 256M or 2G"),
            )
        } else {
            return Ok(());
        })
    }
}
