//! Answers the questions: is the data safe, can a node or a rack be lost now, are writes accepted,
//! could the cluster heal.

use super::{Answer, Facts, Severity, answer, good_nodes, list, node_name, voters};
use cluster::config::{Config, MemberState};
use cluster::{Layer, MirrorId, NodeId, VecMap, VecSet, View};
use consensus::raft::Quorum;
use std::collections::BTreeSet;

pub(super) fn data_safe(config: &Config, lost: &[MirrorId], thin: &[MirrorId]) -> Answer {
    if config.mirrors.is_empty() {
        return answer(
            Severity::Ok,
            "there is no data yet: create a file system with 'pulsar mkfs NAME'",
        );
    }

    if !lost.is_empty() {
        let copies = lost
            .iter()
            .filter_map(|id| config.mirrors.get(id))
            .flat_map(|mirror| &mirror.members);
        let nodes = copies
            .filter(|copy| copy.state == MemberState::InSync)
            .filter_map(|copy| config.node_of(copy.disk));
        let waits = list(BTreeSet::from_iter(
            nodes.map(|node| node_name(config, node)),
        ));
        let text = format!("part of it cannot be reached: its newest copy is on {waits}");
        return answer(Severity::Bad, text);
    }

    let mut filesystems = config.filesystems.iter();
    if let Some((_, fs)) = filesystems.find(|(id, _)| !config.copies_ahead(**id).is_empty()) {
        let text = format!("no: the copies of {} have diverged", fs.name);
        return answer(Severity::Bad, text);
    }

    if !thin.is_empty() {
        let text = "yes, but some data has fewer copies than requested";
        return answer(Severity::Warning, text);
    }

    match config.filesystems.values().map(|f| f.copies).min() {
        Some(1) => answer(
            Severity::Warning,
            "yes, but some data has only one copy: it is lost if its disk fails",
        ),
        Some(n) => answer(
            Severity::Ok,
            format!("yes, every block is on {n} disks of different nodes"),
        ),
        None => answer(Severity::Ok, "yes"),
    }
}

/// Only the votes of the `able` nodes count.
pub(super) fn can_lose_node(
    config: &Config,
    able: &VecSet<NodeId>,
    quorums: &[Quorum],
    lost: &[MirrorId],
) -> Answer {
    if !lost.is_empty() {
        return answer(
            Severity::Bad,
            "no: part of the data is already out of reach",
        );
    }

    if quorums.is_empty() {
        return answer(
            Severity::Warning,
            "in a moment: the cluster is changing its voters",
        );
    }

    let up = config.up();
    let planned = Quorum::from_iter(voters(config));
    let mut must_stay: VecMap<NodeId, Vec<&str>> = VecMap::new();
    for node in &up {
        let continues =
            |quorum: &Quorum| quorum.decides(|voter| voter != *node && able.contains(&voter));
        if !quorums.iter().chain([&planned]).all(continues) {
            must_stay
                .entry(*node)
                .or_default()
                .push("its majority of voters");
        }

        if config
            .mirrors
            .values()
            .any(|m| good_nodes(config, m).iter().all(|n| n == node))
        {
            must_stay
                .entry(*node)
                .or_default()
                .push("the only current copy of some data");
        }
    }

    if must_stay.is_empty() {
        return answer(Severity::Ok, "yes, any one");
    }

    let reasons: BTreeSet<&str> = must_stay.values().flatten().copied().collect();
    let why = reasons.into_iter().collect::<Vec<_>>().join(" and ");
    if must_stay.len() == up.len() {
        return answer(
            Severity::Warning,
            format!("no: the cluster would lose {why}"),
        );
    }

    answer(
        Severity::Warning,
        format!(
            "{}: the cluster would lose {why}",
            none_of("node", must_stay.keys().map(|n| node_name(config, *n)))
        ),
    )
}

/// Begins an answer with its exceptions. A name alone could be a mere number.
fn none_of(kind: &str, names: impl Iterator<Item = String>) -> String {
    format!("no, not {kind} {}", Vec::from_iter(names).join(" or "))
}

