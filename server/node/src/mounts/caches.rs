//! Lets the block caches use idle memory, and give it back when programs need it.
//!
//! All file systems get the same limit. It has three stages:
//! - While the machine has idle memory, the caches together may take a tenth of the machine.
//!   None grows beyond `CACHE_BYTES_MAX`.
//! - Each cache keeps its usual size, even if that is more, or if the memory is not idle.
//! - If the machine is about to run out of memory, the caches shrink below their usual size. The
//!   kernel cannot reclaim them, and would swap or kill a program instead.
//!
//! Excludes: where the figures come from (the daemon), and which blocks go (`sld`).

use crate::mounts::MountTopic;

/// No lack of memory makes a cache smaller. The read-ahead of one stream must fit into it.
pub const CACHE_BYTES_MIN: usize = 32 << 20;
/// No idle memory makes a cache larger. A file that was changed elsewhere can lose all its blocks
/// in one step, which holds the lock of the node's tokens for about 0.2 s per GiB. After a few
/// seconds of that, the others could declare the node dead.
const CACHE_BYTES_MAX: usize = 4 << 30;
/// The caches take at most one part in this many of the memory, and only while as much stays
/// available.
const IDLE_PARTS: usize = 10;
/// The memory is about to run out if less than this is available.
const LAST_BYTES: usize = 256 << 20;
/// On a small machine, that amount is at most one part in this many.
const LAST_PARTS: usize = 4;

/// The memory of a machine or of a control group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Memory {
    /// All that programs may use.
    pub total_bytes: usize,
    /// What they can still get without swapping. It includes the kernel's page cache.
    pub available_bytes: usize,
}

impl MountTopic {
    /// Adapts the limit of the block caches to the memory. Returns whether that has freed blocks.
    pub async fn fit_caches(&self, memory: Memory) -> bool {
        let sld = self.base.sld();
        let mut sizes = sld.cache_sizes();
        sizes.sort_unstable();

        let limit = limit_for(memory, sld.usual_cache_limit(), &sizes);
        sld.limit_caches(limit).await;
        sizes.last().is_some_and(|largest| *largest > limit)
    }
}

/// The limit for each cache, by the three stages in this module's description. `sizes` has the
/// current sizes of the caches in ascending order.
fn limit_for(memory: Memory, usual_bytes: usize, sizes: &[usize]) -> usize {
    let cached: usize = sizes.iter().sum();
    let usable = memory.available_bytes.saturating_add(cached);

    // The caches may take a tenth of the machine, as long as another tenth stays available.
    let tenth = memory.total_bytes / IDLE_PARTS;
    let idle = usable.saturating_sub(tenth).min(tenth);
    let grown = fair_limit(idle, sizes).min(CACHE_BYTES_MAX);
    let wanted = grown.max(usual_bytes);

    // They shrink before they would take the last of the memory.
    let kept_free = LAST_BYTES.min(memory.total_bytes / LAST_PARTS);
    let possible = fair_limit(usable.saturating_sub(kept_free), sizes);
    wanted.min(possible.max(CACHE_BYTES_MIN))
}

/// The limit at which caches of these ascending sizes fit into `bytes` together. The large ones
/// share equally what the small ones leave.
fn fair_limit(bytes: usize, sizes: &[usize]) -> usize {
    let mut left = bytes;
    for (done, size) in sizes.iter().enumerate() {
        let sharers = sizes.len() - done;
        let share = left / sharers;
        if *size >= share || sharers == 1 {
            return share;
        }
        left -= size;
    }
    left
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All figures are in MiB.
    fn limit(total: usize, available: usize, sizes: &[usize]) -> usize {
        let memory = Memory {
            total_bytes: total << 20,
            available_bytes: available << 20,
        };
        let sizes = Vec::from_iter(sizes.iter().map(|mib| mib << 20));
        limit_for(memory, 512 << 20, &sizes) >> 20
    }

    #[test]
    fn caches_share_a_tenth_of_the_memory() {
        assert_eq!(limit(40_000, 30_000, &[]), 4000);
        assert_eq!(limit(40_000, 30_000, &[0, 100, 900]), 3900);
        assert_eq!(limit(40_000, 30_000, &[1000, 2500, 3000]), 1500);
    }

    #[test]
    fn large_machines_get_no_huge_cache() {
        assert_eq!(limit(400_000, 300_000, &[0]), 4096);
        assert_eq!(limit(400_000, 300_000, &[4096; 3]), 4096);
    }

    #[test]
    fn each_cache_keeps_its_usual_size() {
        assert_eq!(limit(2000, 1500, &[0]), 512);
        assert_eq!(limit(10_000, 5000, &[512; 4]), 512);
        assert_eq!(limit(400_000, 1000, &[512]), 512);
    }

    #[test]
    fn caches_give_way_to_programs() {
        assert_eq!(limit(40_000, 3000, &[4000]), 3000);
        assert_eq!(limit(40_000, 156, &[512]), 412);
        assert_eq!(limit(40_000, 0, &[100, 100]), 32);
        assert_eq!(limit(400, 150, &[100]), 150);
    }
}
