//! Cores that start while others are off, after a power failure or from an image.

use super::*;
use crate::counts::{COUNT_TICKS, Continuity, RunNote};
use crate::raft::cold_start::{AgeNews, ProceedError};

/// Ticks after which an election has either happened, or is reported as waiting.
const SETTLE_TICKS: u32 = 100;

/// A cluster whose test plays the membership.
struct Site {
    net: Net,
    requests: u64,
}

impl Site {
    /// Two nodes have one voter. Of more nodes, each votes.
    fn of(nodes: u32) -> Site {
        Site::at(Level::GUARDS, nodes)
    }

    fn at(level: Level, nodes: u32) -> Site {
        let mut config = first_config();
        config.level = level;
        let net = Net::with(config);
        let mut site = Site { net, requests: 0 };
        site.net.run(30);
        site.admit(1);

        for id in 2..=nodes {
            let name = format!("n{id}");
            let addr = format!("h{id}:1");
            site.propose(Command::NodeJoin { name, addr });
            site.net.start(id);
            site.admit(id);
        }
        for id in (2..=nodes).filter(|_| nodes > 2) {
            let node = NodeId(id);
            site.propose(Command::SetVoter { node, voter: true });
        }
        site.net.run(SETTLE_TICKS);
        site
    }

    fn propose(&mut self, command: Command) {
        self.requests += 1;
        self.net.propose(self.requests, command);
    }

    fn admit(&mut self, id: u32) {
        self.propose(Command::NodeUp {
            node: NodeId(id),
            incarnation: Incarnation(self.requests + 1),
            addr: format!("h{id}:1"),
        });
    }

    fn death_of(&self, id: u32) -> Command {
        let leader = &self.net.cores[&self.net.leader().unwrap()];
        let node = NodeId(id);
        let nodes = vec![(node, leader.machine.config.nodes[&node].incarnation)];
        Command::NodesDown { nodes }
    }

    /// The others continue without a node, which keeps running.
    fn cut_off(&mut self, id: u32) {
        self.net.cut.insert(id);
        self.net.run(SETTLE_TICKS);
        self.propose(self.death_of(id));
    }

    fn lose(&mut self, id: u32) {
        self.cut_off(id);
        self.net.cores.remove(&id);
        self.net.cut.remove(&id);
    }

    /// Programs write to the disks of these nodes, until each peer must have saved a higher count.
    fn write_on(&mut self, ids: &[u32]) {
        for id in ids {
            self.net.cores.get_mut(id).unwrap().note_write();
        }
        self.net.run(3 * COUNT_TICKS as u32 + SETTLE_TICKS);
    }

    fn image(&self, id: u32) -> Saved {
        self.net.stores[&id].clone()
    }

    fn restore(&mut self, id: u32, image: Saved) {
        self.net.stores.insert(id, image);
    }

    fn power_failure(&mut self) {
        self.net.cores.clear();
        self.net.queue.clear();
    }

    /// Returns whether a leader is elected.
    fn boot(&mut self, ids: &[u32]) -> bool {
        for id in ids {
            self.net.start(*id);
        }
        self.net.run(SETTLE_TICKS);
        self.net.leader().is_some()
    }

    /// Starts a daemon whose predecessor has left a note.
    fn resume(&mut self, id: u32, continuity: Continuity) -> bool {
        self.net.start(id);
        self.core(id).resume(continuity);
        self.boot(&[])
    }

    fn core(&mut self, id: u32) -> &mut RaftCore {
        self.net.cores.get_mut(&id).unwrap()
    }

    fn restored(&mut self, id: u32) -> Vec<NodeId> {
        self.core(id).cold_start().unwrap().restored
    }
}

#[test]
fn two_members_need_no_command() {
    for returning in [&[1, 2][..], &[1, 3], &[2, 3], &[1, 2, 3]] {
        let mut site = Site::of(3);
        site.write_on(&[1, 2, 3]);
        site.power_failure();
        assert!(site.boot(returning), "{returning:?}");
    }

    let mut site = Site::of(5);
    site.lose(4);
    site.lose(5);
    site.power_failure();
    assert!(site.boot(&[2, 3, 5]));
}

#[test]
fn an_admission_counts_before_its_commit() {
    let mut site = Site::of(3);
    site.lose(3);
    let absent = site.image(3);
    let commit = site.image(2).hard.commit;
    assert_eq!(site.net.leader(), Some(1));
    site.admit(3);

    // Only the leader has known that the entry is committed.
    site.power_failure();
    site.restore(3, absent);
    site.net.stores.get_mut(&2).unwrap().hard.commit = commit;
    assert!(site.boot(&[2, 3]));
}

