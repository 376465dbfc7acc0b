//! Twins: copies of pages as the kernel got them, for files that programs may be changing through
//! mappings.
//!
//! The kernel writes such a page back as a whole. The page's twin shows which bytes programs have
//! changed, and only those are written (`ops::payload`). So another node's concurrent writes to the
//! page survive.
//!
//! If data that was written back is lost, programs get an error and may store the same data again.
//! This does not change the page, so its twin would show nothing to write. So we also keep what a
//! page held before any write-back that may not be durable yet.
//!
//! When the kernel learns that another node has truncated a file, it fills the rest of the last
//! page with zeros. If a program has stored into that page, the kernel writes it back later, when
//! the file may have grown again. So zeros beyond a size that the kernel got are not always stores.
//! They do not count if other nodes may have changed the file since the kernel got the page. (If a
//! program itself stores zeros there, beside another node's change, they are lost.)
//!
//! Invariants:
//! - When a program maps a file that is open for writing, the kernel drops all its pages of the
//!   file. So it has no page that is older than the mapping, and all that it has read since are
//!   here, unless there were too many.
//! - At most `PAGES_MAX` pages are kept: those that were read or written back last. Any other
//!   page leaves a fingerprint (`fingerprints`).
//!
//! Excludes: dropping outdated pages (`kernel`).

use super::fingerprints::Fingerprints;
use crate::kernel::cached::Data;
use bytes::Bytes;
use cluster::BLOCK_SIZE;
use fs::ops::data::{FileData, Fingerprint, Payload, Twin};
use lru::LruCache;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Maximum number of pages kept: 128 MiB (and as much again for those that were written back).
const PAGES_MAX: usize = 32_768;
/// The requests that are under way can bring this many further pages: 8 MiB.
const HEADROOM_PAGES: usize = 2048;
const PAGE: u64 = BLOCK_SIZE as u64;

#[derive(Debug)]
pub(super) struct Twins {
    pages: Mutex<Pages>,
    /// Sequence counter for page events.
    events: AtomicU64,
    /// Whether any page was ever kept. This lets most replies skip the lock.
    used: AtomicBool,
    /// The size of the kernel's own pages. A larger one has a twin for each of its blocks.
    kernel_page: u64,
}

/// When a request began: the number of the last event before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Began(u64);

#[derive(Debug)]
struct Page {
    twin: Twin,
    /// The page's contents before it was written back, if that write may not be durable yet.
    before: Option<Bytes>,
    /// Start of the request that read the page or wrote it back.
    began: Began,
    /// The last events that wrote the page back and that truncated it.
    written_by: u64,
    truncated_by: u64,
}

#[derive(Debug, Default)]
struct File {
    pages: BTreeSet<u64>,
    /// Those of `pages` that were written back and may not be durable yet.
    unsure: BTreeSet<u64>,
    /// The newest version of the file's data that the kernel has read or got attributes of. It
    /// ignores attributes of older ones.
    version: u64,
    /// The last events that let other nodes change the file and that lost some of its data.
    shared_by: u64,
    lost_by: u64,
}

/// A range of a file that this mount has zeroed.
#[derive(Debug)]
struct Hole {
    bytes: Range<u64>,
    event: u64,
}

#[derive(Debug)]
struct Pages {
    pages: LruCache<(u64, u64), Page>,
    of: HashMap<u64, File>,
    /// The last hole of each open file. It can overtake a read of its pages. The kernel then waits
    /// for that read under the inode's lock, so no further hole can follow.
    holes: HashMap<u64, Hole>,
    fingerprints: Fingerprints,
    max: usize,
}

impl Pages {
    fn zero(&mut self, ino: u64, from: u64, to: u64) {
        let Some(file) = self.of.get(&ino) else {
            return;
        };
        if from >= to {
            return;
        }

        let touched = from / PAGE..to.div_ceil(PAGE);
        self.fingerprints.remove(ino, touched.clone());
        for page in file.pages.range(touched) {
            if let Some(Page { twin, .. }) = self.pages.peek_mut(&(ino, *page)) {
                let begin = page * PAGE;
                let first = (from.max(begin) - begin) as usize;
                let end = (to.min(begin + PAGE) - begin) as usize;
                let mut bytes = twin.bytes.to_vec();
                bytes[first..end].fill(0);
                twin.bytes = Bytes::from(bytes);
            }
        }
    }

