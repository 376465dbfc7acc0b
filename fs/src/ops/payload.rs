//! Data in transit: bytes to write, and bytes that were read. Whole blocks travel without being
//! copied.
//!
//! Programs can change pages through mappings. The kernel writes such a page back as a whole, even
//! if a program has changed only one byte, and the other bytes are as old as the page. So these
//! pages come with their *twins*: what the pages held when the kernel got them. Only bytes that
//! differ from the twin are written. (Carter, Bennett, Zwaenepoel: Implementation and Performance
//! of Munin, SOSP 1991.)

use super::fingerprint::Fingerprint;
use bytes::Bytes;
use cluster::BLOCK_SIZE;
use cluster::buffer::Buffer;
use sld::{RUN_MIN, ZEROS};

/// From this length on, blocks share a buffer. Otherwise each has its own, because one may outlive
/// the others.
const RUN_BYTES: usize = RUN_MIN as usize * BLOCK_SIZE;

/// Bytes to write, split at the block boundaries of the file. The split does not fit if the bytes
/// are written at a different offset than planned.
#[derive(Clone, Debug, Default)]
pub struct Payload {
    parts: Vec<Bytes>,
    /// Position of each part in the payload.
    begins: Vec<u64>,
    len: u64,
    /// The twin of each block, if it is known.
    twins: Vec<Option<Twin>>,
    /// The fingerprint of each block that lacks its twin, if it is known.
    fingerprints: Vec<Option<Fingerprint>>,
}

/// Contents of a page when the kernel got it, or when it last wrote the page back.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Twin {
    /// The page.
    pub bytes: Bytes,
    /// From this offset on, the kernel may have zeroed the page since, because another node
    /// truncated the file there. So zeros from here on do not count as changes by a program.
    #[serde(rename = "cut")]
    pub truncated_at: usize,
    /// Earlier contents of the page, if a write-back of it was lost. Where the file has these bytes
    /// (again), the page is written even without a new change. A program that gets the error stores
    /// the same bytes once more, and those equal the twin.
    pub lost: Option<Bytes>,
}

impl Twin {
    /// The twin of a page that nothing has touched.
    pub fn new(bytes: Bytes) -> Self {
        Twin {
            bytes,
            truncated_at: BLOCK_SIZE,
            lost: None,
        }
    }

    /// Whether a program has changed a byte in the page `new` that has changed in the file too.
    /// Equal values count, because two nodes may have added one to the same counter.
    fn has_conflict(&self, new: &[u8], old: &[u8]) -> bool {
        if self.bytes.starts_with(old) {
            return false;
        }
        let lost = self.lost.as_deref().unwrap_or_default();
        let bytes = new.iter().zip(&self.bytes).zip(old).take(self.truncated_at);
        bytes
            .enumerate()
            .any(|(at, ((new, twin), old))| new != twin && old != twin && lost.get(at) != Some(old))
    }

    /// Applies the changes that programs have made in the page `new` to `old`, the current contents
    /// of the file.
    fn merge(&self, new: &[u8], old: &[u8]) -> Bytes {
        let stored = new
            .iter()
            .zip(&self.bytes)
            .zip(old)
            .map(|((new, twin), old)| if new == twin { *old } else { *new });
        let mut merged: Vec<u8> = stored.collect();
        let before = self.lost.as_deref().unwrap_or_default();
        for (at, _) in before
            .iter()
            .enumerate()
            .take(merged.len())
            .filter(|(at, before)| old[*at] == **before)
        {
            merged[at] = new[at];
        }

        for (at, merged) in merged
            .iter_mut()
            .enumerate()
            .skip(self.truncated_at)
            .filter(|(at, _)| new[*at] == 0)
        {
            *merged = old[at];
        }

        Bytes::from(merged)
    }
}

impl Payload {
    /// Copies bytes that will be written at `offset`.
    pub fn new(offset: u64, bytes: &[u8]) -> Self {
        let mut payload = Payload::default();
        let head = (BLOCK_SIZE - (offset % BLOCK_SIZE as u64) as usize) % BLOCK_SIZE;
        let (head, rest) = bytes.split_at(head.min(bytes.len()));
        payload.push(Bytes::copy_from_slice(head));
        if rest.len() >= RUN_BYTES {
            payload.push(Buffer::joined(&[rest]).freeze());
        } else {
            for block in rest.chunks(BLOCK_SIZE) {
                payload.push(Bytes::copy_from_slice(block));
            }
        }
        payload
    }

    /// Adds the twins of the blocks. The payload must consist of whole blocks, except for the last
    /// one. Only bytes that differ from a block's twin will be written. A block without a twin is
    /// written as a whole, unless the file is contested.
    #[must_use]
    pub fn with_twins(mut self, twins: Vec<Option<Twin>>) -> Self {
        self.twins = twins;
        self
    }

