//! The files of the null server, in memory. The kernel has already checked permissions, types, and
//! whether a name exists.

use fuser::{Errno, FileAttr, FileType, INodeNo, Mode, Owner};
use std::collections::{BTreeMap, HashMap};
use std::ffi::{OsStr, OsString};
use std::time::UNIX_EPOCH;

pub(super) struct Inode {
    /// The times change only if a program sets them.
    pub(super) attr: FileAttr,
    pub(super) data: Vec<u8>,
    /// The place of each name in `entries`.
    places: HashMap<OsString, u64>,
    /// A listing continues at a place, so an entry keeps its place while others come and go.
    pub(super) entries: BTreeMap<u64, (OsString, INodeNo, FileType)>,
}

impl Inode {
    pub(super) fn resize(&mut self, size: u64) {
        self.data.resize(size as usize, 0);
        (self.attr.size, self.attr.blocks) = (size, size.div_ceil(512));
    }
}

pub(super) struct Store {
    inodes: HashMap<INodeNo, Inode>,
    last_ino: u64,
    last_place: u64,
}

impl Default for Store {
    fn default() -> Store {
        let mut store = Store {
            inodes: HashMap::new(),
            last_ino: 0,
            last_place: 0,
        };
        store
            .add(FileType::Directory, Mode::from_bits_retain(0o755), ROOT)
            .attr
            .nlink = 1;
        store
    }
}

impl Store {
    pub(super) fn inode(&mut self, ino: INodeNo) -> Result<&mut Inode, Errno> {
        self.inodes.get_mut(&ino).ok_or(Errno::ENOENT)
    }

    /// Adds an inode without a name.
    pub(super) fn add(
        &mut self,
        kind: FileType,
        mode: Mode,
        Owner { uid, gid, .. }: Owner,
    ) -> &mut Inode {
        self.last_ino += 1;
        let attr = FileAttr {
            ino: INodeNo(self.last_ino),
            kind,
            perm: mode.bits(),
            uid,
            gid,
            ..NOTHING
        };
        self.inodes.entry(attr.ino).or_insert(Inode {
            attr,
            data: Vec::new(),
            places: HashMap::new(),
            entries: BTreeMap::new(),
        })
    }

    pub(super) fn find(&mut self, parent: INodeNo, name: &OsStr) -> Result<&mut Inode, Errno> {
        let dir = self.inode(parent)?;
        let ino = dir.entries[dir.places.get(name).ok_or(Errno::ENOENT)?].1;
        self.inode(ino)
    }

    pub(super) fn link(
        &mut self,
        ino: INodeNo,
        parent: INodeNo,
        name: &OsStr,
    ) -> Result<FileAttr, Errno> {
        self.last_place += 1;
        let place = self.last_place;
        let inode = self.inode(ino)?;
        inode.attr.nlink += 1;
        let attr = inode.attr;
        let dir = self.inode(parent)?;
        dir.places.insert(name.into(), place);
        dir.entries.insert(place, (name.into(), ino, attr.kind));
        Ok(attr)
    }

    fn detach(&mut self, parent: INodeNo, name: &OsStr) -> Result<INodeNo, Errno> {
        let dir = self.inode(parent)?;
        let (_, ino, _) = dir
            .places
            .remove(name)
            .and_then(|place| dir.entries.remove(&place))
            .ok_or(Errno::ENOENT)?;
        self.inode(ino)?.attr.nlink -= 1;
        Ok(ino)
    }

    pub(super) fn remove(&mut self, parent: INodeNo, name: &OsStr) -> Result<(), Errno> {
        if !self.find(parent, name)?.entries.is_empty() {
            return Err(Errno::ENOTEMPTY);
        }
        self.detach(parent, name).map(drop)
    }

    pub(super) fn rename(
        &mut self,
        parent: INodeNo,
        name: &OsStr,
        to_parent: INodeNo,
        to_name: &OsStr,
    ) -> Result<(), Errno> {
        if self.find(to_parent, to_name).is_ok() {
            self.remove(to_parent, to_name)?;
        }
        let ino = self.detach(parent, name)?;
        self.link(ino, to_parent, to_name).map(drop)
    }

    /// Frees an inode that has neither a name nor a place in the kernel.
    pub(super) fn forget(&mut self, ino: INodeNo) {
        if self.inode(ino).is_ok_and(|inode| inode.attr.nlink == 0) {
            self.inodes.remove(&ino);
        }
    }
}

const ROOT: Owner = Owner {
    uid: 0,
    gid: 0,
    supplementary_gid: None,
};

/// The attributes of a missing name.
pub(super) const NOTHING: FileAttr = FileAttr {
    ino: INodeNo(0),
    size: 0,
    blocks: 0,
    atime: UNIX_EPOCH,
    mtime: UNIX_EPOCH,
    ctime: UNIX_EPOCH,
    crtime: UNIX_EPOCH,
    kind: FileType::RegularFile,
    perm: 0,
    nlink: 0,
    uid: 0,
    gid: 0,
    rdev: 0,
    blksize: 4096,
    flags: 0,
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rename_replaces_only_empty_targets() {
        let mut store = Store::default();
        let root = INodeNo::ROOT;
        let [a, b, c] = ["a", "b", "c"].map(OsStr::new);
        let mut make = |parent, name| {
            let ino = store
                .add(FileType::Directory, Mode::from_bits_retain(0o755), ROOT)
                .attr
                .ino;
            store.link(ino, parent, name).unwrap().ino
        };
        let full = make(root, a);
        let empty = make(root, b);

        make(full, c);
        assert_eq!(store.rename(root, b, root, a), Err(Errno::ENOTEMPTY));
        store.rename(root, a, root, b).unwrap();
        for ino in [full, empty] {
            store.forget(ino);
        }

        assert_eq!(store.find(root, b).unwrap().attr.ino, full);
        assert!(store.find(root, a).is_err() && store.inode(empty).is_err());
    }
}
