//! Decides for whom a node waits while its machine shuts down.
//!
//! Invariant: a node waits for nobody if it is the only one that shuts down, and the others have a
//! quorum without it.

use cluster::{Config, NodeId, VecMap, VecSet};
use consensus::raft::Quorum;

/// What a node knows of another one that is up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    /// It does not answer. The leader will declare it dead, unless it answers soon.
    Silent,
    /// It does not shut down.
    Stays { has_mounts: bool },
    /// It shuts down. It is quiet once its programs have ended, and their changes are durable.
    Leaves { is_quiet: bool },
}

/// What a node that shuts down does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// It keeps its vote and its disks for these nodes.
    WaitFor(VecSet<NodeId>),
    /// It leaves, and the leader may declare it dead.
    LeaveAlone,
    /// The quorum ends. It leaves with these other nodes, and none of them is declared dead.
    LeaveWith(VecSet<NodeId>),
}

/// The cluster, as a node sees it that shuts down and is quiet itself.
pub(super) struct Scene<'a> {
    pub(super) me: NodeId,
    pub(super) config: &'a Config,
    /// Empty while a change of the voters begins.
    pub(super) quorums: &'a [Quorum],
    /// The other nodes that are up, except those whose daemons have exited.
    pub(super) others: VecMap<NodeId, Presence>,
    /// Whether another node has shut down a moment ago, and is not back.
    pub(super) follows_another: bool,
}

