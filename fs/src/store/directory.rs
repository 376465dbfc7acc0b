//! Directory entries: names that lead to inodes.
//!
//! A directory is a tree keyed by the hash of the name. The value of a key is a *bucket*: the
//! entries of all names with that hash. A name can have several entries, its *candidates*.
//!
//! A candidate is *valid* if its inode is alive, has the same generation, and has the parent record
//! `(directory, hash, seq)`. Among several valid candidates the highest seq wins. An entry is
//! *flagged* while an operation on its name is in progress, and stays so if a crash interrupts it.
//! A listing checks the inodes only of names that have a flagged entry or several candidates.
//!
//! ```text
//! bucket: entries, sorted by (slot, seq)
//! entry:  u64 ino, u64 generation, u64 seq, u8 kind, u8 flags (1: flagged), u8 slot,
//!         u8 name length, name
//! ```
//!
//! Invariants:
//! - Sequence numbers come from the counter of the entry's leaf (`Node::aux`), which is written
//!   with the entry and never decreases. So no parent record ever repeats (rule 1). Names with
//!   equal hashes share the counter.
//! - The low 4 bits of a hash are 0. In a position they hold the *slot*, which distinguishes names
//!   with equal hashes. So a name keeps its position in the listing while other names come and go.
//!
//! Excludes: validating candidates, which needs their inodes (`ops::work`).

use super::btree::{self, Leaf};
use super::format::{NAME_MAX, get_u64};
use super::inode::{FileKind, Ino, Inode, Parent};
use super::transaction::{Source, Transaction};
use crate::error::{FsError, Result};
use bytes::Bytes;
use sld::{After, WriteId};

/// Size of an encoded entry without its name.
const ENTRY_LEN: usize = 28;
/// The highest slot, and so the maximum number of names in a bucket. Slot 0 is unused, so that no
/// position equals a bare hash.
pub(crate) const SLOT_MAX: u8 = 15;
/// Positions below this are reserved for `.` and `..`.
const FIRST_HASH: u64 = 16;

/// The keyed hash of names (SipHash-2-4). Without the key an attacker cannot create names that
/// collide.
#[derive(Clone, Copy)]
pub struct NameHash {
    key: [u64; 2],
}

impl NameHash {
    /// Creates the hash function with the key from the superblock.
    pub fn new(key: &[u8; 16]) -> Self {
        NameHash {
            key: [get_u64(key, 0), get_u64(key, 8)],
        }
    }

    /// Hashes a name. The hash is positive as an `i64`, its low 4 bits are 0, and it is at
    /// least 16.
    pub fn of(&self, name: &[u8]) -> u64 {
        (self.sip(name) & 0x7fff_ffff_ffff_fff0).max(FIRST_HASH)
    }

    fn sip(&self, data: &[u8]) -> u64 {
        let [k0, k1] = self.key;
        let mut v = [
            k0 ^ 0x736f_6d65_7073_6575,
            k1 ^ 0x646f_7261_6e64_6f6d,
            k0 ^ 0x6c79_6765_6e65_7261,
            k1 ^ 0x7465_6462_7974_6573,
        ];
        let round = |v: &mut [u64; 4]| {
            v[0] = v[0].wrapping_add(v[1]);
            v[1] = v[1].rotate_left(13) ^ v[0];
            v[0] = v[0].rotate_left(32);
            v[2] = v[2].wrapping_add(v[3]);
            v[3] = v[3].rotate_left(16) ^ v[2];
            v[0] = v[0].wrapping_add(v[3]);
            v[3] = v[3].rotate_left(21) ^ v[0];
            v[2] = v[2].wrapping_add(v[1]);
            v[1] = v[1].rotate_left(17) ^ v[2];
            v[2] = v[2].rotate_left(32);
        };

        let (words, rest) = data.as_chunks::<8>();
        let mut last = [0; 8];
        last[..rest.len()].copy_from_slice(rest);
        last[7] = data.len() as u8;
        for word in words.iter().chain([&last]).map(|word| get_u64(word, 0)) {
            v[3] ^= word;
            round(&mut v);
            round(&mut v);
            v[0] ^= word;
        }

        v[2] ^= 0xff;
        for _ in 0..4 {
            round(&mut v);
        }
        v[0] ^ v[1] ^ v[2] ^ v[3]
    }
}

