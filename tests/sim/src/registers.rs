//! Register files, which a concurrent workload writes, and the rules for reads of them.
//!
//! A register is a file with one writer, which always writes the whole file with the pattern of a
//! version. So a read must return exactly one version. That version must not be newer than the last
//! one whose write has begun. It must not be older than the *floor*, which is the newest of these:
//! - the last version that was fsync'd
//! - the last version that another node has read, because it was on the disks by then
//! - the last version whose `write` has returned, if the writer's node cannot have lost anything
//!   since
//!
//! A node that is cut off loses nothing, unless another node uses the register or the run gives it
//! a reason to drop everything.
//!
//! If another node reads less than what the writer has written, it has *missed* the versions in
//! between. No read may ever return one of them, and the writer's next fsync must fail.
//!
//! Excludes: the reads and writes (`concurrent`), and faults (`world`).

use oracle::op::pattern;
use std::collections::BTreeSet;

/// The version of a register's contents. Version 0 is the empty file.
pub type Version = u64;

/// The relevant past of a register.
#[derive(Clone, Debug, Default)]
pub struct Register {
    /// The number of the register.
    pub number: u32,
    /// The size of each version, in bytes.
    pub len: usize,
    /// The newest version whose write has begun.
    pub begun: Version,
    /// The newest version whose write has returned since the writer's node could last have lost
    /// something.
    pub written: Version,
    /// The newest version that an fsync has covered.
    pub synced: Version,
    /// The newest version that another node has read.
    pub handed_over: Version,
    /// How many times the writer's node may have lost something.
    pub losses: u64,
    /// Whether the node may still lose the next versions.
    pub is_doubtful: bool,
    /// The newest version whose write has returned.
    returned: Version,
    missed: BTreeSet<Version>,
    /// The writer has heard of all losses up to this version, or has ended.
    told: Version,
}

/// The state of a register when a read began.
#[derive(Clone, Copy, Debug)]
pub struct Before {
    floor: Version,
    losses: u64,
    returned: Version,
}

impl Before {
    /// The read may have followed an old name before a return, and have opened its file afterwards.
    /// It then proves nothing missed.
    #[must_use]
    pub fn by_old_name(self) -> Before {
        Before {
            returned: 0,
            ..self
        }
    }
}

impl Register {
    /// Creates a register whose file is still empty.
    #[must_use]
    pub fn new(number: u32, len: usize) -> Self {
        Register {
            number,
            len,
            ..Register::default()
        }
    }

    /// The `fill` for a version's pattern.
    #[must_use]
    pub fn fill(&self, version: Version) -> u32 {
        (self.number << 20) | (version as u32 & 0xf_ffff)
    }

    /// The oldest version that a read may return if it begins now.
    #[must_use]
    pub fn floor(&self) -> Version {
        self.written.max(self.durable())
    }

    /// The oldest version that can be left after a crash.
    #[must_use]
    pub fn durable(&self) -> Version {
        self.synced.max(self.handed_over)
    }

    /// The writer's node may have lost changes that were not durable.
    pub fn lose(&mut self) {
        self.written = 0;
        self.losses += 1;
        self.is_doubtful = true;
    }

    /// An fsync has failed, or the writer has ended.
    pub fn tell(&mut self) {
        self.told = self.begun;
    }

    /// Checks that an fsync may succeed. The error describes the problem.
    pub fn judge_fsync(&self) -> Result<(), String> {
        let untold = self.missed.last().filter(|missed| **missed > self.told);
        untold.map_or(Ok(()), |missed| {
            Err(format!(
                "register {}: fsync succeeds, but a read has missed version {missed}",
                self.number
            ))
        })
    }

    /// The write of the next version begins.
    pub fn begin(&mut self) -> Version {
        self.begun += 1;
        self.begun
    }

    /// A write has returned. `losses` is the value when the write began.
    pub fn wrote(&mut self, version: Version, losses: u64) {
        self.returned = self.returned.max(version);
        if losses == self.losses && !self.is_doubtful {
            self.written = self.written.max(version);
        }
    }

