//! A small cluster for tests of reports, and the decoder for fuzzers.

#[cfg(test)]
pub(crate) mod clocks;

use crate::peers::Wire;
use crate::questions::{Envelope, GcReply, GrantsReply, LocksReply, LossesReply, NodeFacts, Reply};
use crate::report::status::Facts;
use cluster::config::{
    Config, DiskInfo, FsInfo, HealingSwitch, Level, Member, MemberState, MirrorInfo, NodeInfo,
};
use cluster::testing::fuzz::{Decoder, ones, variants};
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
            base: 0,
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

/// The decoder of the messages between daemons, for [`cluster::testing::fuzz`].
pub fn peers_decoder() -> Decoder {
    fn open<R: Reply>(fields: &Envelope) {
        let _ = serde_json::from_value::<R>(fields.clone().into());
    }

    let decode = |bytes: &[u8]| {
        if let Wire::Facts { facts, .. } = serde_json::from_slice(bytes).ok()? {
            for open in &[
                open::<NodeFacts>,
                open::<GcReply>,
                open::<LocksReply>,
                open::<LossesReply>,
                open::<GrantsReply>,
            ] {
                open(&facts);
            }
        }
        Some(())
    };

    let questions = variants().map(|question| Wire::Question { id: 1, question });
    let replies = [
        ones::<NodeFacts>().seal(),
        ones::<GcReply>().seal(),
        ones::<LocksReply>().seal(),
        ones::<LossesReply>().seal(),
        ones::<GrantsReply>().seal(),
    ];
    let samples = questions.chain(replies.map(|facts| Wire::Facts { id: 1, facts }));
    Decoder::new(
        "peers",
        decode,
        samples.flat_map(|wire| serde_json::to_vec(&wire)),
    )
}