    /// Adds the fingerprints of the blocks, which stand for missing twins.
    #[must_use]
    pub fn with_fingerprints(mut self, fingerprints: Vec<Option<Fingerprint>>) -> Self {
        self.fingerprints = fingerprints;
        self
    }

    /// Whether some page has neither a twin nor a fingerprint.
    pub fn has_untracked_page(&self) -> bool {
        let mut pages = self.twins.iter().zip(&self.fingerprints);
        pages.any(|(twin, fingerprint)| twin.is_none() && fingerprint.is_none())
    }

    /// Whether these are pages, and one of them has no twin.
    pub(super) fn lacks_twins(&self) -> bool {
        self.twins.iter().any(Option::is_none)
    }

    /// Rebuilds the twins that `merge` needs for the same arguments. Returns `None` if nothing
    /// tells the stores into some page from the changes of others.
    pub(super) fn recover_twins(&self, at: u64, len: u64, old: &Payload) -> Option<Payload> {
        const PAGE: u64 = BLOCK_SIZE as u64;
        let mut recovered = self.clone();
        for position in (0..len).step_by(BLOCK_SIZE) {
            let index = ((at + position) / PAGE) as usize;
            let twin = recovered.twins.get_mut(index)?;
            if twin.is_some() {
                continue;
            }

            let new = self.piece(at + position, PAGE);
            let old = old.piece(position, PAGE.min(len - position));
            if !new.starts_with(&old) {
                let fingerprint = self.fingerprints.get(index).copied().flatten()?;
                *twin = Some(fingerprint.recover(&new, &old)?);
            }
        }
        Some(recovered)
    }

    /// Whether any block has a twin, so that not all bytes are written.
    pub(super) fn has_twins(&self) -> bool {
        self.twins.iter().any(Option::is_some)
    }

    /// Whether `merge` with the same arguments would overwrite a change that the pages lack.
    pub(super) fn has_conflict(&self, at: u64, len: u64, old: &Payload) -> bool {
        (0..len).step_by(BLOCK_SIZE).any(|position| {
            let len = (len - position).min(BLOCK_SIZE as u64);
            let index = ((at + position) / BLOCK_SIZE as u64) as usize;
            self.twins
                .get(index)
                .and_then(Option::as_ref)
                .is_some_and(|twin| {
                    twin.has_conflict(&self.piece(at + position, len), &old.piece(position, len))
                })
        })
    }

    /// Merges `len` bytes of this payload, from `at` on, with the current contents `old`. `at` must
    /// be a block boundary.
    pub(super) fn merge(&self, at: u64, len: u64, old: &Payload) -> Payload {
        let mut merged = Payload::default();
        while merged.len < len {
            let position = merged.len;
            let len = (len - merged.len).min(BLOCK_SIZE as u64);
            let new = self.piece(at + position, len);
            let twin = self
                .twins
                .get(((at + position) / BLOCK_SIZE as u64) as usize)
                .and_then(Option::as_ref);
            merged.push(match twin {
                Some(twin) => twin.merge(&new, &old.piece(position, len)),
                None => new,
            });
        }

        merged
    }

    fn push(&mut self, part: Bytes) {
        if !part.is_empty() {
            self.begins.push(self.len);
            self.len += part.len() as u64;
            self.parts.push(part);
        }
    }

    /// Length in bytes.
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Whether the payload is empty.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns some of the bytes, without copying if they are one part, or a run within one. Bytes
    /// beyond the end are zeros.
    pub fn piece(&self, at: u64, len: u64) -> Bytes {
        let mut index = self
            .begins
            .partition_point(|begin| *begin <= at)
            .saturating_sub(1);
        if let Some(begin) = self.begins.get(index)
            && let Some(part) = self.parts.get(index)
            && (part.len() as u64 == len || len >= RUN_BYTES as u64)
            && let Some(piece) = part.get((at - begin) as usize..(at - begin + len) as usize)
        {
            return part.slice_ref(piece);
        }

        let mut piece = Vec::with_capacity(len as usize);
        let mut skip = at - self.begins.get(index).copied().unwrap_or(at);
        while (piece.len() as u64) < len {
            let Some(part) = self.parts.get(index) else {
                break;
            };
            let from = (skip as usize).min(part.len());
            let want = (len as usize - piece.len()).min(part.len() - from);
            piece.extend_from_slice(&part[from..from + want]);
            skip = 0;
            index += 1;
        }

        piece.resize(len as usize, 0);
        Bytes::from(piece)
    }
}

/// Bytes that were read, with the version of the file's data.
#[derive(Clone, Debug)]
pub struct FileData {
    parts: Vec<Bytes>,
    len: u64,
    hole_bytes: u64,
    version: u64,
}

