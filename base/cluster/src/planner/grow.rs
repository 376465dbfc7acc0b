//! Lays out the mirrors of new and growing file systems.
//!
//! The size of a mirror is a power of two. So the place of a former copy fits other copies.
//!
//! Invariants:
//! - Missing copies get their space first.
//! - A new mirror takes no more from what the pool can deliver than its own size. So a file system
//!   gets what `df` has promised.
//! - No mirror gets a number of 2^24 or above. The log cannot refuse that, because its commands
//!   must keep their meaning.

use super::draft::{Draft, regions_of};
use super::space::{DomainSpace, Space, power_below};
use crate::config::{
    AREA_REGIONS_MAX, Applied, Choice, Command, Config, MirrorInfo, Part, PlanStep, Purpose,
    REGION, Runs, Sizing, check_name,
};
use crate::ids::{DiskId, FsId, MirrorId, NodeId};
use crate::{VecMap, VecSet};
use std::cmp::Reverse;

/// A new mirror has about this part of an average disk at least. Smaller ones would make the
/// configuration large.
const PARTS_MAX: u64 = 256;
/// A new mirror has at most this part. Larger ones would keep unused space from other file systems,
/// and find no gap in a heal.
const PARTS_MIN: u64 = 16;
/// Structures and data use different regions, and a small file wants both in one mirror.
const REGIONS_MIN: u64 = 2;
/// An estimate of the space that new mirrors take counts this many copies.
const COPIES_ASSUMED: u64 = 3;
/// One wide mirror of each file system that gets them adds up to this part of an average disk.
const WIDE_PARTS: u64 = 8;
/// The names of the services' file systems begin so.
const SERVICES_PREFIX: &str = "pulsar.";

/// Beside mirrors for structures, an extension of the data takes at most this part of what a limit
/// still allows. Otherwise its empty mirrors would leave nothing for the structures.
const DATA_LIMIT_PARTS: u64 = 4;
/// The same for an extension of the structures. Data cannot use what they leave empty.
const STRUCTURES_LIMIT_PARTS: u64 = 32;

/// The top byte of an inode's number names its snapshot, so a mirror's number has 24 bits.
const MIRROR_NUMBERS: u32 = 1 << 24;
/// The most numbers that one command takes.
const NUMBERS_MARGIN: u32 = 1 << 20;

/// The regions that each pair of nodes has in common mirrors.
type Pairs = VecMap<(NodeId, NodeId), u64>;

/// A file system to create.
#[derive(Clone, Debug)]
pub struct NewFs {
    /// The name by which commands and mounts find the file system.
    pub name: String,
    /// Its random identity.
    pub uuid: [u8; 16],
    /// The number of copies of each block.
    pub copies: u8,
    /// How it gets its space.
    pub sizing: Sizing,
    /// The key of the labels that must differ between its copies.
    pub spread: Option<String>,
    /// The classes of its disks.
    pub choice: Choice,
}

impl Config {
    /// Whether a new mirror can get a number. The cluster never reuses one.
    pub(super) fn has_mirror_numbers(&self) -> bool {
        self.next.mirror < MIRROR_NUMBERS - NUMBERS_MARGIN
    }

    fn require_mirror_numbers(&self) -> Result<(), String> {
        let refusal = "this cluster has used up its numbers for mirrors; copy the data to a new \
                       cluster with 'pulsar replicate'";
        if self.has_mirror_numbers() {
            Ok(())
        } else {
            Err(refusal.into())
        }
    }

    /// The number of mirrors by which a part of this many blocks grows, and the number of regions
    /// in each. All disks of its class share the work, and a small part doubles.
    pub(super) fn extension(&self, part: Part, blocks: u64) -> (u64, u64) {
        let (disks, average) = self.average_disk_in(self.class_for(part));
        let regions = (blocks / REGION / disks).clamp(average / PARTS_MAX, average / PARTS_MIN);
        // Two regions would be too large a part of a tiny disk.
        let least = REGIONS_MIN.min(average / PARTS_MIN).max(1);
        let regions = power_below(regions.clamp(least, AREA_REGIONS_MAX));
        self.widened(part, blocks, regions)
    }

