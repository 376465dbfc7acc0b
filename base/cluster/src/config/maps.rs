//! Where the blocks of a copy lie on its disk. An *index* numbers a block within its mirror, and an
//! *address* within the data area of a disk.
//!
//! Callers never compute one from the other. They may rely only on this:
//! - The blocks of one region are neighbours on the disk. The next region may lie anywhere, also
//!   before it. So a range of indexes is a list of [`Piece`]s.
//! - A region may be *unbacked*. Its blocks then have no address, and belong to no piece.
//!
//! A *contiguous* copy lies in one piece, and a member stores its first address. A *scattered* one
//! has [`MapRun`]s, in a section of their own. Its member stores an address behind the end of every
//! disk, so a program that misses the section finds no copy, rather than a wrong one.

use super::{AREA_REGIONS_MAX, Config, Member, MemberState, MirrorInfo, REGION, Regions, Waste};
use crate::ids::{DiskId, MirrorId, REGION_BLOCKS};
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::sync::Arc;

/// Marks the stored address of a scattered copy. The lower bits are its [`CopyId`].
const SCATTERED: u64 = 1 << 62;

/// The places of a copy's blocks. It does not know the size of its mirror.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopyMap {
    /// The value that the member stores.
    base: u64,
    /// `None` for a contiguous copy.
    runs: Option<Arc<Runs>>,
}

/// Regions that are neighbours both in their mirror and on their disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapRun {
    /// The number of the first region in the mirror.
    pub region: u32,
    /// Its number on the disk.
    pub disk_region: u32,
    /// The number of regions.
    pub regions: u32,
}

impl MapRun {
    fn in_mirror(&self) -> Range<u64> {
        let first = u64::from(self.region);
        first..first + u64::from(self.regions)
    }

    fn on_disk(&self) -> Range<u64> {
        let first = u64::from(self.disk_region);
        first..first + u64::from(self.regions)
    }

    /// Its regions in the mirror. The run must belong to [`Runs`].
    fn numbers(&self) -> Range<u32> {
        self.region..self.region + self.regions
    }

    /// Some of its regions.
    fn part(&self, numbers: Range<u32>) -> MapRun {
        MapRun {
            region: numbers.start,
            disk_region: self.disk_region + (numbers.start - self.region),
            regions: numbers.end - numbers.start,
        }
    }

    /// All its blocks. The run must belong to [`Runs`].
    fn piece(&self) -> Piece {
        Piece {
            first_index: self.region * REGION_BLOCKS,
            first_addr: u64::from(self.disk_region) * REGION,
            blocks: self.regions * REGION_BLOCKS,
        }
    }
}

/// The runs of a scattered copy, in the order of the mirror. None is empty, and they overlap
/// neither in the mirror nor on the disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Vec<MapRun>", into = "Vec<MapRun>")]
pub struct Runs {
    all: Vec<MapRun>,
    /// The address behind the last block on the disk. Each request checks it.
    end_on_disk: u64,
    /// The number of blocks in all runs. The planner often adds these up.
    blocks: u64,
}

impl TryFrom<Vec<MapRun>> for Runs {
    type Error = &'static str;

    fn try_from(all: Vec<MapRun>) -> Result<Runs, Self::Error> {
        let fits = |run: &MapRun| {
            let has_numbers = run.on_disk().end <= u64::from(u32::MAX);
            run.regions > 0 && run.in_mirror().end <= AREA_REGIONS_MAX && has_numbers
        };
        let mut on_disk = Vec::from_iter(all.iter().map(MapRun::on_disk));
        on_disk.sort_unstable_by_key(|regions| regions.start);

        let is_ordered = all.is_sorted_by(|a, b| a.in_mirror().end <= b.in_mirror().start);
        let are_apart = on_disk.is_sorted_by(|a, b| a.end <= b.start);
        if !all.iter().all(fits) || !is_ordered || !are_apart {
            return Err("the runs of a copy are malformed");
        }
        let end_on_disk = on_disk.last().map_or(0, |regions| regions.end * REGION);
        let blocks = all.iter().map(|run| u64::from(run.regions) * REGION).sum();
        Ok(Runs {
            all,
            end_on_disk,
            blocks,
        })
    }
}