impl Scene<'_> {
    pub(super) fn judge(&self) -> Verdict {
        let is_present = |node| node == self.me || self.others.contains_key(&node);
        if self.quorums.iter().any(|set| !set.decides(is_present)) {
            return Verdict::LeaveAlone;
        }

        let keeps_quorum = |set: &Quorum| set.decides(|node| self.stays(node));
        let ends_quorum = self.quorums.is_empty() || !self.quorums.iter().all(keeps_quorum);
        let leavers = self.select(|presence| matches!(presence, Presence::Leaves { .. }));
        let has_company = self.follows_another || !leavers.is_empty();
        let is_needed_by_all = ends_quorum || has_company && self.has_last_copies();

        let awaited = self.select(|presence| match presence {
            Presence::Silent => is_needed_by_all,
            Presence::Stays { has_mounts } => is_needed_by_all && has_mounts,
            Presence::Leaves { is_quiet } => !is_quiet,
        });
        if !awaited.is_empty() {
            Verdict::WaitFor(awaited)
        } else if ends_quorum {
            Verdict::LeaveWith(leavers)
        } else {
            Verdict::LeaveAlone
        }
    }

    fn select(&self, is_meant: impl Fn(Presence) -> bool) -> VecSet<NodeId> {
        let meant = self.others.iter().filter(|(_, own)| is_meant(**own));
        meant.map(|(node, _)| *node).collect()
    }

    fn stays(&self, node: NodeId) -> bool {
        matches!(self.others.get(&node), Some(Presence::Stays { .. }))
    }

    /// Whether this node has a current copy of some data of which the staying nodes have none.
    fn has_last_copies(&self) -> bool {
        let count_out_of_reach = |with_me: bool| {
            let remains = |node| self.stays(node) || with_me && node == self.me;
            let is_gone = |disk| !self.config.node_of(disk).is_some_and(remains);
            self.config.only_on(is_gone).len()
        };
        count_out_of_reach(false) > count_out_of_reach(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::config::{CopyMap, DiskInfo, Member, MemberState, MirrorInfo};
    use cluster::{DiskId, FsId, MirrorId};

    const MOUNTED: Presence = Presence::Stays { has_mounts: true };
    const UNMOUNTED: Presence = Presence::Stays { has_mounts: false };
    const WRITING: Presence = Presence::Leaves { is_quiet: false };
    const QUIET: Presence = Presence::Leaves { is_quiet: true };

    fn nodes(numbers: &[u32]) -> VecSet<NodeId> {
        numbers.iter().copied().map(NodeId).collect()
    }

    /// The verdict of node 1 among some voters. `others` begins with node 2, and the rest is down.
    fn verdict(voters: u32, others: &[Presence]) -> Verdict {
        verdict_in(&Config::default(), voters, others, false)
    }

    fn verdict_in(config: &Config, voters: u32, others: &[Presence], follows: bool) -> Verdict {
        let quorum = Quorum {
            nodes: (1..=voters).map(NodeId).collect(),
            lost: 0,
        };
        let scene = Scene {
            me: NodeId(1),
            config,
            quorums: &[quorum],
            others: (2..).map(NodeId).zip(others.iter().copied()).collect(),
            follows_another: follows,
        };
        scene.judge()
    }

    /// A configuration with one mirror, whose only current copy is on this node.
    fn with_last_copy_on(node: u32) -> Config {
        let mut config = Config::default();
        let disk = DiskInfo {
            node: NodeId(node),
            ..DiskInfo::default()
        };
        config.disks.insert(DiskId(1), disk);

        let copy = Member {
            disk: DiskId(1),
            map: CopyMap::contiguous(0),
            state: MemberState::InSync,
        };
        let mirror = MirrorInfo {
            fs: FsId(1),
            blocks: 1,
            members: vec![copy],
        };
        config.mirrors.insert(MirrorId(1), mirror);
        config
    }

    #[test]
    fn a_spare_node_leaves_at_once() {
        assert_eq!(verdict(3, &[MOUNTED, MOUNTED]), Verdict::LeaveAlone);
        assert_eq!(verdict(5, &[MOUNTED; 3]), Verdict::LeaveAlone);

        let one_silent = [MOUNTED, MOUNTED, MOUNTED, Presence::Silent];
        assert_eq!(verdict(5, &one_silent), Verdict::LeaveAlone);
    }

    #[test]
    fn a_spare_node_awaits_other_leavers() {
        let others = [WRITING, MOUNTED, MOUNTED, MOUNTED];
        assert_eq!(verdict(5, &others), Verdict::WaitFor(nodes(&[2])));

        let others = [QUIET, MOUNTED, MOUNTED, MOUNTED];
        assert_eq!(verdict(5, &others), Verdict::LeaveAlone);
    }

    #[test]
    fn the_deciding_vote_awaits_all_mounts() {
        assert_eq!(verdict(3, &[MOUNTED]), Verdict::WaitFor(nodes(&[2])));
        assert_eq!(verdict(1, &[MOUNTED]), Verdict::WaitFor(nodes(&[2])));
        assert_eq!(verdict(3, &[QUIET, MOUNTED]), Verdict::WaitFor(nodes(&[3])));

        let others = [Presence::Silent, UNMOUNTED];
        assert_eq!(verdict(3, &others), Verdict::WaitFor(nodes(&[2])));
    }

    #[test]
    fn quiet_nodes_end_the_quorum_together() {
        assert_eq!(verdict(3, &[QUIET; 2]), Verdict::LeaveWith(nodes(&[2, 3])));

        let others = [QUIET, UNMOUNTED];
        assert_eq!(verdict(3, &others), Verdict::LeaveWith(nodes(&[2])));
    }

    #[test]
    fn nobody_waits_without_a_quorum() {
        assert_eq!(verdict(5, &[WRITING]), Verdict::LeaveAlone);
    }

    #[test]
    fn last_copies_delay_only_further_shutdowns() {
        let others = [MOUNTED, MOUNTED, UNMOUNTED];
        let here = with_last_copy_on(1);
        assert_eq!(verdict_in(&here, 5, &others, false), Verdict::LeaveAlone);
        assert_eq!(
            verdict_in(&here, 5, &others, true),
            Verdict::WaitFor(nodes(&[2, 3]))
        );

        let gone = with_last_copy_on(5);
        assert_eq!(verdict_in(&gone, 5, &others, true), Verdict::LeaveAlone);
    }
}
