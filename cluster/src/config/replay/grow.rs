//! Gives file systems their mirrors, and changes their number of copies.

use super::layout::{self, Free, Planned};
use crate::config::{Applied, Config, FsInfo, REGION, capacity, refuse};
use crate::ids::{FsId, NodeId, REGION_BLOCKS};
use crate::{VecMap, VecSet};
use std::cmp::Reverse;

/// A new mirror has at least this part of an average disk. Smaller ones would make the
/// configuration large.
const PARTS_MAX: u64 = 256;
/// A new mirror has at most this part. Larger ones would keep much unused space from other file
/// systems.
const PARTS_MIN: u64 = 16;

impl Config {
    /// The free regions of each node that has disks.
    pub(in crate::config) fn space_of_nodes(&self) -> VecMap<NodeId, u64> {
        let mut free_space = VecMap::new();
        for free in layout::free_space_on(self, |disk| self.is_pooled(disk)) {
            *free_space.entry(free.node).or_default() += free.regions;
        }
        free_space
    }

    /// The number of blocks that a file system can still take from the pool.
    fn old_space_for(&self, fs: FsId) -> u64 {
        let Some(allowed) = self.allowed_regions(fs) else {
            return 0;
        };
        let Some(info) = self.filesystems.get(&fs) else {
            return 0;
        };
        let free_space = self.space_of_nodes();
        // A cluster that has lost too many disks keeps working, with fewer copies.
        allowed.min(capacity(
            &free_space,
            usize::from(info.copies).min(free_space.len()),
        )) * REGION
    }

    /// The number of mirrors by which a file system of this many blocks grows, and the number of
    /// regions in each.
    pub(crate) fn old_extension(&self, blocks: u64) -> (u64, u64) {
        let (disks, average) = self.average_disk();
        (
            disks,
            (blocks / REGION / disks)
                .clamp(average / PARTS_MAX, average / PARTS_MIN)
                .clamp(1, layout::AREA_REGIONS_MAX),
        )
    }

    /// Adds as many mirrors as there are disks, so that all disks share the work. This doubles a
    /// small file system.
    pub(in crate::config) fn extend(&mut self, fs: FsId) -> Result<(), Applied> {
        let next = self.epoch.next();
        let before = self.size_of(fs);
        let (disks, regions) = self.old_extension(before);
        self.heal_all(self.neediest_first());

        let copies = usize::from(self.filesystem(fs)?.copies);
        for left in (1..=disks).rev() {
            let Some(planned) = self.plan_mirror(
                copies,
                regions.min((self.old_space_for(fs) / REGION).div_ceil(left)),
            ) else {
                break;
            };
            let added = self.add_mirrors(fs, vec![planned]);
            self.filesystem(fs)?.mirrors.extend(added);
        }

        self.epoch = next;
        if self.size_of(fs) > before {
            Ok(())
        } else {
            Err(refuse("the pool has no room for this file system"))
        }
    }

    /// Places a mirror of up to `regions` on the nodes with the most space, running ones first.
    pub(in crate::config) fn plan_mirror(&self, copies: usize, regions: u64) -> Option<Planned> {
        let free_space = self.space_of_nodes();
        let mut nodes = VecSet::new();
        let mut free: Vec<Free> = layout::free_space_on(self, |disk| self.is_pooled(disk));
        let fills = self.fills();

        // A copy on the emptiest disk of its node does not have to move later.
        let emptiness = |piece: &Free| {
            (self.can_shrink() && piece.regions >= regions).then(|| Reverse(fills.of(piece.disk)))
        };
        free.sort_by_key(|piece| {
            Reverse((
                self.serves(piece.disk),
                free_space[&piece.node],
                emptiness(piece),
                piece.regions,
            ))
        });

        free.retain(|piece| piece.regions > 0 && nodes.insert(piece.node));
        let (chosen, others) = free.split_at_checked(copies.min(free_space.len()))?;
        // A larger mirror would leave the next node with space that has no partner.
        let next = others
            .iter()
            .find(|piece| self.serves(piece.disk))
            .map_or(0, |piece| free_space[&piece.node]);
        let most = capacity(&free_space, chosen.len())
            .saturating_sub(next)
            .max(1);
        let regions = chosen
            .iter()
            .map(|piece| piece.regions)
            .min()?
            .min(regions)
            .min(most);
        let areas = chosen
            .iter()
            .map(|piece| (piece.disk, piece.base))
            .collect();

        (regions > 0 && self.serves(chosen[0].disk)).then_some(Planned {
            blocks: regions as u32 * REGION_BLOCKS,
            areas,
        })
    }

    pub(in crate::config) fn set_copies(&mut self, fs: FsId, copies: u8) -> Result<(), Applied> {
        let next = self.epoch.next();
        let before = std::mem::replace(&mut self.filesystem(fs)?.copies, copies);
        if copies == 0 {
            return Err(refuse(
                "a file system needs at least one copy of every block",
            ));
        }
        if self.is_planned() {
            self.epoch = next;
            return Ok(());
        }

        for mirror in self.filesystem(fs)?.mirrors.clone() {
            while self.has_surplus(mirror) {
                self.drop_worst_copy(mirror);
            }
        }

        self.heal_all(self.neediest_first());
        if copies > before && self.lacking().any(|mirror| self.mirrors[&mirror].fs == fs) {
            let zeroing = self.zeroing_advice();
            return Err(refuse(format!(
                "{copies} copies need room on {copies} running nodes; add a node or disks{zeroing}"
            )));
        }

        self.shed();
        self.epoch = next;
        Ok(())
    }

    pub(in crate::config) fn fs_create(
        &mut self,
        name: &str,
        uuid: [u8; 16],
        copies: u8,
        blocks: Option<u64>,
    ) -> Result<Applied, Applied> {
        self.check_fs_name(name)?;
        let plan = layout::plan(self, copies, blocks).map_err(refuse)?;
        let fs = FsId(self.next.fs);
        self.next.fs += 1;

        let mirrors = self.add_mirrors(fs, plan);
        self.filesystems.insert(
            fs,
            FsInfo {
                name: name.to_owned(),
                uuid,
                copies,
                mirrors,
                formatted: false,
            },
        );
        Ok(Applied::Fs(fs))
    }

    pub(in crate::config) fn fs_grow(
        &mut self,
        fs: FsId,
        known: u32,
        blocks: Option<u64>,
    ) -> Result<Applied, Applied> {
        let info = self.filesystems.get(&fs).filter(|info| info.formatted);
        let info = info.ok_or_else(|| refuse(format!("there is no file system {fs}")))?;
        if info.mirrors.len() != known as usize {
            return Ok(Applied::Ok);
        }
        if self.can_heal() {
            return Err(refuse(
                "the cluster needs the free space for missing copies first; try again in a minute",
            ));
        }

        let plan = layout::plan(self, info.copies, blocks).map_err(refuse)?;
        let mirrors = self.add_mirrors(fs, plan);
        if let Some(info) = self.filesystems.get_mut(&fs) {
            info.mirrors.extend(mirrors);
        }

        self.epoch = self.epoch.next();
        Ok(Applied::Ok)
    }
}
