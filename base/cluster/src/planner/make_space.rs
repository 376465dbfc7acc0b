//! Moves copies away, so that a copy without a place gets one.
//!
//! The pool can have free space only on nodes that have a copy already, or only in gaps that are
//! too small. The planner then empties a *window* on a suitable disk. After the moves and the
//! zeroing, an ordinary heal finds it.
//!
//! Invariant: a round begins only after the last one has ended, and each round lets a mirror heal.
//! So the rounds end.

use super::draft::{Draft, regions_of, regions_on_disk};
use crate::config::{PlanStep, REGION};
use crate::ids::{DiskId, MirrorId};
use crate::{VecMap, VecSet};
use std::ops::Range;

/// The maximum number of windows that one round empties.
const WINDOWS_MAX: usize = 32;
/// The maximum number of windows to try for one copy.
const TRIES_MAX: usize = 64;

/// An area in use, with its mirror if the copy can move.
type Area = (Range<u64>, Option<MirrorId>);

struct Window {
    /// The number of regions that must move.
    cost: u64,
    disk: DiskId,
    regions: Range<u64>,
    mirrors: Vec<MirrorId>,
}

impl Draft {
    pub(super) fn make_space(&mut self, homeless: &[(MirrorId, Vec<DiskId>)]) {
        let config = &self.config;
        let is_moving = config.placement.moves.iter().any(|(id, going)| {
            config.serves(going.to)
                && config.mirrors[id].members.len() > config.wanted(&config.mirrors[id])
        });
        if homeless.is_empty() || is_moving || config.is_zeroing() {
            return;
        }

        let mut areas = self.areas();
        let mut hopeless = VecSet::new();
        let mut emptied = 0;
        for (id, kept) in homeless {
            let need = (regions_of(&self.config.mirrors[id]), self.nodes_of(kept));
            if emptied == WINDOWS_MAX || hopeless.contains(&need) {
                continue;
            }

            match self
                .windows(*id, kept, &areas)
                .into_iter()
                .take(TRIES_MAX)
                .find(|window| self.empty(window))
            {
                Some(window) => {
                    areas
                        .entry(window.disk)
                        .or_default()
                        .push((window.regions, None));
                    emptied += 1;
                }
                None => {
                    hopeless.insert(need);
                }
            }
        }
    }

    fn areas(&self) -> VecMap<DiskId, Vec<Area>> {
        let mut areas = VecMap::<DiskId, Vec<Area>>::new();
        for (id, mirror) in &self.config.mirrors {
            for copy in &mirror.members {
                let can_move = self.is_settled(mirror)
                    && self
                        .place_move(&self.space, *id, copy.disk, |_| true)
                        .is_some();
                for regions in regions_on_disk(mirror, copy) {
                    let on_disk = areas.entry(copy.disk).or_default();
                    on_disk.push((regions, can_move.then_some(*id)));
                }
            }
        }

        // No node is clearing now, so all waste stays for a while.
        for (id, disk) in &self.config.disks {
            for area in &disk.waste {
                let regions = area.base / REGION..(area.base + u64::from(area.blocks)) / REGION;
                areas.entry(*id).or_default().push((regions, None));
            }
        }

        areas
    }

    /// The windows that would give a mirror a place, the cheapest first.
    fn windows(
        &self,
        id: MirrorId,
        kept: &[DiskId],
        areas: &VecMap<DiskId, Vec<Area>>,
    ) -> Vec<Window> {
        let size = regions_of(&self.config.mirrors[&id]);
        let nodes = self.nodes_of(kept);
        let mut windows = Vec::new();
        for (disk, pool_disk) in self.space.0.iter().filter(|(disk, pool_disk)| {
            !nodes.contains(&pool_disk.node) && self.config.can_take(**disk, id)
        }) {
            let Some(areas) = areas.get(disk) else {
                continue;
            };

            let starts: VecSet<u64> = areas
                .iter()
                .flat_map(|(area, _)| [area.start, area.end])
                .chain([0])
                .collect();
            for regions in starts
                .into_iter()
                .map(|start| start..start + size)
                .filter(|regions| regions.end <= pool_disk.size)
            {
                let inside = || {
                    areas
                        .iter()
                        .filter(|(area, _)| area.start < regions.end && regions.start < area.end)
                };
                let cost = inside().map(|(area, _)| area.end - area.start).sum();
                if let Some(mirrors) = inside().map(|(_, mirror)| *mirror).collect() {
                    windows.push(Window {
                        cost,
                        disk: *disk,
                        regions,
                        mirrors,
                    });
                }
            }
        }

        windows.sort_by_key(|window| (window.cost, window.mirrors.len()));
        windows
    }

    /// Whether a step of this plan puts a copy into a window.
    fn fills(&self, step: &PlanStep, window: &Window) -> bool {
        let PlanStep::AddCopy {
            mirror, disk, base, ..
        } = step
        else {
            return false;
        };
        let start = base / REGION;
        let size = regions_of(&self.config.mirrors[mirror]);
        *disk == window.disk && start < window.regions.end && window.regions.start < start + size
    }

    /// Moves all copies out of a window, or none. Nothing else in this plan uses the window
    /// afterwards.
    fn empty(&mut self, window: &Window) -> bool {
        if self.steps.iter().any(|step| self.fills(step, window)) {
            return false;
        }

        let mut space = self.space.clone();
        let mut places = Vec::new();
        for id in &window.mirrors {
            let mirror = &self.config.mirrors[id];
            let place = self
                .is_settled(mirror)
                .then(|| self.place_move(&space, *id, window.disk, |_| true))
                .flatten();
            let Some((disk, start)) = place else {
                return false;
            };
            space.take(disk, start..start + regions_of(mirror));
            places.push((*id, (disk, start)));
        }

        for (id, place) in places {
            self.add_copy(id, place, Some(window.disk));
        }
        self.space.take(window.disk, window.regions.clone());
        true
    }
}