/// Checks that a name is allowed.
///
/// # Errors
/// `NameTooLong`; `Invalid` for an empty name or one that contains a slash or a zero byte.
pub fn check_name(name: &[u8]) -> Result<()> {
    if name.len() > NAME_MAX {
        return Err(FsError::NameTooLong);
    }
    if name.is_empty() || name.contains(&b'/') || name.contains(&0) {
        return Err(FsError::Invalid("not a valid name"));
    }
    Ok(())
}

/// A directory entry: a name that leads to an inode, if the inode has the matching parent record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The inode that the entry points to.
    pub ino: Ino,
    /// Generation of the inode.
    pub generation: u64,
    /// Sequence number, as in the inode's parent record.
    pub seq: u64,
    /// Type of the inode.
    pub kind: FileKind,
    /// Whether an operation on the name was started and not finished. A reader must then check the
    /// inodes of all candidates.
    pub flagged: bool,
    /// Distinguishes names with equal hashes. All candidates of a name have the same slot.
    pub slot: u8,
    /// The file name, as raw bytes.
    pub name: Bytes,
}

impl Entry {
    /// An entry for an inode. The bucket chooses its slot.
    pub(crate) fn new(inode: &Inode, seq: u64, flagged: bool, name: &[u8]) -> Entry {
        let name = Bytes::copy_from_slice(name);
        Entry {
            ino: inode.ino,
            generation: inode.generation,
            seq,
            kind: inode.kind(),
            flagged,
            slot: 0,
            name,
        }
    }

    /// Decodes the entry at an offset of a bucket. Returns `None` if it is damaged.
    fn decode(bucket: &Bytes, at: usize) -> Option<Entry> {
        let head = bucket.get(at..at + ENTRY_LEN)?;
        let len = usize::from(head[27]);
        let name_at = at + ENTRY_LEN;
        if len == 0 || len > NAME_MAX || name_at + len > bucket.len() {
            return None;
        }

        Some(Entry {
            ino: Ino(get_u64(head, 0)),
            generation: get_u64(head, 8),
            seq: get_u64(head, 16),
            kind: FileKind::from_number(head[24])?,
            flagged: head[25] & 1 != 0,
            slot: head[26],
            name: bucket.slice(name_at..name_at + len),
        })
    }

    /// Decodes a bucket that holds one entry of this name, and nothing else.
    pub(crate) fn alone_in(bucket: &Bytes, name: &[u8]) -> Option<Entry> {
        let entry = Entry::decode(bucket, 0)?;
        (bucket.len() == ENTRY_LEN + name.len() && entry.name == name).then_some(entry)
    }

    /// The parent record that makes the entry valid.
    pub fn record(&self, dir: Ino, hash: u64) -> Parent {
        Parent {
            dir: dir.0,
            hash,
            seq: self.seq,
        }
    }
}

/// The entries of all names with one hash.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Bucket {
    /// Sorted by slot and seq.
    pub entries: Vec<Entry>,
}

impl Bucket {
    /// The entry of a name that has only one, without a flag. It needs no judgement (rule 2).
    pub(crate) fn trusted(&self, name: &[u8]) -> Option<&Entry> {
        let mut candidates = self.entries.iter().filter(|entry| entry.name == name);
        let first = candidates.next()?;
        let is_alone = candidates.next().is_none();
        (is_alone && !first.flagged).then_some(first)
    }

    /// Decodes a bucket. Returns `None` if it is damaged.
    pub fn decode(bytes: &Bytes) -> Option<Bucket> {
        let mut entries = Vec::new();
        let mut at = 0;
        while at < bytes.len() {
            let entry = Entry::decode(bytes, at)?;
            at += ENTRY_LEN + entry.name.len();
            entries.push(entry);
        }

        Some(Bucket { entries })
    }

