//! Remembers the blocks that this node has written since the last snapshot point. No snapshot sees
//! them, so a commit need not ask their age.
//!
//! A block only gets younger. So this knowledge needs no token, and forgetting it only costs
//! requests.

use crate::api::Extent;
use cluster::BlockNo;

/// The limit on the words of 64 blocks: 17 MiB of memory for up to 128 GiB.
const WORDS_MAX: usize = 1 << 19;

/// A set of blocks.
#[derive(Debug, Default)]
pub struct Young(foldhash::HashMap<u64, u64>);

impl Young {
    /// Adds a run.
    pub fn add(&mut self, blocks: Extent) {
        if self.0.len() >= WORDS_MAX {
            self.0.clear();
        }
        let mut at = blocks.start.pack();
        let end = blocks.end().pack();
        while at < end {
            let count = (64 - at % 64).min(end - at);
            *self.0.entry(at / 64).or_default() |= u64::MAX >> (64 - count) << (at % 64);
            at += count;
        }
    }

    /// Whether the set has a block.
    pub fn has(&self, block: BlockNo) -> bool {
        self.0
            .get(&(block.pack() / 64))
            .is_some_and(|word| word >> (block.pack() % 64) & 1 == 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::MirrorId;

    #[test]
    fn runs_cross_words_exactly() {
        let mut young = Young::default();
        let block = |index| BlockNo::new(MirrorId(2), index);
        young.add(Extent {
            start: block(60),
            len: 133,
        });
        assert!(
            (0..300)
                .filter(|index| young.has(block(*index)))
                .eq(60..193)
        );
    }
}
