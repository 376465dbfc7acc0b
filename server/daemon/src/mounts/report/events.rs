//! Notes the mounts of this node whose watchers miss the changes of other nodes, or hear of them
//! late, despite `events=on`.

use reports::status::{Problem, ProblemCode, Status};

/// A gap stays in the notes for this long.
const GAP_NOTED_S: u64 = 3600;
/// A late event stays in the notes for this long.
const DELAY_NOTED_S: u64 = 60;

/// Adds the notes. `now_s` counts from 1970.
pub(crate) fn add_to(status: &mut Status, now_s: u64) {
    for mount in &status.mounts {
        let Some(events) = &mount.events else {
            continue;
        };

        let dir = &mount.dir;
        if let Some(why) = &events.obstacle {
            let what = format!("{dir} raises no events for the changes of other nodes: {why}");
            let action = "remove that cause, or let the programs that watch there poll";
            status.notes.push(
                Problem::new(ProblemCode::EventsNotRaised, what, action)
                    .of_node(&status.node)
                    .of_item(dir),
            );
        }

        let is_recent = |at: u64| now_s.abs_diff(at) < GAP_NOTED_S;
        if events.last_gap_at.is_some_and(is_recent) {
            let what = format!(
                "{dir} may have missed changes of other nodes within the last hour, or has raised \
                 only hints for them"
            );
            let action = "let the programs that watch there scan their directories again";
            status.notes.push(
                Problem::new(ProblemCode::EventsMissed, what, action)
                    .of_node(&status.node)
                    .of_item(dir),
            );
        }

        let is_current = |at: u64| now_s.abs_diff(at) < DELAY_NOTED_S;
        if events.last_late_at.is_some_and(is_current) {
            let what = format!("{dir} has raised events over 10 s after their changes");
            let action = "if that lasts, let the programs there watch fewer busy directories";
            status.notes.push(
                Problem::new(ProblemCode::EventsLate, what, action)
                    .of_node(&status.node)
                    .of_item(dir),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use reports::status::{MountEvents, MountInfo, assess};
    use reports::testing::{facts, three, view};

    #[test]
    fn notes_of_gaps_and_delays_expire() {
        let codes = |now_s| {
            let mut status = assess(&view(three()), &facts());
            status.notes.clear();
            status.mounts.push(MountInfo {
                events: Some(MountEvents {
                    gaps: 1,
                    last_gap_at: Some(0),
                    last_late_at: Some(0),
                    obstacle: Some("it is read-only".into()),
                }),
                ..MountInfo::default()
            });
            add_to(&mut status, now_s);
            Vec::from_iter(
                status
                    .notes
                    .into_iter()
                    .map(|note| note.code_name().to_owned()),
            )
        };
        assert_eq!(
            codes(1),
            ["events_not_raised", "events_missed", "events_late"]
        );
        assert_eq!(codes(DELAY_NOTED_S), ["events_not_raised", "events_missed"]);
        assert_eq!(codes(GAP_NOTED_S), ["events_not_raised"]);
    }
}
