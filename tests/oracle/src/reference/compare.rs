//! Compares results with those of the oracle. Inode numbers and times are compared as relations
//! between earlier and current results.
//!
//! Excludes: the correct results (`super`).

use super::Traits;
use crate::op::{FileKind, Op, Outcome, Reply, Stat, errno::*};
use std::collections::BTreeMap;

/// Compares results with those of the oracle. Remembers earlier inode numbers and times.
#[derive(Clone, Debug, Default)]
pub struct Comparer {
    real_of: BTreeMap<u64, u64>,
    times: BTreeMap<u64, (Stat, Stat)>,
    traits: Traits,
}

impl Comparer {
    /// Creates a comparer for a file system with these traits.
    #[must_use]
    pub fn with(traits: Traits) -> Self {
        Comparer {
            traits,
            ..Comparer::default()
        }
    }

    /// Compares one result. The error describes the difference.
    pub fn compare(&mut self, op: &Op, right: &Outcome, got: &Outcome) -> Result<(), String> {
        let wrong = || Err(format!("{op:?}: expected {right:?}, got {got:?}"));
        match (right, got) {
            (Ok(Reply::Stat(right)), Ok(Reply::Stat(got))) => self
                .compare_stat(right, got)
                .map_err(|what| format!("{op:?}: {what}: expected {right:?}, got {got:?}")),
            (Ok(Reply::Places(ranges, nowhere)), got) => match got {
                Ok(Reply::At(at))
                    if ranges
                        .iter()
                        .any(|(first, last)| (first..=last).contains(&at)) =>
                {
                    Ok(())
                }
                Err(ENXIO) if *nowhere => Ok(()),
                _ => wrong(),
            },
            (right, got) if right == got => Ok(()),
            _ => wrong(),
        }
    }

    fn compare_stat(&mut self, right: &Stat, got: &Stat) -> Result<(), &'static str> {
        let same = |a: bool, what| if a { Ok(()) } else { Err(what) };
        same(right.kind == got.kind, "kind")?;
        same(right.mode == got.mode, "mode")?;
        same((right.uid, right.gid) == (got.uid, got.gid), "owner")?;
        same(right.nlink == got.nlink, "nlink")?;

        let sized = matches!(right.kind, FileKind::File | FileKind::Symlink);
        same(!sized || right.size == got.size, "size")?;
        same(
            *self.real_of.entry(right.ino).or_insert(got.ino) == got.ino,
            "identity: the inode number changed",
        )?;
        if let Some(seconds) = right.mtime_set {
            same(got.mtime == (seconds, 0), "mtime is not what was set")?;
        }

        let later =
            |old: (i64, u32), new: (i64, u32)| old < new || old == new && self.traits.coarse_times;
        if let Some((old_right, old_got)) = self.times.insert(right.ino, (*right, *got)) {
            if old_right.mtime == right.mtime {
                same(
                    old_got.mtime == got.mtime,
                    "mtime changed without a change of the data",
                )?;
            } else if right.mtime_sets == old_right.mtime_sets && old_right.mtime_set.is_none() {
                same(
                    later(old_got.mtime, got.mtime),
                    "mtime is not later though the data was changed",
                )?;
            } else if right.mtime_sets == old_right.mtime_sets {
                // A program has set the time, perhaps to one in the far future. A change replaces
                // it, even by an earlier one.
                same(
                    old_got.mtime != got.mtime,
                    "mtime is what a program set though the data was changed since",
                )?;
            }

            // Otherwise a program has set the time since, so the earlier time does not matter.
            if old_right.ctime == right.ctime {
                same(
                    old_got.ctime == got.ctime,
                    "ctime changed without a change of the inode",
                )?;
            } else {
                same(
                    later(old_got.ctime, got.ctime),
                    "ctime is not later though the inode was changed",
                )?;
            }

            // Reads reveal little about the access time: the kernel answers some, and sets the time
            // of others later. But once the time is later than the last change, it stays the same
            // for a day, whatever is read.
            let unchanged = (old_right.mtime, old_right.ctime) == (right.mtime, right.ctime);
            if unchanged && old_got.atime > old_got.mtime.max(old_got.ctime) {
                same(
                    old_got.atime == got.atime,
                    "atime changed though it was later than the last change",
                )?;
            }
            same(old_got.atime <= got.atime, "atime went back")?;
        }

