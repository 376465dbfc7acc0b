//! The encodings of the configuration below the floor.

use crate::config::stored::{RESERVES, REVISIONS, ROLLBACKS, SITES, SNAPSHOTS, next};
use crate::config::{
    Config, DiskHealth, DiskInfo, FsInfo, JoinTokenInfo, Level, MirrorInfo, NextIds, NodeInfo,
};
use crate::ids::{DiskId, Epoch, FsId, Incarnation, MirrorId, NodeId};
use crate::{DecodeError, EncodeError, VecMap};
use serde::Deserialize;

/// The sections that are stored even if they are empty, each with the level that has brought it.
const FIRST_LEVELS: [(u32, Level); 5] = [
    (REVISIONS, Level::REVISIONS),
    (RESERVES, Level::REVISIONS),
    (SNAPSHOTS, Level::SNAPSHOTS),
    (SITES, Level::HOLDS),
    (ROLLBACKS, Level::MACHINES),
];

/// Appends those of today's sections that the configuration's level has.
pub(in crate::config) fn append_sections(
    config: &Config,
    mut tagged: VecMap<u32, Vec<u8>>,
    mut bytes: Vec<u8>,
) -> Result<Vec<u8>, EncodeError> {
    if config.level >= Level::POOL {
        postcard::to_extend(&(&config.pool, &config.returns), &mut bytes)?;
    }
    if config.level >= Level::SHRINKING {
        postcard::to_extend(&config.drains, &mut bytes)?;
    }
    if config.level >= Level::SAFEGUARDS {
        postcard::to_extend(&config.safeguards, &mut bytes)?;
    }

    if config.level >= Level::PLANNER {
        for (tag, first) in FIRST_LEVELS {
            if config.level < first {
                tagged.remove(&tag);
            }
        }
        postcard::to_extend(&(config.level, tagged), &mut bytes)?;
    }
    Ok(bytes)
}

/// Decodes the sections without a tag. Each of the first three levels has added one, and only the
/// end of their encodings tells the level.
pub(in crate::config) fn read_untagged(
    config: &mut Config,
    rest: &mut &[u8],
) -> Result<(), DecodeError> {
    if !rest.is_empty() {
        (config.pool, config.returns) = next(rest)?;
        config.level = Level::POOL;
    }
    if !rest.is_empty() {
        config.drains = next(rest)?;
        config.level = Level::SHRINKING;
    }
    if !rest.is_empty() {
        config.safeguards = next(rest)?;
        config.level = Level::SAFEGUARDS;
    }
    Ok(())
}

/// Versions 1 and 2 of the replicated state.
#[derive(Deserialize)]
pub struct Config2 {
    cluster: [u8; 16],
    name: String,
    epoch: Epoch,
    nodes: VecMap<NodeId, Node2>,
    disks: VecMap<DiskId, Disk2>,
    mirrors: VecMap<MirrorId, MirrorInfo>,
    filesystems: VecMap<FsId, FsInfo>,
    tokens: VecMap<[u8; 32], u64>,
    next: NextIds,
}

#[derive(Deserialize)]
struct Node2 {
    name: String,
    addr: String,
    up: bool,
    incarnation: Incarnation,
    voter: bool,
    changed: Epoch,
    recovered: Epoch,
}

#[derive(Deserialize)]
struct Disk2 {
    node: NodeId,
    uuid: [u8; 16],
    blocks: u64,
    health: DiskHealth,
}

impl From<Config2> for Config {
    fn from(old: Config2) -> Config {
        let Config2 {
            cluster,
            name,
            epoch,
            nodes,
            disks,
            mirrors,
            filesystems,
            tokens,
            next,
        } = old;
        let nodes = nodes.into_iter().map(|(id, node)| {
            let Node2 {
                name,
                addr,
                up,
                incarnation,
                voter,
                changed,
                recovered,
            } = node;
            (
                id,
                NodeInfo {
                    name,
                    addr,
                    up,
                    incarnation,
                    voter,
                    changed,
                    recovered,
                    ..NodeInfo::default()
                },
            )
        });

        let disks = disks.into_iter().map(|(id, disk)| {
            let Disk2 {
                node,
                uuid,
                blocks,
                health,
            } = disk;
            (
                id,
                DiskInfo {
                    node,
                    uuid,
                    blocks,
                    health,
                    ..DiskInfo::default()
                },
            )
        });

        Config {
            cluster,
            name,
            epoch,
            nodes: nodes.collect(),
            disks: disks.collect(),
            mirrors,
            filesystems,
            tokens: tokens
                .into_iter()
                .map(|(hash, expires_unix)| {
                    (
                        hash,
                        JoinTokenInfo {
                            expires_unix,
                            uses: None,
                        },
                    )
                })
                .collect(),
            next,
            ..Config::default()
        }
    }
}

/// Encodes a configuration as version 2 did, without the fields that were added later.
pub fn encode_2(c: &Config) -> Vec<u8> {
    let node = |n: &NodeInfo| {
        (
            n.name.clone(),
            n.addr.clone(),
            n.up,
            n.incarnation,
            n.voter,
            n.changed,
            n.recovered,
        )
    };
    let nodes: VecMap<_, _> = c.nodes.iter().map(|(id, n)| (id, node(n))).collect();
    let disks: VecMap<_, _> = c
        .disks
        .iter()
        .map(|(id, d)| (id, (d.node, d.uuid, d.blocks, d.health)))
        .collect();
    let tokens: VecMap<_, _> = c
        .tokens
        .iter()
        .map(|(hash, token)| (hash, token.expires_unix))
        .collect();
    let old = (
        c.cluster,
        &c.name,
        c.epoch,
        nodes,
        disks,
        &c.mirrors,
        &c.filesystems,
        tokens,
        &c.next,
    );
    postcard::to_vec(&old).expect("a configuration is plain data")
}
