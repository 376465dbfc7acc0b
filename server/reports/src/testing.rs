//! A small cluster for tests of reports, and clocks that go wrong.

pub mod clocks;

use crate::status::Facts;
use cluster::config::{
    Config, CopyMap, DiskInfo, FsInfo, HealingSwitch, Level, Member, MemberState, MirrorInfo,
    NodeInfo,
};
use cluster::{DiskId, Epoch, FsId, Incarnation, Layer, MirrorId, NodeId, View};
use std::sync::Arc;

/// Three nodes, each with a disk; one file system with two copies in three mirrors.
pub fn three() -> Config {
    let mut config = Config {
        cluster: [1; 16],
        name: "test".into(),
        epoch: Epoch(7),
        level: Level::OWN,
        ..Config::default()
    };
    config.stand_ins.switch = HealingSwitch::On;
    for i in 1..=3 {
        config.nodes.insert(
            NodeId(i),
            NodeInfo {
                name: format!("n{i}"),
                addr: format!("10.0.0.{i}:7440"),
                up: true,
                incarnation: Incarnation(1),
                voter: true,
                changed: Epoch(1),
                recovered: Epoch(7),
                ..NodeInfo::default()
            },
        );

        config.disks.insert(
            DiskId(i),
            DiskInfo {
                node: NodeId(i),
                uuid: [i as u8; 16],
                blocks: 1 << 20,
                ..DiskInfo::default()
            },
        );

        let member = |d| Member {
            disk: DiskId(d),
            map: CopyMap::contiguous(0),
            state: MemberState::InSync,
        };
        config.mirrors.insert(
            MirrorId(i),
            MirrorInfo {
                fs: FsId(1),
                blocks: 1 << 18,
                members: vec![member(i), member(i % 3 + 1)],
            },
        );
    }

    let mirrors = config.mirrors.keys().copied().collect();
    config.filesystems.insert(
        FsId(1),
        FsInfo {
            name: "data".into(),
            uuid: [9; 16],
            copies: 2,
            mirrors,
            formatted: true,
        },
    );
    config
}

/// The view of the first node, after all layers have recovered.
pub fn view(config: Config) -> View {
    View {
        me: NodeId(1),
        config: Arc::new(config),
        recovered: Layer::Fs,
        member: true,
    }
}

/// The facts of a healthy node among three voters.
pub fn facts() -> Facts {
    let all = (1..=3).map(NodeId).collect();
    Facts {
        lease_valid: true,
        leader: Some(NodeId(2)),
        quorums: vec![all],
        healing: Some(cluster::planner::Healing::default()),
        ..Facts::default()
    }
}
