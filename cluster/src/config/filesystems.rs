//! Allocates mirrors to a file system when it is created and when it grows.
//!
//! Invariant: the first mirror has the superblock.
//!
//! Excludes: where the copies go (`layout`), giving mirrors back (`release`), and deleting a file system (`moves`).

use super::{Applied, Config, FsInfo, Member, MemberState, MirrorInfo, check_name, refuse};
use crate::ids::{Epoch, FsId, MirrorId};
use crate::layout;

impl Config {
    pub(super) fn check_fs_name(&self, name: &str) -> Result<(), Applied> {
        check_name("file system", name)?;
        self.fs_named(name).map_or(Ok(()), |(id, _)| Err(refuse(format!("there is a file system named {name:?} already ({id})"))))
    }

    pub(super) fn fs_create(&mut self, name: &str, uuid: [u8; 16], copies: u8, blocks: Option<u64>) -> Result<Applied, Applied> {
        self.check_fs_name(name)?;
        let plan = layout::plan(self, copies, blocks).map_err(refuse)?;
        let fs = FsId(self.next.fs);
        self.next.fs += 1;
        let mirrors = self.add_mirrors(fs, plan);
        self.filesystems.insert(fs, FsInfo { name: name.to_owned(), uuid, copies, mirrors, formatted: false });
        Ok(Applied::Fs(fs))
    }

    pub(super) fn fs_grow(&mut self, fs: FsId, known: u32, blocks: Option<u64>) -> Result<Applied, Applied> {
        let info = self.filesystems.get(&fs).filter(|info| info.formatted);
        let info = info.ok_or_else(|| refuse(format!("there is no file system {fs}")))?;
        if info.mirrors.len() != known as usize {
            return Ok(Applied::Ok);
        }
        if self.can_heal() {
            return Err(refuse("the cluster needs the free space for missing copies first; try again in a minute"));
        }
        let plan = layout::plan(self, info.copies, blocks).map_err(refuse)?;
        let mirrors = self.add_mirrors(fs, plan);
        if let Some(info) = self.filesystems.get_mut(&fs) {
            info.mirrors.extend(mirrors);
        }
        self.epoch = self.epoch.next();
        Ok(Applied::Ok)
    }

    pub(super) fn add_mirrors(&mut self, fs: FsId, plan: Vec<layout::Planned>) -> Vec<MirrorId> {
        let mut ids = Vec::with_capacity(plan.len());
        for mirror in plan {
            let id = MirrorId(self.next.mirror);
            self.next.mirror += 1;
            // An empty area is a valid older state, so `--accept-loss` can fall back to it.
            let state = |disk| if self.serves(disk) { MemberState::InSync } else { MemberState::Stale { since: Epoch(1) } };
            let members = mirror.areas.into_iter().map(|(disk, base)| Member { disk, base, state: state(disk) }).collect();
            self.mirrors.insert(id, MirrorInfo { fs, blocks: mirror.blocks, members });
            ids.push(id);
        }
        ids
    }
}