    /// Enlarges the mirrors of an extension until each node can lease its own regions in each. A
    /// node that gets none in the mirror of a shared directory puts its files into another mirror,
    /// and then flushes twice for each hand-over.
    ///
    /// Such mirrors take only the first half of the pool. In the second half a new file system
    /// begins with a single mirror, so the wide ones cost the pool none of its file systems.
    fn widened(&self, part: Part, blocks: u64, regions: u64) -> (u64, u64) {
        let class = self.class_for(part);
        let (disks, average) = self.average_disk_in(class);
        let for_all_nodes = (REGIONS_MIN * self.nodes.len() as u64).next_power_of_two();
        let wide = power_below(for_all_nodes.min(average / PARTS_MIN));
        if wide <= regions || disks == 1 {
            return (disks, regions);
        }

        let mut taken = 0;
        for mirror in self.mirrors.values() {
            let copies = mirror.members.iter();
            let in_class = copies.filter(|copy| self.is_in_class(copy.disk, class));
            taken += regions_of(mirror) * in_class.count() as u64;
        }

        let is_ample = taken + COPIES_ASSUMED * disks * wide <= disks * average / 2;
        if is_ample && self.is_among_oldest(part.fs, average / WIDE_PARTS / wide) {
            (disks, wide)
        } else if !is_ample && blocks == 0 {
            (1, regions)
        } else {
            (disks, regions)
        }
    }

    /// Whether this is one of the users' first file systems. Each keeps an extension, so many
    /// small file systems with wide mirrors would keep much space from a large one.
    fn is_among_oldest(&self, fs: FsId, count: u64) -> bool {
        let all = self.filesystems.iter();
        let of_users = all.filter(|(_, info)| !info.name.starts_with(SERVICES_PREFIX));
        of_users.take(count as usize).any(|(id, _)| *id == fs)
    }
}

/// The command that gives a part of a pooled file system more mirrors; `None` if it can get none. A
/// file system stands for its data.
pub fn growth(config: &Config, part: impl Into<Part>) -> Option<Command> {
    let part = config.existing(part.into());
    config.require_mirror_numbers().ok()?;

    // `df` counts the space of stand-ins. So growth must not use up the partners of their disks,
    // if it can reclaim one there.
    if !config.stand_ins.all().is_empty() {
        let mut draft = Draft::after_repairs(config);
        draft.space.lend_stand_ins(config);
        draft.extend(part);
        let awaits_space = config.space_soon_for(part) > config.space_for(part);
        if !draft.steps.is_empty() || awaits_space || super::reclaim(config, part).is_some() {
            return draft.command();
        }
    }

    let mut draft = Draft::after_repairs(config);
    draft.extend(part);
    draft.command()
}

