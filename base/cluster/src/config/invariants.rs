//! Checks the invariants of a configuration.

use super::{Config, Drains, MemberState, TOKENS_MAX};
use crate::VecSet;
use crate::ids::{Incarnation, REGION_BLOCKS};

impl Config {
    /// Panics if an invariant of [`crate::config`] does not hold. For tests and the simulator.
    pub fn check_invariants(&self) {
        self.assert_mirrors();
        self.assert_disks();
        self.assert_nodes();
        self.assert_filesystems();
        self.assert_placement();
        self.assert_kept_copies();
        assert!(self.tokens.len() <= TOKENS_MAX);
    }

    fn assert_mirrors(&self) {
        for (id, mirror) in &self.mirrors {
            assert!(
                id.0 > 0 && id.0 < self.next.mirror,
                "{id}: id was never allocated"
            );

            let fs = self.filesystems.get(&mirror.fs);
            assert!(
                fs.is_some_and(|f| f.mirrors.contains(id)),
                "{id}: not listed by its file system"
            );

            assert!(
                mirror.blocks > 0 && mirror.blocks % REGION_BLOCKS == 0,
                "{id}: size {}",
                mirror.blocks
            );

            let in_sync: Vec<_> = mirror
                .members
                .iter()
                .filter(|m| m.state == MemberState::InSync)
                .collect();
            assert!(!in_sync.is_empty(), "{id}: no copy in sync");

            let is_out = in_sync.iter().any(|m| self.disks[&m.disk].is_out());
            assert!(
                !is_out || in_sync.len() == 1,
                "{id}: writes wait for a disk that is out"
            );

            let disks: VecSet<_> = mirror.members.iter().map(|m| m.disk).collect();
            assert_eq!(
                disks.len(),
                mirror.members.len(),
                "{id}: two copies on one disk"
            );

            self.assert_backing(*id, mirror);
            for member in &mirror.members {
                let able = self.serves(member.disk)
                    && !self.rollbacks.holds(*id, member.disk)
                    && !mirror.is_narrow(member);
                match member.state {
                    MemberState::InSync => {}
                    MemberState::Stale { since } => assert!(
                        !able && since < self.epoch,
                        "{id}: stale on {}",
                        member.disk
                    ),
                    MemberState::Syncing { since } => assert!(
                        able && since < self.epoch,
                        "{id}: syncing on {}",
                        member.disk
                    ),
                }
            }
        }
    }

    fn assert_disks(&self) {
        for (id, disk) in &self.disks {
            assert!(
                id.0 > 0 && id.0 < self.next.disk && self.nodes.contains_key(&disk.node),
                "{id}"
            );

            assert!(
                !self.retired.contains(&disk.uuid),
                "{id}: retired but still listed"
            );

            let areas = self.taken_areas_on(*id);
            assert!(
                areas.windows(2).all(|w| w[0].end <= w[1].start),
                "{id}: areas overlap"
            );
            assert!(
                areas.last().is_none_or(|a| a.end <= disk.blocks),
                "{id}: area beyond its end"
            );
        }
    }

    fn assert_nodes(&self) {
        for (id, node) in &self.nodes {
            assert!(id.0 > 0 && id.0 < self.next.node, "{id}");
            assert!(
                node.changed <= self.epoch && node.recovered <= self.epoch,
                "{id}: epochs in the future"
            );
            assert!(
                !node.up || node.incarnation > Incarnation(0),
                "{id}: up without an incarnation"
            );
        }

        let names: VecSet<_> = self.nodes.values().map(|n| &n.name).collect();
        let addrs: VecSet<_> = self.nodes.values().map(|n| &n.addr).collect();
        assert!(
            names.len() == self.nodes.len() && addrs.len() == self.nodes.len(),
            "duplicate name or address"
        );
    }

    fn assert_filesystems(&self) {
        for (id, fs) in &self.filesystems {
            assert!(
                id.0 > 0 && id.0 < self.next.fs && !fs.mirrors.is_empty(),
                "{id}"
            );
            assert!(
                fs.mirrors
                    .iter()
                    .all(|m| self.mirrors.get(m).is_some_and(|i| i.fs == *id)),
                "{id}: lists a foreign mirror"
            );
        }
    }

    /// Drains, labels and moves name only what exists.
    fn assert_placement(&self) {
        let Drains { nodes, disks } = &self.drains;
        assert!(
            nodes.iter().all(|node| self.nodes.contains_key(node)),
            "a drained node has left"
        );
        assert!(
            disks.iter().all(|disk| self.disks.contains_key(disk)),
            "a drained disk has left"
        );
        assert!(
            self.placement
                .labels
                .keys()
                .all(|node| self.nodes.contains_key(node)),
            "a node has left its labels"
        );
        assert!(
            self.placement
                .moves
                .iter()
                .all(|(id, going)| self.has_both(*id, *going)),
            "a move has lost a copy"
        );

        let mut stand_ins = self.stand_ins.all().iter();
        assert!(
            stand_ins.all(|copy| self.state_of(*copy).is_some()),
            "a stand-in has left its mark"
        );
    }
}