    /// Drops the pages that were used least recently, until at most `max` are left.
    fn evict(&mut self) {
        let Pages {
            pages,
            of,
            fingerprints,
            max,
            ..
        } = self;
        while pages.len() > *max {
            let Some(((ino, page), old)) = pages.pop_lru() else {
                break;
            };
            if let Some(file) = of.get_mut(&ino) {
                file.pages.remove(&page);
                file.unsure.remove(&page);
                fingerprints.insert(ino, page, Fingerprint::of(&old.twin));
            }
        }
    }
}

impl Twins {
    pub(super) fn new() -> Self {
        Self::with_space(PAGES_MAX)
    }

    fn with_space(max: usize) -> Self {
        let pages = Pages {
            pages: LruCache::unbounded(),
            of: HashMap::new(),
            holes: HashMap::new(),
            fingerprints: Fingerprints::default(),
            max,
        };
        Twins {
            pages: Mutex::new(pages),
            events: AtomicU64::new(0),
            used: AtomicBool::new(false),
            kernel_page: linux::page_bytes(),
        }
    }

    /// All twins by inode and page, the oldest first. Their write-backs must be durable.
    pub(super) fn save(&self) -> Vec<((u64, u64), Twin)> {
        self.pages
            .lock()
            .pages
            .iter()
            .rev()
            .map(|(place, page)| (*place, page.twin.clone()))
            .collect()
    }

    pub(super) fn restore(&self, saved: Vec<((u64, u64), Twin)>) {
        self.used.store(!saved.is_empty(), Ordering::SeqCst);
        let Pages { pages, of, .. } = &mut *self.pages.lock();
        for ((ino, page), twin) in saved {
            let restored = Page {
                twin,
                before: None,
                began: Began(0),
                written_by: 0,
                truncated_by: 0,
            };
            pages.put((ino, page), restored);
            of.entry(ino).or_default().pages.insert(page);
        }
    }

    /// Whether the next requests may evict twins.
    pub(super) fn are_nearly_full(&self) -> bool {
        let table = self.pages.lock();
        table.pages.len() + HEADROOM_PAGES > table.max
    }

    /// Call this when a request for pages begins.
    pub(super) fn begin(&self) -> Began {
        Began(self.events.load(Ordering::SeqCst))
    }