pub(super) fn writes_accepted(view: &View, lost: &[MirrorId], facts: &Facts) -> Answer {
    if !lost.is_empty() {
        let text = "not to that part: those writes wait";
        return answer(Severity::Bad, text);
    }

    let config = &view.config;
    let copies = config.mirrors.values().flat_map(|mirror| &mirror.members);
    let away = copies.filter(|copy| copy.state == MemberState::InSync && !config.serves(copy.disk));
    let awaited = list(BTreeSet::from_iter(
        away.filter_map(|copy| config.node_of(copy.disk))
            .map(|node| node_name(config, node)),
    ));
    if !awaited.is_empty() {
        return answer(
            Severity::Warning,
            format!(
                "in a moment: some reads and writes wait for the copies on {awaited}, or until \
                 the cluster gives these up"
            ),
        );
    }

    if view.recovered < Layer::Sld {
        let text = "in a moment: the cluster is recovering from a change";
        return answer(Severity::Warning, text);
    }

    // A warning keeps the exit code 1, because programs can still read and remove files.
    let full = super::fullness::full_filesystems(config, facts);
    if !full.is_empty() {
        let text = match full[..] {
            [name] => format!("no, file system {name} is full"),
            _ => format!("no, file systems {} are full", list(full)),
        };
        return answer(Severity::Warning, text);
    }

    if let Some((node, what, _)) = facts
        .no_space
        .iter()
        .find(|(_, what, _)| !super::problems::is_left_out(&view.config, what))
    {
        let node = node_name(&view.config, *node);
        return answer(
            Severity::Warning,
            format!("yes, but writes that need new space wait: {what} on node {node} has none"),
        );
    }

    answer(Severity::Ok, "yes")
}

pub(super) fn can_heal_node(config: &Config, unhealable: &[NodeId]) -> Answer {
    if let Some(fs) = config.filesystems.values().find(|fs| fs.copies == 1) {
        return answer(
            Severity::Warning,
            format!(
                "not fully: file system {} has one copy, and would lose data",
                fs.name
            ),
        );
    }

    if config
        .mirrors
        .values()
        .flat_map(|mirror| &mirror.members)
        .any(|copy| !config.serves(copy.disk))
    {
        return answer(
            Severity::Warning,
            "not yet: first bring back or remove the nodes and disks that are away",
        );
    }

    if unhealable.is_empty() {
        return answer(
            Severity::Ok,
            "yes, the other nodes have room for the copies of any one",
        );
    }

    let names = unhealable.iter().map(|node| node_name(config, *node));
    let which = if unhealable.len() == config.nodes.len() {
        "no".into()
    } else {
        none_of("node", names)
    };
    answer(
        Severity::Warning,
        format!("{which}: some data would lack a copy until you add a node or disks"),
    )
}

/// The running nodes that lack a label, although they have a vote or copies.
fn unlabelled_nodes(config: &Config, key: &str) -> Vec<NodeId> {
    config
        .up()
        .into_iter()
        .filter(|node| config.label_of(*node, key).is_none())
        .filter(|node| config.nodes[node].voter || config.has_copies(*node))
        .collect()
}

/// Whether all nodes with one value of a label can be lost. This concerns the file systems that
/// spread by its key. Only the votes of the `able` nodes count.
pub(super) fn can_lose_domain(
    config: &Config,
    key: &str,
    able: &VecSet<NodeId>,
    quorums: &[Quorum],
) -> Answer {
    let up = config.up();
    let unlabelled = unlabelled_nodes(config, key);
    if !unlabelled.is_empty() {
        let names = list(unlabelled.iter().map(|node| node_name(config, *node)));
        return answer(
            Severity::Warning,
            format!(
                "unknown: {names} must get a label first ('pulsar node label NODE {key}=VALUE')"
            ),
        );
    }

    let spreads = |fs| {
        config
            .placement
            .spreads
            .get(fs)
            .is_some_and(|spread| spread == key)
    };
    let planned = Quorum::from_iter(voters(config));
    let values: BTreeSet<&str> = up
        .iter()
        .filter_map(|node| config.label_of(*node, key))
        .collect();
    let lacks_third = values.len() < 3 && config.nodes.values().all(|node| node.up);
    let remedy = if lacks_third {
        format!("; add a node in a third {key}")
    } else {
        String::new()
    };

    let mut must_stay = BTreeSet::new();
    let mut reasons = BTreeSet::new();
    for value in values {
        let remains =
            |node: NodeId| up.contains(&node) && config.label_of(node, key) != Some(value);
        let mut mirrors = config.mirrors.values().filter(|mirror| spreads(&mirror.fs));
        let has_votes = quorums
            .iter()
            .chain([&planned])
            .all(|quorum| quorum.decides(|node| remains(node) && able.contains(&node)));
        let has_data = mirrors.all(|mirror| good_nodes(config, mirror).into_iter().any(remains));
        if !has_votes {
            reasons.insert("its majority of voters");
            must_stay.insert(value);
        }
        if !has_data {
            reasons.insert("the only current copy of some data");
            must_stay.insert(value);
        }
    }

    if !must_stay.is_empty() {
        let which = none_of(key, must_stay.into_iter().map(String::from));
        let reasons = Vec::from_iter(reasons).join(" and ");
        let text = format!("{which}: the cluster would lose {reasons}{remedy}");
        return answer(Severity::Warning, text);
    }

    let others = config.filesystems.iter().filter(|(id, _)| !spreads(id));
    let others = list(others.map(|(_, fs)| &fs.name));
    if others.is_empty() {
        return answer(Severity::Ok, "yes, any one");
    }
    let text = format!("yes, any one, but not for file systems without spread={key}: {others}");
    answer(Severity::Ok, text)
}