impl From<Runs> for Vec<MapRun> {
    fn from(runs: Runs) -> Vec<MapRun> {
        runs.all
    }
}

impl Runs {
    /// Lays the regions of a mirror into these regions of a disk, in this order. `None` if they
    /// overlap, or are too many.
    pub fn on_regions(on_disk: impl IntoIterator<Item = Range<u64>>) -> Option<Runs> {
        let mut all = Vec::new();
        let mut region = 0u32;
        for area in on_disk {
            let regions = u32::try_from(area.end.checked_sub(area.start)?).ok()?;
            let disk_region = u32::try_from(area.start).ok()?;
            all.push(MapRun {
                region,
                disk_region,
                regions,
            });
            region = region.checked_add(regions)?;
        }
        Runs::try_from(all).ok()
    }

    /// Lays some regions of a mirror into the first of these regions of a disk, in this order.
    /// `None` if they overlap, or are too few.
    pub fn laying(
        regions: &Regions,
        on_disk: impl IntoIterator<Item = Range<u64>>,
    ) -> Option<Runs> {
        let mut gaps = on_disk.into_iter().filter(|gap| !gap.is_empty());
        let mut gap = 0..0;
        let mut all = Vec::new();
        for mut rest in regions.ranges() {
            while !rest.is_empty() {
                if gap.is_empty() {
                    gap = gaps.next()?;
                }
                let count = (gap.end - gap.start).min(rest.len() as u64);
                all.push(MapRun {
                    region: rest.start,
                    disk_region: u32::try_from(gap.start).ok()?,
                    regions: count as u32,
                });
                rest.start += count as u32;
                gap.start += count;
            }
        }
        Runs::try_from(all).ok()
    }

    /// The regions of the mirror that have places.
    #[must_use]
    pub fn backed(&self) -> Regions {
        self.all.iter().map(MapRun::numbers).collect()
    }

    /// The regions of the disk that each run takes.
    pub fn on_disk(&self) -> impl Iterator<Item = Range<u64>> {
        self.all.iter().map(MapRun::on_disk)
    }

    /// The number of runs.
    pub(crate) fn count(&self) -> usize {
        self.all.len()
    }

    /// The runs of both, with neighbours joined. `None` if they overlap.
    pub(crate) fn with(&self, other: &Runs) -> Option<Runs> {
        let mut all = [&self.all[..], &other.all].concat();
        all.sort_unstable_by_key(|run| run.region);
        all.dedup_by(|next, last| {
            let follows = last.in_mirror().end == next.in_mirror().start
                && last.on_disk().end == next.on_disk().start;
            if follows {
                last.regions += next.regions;
            }
            follows
        });
        Runs::try_from(all).ok()
    }

    /// The regions of the disk in which some unbacked regions would be in line with the run before
    /// them, and then those for the run behind them.
    pub(crate) fn places_that_join(&self, numbers: Range<u32>) -> impl Iterator<Item = Range<u64>> {
        let behind = self.all.partition_point(|run| run.region < numbers.start);
        let neighbours = self.all[behind.saturating_sub(1)..].iter().take(2);
        neighbours.filter_map(move |run| {
            let shifted = u64::from(run.disk_region) + u64::from(numbers.start);
            let first = shifted.checked_sub(run.region.into())?;
            Some(first..first + numbers.len() as u64)
        })
    }

    /// The runs from the first one that ends behind an index.
    fn starting_at(&self, index: u32) -> &[MapRun] {
        let region = u64::from(index / REGION_BLOCKS);
        &self.all[self
            .all
            .partition_point(|run| run.in_mirror().end <= region)..]
    }

