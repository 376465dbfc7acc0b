//! Decides how many empty mirrors a file system keeps, and when its growth should wait for cleared
//! space.

use crate::VecSet;
use crate::config::{Applied, Config, REGION};
use crate::ids::{FsId, MirrorId};

/// With space for this many extensions, the next one can choose its places freely.
const AMPLE: u64 = 2;

impl Config {
    /// Like [`Config::space_for`], once the moves in progress have ended, and the nodes have
    /// cleared the areas of former copies.
    pub fn space_soon_for(&self, fs: FsId) -> u64 {
        if !self.is_zeroing() && self.placement.moves.is_empty() {
            return self.space_for(fs);
        }

        let mut soon = self.clone();
        for (_, disk) in soon.disks.iter_mut().filter(|(id, _)| self.serves(**id)) {
            disk.waste.clear();
        }
        for (id, going) in self
            .placement
            .moves
            .iter()
            .filter(|(_, going)| self.serves(going.from) && self.serves(going.to))
        {
            let mirror = soon
                .mirrors
                .get_mut(id)
                .filter(|mirror| mirror.members.iter().any(|copy| self.is_current(copy)));
            if let Some(mirror) = mirror {
                mirror.members.retain(|copy| copy.disk != going.from);
            }
        }

        soon.space_for(fs)
    }

    /// Whether an extension should wait for the zeroing. It would otherwise make tiny mirrors from
    /// the first cleared areas, or use up the partners of a node that clears slowly.
    pub fn is_early_to_extend(&self, fs: FsId) -> bool {
        let reach = |config: &Config| config.size_of(fs) + config.space_soon_for(fs);
        if !self.is_zeroing() {
            return false;
        }

        let (mirrors, regions) = self.extension(self.size_of(fs));
        let is_scarce = self.space_for(fs)
            < self
                .space_soon_for(fs)
                .min(AMPLE * mirrors * regions * REGION);
        let mut extended = self.clone();
        is_scarce
            || super::growth(self, fs).is_some_and(|growth| {
                extended.apply(&growth) == Applied::Ok && reach(&extended) < reach(self)
            })
    }

    /// Selects the empty mirrors that a file system gives back by itself.
    ///
    /// It keeps as much as its next extension would bring, so that it does not shrink and grow in
    /// turn. It keeps nothing while others need the space.
    pub fn dispensable(&self, fs: FsId, mut empty: VecSet<MirrorId>) -> VecSet<MirrorId> {
        let is_needed = self.lacking().next().is_some()
            || self
                .filesystems
                .keys()
                .any(|id| *id != fs && self.runs_short(*id));
        let (mirrors, regions) =
            self.extension(self.size_of(fs).saturating_sub(self.blocks_in(&empty)));
        let mut reserve = if is_needed {
            0
        } else {
            mirrors * regions * REGION
        };

        while reserve > 0
            && let Some(kept) = empty.pop_first()
        {
            reserve = reserve.saturating_sub(self.blocks_in(&[kept].into()));
        }
        empty
    }

    /// Whether the pool lacks the space for a file system's next extension.
    fn runs_short(&self, fs: FsId) -> bool {
        let (mirrors, regions) = self.extension(self.size_of(fs));
        self.allowed_regions(fs).is_some_and(|allowed| {
            self.space_soon_for(fs) / REGION < allowed.min(mirrors * regions)
        })
    }
}
