//! The free space of the pool, and how much of it a file system can use. Sizes are in regions.

use crate::config::{
    Config, CopyMap, MirrorInfo, Part, Purpose, REGION, Runs, capacity, free_space_on,
};
use crate::ids::{DiskId, FsId, NodeId};
use crate::{VecMap, VecSet};
use std::cmp::Reverse;
use std::ops::Range;

/// The share of a full disk.
pub(super) const FULL: u64 = 1 << 24;

/// A disk, as the planner sees it.
#[derive(Clone, Debug)]
pub(super) struct PoolDisk {
    pub node: NodeId,
    pub serves: bool,
    pub size: u64,
    /// The sum of the gaps. The balancing adds the copies that it moves away or ignores.
    pub free: u64,
    /// The regions of stand-ins that count as space for writers, although they are no gaps yet.
    pub lent: u64,
    /// They are in order. A pool with thin mirrors has thousands.
    gaps: Vec<Range<u64>>,
}

/// The largest power of two that is not above a number.
pub(super) fn power_below(number: u64) -> u64 {
    number.checked_ilog2().map_or(0, |log| 1 << log)
}

/// Cuts a gap into the largest pieces whose sizes are powers of two, and that begin at a multiple
/// of their size.
fn pieces(mut gap: Range<u64>) -> impl Iterator<Item = (u64, u64)> {
    std::iter::from_fn(move || {
        let size = power_below(gap.end - gap.start).min(1 << gap.start.trailing_zeros().min(63));
        gap.start += size;
        (size > 0).then_some((size, gap.start - size))
    })
}

/// The regions of its disk that a copy takes.
pub(super) fn regions_on_disk(mirror: &MirrorInfo, map: &CopyMap) -> Vec<Range<u64>> {
    let areas = map.areas(0..mirror.blocks);
    areas
        .map(|area| area.start / REGION..area.end / REGION)
        .collect()
}

impl PoolDisk {
    /// Where a copy fits best. Small copies stay together in aligned pieces, so that large gaps
    /// stay whole.
    pub(super) fn fit(&self, size: u64) -> Option<u64> {
        let wide = || self.gaps.iter().filter(|gap| gap.end - gap.start >= size);
        let aligned = wide()
            .flat_map(|gap| pieces(gap.clone()))
            .filter(|(piece, _)| *piece >= size && size.is_power_of_two());
        aligned
            .min()
            .or_else(|| wide().map(|gap| (gap.end - gap.start, gap.start)).min())
            .map(|(_, start)| start)
    }

    /// The places for so many regions: one gap if possible, or else the largest ones. Those keep
    /// the order of the disk, so that a stream seeks only forwards.
    pub(super) fn places_for(&self, size: u64) -> Option<Vec<Range<u64>>> {
        if let Some(start) = self.fit(size) {
            return Some(std::iter::once(start..start + size).collect());
        }

        let mut parts = self.largest_gaps(size)?;
        parts.sort_unstable_by_key(|part| part.start);
        Some(parts)
    }

    /// The map for a new copy of a mirror. It lies in one gap, or has at most `runs_max` runs. So a
    /// small disk's copy of the configuration never keeps a mirror from its second copy.
    pub(super) fn map_for(
        &self,
        mirror: &MirrorInfo,
        runs_max: impl FnOnce() -> usize,
    ) -> Option<CopyMap> {
        let places = self.places_for(super::draft::regions_of(mirror))?;
        if let [place] = &places[..]
            && !mirror.is_thin()
        {
            return Some(CopyMap::contiguous(place.start * REGION));
        }

        let is_in_one_gap = places.len() == 1;
        let runs = Runs::laying(&mirror.backed(), places)?;
        (is_in_one_gap || runs.count() <= runs_max()).then(|| CopyMap::scattered(runs))
    }

    pub(super) fn has_gap_for(&self, area: &Range<u64>) -> bool {
        let next = self.gaps.partition_point(|gap| gap.end < area.end);
        self.gaps
            .get(next)
            .is_some_and(|gap| gap.start <= area.start)
    }

