//! Finds the changes whose events a later change raises again. Pure.
//!
//! A program can open, write and close a log faster than the echo gets that file's token. The
//! events of all other files would then fall further and further behind.
//!
//! Invariant: no change of a name counts as repeated, nor do the first and the last of equal
//! changes. The first tells a watcher of the file before the events of later files, and the file
//! has all these changes by then. The last keeps the order of the file's final events.

use foldhash::HashMap;
use fs::feed::Change;
use std::mem::discriminant;

/// Says for each change whether it lies between two equal ones.
pub(super) fn find<'a>(changes: impl DoubleEndedIterator<Item = &'a Change> + Clone) -> Vec<bool> {
    let have_earlier = follow_equal(changes.clone());
    let mut have_later = follow_equal(changes.rev());
    have_later.reverse();

    let both = have_earlier.into_iter().zip(have_later);
    both.map(|(earlier, later)| earlier && later).collect()
}

/// Says for each change whether it equals its file's previous change of that kind.
fn follow_equal<'a>(changes: impl Iterator<Item = &'a Change>) -> Vec<bool> {
    let mut latest = HashMap::default();
    let mut are_equal = Vec::new();
    for change in changes {
        let keeps_names = matches!(
            change,
            Change::Modify { .. } | Change::Attrib { .. } | Change::Close { .. }
        );
        let previous = latest.insert((change.file(), discriminant(change)), change);
        are_equal.push(keeps_names && previous == Some(change));
    }
    are_equal
}

#[cfg(test)]
mod tests {
    use super::*;
    use fs::feed::{File, Link};
    use fs::{FileKind, Ino};

    fn append(ino: u64, name: &str) -> [Change; 2] {
        let file = File {
            ino: Ino(ino),
            generation: 1,
            kind: FileKind::File,
        };
        let links = vec![Link {
            dir: Ino(1),
            hash: 0,
            name: Some(name.into()),
        }];
        let write = Change::Modify {
            file,
            links: links.clone(),
        };
        [write, Change::Close { file, links }]
    }

    #[test]
    fn names_keep_their_first_and_last_events() {
        let appends = [
            (5, "log"),
            (5, "log"),
            (5, "log"),
            (5, "rotated"),
            (6, "log"),
        ];
        let changes = appends.map(|(ino, name)| append(ino, name)).concat();
        let expected = [false, true, false, false, false].map(|is_repeated| [is_repeated; 2]);
        assert_eq!(find(changes.iter()), expected.concat());
    }
}