    /// The identity of a copy that begins in these runs. Labels store digests of it, and a replay
    /// of the log must find the same one, so this calculation never changes.
    fn id(&self) -> u64 {
        let mut hash = 0u64;
        for run in &self.all {
            for number in [run.region, run.disk_region, run.regions] {
                hash = (hash ^ u64::from(number)).wrapping_add(0x9e37_79b9_7f4a_7c15);
                hash = (hash ^ hash >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
                hash ^= hash >> 27;
            }
        }
        hash % SCATTERED
    }
}

/// Tells a copy from the other copies that its mirror has had on the same disk, unless they began
/// in the same places. It stays the same for the life of the copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CopyId(u64);

impl CopyId {
    /// The number that digests of copies contain. It is no address.
    #[must_use]
    pub fn number(self) -> u64 {
        self.0
    }
}

/// Blocks that are neighbours both in their mirror and on their disk. It is never empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Piece {
    first_index: u32,
    first_addr: u64,
    blocks: u32,
}

impl Piece {
    /// The blocks in the mirror.
    #[must_use]
    pub fn indexes(self) -> Range<u32> {
        self.first_index..self.first_index + self.blocks
    }

    /// The blocks on the disk.
    #[must_use]
    pub fn area(self) -> Range<u64> {
        self.first_addr..self.first_addr.saturating_add(self.blocks.into())
    }

    /// The address of one of its blocks, or of its end.
    ///
    /// # Panics
    /// For any other index.
    #[must_use]
    pub fn addr(self, index: u32) -> u64 {
        assert!((self.first_index..=self.indexes().end).contains(&index));
        self.first_addr + u64::from(index - self.first_index)
    }

    /// Those of its blocks that lie within a range.
    fn within(self, indexes: &Range<u32>) -> Option<Piece> {
        let first_index = self.first_index.max(indexes.start);
        let end = self.indexes().end.min(indexes.end);
        (first_index < end).then(|| Piece {
            first_index,
            first_addr: self.addr(first_index),
            blocks: end - first_index,
        })
    }

    /// The index of the block at an address, if that lies within the piece.
    #[must_use]
    pub fn index_at(self, addr: u64) -> Option<u32> {
        let is_inside = self.area().contains(&addr);
        is_inside.then(|| self.first_index + (addr - self.first_addr) as u32)
    }
}

/// The two forms of a map.
#[derive(Clone, Copy, Debug)]
pub enum MapForm<'a> {
    /// The copy lies in one piece, from this address on.
    Contiguous(u64),
    /// The copy lies in these runs. It needs [`super::Level::GUARDS`].
    Scattered(&'a Runs),
}

impl CopyMap {
    /// The map of a copy that lies in one piece, from this address on.
    #[must_use]
    pub const fn contiguous(base: u64) -> CopyMap {
        CopyMap { base, runs: None }
    }

    /// The map of a new copy that lies in these runs.
    #[must_use]
    pub fn scattered(runs: Runs) -> CopyMap {
        CopyMap {
            base: SCATTERED | runs.id(),
            runs: Some(Arc::new(runs)),
        }
    }

