//! Decides whether `join`, `disk add` and `disk replace` may erase a disk with a Pulsar label.
//!
//! Invariant: a command erases a copy only while another disk serves a current one. A copy on a
//! node that is down does not count, because the next command could erase that one too. A current
//! copy can have bad sectors, so the callers also ask [`mirrors_to_verify`].

use super::labels::Identity;
use cluster::config::{Config, Member, MemberState};
use cluster::{DiskId, MirrorId};
use reports::outdated_copies;

/// The decision about a disk that has a Pulsar label.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The cluster does not know the disk. It counts as empty, as after an interrupted command,
    /// unless the disk itself shows that it has served.
    Unfinished,
    /// Pulsar may use the disk if the user accepts the loss of its contents.
    Ask,
    /// Like `Ask`, but the user should read this sentence first.
    Warn(String),
    /// Pulsar always refuses the disk, for the given reason.
    Never(String),
    /// The disk keeps its label and its data.
    Keep,
}

/// Judges a disk of another cluster. Only that cluster knows whether it still needs the disk.
pub fn foreign() -> Verdict {
    let advice = "If that cluster still exists, it may have no other copy: 'pulsar join' with its \
                  token keeps the data";
    Verdict::Warn(advice.into())
}

/// Judges a device by the disks that need it. An SSD gets the strictest of their verdicts.
pub fn device(label: &Identity, judge_disk: impl Fn([u8; 16]) -> Verdict) -> Verdict {
    if !label.is_ssd() {
        return judge_disk(label.uuid);
    }

    let mut strictest = Verdict::Unfinished;
    for disk in label.disks() {
        match judge_disk(disk) {
            Verdict::Never(why) => {
                return Verdict::Never(format!("it has the front of a disk that must stay: {why}"));
            }
            Verdict::Unfinished => {}
            Verdict::Ask if strictest != Verdict::Unfinished => {}
            verdict => strictest = verdict,
        }
    }
    strictest
}

/// Judges a front that its disk works without. A later image of that disk needs it, and may have
/// the writes that a restore has taken from the cluster.
pub(crate) fn left_over_front(config: &Config) -> Verdict {
    let mut filesystems = config.filesystems.keys();
    let has_loss = filesystems.any(|fs| config.is_rolled_back(*fs));
    if has_loss || !config.rollbacks.held.is_empty() {
        let why = "a restore may have cost data, and 'pulsar salvage' needs this SSD to read a \
                   later image of that disk. First solve what 'pulsar status' reports";
        return Verdict::Never(why.into());
    }
    Verdict::Ask
}

/// Judges the disk whose label has these identities.
pub fn judge(config: &Config, cluster: [u8; 16], uuid: [u8; 16]) -> Verdict {
    if cluster != config.cluster {
        return foreign();
    }
    if config.retired.contains(&uuid) {
        return judge_retired(config);
    }
    let Some((id, disk)) = config.disks.iter().find(|(_, disk)| disk.uuid == uuid) else {
        return Verdict::Unfinished;
    };

    let owner = config.nodes.get(&disk.node).map_or("?", |node| &node.name);
    let which = format!("disk {id} of node {owner}");
    let advice = if config.serves(*id) {
        format!("That node is up and uses {id}: make sure that the two machines share no device")
    } else {
        "To keep its data, run 'pulsar disk adopt PATH' on a node, or 'pulsar join --disk \
         PATH' without erasing it on a new machine"
            .into()
    };

    match config.most_needed(*id) {
        None if may_have_wanted_blocks(config, *id) => Verdict::Never(format!(
            "it is {which}, and may have the blocks that are damaged on all other copies. \
             {advice}. To give those blocks up, run 'pulsar losses ack' first"
        )),
        None => Verdict::Warn(format!("It is {which}. {advice}")),
        Some(copy) if copy.need.is_held() => Verdict::Never(format!(
            "it is {which}, and may have writes that a restore has taken from the other disks. \
             {advice}"
        )),
        Some(copy) => Verdict::Never(format!(
            "it is {which}, and no other disk in service has a current copy of its part of file \
             system {}. {advice}",
            config.filesystems.get(&copy.fs).map_or("?", |fs| &fs.name)
        )),
    }
}

/// Judges a disk that has left the cluster. Nothing records which mirrors it has had.
fn judge_retired(config: &Config) -> Verdict {
    let runs = config.lost_blocks.runs();
    if runs.iter().all(|run| run.is_acknowledged) {
        return Verdict::Ask;
    }
    let why = "it has left the cluster, but 'pulsar salvage' may find blocks on it that are \
               damaged on all other copies. To give those blocks up, run 'pulsar losses ack' first";
    Verdict::Never(why.into())
}

/// The mirrors in which a disk that is out of service may have the last intact version of a block.
/// A rebuild reads all blocks, so a mirror that has all its copies again is not among them.
pub fn mirrors_to_verify(config: &Config, uuid: [u8; 16]) -> Vec<MirrorId> {
    let member = config.disks.iter().find(|(_, disk)| disk.uuid == uuid);
    let member = member.map(|(id, _)| *id);
    let mut mirrors = Vec::new();
    for (id, mirror) in &config.mirrors {
        let wanted = config.filesystems.get(&mirror.fs).map_or(0, |fs| fs.copies);
        let lacks = |counts: &dyn Fn(&Member) -> bool| {
            config.count_copies(mirror, counts) < usize::from(wanted)
        };
        let is_filled = |copy: &Member| config.rollbacks.is_filled(*id, copy.disk);

        let is_at_risk = match member {
            Some(disk) if config.serves(disk) => false,
            Some(disk) => {
                let mut copies = mirror.members.iter();
                copies.any(|copy| copy.disk == disk && is_filled(copy))
                    && lacks(&|copy| copy.disk != disk && copy.state == MemberState::InSync)
            }
            None => config.retired.contains(&uuid) && lacks(&is_filled),
        };
        if is_at_risk {
            mirrors.push(*id);
        }
    }
    mirrors
}

