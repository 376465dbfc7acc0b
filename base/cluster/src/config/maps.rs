//! Where the blocks of a copy lie on its disk. An *index* numbers a block within its mirror, and an
//! *address* within the data area of a disk.
//!
//! Callers never compute one from the other. They may rely only on this:
//! - The blocks of one region are neighbours on the disk. The next region may lie anywhere, also
//!   before it. So a range of indexes is a list of [`Piece`]s.
//! - A region may be *unbacked*. Its blocks then have no address, and belong to no piece.

use super::{Member, MemberState, MirrorInfo, Waste};
use crate::ids::{DiskId, MirrorId};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The places of a copy's blocks. It does not know the size of its mirror.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopyMap {
    base: u64,
}

/// Tells a copy from the other copies that its mirror has had on the same disk, unless they began
/// in the same places. It stays the same for the life of the copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CopyId(u64);

impl CopyId {
    /// The number that digests of copies contain. It is no address.
    #[must_use]
    pub fn number(self) -> u64 {
        self.0
    }
}

/// Blocks that are neighbours both in their mirror and on their disk. It is never empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Piece {
    first_index: u32,
    first_addr: u64,
    blocks: u32,
}

impl Piece {
    /// The blocks in the mirror.
    #[must_use]
    pub fn indexes(self) -> Range<u32> {
        self.first_index..self.first_index + self.blocks
    }

    /// The blocks on the disk.
    #[must_use]
    pub fn area(self) -> Range<u64> {
        self.first_addr..self.first_addr.saturating_add(self.blocks.into())
    }

    /// The address of one of its blocks, or of its end.
    ///
    /// # Panics
    /// For any other index.
    #[must_use]
    pub fn addr(self, index: u32) -> u64 {
        assert!((self.first_index..=self.indexes().end).contains(&index));
        self.first_addr + u64::from(index - self.first_index)
    }

    /// The index of the block at an address, if that lies within the piece.
    #[must_use]
    pub fn index_at(self, addr: u64) -> Option<u32> {
        let is_inside = self.area().contains(&addr);
        is_inside.then(|| self.first_index + (addr - self.first_addr) as u32)
    }
}

impl CopyMap {
    /// The map of a copy that lies in one piece, from this address on.
    #[must_use]
    pub const fn contiguous(base: u64) -> CopyMap {
        CopyMap { base }
    }

    /// The argument of [`CopyMap::contiguous`], for the formats that store only that.
    #[must_use]
    pub fn contiguous_base(&self) -> u64 {
        self.base
    }

    /// The identity of the copy. Compare this, and not the maps, to recognise a copy.
    #[must_use]
    pub fn id(&self) -> CopyId {
        CopyId(self.base)
    }

    /// The address of a block; `None` if its region is unbacked.
    #[inline]
    #[must_use]
    pub fn addr(&self, index: u32) -> Option<u64> {
        Some(self.base.saturating_add(index.into()))
    }

    /// The backed parts of a range, in the order of their indexes.
    pub fn pieces(&self, indexes: Range<u32>) -> impl Iterator<Item = Piece> + use<'_> {
        let whole = (!indexes.is_empty()).then(|| Piece {
            first_index: indexes.start,
            first_addr: self.base.saturating_add(indexes.start.into()),
            blocks: indexes.end - indexes.start,
        });
        whole.into_iter()
    }

    /// The areas of the disk that a range takes, in no order.
    pub fn areas(&self, indexes: Range<u32>) -> impl Iterator<Item = Range<u64>> + use<'_> {
        self.pieces(indexes).map(Piece::area)
    }

    /// The size that a disk needs for the copy of a mirror with this many blocks.
    #[inline]
    #[must_use]
    pub fn end_on_disk(&self, blocks: u32) -> u64 {
        self.base.saturating_add(blocks.into())
    }

    /// The index of the block at an address, if that belongs to a mirror with this many blocks.
    #[must_use]
    pub fn index_at(&self, addr: u64, blocks: u32) -> Option<u32> {
        self.pieces(0..blocks)
            .find_map(|piece| piece.index_at(addr))
    }

    /// The first block of a range at which a search stops, or the range's end. `search` gets one
    /// area after the other, and returns an address within it, or else the area's end.
    pub fn find(&self, indexes: Range<u32>, mut search: impl FnMut(Range<u64>) -> u64) -> u32 {
        let end = indexes.end;
        self.pieces(indexes)
            .find_map(|piece| piece.index_at(search(piece.area())))
            .unwrap_or(end)
    }
}

/// The encoding of a [`Member`].
#[derive(Serialize, Deserialize)]
#[serde(rename = "Member")]
pub(super) struct StoredMember {
    disk: DiskId,
    base: u64,
    state: MemberState,
}

impl From<Member> for StoredMember {
    fn from(Member { disk, map, state }: Member) -> StoredMember {
        let base = map.base;
        StoredMember { disk, base, state }
    }
}

impl From<StoredMember> for Member {
    fn from(StoredMember { disk, base, state }: StoredMember) -> Member {
        let map = CopyMap::contiguous(base);
        Member { disk, map, state }
    }
}

impl Member {
    /// What this copy of a mirror with `blocks` blocks leaves on its disk when it goes.
    pub(super) fn waste(&self, mirror: MirrorId, blocks: u32) -> Vec<(DiskId, Waste)> {
        let waste = |piece: Piece| Waste {
            mirror,
            base: piece.first_addr,
            blocks: piece.blocks,
        };
        let pieces = self.map.pieces(0..blocks);
        pieces.map(|piece| (self.disk, waste(piece))).collect()
    }
}

impl MirrorInfo {
    /// Whether both have the same copies in the same states, wherever their blocks lie by now.
    #[must_use]
    pub fn has_same_copies(&self, other: &MirrorInfo) -> bool {
        let identify = |copy: &Member| (copy.disk, copy.map.id(), copy.state);
        let ours = self.members.iter().map(identify);
        let theirs = other.members.iter().map(identify);
        self.fs == other.fs && self.blocks == other.blocks && ours.eq(theirs)
    }
}

impl Waste {
    /// Its blocks on the disk.
    #[must_use]
    pub fn area(&self) -> Range<u64> {
        self.base..self.base + u64::from(self.blocks)
    }

    /// Numbers its blocks from 0 on, for the writes that clear them.
    #[must_use]
    pub fn map(&self) -> CopyMap {
        CopyMap::contiguous(self.base)
    }
}
