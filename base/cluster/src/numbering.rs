//! Chooses the inode numbers that programs see.
//!
//! Within Pulsar an inode has a *key*: the packed number of its block, and below `.snapshots` also
//! the snapshot's slot in the top byte. Keys make bad inode numbers. All mirrors fill from the same
//! indexes, so the lower halves collide, which is all that `cpio` keeps. And a slot lifts a key
//! above 2^53, where JavaScript rounds it. A *portable* number has neither fault:
//!
//! ```text
//! bits                63..56   55   54..53   52..45   44..32   31..0
//! up to mirror 8191   0        0    0        slot     mirror   index + hash of the bits above
//! later mirrors       slot     1    mirror ...............     index + hash of the bits above
//! ```
//!
//! The `.snapshots` of a single directory needs its own numbers for old directories. A mount takes
//! them from [`ANCHORED_KEYS`]. Their portable numbers have the slot 255 and bit 44.
//!
//! Invariants:
//! - A number depends only on the key and the [`Numbering`], so all nodes agree.
//! - No two keys have the same number.
//! - The step from `Plain` to `Mixed` changes no number that exists at that time.
//!
//! Excludes: which numbering a file system has (`config`).

use serde::{Deserialize, Serialize};
use std::ops::Range;

const INDEX_BITS: u32 = 32;
/// The position of the slot in a key.
const KEY_SLOT_SHIFT: u32 = 56;
/// The position of the slot in a number that fits a double.
const NEAR_SLOT_SHIFT: u32 = 45;
/// A double keeps integers of this many bits exactly.
const DOUBLE_BITS: u32 = 53;
/// Marks the key of a newer snapshot in a `Mixed` file system, and the number of a far mirror.
const MARK: u64 = 1 << 55;
/// 2^32 divided by the golden ratio. Its multiples keep the greatest distance from each other, so
/// the lower halves of a hundred mirrors begin 20 million blocks apart or more.
const GOLDEN: u32 = 0x9e37_79b9;

/// The mirrors below this one leave space for a slot in a double.
pub const FIRST_FAR_MIRROR: u32 = 1 << (NEAR_SLOT_SHIFT - INDEX_BITS);
/// The key of `.snapshots`. No snapshot has this slot. Higher keys belong to no file, and all but
/// [`ANCHORED_KEYS`] are their own numbers.
pub const SNAPSHOT_DIR_KEY: u64 = key_in(u8::MAX, false, 1);
/// The number of bits that tell the [`ANCHORED_KEYS`] apart.
pub const ANCHORED_BITS: u32 = NEAR_SLOT_SHIFT - 1;
/// The keys of the directories in the `.snapshots` of single directories.
pub const ANCHORED_KEYS: Range<u64> = anchored_from(key_in(u8::MAX, false, MARK >> 1));
/// Their portable numbers.
const ANCHORED_NUMBERS: Range<u64> =
    anchored_from((u8::MAX as u64) << NEAR_SLOT_SHIFT | 1 << ANCHORED_BITS);
/// The key of a number that no inode can have. It belongs to no snapshot either.
const NO_KEY: u64 = key_in(u8::MAX, false, 0);

const fn anchored_from(first: u64) -> Range<u64> {
    first..first + (1 << ANCHORED_BITS)
}

/// The key of an inode in a slot. A mark gives it a portable number in a `Mixed` file system.
#[must_use]
pub const fn key_in(slot: u8, is_marked: bool, block: u64) -> u64 {
    let mark = if is_marked { MARK } else { 0 };
    (slot as u64) << KEY_SLOT_SHIFT | mark | block
}

/// The inverse of [`key_in`]. The live file system has the slot 0.
#[must_use]
pub const fn split_key(key: u64) -> (u8, bool, u64) {
    let slot = (key >> KEY_SLOT_SHIFT) as u8;
    (slot, key & MARK != 0, key & (MARK - 1))
}

/// Which inodes of a file system have portable numbers. The others show their keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Numbering {
    /// None, as before level 15.
    #[default]
    Plain,
    /// Those of marked snapshots, and the live ones in far mirrors, whose keys would look like the
    /// numbers of snapshots.
    Mixed,
    /// All.
    Portable,
}

impl Numbering {
    /// All numberings, each at the place of its discriminant.
    pub const ALL: [Numbering; 3] = [Numbering::Plain, Numbering::Mixed, Numbering::Portable];

    /// The number that programs and the kernel have for a key.
    #[must_use]
    pub fn number(self, key: u64) -> u64 {
        if self == Numbering::Portable && ANCHORED_KEYS.contains(&key) {
            return key - ANCHORED_KEYS.start + ANCHORED_NUMBERS.start;
        }

        let (slot, is_marked, block) = split_key(key);
        let is_far = block >> NEAR_SLOT_SHIFT != 0;
        let is_portable = match self {
            Numbering::Portable => true,
            Numbering::Mixed if slot == 0 => is_far,
            Numbering::Mixed | Numbering::Plain => is_marked,
        };
        if !is_portable || key > SNAPSHOT_DIR_KEY {
            return key;
        }

        let unhashed = if is_far {
            key_in(slot, true, block)
        } else {
            u64::from(slot) << NEAR_SLOT_SHIFT | block
        };
        with_lower_half(unhashed, (unhashed as u32).wrapping_add(hash(unhashed)))
    }