        Ok(())
    }

    /// Checks that inodes that exist at the same time have different numbers.
    pub fn check_identities(&self, live: impl Fn(u64) -> bool) -> Result<(), String> {
        let mut seen = BTreeMap::new();
        for (oracle, real) in self.real_of.iter().filter(|(o, _)| live(**o)) {
            if let Some(other) = seen.insert(*real, *oracle) {
                return Err(format!(
                    "two files have inode number {real} (the oracle's {oracle} and {other})"
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::op::OpenHow;
    use crate::reference::Oracle;

    #[test]
    fn changes_respect_times_that_programs_set() {
        let mut oracle = Oracle::new();
        let path = || "a".to_owned();
        let how = OpenHow {
            write: true,
            create: true,
            ..OpenHow::default()
        };
        let write = Op::Write {
            slot: 0,
            offset: 0,
            len: 1,
            fill: 1,
        };
        let chmod = Op::Chmod {
            path: path(),
            mode: 0o600,
        };
        let utimes = Op::Utimes {
            path: path(),
            mtime: 7,
        };
        let stat = Op::Stat { path: path() };

        oracle
            .run(
                0,
                &Op::Open {
                    slot: 0,
                    path: path(),
                    how,
                },
            )
            .unwrap();

        // Each step has the operations before a `stat`, and then the mtime and ctime that it
        // returns.
        let mut seen = |traits: Traits, steps: &[(&[&Op], i64, i64)]| {
            let mut comparer = Comparer::with(traits);
            let mut result = Ok(());
            for (before, mtime, ctime) in steps {
                for op in *before {
                    drop(oracle.run(0, op).unwrap());
                }
                let right = oracle.run(0, &stat).unwrap();
                let Reply::Stat(mut got) = right.clone() else {
                    panic!("not a stat")
                };
                got.mtime = (*mtime, 0);
                got.ctime = (*ctime, 0);
                result = result
                    .and_then(|()| comparer.compare(&stat, &Ok(right), &Ok(Reply::Stat(got))));
            }

            result
        };

        let fine = Traits::default();
        let coarse = Traits {
            coarse_times: true,
            ..Traits::default()
        };
        seen(
            fine,
            &[
                (&[], 50, 50),
                (&[&write], 51, 51),
                (&[&chmod], 51, 52),
                (&[], 51, 52),
            ],
        )
        .unwrap();

        for (mtime, ctime, what) in [
            (50, 51, "mtime is not later"),
            (51, 50, "ctime is not later"),
        ] {
            assert!(
                seen(fine, &[(&[], 50, 50), (&[&write], mtime, ctime)])
                    .unwrap_err()
                    .contains(what)
            );
            seen(coarse, &[(&[], 50, 50), (&[&write], mtime, ctime)]).unwrap();
        }

        assert!(
            seen(coarse, &[(&[], 50, 50), (&[&write], 49, 51)])
                .unwrap_err()
                .contains("mtime is not later")
        );
        assert!(
            seen(fine, &[(&[], 50, 50), (&[&chmod], 51, 51)])
                .unwrap_err()
                .contains("without a change of the data")
        );
        assert!(
            seen(fine, &[(&[], 50, 50), (&[&chmod], 50, 50)])
                .unwrap_err()
                .contains("ctime is not later")
        );

        // A time that a program has set can be in the far future.
        seen(fine, &[(&[], 50, 50), (&[&utimes, &write], 49, 51)]).unwrap();
        seen(fine, &[(&[&utimes], 7, 50), (&[&write], 6, 51)]).unwrap();
        assert!(
            seen(fine, &[(&[&utimes], 7, 50), (&[&write], 7, 51)])
                .unwrap_err()
                .contains("what a program set")
        );
    }

    #[test]
    fn the_first_read_updates_the_access_time() {
        let mut oracle = Oracle::new();
        let path = || "a".to_owned();
        let how = OpenHow {
            write: true,
            create: true,
            ..OpenHow::default()
        };
        oracle
            .run(
                0,
                &Op::Open {
                    slot: 0,
                    path: path(),
                    how,
                },
            )
            .unwrap();

        let write = Op::Write {
            slot: 0,
            offset: 0,
            len: 1,
            fill: 1,
        };
        let stat = Op::Stat { path: path() };

        // Each step says whether the file is written first, and then the atime. All changes are
        // made in second 50.
        let mut seen = |steps: &[(bool, i64)]| {
            let mut comparer = Comparer::with(Traits {
                coarse_times: true,
                ..Traits::default()
            });
            let mut result = Ok(());
            for (change, atime) in steps {
                if *change {
                    oracle.run(0, &write).unwrap();
                }
                let right = oracle.run(0, &stat).unwrap();
                let Reply::Stat(mut got) = right.clone() else {
                    panic!("not a stat")
                };
                got.mtime = (50, 0);
                got.ctime = (50, 0);
                got.atime = (*atime, 0);
                result = comparer.compare(&stat, &Ok(right), &Ok(Reply::Stat(got)));
            }

            result
        };

        seen(&[
            (false, 50),
            (false, 51),
            (true, 51),
            (false, 52),
            (false, 52),
        ])
        .unwrap();

        assert!(
            seen(&[(false, 51), (false, 52)])
                .unwrap_err()
                .contains("later than the last change")
        );
        assert!(
            seen(&[(false, 51), (true, 50)])
                .unwrap_err()
                .contains("went back")
        );
    }
}
