//! Decides whether some order of two commands explains their exits and the state after them.
//!
//! A command that fails must change nothing. It may fail only if the model refuses it, or if the
//! other command works on the same thing. Two cases go beyond an order:
//! - Two equal removals may both succeed, because each has told the truth.
//! - A snapshot, a clone or a run of a replication shows one instant, and that instant may lie
//!   within a restore.

use super::command::{Command, Name, Order, Place, Scope, Target};
use super::model::{Files, State};

/// A command that has ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ended {
    pub order: Order,
    pub has_succeeded: bool,
}

/// A thing for which one command may turn another one away.
#[derive(Clone, Copy, PartialEq)]
enum Subject {
    Snapshot(Name),
    Volume(Name),
    Wiki,
    Schedule(Scope),
    Replication,
    Settings,
}

fn subjects(command: Command) -> Vec<Subject> {
    match command {
        Command::Take(name, Scope::Wiki) => vec![Subject::Snapshot(name), Subject::Wiki],
        Command::Take(name, Scope::Whole)
        | Command::Delete(name)
        | Command::Hold(name, _)
        | Command::Release(name, _) => vec![Subject::Snapshot(name)],
        Command::Restore(restore) => {
            let target = match restore.target {
                Target::Volume(name) | Target::Directory(Place::Volume(name)) => {
                    Subject::Volume(name)
                }
                Target::Wiki | Target::Directory(Place::Wiki(_)) => Subject::Wiki,
            };
            vec![Subject::Snapshot(restore.snapshot), target]
        }
        Command::Schedule(Scope::Whole, _) => vec![Subject::Schedule(Scope::Whole)],
        Command::Schedule(Scope::Wiki, _) | Command::RemoveSchedule => {
            vec![Subject::Schedule(Scope::Wiki), Subject::Wiki]
        }
        Command::SetQuota(_) | Command::RemoveQuota => vec![Subject::Wiki],
        Command::CloneVolume { from, at, name } => {
            let mut all = vec![Subject::Volume(from), Subject::Volume(name)];
            all.extend(at.map(Subject::Snapshot));
            all
        }
        Command::CreateVolume { name, .. }
        | Command::ResizeVolume { name, .. }
        | Command::SetVolume { name, .. }
        | Command::RemoveVolume(name) => vec![Subject::Volume(name)],
        Command::Replicate(_) | Command::RunReplication | Command::RemoveReplication => {
            vec![Subject::Replication]
        }
        Command::Set(_) => vec![Subject::Settings],
    }
}

fn share_a_subject(one: Command, other: Command) -> bool {
    let theirs = subjects(other);
    subjects(one).iter().any(|own| theirs.contains(own))
}

fn is_removal(command: Command) -> bool {
    matches!(
        command,
        Command::Delete(_)
            | Command::Release(..)
            | Command::RemoveSchedule
            | Command::RemoveVolume(_)
            | Command::RemoveReplication
    )
}

fn captures_the_present(command: Command) -> bool {
    matches!(
        command,
        Command::Take(..) | Command::CloneVolume { at: None, .. } | Command::RunReplication
    )
}

/// The state after a command, if its exit is possible.
fn step(state: &State, ended: Ended, has_rival: bool) -> Option<State> {
    let after = state.after(ended.order);
    if ended.has_succeeded {
        return after;
    }

    // The snapshots that the cluster takes by itself need the quota too, and the model lacks them.
    let may_fail = after.is_none() || has_rival || ended.order.command == Command::RemoveQuota;
    may_fail.then(|| state.clone())
}

/// The states that a capture can leave, if it falls within a restore.
fn within_restore(before: &State, restore: Order, capture: Order) -> Vec<State> {
    let Some(restored) = before.after(restore) else {
        return Vec::new();
    };
    let mut changed = restored.present.files.clone();
    changed.retain(|place, new| {
        before
            .present
            .files
            .get(place)
            .is_some_and(|old| old != new)
    });

    let mut instants = vec![before.clone()];
    for (place, new) in &changed {
        for instant in instants.clone() {
            for files in [*new, Files::Mixture] {
                let mut other = instant.clone();
                other.present.files.insert(*place, files);
                instants.push(other);
            }
        }
    }

    let mut ends = Vec::new();
    for instant in instants {
        if let Some(mut end) = instant.after(capture) {
            end.present.files.extend(&changed);
            end.saved = restored.saved.clone();
            ends.push(end);
        }
    }
    ends
}

/// The states that a command can leave when it runs alone.
pub(super) fn ends_of_one(before: &State, ended: Ended) -> Vec<State> {
    Vec::from_iter(step(before, ended, false))
}

/// The states that two overlapping commands with these exits can leave.
pub(super) fn ends_of_pair(before: &State, pair: [Ended; 2]) -> Vec<State> {
    let [one, other] = pair;
    let are_rivals = share_a_subject(one.order.command, other.order.command);
    let mut ends = Vec::new();
    for [first, second] in [[one, other], [other, one]] {
        let Some(between) = step(before, first, are_rivals) else {
            continue;
        };
        ends.extend(step(&between, second, are_rivals));
        if !first.has_succeeded || !second.has_succeeded {
            continue;
        }

        let command = first.order.command;
        if is_removal(command) && command == second.order.command {
            ends.push(between);
        }
        if matches!(command, Command::Restore(_)) && captures_the_present(second.order.command) {
            ends.extend(within_restore(before, first.order, second.order));
        }
    }
    ends
}

/// The parts in which a cluster differs from a state of the model, each as a line for the report.
pub(super) fn differences(expected: &State, found: &State) -> Vec<String> {
    let mut found = found.clone();
    found.saved.retain(|saved| expected.saved.contains(saved));
    found
        .copy
        .retain(|place, _| expected.copy.contains_key(place));

    let parts = |state: &State| {
        [
            format!("the present {:?}", state.present),
            format!("the snapshots {:?}", state.snapshots),
            format!("the schedules {:?}", state.schedules),
            format!("the quota {:?}", state.quota),
            format!("the limits of the volumes {:?}", state.volume_limits),
            format!("the replication {:?}", state.replication),
            format!("the settings {:?}", state.settings),
            format!("the saved versions {:?}", state.saved),
            format!("the copy {:?}", state.copy),
        ]
    };
    let mut lines = Vec::new();
    for (expected, found) in parts(expected).into_iter().zip(parts(&found)) {
        if expected != found {
            lines.push(format!("  expected {expected}\n     found {found}"));
        }
    }
    lines
}
