//! Reports the copies that should go, but stay for a comparison or for the sake of lost blocks.

use super::{Problem, ProblemCode, list, node_name};
use crate::size::human;
use cluster::config::{BlockSpan, DiskHealth, MemberState};
use cluster::{BLOCK_SIZE, BlockNo, Config, DiskId, MirrorId, NodeId, VecSet};
use serde::{Deserialize, Serialize};

/// Copies of a mirror that the planner wants to drop.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingDrop {
    /// Their mirror.
    pub mirror: MirrorId,
    /// Their disks.
    pub going: Vec<DiskId>,
    /// The number of regions in which the copies must still be compared.
    pub unchecked_regions: u32,
    /// The disks with outdated copies that may have blocks which all current copies have lost.
    pub awaited: Vec<DiskId>,
    /// The disks whose copies should stay, but cannot read some blocks even after a repair.
    pub worn: Vec<DiskId>,
}

/// The space in which the copies must still be compared.
pub fn unchecked_bytes(drops: &[PendingDrop]) -> u64 {
    let regions = drops.iter().map(|drop| u64::from(drop.unchecked_regions));
    regions.sum::<u64>() * u64::from(mirror::REGION_BLOCKS) * BLOCK_SIZE as u64
}

/// Shows the progress of the comparisons, which can take hours.
pub(super) fn checking(drops: &[PendingDrop]) -> Option<Problem> {
    let rest = unchecked_bytes(drops);
    (rest > 0).then(|| {
        Problem::new(
            ProblemCode::CopiesChecking,
            format!(
                "before some copies go, the cluster checks those that stay; {} of space remains",
                human(rest)
            ),
            "the cluster finishes this by itself",
        )
    })
}

/// Says how to end the wait for an absent disk.
fn way_out(config: &Config, disk: DiskId, node: NodeId) -> String {
    let name = node_name(config, node);

    if !config.up().contains(&node) {
        format!("start {name}; if it is lost for good, run 'pulsar node remove {name}'")
    } else if config.stays(disk) {
        format!(
            "bring {disk} back; if it is lost for good, run 'pulsar disk replace {disk} PATH' or \
             'pulsar disk remove {disk}'"
        )
    } else {
        format!(
            "bring {disk} back; if it is lost for good, end its removal or drain with --cancel, \
             and then run 'pulsar disk remove {disk}'"
        )
    }
}

/// Names an absent disk that should get or keep a copy of these mirrors, or that is the only source
/// for one. It explains a move that stands still.
pub fn absent_target(config: &Config, mirrors: &VecSet<MirrorId>) -> Option<String> {
    let mut awaited = Vec::new();
    for (id, info) in config.mirrors.iter().filter(|(id, _)| mirrors.contains(id)) {
        let disks = info.members.iter().map(|copy| copy.disk);
        awaited.extend(disks.filter(|disk| config.stays(*disk)));
        awaited.extend(config.in_sync_disks(*id));
    }

    let disk = awaited.into_iter().find(|disk| !config.serves(*disk))?;
    let node = config.node_of(disk)?;
    Some(format!(
        "the move waits for the absent {disk} on {}: {}",
        node_name(config, node),
        way_out(config, disk, node)
    ))
}

/// Says which of these copies cannot go, and how to end that.
pub fn waiting(config: &Config, drops: &[PendingDrop]) -> Option<Problem> {
    waiting_for_absent_disks(config, drops).or_else(|| waiting_for_worn_disks(drops))
}

fn waiting_for_worn_disks(drops: &[PendingDrop]) -> Option<Problem> {
    let mut going = VecSet::<DiskId>::new();
    let mut worn = VecSet::<DiskId>::new();
    for drop in drops.iter().filter(|drop| !drop.worn.is_empty()) {
        going.extend(drop.going.iter().copied());
        worn.extend(drop.worn.iter().copied());
    }

    let first = *worn.first()?;
    let what = format!(
        "copies stay on {} for now, because {} cannot read some blocks even after a repair, and \
         would have their only copy",
        list(going.iter().map(DiskId::to_string)),
        list(worn.iter().map(DiskId::to_string)),
    );
    let way_to_replace = |disk: DiskId| {
        format!(
            "remove the worn disk with 'pulsar disk remove {disk}'; if the other disks lack room, \
             first run 'pulsar disk add PATH' on its node"
        )
    };
    let mut problem = Problem::new(ProblemCode::MoveWaits, what, way_to_replace(first));
    // An absent disk has a problem of its own, but a worn one may have only this.
    for disk in &worn {
        let mut member = problem.member(problem.what.clone()).naming_disks([*disk]);
        member.subject.disk = Some(*disk);
        member.action = way_to_replace(*disk);
        problem.members.push(member);
    }
    Some(problem.naming_disks(&going | &worn))
}