    /// Encodes the bucket.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(
            self.entries
                .iter()
                .map(|entry| ENTRY_LEN + entry.name.len())
                .sum(),
        );
        for entry in &self.entries {
            bytes.extend_from_slice(&entry.ino.0.to_le_bytes());
            bytes.extend_from_slice(&entry.generation.to_le_bytes());
            bytes.extend_from_slice(&entry.seq.to_le_bytes());
            bytes.extend_from_slice(&[
                entry.kind as u8,
                u8::from(entry.flagged),
                entry.slot,
                entry.name.len() as u8,
            ]);
            bytes.extend_from_slice(&entry.name);
        }

        bytes
    }

    /// The candidates of a name.
    pub fn of<'a>(&'a self, name: &'a [u8]) -> impl Iterator<Item = &'a Entry> {
        self.entries.iter().filter(move |entry| entry.name == name)
    }

    /// The slot of a name. A new name gets a free slot, or `None` if all are taken.
    pub fn slot(&self, name: &[u8]) -> Option<u8> {
        if let Some(entry) = self.of(name).next() {
            return Some(entry.slot);
        }
        (1..=SLOT_MAX).find(|slot| self.entries.iter().all(|entry| entry.slot != *slot))
    }

    /// Adds an entry, and chooses its slot.
    ///
    /// # Errors
    /// `NoSpace` if too many names have this hash.
    pub fn add(&mut self, mut entry: Entry) -> Result<()> {
        entry.slot = self.slot(&entry.name).ok_or(FsError::NoSpace)?;
        self.entries.push(entry);
        self.entries.sort_by_key(|entry| (entry.slot, entry.seq));
        Ok(())
    }

    /// Removes those entries of a name that have one of these sequence numbers.
    pub fn remove(&mut self, name: &[u8], seqs: &[u64]) {
        self.entries
            .retain(|entry| entry.name != name || !seqs.contains(&entry.seq));
    }

    /// Sets or clears the flag of an entry.
    pub fn flag(&mut self, name: &[u8], seq: u64, flagged: bool) {
        for entry in self
            .entries
            .iter_mut()
            .filter(|entry| entry.name == name && entry.seq == seq)
        {
            entry.flagged = flagged;
        }
    }

    /// The entries, grouped by name.
    pub fn names(&self) -> impl Iterator<Item = &[Entry]> {
        self.entries.chunk_by(|a, b| a.slot == b.slot)
    }
}

/// The bucket of a hash, and the leaf that covers the hash. The bucket is empty if no name has the
/// hash.
pub(crate) async fn bucket(source: Source<'_>, dir: &Inode, hash: u64) -> Result<(Bucket, Leaf)> {
    let leaf = btree::leaf(source, dir, hash).await?;
    let Ok(index) = leaf.node.search(hash) else {
        return Ok((Bucket::default(), leaf));
    };
    let value = leaf.node.value(index);
    match value.as_ref().and_then(Bucket::decode) {
        Some(bucket) => Ok((bucket, leaf)),
        None => Err(FsError::corrupt(leaf.block, "damaged directory entry")),
    }
}

/// The highest sequence number that the names of a leaf have used so far.
///
/// # Errors
/// `Corrupt` if the directory has no tree.
pub fn counter(dir: &Inode, leaf: &Leaf) -> Result<u64> {
    // The root's counter covers leaves that were removed.
    Ok(leaf.node.aux().max(dir.root()?.aux()))
}

/// Writes a bucket and the counter of its leaf, after `after`. Returns the write that makes the
/// bucket durable.
///
/// # Errors
/// `NoSpace`, those of the disk, `Corrupt`. After an error the caller must not write `dir`.
pub(crate) async fn put(
    tx: &mut Transaction<'_>,
    dir: &mut Inode,
    hash: u64,
    bucket: &Bucket,
    counter: u64,
    after: &[After],
) -> Result<WriteId> {
    if bucket.entries.is_empty() {
        return match btree::remove(tx, dir, hash, after).await? {
            Some(write) => Ok(write),
            None => Err(FsError::corrupt(dir.ino.block(), "an entry vanished")),
        };
    }
    btree::insert(tx, dir, hash, &bucket.encode(), counter, after).await
}

