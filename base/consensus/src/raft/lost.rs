//! Decides how the cluster continues if too many nodes have lost their Raft state to readmit each
//! other.
//!
//! Such nodes exchange [`Report`]s. One of them begins a new log with the configuration on its
//! disks (`refound`), but only if:
//! - Every member of that configuration has answered. An absent one could know a later
//!   configuration.
//! - No store is as new as the disks. Only its log could tell what the cluster has committed since.
//! - Every disk in service carries that configuration, and no label shows a later one. So no write
//!   has depended on a later one.
//!
//! The new log keeps all voters. So it counts only once a majority has elected its author, and an
//! outdated report splits nothing.

use super::digest;
use super::refound::is_outdated;
use crate::counts::DiskPositions;
use crate::store::Saved;
use cluster::VecMap;
use cluster::config::{Config, Position, Rank, UsedNumbers};
use cluster::ids::{Epoch, MirrorId, NodeId};
use cluster::node::{LostState, Obstacle, StorePosition};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;

/// The configuration that a node's disks carry when its daemon starts.
#[derive(Clone, Debug, Default)]
pub struct OnDisks {
    /// The newest configuration that they carry.
    pub config: Option<Config>,
    /// The position of the node's store when they got that configuration.
    store: Option<StorePosition>,
    /// The newest epoch in their labels. A disk takes part in an epoch only after it carries it.
    pub epoch: Epoch,
    copies: VecMap<[u8; 16], DiskCopy>,
    pub(crate) positions: DiskPositions,
    /// The numbers that they have used, if the administrator has given their lineage up.
    pub(crate) given_up: Option<UsedNumbers>,
}

/// The configuration on one disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct DiskCopy {
    rank: Rank,
    /// `None` if the disk has worked under a later configuration.
    hash: Option<[u8; 16]>,
}

fn hash(config: &Config) -> Option<[u8; 16]> {
    digest(config, 0).map(|digest| digest.hash)
}

impl OnDisks {
    /// Notes that the administrator has given up the lineage of all these disks. The node then
    /// rejoins without its copies, and the cluster never continues from their configuration.
    pub fn give_up(&mut self) {
        let config = self.config.clone().unwrap_or_default();
        self.copies.clear();
        self.given_up = Some(UsedNumbers {
            epoch: self.epoch.max(config.epoch),
            ..UsedNumbers::of(&config)
        });
    }

    /// Adds the last write that a disk has.
    pub fn note_position(&mut self, uuid: [u8; 16], position: Position) {
        self.positions.insert(uuid, position);
    }

    /// Adds a disk, with the last epoch and the newest mirror that its label names.
    pub fn add(
        &mut self,
        uuid: [u8; 16],
        epoch: Epoch,
        mirror: MirrorId,
        config: Option<Config>,
        store: Option<StorePosition>,
    ) {
        self.epoch = self.epoch.max(epoch);
        let Some(config) = config else { return };
        let is_last = epoch <= config.epoch && mirror.0 < config.next.mirror;
        self.copies.insert(
            uuid,
            DiskCopy {
                rank: config.rank(),
                hash: hash(&config).filter(|_| is_last),
            },
        );

        if self.config.as_ref().map(Config::rank) <= Some(config.rank()) {
            self.config = Some(config);
            self.store = store;
        }
    }

    /// Notes that a later configuration was too large for a disk that has been added.
    pub fn note_outgrown(&mut self, uuid: [u8; 16]) {
        if let Some(copy) = self.copies.get_mut(&uuid) {
            copy.hash = None;
        }
    }

    /// Whether the disks prove that a store with this configuration has forgotten a vote or an
    /// entry. They may also be ahead because the node has followed in memory. Their note then shows
    /// that the store has not gone back since.
    pub fn outdate(&self, saved: &Saved, config: &Config, me: NodeId) -> bool {
        let Some(kept) = &self.config else {
            return is_outdated(config, me, self.epoch);
        };

        let position = saved.counts.own.position_of(saved.memory);
        let is_intact = self.store.is_some_and(|noted| position.continues(noted));
        if is_intact && self.epoch <= kept.epoch {
            return false;
        }
        kept.rank() > config.rank() || is_outdated(config, me, self.epoch)
    }
}

/// A node's knowledge of the configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The id of its Raft state.
    pub(super) memory: u32,
    /// The rank of the configuration in its store; `None` if it has lost its Raft state.
    store: Option<Rank>,
    /// The copies on its disks, by their identities. Empty if it has a store.
    disks: VecMap<[u8; 16], DiskCopy>,
}