fn waiting_for_absent_disks(config: &Config, drops: &[PendingDrop]) -> Option<Problem> {
    let mut going = VecSet::<DiskId>::new();
    let mut absent = VecSet::new();
    for drop in drops {
        for disk in drop.awaited.iter().filter(|disk| !config.serves(**disk)) {
            going.extend(drop.going.iter().copied());
            absent.extend(config.node_of(*disk).map(|node| (*disk, node)));
        }
    }

    let &(disk, node) = absent.first()?;
    let action = way_out(config, disk, node);
    let disks = Vec::from_iter(
        going
            .iter()
            .copied()
            .chain(absent.iter().map(|(disk, _)| *disk)),
    );
    let going = list(going.iter().map(DiskId::to_string));
    let places = absent.iter();
    let absent = list(places.map(|(disk, node)| format!("{disk} on {}", node_name(config, *node))));
    let what = format!(
        "copies stay on {going} for now, because some blocks are damaged on all current copies, \
         and the absent {absent} may still have them"
    );
    Some(Problem::new(ProblemCode::MoveWaits, what, action).naming_disks(disks))
}

/// The words in which a command tells of such a problem.
pub fn as_note(problem: &Problem) -> String {
    format!("{}: {}", problem.what, problem.action)
}

/// Foretells from the known lost blocks that a change will wait for an absent disk.
pub fn foreseen_wait(before: &Config, after: &Config) -> Option<String> {
    let mut drops = Vec::new();
    for (&mirror, info) in &after.mirrors {
        let whole = BlockSpan::new(BlockNo::new(mirror, 0), u32::MAX);
        if after.lost_blocks.overlapping(whole).next().is_none() {
            continue;
        }

        let mut going = Vec::new();
        let mut awaited = Vec::new();
        for copy in &info.members {
            let disk = copy.disk;
            let is_outdated =
                copy.state != MemberState::InSync && after.rollbacks.is_filled(mirror, disk);
            let may_return = after.stays(disk) && after.disks[&disk].health != DiskHealth::Failed;
            if before.stays(disk) && !after.stays(disk) && after.serves(disk) {
                going.push(disk);
            } else if is_outdated && may_return {
                awaited.push(disk);
            }
        }
        if !going.is_empty() {
            drops.push(PendingDrop {
                mirror,
                going,
                unchecked_regions: 0,
                awaited,
                worn: Vec::new(),
            });
        }
    }
    waiting(after, &drops).as_ref().map(as_note)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::Severity;
    use crate::status::assess;
    use crate::testing::{facts, three, view};

    #[test]
    fn a_drain_names_its_absent_source() {
        let mirror = MirrorId(1);
        let mut config = three();
        config.mirrors.get_mut(&mirror).unwrap().members.truncate(1);
        config.drains.nodes.insert(NodeId(1));
        assert_eq!(absent_target(&config, &[mirror].into()), None);

        config.nodes.get_mut(&NodeId(1)).unwrap().up = false;
        let text = absent_target(&config, &[mirror].into()).unwrap();
        assert!(text.contains("start n1"), "{text}");
    }

    #[test]
    fn a_comparison_shows_its_progress() {
        for unchecked_regions in [3, 0] {
            let mut facts = facts();
            facts.pending_drops.push(PendingDrop {
                mirror: MirrorId(1),
                going: vec![DiskId(1)],
                unchecked_regions,
                awaited: Vec::new(),
                worn: Vec::new(),
            });
            let status = assess(&view(three()), &facts);
            let has_note = status
                .notes
                .iter()
                .any(|note| note.is(ProblemCode::CopiesChecking));
            assert_eq!(has_note, unchecked_regions > 0);
            assert_eq!(status.worst(), Severity::Ok);
        }
    }
}
