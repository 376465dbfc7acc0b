//! Decides how many empty mirrors and regions a file system keeps, and when its growth should wait
//! for cleared space.

use crate::VecSet;
use crate::config::{Applied, Config, EPOCH_MAX, Move, Part, Purpose, REGION, RegionSet};
use crate::ids::{FsId, MirrorId, REGION_BLOCKS};
use std::borrow::Cow;
use std::cmp::Reverse;
use std::ops::Range;

/// With space for this many extensions, the next one can choose its places freely.
const AMPLE: u64 = 2;
/// A writer waits for the zeroing of at most so many regions for each mirror of an extension. The
/// zeroing is faster than the writer, so each further extension finds more.
const AWAITED_REGIONS_MAX: u64 = 8;
/// The most ranges in one trim. That bounds its promises and its command.
const RANGES_MAX: usize = 4096;

fn longest_first(regions: &RegionSet) -> Vec<(MirrorId, Range<u32>)> {
    let mut ranges = Vec::from_iter(regions.ranges());
    ranges.sort_by_key(|(mirror, range)| Reverse((range.len(), *mirror)));
    ranges
}

impl Config {
    /// Like [`Config::space_for`], once the moves in progress have ended, the reclaimed
    /// stand-ins have gone, and the nodes have cleared the areas of former copies.
    pub fn space_soon_for(&self, part: impl Into<Part>) -> u64 {
        self.soon().space_for(part)
    }

    pub(super) fn soon(&self) -> Cow<'_, Config> {
        let reclaimed = self.stand_ins_on_their_way_out();
        if !self.is_zeroing() && self.placement.moves.is_empty() && reclaimed.is_empty() {
            return Cow::Borrowed(self);
        }

        let mut soon = self.clone();
        soon.assume_cleared();
        for (id, going) in &self.placement.moves {
            if self.will_end(*id, *going)
                && let Some(mirror) = soon.mirrors.get_mut(id)
            {
                mirror.members.retain(|copy| copy.disk != going.from);
            }
        }

        for (id, disk) in reclaimed {
            if let Some(mirror) = soon.mirrors.get_mut(&id) {
                mirror.members.retain(|copy| copy.disk != disk);
            }
        }

