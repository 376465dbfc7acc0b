//! Adds mirrors to a file system, and sets its number of copies.
//!
//! Invariant: the first mirror has the superblock.
//!
//! Excludes: where the copies go (`planner`), giving mirrors back (`release`), and deleting a file
//! system (`moves`).

use super::areas::Planned;
use super::{Applied, Config, CopyMap, Member, MemberState, MirrorInfo, check_name, refuse};
use crate::ids::{DiskId, Epoch, FsId, MirrorId};

impl Config {
    pub(crate) fn check_fs_name(&self, name: &str) -> Result<(), Applied> {
        check_name("file system", name)?;
        self.fs_named(name).map_or(Ok(()), |(id, _)| {
            Err(refuse(format!(
                "there is a file system named {name:?} already ({id})"
            )))
        })
    }

    /// The planner then adds or drops the copies. The caller must discard the configuration after
    /// an error.
    pub(super) fn set_copies(&mut self, fs: FsId, copies: u8) -> Result<(), Applied> {
        self.filesystem(fs)?.copies = copies;
        if copies == 0 {
            return Err(refuse(
                "a file system needs at least one copy of every block",
            ));
        }
        self.epoch = self.epoch.next();
        Ok(())
    }

    pub(super) fn add_mirrors(&mut self, fs: FsId, plan: Vec<Planned>) -> Vec<MirrorId> {
        let mut ids = Vec::with_capacity(plan.len());
        for Planned { blocks, areas } in plan {
            let copies = areas
                .into_iter()
                .map(|(disk, base)| (disk, CopyMap::contiguous(base)));
            ids.push(self.add_mirror(fs, blocks, copies.collect()));
        }
        ids
    }

    /// The caller must list the mirror in its file system.
    pub(super) fn add_mirror(
        &mut self,
        fs: FsId,
        blocks: u32,
        copies: Vec<(DiskId, CopyMap)>,
    ) -> MirrorId {
        let id = MirrorId(self.next.mirror);
        self.next.mirror += 1;

        let mut members = Vec::with_capacity(copies.len());
        for (disk, map) in copies {
            // An empty area is a valid older state, so `--accept-loss` can fall back to it.
            let state = if self.serves(disk) {
                MemberState::InSync
            } else {
                MemberState::Stale { since: Epoch(1) }
            };
            members.push(Member { disk, map, state });
        }

        self.mirrors.insert(
            id,
            MirrorInfo {
                fs,
                blocks,
                members,
            },
        );
        id
    }
}
