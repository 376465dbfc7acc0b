//! Restores the cluster from one node, after a majority of the voters was lost for good.
//!
//! Invariants:
//! - This node keeps every entry of its log, because the lost majority may have committed it.
//! - The new state is newer, by term and by index, than the log of any other survivor. So every survivor adopts it.

use super::{RaftError, decode_machine, encode_machine, voter};
use crate::machine::{Machine, Request};
use crate::store::{Batch, EntryKind, Hard, Saved, SnapshotData, Voters};
use cluster::config::Config;
use cluster::ids::{Epoch, NodeId};

/// More terms and entries than the lost majority can have added on its own.
const LEAP: u64 = 1 << 20;
/// More terms and entries than there ever were, for a node that has lost its log.
const FAR: u64 = 1 << 40;
/// More epochs than the lost majority can have begun. Block versions have only 24 bits for the epoch.
const EPOCHS: u64 = 1 << 14;
/// More nodes, disks, mirrors or file systems than the lost majority can have added.
const NUMBERS: u32 = 100;

/// The newest configuration in a node's log, whether or not it was committed.
///
/// # Errors
/// If the log cannot be read.
pub fn newest(saved: &Saved) -> Result<Config, RaftError> {
    machine(saved).map(|machine| machine.config)
}

/// Builds the saved state of a node that has lost its log, from a configuration found elsewhere.
pub(crate) fn with_config(saved: &Saved, config: Config) -> Option<Saved> {
    let machine = encode_machine(&Machine::new(config))?;
    let snapshot = SnapshotData { index: FAR, term: FAR, voters: Voters::default(), machine };
    let hard = Hard { term: FAR, ..Hard::default() };
    Some(Saved { snapshot, hard, ..saved.clone() })
}

fn machine(saved: &Saved) -> Result<Machine, RaftError> {
    if saved.snapshot.index == 0 {
        return Err(RaftError("this node has never been a member".into()));
    }
    let mut machine = decode_machine(&saved.snapshot.machine)?;
    let later = saved.entries.iter().filter(|entry| entry.index > saved.snapshot.index);
    for entry in later.filter(|entry| entry.kind == EntryKind::Normal && !entry.data.is_empty()) {
        let request: Request = postcard::from_bytes(&entry.data).map_err(|e| RaftError(e.to_string()))?;
        machine.apply(&request);
    }
    Ok(machine)
}

/// Builds the batch that turns a node into the only voter once its store has saved it.
///
/// # Errors
/// If the log cannot be read, or the node is no member.
pub fn refound(saved: &Saved, me: NodeId) -> Result<Batch, RaftError> {
    let mut machine = machine(saved)?;
    let config = &mut machine.config;
    if !config.nodes.contains_key(&me) {
        return Err(RaftError("this node was removed from the cluster".into()));
    }
    config.go_on_with(me);
    config.nodes.entry(me).and_modify(|node| node.memory = saved.memory);
    config.epoch = Epoch(config.epoch.0 + EPOCHS);
    let next = &mut config.next;
    for number in [&mut next.node, &mut next.disk, &mut next.mirror, &mut next.fs] {
        *number += NUMBERS;
    }
    let last = saved.entries.last().map_or(0, |entry| entry.index).max(saved.snapshot.index);
    let (index, term) = (last + LEAP, saved.hard.term + LEAP);
    let machine = encode_machine(&machine).ok_or_else(|| RaftError("it cannot be written".into()))?;
    let voters = Voters { voters: vec![voter(me, saved.memory)], ..Voters::default() };
    let snapshot = SnapshotData { index, term, voters, machine };
    let hard = Hard { term, vote: 0, commit: index };
    Ok(Batch { snapshot: Some(snapshot), reset_log: true, compact_to: Some(index), hard: Some(hard), ..Batch::default() })
}

/// Whether a node whose store has this configuration must become a new voter. `seen` is the newest epoch on its disks.
#[must_use]
pub fn is_outdated(config: &Config, me: NodeId, seen: Epoch) -> bool {
    seen > config.epoch && others_vote(config, me)
}

/// Whether any other node could admit this one as a new voter.
pub(crate) fn others_vote(config: &Config, me: NodeId) -> bool {
    config.nodes.iter().any(|(id, node)| *id != me && node.voter)
}