/// The command that creates a file system.
///
/// # Errors
/// If the cluster has no space for it. The text says what to do.
pub fn creation(config: &Config, new: &NewFs) -> Result<Command, String> {
    let NewFs {
        name,
        uuid,
        copies,
        sizing,
        spread,
        choice,
    } = new.clone();
    config.require_mirror_numbers()?;

    if let Err(Applied::Refused(why)) = config.check_fs_name(&name) {
        return Err(why);
    }
    if let Some(key) = &spread
        && let Err(Applied::Refused(why)) = check_name("label", key)
    {
        return Err(why);
    }
    if copies == 0 {
        return Err("a file system needs at least one copy of every block".into());
    }
    if choice.structures.is_some() && matches!(sizing, Sizing::Reserved(_)) {
        return Err(format!(
            "--structures needs a file system that grows as it fills; create it without a reserve, \
             and then run 'pulsar fs set {name} reserve=SIZE'"
        ));
    }
    if choice.structures.is_some() && matches!(sizing, Sizing::Pooled(Some(..=REGION))) {
        let least = 2 * REGION / 256;
        return Err(format!("--structures needs a size of at least {least} MiB"));
    }

    let mut draft = Draft::after_repairs(config);
    let fs = FsId(config.next.fs);
    draft.push(PlanStep::AddFs {
        fs,
        name,
        uuid,
        copies,
        sizing,
        spread,
    });
    if choice != Choice::default() {
        draft.push(PlanStep::Choose(fs, choice));
    }

    draft.require_domains(fs)?;
    for part in draft.config.parts_of(fs) {
        draft.config.require_class(part)?;
        draft.require_free_in_class(part)?;
        match sizing {
            Sizing::Pooled(_) => draft.extend(part),
            Sizing::Reserved(blocks) => draft.reserve(fs, blocks)?,
        }
    }

    let has_mirror = draft.config.size_of_part(fs.into()) > 0;
    draft
        .command()
        .filter(|_| has_mirror)
        .ok_or_else(|| nothing_fits(config, copies))
}

/// The command that gives a reserved file system this many more blocks, or all that are free.
///
/// # Errors
/// If the cluster has no space for that. The text says what to do.
pub fn enlargement(config: &Config, fs: FsId, blocks: Option<u64>) -> Result<Command, String> {
    let info = config
        .filesystems
        .get(&fs)
        .filter(|info| info.formatted)
        .ok_or_else(|| format!("there is no file system {fs}"))?;
    config.require_mirror_numbers()?;

    let mut draft = Draft::after_repairs(config);
    draft.require_domains(fs)?;
    draft.reserve(fs, blocks)?;
    draft
        .command()
        .ok_or_else(|| nothing_fits(config, info.copies))
}

fn nothing_fits(config: &Config, copies: u8) -> String {
    let least = REGION / 256;
    let mut advice = config.zeroing_advice();
    if advice.is_empty() {
        advice = "; add disks, or take empty space back with 'pulsar fs trim NAME'".into();
    }
    advice += &config.stand_in_advice();
    format!("too little free space: {copies} copies of at least {least} MiB do not fit{advice}")
}

impl Draft {
    /// An empty plan that leaves alone the space that the next repairs need.
    pub(super) fn after_repairs(config: &Config) -> Draft {
        let mut draft = Draft::of(config);
        draft.repair();

        // A heal that needs space takes several rounds, and its window is free long before the last
        // one.
        if draft.config.lacking().next().is_some() {
            for mirror in super::mended(config).mirrors.values() {
                for copy in &mirror.members {
                    draft.space.take_copy(mirror, copy.disk, &copy.map);
                }
            }
        }

        let is_changed = |id: &&MirrorId| draft.config.mirrors.get(*id) != config.mirrors.get(*id);
        Draft {
            steps: Vec::new(),
            in_repair: config.mirrors.keys().filter(is_changed).copied().collect(),
            ..draft
        }
    }

    fn require_domains(&self, fs: FsId) -> Result<(), String> {
        let config = &self.config;
        let copies = usize::from(self.config.filesystems[&fs].copies);
        let running: Vec<_> = self
            .space
            .0
            .iter()
            .filter(|(_, pool_disk)| pool_disk.serves)
            .map(|(disk, _)| *disk)
            .collect();
        let mut domains: Vec<_> = self
            .nodes_of(&running)
            .into_iter()
            .filter_map(|node| config.domain_of(fs, node))
            .collect();

        domains.sort_unstable();
        domains.dedup();
        match (domains.len(), config.placement.spreads.get(&fs)) {
            (found, _) if found >= copies => Ok(()),
            (found, Some(key)) => Err(format!(
                "{copies} copies with spread={key} need working disks on nodes with {copies} \
                 different labels, there are {found}: label the nodes with 'pulsar node label \
                 NODE {key}=VALUE'"
            )),
            (0, None) => {
                Err("no node that is up has a working disk: add one with 'pulsar disk add'".into())
            }
            (found, None) => Err(format!(
                "{copies} copies need working disks on {copies} nodes that are up, there are \
                 {found}: let another machine join ('pulsar token'), give a disk to a node \
                 without one, or create the file system with --copies {found}"
            )),
        }
    }

