//! Remembers the absent disks that can have no write that the current copies lack.
//!
//! A machine can start from an older image of its last epoch. If the only disk that knows better is
//! absent, that looks like a power failure. The image then lacks files whose blocks lie in other
//! mirrors, and these blocks look leaked. So the collector must wait for such a disk.
//!
//! A disk is *outlived* if each of its mirrors had a current copy whose node ran on into a later
//! recovery. Any image from before then lacks an epoch, which the comparison of the disks notices.
//!
//! Excludes: that comparison (`mirror`), and its consequences (`rollbacks`).

use super::{Absentees, Config, Level, Member, MemberState};
use crate::ids::{DiskId, Epoch, MirrorId};

impl Config {
    /// Those of the `absent` members that the collector can do without.
    #[must_use]
    pub fn excusable_for_collector(&self, absent: &Absentees) -> Absentees {
        Absentees {
            nodes: absent.nodes.clone(),
            disks: &absent.disks & &self.outlived_disks,
        }
    }

    /// Follows a recovery. Later restarts and resyncs erase the evidence, so the result is stored.
    pub(super) fn note_outlived_disks(&mut self) {
        if self.level < Level::GUARDS {
            return;
        }
        let mut disks = self.absentees().disks;
        disks.retain(|disk| self.outlived_disks.contains(disk) || self.is_outlived(*disk));
        self.outlived_disks = disks;
    }

    fn is_outlived(&self, disk: DiskId) -> bool {
        self.mirrors.iter().all(|(id, mirror)| {
            let mut own = mirror.members.iter().filter(|copy| copy.disk == disk);
            own.all(|copy| self.is_copy_outlived(*id, copy))
        })
    }

    fn is_copy_outlived(&self, mirror: MirrorId, copy: &Member) -> bool {
        if copy.state == MemberState::InSync {
            // No partner can serve in place of the only current copy.
            return self.in_sync_disks(mirror) == [copy.disk];
        }
        let Some(age) = self.age_of_older_copy(mirror, copy) else {
            return true;
        };
        let mut partners = self.members_of(mirror).iter();
        partners.any(|partner| self.has_been_current_since(partner, age))
    }

    fn has_been_current_since(&self, copy: &Member, epoch: Epoch) -> bool {
        let node = self.node_of(copy.disk).and_then(|id| self.nodes.get(&id));
        let has_run_on = node.is_some_and(|node| node.changed <= epoch && epoch < node.recovered);
        has_run_on && self.is_current(copy) && !self.rollbacks.has_synced_after(copy.disk, epoch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Applied, Command};
    use crate::ids::{Incarnation, NodeId, REGION_BLOCKS};
    use crate::testing::test_config;

    /// It shares one mirror with the first node, and another with the third.
    const ABSENT: DiskId = DiskId(2);
    const GOES: Command = Command::DiskMissing { disk: ABSENT };

    /// Applies some commands, and one recovery behind them all.
    fn run(config: &mut Config, commands: &[Command]) {
        for command in commands {
            assert_eq!(config.apply(command), Applied::Ok);
        }
        let epoch = config.epoch;
        config.apply(&Command::Recovered { epoch });
        config.check_invariants();
    }

    fn healthy() -> Config {
        let mut config = test_config(3, 2, REGION_BLOCKS);
        run(&mut config, &[]);
        config
    }

    fn restart(config: &Config, node: NodeId) -> Command {
        let info = &config.nodes[&node];
        Command::NodeUp {
            node,
            incarnation: Incarnation(info.incarnation.0 + 1),
            addr: info.addr.clone(),
        }
    }

    fn is_excused(config: &Config) -> bool {
        let excused = config.excusable_for_collector(&config.absentees());
        excused.disks.contains(&ABSENT)
    }

    #[test]
    fn a_restarted_partner_may_be_an_image() {
        let restart = restart(&healthy(), NodeId(1));
        for commands in [[GOES, restart.clone()], [restart, GOES]] {
            let mut config = healthy();
            run(&mut config, &commands);
            assert!(!is_excused(&config));
        }
    }

    #[test]
    fn later_restarts_raise_no_doubt() {
        let mut config = healthy();
        run(&mut config, &[GOES]);
        let restart = restart(&config, NodeId(1));
        run(&mut config, &[restart]);

        let sections = config.append_sections(Vec::new()).unwrap();
        config.outlived_disks.clear();
        config.read_sections(&sections).unwrap();
        assert!(is_excused(&config));
    }

    #[test]
    fn each_absence_needs_its_own_evidence() {
        let mut config = healthy();
        run(&mut config, &[GOES]);
        run(&mut config, &[Command::DiskFound { disk: ABSENT }]);
        assert!(config.outlived_disks.is_empty());
    }

    #[test]
    fn the_last_release_stores_no_evidence() {
        let mut config = healthy();
        config.level = Level::FLOOR;
        run(&mut config, &[GOES]);
        assert!(config.outlived_disks.is_empty());
    }
}