    /// Takes this many regions from the largest gaps; `None` if the disk has fewer.
    pub(super) fn largest_gaps(&self, size: u64) -> Option<Vec<Range<u64>>> {
        let mut gaps = self.gaps.clone();
        gaps.sort_by_key(|gap| Reverse(gap.end - gap.start));

        let mut parts = Vec::new();
        let mut rest = size;
        for gap in gaps {
            let taken = rest.min(gap.end - gap.start);
            if taken > 0 {
                parts.push(gap.start..gap.start + taken);
                rest -= taken;
            }
        }
        (rest == 0).then_some(parts)
    }

    pub(super) fn take(&mut self, area: Range<u64>) {
        let first = self.gaps.partition_point(|gap| gap.end <= area.start);
        let count = self.gaps[first..].partition_point(|gap| gap.start < area.end);
        let mut rests = Vec::new();
        for gap in &self.gaps[first..first + count] {
            let taken = gap.start.max(area.start)..gap.end.min(area.end);
            self.free -= taken.end - taken.start;
            rests.extend([gap.start..taken.start, taken.end..gap.end]);
        }
        rests.retain(|gap| !gap.is_empty());
        self.gaps.splice(first..first + count, rests);
    }

    /// The regions that writers can get.
    pub(super) fn obtainable(&self) -> u64 {
        self.free + self.lent
    }

    pub(super) fn in_gaps(&self) -> u64 {
        self.gaps.iter().map(|gap| gap.end - gap.start).sum()
    }

    /// The share of the disk that some regions take.
    pub(super) fn share(&self, regions: u64) -> u64 {
        regions.saturating_mul(FULL) / self.size.max(1)
    }

    pub(super) fn fill(&self) -> u64 {
        self.share(self.size - self.free)
    }
}

/// The disks that may take copies, now or when they are back.
#[derive(Clone, Debug)]
pub(super) struct Space(pub VecMap<DiskId, PoolDisk>);

/// The free regions of each failure domain.
#[derive(Clone, Debug, Default)]
pub(super) struct DomainSpace {
    /// The domain of each node that takes new mirrors.
    pub domains: VecMap<NodeId, NodeId>,
    pub all: VecMap<NodeId, u64>,
    pub serving: VecMap<NodeId, u64>,
}

impl Space {
    pub(super) fn of(config: &Config) -> Space {
        let mut pool_disks = VecMap::new();
        for gap in free_space_on(config, |disk| config.is_pooled(disk)) {
            let serves = config.serves(gap.disk);
            let size = config.disks[&gap.disk].blocks / REGION;
            let pool_disk = pool_disks.entry(gap.disk).or_insert(PoolDisk {
                node: gap.node,
                serves,
                size,
                free: 0,
                lent: 0,
                gaps: Vec::new(),
            });
            pool_disk
                .gaps
                .push(gap.base / REGION..gap.base / REGION + gap.regions);
            pool_disk.free += gap.regions;
        }

        Space(pool_disks)
    }

    pub(super) fn take(&mut self, disk: DiskId, area: Range<u64>) {
        self.0
            .entry(disk)
            .and_modify(|pool_disk| pool_disk.take(area));
    }

    /// Takes the places of a copy of a mirror.
    pub(super) fn take_copy(&mut self, mirror: &MirrorInfo, disk: DiskId, map: &CopyMap) {
        for regions in regions_on_disk(mirror, map) {
            self.take(disk, regions);
        }
    }

    /// Counts the regions of a stand-in as space for writers.
    pub(super) fn lend(&mut self, disk: DiskId, regions: u64) {
        if let Some(pool_disk) = self.0.get_mut(&disk) {
            pool_disk.lent += regions;
        }
    }

    /// Undoes `lend`.
    pub(super) fn end_loan(&mut self, disk: DiskId, regions: u64) {
        if let Some(pool_disk) = self.0.get_mut(&disk) {
            pool_disk.lent -= regions;
        }
    }

    /// The disks that a part can grow on. Data stays in its class, and structures spill over.
    pub(super) fn usable_by(&self, config: &Config, part: Part) -> Space {
        match part.purpose {
            Purpose::Data => self.for_part(config, part),
            Purpose::Structures => self.clone(),
        }
    }

    /// The free regions of each node.
    pub(super) fn by_node(&self) -> VecMap<NodeId, u64> {
        self.by_node_on(|_| true)
    }

    /// The free regions of each node, on some of its disks.
    pub(super) fn by_node_on(&self, counts: impl Fn(DiskId) -> bool) -> VecMap<NodeId, u64> {
        let mut free_space = VecMap::new();
        for (_, pool_disk) in self.0.iter().filter(|(disk, _)| counts(**disk)) {
            *free_space.entry(pool_disk.node).or_default() += pool_disk.free;
        }
        free_space
    }

