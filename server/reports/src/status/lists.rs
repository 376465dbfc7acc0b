//! Lists the nodes, disks, mirrors and file systems.

use super::{
    BLOCK, CopyState, CopyStatus, DiskState, DiskStatus, Facts, FsStatus, MirrorStatus, NodeStatus,
    node_name,
};
use crate::downtimes;
use crate::drives::SsdStatus;
use cluster::config::{Config, DiskHealth, Drainee, Member, MemberState, MirrorInfo, Purpose};
use cluster::ids::hex;
use cluster::{DiskId, MirrorId, NodeId, VecMap};

fn drain_state(config: &Config, drainee: Drainee) -> String {
    if config.is_vacant(drainee) {
        "drained"
    } else {
        "draining"
    }
    .into()
}

pub(super) fn nodes(config: &Config, facts: &Facts) -> Vec<NodeStatus> {
    let known = if facts.lease_valid {
        &facts.downtimes[..]
    } else {
        &[]
    };
    let downtime = |id: &NodeId| downtimes::best(known, config, *id);
    let one = |(id, n): (&NodeId, &cluster::config::NodeInfo)| NodeStatus {
        id: id.0,
        name: n.name.clone(),
        addr: n.addr.clone(),
        up: n.up,
        down_since_s: downtime(id).map(|down| down.since_s),
        down_earlier: downtime(id).is_some_and(|down| !down.was_seen),
        voter: n.voter,
        leader: facts.leader == Some(*id),
        incarnation: n.incarnation.0,
        leaving: n.leaving,
        standby: false,
        loss_percent: None,
        build: facts.builds.get(id).cloned().unwrap_or_default(),
        labels: config.placement.labels.get(id).cloned().unwrap_or_default(),
        drain: config
            .has_drain(Drainee::Node(*id))
            .then(|| drain_state(config, Drainee::Node(*id))),
    };
    config.nodes.iter().map(one).collect()
}

pub(super) fn disks(config: &Config, facts: &Facts) -> Vec<DiskStatus> {
    let mut used: VecMap<DiskId, u64> = VecMap::new();
    for mirror in config.mirrors.values() {
        for member in &mirror.members {
            *used.entry(member.disk).or_default() +=
                member.map.backed_blocks(mirror.blocks) * BLOCK;
        }
    }

    let one = |(id, d): (&cluster::DiskId, &cluster::config::DiskInfo)| DiskStatus {
        id: id.0,
        node: node_name(config, d.node),
        uuid: hex(&d.uuid),
        size_bytes: d.blocks * BLOCK,
        used_bytes: used.get(id).copied().unwrap_or(0),
        state: match d.health {
            DiskHealth::Failed => DiskState::Faulted,
            DiskHealth::Missing => DiskState::Missing,
            DiskHealth::Good if config.nodes.get(&d.node).is_some_and(|n| n.up) => DiskState::Ok,
            DiskHealth::Good => DiskState::Offline,
        },
        class: config.class_of(*id),
        leaving: config.leaves(*id),
        drain: config
            .is_drained(*id)
            .then(|| drain_state(config, Drainee::Disk(*id))),
        drive: facts
            .inventory
            .get(&d.uuid)
            .map(|devices| devices.drive.clone())
            .unwrap_or_default(),
        ssd: ssd_of(*id, &d.uuid, facts),
        facts: facts.disks.get(&id.0).cloned().unwrap_or_default(),
    };
    config.disks.iter().map(one).collect()
}

/// The inventory lags a moment behind a front that has moved.
fn ssd_of(disk: DiskId, uuid: &[u8; 16], facts: &Facts) -> Option<SsdStatus> {
    let ssd = facts.inventory.get(uuid)?.ssd.clone()?;
    let reported = facts.disks.get(&disk.0);
    let has_moved = reported.is_some_and(|now| now.front.as_ref() != Some(&ssd.path));
    (!has_moved).then_some(ssd)
}

pub(super) fn mirrors(config: &Config) -> Vec<MirrorStatus> {
    let copy = |id: MirrorId, m: &Member| CopyStatus {
        disk: m.disk.0,
        node: config
            .node_of(m.disk)
            .map_or_else(|| "?".into(), |n| node_name(config, n)),
        state: match m.state {
            MemberState::InSync => CopyState::InSync,
            MemberState::Syncing { .. } => CopyState::Syncing,
            MemberState::Stale { .. } => CopyState::Stale,
        },
        reachable: config.serves(m.disk),
        stand_in: config.stand_ins.contains(id, m.disk),
    };

    let one = |(id, m): (&MirrorId, &MirrorInfo)| MirrorStatus {
        id: id.0,
        fs: config
            .filesystems
            .get(&m.fs)
            .map_or_else(|| m.fs.to_string(), |f| f.name.clone()),
        size_bytes: m.backed_blocks() * BLOCK,
        for_structures: config.purpose_of(*id) == Purpose::Structures,
        copies: m.members.iter().map(|member| copy(*id, member)).collect(),
    };
    config.mirrors.iter().map(one).collect()
}

pub(super) fn filesystems(config: &Config, facts: &Facts) -> Vec<FsStatus> {
    let size = |f: &cluster::config::FsInfo| {
        f.mirrors
            .iter()
            .filter_map(|m| config.mirrors.get(m))
            .map(|m| m.backed_blocks() * BLOCK)
            .sum()
    };
    let one = |(id, f): (&cluster::FsId, &cluster::config::FsInfo)| FsStatus {
        name: f.name.clone(),
        copies: f.copies,
        formatted: f.formatted,
        reserved: config.limit_of(*id).is_none(),
        limit_bytes: config
            .limit_of(*id)
            .flatten()
            .map(|blocks| blocks.saturating_mul(BLOCK)),
        reserve_bytes: config.reserve_of(*id).saturating_mul(BLOCK),
        class: config.choice_of(*id).data,
        structures: config.choice_of(*id).structures,
        events: config.event_period(*id).is_on(),
        shared_mappings: config.shared_mappings.contains(id),
        always_cached: config.always_cached.contains(id),
        portable_inodes: config.numbering_of(*id) == cluster::numbering::Numbering::Portable,
        spread: config.placement.spreads.get(id).cloned(),
        size_bytes: facts
            .space
            .get(&f.name)
            .map_or_else(|| size(f), |s| s.size_bytes),
        used_bytes: facts.space.get(&f.name).map(|s| s.used_bytes),
        taken_bytes: Some(size(f)),
        snapshots: super::snapshots::summary(config, *id, &facts.now),
    };
    config.filesystems.iter().map(one).collect()
}
