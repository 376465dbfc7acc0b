//! Decides how many empty mirrors a file system keeps, and when its growth should wait for cleared
//! space.

use crate::VecSet;
use crate::config::{Applied, Config, Move, Part, Purpose, REGION};
use crate::ids::{FsId, MirrorId};
use std::borrow::Cow;

/// With space for this many extensions, the next one can choose its places freely.
const AMPLE: u64 = 2;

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
        if now < soon.min(AMPLE * mirrors * regions * REGION) {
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

    /// Whether a missing copy, a stand-in, a misplaced copy or another part could use the space of
    /// this part.
    fn is_space_needed(&self, part: Part) -> bool {
        let class = self.class_for(part);
        let competes = |other: &Part| {
            let wanted = self.class_for(*other);
            class.is_none() || wanted.is_none() || wanted == class
        };
        let mut parts = self.filesystems.keys().flat_map(|fs| self.parts_of(*fs));
        let mut copies = self.mirrors.values().flat_map(|mirror| &mirror.members);

        self.lacking().next().is_some()
            || copies.any(|copy| !self.serves(copy.disk))
            || self.misplaced_blocks().keys().any(competes)
            || parts.any(|other| other != part && competes(&other) && self.runs_short(other))
    }

    /// Whether its class lacks the space for a part's next extension.
    fn runs_short(&self, part: Part) -> bool {
        let (mirrors, regions) = self.extension(part, self.size_of_part(part));
        self.allowed_regions(part.fs).is_some_and(|allowed| {
            self.soon().space_in_class_for(part) / REGION < allowed.min(mirrors * regions)
        })
    }
}
