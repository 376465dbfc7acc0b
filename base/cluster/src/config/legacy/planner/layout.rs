//! Places the mirrors of a new file system. It cuts the free space of disks into equal slots, and
//! combines slots of different nodes into mirrors.
//!
//! Invariants: the layout is deterministic. The areas of a mirror are on disks of different nodes,
//! all of which are up. Areas never overlap.
//!
//! Excludes: moving existing copies (`heal`).

use crate::config::Config;
use crate::config::areas::{AREA_REGIONS_MAX, Free, Planned, free_space_on};
use crate::ids::{NodeId, REGION_BLOCKS};
use crate::{VecMap, VecSet};

/// The maximum number of slots per disk, where that is possible. Enough to spread the load of a
/// lost node over all others, and few enough to keep the configuration small.
const SLOTS_PER_DISK: u64 = 8;
/// The limit for disks that are much larger than the smallest one.
const SLOTS_PER_DISK_MAX: u64 = 64;

/// Lays out a file system. The error says why that is impossible.
pub(super) fn plan(
    config: &Config,
    copies: u8,
    blocks: Option<u64>,
) -> Result<Vec<Planned>, String> {
    let copies = usize::from(copies);
    if copies == 0 {
        return Err("a file system needs at least one copy of every block".into());
    }

    let all = free_space(config);
    let with_disks: VecSet<NodeId> = all.iter().map(|f| f.node).collect();
    if with_disks.len() < copies {
        return Err(format!(
            "{copies} copies need working disks on {copies} nodes that are up, there are {}: add \
             disks with `pulsar disk add`",
            with_disks.len()
        ));
    }

    let wanted = blocks.map(|b| b.div_ceil(u64::from(REGION_BLOCKS)).max(1));
    let free: Vec<Free> = all.into_iter().filter(|f| f.regions > 0).collect();
    let mut best: Option<(u64, u64, Vec<Vec<usize>>)> = None;
    for slot in candidates(&free, copies, wanted) {
        let limit = wanted.map_or(u64::MAX, |w| w.div_ceil(slot));
        let mirrors = join(&free, copies, slot, limit);
        let regions = mirrors.len() as u64 * slot;
        let regions = wanted.map_or(regions, |w| regions.min(w));
        if regions > 0 && best.as_ref().is_none_or(|(most, _, _)| regions > *most) {
            best = Some((regions, slot, mirrors));
        }
    }

    let mib = |regions: u64| regions * u64::from(REGION_BLOCKS) / 256;
    let Some((regions, slot, mirrors)) = best else {
        return Err(format!(
            "too little free space: {copies} copies of at least {} MiB do not fit{}",
            mib(1),
            config.zeroing_advice()
        ));
    };

    if let Some(wanted) = wanted
        && regions < wanted
    {
        return Err(format!(
            "too little free space: {} MiB requested, {} MiB available{}",
            mib(wanted),
            mib(regions),
            config.zeroing_advice()
        ));
    }

    let slot_blocks = slot as u32 * REGION_BLOCKS;
    let mut base: Vec<u64> = free.iter().map(|f| f.base).collect();
    let mut place = |at: usize| {
        let area = (free[at].disk, base[at]);
        base[at] += u64::from(slot_blocks);
        area
    };
    Ok(mirrors
        .into_iter()
        .map(|on| Planned {
            blocks: slot_blocks,
            areas: on.into_iter().map(&mut place).collect(),
        })
        .collect())
}

/// The free extents of each usable disk.
pub(super) fn free_space(config: &Config) -> Vec<Free> {
    free_space_on(config, |disk| config.serves(disk) && config.stays(disk))
}

/// Slot sizes to try, in regions. The preferred one comes first.
fn candidates(free: &[Free], copies: usize, wanted: Option<u64>) -> Vec<u64> {
    let largest = free.iter().map(|f| f.regions).max().unwrap_or(0);
    let smallest = free.iter().map(|f| f.regions).min().unwrap_or(0);

    // A file system that does not need all the space uses an equal share of every disk.
    let share = wanted.map_or(u64::MAX, |w| {
        w.saturating_mul(copies as u64)
            .div_ceil(free.len().max(1) as u64)
    });
    let mut sizes = Vec::new();
    for reference in [largest.min(share), smallest.min(share)] {
        for slots in (1..=SLOTS_PER_DISK).rev() {
            let slot = (reference / slots).clamp(1, AREA_REGIONS_MAX);
            if largest.min(share) / slot <= SLOTS_PER_DISK_MAX && !sizes.contains(&slot) {
                sizes.push(slot);
            }
        }
    }

    sizes
}

/// Combines slots of different nodes. Takes them from the nodes with the most slots left, which
/// leaves the fewest unused. Among equals, it prefers nodes that share the fewest mirrors. Returns
/// indices into `free`.
fn join(free: &[Free], copies: usize, slot: u64, limit: u64) -> Vec<Vec<usize>> {
    let mut left: Vec<u64> = free.iter().map(|f| f.regions / slot).collect();
    let mut together: VecMap<(NodeId, NodeId), u64> = VecMap::new();
    let mut first: VecMap<NodeId, u64> = VecMap::new();
    let mut mirrors: Vec<Vec<usize>> = Vec::new();
    while (mirrors.len() as u64) < limit {
        // Count by node first: a node with many small disks must not crowd out the others.
        let mut of_node: VecMap<NodeId, u64> = VecMap::new();
        for (f, slots) in free.iter().zip(&left) {
            *of_node.entry(f.node).or_default() += slots;
        }

        let mut chosen: Vec<usize> = Vec::new();
        while chosen.len() < copies {
            let next = (0..free.len())
                .filter(|&at| left[at] > 0 && chosen.iter().all(|&c| free[c].node != free[at].node))
                .min_by_key(|&at| {
                    let node = free[at].node;
                    let pairs: u64 = chosen
                        .iter()
                        .map(|&c| {
                            together
                                .get(&pair(free[c].node, node))
                                .copied()
                                .unwrap_or(0)
                        })
                        .sum();
                    (
                        std::cmp::Reverse(of_node[&node]),
                        pairs,
                        std::cmp::Reverse(left[at]),
                        at,
                    )
                });
            match next {
                Some(at) => chosen.push(at),
                None => return mirrors,
            }
        }

        for (i, &a) in chosen.iter().enumerate() {
            left[a] -= 1;
            for &b in &chosen[i + 1..] {
                *together
                    .entry(pair(free[a].node, free[b].node))
                    .or_default() += 1;
            }
        }

        // Resync reads from a mirror's first copy, so spread the first copies over the nodes.
        chosen.sort_by_key(|&at| {
            (
                first.get(&free[at].node).copied().unwrap_or(0),
                free[at].node,
            )
        });
        *first.entry(free[chosen[0]].node).or_default() += 1;
        mirrors.push(chosen);
    }

    mirrors
}

fn pair(a: NodeId, b: NodeId) -> (NodeId, NodeId) {
    (a.min(b), a.max(b))
}
