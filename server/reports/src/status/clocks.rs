//! Notes the clocks that are wrong, and the dates that a wrong clock has left behind.

use super::{Facts, Problem, ProblemCode, list, node_name};
use crate::preview::show_time;
use crate::rules::date::{TOLERANCE_S, is_in_future};
use crate::size::duration;
use cluster::config::Config;
use cluster::{NodeId, VecMap};

/// How far the clocks of the nodes are from the date of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClockOffsets {
    /// The seconds by which each clock is ahead.
    pub ahead_s: VecMap<NodeId, i64>,
    /// Whether most clocks agree. Otherwise the date is that of the earliest one.
    pub has_majority: bool,
}

pub(super) fn add_notes(config: &Config, facts: &Facts, notes: &mut Vec<Problem>) {
    if let Some(offsets) = &facts.clock_offsets {
        notes.push(wrong_clocks(config, offsets));
    }

    for (id, info) in &config.filesystems {
        let Some(newest) = config.snapshots_of(*id).shown().next_back() else {
            continue;
        };
        if is_in_future(newest.title.taken, facts.now.seconds) {
            let what = format!(
                "the newest snapshot of {} is dated {}, which is in the future: a clock was wrong \
                 then, or is wrong now",
                info.name,
                show_time(newest.title.taken)
            );
            let action =
                "check 'date' on the nodes; if it is right, the next snapshot ends this note";
            notes.push(Problem::new(ProblemCode::DateInFuture, what, action).of_fs(&info.name));
        }
    }
}

fn wrong_clocks(config: &Config, offsets: &ClockOffsets) -> Problem {
    let mut wrong = Vec::new();
    let mut agreeing = Vec::new();
    for (node, ahead_s) in &offsets.ahead_s {
        let name = node_name(config, *node);
        let error_s = ahead_s.unsigned_abs();
        if error_s <= TOLERANCE_S {
            agreeing.push(name);
        } else {
            let direction = if *ahead_s > 0 { "ahead" } else { "behind" };
            wrong.push(format!(
                "the clock of {name} is {} {direction}",
                duration(error_s)
            ));
        }
    }

    let wrong = wrong.join(", and ");
    let agreeing = list(agreeing);
    let consequence = if offsets.has_majority {
        "files that are written there get wrong times"
    } else {
        "no majority shows which is right, so schedules and expiries follow the earliest clock"
    };
    let what = format!("compared with {agreeing}, {wrong}; {consequence}");
    let action = "correct the clock, and let NTP keep it right ('timedatectl set-ntp true')";
    Problem::new(ProblemCode::ClockWrong, what, action)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::assess;
    use crate::testing::{facts, three, view};
    use cluster::FsId;
    use cluster::config::Title;

    #[test]
    fn wrong_clocks_and_dates_are_only_notes() {
        let mut config = three();
        let title = Title {
            taken: 1061,
            ..Title::default()
        };
        config.snapshots.entry(FsId(1)).or_default().add(1, title);
        let mut facts = facts();
        facts.now.seconds = 1000;
        facts.clock_offsets = Some(ClockOffsets {
            ahead_s: [(NodeId(1), 0), (NodeId(2), 60), (NodeId(3), -61)].into(),
            has_majority: true,
        });

        let status = assess(&view(config.clone()), &facts);
        assert!(status.problems.is_empty(), "{:?}", status.problems);
        let codes = Vec::from_iter(status.notes.iter().map(|note| note.code_name()));
        assert_eq!(codes, ["clock_wrong", "date_in_future"]);
        let culprit = format!("the clock of {} is", node_name(&config, NodeId(3)));
        let what = &status.notes[0].what;
        assert!(
            what.contains(&culprit) && what.matches("the clock").count() == 1,
            "{what}"
        );
    }
}
