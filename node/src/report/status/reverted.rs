//! The problems of mirrors that an accepted loss has reverted.

use super::{Level, Problem, list, node_name};
use cluster::config::{Config, Member, MemberState};
use cluster::{Epoch, FsId, NodeId, VecSet};

/// The nodes whose copies an automatic repair waits for, because these may have what is damaged
/// elsewhere.
pub(crate) fn awaited(config: &Config, fs: FsId) -> VecSet<NodeId> {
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
    copies
        .filter(is_awaited)
        .filter_map(|copy| config.node_of(copy.disk))
        .collect()
}

pub(super) fn add_problems(config: &Config, out: &mut Vec<Problem>) {
    for (id, name) in config.filesystems.iter().map(|(id, fs)| (*id, &fs.name)) {
        // The node that ran the command may have died before it recorded the loss.
        if config.has_unacknowledged_loss(id)
            && out.iter().all(|problem| problem.code != "data_lost")
        {
            let what =
                format!("'--accept-loss' has given up the newest data of file system {name}");
            let action = "check its files, and then run 'pulsar losses ack'".into();
            out.push(Problem {
                code: "data_lost".into(),
                level: Level::Warning,
                what,
                action,
            });
        }

        let suspects = config.suspects(id).len();
        let nodes = awaited(config, id);
        if suspects == 0 {
            continue;
        }

        let action = if nodes.is_empty() {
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

        let what = format!(
            "file system {name} has reverted in {suspects} mirror(s), which take no new data \
             until a repair ends"
        );
        out.push(Problem {
            code: "repair_pending".into(),
            level: Level::Warning,
            what,
            action,
        });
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
            add_problems(&config, &mut problems);
            problems.remove(0).action
        };
        assert!(action_with(MemberState::Syncing { since: Epoch(0) }).contains("node n1 repairs"));
        assert!(action_with(MemberState::Stale { since: Epoch(1) }).contains("copies on n2"));
    }
}
