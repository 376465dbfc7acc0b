//! A small seeded random number generator (SplitMix64). The same seed gives the same numbers, so
//! that runs replay.
//!
//! Excludes: anything secret. Keys and tokens come from the operating system.

/// A SplitMix64 generator, whose output depends only on its seed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Prng(u64);

impl Prng {
    /// Creates a generator from a seed.
    pub const fn new(seed: u64) -> Self {
        Prng(seed)
    }

    /// The next 64 bits.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// A random number below `bound`, or 0 if `bound` is 0. The bias is below 2^-32 for bounds
    /// below 2^32.
    pub fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.next_u64()) * u128::from(bound)) >> 64) as u64
    }

    /// True once in `n` calls on average.
    pub fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }
}