    /// A read begins.
    #[must_use]
    pub fn before(&self) -> Before {
        Before {
            floor: self.floor(),
            losses: self.losses,
            returned: self.returned,
        }
    }

    /// Checks the result of a read. The error describes the problem.
    pub fn judge(
        &mut self,
        before: Before,
        bytes: &[u8],
        by_writer: bool,
    ) -> Result<Version, String> {
        // If the node may have lost something during the read, only durable versions count.
        let floor = if before.losses == self.losses {
            before.floor
        } else {
            before.floor.min(self.durable())
        };
        let version = self.version_of(bytes).ok_or_else(|| {
            format!(
                "register {}: {} bytes that match no version: {}",
                self.number,
                bytes.len(),
                self.describe(bytes)
            )
        })?;

        if version > self.begun {
            return Err(format!(
                "register {}: read version {version}, but only {} was begun",
                self.number, self.begun
            ));
        }

        if version < floor {
            return Err(format!(
                "register {}: read version {version} after version {floor} was there: {self:?}",
                self.number
            ));
        }

        if self.missed.contains(&version) {
            return Err(format!(
                "register {}: read version {version}, which an earlier read has missed",
                self.number
            ));
        }

        if !by_writer {
            self.missed.extend(version + 1..=before.returned);
            self.handed_over = self.handed_over.max(version);
        }
        Ok(version)
    }

    fn version_of(&self, bytes: &[u8]) -> Option<Version> {
        if bytes.is_empty() {
            return Some(0);
        }
        // Only the last million versions can be distinguished. No run writes more.
        (1..=self.begun).rev().find(|v| {
            let expected = pattern(self.fill(*v), 0, self.len);
            bytes == expected
        })
    }

    /// Describes which version each part of the bytes comes from.
    fn describe(&self, bytes: &[u8]) -> String {
        let mut parts: Vec<(String, usize)> = Vec::new();
        for (at, chunk) in bytes.chunks(512).enumerate() {
            let of = (0..=self.begun).rev().find(|v| {
                let expected = pattern(self.fill(*v), 0, self.len);
                expected.get(at * 512..at * 512 + chunk.len()) == Some(chunk)
            });
            let name = match of {
                Some(version) => format!("v{version}"),
                None if chunk.iter().all(|b| *b == 0) => "zeros".into(),
                None => "garbage".into(),
            };
            match parts.last_mut() {
                Some((last, n)) if *last == name => *n += chunk.len(),
                _ => parts.push((name, chunk.len())),
            }
        }

        parts
            .iter()
            .map(|(name, n)| format!("{n} of {name}"))
            .collect::<Vec<_>>()
            .join(", ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_check_accepts_only_possible_losses() {
        let mut r = Register::new(1, 1000);
        for version in 1..=3 {
            assert_eq!(r.begin(), version);
            r.wrote(version, 0);
        }

        r.synced = 1;
        let of = |v: u32| pattern((1 << 20) | v, 0, 1000);
        let before = r.before();
        assert!(r.judge(before, &of(2), true).is_err(), "went back");
        assert_eq!(r.judge(before, &of(3), true), Ok(3));
        assert!(r.judge(before, &of(4), true).is_err(), "from the future");

        let torn = [&of(2)[..512], &of(3)[512..]].concat();
        assert!(
            r.judge(before, &torn, true)
                .unwrap_err()
                .contains("512 of v2, 488 of v3")
        );

        r.lose();
        assert_eq!(r.judge(before, &of(1), true), Ok(1));
        assert!(
            r.judge(before, &[], true).is_err(),
            "the synced version is lost"
        );
        assert_eq!(r.judge_fsync(), Ok(()));
        assert_eq!(r.judge(r.before(), &of(2), false), Ok(2));
        assert!(
            r.judge(r.before(), &of(3), true)
                .unwrap_err()
                .contains("has missed")
        );
        assert!(r.judge_fsync().is_err(), "the writer must hear of it");

        r.tell();
        assert_eq!(r.judge_fsync(), Ok(()));
        assert!(
            r.judge(r.before(), &of(1), false).is_err(),
            "went back after another node had seen it"
        );
    }
}