        Cow::Owned(soon)
    }

    /// Whether a move ends without the return of a disk. Its source stays while the mirror needs it
    /// in place of an absent copy, and no writer may wait for that.
    fn will_end(&self, id: MirrorId, going: Move) -> bool {
        let Some(mirror) = self.mirrors.get(&id) else {
            return false;
        };

        let serving = self.count_copies(mirror, |copy| self.serves(copy.disk));
        let staying = self.count_copies(mirror, |copy| {
            let is_regular = !self.stand_ins.contains(id, copy.disk);
            is_regular && copy.disk != going.from && self.serves(copy.disk)
        });
        self.serves(going.from)
            && self.serves(going.to)
            && mirror.members.iter().any(|copy| self.is_current(copy))
            && staying >= serving.min(self.wanted(mirror))
    }

    /// Whether an extension should wait for the zeroing. It would otherwise make tiny mirrors from
    /// the first cleared areas, or use up the partners of a node that clears slowly.
    pub fn is_early_to_extend(&self, part: impl Into<Part>) -> bool {
        let part = self.existing(part.into());
        let reach = |config: &Config| config.size_of(part.fs) + config.space_soon_for(part);
        if !self.is_zeroing() {
            return false;
        }

        let (mirrors, regions) = self.extension(part, self.size_of_part(part));
        let now = self.space_for(part);
        let soon = self.space_soon_for(part);
        let enough = AMPLE * mirrors * regions.min(AWAITED_REGIONS_MAX) * REGION;
        if now < soon.min(enough) {
            return true;
        }

        // Flash must not wait for the zeroing of a rotating disk.
        let class = self.class_for(part);
        let is_class_zeroing = self
            .disks
            .keys()
            .any(|disk| self.is_clearing(*disk) && self.is_in_class(*disk, class));
        if !is_class_zeroing || part.purpose == Purpose::Structures {
            return false;
        }

        let mut extended = self.clone();
        super::growth(self, part).is_some_and(|growth| {
            extended.apply(&growth) == Applied::Ok && reach(&extended) < reach(self)
        })
    }

    /// Selects the empty mirrors that a file system gives back by itself.
    ///
    /// Each part keeps as much as its next extension would bring, so that it does not shrink and
    /// grow in turn. It keeps nothing while others need the space.
    pub fn dispensable(&self, fs: FsId, mut empty: VecSet<MirrorId>) -> VecSet<MirrorId> {
        for part in self.parts_of(fs) {
            if self.is_space_needed(part) {
                continue;
            }

            let mut own = empty.clone();
            own.retain(|mirror| self.purpose_of(*mirror) == part.purpose);
            let in_use = self.size_of_part(part).saturating_sub(self.blocks_in(&own));
            let (mirrors, regions) = self.extension(part, in_use);
            let mut reserve = mirrors * regions * REGION;
            while reserve > 0
                && let Some(kept) = own.pop_first()
            {
                reserve = reserve.saturating_sub(self.blocks_in(&[kept].into()));
                empty.remove(&kept);
            }
        }
        empty
    }

    /// Selects the empty regions that a part gives back while nobody waits for them.
    ///
    /// It keeps one extension, in empty mirrors and in the shortest ranges, which would cost the
    /// most runs. Less than half of an extension is not worth an epoch.
    pub fn dispensable_regions(&self, part: Part, empty: &RegionSet) -> RegionSet {
        let mut own = empty.clone();
        own.retain(|mirror, _| self.part_of(mirror) == Some(part));
        let empty_blocks = own.blocks();
        let in_use = self.size_of_part(part).saturating_sub(empty_blocks);
        let (mirrors, regions) = self.extension(part, in_use);
        let reserve = mirrors * regions;

        let mut surplus = (empty_blocks / REGION).saturating_sub(reserve);
        own.retain(|mirror, regions| !regions.covers(&self.mirrors[&mirror].backed()));
        if surplus.min(own.blocks() / REGION) < reserve.div_ceil(2) {
            return RegionSet::default();
        }

        let shortened = longest_first(&own).into_iter().map(|(mirror, range)| {
            let taken = surplus.min(range.len() as u64);
            surplus -= taken;
            (mirror, range.end - taken as u32..range.end)
        });
        RegionSet::of_ranges(shortened)
    }

    /// Selects the longest ranges of a trim for which the maps have space.
    #[must_use]
    pub fn affordable(&self, regions: &RegionSet) -> RegionSet {
        if regions.is_empty() || !self.has_spare_epochs() {
            return RegionSet::default();
        }

        let mut spare_runs = self.map_space().spare_runs();
        let mut ranges = longest_first(regions);
        ranges.retain(|(mirror, range)| {
            let rest = spare_runs.checked_sub(self.runs_for_trim(*mirror, range));
            rest.inspect(|rest| spare_runs = *rest).is_some()
        });
        ranges.truncate(RANGES_MAX);
        RegionSet::of_ranges(ranges)
    }

    /// An upper estimate of the runs that the trim of a range adds, with its waste.
    fn runs_for_trim(&self, id: MirrorId, range: &Range<u32>) -> usize {
        let mirror = &self.mirrors[&id];
        let has_neighbour =
            self.backs(id, range.end) || range.start > 0 && self.backs(id, range.start - 1);
        if !has_neighbour {
            // Its runs only turn into waste. So full maps can still shrink.
            return 0;
        }

        let indexes = range.start * REGION_BLOCKS..range.end * REGION_BLOCKS;
        let copies = mirror.members.iter();
        let pieces = copies.flat_map(|copy| copy.map.pieces(indexes.clone()));
        pieces.count() + mirror.members.len()
    }

    /// Whether trims and refills may begin epochs. They leave half of all numbers to the changes
    /// that the cluster cannot do without.
    pub(super) fn has_spare_epochs(&self) -> bool {
        self.epoch.0 < EPOCH_MAX.0 / 2
    }

    /// Whether a stand-in could use the space of this part, or anything waits for it.
    fn is_space_needed(&self, part: Part) -> bool {
        let mut copies = self.mirrors.values().flat_map(|mirror| &mirror.members);
        copies.any(|copy| !self.serves(copy.disk)) || self.is_space_awaited(part)
    }

    /// Whether a missing copy, a misplaced copy or another part could use the space of this part.
    #[must_use]
    pub fn is_space_awaited(&self, part: Part) -> bool {
        let class = self.class_for(part);
        let competes = |other: &Part| {
            let wanted = self.class_for(*other);
            class.is_none() || wanted.is_none() || wanted == class
        };
        let mut parts = self.filesystems.keys().flat_map(|fs| self.parts_of(*fs));

        self.lacking().next().is_some()
            || self.misplaced_blocks().keys().any(competes)
            || parts.any(|other| other != part && competes(&other) && self.runs_short(other))
    }

    /// Whether the pool keeps a file system from its next extension, and not its own limit.
    #[must_use]
    pub fn lacks_pool_space(&self, fs: FsId) -> bool {
        let mut parts = self.parts_of(fs).into_iter();
        self.filesystems.contains_key(&fs) && parts.any(|part| self.runs_short(part))
    }

    /// Whether its class lacks the space for a part's next extension.
    fn runs_short(&self, part: Part) -> bool {
        let (mirrors, regions) = self.extension(part, self.size_of_part(part));
        self.allowed_regions(part.fs).is_some_and(|allowed| {
            self.soon().space_in_class_for(part) / REGION < allowed.min(mirrors * regions)
        })
    }
}