/// A name in a listing, with its position and its candidates.
#[derive(Clone, Debug)]
pub struct Listed {
    /// Hash of the name.
    pub hash: u64,
    /// Position in the listing: hash and slot.
    pub position: u64,
    /// All entries of the name; at least one.
    pub candidates: Vec<Entry>,
}

impl Listed {
    /// Whether a reader must check the candidates' inodes to know what the name leads to.
    pub fn flagged(&self) -> bool {
        self.candidates.len() > 1 || self.candidates.iter().any(|entry| entry.flagged)
    }
}

/// Names whose position is greater than `position`, in order. Returns at least `max` of them unless
/// the directory ends first.
pub(crate) async fn list(
    source: Source<'_>,
    dir: &Inode,
    position: u64,
    max: usize,
) -> Result<Vec<Listed>> {
    let hash = position & !u64::from(SLOT_MAX);
    let mut listed = Vec::new();
    for (hash, value) in btree::range(source, dir, hash, max + 1).await? {
        let bucket = Bucket::decode(&value)
            .ok_or(FsError::corrupt(dir.ino.block(), "damaged directory entry"))?;
        for entries in bucket.names() {
            let here = hash | u64::from(entries[0].slot);
            if here > position {
                listed.push(Listed {
                    hash,
                    position: here,
                    candidates: entries.to_vec(),
                });
            }
        }
    }

    Ok(listed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(name: &str, seq: u64) -> Entry {
        Entry {
            ino: Ino(1 << 32 | seq),
            generation: seq * 3,
            seq,
            kind: FileKind::File,
            flagged: seq.is_multiple_of(2),
            slot: 0,
            name: Bytes::copy_from_slice(name.as_bytes()),
        }
    }

    #[test]
    fn the_hash_is_siphash() {
        // Test vector of the reference implementation: key 00..0f, message 00..0e.
        let key: [u8; 16] = std::array::from_fn(|i| i as u8);
        let message: Vec<u8> = (0..15).collect();
        assert_eq!(NameHash::new(&key).sip(&message), 0xa129_ca61_49be_45e5);
    }

    #[test]
    fn names_with_equal_hashes_stay_distinct() {
        let mut bucket = Bucket::default();
        for (name, seq) in [("b", 1), ("a", 2), ("b", 3), ("c", 4)] {
            bucket.add(entry(name, seq)).unwrap();
        }

        let decoded = Bucket::decode(&Bytes::from(bucket.encode())).unwrap();
        assert_eq!(decoded, bucket);
        assert_eq!(
            bucket.names().map(|n| n.len()).collect::<Vec<_>>(),
            [2, 1, 1]
        );
        assert_eq!(
            bucket.of(b"b").map(|e| (e.slot, e.seq)).collect::<Vec<_>>(),
            [(1, 1), (1, 3)]
        );

        bucket.remove(b"a", &[2]);
        bucket.add(entry("d", 5)).unwrap();
        assert_eq!(bucket.slot(b"c"), Some(3));
        assert_eq!(bucket.slot(b"d"), Some(2));

        for i in 0..12 {
            bucket.add(entry(&format!("x{i}"), 10 + i)).unwrap();
        }
        assert_eq!(bucket.add(entry("y", 99)), Err(FsError::NoSpace));

        let bytes = bucket.encode();
        for split in 0..bytes.len() {
            let _ = Bucket::decode(&Bytes::copy_from_slice(&bytes[..split]));
        }
    }

    #[test]
    fn invalid_names_are_rejected() {
        assert_eq!(check_name(&[b'a'; 256]), Err(FsError::NameTooLong));
        assert!(check_name(&[b'a'; 255]).is_ok());
        for name in [&b""[..], b"a/b", b"a\0"] {
            assert!(matches!(check_name(name), Err(FsError::Invalid(_))));
        }
    }
}
