//! Fingerprints: a few bytes that stand for a page's twin, when the twin no longer fits in memory.
//!
//! A fingerprint is the sum of the page's words, each multiplied by a key (multilinear hashing). So
//! a change of one byte changes the sum by an amount that no other byte affects. Where the kernel's
//! page and the file differ, one of them still has the twin's byte, unless both have changed it.
//! Prefix sums then test all ranges in one pass for the mixture that has the fingerprint.
//!
//! Excludes: twins, and the merge itself (`payload`).

use super::payload::Twin;
use cluster::BLOCK_SIZE;
use std::collections::BTreeMap;

const WORD_BYTES: usize = 8;
const WORDS: usize = BLOCK_SIZE / WORD_BYTES;

/// The output of SplitMix64. The keys need no secrecy: whoever chooses the bytes may write anyway.
static KEYS: [u64; WORDS] = {
    let mut keys = [0; WORDS];
    let mut index = 0;
    while index < WORDS {
        let mut key = (index as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        key = (key ^ (key >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        key = (key ^ (key >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        keys[index] = key ^ (key >> 31);
        index += 1;
    }
    keys
};

/// What remains of a twin that has left the memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fingerprint {
    /// The alignment of a `u128` would double the size.
    sum: [u8; 16],
    /// See [`Twin::truncated_at`].
    truncated_at: u16,
}

fn sum_of(page: &[u8]) -> u128 {
    let (words, _) = page.as_chunks::<WORD_BYTES>();
    let mut sum = 0u128;
    for (word, key) in words.iter().zip(&KEYS) {
        let word = u128::from(u64::from_le_bytes(*word));
        sum = sum.wrapping_add(word.wrapping_mul(u128::from(*key)));
    }
    sum
}

/// Finds a page with this sum that equals `inner` in one range, and `outer` elsewhere.
fn find_mixture(sum: u128, outer: &[u8], inner: &[u8]) -> Option<Vec<u8>> {
    let missing = sum.wrapping_sub(sum_of(outer));
    let mut page = outer.to_vec();
    if missing == 0 {
        return Some(page);
    }

    let mut starts = BTreeMap::new();
    let mut prefix = 0u128;
    for (at, (from, to)) in outer.iter().zip(inner).enumerate() {
        if from == to {
            continue;
        }
        starts.insert(prefix, at);

        let weight = u128::from(KEYS[at / WORD_BYTES]) << (8 * (at % WORD_BYTES));
        let difference = u128::from(*to).wrapping_sub(u128::from(*from));
        prefix = prefix.wrapping_add(difference.wrapping_mul(weight));
        if let Some(&start) = starts.get(&prefix.wrapping_sub(missing)) {
            page[start..=at].copy_from_slice(&inner[start..=at]);
            return Some(page);
        }
    }
    None
}

impl Fingerprint {
    /// The fingerprint of a twin.
    pub fn of(twin: &Twin) -> Fingerprint {
        Fingerprint {
            sum: sum_of(&twin.bytes).to_le_bytes(),
            truncated_at: twin.truncated_at as u16,
        }
    }

    /// Records that the kernel may zero the page from this offset on.
    pub fn truncate(&mut self, at: usize) {
        self.truncated_at = usize::from(self.truncated_at).min(at) as u16;
    }

    /// Rebuilds the twin from the kernel's whole page `new`, and the file's bytes `old`. That works
    /// for a twin of zeros, and if one side's changes lie in a range that the other has left alone.
    pub(super) fn recover(self, new: &[u8], old: &[u8]) -> Option<Twin> {
        let sum = u128::from_le_bytes(self.sum);
        // Beyond the end of the file, only the kernel can still have the twin's bytes.
        let old = [old, &new[old.len()..]].concat();
        let bytes = if sum == 0 {
            vec![0; BLOCK_SIZE]
        } else {
            find_mixture(sum, &old, new).or_else(|| find_mixture(sum, new, &old))?
        };
        Some(Twin {
            truncated_at: self.truncated_at.into(),
            ..Twin::new(bytes.into())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each side changes each subset of some bytes.
    #[test]
    fn a_recovered_twin_is_exact() {
        const PLACES: [usize; 5] = [0, 7, 8, 2000, BLOCK_SIZE - 1];
        let twin = Twin::new((0..BLOCK_SIZE).map(|at| at as u8).collect());
        let changed = |subset: u32, flipped: u8| {
            let mut page = twin.bytes.to_vec();
            for (bit, at) in PLACES.into_iter().enumerate() {
                if subset & (1 << bit) != 0 {
                    page[at] ^= flipped;
                }
            }
            page
        };
        let spans = |one: u32, other: u32| {
            let mut range = one.trailing_zeros()..u32::BITS - one.leading_zeros();
            range.any(|bit| other & (1 << bit) != 0)
        };

        for stored in 0..1 << PLACES.len() {
            for written in 0..1 << PLACES.len() {
                let new = changed(stored, 0x80);
                let old = changed(written, 0x01);
                let is_tangled = spans(stored, written) && spans(written, stored);
                let recovered = Fingerprint::of(&twin).recover(&new, &old);
                assert_eq!(recovered.as_ref(), (!is_tangled).then_some(&twin));
            }
        }
    }
}
