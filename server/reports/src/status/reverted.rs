//! The problems of mirrors that an accepted loss or a rollback has reverted.

use super::{Facts, Problem, ProblemCode, list, node_name};
use crate::losses::{Cause, Loss};
use cluster::config::{Config, Member, MemberState};
use cluster::{Epoch, FsId, NodeId, VecSet};

/// The nodes whose copies an automatic repair waits for, because these may have what is damaged
/// elsewhere.
pub fn awaited(config: &Config, fs: FsId) -> VecSet<NodeId> {
    let is_awaited = |copy: &&Member| match copy.state {
        MemberState::InSync => !config.serves(copy.disk),
        // A disk that is out may never return, and a copy without an epoch is made anew.
        MemberState::Stale { since } | MemberState::Syncing { since } => {
            since > Epoch(0)
                && config
                    .disks
                    .get(&copy.disk)
                    .is_some_and(|disk| !disk.is_out())
        }
    };

    let copies = config
        .mirrors
        .values()
        .filter(|mirror| mirror.fs == fs)
        .flat_map(|mirror| &mirror.members);
    let behind = copies.filter(is_awaited).map(|copy| copy.disk);
    let ahead = config.copies_ahead(fs).into_iter().map(|(_, disk)| disk);
    behind
        .chain(ahead)
        .filter_map(|disk| config.node_of(disk))
        .collect()
}

/// Why the mirrors of a file system have reverted.
pub fn cause_of(config: &Config, fs: FsId) -> Cause {
    if config.is_rolled_back(fs) {
        Cause::RolledBack
    } else {
        Cause::Accepted
    }
}

/// The two sides of a file system whose copies have diverged.
#[derive(Default)]
pub struct Sides {
    /// The number of mirrors with two sides.
    pub mirrors: usize,
    /// The nodes whose copies programs use.
    pub current: VecSet<NodeId>,
    /// The nodes whose copies have the writes that a rollback has taken from those.
    pub ahead: VecSet<NodeId>,
}

impl Sides {
    /// Finds the sides of a file system, if its copies have diverged.
    pub fn of(config: &Config, fs: FsId) -> Option<Sides> {
        let mut sides = Sides::default();
        let mut mirrors = VecSet::new();
        for (mirror, disk) in config.copies_ahead(fs) {
            mirrors.insert(mirror);
            sides.ahead.extend(config.node_of(disk));
            for current in config.current_side(mirror) {
                sides.current.extend(config.node_of(current));
            }
        }

        sides.mirrors = mirrors.len();
        (sides.mirrors > 0).then_some(sides)
    }

    fn problem(&self, config: &Config, name: &str) -> Problem {
        let names = |side: &VecSet<NodeId>| list(side.iter().map(|id| node_name(config, *id)));
        let keep = |side: &VecSet<NodeId>| {
            let node = node_name(config, side.first().copied().unwrap_or_default());
            format!("'pulsar fs resolve {name} --keep {node}'")
        };
        let what = format!(
            "the copies of {} mirror(s) of file system {name} have diverged: programs use those on \
             {}, which come from a restored image; those on {} have writes that the image lacks, \
             so their resync has stopped",
            self.mirrors,
            names(&self.current),
            names(&self.ahead),
        );
        let action = format!(
            "stop the programs, copy what they have written since the restore to another file \
             system, and get the missing writes back with {}; or give those writes up with {}",
            keep(&self.ahead),
            keep(&self.current),
        );

        Problem::new(ProblemCode::CopiesDiverged, what, action).of_fs(name)
    }
}

pub(super) fn add_problems(config: &Config, facts: &Facts, out: &mut Vec<Problem>) {
    for (id, name) in config.filesystems.iter().map(|(id, fs)| (*id, &fs.name)) {
        // The node that ran the command may have died before it recorded the loss.
        if config.has_unacknowledged_loss(id)
            && out.iter().all(|problem| !problem.is(ProblemCode::DataLost))
        {
            let what = Loss::of(0, cause_of(config, id), name, Vec::new()).what();
            let action = "check its files, and then run 'pulsar losses ack'";
            out.push(Problem::new(ProblemCode::DataLost, what, action).of_fs(name));
        }

        let sides = Sides::of(config, id);
        if let Some(sides) = &sides {
            out.push(sides.problem(config, name));
        }

        let suspects = config.suspects(id).len();
        let nodes = awaited(config, id);
        if suspects == 0 {
            continue;
        }

        let error = facts.repair_errors.get(&id);
        let action = if sides.is_some() {
            "the repair begins when you have chosen a side with 'pulsar fs resolve'".into()
        } else if nodes.is_empty() && error.is_some() {
            format!(
                "run 'pulsar fsck {name} --repair'; if that cannot open the file system, restore \
                 the files from a backup"
            )
        } else if nodes.is_empty() {
            let repairer = config
                .up()
                .first()
                .map_or_else(String::new, |node| node_name(config, *node));
            format!(
                "wait; node {repairer} repairs it by itself, and 'pulsar events' there shows the \
                 result"
            )
        } else {
            let names = list(nodes.iter().map(|node| node_name(config, *node)));
            format!(
                "the repair begins when the copies on {names} are current; start or remove the \
                 nodes that are down"
            )
        };

        let reason = error.map_or_else(String::new, |error| format!(" ({error})"));
        let what = format!(
            "file system {name} has reverted in {suspects} mirror(s), which take no new data \
             until a repair ends{reason}"
        );
        out.push(Problem::new(ProblemCode::RepairPending, what, action).of_fs(name));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::three;
    use cluster::MirrorId;

    #[test]
    fn pending_repairs_name_the_awaited_nodes() {
        let mut config = three();
        config.safeguards.suspect.insert(MirrorId(1), Epoch(1));
        let mut action_with = |state| {
            config.mirrors.get_mut(&MirrorId(1)).unwrap().members[1].state = state;
            let mut problems = Vec::new();
            add_problems(&config, &Facts::default(), &mut problems);
            problems.remove(0).action
        };
        assert!(action_with(MemberState::Syncing { since: Epoch(0) }).contains("node n1 repairs"));
        assert!(action_with(MemberState::Stale { since: Epoch(1) }).contains("copies on n2"));
    }

    #[test]
    fn a_failing_repair_names_its_error() {
        let mut config = three();
        config.safeguards.suspect.insert(MirrorId(1), Epoch(1));
        let mut facts = Facts::default();
        let fs = config.mirrors[&MirrorId(1)].fs;
        facts.repair_errors.insert(fs, "no good copy".into());

        let mut problems = Vec::new();
        add_problems(&config, &facts, &mut problems);
        assert!(problems[0].what.ends_with("(no good copy)"));
        assert!(problems[0].action.starts_with("run 'pulsar fsck"));
    }
}
