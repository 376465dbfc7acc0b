//! Counts for how long each copy has been absent. Pure.
//!
//! The counts live in memory, and begin again when the whole cluster starts. Stored ones would let
//! a power failure use up the wait of a node that merely boots late.
//!
//! Invariants:
//! - No count shows more time than a majority has run without that copy. That is why a node may
//!   take over the higher count of another one.
//! - The absences of a copy add up until it is in sync again. So a disk that keeps dropping out
//!   before it has caught up gets its stand-ins too.

use cluster::config::{Absentees, MemberState};
use cluster::{Config, DiskId, MirrorId, NodeId, VecMap, VecSet};
use reports::healing::{AbsenceReading, DowntimeReading};
use std::time::Duration;

/// One node's counts.
#[derive(Debug, Default)]
pub(crate) struct Absences {
    /// The length of the absence of each disk that does not serve.
    running: VecMap<DiskId, Duration>,
    /// The length of the ended absences from which a copy has not caught up yet.
    earlier: VecMap<(MirrorId, DiskId), Duration>,
    /// For how long each node has been down. A node whose disk is dead may only be rebooting.
    down: VecMap<NodeId, Duration>,
}

impl Absences {
    /// Begins and ends the absences as a configuration shows them.
    pub(crate) fn observe(&mut self, config: &Config) {
        let before = std::mem::take(&mut self.earlier);
        for (&id, mirror) in &config.mirrors {
            for copy in &mirror.members {
                let mut time = before.get(&(id, copy.disk)).copied().unwrap_or_default();
                if config.serves(copy.disk) {
                    time += self.running.get(&copy.disk).copied().unwrap_or_default();
                }
                if copy.state != MemberState::InSync && !time.is_zero() {
                    self.earlier.insert((id, copy.disk), time);
                }
            }
        }

        let before = std::mem::take(&mut self.running);
        for &disk in config.disks.keys() {
            if !config.serves(disk) {
                let time = before.get(&disk).copied().unwrap_or_default();
                self.running.insert(disk, time);
            }
        }

        let down = config.absentees().nodes;
        self.down.retain(|node, _| down.contains(node));
        for node in down {
            self.down.entry(node).or_default();
        }
    }

    /// Whether some disk or node is absent.
    pub(crate) fn is_running(&self) -> bool {
        !self.running.is_empty() || !self.down.is_empty()
    }

    pub(crate) fn advance(&mut self, passed: Duration) {
        for time in self.running.values_mut().chain(self.down.values_mut()) {
            *time = time.saturating_add(passed);
        }
    }

    /// Catches up with a node in the same epoch, which may have run while this one restarted.
    pub(crate) fn catch_up(&mut self, readings: &[AbsenceReading]) {
        for reading in readings {
            if let Some(time) = self.running.get_mut(&reading.disk) {
                *time = Duration::from_secs(reading.away_s).max(*time);
            }
        }
    }

    /// Like `catch_up`, for the nodes that are down.
    pub(crate) fn catch_up_on_nodes(&mut self, readings: &[DowntimeReading]) {
        for reading in readings {
            if let Some(time) = self.down.get_mut(&reading.node) {
                *time = Duration::from_secs(reading.down_s).max(*time);
            }
        }
    }

    pub(crate) fn downtimes(&self) -> Vec<DowntimeReading> {
        let reading = |(node, down): (&NodeId, &Duration)| DowntimeReading {
            node: *node,
            down_s: down.as_secs(),
        };
        self.down.iter().map(reading).collect()
    }

    pub(crate) fn readings(&self) -> Vec<AbsenceReading> {
        let mut readings = Vec::new();
        for (&disk, &away) in &self.running {
            let own = self.earlier.iter().filter(|((_, on), _)| *on == disk);
            let earlier = own.map(|(_, time)| *time).max().unwrap_or_default();
            readings.push(AbsenceReading {
                disk,
                away_s: away.as_secs(),
                counted_s: away.saturating_add(earlier).as_secs(),
            });
        }
        readings
    }

    /// The disks and nodes whose present absence has outlasted the wait.
    pub(crate) fn overdue_members(&self, config: &Config) -> Absentees {
        let is_long =
            |time: Option<&Duration>| time.is_some_and(|time| *time >= config.stand_ins.wait());
        let mut overdue = config.absentees();
        overdue.nodes.retain(|node| is_long(self.down.get(node)));
        overdue.disks.retain(|disk| is_long(self.running.get(disk)));
        overdue
    }

