//! Reads from the tags of a region what it holds, and whether all of that can move.

use crate::error::present;
use crate::store::extent::Run;
use crate::store::inode::{Inode, RETURNED};
use crate::{FileSystem, Ino, Result};
use cluster::config::{SnapshotPoint, Snapshots};
use sld::{DiskError, Extent, Kind, each_dated_tag};

/// The most blocks that one operation moves: 4 MiB. Programs wait for the file meanwhile.
const PIECE_BLOCKS_MAX: u32 = 1024;

/// Blocks whose tags show them as consecutive data of one file. The file may have left them since.
#[derive(Clone, Copy, Debug)]
pub(super) struct Piece {
    pub(super) owner: Ino,
    pub(super) run: Run,
    /// The lowest counter of their versions. A later write only raises it.
    pub(super) counter: u64,
}

impl Piece {
    /// Whether a snapshot may see some of these blocks of a file.
    pub(super) fn is_seen(&self, inode: &Inode, snapshots: &Snapshots) -> bool {
        // A restore has written old contents with new counters.
        let oldest = if inode.flags & RETURNED == 0 {
            snapshots.first_to_see(self.counter)
        } else {
            Some(SnapshotPoint(0))
        };
        oldest.is_some_and(|oldest| {
            let numbers = oldest.max(inode.age.born.next())..=snapshots.made;
            snapshots.covering(inode.place(), numbers).next().is_some()
        })
    }

    /// Adds the next blocks, if they continue these. Returns whether they do.
    fn absorb(&mut self, next: &Piece) -> bool {
        let continues = self.owner == next.owner
            && self.run.is_continued_by(&next.run)
            && self.run.len + next.run.len <= PIECE_BLOCKS_MAX;
        if continues {
            self.run.len += next.run.len;
            self.counter = self.counter.min(next.counter);
        }
        continues
    }
}

/// The blocks in use in a region.
#[derive(Debug, Default)]
pub(super) struct Contents {
    /// The file data, in the order of its addresses.
    pub(super) pieces: Vec<Piece>,
    /// The number of inodes and other structures of the live files.
    pub(super) structures: u32,
    /// Whether a snapshot needs some block where it is.
    pub(super) is_seen: bool,
    pub(super) has_lost_tags: bool,
}

impl Contents {
    pub(super) async fn of(fs: &FileSystem, region: Extent) -> Result<Contents> {
        let tags = match each_dated_tag(fs.disk(), region).await {
            // Its mirror has gone back to the pool.
            Err(DiskError::NoSuchBlock(_)) => Vec::new(),
            tags => tags?,
        };

        let mut contents = Contents::default();
        for (start, dated) in region.blocks().zip(tags) {
            let Some((tag, counter)) = dated else {
                contents.has_lost_tags = true;
                continue;
            };
            match tag.kind {
                Kind::Free => {}
                Kind::Data => contents.add(Piece {
                    owner: Ino(tag.owner),
                    run: Run {
                        at: tag.offset,
                        start,
                        len: 1,
                        unwritten: false,
                    },
                    counter,
                }),
                Kind::Archive | Kind::Kept | Kind::Removed => contents.is_seen = true,
                Kind::Super | Kind::Inode | Kind::Directory | Kind::Extents | Kind::Attribute => {
                    contents.structures += 1
                }
            }
        }

        if !contents.is_seen && contents.structures == 0 {
            contents.is_seen = is_any_seen(fs, &contents.pieces).await?;
        }
        Ok(contents)
    }

    fn add(&mut self, piece: Piece) {
        let last = self.pieces.last_mut();
        if !last.is_some_and(|last| last.absorb(&piece)) {
            self.pieces.push(piece);
        }
    }
}

/// Whether a snapshot sees one of these pieces. Even a new one needs its inode, because a restore
/// may have written it.
async fn is_any_seen(fs: &FileSystem, pieces: &[Piece]) -> Result<bool> {
    let snapshots = fs.disk().snapshots();
    if snapshots.all.is_empty() {
        return Ok(false);
    }

    for piece in pieces {
        let is_seen = match present(fs.patiently(|| fs.load_to_read(piece.owner)).await)? {
            Some((_tokens, inode)) => piece.is_seen(&inode, &snapshots),
            // The old blocks of a removed file stay only for snapshots.
            None => snapshots.first_to_see(piece.counter).is_some(),
        };
        if is_seen {
            return Ok(true);
        }
    }
    Ok(false)
}
