//! Tells this disk's tags from whatever lay in their place before. So nothing needs to clear a tag
//! table, which has 246 GB on a disk of 16 TB.
//!
//! Each stored entry has its check XORed with the *salt* of its table, also an entry that was never
//! written. A sector in which no entry is valid with that salt is foreign, and reads as zeros.
//!
//! Invariants:
//! - A table's salt differs from that of each earlier table in its place.
//! - A sector that damage has destroyed as a whole looks foreign too. The bitmap then reveals the
//!   loss, as it does for a sector that damage has zeroed.

use crate::format::{Addr, TAG_BYTES, TagEntry, get_u64, put};
use crate::server::disk_core::has_lost;

/// A torn write leaves each piece of this size either old or new.
const SECTOR_BYTES: usize = 512;
const TAGS_PER_SECTOR: usize = SECTOR_BYTES / TAG_BYTES;
/// The place of the check in an entry.
const CHECK_AT: usize = TAG_BYTES - 8;

/// The salt of a tag table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Salt(pub(crate) u64);

impl Salt {
    /// The table has no salt, because an older program has cleared it.
    pub const NONE: Salt = Salt(0);

    /// Returns the salt for a new table, whose first block holds `old` so far. The caller then
    /// writes that block. So a disk that is formatted or grown twice gets two different salts.
    pub(crate) fn after(uuid: &[u8; 16], old: &[u8]) -> Salt {
        let hash = blake3::Hasher::new().update(uuid).update(old).finalize();
        Salt(get_u64(hash.as_bytes(), 0).max(1))
    }

    /// Turns entries into their stored form. A second call undoes the first.
    pub fn apply(self, tags: &mut [u8]) {
        for entry in tags.as_chunks_mut::<TAG_BYTES>().0 {
            let check = get_u64(entry, CHECK_AT) ^ self.0;
            put(entry, CHECK_AT, &check.to_le_bytes());
        }
    }

    /// Turns stored sectors into entries. The first entry is that of the data block `first`.
    pub(crate) fn remove(self, tags: &mut [u8], first: Addr) {
        let firsts = (first..).step_by(TAGS_PER_SECTOR);
        for (sector, first) in tags
            .as_chunks_mut::<SECTOR_BYTES>()
            .0
            .iter_mut()
            .zip(firsts)
        {
            if *sector == [0; SECTOR_BYTES] {
                continue;
            }

            self.apply(sector);
            let mut entries = sector.as_chunks::<TAG_BYTES>().0.iter().zip(first..);
            let has_valid = entries.any(|(entry, addr)| TagEntry::decode(entry, addr).is_some());
            if !has_valid && !has_lost(sector) {
                sector.fill(0);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::Version;

    /// Two sectors, each with one written entry.
    fn sectors() -> Vec<u8> {
        let entry = TagEntry {
            version: Version(7),
            ..TagEntry::default()
        };
        let mut tags = vec![0; 2 * SECTOR_BYTES];
        put(&mut tags, 0, &entry.encode(0));
        put(&mut tags, SECTOR_BYTES, &entry.encode(8));
        tags
    }

    #[test]
    fn torn_blocks_keep_only_own_sectors() {
        for foreign in [Salt::NONE, Salt(4)] {
            let mut tags = sectors();
            Salt(5).apply(&mut tags[..SECTOR_BYTES]);
            foreign.apply(&mut tags[SECTOR_BYTES..]);
            Salt(5).remove(&mut tags, 0);
            assert_eq!(tags[..SECTOR_BYTES], sectors()[..SECTOR_BYTES]);
            assert_eq!(tags[SECTOR_BYTES..], [0; SECTOR_BYTES]);
        }
    }

    #[test]
    fn damaged_entries_stay_damaged() {
        let mut damaged = sectors();
        damaged[3] ^= 1;
        damaged[SECTOR_BYTES..].fill(0xff);

        let mut tags = damaged.clone();
        Salt(5).apply(&mut tags);
        Salt(5).remove(&mut tags, 0);
        assert_eq!(tags, damaged);
    }
}