    /// The nodes that have been down for at least this time.
    pub(crate) fn down_for(&self, time: Duration) -> VecSet<NodeId> {
        let long = self.down.iter().filter(|(_, down)| **down >= time);
        long.map(|(node, _)| *node).collect()
    }

    /// The absent copies whose wait is over.
    pub(crate) fn overdue(&self, config: &Config) -> VecSet<(MirrorId, DiskId)> {
        let mut overdue = VecSet::new();
        for (&id, mirror) in &config.mirrors {
            for copy in &mirror.members {
                let Some(away) = self.running.get(&copy.disk) else {
                    continue;
                };
                let earlier = self.earlier.get(&(id, copy.disk)).copied();
                if away.saturating_add(earlier.unwrap_or_default()) >= config.stand_ins.wait() {
                    overdue.insert((id, copy.disk));
                }
            }
        }
        overdue
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::Command;
    use reports::testing::three;

    /// This disk has copies of the first two mirrors.
    const DISK: DiskId = DiskId(2);
    const GOES: Command = Command::DiskMissing { disk: DISK };
    const RETURNS: Command = Command::DiskFound { disk: DISK };

    struct Watcher {
        config: Config,
        absences: Absences,
    }

    impl Watcher {
        fn new() -> Watcher {
            Watcher {
                config: three(),
                absences: Absences::default(),
            }
        }

        /// Applies a command, and lets some minutes pass. Returns the mirrors that are overdue.
        fn after(&mut self, command: &Command, minutes: u64) -> Vec<u32> {
            self.config.apply(command);
            self.absences.observe(&self.config);
            self.absences.advance(Duration::from_secs(60 * minutes));
            let overdue = self.absences.overdue(&self.config);
            overdue.iter().map(|(mirror, _)| mirror.0).collect()
        }
    }

    #[test]
    fn absences_add_up_until_the_resync_ends() {
        let mut watcher = Watcher::new();
        assert!(watcher.after(&GOES, 59).is_empty());
        assert!(watcher.after(&RETURNS, 600).is_empty());

        let synced = Command::MembersSynced {
            copies: vec![(MirrorId(1), DISK)],
            epoch: watcher.config.epoch,
        };
        watcher.after(&synced, 0);
        assert_eq!(watcher.after(&GOES, 1), [2]);
        assert_eq!(watcher.after(&GOES, 59), [1, 2]);
        assert!(watcher.after(&RETURNS, 0).is_empty());
    }

    #[test]
    fn a_new_leader_continues_the_count() {
        let mut witness = Watcher::new();
        witness.after(&GOES, 50);
        let readings = witness.absences.readings();

        let mut restarted = Watcher::new();
        restarted.absences.catch_up(&readings);
        assert!(!restarted.absences.is_running(), "it has seen no absence");
        assert!(restarted.after(&GOES, 10).is_empty());

        restarted.absences.catch_up(&readings);
        assert!(restarted.after(&GOES, 9).is_empty());
        assert_eq!(restarted.after(&GOES, 1), [1, 2]);
    }

    #[test]
    fn a_reboot_makes_no_node_overdue() {
        let mut watcher = Watcher::new();
        let overdue = |watcher: &Watcher| watcher.absences.overdue_members(&watcher.config);
        watcher.after(&GOES, 59);
        assert_eq!(overdue(&watcher), Absentees::default());

        let nodes = vec![(NodeId(2), cluster::Incarnation(1))];
        let down = Command::NodesDown { nodes };
        watcher.after(&down, 59);
        assert_eq!(overdue(&watcher).disks, [DISK].into());
        assert!(overdue(&watcher).nodes.is_empty());

        watcher.after(&down, 1);
        assert_eq!(overdue(&watcher), watcher.config.absentees());
    }

    #[test]
    fn a_restart_keeps_dead_nodes_overdue() {
        let nodes = vec![(NodeId(2), cluster::Incarnation(1))];
        let down = Command::NodesDown { nodes };
        let mut witness = Watcher::new();
        witness.after(&down, 60);

        let mut restarted = Watcher::new();
        restarted.after(&down, 0);
        let downtimes = witness.absences.downtimes();
        restarted.absences.catch_up_on_nodes(&downtimes);
        let overdue = restarted.absences.overdue_members(&restarted.config);
        assert_eq!(overdue.nodes, [NodeId(2)].into());
    }

    #[test]
    fn a_new_wait_covers_running_absences() {
        let mut watcher = Watcher::new();
        assert!(watcher.after(&GOES, 1).is_empty());
        watcher.config.stand_ins.wait_s = 5;
        assert_eq!(watcher.after(&GOES, 0), [1, 2]);
    }
}
