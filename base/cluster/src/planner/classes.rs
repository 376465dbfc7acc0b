//! Keeps copies in the class that their file system has chosen.
//!
//! Invariants:
//! - A class never costs a mirror a copy or a failure domain. Disks of the other class stand in.
//! - Each move here leaves one misplaced copy fewer. So these moves end.

use super::draft::{CopyPlace, Draft};
use super::space::Space;
use crate::VecSet;
use crate::config::{Class, Config, CopyRole, Part};
use crate::ids::{DiskId, MirrorId, NodeId};
use std::cmp::Reverse;

impl Space {
    /// The disks of a class, or all of them.
    pub(super) fn in_class(&self, config: &Config, class: Option<Class>) -> Space {
        let mut space = self.clone();
        space.0.retain(|disk, _| config.is_in_class(*disk, class));
        space
    }

    /// The disks for the new mirrors of a part. If its class has fewer running domains than the
    /// file system has copies, other disks stand in for exactly the missing ones. So the rest of
    /// the class still limits the growth.
    pub(super) fn for_part(&self, config: &Config, part: Part) -> Space {
        let class = config.class_for(part);
        let info = config.filesystems.get(&part.fs);
        let Some(info) = info.filter(|_| class.is_some()) else {
            return self.clone();
        };

        let copies = usize::from(info.copies);
        let whole = self.domain_space(config, part.fs);
        let mut present = VecSet::<NodeId>::new();
        let mut running = VecSet::<NodeId>::new();
        for pool_disk in self.in_class(config, class).0.values() {
            let domain = whole.domains.get(&pool_disk.node).copied();
            present.extend(domain);
            running.extend(domain.filter(|_| pool_disk.serves));
        }

        let mut others = Vec::from_iter(whole.all.keys().copied());
        others.retain(|domain| !running.contains(domain));
        others.sort_by_key(|domain| Reverse((whole.serving[domain], whole.all[domain])));
        let mut substitutes = VecSet::new();
        for domain in others {
            let adds_running = running.len() < copies && whole.serving[&domain] > 0;
            let adds_copy = present.len() < copies && !present.contains(&domain);
            if adds_running {
                running.insert(domain);
            }
            if adds_running || adds_copy {
                present.insert(domain);
                substitutes.insert(domain);
            }
        }

        // An absent disk and its substitute must not both count as free space.
        let replaces_absent = !substitutes.is_empty() && running.len() >= copies;
        let mut space = self.clone();
        space.0.retain(|disk, pool_disk| {
            let domain = whole.domains.get(&pool_disk.node);
            let is_substitute = domain.is_some_and(|domain| substitutes.contains(domain));
            let is_replaced = replaces_absent && !pool_disk.serves;
            (is_substitute || config.is_in_class(*disk, class)) && !is_replaced
        });
        space
    }
}

impl Draft {
    /// Moves misplaced copies into their class, as far as it has space.
    pub(super) fn return_to_class(&mut self) {
        let misplaced = self.config.misplaced();
        let mut mirrors = Vec::from_iter(misplaced.iter().map(|(id, _)| *id));
        mirrors.dedup();
        // Small mirrors fit the gaps that large ones leave.
        mirrors.sort_by_key(|id| Reverse(self.config.mirrors[id].backed_blocks()));

        for id in mirrors {
            // Each move takes space from writers until it ends.
            if self.config.placement.moves.len() >= self.config.disks.len() {
                return;
            }
            if let Some((from, place)) = self.way_back(id) {
                self.add_copy(id, place, CopyRole::Replaces(from));
            }
        }
    }

    /// The misplaced copy of a mirror that can go to the node with the most space, and its place.
    fn way_back(&self, id: MirrorId) -> Option<(DiskId, CopyPlace)> {
        let mirror = &self.config.mirrors[&id];
        if !self.is_settled(mirror) {
            return None;
        }

        let class = self.config.wanted_class(id);
        let space = self.space.in_class(&self.config, class);
        let free_space = space.by_node();
        let disks = mirror.members.iter().map(|copy| copy.disk);
        disks
            .filter(|disk| !self.config.is_in_class(*disk, class))
            .filter_map(|from| Some((from, self.place_move(&space, id, from, |_| true)?)))
            .max_by_key(|(_, to)| free_space[&space.0[&to.disk].node])
    }
}

impl Config {
    /// Refuses a class whose disks cannot hold all copies of a part in different domains.
    pub(super) fn require_class(&self, part: Part) -> Result<(), String> {
        let Some(class) = self.class_for(part) else {
            return Ok(());
        };

        let copies = usize::from(self.filesystems[&part.fs].copies);
        let space = Space::of(self).in_class(self, Some(class));
        let running = space.0.values().filter(|pool_disk| pool_disk.serves);
        let domains = running.filter_map(|pool_disk| self.domain_of(part.fs, pool_disk.node));
        let found = VecSet::from_iter(domains).len();
        if found >= copies {
            return Ok(());
        }

        let lack = match self.placement.spreads.get(&part.fs) {
            _ if found == 0 => format!("no node that is up has a working disk of class {class}"),
            Some(key) => format!(
                "{copies} copies with spread={key} need working disks of class {class} under \
                 {copies} different labels, and the cluster has them under {found}"
            ),
            None => format!(
                "{copies} copies need working disks of class {class} on {copies} nodes that are \
                 up, and the cluster has them on {found}"
            ),
        };
        Err(format!(
            "{lack}: add such disks. If 'pulsar disk list' shows a wrong class, run 'pulsar disk \
             set DISK class={class}'"
        ))
    }
}
