//! Takes empty mirrors back into the pool, and decides how many a file system keeps.
//!
//! Invariants:
//! - A file system keeps its first mirror, which has the superblock.
//! - A release takes effect only in the epoch for which the nodes have given their promises, and it ends that epoch.
//!
//! Excludes: the proof that a mirror is empty (`sld`), and the time of a release (`tools`).

use super::pool::REGION;
use super::{Config, MemberState};
use crate::ids::{Epoch, FsId, MirrorId};
use std::collections::BTreeSet;

/// With room for this many extensions, the next one can choose its places freely.
const AMPLE: u64 = 2;

impl Config {
    /// The mirrors that a file system can give back if they are empty. Every copy must be able to confirm that.
    #[must_use]
    pub fn releasable(&self, fs: FsId) -> BTreeSet<MirrorId> {
        let info = self.filesystems.get(&fs).filter(|info| info.formatted && self.limit_of(fs).is_some());
        let is_settled = |id: &MirrorId| {
            let mut copies = self.mirrors.get(id).into_iter().flat_map(|mirror| &mirror.members);
            !self.has_reverted(*id) && copies.all(|copy| copy.state == MemberState::InSync && self.serves(copy.disk))
        };
        info.into_iter().flat_map(|info| &info.mirrors).skip(1).copied().filter(is_settled).collect()
    }

    /// Whether a mirror once existed, and has gone back to the pool.
    #[must_use]
    pub fn is_released(&self, mirror: MirrorId) -> bool {
        (1..self.next.mirror).contains(&mirror.0) && !self.mirrors.contains_key(&mirror)
    }

    /// The number of blocks in these mirrors.
    #[must_use]
    pub fn blocks_in(&self, mirrors: &BTreeSet<MirrorId>) -> u64 {
        mirrors.iter().filter_map(|id| self.mirrors.get(id)).map(|mirror| u64::from(mirror.blocks)).sum()
    }

    /// Like [`Config::room_for`], once the nodes have cleared the areas of former copies.
    #[must_use]
    pub fn room_soon_for(&self, fs: FsId) -> u64 {
        if !self.is_clearing() {
            return self.room_for(fs);
        }
        let mut cleared = self.clone();
        cleared.disks.iter_mut().filter(|(id, _)| self.serves(**id)).for_each(|(_, disk)| disk.waste.clear());
        cleared.room_for(fs)
    }

    /// Whether an extension should wait for the clearing. It would otherwise make tiny mirrors from the first cleared areas, or
    /// use up the partners of a node that clears slowly.
    #[must_use]
    pub fn is_early_to_extend(&self, fs: FsId) -> bool {
        let reach = |config: &Config| config.size_of(fs) + config.room_soon_for(fs);
        if !self.is_clearing() {
            return false;
        }
        let (mirrors, regions) = self.extension(self.size_of(fs));
        let is_scarce = self.room_for(fs) < self.room_soon_for(fs).min(AMPLE * mirrors * regions * REGION);
        let mut extended = self.clone();
        is_scarce || (extended.extend(fs).is_ok() && reach(&extended) < reach(self))
    }

    /// Whether any node is clearing the area of a former copy.
    pub(super) fn is_clearing(&self) -> bool {
        self.disks.iter().any(|(id, disk)| self.serves(*id) && !disk.waste.is_empty())
    }

    /// Selects the empty mirrors that a file system gives back by itself.
    ///
    /// It keeps as much as its next extension would bring, so that it does not shrink and grow in turn. It keeps nothing while
    /// others need the space.
    #[must_use]
    pub fn dispensable(&self, fs: FsId, mut empty: BTreeSet<MirrorId>) -> BTreeSet<MirrorId> {
        let is_needed = self.lacking().next().is_some() || self.filesystems.keys().any(|id| *id != fs && self.runs_short(*id));
        let (mirrors, regions) = self.extension(self.size_of(fs).saturating_sub(self.blocks_in(&empty)));
        let mut reserve = if is_needed { 0 } else { mirrors * regions * REGION };
        while reserve > 0
            && let Some(kept) = empty.pop_first()
        {
            reserve = reserve.saturating_sub(self.blocks_in(&[kept].into()));
        }
        empty
    }

    /// Whether the pool lacks the room for a file system's next extension.
    fn runs_short(&self, fs: FsId) -> bool {
        let (mirrors, regions) = self.extension(self.size_of(fs));
        self.allowed_regions(fs).is_some_and(|allowed| self.room_soon_for(fs) / REGION < allowed.min(mirrors * regions))
    }

    pub(super) fn release(&mut self, epoch: Epoch, mirrors: &BTreeSet<MirrorId>) {
        if epoch != self.epoch {
            return;
        }
        let gone: Vec<MirrorId> = self.filesystems.keys().flat_map(|fs| &self.releasable(*fs) & mirrors).collect();
        for fs in self.filesystems.values_mut() {
            fs.mirrors.retain(|mirror| !gone.contains(mirror));
        }
        self.discard(gone);
    }
}