    fn next_event(&self) -> u64 {
        self.events.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// Records that the kernel receives `len` bytes of pages from `offset` on: `data`, and zeros
    /// beyond it.
    pub(super) fn got(&self, began: Began, ino: u64, offset: u64, len: u64, data: FileData) {
        let version = data.version();
        self.keep(began, ino, offset, len, &data.into_payload(), Some(version));
    }

    /// Runs `fill` while the kernel may have yet to act on a size that it has got earlier. It would
    /// then truncate the new pages, so they keep the marks of the old ones.
    pub(super) fn keeping_marks(&self, ino: u64, bytes: Range<u64>, fill: impl FnOnce()) {
        let mark_of = |page| {
            let table = self.pages.lock();
            let old = table.pages.peek(&(ino, page))?;
            let mark = (page, old.twin.truncated_at, old.truncated_by, old.began);
            (old.truncated_by > 0).then_some(mark)
        };
        let marks = Vec::from_iter((bytes.start / PAGE..bytes.end / PAGE).filter_map(mark_of));

        fill();
        for (page, at, by, began) in marks {
            if let Some(new) = self.pages.lock().pages.peek_mut(&(ino, page)) {
                new.twin.truncated_at = new.twin.truncated_at.min(at);
                new.truncated_by = new.truncated_by.max(by);
                new.began = began;
            }
        }
    }

    /// Records that the kernel has written pages back: the first `len` of these bytes.
    pub(super) fn written(&self, began: Began, ino: u64, offset: u64, len: u64, bytes: &Payload) {
        self.keep(began, ino, offset, len, bytes, None);
    }

    /// `read`: the version that the kernel has read; `None` if it has written the pages back.
    fn keep(
        &self,
        began: Began,
        ino: u64,
        offset: u64,
        len: u64,
        bytes: &Payload,
        read: Option<u64>,
    ) {
        if len == 0 {
            return;
        }

        self.used.store(true, Ordering::SeqCst);
        let mut table = self.pages.lock();
        let Pages { pages, of, .. } = &mut *table;
        let file = of.entry(ino).or_default();
        file.version = file.version.max(read.unwrap_or(0));
        for at in (0..len).step_by(BLOCK_SIZE) {
            let page = (offset + at) / PAGE;
            let old = pages.pop(&(ino, page));
            let written_by = match read {
                Some(_) => old.as_ref().map_or(0, |old| old.written_by),
                None => self.next_event(),
            };

            // A copy, because a block may be part of a larger buffer, and would keep all of it.
            let now = Bytes::copy_from_slice(&bytes.piece(at, PAGE));
            // The data that is read now may have been written back before, and not be durable yet.
            let before = old.as_ref().and_then(|old| {
                old.before
                    .clone()
                    .or_else(|| read.is_none().then(|| old.twin.bytes.clone()))
            });

            // If data was lost after this request began, the request has written none of it again,
            // or has read it before the loss.
            let lost = before.clone().filter(|_| file.lost_by > began.0);
            // If the kernel got a new size after this request began, it may still be about to
            // truncate the page.
            let truncated = old.as_ref().filter(|old| old.truncated_by > began.0);
            let twin = Twin {
                bytes: now,
                truncated_at: truncated.map_or(BLOCK_SIZE, |old| old.twin.truncated_at),
                lost,
            };
            let kept = Page {
                twin,
                before,
                began,
                written_by,
                truncated_by: truncated.map_or(0, |old| old.truncated_by),
            };
            pages.put((ino, page), kept);

            file.pages.insert(page);
            if read.is_none() {
                file.unsure.insert(page);
            }
        }

        // The kernel zeroes a hole that has overtaken this read, as soon as it has the pages.
        if read.is_some()
            && let Some(hole) = table.holes.get(&ino)
            && hole.event > began.0
        {
            let from = hole.bytes.start.max(offset);
            let to = hole.bytes.end.min(offset + len);
            table.zero(ino, from, to);
        }
        table.evict();
    }

    /// The twins of the pages that contain `len` bytes from `offset` on.
    pub(super) fn of(&self, ino: u64, offset: u64, len: u64) -> Vec<Option<Twin>> {
        let Pages { pages, of, .. } = &mut *self.pages.lock();
        let shared_by = of.get(&ino).map_or(0, |file| file.shared_by);
        let twin = |page| {
            let page: &Page = pages.get(&(ino, page))?;
            // When this node itself truncates the file, the kernel drops the pages.
            let truncated_at = if shared_by > page.began.0 {
                page.twin.truncated_at
            } else {
                BLOCK_SIZE
            };
            Some(Twin {
                truncated_at,
                ..page.twin.clone()
            })
        };

        (offset / PAGE..(offset + len).div_ceil(PAGE))
            .map(twin)
            .collect()
    }

    /// Like `of`, for fingerprints. Call this after `of`, so that no eviction hides a page.
    pub(super) fn fingerprints(&self, ino: u64, offset: u64, len: u64) -> Vec<Option<Fingerprint>> {
        let fingerprints = &mut self.pages.lock().fingerprints;
        (offset / PAGE..(offset + len).div_ceil(PAGE))
            .map(|page| fingerprints.get_mut(ino, page).copied())
            .collect()
    }

    /// This mount has set a file's size, so the kernel zeroes or drops the pages from there on.
    pub(super) fn resized(&self, ino: u64, size: u64) {
        self.pages
            .lock()
            .fingerprints
            .remove(ino, size / PAGE..u64::MAX);
    }

    /// Records that a `write` has put the first `len` of these bytes into the kernel's pages.
    pub(super) fn copied(&self, began: Began, ino: u64, offset: u64, len: u64, bytes: &Payload) {
        let mut done = 0;
        while done < len {
            let page = (offset + done) / PAGE;
            let first = (offset + done) % PAGE;
            let count = (PAGE - first).min(len - done);
            let piece = bytes.piece(done, count);
            done += count;
            if count == PAGE {
                self.keep(
                    began,
                    ino,
                    page * PAGE,
                    PAGE,
                    &Payload::new(0, &piece),
                    Some(0),
                );
                continue;
            }

            let Pages {
                pages,
                fingerprints,
                ..
            } = &mut *self.pages.lock();
            fingerprints.remove(ino, page..page + 1);
            if let Some(Page { twin, .. }) = pages.peek_mut(&(ino, page)) {
                let mut changed = twin.bytes.to_vec();
                changed[first as usize..][..piece.len()].copy_from_slice(&piece);
                twin.bytes = Bytes::from(changed);
            }
        }
    }

    /// This node has zeroed a range of a file, and the kernel does the same in its pages.
    pub(super) fn zero(&self, ino: u64, from: u64, to: u64) {
        let mut table = self.pages.lock();
        let hole = Hole {
            bytes: from..to,
            event: self.next_event(),
        };
        table.holes.insert(ino, hole);
        table.zero(ino, from, to);
    }

    /// Records a file size that the kernel is about to receive.
    pub(super) fn truncate(&self, ino: u64, sent: Data) {
        if !self.used.load(Ordering::SeqCst) {
            return;
        }

        let Pages {
            pages,
            of,
            fingerprints,
            ..
        } = &mut *self.pages.lock();
        let Some(file) = of.get_mut(&ino).filter(|file| file.version <= sent.version) else {
            return;
        };

        file.version = sent.version;
        let zeroed_until = (sent.size + 1).next_multiple_of(self.kernel_page);
        for page in sent.size / PAGE..zeroed_until / PAGE {
            let at = sent.size.saturating_sub(page * PAGE) as usize;
            if let Some(fingerprint) = fingerprints.get_mut(ino, page) {
                fingerprint.truncate(at);
            }
            if let Some(Page {
                twin, truncated_by, ..
            }) = pages.peek_mut(&(ino, page))
            {
                twin.truncated_at = twin.truncated_at.min(at);
                *truncated_by = self.next_event();
            }
        }
    }

    /// From now on other nodes may change a file; `None`: any file.
    pub(super) fn share(&self, ino: Option<u64>) {
        let of = &mut self.pages.lock().of;
        match ino {
            Some(ino) => {
                if let Some(file) = of.get_mut(&ino) {
                    file.shared_by = self.next_event();
                }
            }
            None => {
                for file in of.values_mut() {
                    file.shared_by = self.next_event();
                }
            }
        }
    }

    /// Records the loss of data that was written to a file.
    pub(super) fn lose(&self, ino: u64) {
        let Pages {
            pages,
            of,
            fingerprints,
            ..
        } = &mut *self.pages.lock();
        let Some(file) = of.get_mut(&ino) else { return };
        // The file's version rolls back.
        file.version = 0;
        file.lost_by = self.next_event();
        fingerprints.remove(ino, 0..u64::MAX);
        for page in &file.unsure {
            if let Some(Page { twin, before, .. }) = pages.peek_mut(&(ino, *page)) {
                twin.lost = before.clone();
            }
        }
    }

    /// The file system has reverted, so each file may have a lower version than the kernel has got.
    pub(super) fn forget_versions(&self) {
        for file in self.pages.lock().of.values_mut() {
            file.version = 0;
        }
    }

    /// Marks as durable all write-backs to a file from before a request began.
    pub(super) fn durable(&self, began: Began, ino: u64) {
        let Pages { pages, of, .. } = &mut *self.pages.lock();
        let Some(file) = of.get_mut(&ino) else { return };
        file.unsure
            .retain(|page| match pages.peek_mut(&(ino, *page)) {
                Some(page) if page.written_by <= began.0 => {
                    page.before = None;
                    false
                }
                _ => true,
            });
    }

    /// Whether a file has twins: programs may have changed it through mappings, and the kernel may
    /// not have written that back yet.
    pub(super) fn has(&self, ino: u64) -> bool {
        self.pages.lock().of.contains_key(&ino)
    }

    /// Forgets a file, if programs can no longer map it for writing.
    pub(super) fn forget(&self, ino: u64, may_be_mapped: impl FnOnce() -> bool) {
        let Pages {
            pages,
            of,
            holes,
            fingerprints,
            ..
        } = &mut *self.pages.lock();
        let is_known = of.contains_key(&ino) || holes.contains_key(&ino);
        if is_known && !may_be_mapped() {
            holes.remove(&ino);
            fingerprints.remove(ino, 0..u64::MAX);
            for page in of.remove(&ino).unwrap_or_default().pages {
                pages.pop(&(ino, page));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(byte: u8) -> Bytes {
        Bytes::from(vec![byte; BLOCK_SIZE])
    }

    fn twin(byte: u8) -> Option<Twin> {
        Some(Twin::new(page(byte)))
    }

    /// Pages are read (or with `write`, written back) now.
    fn read(twins: &Twins, ino: u64, offset: u64, len: u64, version: u64, bytes: &[u8]) {
        let mut data = FileData::new(version);
        data.push(Bytes::copy_from_slice(bytes));
        twins.got(twins.begin(), ino, offset, len, data);
    }

    fn write(twins: &Twins, offset: u64, bytes: &[u8]) {
        twins.written(
            twins.begin(),
            7,
            offset,
            bytes.len() as u64,
            &Payload::new(0, bytes),
        );
    }

    #[test]
    fn twins_last_while_mappings_are_possible() {
        let twins = Twins::with_space(3);
        read(&twins, 7, 2 * PAGE, 2 * PAGE, 1, &page(1));
        assert_eq!(twins.of(7, PAGE, 3 * PAGE), [None, twin(1), twin(0)]);
        read(&twins, 8, 0, 2 * PAGE, 1, &[page(2), page(3)].concat());
        assert_eq!(
            twins.of(7, 2 * PAGE, PAGE + 1),
            [None, twin(0)],
            "only the newest ones"
        );

        twins.forget(8, || true);
        assert!(twins.has(8));
        twins.forget(8, || false);
        assert!(!twins.has(8) && twins.has(7) && twins.of(8, 0, 1) == [None]);
    }

    #[test]
    fn evicted_twins_leave_fingerprints() {
        let twins = Twins::with_space(1);
        read(&twins, 7, 0, 2 * PAGE, 1, &[1; 2 * BLOCK_SIZE]);
        read(&twins, 8, 0, PAGE, 1, &page(2));
        let kept = twin(1).as_ref().map(Fingerprint::of);
        assert_eq!(twins.fingerprints(7, 0, 3 * PAGE), [kept, kept, None]);

        twins.zero(7, 5, 6);
        assert_eq!(twins.fingerprints(7, 0, 2 * PAGE), [None, kept]);
        twins.forget(7, || false);
        assert_eq!(twins.fingerprints(7, PAGE, PAGE), [None]);
    }

    #[test]
    fn cached_writes_update_their_twins() {
        let twins = Twins::new();
        read(&twins, 7, 0, PAGE, 1, &[2; 5]);
        let bytes = Payload::new(5, &[2; 2 * BLOCK_SIZE]);
        twins.copied(twins.begin(), 7, 5, 2 * PAGE, &bytes);
        assert_eq!(twins.of(7, 0, 3 * PAGE), [twin(2), twin(2), None]);
    }

    #[test]
    fn lost_write_backs_restore_the_twin() {
        let twins = Twins::new();
        let lost = || {
            twins
                .of(7, 0, PAGE)
                .remove(0)
                .expect("the twin exists")
                .lost
                .map(|lost| lost[0])
        };

        read(&twins, 7, 0, PAGE, 1, &page(1));
        twins.lose(7);
        assert_eq!(lost(), None, "nothing was written");
        write(&twins, 0, &page(2));

        let began = twins.begin();
        write(&twins, 0, &page(3));
        twins.durable(began, 7);
        assert_eq!(lost(), None);

        twins.lose(7);
        assert_eq!(
            lost(),
            Some(1),
            "the second time it may not have been durable"
        );

        write(&twins, 0, &page(3));
        assert_eq!(lost(), None, "it is written again");
        twins.durable(twins.begin(), 7);
        twins.lose(7);
        assert_eq!(lost(), None, "and durable");

        // The kernel reads what it has written back.
        write(&twins, 0, &page(4));
        read(&twins, 7, 0, PAGE, 5, &page(4));
        let began = twins.begin();
        twins.lose(7);
        assert_eq!(lost(), Some(3));

        // Written back by a request that began before the loss.
        twins.written(began, 7, 0, PAGE, &Payload::new(0, &page(5)));
        assert_eq!(lost(), Some(3));
        read(&twins, 7, 0, PAGE, 2, &page(3));
        assert_eq!(lost(), None, "read after the loss");
    }

    #[test]
    fn zeroed_ranges_update_their_twins() {
        let twins = Twins::new();
        read(&twins, 7, 0, 3 * PAGE, 1, &[1; 3 * BLOCK_SIZE]);
        twins.zero(7, 100, 2 * PAGE + 5);
        twins.zero(8, 0, PAGE);

        let right = [
            vec![1; 100],
            vec![0; 2 * BLOCK_SIZE - 95],
            vec![1; BLOCK_SIZE - 5],
        ]
        .concat();
        let bytes = twins
            .of(7, 0, 3 * PAGE)
            .into_iter()
            .flatten()
            .flat_map(|twin| twin.bytes);
        assert!(bytes.collect::<Vec<u8>>() == right);
    }

    #[test]
    fn truncations_reach_a_large_pages_end() {
        let twins = Twins {
            kernel_page: 4 * PAGE,
            ..Twins::new()
        };
        read(&twins, 7, 0, 5 * PAGE, 1, &[1; 5 * BLOCK_SIZE]);
        twins.share(Some(7));
        twins.truncate(
            7,
            Data {
                version: 2,
                size: PAGE + 9,
            },
        );

        let truncations = twins
            .of(7, 0, 5 * PAGE)
            .into_iter()
            .flatten()
            .map(|twin| twin.truncated_at);
        assert_eq!(
            Vec::from_iter(truncations),
            [BLOCK_SIZE, 9, 0, 0, BLOCK_SIZE]
        );
    }

    #[test]
    fn reads_amid_a_probe_keep_the_truncation() {
        let twins = Twins::new();
        read(&twins, 7, 0, PAGE, 1, &page(1));
        twins.share(Some(7));
        twins.truncate(
            7,
            Data {
                version: 2,
                size: 5,
            },
        );

        twins.keeping_marks(7, 0..PAGE, || read(&twins, 7, 0, PAGE, 3, &page(2)));
        let twin = twins.of(7, 0, PAGE).remove(0).unwrap();
        assert_eq!((twin.truncated_at, twin.bytes), (5, page(2)));
    }

    #[test]
    fn remote_truncations_shorten_the_last_page() {
        const WHOLE: usize = BLOCK_SIZE;
        let twins = Twins {
            kernel_page: PAGE,
            ..Twins::new()
        };
        let truncations = || {
            twins
                .of(7, 0, 2 * PAGE)
                .into_iter()
                .flatten()
                .map(|twin| twin.truncated_at)
                .collect::<Vec<_>>()
        };

        let truncated_at = |version, size| {
            twins.truncate(7, Data { version, size });
            truncations()
        };
        let read_all = |version| read(&twins, 7, 0, 2 * PAGE, version, &[1; 2 * BLOCK_SIZE]);
        read_all(5);
        assert_eq!(
            truncated_at(6, PAGE + 9),
            [WHOLE, WHOLE],
            "this node truncated the file"
        );

        twins.share(Some(7));
        assert_eq!(truncations(), [WHOLE, 9]);
        assert_eq!(
            truncated_at(8, 2 * PAGE),
            [WHOLE, 9],
            "the file grew, but the page is unchanged"
        );
        assert_eq!(
            truncated_at(7, 3),
            [WHOLE, 9],
            "the kernel ignores an older size"
        );

        // The write-back races with the new size, so the kernel may still zero the rest afterwards.
        let began = twins.begin();
        assert_eq!(truncated_at(9, 5), [5, 9]);
        twins.share(None);
        twins.written(began, 7, 0, PAGE, &Payload::new(0, &page(1)));
        assert_eq!(truncations(), [5, 9]);

        read_all(10);
        twins.share(Some(7));
        assert_eq!(
            truncations(),
            [WHOLE, WHOLE],
            "the read followed the kernel's truncation"
        );
    }

    #[test]
    fn lower_versions_count_after_a_revert() {
        let twins = Twins::new();
        read(&twins, 7, 0, PAGE, 50, &[1; BLOCK_SIZE]);
        twins.forget_versions();
        twins.share(None);

        twins.truncate(
            7,
            Data {
                version: 6,
                size: 9,
            },
        );
        let twin = twins.of(7, 0, PAGE).remove(0).unwrap();
        assert_eq!(twin.truncated_at, 9);
    }
}