    /// The regions that a part can get without a spill, whatever its limit.
    fn free_in_class(&self, part: Part) -> u64 {
        let space = self.space.for_part(&self.config, part);
        let copies = self.config.filesystems[&part.fs].copies.into();
        space
            .domain_space(&self.config, part.fs)
            .deliverable(copies)
    }

    fn require_free_in_class(&self, part: Part) -> Result<(), String> {
        match self.config.class_for(part) {
            Some(class) if self.free_in_class(part) == 0 => Err(format!(
                "class {class} is full: add disks of that class, or move another file system out \
                 of it with 'pulsar fs set NAME class=CLASS'{}",
                self.config.zeroing_advice()
            )),
            _ => Ok(()),
        }
    }

    fn extend(&mut self, part: Part) {
        let Some(mut allowed) = self.config.allowed_regions(part.fs) else {
            return;
        };
        if self.config.separates_structures(part.fs) {
            allowed = allowed.div_ceil(match part.purpose {
                Purpose::Data => DATA_LIMIT_PARTS,
                Purpose::Structures => STRUCTURES_LIMIT_PARTS,
            });
        }

        let before = self.config.size_of_part(part);
        let (mirrors, size) = self.config.extension(part, before);
        // A file system with a low limit must use all disks, too.
        let size = size.min(power_below(
            (allowed.saturating_add(before / REGION) / mirrors).max(REGIONS_MIN),
        ));

        // Structures that spill still get mirrors of their own, because only a whole mirror can
        // move to flash later.
        let space = if part.purpose == Purpose::Structures && self.free_in_class(part) == 0 {
            self.space.clone()
        } else {
            self.space.for_part(&self.config, part)
        };
        self.add_mirrors(part, space, size, mirrors, allowed);
    }

    fn reserve(&mut self, fs: FsId, blocks: Option<u64>) -> Result<(), String> {
        self.space.0.retain(|_, pool_disk| pool_disk.serves);
        let part = Part::from(fs);
        let free = self.free_in_class(part);
        let wanted = blocks.map_or(free, |blocks| blocks.div_ceil(REGION).max(1));
        if wanted > free && free > 0 {
            let waste = self
                .config
                .disks
                .values()
                .flat_map(|disk| &disk.waste)
                .map(|area| u64::from(area.blocks) / REGION);
            let zeroing = if wanted <= free + waste.sum::<u64>() {
                self.config.zeroing_advice()
            } else {
                String::new()
            };
            let [wanted, free] = [wanted, free].map(|regions| regions.saturating_mul(REGION / 256));
            let class = self.config.class_for(part);
            let place = class.map_or(String::new(), |class| format!(" in class {class}"));
            return Err(format!(
                "too little free space{place}: {wanted} MiB requested, {free} MiB \
                 available{zeroing}{}",
                self.config.stand_in_advice()
            ));
        }

        let (disks, size) = self.config.extension(part, wanted.saturating_mul(REGION));
        self.add_mirrors(
            part,
            self.space.for_part(&self.config, part),
            size.min(power_below((wanted / disks).max(REGIONS_MIN))),
            u64::MAX,
            wanted,
        );
        Ok(())
    }