impl FileData {
    /// No bytes yet, of this version of a file.
    pub fn new(version: u64) -> Self {
        FileData {
            parts: Vec::new(),
            len: 0,
            hole_bytes: 0,
            version,
        }
    }

    /// Appends bytes.
    pub fn push(&mut self, part: Bytes) {
        if !part.is_empty() {
            self.len += part.len() as u64;
            self.parts.push(part);
        }
    }

    pub(crate) fn push_zeros(&mut self, mut len: u64) {
        self.hole_bytes += len;
        while len > 0 {
            let take = len.min(BLOCK_SIZE as u64);
            self.push(ZEROS.slice(..take as usize));
            len -= take;
        }
    }

    /// Length in bytes.
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Whether there are no bytes.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// How many of the bytes no block has stored.
    pub fn hole_bytes(&self) -> u64 {
        self.hole_bytes
    }

    /// The version of the file's data.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// All bytes in one piece.
    pub fn contiguous(self) -> Bytes {
        if let [one] = self.parts.as_slice() {
            return one.clone();
        }
        if self.len < RUN_BYTES as u64 {
            self.parts.concat().into()
        } else {
            Buffer::joined(&self.parts).freeze()
        }
    }

    /// Converts the bytes for a write to another place.
    pub fn into_payload(self) -> Payload {
        let mut payload = Payload::default();
        for part in self.parts {
            payload.push(part);
        }
        payload
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_bytes_are_written() {
        let page = |byte| vec![byte; BLOCK_SIZE];
        let mut new = [page(1), page(1), page(1), page(1)].concat();
        let mut old = [page(2), page(1), page(3)].concat();
        (
            new[BLOCK_SIZE + 5],
            new[2 * BLOCK_SIZE],
            old[BLOCK_SIZE + 9],
        ) = (7, 8, 9);
        old.push(4);

        let twin = Some(Twin::new(Bytes::from(page(1))));
        let payload =
            Payload::new(0, &new).with_twins(vec![None, twin.clone(), twin.clone(), twin]);
        let merged = payload.merge(0, old.len() as u64, &Payload::new(0, &old));
        let mut right = [page(1), page(1), page(3), vec![4]].concat();
        (
            right[BLOCK_SIZE + 5],
            right[BLOCK_SIZE + 9],
            right[2 * BLOCK_SIZE],
        ) = (7, 9, 8);
        assert!(merged.piece(0, merged.len()) == right);

        let later = payload.merge(
            2 * BLOCK_SIZE as u64,
            BLOCK_SIZE as u64 + 1,
            &Payload::new(0, &old[2 * BLOCK_SIZE..]),
        );
        assert!(later.piece(0, later.len()) == right[2 * BLOCK_SIZE..]);
    }

    #[test]
    fn only_twice_changed_bytes_conflict() {
        let twin = Twin::new(Bytes::from_static(b"...."));
        assert!(!twin.has_conflict(b"S...", b"..o."));
        assert!(twin.has_conflict(b"S...", b"o..."));
        assert!(twin.has_conflict(b"1...", b"1..."));

        let truncated = Twin {
            truncated_at: 2,
            ..twin.clone()
        };
        assert!(!truncated.has_conflict(b"..S.", b"..\0\0"));
        let lost = Some(Bytes::from_static(b"o..."));
        assert!(!Twin { lost, ..twin }.has_conflict(b"S...", b"o..."));
    }

    #[test]
    fn lost_pages_are_written_again() {
        let lost = Some(Bytes::from_static(b"...aa."));
        let twin = Twin {
            lost,
            ..Twin::new(Bytes::from_static(b"xxxaax"))
        };
        assert_eq!(
            twin.merge(b"xxSaSx", b".o.aao"),
            Bytes::from_static(b"xoSaSo")
        );
    }

    #[test]
    fn zeros_after_truncation_are_not_stores() {
        let twin = Twin {
            truncated_at: 3,
            ..Twin::new(Bytes::from_static(b"aaaaaa"))
        };
        assert_eq!(
            twin.merge(b"\0ab\0Sa", b"......"),
            Bytes::from_static(b"\0.b.S.")
        );
    }

    #[test]
    fn payload_slices_match_the_original_bytes() {
        let bytes: Vec<u8> = (0..20_000u32).map(|i| (i % 251) as u8).collect();
        for offset in [0, 1, 4095, 4096, 5000] {
            let payload = Payload::new(offset, &bytes);
            assert_eq!(payload.len(), 20_000);
            for (at, len) in [
                (0, 20_000),
                (0, 1),
                (4096 - offset % 4096, 4096),
                (7, 9000),
                (19_999, 1),
            ] {
                assert_eq!(
                    payload.piece(at, len),
                    bytes[at as usize..(at + len) as usize],
                    "{offset} {at} {len}"
                );
            }
        }
    }
}