    /// The free space of each failure domain, for one file system. Nodes that lack its label have
    /// none. With fewer domains than copies, each node counts as a domain, because the number of
    /// copies matters more than their spread.
    pub(super) fn domain_space(&self, config: &Config, fs: FsId) -> DomainSpace {
        let nodes = || self.0.values().map(|pool_disk| pool_disk.node);
        let mut domains: VecMap<_, _> = nodes()
            .filter_map(|node| Some((node, config.domain_of(fs, node)?)))
            .collect();
        if config
            .filesystems
            .get(&fs)
            .is_some_and(|fs| VecSet::from_iter(domains.values()).len() < fs.copies.into())
        {
            domains = nodes().map(|node| (node, node)).collect();
        }

        let mut domain_space = DomainSpace {
            domains,
            ..DomainSpace::default()
        };
        for pool_disk in self.0.values() {
            let Some(&domain) = domain_space.domains.get(&pool_disk.node) else {
                continue;
            };
            let regions = pool_disk.obtainable();
            *domain_space.all.entry(domain).or_default() += regions;
            *domain_space.serving.entry(domain).or_default() +=
                if pool_disk.serves { regions } else { 0 };
        }

        domain_space
    }
}

impl DomainSpace {
    /// The regions that growth can deliver. It gives each mirror as many running copies as it can.
    /// A cluster that has lost too many nodes keeps working, with fewer copies.
    pub(super) fn deliverable(&self, copies: usize) -> u64 {
        let copies = copies.min(self.all.len());
        let mut serving = self.serving.clone();
        let mut absent: VecMap<NodeId, u64> = self
            .all
            .iter()
            .map(|(domain, all)| (*domain, all - serving[domain]))
            .collect();
        let mut sum = 0;
        for running in (1..=copies).rev() {
            let partners = if running == copies {
                u64::MAX
            } else {
                capacity(&absent, copies - running)
            };
            let regions = capacity(&serving, running).min(partners);
            spend(&mut serving, regions, running);
            spend(&mut absent, regions, copies - running);
            sum += regions;
        }

        sum.min(capacity(&self.all, copies))
    }

    /// Records that a domain has lost or gained some space.
    pub(super) fn change(&mut self, domain: NodeId, serves: bool, regions: i64) {
        for domain_space in [Some(&mut self.all), serves.then_some(&mut self.serving)]
            .into_iter()
            .flatten()
        {
            domain_space
                .entry(domain)
                .and_modify(|free_space| *free_space = free_space.saturating_add_signed(regions));
        }
    }
}

/// Takes the space for some copies of some regions. Each domain gives at most one copy, the largest
/// ones first.
fn spend(domain_space: &mut VecMap<NodeId, u64>, regions: u64, copies: usize) {
    let mut order: Vec<&mut u64> = domain_space.values_mut().collect();
    order.sort_by_key(|free_space| Reverse(**free_space));
    let mut left = regions * copies as u64;
    for free_space in order {
        let taken = regions.min(*free_space).min(left);
        *free_space -= taken;
        left -= taken;
    }
}

impl Config {
    /// The number of blocks that a part can still take from the pool. A file system stands for its
    /// data, which stays in its class. Structures spill over to all disks.
    pub fn space_for(&self, part: impl Into<Part>) -> u64 {
        self.space_within(&Space::of(self), self.existing(part.into()))
    }

    /// Like `space_for`, if the pool has this space.
    pub(super) fn space_within(&self, space: &Space, part: Part) -> u64 {
        self.space_on(&space.usable_by(self, part), part.fs)
    }

    /// The number of blocks that a part can still take without a spill.
    pub fn space_in_class_for(&self, part: Part) -> u64 {
        self.space_on(&Space::of(self).for_part(self, part), part.fs)
    }

    fn space_on(&self, space: &Space, fs: FsId) -> u64 {
        let allowed = self
            .allowed_regions(fs)
            .filter(|_| self.has_mirror_numbers());
        let Some(allowed) = allowed else {
            return 0;
        };
        let Some(info) = self.filesystems.get(&fs) else {
            return 0;
        };

        allowed.min(space.domain_space(self, fs).deliverable(info.copies.into())) * REGION
    }
}