    /// Adds up to `count` mirrors of up to `size` regions each, and `total` regions in all. They
    /// lie on the disks of `space`. Refills of as many regions take the place of a mirror.
    fn add_mirrors(&mut self, part: Part, mut space: Space, size: u64, count: u64, mut total: u64) {
        let fs = part.fs;
        let mut pairs = Pairs::new();
        for mirror in self.config.mirrors.values() {
            let disks: Vec<_> = mirror.members.iter().map(|copy| copy.disk).collect();
            self.note_pairs(&mut pairs, &disks, regions_of(mirror));
        }

        for _ in 0..count.min(NUMBERS_MARGIN.into()) {
            let wanted = size.min(total);
            let mut refilled = 0;
            while let Some(regions) = self.refill(part, &mut space, wanted - refilled) {
                refilled += regions;
            }
            total -= refilled;
            if refilled > 0 {
                continue;
            }

            let sizes = std::iter::successors(Some(power_below(wanted)), |size| Some(size / 2));
            let found = sizes
                .take_while(|size| *size > 0)
                .find_map(|size| Some((size, self.lay_out(&space, fs, size, &pairs)?)));
            let Some((size, mut disks)) = found else {
                return;
            };
            if self.config.class_for(part).is_some() {
                self.avoid_absent_disks(fs, size, &mut disks);
            }

            self.note_pairs(&mut pairs, &disks, size);
            if self.add_mirror(part, &mut space, size, &disks).is_none() {
                return;
            }
            total -= size;
        }
    }

    /// Adds a mirror of `size` regions on these disks.
    fn add_mirror(
        &mut self,
        part: Part,
        space: &mut Space,
        size: u64,
        disks: &[DiskId],
    ) -> Option<()> {
        let mut copies = Vec::new();
        let mut areas = Vec::new();
        for &disk in disks {
            let places = self.space.0[&disk].places_for(size)?;
            if let [place] = &places[..] {
                areas.push((disk, place.start * REGION));
            }
            copies.push((disk, Runs::on_regions(places)?));
        }
        for (disk, runs) in &copies {
            for regions in runs.on_disk() {
                self.space.take(*disk, regions.clone());
                space.take(*disk, regions);
            }
        }

        let id = MirrorId(self.config.next.mirror);
        let fs = part.fs;
        let blocks = (size * REGION) as u32;
        if areas.len() == copies.len() {
            self.push(PlanStep::AddMirror { fs, blocks, areas });
        } else {
            self.push(PlanStep::AddScatteredMirror(fs, blocks, copies));
        }
        if part.purpose == Purpose::Structures {
            self.push(PlanStep::ForStructures(id));
        }
        Some(())
    }

    /// The most gaps that each copy of a new mirror may take. It could be as small as one gap, but
    /// thin mirrors leave thousands.
    fn gaps_per_copy(&self, fs: FsId) -> usize {
        if !self.config.mirrors.values().any(MirrorInfo::is_thin) {
            return 1;
        }
        let copies = usize::from(self.config.filesystems[&fs].copies);
        (self.spare_runs() / copies).max(1)
    }

    /// Moves the places on absent disks to running ones of any class. A class whose running disks
    /// are partly full would otherwise give new data fewer current copies than the pool can.
    fn avoid_absent_disks(&self, fs: FsId, size: u64, disks: &mut [DiskId]) {
        let is_absent = |disk: &DiskId| !self.space.0[disk].serves;
        while let Some(absent) = disks.iter().position(is_absent) {
            let whole = self.space.domain_space(&self.config, fs);
            let domain_of = |disk: &DiskId| whole.domains.get(&self.space.0[disk].node).copied();
            let mut taken = Vec::from_iter(disks.iter().map(domain_of));
            taken.remove(absent);

            let mut offers = self.space.offers(size, self.gaps_per_copy(fs), &whole);
            offers.retain(|offer| offer.serves && !taken.contains(&domain_of(&offer.disk)));
            let Some(offer) = offers.first() else {
                return;
            };
            disks[absent] = offer.disk;
        }
    }

