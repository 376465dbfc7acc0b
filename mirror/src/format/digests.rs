//! Hashes many blocks side by side, one in each lane of the processor's vectors.
//!
//! blake3 fills its lanes with the chunks of one input, and a block has only four. So this module
//! builds the trees of many blocks at once: four chunks, two parents and a root for each.
//!
//! Invariant: the results equal those of [`digest`].

use crate::format::{Digest, digest};
use blake3::platform::Platform;
use blake3::{CHUNK_LEN, IncrementCounter, OUT_LEN};
use cluster::BLOCK_SIZE;

const LANES: usize = 16;
/// Fewer blocks are quicker one by one.
const BLOCKS_MIN: usize = 8;
/// The constants of blake3's specification.
const IV: [u32; 8] = [
    0x6a09_e667,
    0xbb67_ae85,
    0x3c6e_f372,
    0xa54f_f53a,
    0x510e_527f,
    0x9b05_688c,
    0x1f83_d9ab,
    0x5be0_cd19,
];
const CHUNK_START: u8 = 1;
const CHUNK_END: u8 = 2;
const PARENT: u8 = 4;
const ROOT: u8 = 8;

/// One node of each block's tree.
type Nodes = [[u8; OUT_LEN]; LANES];

/// The digests of blocks, in order.
pub(crate) fn digests(blocks: &[&[u8]]) -> Vec<Digest> {
    let mut all = Vec::with_capacity(blocks.len());
    for some in blocks.chunks(LANES) {
        if some.len() >= BLOCKS_MIN && some.iter().all(|block| block.len() == BLOCK_SIZE) {
            all.extend(&roots(Platform::detect(), some)[..some.len()]);
        } else {
            all.extend(some.iter().map(|block| digest(block)));
        }
    }
    all
}

fn roots(platform: Platform, blocks: &[&[u8]]) -> Nodes {
    let chunk = |number: usize| {
        // Spare lanes repeat blocks, because a full vector is quicker than its parts.
        let inputs: [&[u8; CHUNK_LEN]; LANES] =
            std::array::from_fn(|lane| &blocks[lane % blocks.len()].as_chunks().0[number]);
        let mut nodes = Nodes::default();
        platform.hash_many(
            &inputs,
            &IV,
            number as u64,
            IncrementCounter::No,
            0,
            CHUNK_START,
            CHUNK_END,
            nodes.as_flattened_mut(),
        );
        nodes
    };

    let parent = |left: Nodes, right: Nodes, flags: u8| {
        let mut pairs = [[0; 2 * OUT_LEN]; LANES];
        for (lane, pair) in pairs.iter_mut().enumerate() {
            pair.copy_from_slice([left[lane], right[lane]].as_flattened());
        }

        let mut nodes = Nodes::default();
        platform.hash_many(
            &pairs.each_ref(),
            &IV,
            0,
            IncrementCounter::No,
            flags,
            0,
            0,
            nodes.as_flattened_mut(),
        );
        nodes
    };

    parent(
        parent(chunk(0), chunk(1), PARENT),
        parent(chunk(2), chunk(3), PARENT),
        PARENT | ROOT,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::testing::Rng;

    #[test]
    fn many_digests_equal_single_ones() {
        let mut rng = Rng::new(1);
        let bytes: Vec<u8> = (0..40 * BLOCK_SIZE + 100)
            .map(|_| rng.next_u64() as u8)
            .collect();
        let blocks: Vec<&[u8]> = bytes.chunks(BLOCK_SIZE).collect();
        let single: Vec<Digest> = blocks.iter().map(|block| digest(block)).collect();
        for count in 0..=blocks.len() {
            assert_eq!(digests(&blocks[..count]), single[..count], "{count} blocks");
        }
        assert_eq!(roots(Platform::Portable, &blocks[..LANES]), single[..LANES]);
    }
}