#[test]
fn one_member_waits_for_the_command() {
    let mut site = Site::of(3);
    site.lose(2);
    assert_eq!(site.core(3).proceed(), Err(ProceedError::NotWaiting));
    site.power_failure();
    assert!(!site.boot(&[3]));
    assert_eq!(site.core(3).cold_start(), None);
    assert_eq!(site.core(3).proceed(), Err(ProceedError::NoMajority));

    assert!(!site.boot(&[2]));
    let wait = site.core(2).cold_start().unwrap();
    assert_eq!(wait.absent, [NodeId(1)]);
    assert!(wait.has_majority && wait.restored.is_empty());
    assert_eq!(site.core(3).count_to_note(), None);

    let before = site.core(3).machine.config.clone();
    assert_eq!(site.core(2).proceed(), Ok(()));
    assert!(site.boot(&[]));
    assert_eq!(site.core(3).machine.config, before);
    assert_eq!(site.core(3).cold_start(), None);
}

#[test]
fn a_member_that_kept_running_vouches() {
    for restarts_daemon in [false, true] {
        let mut site = Site::of(3);
        site.lose(2);
        site.net.cores.remove(&1);
        if restarts_daemon {
            site.resume(3, Continuity::Unbroken);
        }
        assert!(site.boot(&[2]));
    }
}

#[test]
fn a_running_stranger_does_not_vouch() {
    let mut site = Site::of(3);
    site.cut_off(2);
    site.net.cores.remove(&1);
    site.net.cut.clear();
    assert!(!site.boot(&[3]));
    assert_eq!(site.core(2).cold_start().unwrap().waiting, [NodeId(3)]);

    // The command also works on a node that does not wait itself.
    assert_eq!(site.core(2).proceed(), Ok(()));
    assert!(site.boot(&[]));
}

#[test]
fn a_running_peer_exposes_an_image() {
    let mut site = Site::of(3);
    let image = site.image(3);
    site.write_on(&[3]);
    site.cut_off(2);
    site.net.cores.remove(&1);
    site.restore(3, image);
    site.net.cut.clear();
    assert!(!site.boot(&[3]));
    assert_eq!(site.restored(2), [NodeId(3)]);
    assert_eq!(site.core(3).take_age_news(), Some(AgeNews::Restored));

    assert!(site.boot(&[1]));
    assert!(!site.core(3).age.counter.is_restored());
}

#[test]
fn a_frozen_leader_revives_no_image() {
    let mut site = Site::of(3);
    let image = site.image(3);
    site.write_on(&[3]);
    assert_eq!(site.net.leader(), Some(1));
    let frozen = site.net.cores.remove(&1).unwrap();
    site.lose(1);
    site.power_failure();

    site.restore(3, image);
    site.net.cores.insert(1, frozen);
    assert!(!site.boot(&[3]));
    assert_eq!(site.restored(1), [NodeId(3)]);
}

#[test]
fn a_leader_readmits_an_image() {
    let mut site = Site::of(5);
    let image = site.image(3);
    site.write_on(&[3]);
    site.lose(3);
    site.lose(4);
    site.restore(3, image);
    assert!(site.boot(&[3]));
    assert!(site.core(3).count_to_note().is_some());

    // The doubt about its disks lasts until a recovery has ended it.
    site.boot(&[3]);
    assert_eq!(site.core(3).take_age_news(), Some(AgeNews::Restored));
    site.core(3).note_trusted_disks();
    site.boot(&[]);
    site.boot(&[3]);
    assert_eq!(site.core(3).take_age_news(), None);

    site.net.cores.remove(&1);
    assert!(site.boot(&[]));
}

#[test]
fn two_members_admit_no_restored_third() {
    let mut site = Site::of(5);
    let image = site.image(3);
    site.write_on(&[3]);
    site.net.cores.remove(&5);
    site.lose(4);
    site.power_failure();
    site.restore(3, image);
    assert!(!site.boot(&[3, 4, 5]));
    assert!(site.boot(&[1]));
}

