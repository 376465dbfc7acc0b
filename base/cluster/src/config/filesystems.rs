//! Adds mirrors to a file system, and sets its number of copies.
//!
//! Invariant: the first mirror has the superblock.
//!
//! Excludes: where the copies go (`planner`), giving mirrors back (`release`), and deleting a file
//! system (`moves`).

use super::areas::Planned;
use super::{Applied, Config, CopyMap, Member, MemberState, MirrorInfo, check_name, refuse};
use crate::ids::{Epoch, FsId, MirrorId};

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
        for mirror in plan {
            let id = MirrorId(self.next.mirror);
            self.next.mirror += 1;

            // An empty area is a valid older state, so `--accept-loss` can fall back to it.
            let state = |disk| {
                if self.serves(disk) {
                    MemberState::InSync
                } else {
                    MemberState::Stale { since: Epoch(1) }
                }
            };
            let members = mirror
                .areas
                .into_iter()
                .map(|(disk, base)| Member {
                    disk,
                    map: CopyMap::contiguous(base),
                    state: state(disk),
                })
                .collect();

            self.mirrors.insert(
                id,
                MirrorInfo {
                    fs,
                    blocks: mirror.blocks,
                    members,
                },
            );
            ids.push(id);
        }

        ids
    }
}