/// Like [`judge`], on a machine that has yet to join, and so cannot verify the other copies.
pub fn judge_before_join(config: &Config, cluster: [u8; 16], uuid: [u8; 16]) -> Verdict {
    let verdict = judge(config, cluster, uuid);
    if matches!(verdict, Verdict::Never(_)) || mirrors_to_verify(config, uuid).is_empty() {
        return verdict;
    }
    let why = "it may have blocks that are damaged on the other copies, and nobody has verified \
               those. Join without this disk, and then run 'pulsar disk add PATH --overwrite', \
               which verifies them first";
    Verdict::Never(why.into())
}

/// Whether a disk may have lost blocks that no administrator has given up yet.
fn may_have_wanted_blocks(config: &Config, disk: DiskId) -> bool {
    for fs in outdated_copies::may_be_rescued_by(config, disk) {
        let runs = config.lost_blocks.runs_of(config, fs);
        if runs.iter().any(|run| !run.is_acknowledged) {
            return true;
        }
    }
    false
}

/// Like [`judge`], on a machine that is a node already. A new machine can be a clone with its own
/// image of a disk in service, but a node more likely sees the very device.
pub(crate) fn judge_on_node(config: &Config, cluster: [u8; 16], uuid: [u8; 16]) -> Verdict {
    let mut copies = config.mirrors.values().flat_map(|mirror| &mirror.members);
    let is_in_use = copies.any(|copy| {
        let disk = config.disks.get(&copy.disk);
        config.serves(copy.disk) && disk.is_some_and(|disk| disk.uuid == uuid)
    });
    if is_in_use {
        let why = "a running node keeps data on it; 'pulsar disk remove' empties it first";
        return Verdict::Never(why.into());
    }
    judge(config, cluster, uuid)
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::config::{BlockSpan, Command, HeldCopy, LostBlockChange, LostRun};
    use cluster::{BlockNo, NodeId};

    fn may_erase_the_third(config: &Config) -> bool {
        !matches!(judge(config, config.cluster, [3; 16]), Verdict::Never(_))
    }

    #[test]
    fn copies_on_dead_nodes_are_no_substitutes() {
        let mut config = reports::testing::three();
        config.nodes.get_mut(&NodeId(3)).unwrap().up = false;
        assert!(may_erase_the_third(&config));
        config.nodes.get_mut(&NodeId(2)).unwrap().up = false;
        assert!(!may_erase_the_third(&config));
    }

    #[test]
    fn no_node_erases_a_running_nodes_disk() {
        let config = reports::testing::three();
        let verdict = judge_on_node(&config, config.cluster, [3; 16]);
        assert!(matches!(verdict, Verdict::Never(_)));
    }

    #[test]
    fn a_copy_with_lost_blocks_stays() {
        let mut config = reports::testing::three();
        config.apply(&Command::DiskFault { disk: DiskId(3) });
        assert!(may_erase_the_third(&config));

        let span = BlockSpan::new(BlockNo::new(MirrorId(3), 7), 1);
        config.lost_blocks.add(LostRun::new(span, None));
        assert!(!may_erase_the_third(&config));

        let acknowledged = [LostBlockChange::Acknowledged(span)];
        config.lost_blocks.apply(&acknowledged);
        assert!(may_erase_the_third(&config));
    }

    #[test]
    fn a_join_erases_no_unverified_disk() {
        let mut config = reports::testing::three();
        assert_eq!(mirrors_to_verify(&config, [3; 16]), []);

        config.apply(&Command::DiskFault { disk: DiskId(3) });
        assert_eq!(mirrors_to_verify(&config, [3; 16]).len(), 2);
        let verdict = judge_before_join(&config, config.cluster, [3; 16]);
        assert!(matches!(verdict, Verdict::Never(_)));
    }

    #[test]
    fn a_retired_disk_outlasts_the_rebuild() {
        let mut config = reports::testing::three();
        let retired = [9; 16];
        config.retired.insert(retired);
        assert_eq!(mirrors_to_verify(&config, retired), []);
        assert_eq!(judge(&config, config.cluster, retired), Verdict::Ask);

        let mirror = config.mirrors.get_mut(&MirrorId(1)).unwrap();
        mirror.members.pop();
        assert_eq!(mirrors_to_verify(&config, retired), [MirrorId(1)]);

        let span = BlockSpan::new(BlockNo::new(MirrorId(1), 7), 1);
        config.lost_blocks.add(LostRun::new(span, None));
        let verdict = judge(&config, config.cluster, retired);
        assert!(matches!(verdict, Verdict::Never(_)));
    }

    #[test]
    fn a_copy_that_is_ahead_stays() {
        let mut config = reports::testing::three();
        let copy = (MirrorId(3), DiskId(3));
        config.rollbacks.held.insert(copy, HeldCopy::Ahead);
        assert!(!may_erase_the_third(&config));
    }
}
