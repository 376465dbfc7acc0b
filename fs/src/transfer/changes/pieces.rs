//! Finds the parts of a file that a receiver needs, from the runs of its versions.

use crate::planted::{self, Bug};
use crate::store::archive::{ArchivePlace, Record};
use crate::store::extent::Run;
use crate::store::inode::{Body, FileKind, Inode};
use cluster::{BLOCK_SIZE, BlockNo};
use sld::Kind;
use std::collections::BTreeSet;
use std::ops::Range;

pub(super) const BS: u64 = BLOCK_SIZE as u64;

/// A part of a file that the receiver must get, or must make a hole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::transfer) struct Piece {
    pub(in crate::transfer) bytes: Range<u64>,
    pub(in crate::transfer) is_hole: bool,
}

/// The number of bytes that some pieces carry.
pub(in crate::transfer) fn data_bytes(pieces: &[Piece]) -> u64 {
    pieces
        .iter()
        .filter(|piece| !piece.is_hole)
        .map(|piece| piece.bytes.end - piece.bytes.start)
        .sum()
}

/// A file as one snapshot has it.
#[derive(Clone, Copy)]
pub(in crate::transfer) struct Version<'a> {
    pub(in crate::transfer) inode: &'a Inode,
    /// The runs that hold its bytes.
    pub(in crate::transfer) runs: &'a [Run],
}

impl Version<'_> {
    /// The pieces that fill a new file with this version.
    pub(in crate::transfer) fn pieces(self) -> Vec<Piece> {
        self.pieces_after(None, Vec::new())
    }

    /// The pieces that turn another version into this one. `overwritten` has ranges of the file's
    /// blocks.
    pub(super) fn pieces_after(
        self,
        old: Option<Version<'_>>,
        mut overwritten: Vec<Range<u64>>,
    ) -> Vec<Piece> {
        let Version { inode: file, runs } = self;
        if file.kind() != FileKind::File {
            return Vec::new();
        }

        let old_runs = old.map_or(&[][..], |old| old.runs);
        let old = old.map(|old| old.inode);
        let old_size = old.map_or(0, |old| old.size);
        if let Body::Inline(_) = file.body {
            let is_same = old.is_some_and(|old| (&old.body, old.size) == (&file.body, file.size));
            return Vec::from_iter((file.size > 0 && !is_same).then_some(Piece {
                bytes: 0..file.size,
                is_hole: false,
            }));
        }

        let was_inline = old_size > 0 && old.is_some_and(|old| matches!(old.body, Body::Inline(_)));
        if file.size > old_size && !old_size.is_multiple_of(BS) || was_inline {
            // The receiver has only a part of this block.
            overwritten.push(old_size / BS..old_size / BS + 1);
        }

        overwritten.sort_by_key(|range| range.start);
        let borders = borders(runs.iter().chain(old_runs), &overwritten);
        let mut pieces = Vec::<Piece>::new();
        let mut ranges = overwritten.iter().peekable();
        let mut overwritten_until = 0;

        for &[start, end] in borders
            .array_windows()
            .filter(|[start, _]| start * BS < file.size)
        {
            while let Some(range) = ranges.next_if(|range| range.start <= start) {
                overwritten_until = overwritten_until.max(range.end);
            }

            let before = place(old_runs, start);
            let now = place(runs, start);
            if before == now && (start >= overwritten_until || now.is_none() && !was_inline) {
                continue;
            }

            let piece = Piece {
                bytes: start * BS..(end * BS).min(file.size),
                is_hole: now.is_none(),
            };
            match pieces.last_mut() {
                Some(last)
                    if (last.bytes.end, last.is_hole) == (piece.bytes.start, piece.is_hole) =>
                {
                    last.bytes.end = piece.bytes.end
                }
                _ => pieces.push(piece),
            }
        }

        pieces
    }

    /// The pieces that give some ranges of a file their contents, whatever the target has there.
    pub(super) fn pieces_within(self, ranges: &[Range<u64>]) -> Vec<Piece> {
        let file = self.inode;
        let data = self.pieces();
        let mut within = Vec::new();
        for range in ranges.iter().filter(|_| file.kind() == FileKind::File) {
            let mut at = range.start;
            let end = range.end.min(file.size);
            let overlapping = data[data.partition_point(|piece| piece.bytes.end <= at)..].iter();
            for Piece { bytes, .. } in overlapping.take_while(|piece| piece.bytes.start < end) {
                within.push(Piece {
                    bytes: at..bytes.start,
                    is_hole: true,
                });
                within.push(Piece {
                    bytes: at.max(bytes.start)..bytes.end.min(end),
                    is_hole: false,
                });
                at = bytes.end;
            }

            within.push(Piece {
                bytes: at..end,
                is_hole: true,
            });
        }

        within.retain(|piece| !piece.bytes.is_empty());
        within
    }
}

/// Where some runs have a block of their file on the disk.
fn place(runs: &[Run], at: u64) -> Option<BlockNo> {
    let run = runs.get(runs.partition_point(|run| run.end() <= at))?;
    Some(run.clip(at, at + 1)?.start)
}

/// The blocks of a file at which a run or a range begins or ends, in order.
fn borders<'a>(runs: impl Iterator<Item = &'a Run>, ranges: &[Range<u64>]) -> Vec<u64> {
    let all = runs
        .map(|run| run.at..run.end())
        .chain(ranges.iter().cloned());
    let borders = BTreeSet::from_iter(all.flat_map(|range| [range.start, range.end]));
    Vec::from_iter(borders)
}

/// The ranges of a file's blocks that some records call overwritten. `runs` are those of the older
/// version. The record of a lost block knows only its place on the disk.
pub(super) fn overwritten_ranges(records: &[Record], runs: &[Run]) -> Vec<Range<u64>> {
    let mut ranges = Vec::new();
    for record in records.iter().filter(|record| record.kind == Kind::Data) {
        match record.place {
            ArchivePlace::Stays => {}
            ArchivePlace::Lost if !planted::is(Bug::LostBlockIsUnchanged) => {
                let parts = runs.iter().filter_map(|run| run.part_in(record.blocks));
                ranges.extend(parts.map(|part| part.at..part.end()));
            }
            _ => ranges.push(record.offset..Run::of(record).end()),
        }
    }
    ranges
}
