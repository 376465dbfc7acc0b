//! Finds the key of the name hash after the loss of both the superblock and the root inode.
//!
//! Those two are neighbours, so one bad sector of tags takes both. Without the key no name could
//! be looked up, and no repair could run. That is why each new inode gets a spare too.

use super::root_after;
use crate::error::Result;
use crate::store::directory::NameHash;
use crate::store::format::Superblock;
use crate::store::inode::{Ino, Inode};
use crate::store::sweep::Sweep;
use crate::store::transaction::read_each;
use cluster::BlockNo;
use sld::{Disk, Kind};

/// Searches the inodes for a stand-in for the superblock at `first`.
///
/// It finds none while the superblock or the root is readable. A newer program may have added a
/// feature there, which the spares of older inodes do not show.
pub(super) async fn search(disk: &dyn Disk, first: BlockNo) -> Result<Option<Superblock>> {
    let root = root_after(first);
    let top = read_each(disk, &[first, root.block()]).await?;
    if top.iter().any(|read| read.is_ok()) {
        return Ok(None);
    }

    let mut sweep = Sweep::new(disk);
    while let Some(mut batch) = sweep.next(disk).await? {
        batch.retain(|(_, tag)| tag.kind == Kind::Inode);
        let blocks = Vec::from_iter(batch.iter().map(|(block, _)| *block));
        for (block, read) in blocks.iter().zip(read_each(disk, &blocks).await?) {
            // A damaged inode has no spare to offer, and the check reports it later.
            if let Ok(read) = read
                && let Ok(inode) = Inode::decode(&read.data, Ino(block.pack()))
                && let Some(superblock) = proven_spare(&inode, root)
            {
                return Ok(Some(superblock));
            }
        }
    }
    Ok(None)
}

/// An inode's spare, if its key yields the hash of one of the inode's names. With a wrong key, a
/// repair would take each entry of each directory for damage.
fn proven_spare(inode: &Inode, root: Ino) -> Option<Superblock> {
    let superblock = Superblock::from_spare(root.0, &inode.spare)?;
    let hasher = NameHash::new(&superblock.hash_key);
    let mut names = inode.names.iter();
    let is_proven = names.any(|(hash, name)| hasher.of(name) == *hash);
    is_proven.then_some(superblock)
}