    /// The inverse of [`Numbering::number`]. A file handle from before a switch can have a number
    /// that is none. That gets a key without a file.
    #[must_use]
    pub fn key(self, number: u64) -> u64 {
        if self == Numbering::Portable && ANCHORED_NUMBERS.contains(&number) {
            return number - ANCHORED_NUMBERS.start + ANCHORED_KEYS.start;
        }

        let looks_portable = match self {
            Numbering::Plain => false,
            Numbering::Mixed => {
                number & MARK != 0 || (1..1 << u8::BITS).contains(&(number >> NEAR_SLOT_SHIFT))
            }
            Numbering::Portable => true,
        };
        if !looks_portable || number > SNAPSHOT_DIR_KEY {
            return number;
        }

        let unhashed = with_lower_half(number, (number as u32).wrapping_sub(hash(number)));
        let (slot, block) = if number >> DOUBLE_BITS == 0 {
            let slot = (unhashed >> NEAR_SLOT_SHIFT) as u8;
            (slot, unhashed & ((1 << NEAR_SLOT_SHIFT) - 1))
        } else {
            let (slot, _, block) = split_key(unhashed);
            (slot, block)
        };

        let key = key_in(slot, self == Numbering::Mixed && slot != 0, block);
        if self.number(key) == number {
            key
        } else {
            NO_KEY
        }
    }
}

/// The sum with an index keeps the order within a mirror. Programs that sort by number, such as
/// `rm`, thus still meet neighbouring blocks in turn.
fn hash(number: u64) -> u32 {
    ((number >> INDEX_BITS) as u32).wrapping_mul(GOLDEN)
}

fn with_lower_half(number: u64, lower: u32) -> u64 {
    number >> INDEX_BITS << INDEX_BITS | u64::from(lower)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{BlockNo, MirrorId};
    use std::collections::BTreeSet;

    const NEAR: [u32; 4] = [1, 2, 77, FIRST_FAR_MIRROR - 1];
    const FAR: [u32; 4] = [FIRST_FAR_MIRROR, 65_536, 1 << 21, (1 << 23) - 1];

    fn keys(slots: &[u8], is_marked: bool, mirrors: &[u32]) -> Vec<u64> {
        let mut keys = Vec::new();
        for &slot in slots {
            for &mirror in mirrors {
                for index in [0, 1, 16_384, u32::MAX] {
                    let block = BlockNo::new(MirrorId(mirror), index).pack();
                    keys.push(key_in(slot, is_marked, block));
                }
            }
        }
        keys
    }

    /// The keys that every mount has beside those of files.
    fn special_keys() -> Vec<u64> {
        let mut keys = vec![0, 1, SNAPSHOT_DIR_KEY, SNAPSHOT_DIR_KEY + 1, u64::MAX];
        keys.extend([ANCHORED_KEYS.start, ANCHORED_KEYS.end - 1]);
        keys
    }

    #[test]
    fn each_number_leads_back_to_its_key() {
        let all = [NEAR, FAR].concat();
        let unmarked = keys(&[0, 1, 128, 254], false, &all);
        let mixed = [
            keys(&[0], false, &all),
            keys(&[1, 128, 254], false, &NEAR),
            keys(&[1, 128, 254], true, &all),
        ];
        let cases = [
            (Numbering::Plain, unmarked.clone()),
            (Numbering::Mixed, mixed.concat()),
            (Numbering::Portable, unmarked),
        ];
        for (numbering, keys) in cases {
            for key in keys.into_iter().chain(special_keys()) {
                let number = numbering.number(key);
                assert_eq!(numbering.key(number), key, "{numbering:?} {number:#x}");
            }
        }
    }

    #[test]
    fn an_upgrade_changes_no_number() {
        let old = keys(&[0, 1, 128, 254], false, &NEAR);
        for key in old.into_iter().chain(special_keys()) {
            assert_eq!(Numbering::Plain.number(key), key);
            assert_eq!(Numbering::Mixed.number(key), key);
        }
    }

    #[test]
    fn portable_numbers_fit_a_double() {
        let mut all = keys(&[0, 1, 128, 254], false, &NEAR);
        all.extend([SNAPSHOT_DIR_KEY, ANCHORED_KEYS.start, ANCHORED_KEYS.end - 1]);
        for key in all {
            assert!(Numbering::Portable.number(key) < 1 << 53);
        }
        for key in keys(&[1, 128, 254], true, &NEAR) {
            assert!(Numbering::Mixed.number(key) < 1 << 53);
        }
    }

    #[test]
    fn lower_halves_of_mirrors_lie_far_apart() {
        let start = |mirror: u64| Numbering::Portable.number(mirror << 32) as u32;
        let starts = Vec::from_iter(BTreeSet::from_iter((1..=100).map(start)));
        assert_eq!(starts.len(), 100);
        assert!(starts.windows(2).all(|two| two[1] - two[0] > 20_000_000));
    }

    /// Backup programs and the clients of NFS keep numbers, so no version may choose others.
    #[test]
    fn the_numbers_never_change() {
        let number = |key| Numbering::Portable.number(key);
        assert_eq!(number(0x0000_0001_0000_0005), 0x0000_0001_9e37_79be);
        assert_eq!(number(0x0300_0001_0000_0005), 0x0000_6001_6bdc_d9be);
        assert_eq!(number(0x0300_2000_0000_0005), 0x0380_2000_f6b7_2005);
    }

    #[test]
    fn old_numbers_of_snapshots_lead_nowhere() {
        for number in keys(&[1, 254], false, &NEAR) {
            assert_eq!(Numbering::Portable.key(number), NO_KEY);
        }
    }
}
