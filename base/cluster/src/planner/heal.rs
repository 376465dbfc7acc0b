//! Creates the copies that mirrors lack, and parts copies that share a failure domain.

use super::draft::Draft;
use crate::VecMap;
use crate::config::CopyRole;
use crate::ids::{DiskId, MirrorId};
use std::cmp::Reverse;

impl Draft {
    /// Heals first, and then drains. Large mirrors come first, because small ones fit the gaps that
    /// they leave. Returns the mirrors that have found no place, each with the disks of its copies.
    pub(super) fn heal(&mut self) -> Vec<(MirrorId, Vec<DiskId>)> {
        let mut lacking = Vec::from_iter(self.config.mirrors.keys().copied());
        lacking.retain(|id| self.lacks_regular_copies(*id));
        lacking.sort_by_cached_key(|id| {
            let config = &self.config;
            let mirror = &self.config.mirrors[id];
            let exist = config.count_copies(mirror, |copy| {
                config.stays(copy.disk) || config.is_current(copy)
            });
            let stay = config.count_copies(mirror, |copy| config.stays(copy.disk));
            Reverse((
                config.wanted(mirror).saturating_sub(exist),
                config.wanted(mirror).saturating_sub(stay),
                mirror.backed_blocks(),
            ))
        });

        let mut homeless = Vec::new();
        for id in lacking {
            let mut kept = self.kept(id, &VecMap::new());
            let mirror = &self.config.mirrors[&id];
            let wanted = self.config.wanted(mirror);
            let before = kept.len();
            if mirror
                .members
                .iter()
                .any(|copy| self.config.is_current(copy))
            {
                kept.retain(|disk| {
                    !mirror
                        .members
                        .iter()
                        .any(|copy| copy.disk == *disk && self.is_void(id, copy))
                });
            }

            let voids = before - kept.len();
            while kept.len() < wanted {
                if let Some(disk) = self.keep_stand_in(id, &kept) {
                    kept.push(disk);
                    continue;
                }

                let Some(place) = self.place(&self.space, id, &kept, |_| true) else {
                    // A void copy may come back, so it is not worth other moves.
                    homeless.extend((kept.len() + voids < wanted).then_some((id, kept)));
                    break;
                };
                kept.push(place.disk);
                self.add_copy(id, place, CopyRole::Missing);
            }
        }

        homeless
    }

    fn lacks_regular_copies(&self, id: MirrorId) -> bool {
        let config = &self.config;
        let mirror = &config.mirrors[&id];
        let count = config.count_copies(mirror, |copy| {
            let is_regular = !config.stand_ins.contains(id, copy.disk);
            is_regular && config.stays(copy.disk) && !self.is_void(id, copy)
        });
        count < config.wanted(mirror) && !config.is_stranded(mirror)
    }

    /// Moves a copy of each mirror that can gain a domain.
    pub(super) fn spread(&mut self) {
        let spreads = &self.config.placement.spreads;
        let crowded = self
            .config
            .mirrors
            .iter()
            .filter(|(_, mirror)| spreads.contains_key(&mirror.fs) && self.is_settled(mirror));
        let crowded: Vec<_> = crowded
            .filter(|(_, mirror)| !self.config.is_spread(mirror))
            .map(|(id, m)| (*id, m.clone()))
            .collect();

        for (id, mirror) in crowded {
            // Each move takes space from writers until it ends.
            if self.config.placement.moves.len() >= self.config.disks.len() {
                return;
            }

            let mut all: Vec<DiskId> = mirror.members.iter().map(|copy| copy.disk).collect();
            let before = self.domains_of(&mirror, &all).len();
            let free_space = self.space.by_node();
            all.sort_by_key(|disk| free_space.get(&self.config.disks[disk].node));

            let gains = |from: &DiskId| {
                let place = self.place_move(&self.space, id, *from, |_| true)?;
                let after: Vec<DiskId> = all
                    .iter()
                    .map(|disk| if disk == from { place.disk } else { *disk })
                    .collect();
                (self.domains_of(&mirror, &after).len() > before).then_some((place, *from))
            };
            if let Some((place, from)) = all.iter().find_map(gains) {
                self.add_copy(id, place, CopyRole::Replaces(from));
            }
        }
    }
}
