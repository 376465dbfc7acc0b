//! The fingerprints of the pages whose twins have left the memory (`page_twins`).
//!
//! Invariants:
//! - A page's fingerprint counts only while the page has no twin.
//! - The table has at most `GROUPS_MAX` groups. Further pages get no fingerprint.

use fs::ops::data::Fingerprint;
use std::collections::BTreeMap;
use std::ops::Range;

/// So many neighbours share an entry, because the kernel reads pages in runs.
const GROUP_PAGES: u64 = 32;
/// These take 80 MiB, and cover 16 GiB of pages.
const GROUPS_MAX: usize = 131_072;

type Group = [Option<Fingerprint>; GROUP_PAGES as usize];

#[derive(Debug, Default)]
pub(super) struct Fingerprints {
    /// By inode, and by the group's number in the file.
    groups: BTreeMap<(u64, u64), Box<Group>>,
}

impl Fingerprints {
    pub(super) fn insert(&mut self, ino: u64, page: u64, fingerprint: Fingerprint) {
        let place = (ino, page / GROUP_PAGES);
        if self.groups.len() < GROUPS_MAX || self.groups.contains_key(&place) {
            let group = self.groups.entry(place).or_default();
            group[(page % GROUP_PAGES) as usize] = Some(fingerprint);
        }
    }

    pub(super) fn get_mut(&mut self, ino: u64, page: u64) -> Option<&mut Fingerprint> {
        let group = self.groups.get_mut(&(ino, page / GROUP_PAGES))?;
        group[(page % GROUP_PAGES) as usize].as_mut()
    }

    pub(super) fn remove(&mut self, ino: u64, pages: Range<u64>) {
        let places = (ino, pages.start / GROUP_PAGES)..=(ino, pages.end / GROUP_PAGES);
        let mut emptied = Vec::new();
        for (&(_, number), group) in self.groups.range_mut(places) {
            for (page, fingerprint) in (number * GROUP_PAGES..).zip(group.iter_mut()) {
                if pages.contains(&page) {
                    *fingerprint = None;
                }
            }
            if group.iter().all(Option::is_none) {
                emptied.push(number);
            }
        }

        for number in emptied {
            self.groups.remove(&(ino, number));
        }
    }
}
