//! Lets growth back the regions of thin mirrors again. Otherwise the mirrors would multiply each
//! time that the pool fills and empties.
//!
//! Invariants:
//! - A refill takes no more from what the pool can deliver than its own size, like a new mirror.
//! - It uses only disks that are about as empty as those that a new mirror would get. So a new node
//!   or disk gets its share of the writes.

use super::draft::Draft;
use super::space::{DomainSpace, FULL, Space};
use crate::config::{MapForm, MirrorInfo, Part, PlanStep, REGION, Regions, Runs};
use crate::ids::{DiskId, MirrorId, NodeId};
use crate::{VecMap, VecSet};
use std::cmp::Reverse;

/// A disk or a domain counts as about as empty while it lacks at most this part of its size.
const SLACK_PARTS: u64 = 8;

/// The free space, as one choice of a refill sees it.
struct Outlook<'a> {
    space: &'a Space,
    domain_space: DomainSpace,
    /// The free regions of the running domains, the most first.
    best: Vec<u64>,
    /// The regions of all disks of each domain.
    sizes: VecMap<NodeId, u64>,
    /// The fill of the emptiest running disk of each domain.
    least_fills: VecMap<NodeId, u64>,
}

impl Outlook<'_> {
    fn of(space: &Space, domain_space: DomainSpace) -> Outlook<'_> {
        let mut best = Vec::from_iter(domain_space.serving.values().copied());
        best.sort_unstable_by_key(|free| Reverse(*free));

        let mut sizes = VecMap::<NodeId, u64>::new();
        let mut least_fills = VecMap::new();
        for disk in space.0.values().filter(|disk| disk.serves) {
            if let Some(&domain) = domain_space.domains.get(&disk.node) {
                *sizes.entry(domain).or_default() += disk.size;
                let least = least_fills.entry(domain).or_insert(FULL);
                *least = disk.fill().min(*least);
            }
        }
        Outlook {
            space,
            domain_space,
            best,
            sizes,
            least_fills,
        }
    }

    /// The domains of a mirror's copies, the emptiest first. `None` if a copy lies on a disk that
    /// the growth should avoid, or shares its domain.
    fn domains_of(&self, mirror: &MirrorInfo) -> Option<Vec<NodeId>> {
        let mut domains = VecSet::new();
        for copy in &mirror.members {
            let disk = self.space.0.get(&copy.disk)?;
            let domain = *self.domain_space.domains.get(&disk.node)?;
            let fill_max = self.least_fills.get(&domain)? + FULL / SLACK_PARTS;
            if disk.fill() > fill_max || !domains.insert(domain) {
                return None;
            }
        }

        let mut domains = Vec::from_iter(domains);
        domains.sort_by_key(|domain| Reverse(self.domain_space.serving[domain]));
        Some(domains)
    }

    /// The number of regions that a mirror should get, up to `most`.
    fn share_of(&self, mirror: &MirrorInfo, most: u64) -> Option<u64> {
        let domains = self.domains_of(mirror)?;
        let is_empty_enough = |(domain, best): (&NodeId, &u64)| {
            self.domain_space.serving[domain] + self.sizes[domain] / SLACK_PARTS >= *best
        };
        if !domains.iter().zip(&self.best).all(is_empty_enough) {
            return None;
        }

        let unbacked = (u64::from(mirror.blocks) - mirror.backed_blocks()) / REGION;
        let copies = mirror.members.iter();
        let free = copies.map(|copy| self.space.0[&copy.disk].free).min()?;
        let share = most.min(unbacked).min(free);

        let mut after = self.domain_space.clone();
        for domain in &domains {
            after.change(*domain, true, -share.cast_signed());
        }
        let before = self.domain_space.deliverable(domains.len());
        let is_thrifty = after.deliverable(domains.len()) + share >= before;
        (share > 0 && is_thrifty).then_some(share)
    }

    /// The sum of the fills of a mirror's disks.
    fn fill_of(&self, mirror: &MirrorInfo) -> u64 {
        let copies = mirror.members.iter();
        copies.map(|copy| self.space.0[&copy.disk].fill()).sum()
    }
}

impl Draft {
    /// Refills one mirror of a part with up to `most` regions from `space`, and returns their
    /// number.
    pub(super) fn refill(&mut self, part: Part, space: &mut Space, most: u64) -> Option<u64> {
        let shares = self.refill_shares(part, space, most);
        let (id, share, additions) = shares
            .into_iter()
            .find_map(|(id, share)| Some((id, share, self.place_refill(id, space, share)?)))?;

        for (disk, runs) in &additions {
            for regions in runs.on_disk() {
                self.space.take(*disk, regions.clone());
                space.take(*disk, regions);
            }
        }
        self.push(PlanStep::Refill(id, additions));
        Some(share)
    }

    /// The mirrors that suit a refill, the best one first, each with its number of regions.
    fn refill_shares(&self, part: Part, space: &Space, most: u64) -> Vec<(MirrorId, u64)> {
        let config = &self.config;
        let mut thin = Vec::from_iter(config.mirrors.iter().filter(|(_, own)| own.is_thin()));
        thin.retain(|(id, mirror)| {
            config.part_of(**id) == Some(part)
                && self.is_settled(mirror)
                && config.takes_refills(**id)
                && !self.in_repair.contains(*id)
        });
        if thin.is_empty() || !config.has_spare_epochs() {
            return Vec::new();
        }

        let outlook = Outlook::of(space, space.domain_space(config, part.fs));
        let mut shares = Vec::new();
        for (id, mirror) in thin {
            if let Some(share) = outlook.share_of(mirror, most) {
                shares.push((outlook.fill_of(mirror), Reverse(share), *id));
            }
        }
        shares.sort_unstable();
        let best_first = shares.into_iter();
        best_first
            .map(|(_, Reverse(share), id)| (id, share))
            .collect()
    }

    /// Chooses the places of so many further regions for each copy of a mirror.
    fn place_refill(&self, id: MirrorId, space: &Space, count: u64) -> Option<Vec<(DiskId, Runs)>> {
        let mirror = &self.config.mirrors[&id];
        let regions = mirror.unbacked().first(count);
        let mut additions = Vec::new();
        for copy in &mirror.members {
            let MapForm::Scattered(present) = copy.map.form() else {
                return None;
            };
            let runs = space.0[&copy.disk].runs_beside(present, &regions)?;
            additions.push((copy.disk, runs));
        }

        let runs: usize = additions.iter().map(|(_, runs)| runs.count()).sum();
        (runs <= self.spare_runs()).then_some(additions)
    }
}

impl super::space::PoolDisk {
    /// Places further regions of a copy. Each range continues the run before it, or else leads into
    /// the one behind it, if these places are free. The runs then join again.
    pub(super) fn runs_beside(&self, present: &Runs, regions: &Regions) -> Option<Runs> {
        let mut disk = self.clone();
        let mut runs = Runs::default();
        for range in regions.ranges() {
            let mut places = present.places_that_join(range.clone());
            if let Some(place) = places.find(|place| disk.has_gap_for(place)) {
                disk.take(place.clone());
                runs = runs.with(&Runs::laying(&range.into(), [place])?)?;
            }
        }

        let rest = regions - &runs.backed();
        runs.with(&Runs::laying(&rest, disk.places_for(rest.count())?)?)
    }
}
