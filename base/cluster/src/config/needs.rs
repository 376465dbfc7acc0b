//! The one answer to "may this copy go?". The planner asks it before it drops a copy, and each
//! command before it removes, replaces or erases a disk.
//!
//! Invariant: no logged command depends on the answer, so a later version may give a stricter one.
//!
//! Excludes: the space for new copies (`planner`), and the words of a refusal (`node`).

use super::older_copies::Fallback;
use super::{Config, Drainee, HeldCopy, Member, MemberState};
use crate::ids::{DiskId, FsId, MirrorId};
use std::cmp::Reverse;

/// Why the cluster needs a copy. A later reason weighs more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// Other copies have all its writes, but none of them is in service.
    Fallback,
    /// Its disk was away during a rollback, so it may have writes that the other copies lack.
    Uncompared,
    /// It has such writes, and waits for `fs resolve`.
    Ahead,
    /// It is the last one in sync. An older copy could take over, or a revived mirror go again.
    LastCurrent,
    /// It is the last one in sync, and no working disk has a whole older copy.
    Irreplaceable,
}

impl Need {
    /// Whether acknowledged writes may exist only in this copy.
    #[must_use]
    pub fn has_own_writes(self) -> bool {
        self != Need::Fallback
    }

    /// Whether the copy counts as stale, although it may have such writes.
    #[must_use]
    pub fn is_held(self) -> bool {
        matches!(self, Need::Uncompared | Need::Ahead)
    }
}

/// A copy that the cluster needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NeededCopy {
    /// Its file system.
    pub fs: FsId,
    /// Its mirror.
    pub mirror: MirrorId,
    /// The disk that holds it.
    pub disk: DiskId,
    /// The reason.
    pub need: Need,
}

impl Config {
    /// Why a copy must not vanish together with a disk or a node. `None` if it may.
    #[must_use]
    pub fn need_for(&self, mirror: MirrorId, copy: &Member, going: Drainee) -> Option<Need> {
        match self.rollbacks.held.get(&(mirror, copy.disk)) {
            Some(HeldCopy::Ahead) => return Some(Need::Ahead),
            Some(HeldCopy::Uncompared(..)) => return Some(Need::Uncompared),
            None => {}
        }

        let goes = |disk| self.covers(going, disk);
        let mut in_sync = self.in_sync_disks(mirror);
        in_sync.retain(|disk| !goes(*disk));
        if in_sync.iter().any(|disk| self.serves(*disk)) {
            None
        } else if !in_sync.is_empty() || copy.state != MemberState::InSync {
            Some(Need::Fallback)
        } else if self.kept_copies.is_just_revived(mirror)
            || self
                .best_older_copy(mirror, Fallback::WholeCopies, goes)
                .is_some()
        {
            Some(Need::LastCurrent)
        } else {
            Some(Need::Irreplaceable)
        }
    }

    /// The needed copies on a disk or a node, those with the weightiest reason first.
    #[must_use]
    pub fn needs(&self, going: Drainee) -> Vec<NeededCopy> {
        let mut needed = Vec::new();
        for (&mirror, info) in &self.mirrors {
            for copy in &info.members {
                if self.covers(going, copy.disk)
                    && let Some(need) = self.need_for(mirror, copy, going)
                {
                    needed.push(NeededCopy {
                        fs: info.fs,
                        mirror,
                        disk: copy.disk,
                        need,
                    });
                }
            }
        }

        needed.sort_by_key(|copy| Reverse(copy.need));
        needed
    }

    /// The copy on a disk that the cluster needs most.
    #[must_use]
    pub fn most_needed(&self, disk: DiskId) -> Option<NeededCopy> {
        self.needs(Drainee::Disk(disk)).first().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Applied, Command, PoolCommand};
    use crate::ids::{NodeId, REGION_BLOCKS};
    use crate::planner;
    use crate::testing::test_config;

    /// This mirror has its copies on the first two disks.
    const M: MirrorId = MirrorId(1);
    const FIRST: DiskId = DiskId(1);
    const SECOND: DiskId = DiskId(2);

    fn without_the_second() -> Config {
        let mut config = test_config(3, 2, REGION_BLOCKS);
        let epoch = config.epoch;
        config.apply(&Command::Recovered { epoch });
        config.apply(&Command::DiskMissing { disk: SECOND });
        config
    }

    fn need(config: &Config, disk: DiskId) -> Option<Need> {
        config.most_needed(disk).map(|copy| copy.need)
    }

    fn give_up(config: &mut Config, disk: DiskId) -> bool {
        config.apply(&Command::Pool(PoolCommand::AcceptLoss(Drainee::Disk(disk)))) == Applied::Ok
    }

    #[test]
    fn needs_follow_the_other_copies() {
        let mut config = without_the_second();
        assert_eq!(need(&config, SECOND), None);

        config.apply(&Command::DiskFault { disk: FIRST });
        assert_eq!(need(&config, SECOND), Some(Need::Fallback));
        assert_eq!(need(&config, FIRST), Some(Need::Irreplaceable));
        assert!(!give_up(&mut config, FIRST));

        config.apply(&Command::DiskFound { disk: SECOND });
        assert_eq!(need(&config, FIRST), Some(Need::LastCurrent));
    }

    #[test]
    fn giving_up_a_last_copy_reverts() {
        let mut config = without_the_second();
        config.apply(&Command::DiskFound { disk: SECOND });
        assert!(!give_up(&mut config, FIRST), "the disk still works");

        config.apply(&Command::DiskFault { disk: FIRST });
        assert!(give_up(&mut config, FIRST));
        assert_eq!(config.in_sync_disks(M), [SECOND]);
        assert_eq!(
            config.last_revert(config.mirrors[&M].fs).epoch,
            config.epoch
        );
        assert!(config.nodes[&NodeId(1)].up && !config.disks.contains_key(&FIRST));

        let before = config.clone();
        assert!(give_up(&mut config, FIRST) && config == before);
    }

    #[test]
    fn the_planner_drops_no_held_copy() {
        let mut config = without_the_second();
        config.rollbacks.held.insert((M, SECOND), HeldCopy::Ahead);
        config.apply(&Command::DiskLeave {
            disk: SECOND,
            leave: true,
        });
        let mut config = planner::mended(&config);
        assert_eq!(need(&config, SECOND), Some(Need::Ahead));

        assert!(give_up(&mut config, SECOND));
        assert!(config.rollbacks.held.is_empty() && config.reverts.is_empty());
    }
}
