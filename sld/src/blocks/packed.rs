//! A block without its zeros. Most bytes of most structures are zeros, and they lie in long runs.

use crate::api::Block;
use cluster::BLOCK_SIZE;

/// One word has a bit for each piece of a block.
const PIECE: usize = BLOCK_SIZE / u64::BITS as usize;

/// The pieces of a block that hold more than zeros.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Packed {
    present: u64,
    pieces: Box<[u8]>,
}

/// The places of the set bits, from the lowest on.
fn places(mut bits: u64) -> impl ExactSizeIterator<Item = usize> {
    (0..bits.count_ones()).map(move |_| {
        let place = bits.trailing_zeros() as usize;
        bits &= bits - 1;
        place
    })
}

impl Packed {
    pub(super) fn new(block: &[u8]) -> Packed {
        assert_eq!(block.len(), BLOCK_SIZE, "the cache holds whole blocks");
        let (all, _) = block.as_chunks::<PIECE>();
        let present = all.iter().enumerate().fold(0, |bits, (i, piece)| {
            bits | u64::from(*piece != [0; PIECE]) << i
        });
        Packed {
            present,
            pieces: Vec::from_iter(places(present).map(|i| all[i]))
                .into_flattened()
                .into(),
        }
    }

    /// The whole block.
    pub fn unpack(&self) -> Block {
        let mut block = vec![0; BLOCK_SIZE];
        let (all, _) = block.as_chunks_mut::<PIECE>();
        for (i, piece) in places(self.present).zip(self.pieces.as_chunks().0) {
            all[i] = *piece;
        }
        block.into()
    }

    /// The memory of the pieces. The allocator has four sizes between two powers of two.
    pub(crate) fn bytes(&self) -> usize {
        let length = self.pieces.len();
        length.next_multiple_of((length.next_power_of_two() / 8).max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn unpacking_restores_the_block(
            runs in prop::collection::vec((0..BLOCK_SIZE, 1..300usize, any::<u8>()), 0..40)
        ) {
            let mut block = vec![0; BLOCK_SIZE];
            for (at, length, byte) in runs {
                block[at..(at + length).min(BLOCK_SIZE)].fill(byte);
            }
            prop_assert_eq!(Packed::new(&block).unpack(), block);
        }
    }

    #[test]
    fn no_block_grows() {
        for (byte, bytes) in [(0, 0), (1, BLOCK_SIZE)] {
            let packed = Packed::new(&[byte; BLOCK_SIZE]);
            assert_eq!(
                (packed.bytes(), &packed.unpack()[..]),
                (bytes, &[byte; BLOCK_SIZE][..])
            );
        }
    }
}