    /// The form in which commands and records store the map.
    #[inline]
    #[must_use]
    pub fn form(&self) -> MapForm<'_> {
        match &self.runs {
            None => MapForm::Contiguous(self.base),
            Some(runs) => MapForm::Scattered(runs),
        }
    }

    /// The regions that have places, in a mirror with this many blocks.
    #[must_use]
    pub fn backed(&self, blocks: u32) -> Regions {
        match &self.runs {
            None => Regions::whole(blocks),
            Some(runs) => runs.backed(),
        }
    }

    /// The number of blocks that the copy of a mirror with this many takes on its disk.
    #[must_use]
    pub fn backed_blocks(&self, blocks: u32) -> u64 {
        self.runs.as_ref().map_or(blocks.into(), |runs| runs.blocks)
    }

    /// Its places as runs. `None` if a contiguous copy does not consist of whole regions.
    pub(super) fn runs(&self, blocks: u32) -> Option<Arc<Runs>> {
        if let Some(runs) = &self.runs {
            return Some(Arc::clone(runs));
        }

        let area = self.base..self.end_on_disk(blocks);
        if !area.start.is_multiple_of(REGION) || !area.end.is_multiple_of(REGION) {
            return None;
        }
        let regions = area.start / REGION..area.end / REGION;
        Runs::on_regions([regions]).map(Arc::new)
    }

    /// The same copy with only these of its regions.
    pub(super) fn only(&self, regions: &Regions, blocks: u32) -> Option<CopyMap> {
        let mut parts = Vec::new();
        for run in &self.runs(blocks)?.all {
            parts.extend(regions.within(run.numbers()).map(|part| run.part(part)));
        }
        Some(self.moved_to(Runs::try_from(parts).ok()?))
    }

    /// The same copy with further runs. `None` if they overlap its own.
    pub(super) fn with(&self, further: &Runs, blocks: u32) -> Option<CopyMap> {
        Some(self.moved_to(self.runs(blocks)?.with(further)?))
    }

    /// Another map for this copy. It keeps the identity, on which resyncs, checks and the judgement
    /// of rollbacks rely.
    fn moved_to(&self, runs: Runs) -> CopyMap {
        CopyMap {
            base: SCATTERED | self.id().number(),
            runs: Some(Arc::new(runs)),
        }
    }

    /// The identity of the copy. Compare this, and not the maps, to recognise a copy.
    #[must_use]
    pub fn id(&self) -> CopyId {
        CopyId(self.base % SCATTERED)
    }

    /// The address of a block; `None` if its region is unbacked.
    #[inline]
    #[must_use]
    pub fn addr(&self, index: u32) -> Option<u64> {
        let Some(runs) = &self.runs else {
            return Some(self.base.saturating_add(index.into()));
        };
        let piece = runs.starting_at(index).first()?.piece();
        (piece.first_index <= index).then(|| piece.addr(index))
    }

    /// The backed parts of a range, in the order of their indexes.
    pub fn pieces(&self, indexes: Range<u32>) -> impl Iterator<Item = Piece> + use<'_> {
        let whole = (self.runs.is_none() && !indexes.is_empty()).then(|| Piece {
            first_index: indexes.start,
            first_addr: self.base.saturating_add(indexes.start.into()),
            blocks: indexes.end - indexes.start,
        });
        let runs = self
            .runs
            .as_ref()
            .map_or(&[][..], |runs| runs.starting_at(indexes.start));
        let parts = runs
            .iter()
            .map_while(move |run| run.piece().within(&indexes));
        whole.into_iter().chain(parts)
    }

    /// The areas of the disk that a range takes, in no order.
    pub fn areas(&self, indexes: Range<u32>) -> impl Iterator<Item = Range<u64>> + use<'_> {
        self.pieces(indexes).map(Piece::area)
    }

    /// The size that a disk needs for the copy of a mirror with this many blocks.
    #[inline]
    #[must_use]
    pub fn end_on_disk(&self, blocks: u32) -> u64 {
        match &self.runs {
            None => self.base.saturating_add(blocks.into()),
            Some(runs) => runs.end_on_disk,
        }
    }

    /// The index of the block at an address, if that belongs to a mirror with this many blocks.
    #[must_use]
    pub fn index_at(&self, addr: u64, blocks: u32) -> Option<u32> {
        self.pieces(0..blocks)
            .find_map(|piece| piece.index_at(addr))
    }

    /// The first block of a range at which a search stops, or the range's end. `search` gets one
    /// area after the other, and returns an address within it, or else the area's end.
    pub fn find(&self, indexes: Range<u32>, mut search: impl FnMut(Range<u64>) -> u64) -> u32 {
        let end = indexes.end;
        self.pieces(indexes)
            .find_map(|piece| piece.index_at(search(piece.area())))
            .unwrap_or(end)
    }
}

