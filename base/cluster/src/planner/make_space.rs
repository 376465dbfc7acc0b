//! Moves copies away, so that a copy without a place gets one.
//!
//! The pool can have free space only on nodes that have a copy already. The planner then empties a
//! *window* on a suitable disk. After the moves and the zeroing, an ordinary heal finds it. A
//! window may have several parts, unless the cluster cannot scatter the copy: below
//! `Level::GUARDS`, and if the maps have no space.
//!
//! Invariant: a round begins only after the last one has ended, and each round lets a mirror heal.
//! So the rounds end.

use super::draft::{Draft, regions_of};
use super::space::{PoolDisk, regions_on_disk};
use crate::config::{CopyRole, PlanStep, REGION};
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
    parts: Vec<Range<u64>>,
    mirrors: Vec<MirrorId>,
}

fn overlap(a: &Range<u64>, b: &Range<u64>) -> bool {
    a.start < b.end && b.start < a.end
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
                    let on_disk = areas.entry(window.disk).or_default();
                    on_disk.extend(window.parts.into_iter().map(|part| (part, None)));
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
                for regions in regions_on_disk(mirror, &copy.map) {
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

            windows.extend(self.scattered_window(*disk, pool_disk, areas, size));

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
                let inside = areas.iter().filter(|(area, _)| overlap(area, &regions));
                if let Some(mirrors) = inside.map(|(_, mirror)| *mirror).collect() {
                    windows.push(self.window(*disk, vec![regions], mirrors));
                }
            }
        }

        windows.sort_by_key(|window| (window.cost, window.mirrors.len()));
        windows
    }

    /// A scattered copy may reach into a window more than once, and moves as a whole.
    fn window(&self, disk: DiskId, parts: Vec<Range<u64>>, mut mirrors: Vec<MirrorId>) -> Window {
        let mut seen = VecSet::new();
        mirrors.retain(|id| seen.insert(*id));
        let sizes = mirrors
            .iter()
            .map(|id| regions_of(&self.config.mirrors[id]));
        Window {
            cost: sizes.sum(),
            disk,
            parts,
            mirrors,
        }
    }

    /// The gaps of a disk, with the places of as few regions of copies as `size` needs beside them.
    fn scattered_window(
        &self,
        disk: DiskId,
        pool_disk: &PoolDisk,
        areas: &[Area],
        size: u64,
    ) -> Option<Window> {
        let size_of = |id: &MirrorId| regions_of(&self.config.mirrors[id]);
        let movable = VecSet::from_iter(areas.iter().filter_map(|(_, mirror)| *mirror));
        let mut movable = Vec::from_iter(movable);
        // An earlier window of this plan may have claimed some.
        movable.retain(|id| self.is_settled(&self.config.mirrors[id]));
        movable.sort_by_key(size_of);

        let mut mirrors = Vec::new();
        let mut vacated = 0;
        let lacking = size.saturating_sub(pool_disk.in_gaps());
        while vacated < lacking {
            let enough = movable
                .iter()
                .position(|id| vacated + size_of(id) >= lacking);
            let next = movable.remove(enough.or(movable.len().checked_sub(1))?);
            vacated += size_of(&next);
            mirrors.push(next);
        }

        let mut parts = pool_disk.largest_gaps(size.saturating_sub(vacated))?;
        let moving = areas
            .iter()
            .filter(|(_, id)| id.is_some_and(|id| mirrors.contains(&id)));
        parts.extend(moving.map(|(area, _)| area.clone()));
        let is_useful = !mirrors.is_empty() && parts.len() <= self.spare_runs();
        is_useful.then(|| self.window(disk, parts, mirrors))
    }

    /// Whether a step of this plan puts a copy into a window.
    fn fills(&self, step: &PlanStep, window: &Window) -> bool {
        let Some(copy) = step.new_copy().filter(|copy| copy.disk == window.disk) else {
            return false;
        };
        let taken = regions_on_disk(&self.config.mirrors[&copy.mirror], &copy.map);
        taken
            .iter()
            .any(|area| window.parts.iter().any(|part| overlap(area, part)))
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
            let Some(place) = place else {
                return false;
            };
            space.take_copy(mirror, place.disk, &place.map);
            places.push((*id, place));
        }

        for (id, place) in places {
            self.add_copy(id, place, CopyRole::Replaces(window.disk));
        }
        for part in &window.parts {
            self.space.take(window.disk, part.clone());
        }
        true
    }
}
