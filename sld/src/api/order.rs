//! Cuts a long list of blocks into requests that a rotating disk reads in one pass.
//!
//! The caller sends one request after the other. The mirrors read distant parts of one request at
//! the same time, and the head would then swing between them for each block.

use super::RUN_MAX;
use cluster::{BlockNo, MirrorId};

/// The mirrors read the blocks of so large a stretch from one copy, and in order: 4 MiB.
const STRETCH_BLOCKS: u32 = 1024;
/// A request covers several stretches until it has this many blocks. Lone blocks cost a seek in any
/// order, and flash reads them faster together.
const REQUEST_BLOCKS_MIN: usize = 16;

fn stretch_of(block: BlockNo) -> (MirrorId, u32) {
    (block.mirror, block.index / STRETCH_BLOCKS)
}

/// Cuts consecutive blocks into requests of similar lengths. A disk would mistake a short remainder
/// for a random read, and serve it out of order. The run must not be empty.
pub(crate) fn in_even_pieces<T>(run: &[T]) -> impl Iterator<Item = &[T]> {
    let count = run.len().div_ceil(RUN_MAX as usize);
    run.chunks(run.len().div_ceil(count))
}

/// Sorts items by their blocks, and cuts them into requests.
pub fn in_disk_order<T>(items: &mut [T], block_of: fn(&T) -> BlockNo) -> Vec<&[T]> {
    items.sort_unstable_by_key(block_of);

    let mut requests = Vec::new();
    let mut first = 0;
    for next in 1..items.len() {
        let len = next - first;
        let is_distant =
            stretch_of(block_of(&items[next])) != stretch_of(block_of(&items[next - 1]));
        if len == RUN_MAX as usize || len >= REQUEST_BLOCKS_MIN && is_distant {
            requests.push(&items[first..next]);
            first = next;
        }
    }

    if first < items.len() {
        requests.push(&items[first..]);
    }
    requests
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fragment_leaves_no_short_piece() {
        let run = Vec::from_iter((760..1540).map(BlockNo::unpack));
        let lengths = Vec::from_iter(in_even_pieces(&run).map(<[_]>::len));
        assert_eq!(lengths, [195; 4]);
    }

    #[test]
    fn only_lone_blocks_share_distant_requests() {
        let lengths = |count: u64, gap: u64| {
            let mut blocks = Vec::from_iter((0..count).rev().map(|n| BlockNo::unpack(n * gap)));
            let requests = in_disk_order(&mut blocks, |block| *block);
            assert!(requests.concat().is_sorted());
            Vec::from_iter(requests.iter().map(|request| request.len()))
        };
        assert!(lengths(0, 1).is_empty());
        assert_eq!(lengths(600, 1), [256, 256, 88]);
        assert_eq!(lengths(150, 16), [64, 64, 22]);
        assert_eq!(lengths(40, 5000), [16, 16, 8]);
    }
}
