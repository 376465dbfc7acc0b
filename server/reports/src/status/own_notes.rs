//! Adds the notes that the daemons raise about themselves, such as a hook that cannot run.

use super::{Facts, Problem, ProblemCode, list};
use cluster::{Config, NodeId};

/// Nodes with the same note share it, because they are usually set up alike.
pub(super) fn add_notes(config: &Config, facts: &Facts, out: &mut Vec<Problem>) {
    let mut shared = Vec::<(&Problem, Vec<NodeId>)>::new();
    for (node, note) in &facts.own_notes {
        match shared.iter_mut().find(|(known, _)| *known == note) {
            Some((_, nodes)) => nodes.push(*node),
            None => shared.push((note, vec![*node])),
        }
    }

    for (note, nodes) in shared {
        let mut note = note.clone();
        // The nodes fail one after the other, which must not change the identity of an alert.
        if note.is(ProblemCode::AlertsUndelivered) {
            note.members = vec![note.clone()];
        }
        let mut note = note.of_nodes(config, nodes);
        note.what += &format!(" (on {})", list(&note.subject.nodes));
        out.push(note);
    }
}