/// The encoding of a [`Member`].
#[derive(Serialize, Deserialize)]
#[serde(rename = "Member")]
pub(super) struct StoredMember {
    disk: DiskId,
    base: u64,
    state: MemberState,
}

impl From<Member> for StoredMember {
    fn from(Member { disk, map, state }: Member) -> StoredMember {
        let base = map.base;
        StoredMember { disk, base, state }
    }
}

impl From<StoredMember> for Member {
    fn from(StoredMember { disk, base, state }: StoredMember) -> Member {
        let map = CopyMap::contiguous(base);
        Member { disk, map, state }
    }
}

/// The section of the configuration for the scattered copies.
#[derive(Default, Serialize, Deserialize)]
pub struct StoredMaps(Vec<(MirrorId, DiskId, Runs)>);

impl StoredMaps {
    pub(super) fn of(config: &Config) -> StoredMaps {
        let mut all = Vec::new();
        for (id, mirror) in config.mirrors_with_places() {
            for copy in &mirror.members {
                if let MapForm::Scattered(runs) = copy.map.form() {
                    all.push((*id, copy.disk, runs.clone()));
                }
            }
        }
        StoredMaps(all)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Gives the decoded members their runs.
    pub(super) fn apply_to(self, config: &mut Config) {
        for (mirror, disk, runs) in self.0 {
            let mirror = config.mirror_with_places_mut(mirror);
            let mut copies = mirror.into_iter().flat_map(|mirror| &mut mirror.members);
            if let Some(copy) = copies.find(|copy| copy.disk == disk) {
                copy.map.runs = Some(Arc::new(runs));
            }
        }
    }
}

impl Config {
    /// All mirrors whose members have maps.
    fn mirrors_with_places(&self) -> impl Iterator<Item = (&MirrorId, &MirrorInfo)> {
        self.mirrors.iter().chain(self.kept_copies.infos())
    }

    /// The number of runs in all scattered copies.
    pub(super) fn count_runs(&self) -> usize {
        let copies = self
            .mirrors_with_places()
            .flat_map(|(_, mirror)| &mirror.members);
        let runs = copies.filter_map(|copy| copy.map.runs.as_ref());
        runs.map(|runs| runs.all.len()).sum()
    }

    fn mirror_with_places_mut(&mut self, id: MirrorId) -> Option<&mut MirrorInfo> {
        let in_use = self.mirrors.get_mut(&id);
        in_use.or_else(|| self.kept_copies.info_mut(id))
    }
}

impl Member {
    /// What this copy of a mirror with `blocks` blocks leaves on its disk when it goes.
    pub(super) fn waste(&self, mirror: MirrorId, blocks: u32) -> Vec<(DiskId, Waste)> {
        let waste = |piece: Piece| Waste {
            mirror,
            base: piece.first_addr,
            blocks: piece.blocks,
        };
        let pieces = self.map.pieces(0..blocks);
        pieces.map(|piece| (self.disk, waste(piece))).collect()
    }
}

impl MirrorInfo {
    /// Whether both have the same copies in the same states, wherever their blocks lie by now.
    #[must_use]
    pub fn has_same_copies(&self, other: &MirrorInfo) -> bool {
        let identify = |copy: &Member| (copy.disk, copy.map.id(), copy.state);
        let ours = self.members.iter().map(identify);
        let theirs = other.members.iter().map(identify);
        self.fs == other.fs && self.blocks == other.blocks && ours.eq(theirs)
    }
}

impl Waste {
    /// Its blocks on the disk.
    #[must_use]
    pub fn area(&self) -> Range<u64> {
        self.base..self.base + u64::from(self.blocks)
    }

    /// Numbers its blocks from 0 on, for the writes that clear them.
    #[must_use]
    pub fn map(&self) -> CopyMap {
        CopyMap::contiguous(self.base)
    }
}

#[cfg(test)]
mod tests;
