//! Gives file systems their mirrors, and changes their number of copies.

use super::layout;
use crate::config::areas::{AREA_REGIONS_MAX, Free, Planned, free_space_on};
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
    pub(super) fn space_of_nodes(&self) -> VecMap<NodeId, u64> {
        let mut free_space = VecMap::new();
        for free in free_space_on(self, |disk| self.is_pooled(disk)) {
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
    pub(super) fn old_extension(&self, blocks: u64) -> (u64, u64) {
        let (disks, average) = self.average_disk();
        (
            disks,
            (blocks / REGION / disks)
                .clamp(average / PARTS_MAX, average / PARTS_MIN)
                .clamp(1, AREA_REGIONS_MAX),
        )
    }

    /// Adds as many mirrors as there are disks, so that all disks share the work. This doubles a
    /// small file system.
    pub(in crate::config::legacy) fn extend(&mut self, fs: FsId) -> Result<(), Applied> {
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
    pub(super) fn plan_mirror(&self, copies: usize, regions: u64) -> Option<Planned> {
        let free_space = self.space_of_nodes();
        let mut nodes = VecSet::new();
        let mut free: Vec<Free> = free_space_on(self, |disk| self.is_pooled(disk));
        let fills = self.fills();

        // A copy on the emptiest disk of its node does not have to move later.
        let emptiness = |piece: &Free| {
            (self.has_siblings() && piece.regions >= regions).then(|| Reverse(fills.of(piece.disk)))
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

    /// Drops and adds copies after a file system has got another number of them, in the epoch that
    /// has just begun. The caller must discard the configuration after an error.
    pub(in crate::config::legacy) fn follow_copies(
        &mut self,
        before: &Config,
        fs: FsId,
    ) -> Result<(), Applied> {
        let copies = self.filesystem(fs)?.copies;

        for mirror in self.filesystem(fs)?.mirrors.clone() {
            while self.has_surplus(mirror) {
                self.drop_worst_copy(mirror);
            }
        }

        self.heal_in_order(self.neediest_first(), self.epoch);
        let has_more = copies > before.filesystems[&fs].copies;
        if has_more
            && self
                .old_lacking()
                .any(|mirror| self.mirrors[&mirror].fs == fs)
        {
            let zeroing = self.zeroing_advice();
            return Err(refuse(format!(
                "{copies} copies need room on {copies} running nodes; add a node or disks{zeroing}"
            )));
        }

        self.shed();
        Ok(())
    }

    pub(in crate::config::legacy) fn fs_create(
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

    pub(in crate::config::legacy) fn create_pooled(
        &mut self,
        name: &str,
        uuid: [u8; 16],
        copies: u8,
        limit: Option<u64>,
    ) -> Result<Applied, Applied> {
        self.check_fs_name(name)?;
        layout::plan(self, copies, Some(1)).map_err(refuse)?;
        let fs = FsId(self.next.fs);
        self.next.fs += 1;

        let info = FsInfo {
            name: name.to_owned(),
            uuid,
            copies,
            mirrors: Vec::new(),
            formatted: false,
        };
        self.filesystems.insert(fs, info);
        self.pool.limits.insert(fs, limit);
        self.extend(fs)?;
        Ok(Applied::Fs(fs))
    }

    pub(in crate::config::legacy) fn fs_grow(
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
