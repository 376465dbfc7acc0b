//! Finds the few inodes of a batch that may need the collector. It reads them in large requests,
//! past tokens and cache.
//!
//! Another node may be changing what it reads. That can make a sound file look suspect, which only
//! costs time. A file that looks sound is no leftover of a crash, because those are on the disks.

use super::counts;
use super::leaks::{Tagged, in_place};
use crate::error::Result;
use crate::ops::{FileSystem, load, load_even_removed};
use crate::store::extent::RESIDUE;
use crate::store::inode::{Ino, MENDED};
use crate::store::parents;
use crate::store::sweep::{by_owner, inodes_in};
use crate::store::transaction::Source;
use crate::upkeep::frozen::Frozen;
use cluster::BlockNo;
use cluster::ids::REGION_BLOCKS;
use sld::{Disk, Tag};

/// The number of inodes in one request.
const REQUEST_INODES: usize = 256;

impl FileSystem {
    /// Returns the inodes of a batch that need a closer look, and the owners whose blocks do.
    pub(super) async fn suspects(
        &self,
        batch: &[(BlockNo, Tag)],
    ) -> (Vec<Ino>, Vec<(u64, Tagged)>) {
        let stored = Frozen::new(self.shared_disk());
        let source = Source::disk(&stored);
        let mut inodes = Vec::new();
        let mut owners = Vec::new();
        for some in inodes_in(batch).chunks(REQUEST_INODES) {
            stored.preload(some).await;
            for ino in some.iter().map(|block| Ino(block.pack())) {
                if self.is_sound_file(source, ino).await != Ok(true) {
                    inodes.push(ino);
                }
            }
        }

        let owned = Vec::from_iter(by_owner(batch, self.first_block()));
        for some in owned.chunks(REQUEST_INODES) {
            stored
                .preload(&Vec::from_iter(
                    some.iter().map(|(owner, _)| Ino(*owner).block()),
                ))
                .await;
            for (owner, blocks) in some {
                // The proof of a leak reads the tags of all suspects in one request.
                let parts =
                    Vec::from_iter(blocks.chunk_by(|a, b| region_of(a.0) == region_of(b.0)));
                for part in parts {
                    if uses_all(source, Ino(*owner), part).await != Ok(true) {
                        owners.push((*owner, part.to_vec()));
                    }
                }
            }
        }

        (inodes, owners)
    }

    async fn is_sound_file(&self, source: Source<'_>, ino: Ino) -> Result<bool> {
        let inode = load(source, ino).await?;
        if inode.is_directory()
            || inode.is_orphan()
            || inode.lacks_names()
            || inode.flags & (MENDED | RESIDUE) != 0
        {
            return Ok(false);
        }

        let records = parents::all(source, &inode).await?;
        for record in &records {
            if self.has_entry(ino, *record).await?.is_err() {
                return Ok(false);
            }
        }
        Ok(records.len() == inode.links as usize && counts::are_right(source, &inode).await?)
    }
}

fn region_of(block: BlockNo) -> u32 {
    block.index / REGION_BLOCKS
}

async fn uses_all(source: Source<'_>, owner: Ino, mut blocks: &[(BlockNo, Tag)]) -> Result<bool> {
    let inode = load_even_removed(source, owner).await?;
    while let count @ 1.. = in_place(source, &inode, blocks).await? {
        blocks = &blocks[count..];
    }
    Ok(blocks.is_empty() && inode.flags & MENDED == 0)
}
