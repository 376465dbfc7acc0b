//! Holds the writes for which no scan has seen a watch, until the next scan decides. Pure.
//!
//! Where scans are dear, most changes count as watched. The writer of a large file would then keep
//! losing its token to echoes that nobody hears.

use crate::event_state::reported::Report;
use foldhash::HashMap;
use fs::feed::File;
use tokio::time::Instant;

const FILES_MAX: usize = 4096;

/// The last write of each file.
#[derive(Default)]
pub(super) struct Unsure {
    /// A scan that begins at `sealed` or later decides these.
    earlier: HashMap<File, Report>,
    sealed: Option<Instant>,
    later: HashMap<File, Report>,
}

impl Unsure {
    pub(super) fn has_space(&self) -> bool {
        self.later.len() < FILES_MAX
    }

    pub(super) fn is_empty(&self) -> bool {
        self.earlier.is_empty() && self.later.is_empty()
    }

    pub(super) fn hold(&mut self, write: Report) {
        self.later.insert(write.change.file(), write);
    }

    /// The write that must precede another event of its file.
    pub(super) fn take(&mut self, file: File) -> Option<Report> {
        let earlier = self.earlier.remove(&file);
        self.later.remove(&file).or(earlier)
    }

    /// Returns the time that the next scan must cover, if writes wait for one.
    pub(super) fn seal(&mut self, now: Instant) -> Option<Instant> {
        if self.earlier.is_empty() {
            self.earlier = std::mem::take(&mut self.later);
            self.sealed = (!self.earlier.is_empty()).then_some(now);
        }
        self.sealed
    }

    /// The writes that this scan decides.
    pub(super) fn take_sealed(&mut self) -> Vec<Report> {
        self.earlier.drain().map(|(_, write)| write).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::watchers::pace::PERIOD;
    use fs::feed::Change;
    use fs::{FileKind, Ino};

    #[test]
    fn a_later_write_needs_a_later_scan() {
        let file = File {
            ino: Ino(5),
            generation: 1,
            kind: FileKind::File,
        };
        let at = Instant::now();
        let write = Report {
            change: Change::Modify {
                file,
                links: Vec::new(),
            },
            at,
            writer: None,
        };
        let mut unsure = Unsure::default();
        unsure.hold(write.clone());
        assert_eq!(unsure.seal(at), Some(at));

        unsure.hold(write);
        assert_eq!(unsure.seal(at + PERIOD), Some(at));
        assert_eq!(unsure.take_sealed().len(), 1);
        assert_eq!(unsure.seal(at + PERIOD), Some(at + PERIOD));
        assert!(unsure.take(file).is_some());
        assert_eq!(unsure.seal(at + PERIOD), None);
    }
}