    fn note_pairs(&self, pairs: &mut Pairs, disks: &[DiskId], size: u64) {
        let nodes = self.nodes_of(disks);
        for pair in nodes
            .iter()
            .flat_map(|a| nodes.iter().map(move |b| (*a, *b)))
        {
            *pairs.entry(pair).or_default() += size;
        }
    }

    /// Chooses the disks of a new mirror. Running domains come first, and among them those with
    /// the most space. Where the free space is nearly equal, nodes that share little become
    /// partners, so that the rebuild of a node reads from all others.
    fn lay_out(&self, space: &Space, fs: FsId, size: u64, pairs: &Pairs) -> Option<Vec<DiskId>> {
        let domain_space = space.domain_space(&self.config, fs);
        let copies = usize::from(self.config.filesystems.get(&fs)?.copies);
        let offers = space.offers(size, self.gaps_per_copy(fs), &domain_space);
        let roomy = space.0.values().filter(|disk| disk.serves && disk.free > 0);
        let running = roomy.filter_map(|disk| domain_space.domains.get(&disk.node));
        let running = VecSet::from_iter(running).len();
        let awaits_reclaim = space.0.values().any(|disk| disk.free == 0 && disk.lent > 0);

        [2 * size, 0].into_iter().find_map(|slack| {
            let mut left = offers.clone();
            let mut chosen = Vec::<Offer>::new();
            let mut after = domain_space.clone();
            while chosen.len() < copies.min(domain_space.all.len()) {
                let best = *left.first()?;
                let is_near = |offer: &Offer| {
                    offer.serves == best.serves && offer.free_space + slack >= best.free_space
                };
                let shared = |offer: &Offer| {
                    chosen
                        .iter()
                        .filter_map(|other| pairs.get(&(offer.node, other.node)))
                        .sum::<u64>()
                };
                let next = left.iter().copied().filter(is_near).min_by_key(shared)?;
                left.retain(|offer| offer.domain != next.domain);
                after.change(next.domain, next.serves, -size.cast_signed());
                chosen.push(next);
            }

            let is_safe = chosen.iter().filter(|offer| offer.serves).count()
                >= running.min(chosen.len()).max(1);
            let is_thrifty = after.deliverable(copies) + size >= domain_space.deliverable(copies)
                || (size, slack) == (1, 0) && !awaits_reclaim;
            (is_safe && is_thrifty).then(|| chosen.iter().map(|offer| offer.disk).collect())
        })
    }
}

impl Space {
    /// The best disk that each domain has for a copy in up to `gaps_max` gaps, the best one first.
    fn offers(&self, size: u64, gaps_max: usize, domain_space: &DomainSpace) -> Vec<Offer> {
        let nodes = self.by_node();
        let mut offers = Vec::new();
        for (disk, pool_disk) in &self.0 {
            let Some(&domain) = domain_space.domains.get(&pool_disk.node) else {
                continue;
            };
            let places = pool_disk.places_for(size);
            if places.is_none_or(|places| places.len() > gaps_max) {
                continue;
            }

            let node = pool_disk.node;
            let serves = pool_disk.serves;
            let free_space = if serves {
                domain_space.serving[&domain]
            } else {
                domain_space.all[&domain]
            };
            offers.push((
                Offer {
                    domain,
                    node,
                    serves,
                    free_space,
                    disk: *disk,
                },
                pool_disk.fill(),
            ));
        }

        offers.sort_by_key(|(offer, fill)| {
            (
                Reverse((offer.serves, offer.free_space, nodes[&offer.node])),
                *fill,
            )
        });

        let mut seen = VecSet::new();
        offers
            .into_iter()
            .map(|(offer, _)| offer)
            .filter(|offer| seen.insert(offer.domain))
            .collect()
    }
}

/// A disk for a copy of a new mirror.
#[derive(Clone, Copy, Debug)]
struct Offer {
    domain: NodeId,
    node: NodeId,
    serves: bool,
    /// The free regions of the domain.
    free_space: u64,
    disk: DiskId,
}