#[test]
fn all_members_admit_no_restored_one() {
    let mut site = Site::of(3);
    site.lose(1);
    let image = site.image(3);
    site.write_on(&[3]);
    site.power_failure();
    site.restore(3, image);
    assert!(!site.boot(&[2, 3]));

    // The node remembers the proof, and takes the command once.
    site.power_failure();
    assert!(!site.boot(&[3]));
    assert_eq!(site.restored(3), [NodeId(3)]);
    site.boot(&[2]);
    assert_eq!(site.core(2).proceed(), Ok(()));
    assert!(site.boot(&[]));
    assert_eq!(site.core(3).take_age_news(), Some(AgeNews::NothingNewer));
    site.power_failure();
    assert!(site.boot(&[2, 3]));
}

#[test]
fn a_witness_exposes_and_is_exposed() {
    for [restored, absent] in [[1, 3], [3, 1]] {
        let mut site = Site::of(3);
        let image = site.image(restored);
        site.write_on(&[1, 2]);
        site.lose(absent);
        site.power_failure();
        site.restore(restored, image);
        assert!(!site.boot(&[1, 3]));
        assert_eq!(site.restored(absent), [NodeId(restored)]);
    }
}

#[test]
fn an_idle_cluster_saves_nothing() {
    let mut site = Site::of(3);
    site.write_on(&[1]);
    site.write_on(&[]);
    let before = site.net.stores.clone();
    site.write_on(&[]);
    assert_eq!(site.net.stores, before);
}

#[test]
fn the_only_voter_waits_after_a_boot() {
    let mut site = Site::of(2);
    site.power_failure();
    assert!(site.resume(1, Continuity::Unbroken));
    site.power_failure();
    assert!(!site.resume(1, Continuity::OldDisk));
    assert!(!site.boot(&[1]));
    assert!(site.boot(&[2]));

    // A partner that was down has nothing newer.
    site.lose(2);
    assert!(site.resume(1, Continuity::OldDisk));
    assert!(site.boot(&[1]));
}

#[test]
fn a_note_exposes_an_old_store() {
    let mut site = Site::of(2);
    site.lose(2);
    let image = site.image(1);
    site.admit(2);
    let note = RunNote::of(&site.image(1));
    site.power_failure();

    let continuity = note.compare(&image, &VecMap::new());
    site.restore(1, image);
    assert!(!site.resume(1, continuity));
    assert_eq!(site.restored(1), [NodeId(1)]);
    assert_eq!(site.core(1).proceed(), Ok(()));
    assert!(site.boot(&[]));
}

#[test]
fn a_peer_without_lineage_causes_no_wait() {
    let mut site = Site::of(2);
    site.power_failure();
    site.net.forget(2, 7);
    assert!(site.boot(&[1]));
}

#[test]
fn recover_needs_no_second_command() {
    let mut site = Site::of(3);
    let mut image = site.image(3);
    site.write_on(&[3]);
    site.power_failure();

    image.apply(refound::refound(&image, NodeId(3)).unwrap());
    site.restore(3, image);
    assert!(site.boot(&[2, 3]));
    assert!(!site.core(3).age.counter.is_restored());
}

#[test]
fn a_mixed_cluster_neither_waits_nor_counts() {
    for (nodes, returning) in [(2, &[1][..]), (3, &[2, 3])] {
        let mut site = Site::at(Level::FLOOR, nodes);
        if nodes == 3 {
            site.lose(2);
        }
        site.write_on(&[1]);
        site.power_failure();
        assert!(site.boot(returning));

        let core = site.core(returning[0]);
        assert!(core.greeting().is_none());
        let is_empty = |saved: &Saved| saved.counts == Default::default();
        assert!(site.net.stores.values().all(is_empty));
    }
}

/// n3 has followed a change in memory, and only its disks remember that.
#[test]
fn disks_keep_votes_from_older_logs() {
    for is_witness_restored in [false, true] {
        let mut site = Site::of(3);
        let [witness, sick] = [1, 3].map(|id| site.image(id));
        site.net.cores.remove(&3);
        site.admit(2);
        let rank = site.core(1).machine.config.rank();
        site.power_failure();
        site.restore(3, sick);
        if is_witness_restored {
            site.restore(1, witness);
        }

        site.net.start(3);
        site.core(3).note_rank_of_disks(rank);
        assert_eq!(site.boot(&[1]), !is_witness_restored);
        if is_witness_restored {
            let wait = site.core(1).cold_start().unwrap();
            assert_eq!(wait.with_later_disks, [NodeId(3)]);
            assert_eq!(site.core(3).proceed(), Err(ProceedError::NoMajority));
            assert!(site.boot(&[2]));
        }
    }
}