impl Report {
    pub(super) fn new(memory: u32, store: Option<&Config>, disks: &OnDisks) -> Report {
        let disks = if store.is_some() {
            VecMap::new()
        } else {
            disks.copies.clone()
        };
        Report {
            memory,
            store: store.map(Config::rank),
            disks,
        }
    }

    /// Whether the node has lost its Raft state.
    pub fn is_lost(&self) -> bool {
        self.store.is_none()
    }

    /// The rank of the newest configuration that the node knows.
    pub fn rank(&self) -> Option<Rank> {
        self.store
            .or_else(|| self.disks.values().map(|copy| copy.rank).max())
    }
}

/// How the cluster continues.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A majority has its stores, and readmits the other nodes.
    Readmit,
    /// This node begins a new log with the configuration on its disks.
    Refound(NodeId),
    /// An administrator must act.
    Wait(LostState),
}

/// Judges the reports of all nodes that answer, this node included. `config` is the newest one that
/// this node has.
pub fn judge(config: Option<&Config>, reports: &VecMap<NodeId, Report>) -> Verdict {
    let Some(config) = config else {
        return Verdict::Wait(LostState::default());
    };

    let name = |node: &NodeId| config.node_name(*node);
    let (lost, stored): (Vec<&NodeId>, Vec<_>) =
        reports.keys().partition(|node| reports[node].is_lost());
    let voters = config
        .nodes
        .iter()
        .filter(|(_, info)| info.voter)
        .map(|(node, _)| node);
    let decide = |nodes: &[&NodeId]| {
        2 * voters.clone().filter(|node| nodes.contains(node)).count() > voters.clone().count()
    };
    let newest = reports
        .iter()
        .max_by_key(|(node, report)| (report.rank(), report.store, Reverse(**node)));
    let has_usable_store = newest.is_some_and(|(_, report)| !report.is_lost());
    if has_usable_store && decide(&stored) {
        return Verdict::Readmit;
    }

    let silent: Vec<String> = config
        .nodes
        .keys()
        .filter(|node| !reports.contains_key(node))
        .map(name)
        .collect();
    let obstacle = if !silent.is_empty() {
        Obstacle::Silent(silent)
    } else if has_usable_store || !decide(&lost) {
        Obstacle::Stores(stored.into_iter().map(name).collect())
    } else {
        let wanted = DiskCopy {
            rank: config.rank(),
            hash: hash(config),
        };
        let carries = |node: NodeId, uuid| {
            reports
                .get(&node)
                .is_some_and(|report| report.disks.get(uuid) == Some(&wanted))
        };
        let in_service = || config.disks.values().filter(|disk| !disk.is_out());
        let agree = in_service().all(|disk| carries(disk.node, &disk.uuid))
            && reports
                .values()
                .all(|report| report.rank() <= Some(wanted.rank));
        match in_service().map(|disk| disk.node).min() {
            Some(first) if agree => return Verdict::Refound(first),
            _ => Obstacle::DisksDiffer,
        }
    };

    let newest = newest.map(|(node, _)| name(node)).unwrap_or_default();
    Verdict::Wait(LostState {
        lost: lost.into_iter().map(name).collect(),
        obstacle,
        newest,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::config::{Command, DiskHealth};
    use cluster::ids::DiskId;
    use cluster::testing::test_config;

    /// Three voters, of which n3 has no disk.
    fn config() -> Config {
        let mut config = test_config(3, 2, 1 << 14);
        config.disks.remove(&DiskId(3));
        config.mirrors.retain(|id, _| id.0 == 1);
        Config {
            epoch: Epoch(5),
            ..config
        }
    }

    fn at(epoch: u64) -> Config {
        Config {
            epoch: Epoch(epoch),
            ..config()
        }
    }

    fn labelled(disk: u8, epoch: u64, mirror: u32, config: Option<Config>) -> Report {
        let mut disks = OnDisks::default();
        disks.add([disk; 16], Epoch(epoch), MirrorId(mirror), config, None);
        Report::new(7, None, &disks)
    }

    fn lost(disk: u8, config: Config) -> Report {
        labelled(disk, config.epoch.0, 1, Some(config))
    }

    fn empty() -> Report {
        Report::new(7, None, &OnDisks::default())
    }

    fn stored(epoch: u64) -> Report {
        Report::new(0, Some(&at(epoch)), &OnDisks::default())
    }

    /// The verdict of n1.
    fn verdict(config: &Config, reports: &[Report]) -> Verdict {
        judge(
            Some(config),
            &(1..).map(NodeId).zip(reports.iter().cloned()).collect(),
        )
    }

    #[track_caller]
    fn waits(others: &[Report], obstacle: Obstacle, newest: &str) {
        let Verdict::Wait(found) = verdict(&config(), &[&[lost(1, config())], others].concat())
        else {
            panic!("n1 continues")
        };
        assert_eq!((found.obstacle, &*found.newest), (obstacle, newest));
    }

    #[test]
    fn only_an_intact_store_may_lag() {
        let saved = Saved::default();
        let outdate = |label_epoch, noted| {
            let mut disks = OnDisks::default();
            disks.add([1; 16], Epoch(label_epoch), MirrorId(1), Some(at(7)), noted);
            disks.outdate(&saved, &config(), NodeId(1))
        };
        let position = |memory, count| Some(StorePosition { memory, count });

        assert!(!outdate(7, position(0, [0, 0])));
        assert!(outdate(7, position(0, [0, 1])), "it is from a backup");
        assert!(outdate(7, position(9, [0, 0])), "it is another store");
        assert!(outdate(8, position(0, [0, 0])), "the note is old");
        assert!(outdate(7, None));
    }

    #[test]
    fn equal_disks_continue_the_cluster() {
        for witness in [empty(), stored(4)] {
            assert_eq!(
                verdict(&config(), &[lost(1, config()), lost(2, config()), witness]),
                Verdict::Refound(NodeId(1))
            );
        }
    }

    #[test]
    fn outgrown_disks_continue_no_cluster() {
        let mut disks = OnDisks::default();
        disks.add([2; 16], Epoch(5), MirrorId(1), Some(config()), None);
        disks.note_outgrown([2; 16]);
        let outgrown = Report::new(7, None, &disks);
        waits(&[outgrown, empty()], Obstacle::DisksDiffer, "n1");
    }

    #[test]
    fn an_absent_witness_stops_the_others() {
        waits(
            &[lost(2, config())],
            Obstacle::Silent(vec!["n3".into()]),
            "n1",
        );
    }

    #[test]
    fn stores_come_before_the_disks() {
        waits(
            &[lost(2, config()), stored(5)],
            Obstacle::Stores(vec!["n3".into()]),
            "n3",
        );
        waits(
            &[stored(4), stored(4)],
            Obstacle::Stores(vec!["n2".into(), "n3".into()]),
            "n1",
        );
        assert_eq!(
            verdict(&config(), &[lost(1, config()), stored(4), stored(5)]),
            Verdict::Readmit
        );
    }

    #[test]
    fn one_deviating_disk_stops_the_cluster() {
        let mut same_epoch = config();
        same_epoch.apply(&Command::TokenAdd {
            hash: [1; 32],
            expires_unix: 1,
        });

        let later_epoch = labelled(2, 6, 1, Some(config()));
        let later_mirror = labelled(2, 5, 4, Some(config()));
        for second in [
            lost(2, at(4)),
            lost(2, same_epoch),
            later_epoch,
            later_mirror,
            labelled(2, 5, 1, None),
            empty(),
        ] {
            waits(&[second, empty()], Obstacle::DisksDiffer, "n1");
        }

        waits(&[lost(2, at(6)), empty()], Obstacle::DisksDiffer, "n2");
        waits(
            &[lost(2, config()), lost(9, at(6))],
            Obstacle::DisksDiffer,
            "n3",
        );
    }

    #[test]
    fn a_snapshot_makes_a_configuration_newer() {
        let mut later = config();
        later
            .snapshots
            .entry(cluster::FsId(1))
            .or_default()
            .add(1, cluster::config::Title::default());
        waits(
            &[lost(2, later.clone()), empty()],
            Obstacle::DisksDiffer,
            "n2",
        );

        let reports = [lost(1, later.clone()), stored(5), stored(5)];
        assert!(
            matches!(verdict(&later, &reports), Verdict::Wait(_)),
            "the stores would forget the snapshot"
        );
    }

    #[test]
    fn failed_disks_need_not_agree() {
        let mut config = config();
        config.disks.get_mut(&DiskId(1)).unwrap().health = DiskHealth::Failed;
        assert_eq!(
            verdict(&config, &[lost(1, at(3)), lost(2, config.clone()), empty()]),
            Verdict::Refound(NodeId(2))
        );
    }
}
