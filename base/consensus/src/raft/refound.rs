//! Restores the cluster from one node, after a majority of the voters was lost for good, or has
//! lost its Raft state.
//!
//! Invariants:
//! - This node keeps every entry of its log, because the lost majority may have committed it.
//! - The new state is newer, by term and by index, than the log of any other survivor. So every
//!   survivor adopts it.

use super::lost::Report;
use super::{RaftError, decode_machine, encode_machine, voter};
use crate::machine::{Machine, Request};
use crate::store::{Batch, EntryKind, Hard, Saved, SnapshotData, Voters};
use cluster::VecMap;
use cluster::config::{Config, Level};
use cluster::ids::{Epoch, NodeId};

/// More terms and entries than the lost majority can have added on its own.
const LEAP: u64 = 1 << 20;
/// More terms and entries than there ever were in a log that was never lost.
const FAR: u64 = 1 << 40;
/// More epochs than the lost majority can have begun. Block versions have only 24 bits for the
/// epoch.
const EPOCHS: u64 = 1 << 14;
/// More nodes, disks, mirrors or file systems than the lost majority can have added.
const NUMBERS: u32 = 100;
/// More snapshots of one file system than the lost majority can have taken.
const SNAPSHOT_POINTS: u32 = 1 << 20;

/// The newest configuration in a node's log, whether or not it was committed.
pub fn newest(saved: &Saved) -> Result<Config, RaftError> {
    machine(saved).map(|machine| machine.config)
}

/// Builds the saved state of a node that has lost its log, from a configuration found elsewhere.
pub(crate) fn with_config(saved: &Saved, config: Config) -> Option<Saved> {
    let end = beyond(&config);
    let machine = encode_machine(&Machine::new(config))?;
    let snapshot = SnapshotData {
        index: end,
        term: end,
        voters: Voters::default(),
        machine,
    };
    let hard = Hard {
        term: end,
        ..Hard::default()
    };

    Some(Saved {
        snapshot,
        hard,
        ..saved.clone()
    })
}

/// A term and an index beyond the lost log of this configuration. That log may follow an earlier
/// loss, which was many epochs ago.
fn beyond(config: &Config) -> u64 {
    FAR + config.epoch.0.min(FAR) * LEAP
}

/// Skips the epochs and the ids that the lost log may have used.
fn skip_numbers(config: &mut Config) {
    config.epoch = Epoch(config.epoch.0 + EPOCHS);
    let next = &mut config.next;
    for number in [
        &mut next.node,
        &mut next.disk,
        &mut next.mirror,
        &mut next.fs,
    ] {
        *number += NUMBERS;
    }

    // A later snapshot with the number of a lost one would show the blocks that the disks have kept
    // for that one.
    for fs in config.filesystems.keys() {
        let snapshots = config.snapshots.entry(*fs).or_default();
        snapshots.made.0 = snapshots.made.0.saturating_add(SNAPSHOT_POINTS);
        snapshots.revision += u64::from(SNAPSHOT_POINTS);
    }
}

/// Builds the beginning of a new log for all members, with the Raft states that they have reported.
/// Its author needs a vote.
pub(super) fn with_all(
    mut config: Config,
    me: NodeId,
    reports: &VecMap<NodeId, Report>,
) -> Option<SnapshotData> {
    let end = beyond(&config);
    let mut voters = Voters::default();
    for (id, node) in &mut config.nodes {
        node.memory = reports.get(id)?.memory;
        node.voter |= *id == me;
        let set = if node.voter {
            &mut voters.voters
        } else {
            &mut voters.learners
        };
        set.push(voter(*id, node.memory));
    }

    skip_numbers(&mut config);
    Some(SnapshotData {
        index: end,
        term: end,
        voters,
        machine: encode_machine(&Machine::new(config))?,
    })
}

fn machine(saved: &Saved) -> Result<Machine, RaftError> {
    if saved.snapshot.index == 0 {
        return Err(RaftError("this node has never been a member".into()));
    }

    let mut machine = decode_machine(&saved.snapshot.machine)?;
    let later = saved
        .entries
        .iter()
        .filter(|entry| entry.index > saved.snapshot.index);
    for entry in later {
        let before = machine.config.epoch;
        if entry.kind == EntryKind::Normal && !entry.data.is_empty() {
            let request: Request =
                postcard::from_bytes(&entry.data).map_err(RaftError::undecodable)?;
            machine.apply(&request);
        }
        // Another leader may have replaced the later entries, which is no fork.
        if entry.index <= saved.hard.commit {
            machine.record(entry.index, entry.term, &entry.data, before);
        }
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
    config
        .nodes
        .entry(me)
        .and_modify(|node| node.memory = saved.memory);

    // The lost majority may have risen to the floor, and have taken its first snapshot there.
    config.raise_to(Level::FLOOR);
    skip_numbers(config);

    // The administrator has chosen this state, so no peer may show it as restored.
    let mut counts = saved.counts.clone();
    counts.leap(voter(me, saved.memory));
    counts.doubts_disks = false;
    let counts = (config.level >= Level::GUARDS).then_some(counts);

    let last = saved
        .entries
        .last()
        .map_or(0, |entry| entry.index)
        .max(saved.snapshot.index);
    let index = last + LEAP;
    let term = saved.hard.term + LEAP;
    machine.lineage.leap(index, term, &me.0.to_le_bytes());
    let machine =
        encode_machine(&machine).ok_or_else(|| RaftError("it cannot be written".into()))?;
    let voters = Voters {
        voters: vec![voter(me, saved.memory)],
        ..Voters::default()
    };
    let snapshot = SnapshotData {
        index,
        term,
        voters,
        machine,
    };
    let hard = Hard {
        term,
        vote: 0,
        commit: index,
    };

    Ok(Batch {
        snapshot: Some(snapshot),
        reset_log: true,
        compact_to: Some(index),
        hard: Some(hard),
        counts,
        ..Batch::default()
    })
}

/// Whether a node whose store has this configuration must become a new voter. `seen` is the newest
/// epoch on its disks.
pub fn is_outdated(config: &Config, me: NodeId, seen: Epoch) -> bool {
    seen > config.epoch && others_vote(config, me)
}

/// Whether any other node could admit this one as a new voter.
pub(crate) fn others_vote(config: &Config, me: NodeId) -> bool {
    config
        .nodes
        .iter()
        .any(|(id, node)| *id != me && node.voter)
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::testing::test_config;

    #[test]
    fn survivors_skip_even_the_first_snapshot() {
        let config = Config {
            level: Level::default(),
            ..test_config(3, 2, 1 << 14)
        };
        let batch = refound(&with_config(&Saved::default(), config).unwrap(), NodeId(1)).unwrap();
        let config = decode_machine(&batch.snapshot.unwrap().machine)
            .unwrap()
            .config;
        assert_eq!(config.level, Level::FLOOR);
        assert_eq!(
            config.snapshots_of(cluster::FsId(1)).made.0,
            SNAPSHOT_POINTS
        );
    }
}
