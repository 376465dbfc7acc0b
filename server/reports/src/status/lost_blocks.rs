//! The problem `blocks_lost`. It names no file, because every user can read the status.

use super::{Facts, Problem, ProblemCode};
use crate::outdated_copies;
use cluster::config::{Config, LostRun};

/// One problem for each file system with lost blocks that nobody has acknowledged.
pub(super) fn problems(config: &Config, facts: &Facts) -> Vec<Problem> {
    let mut list = config.lost_blocks.clone();
    for run in facts.unrecorded_blocks.runs() {
        list.add(*run);
    }

    let mut problems = Vec::new();
    for (id, fs) in &config.filesystems {
        let mut runs = list.runs_of(config, *id);
        runs.retain(|run| !run.is_acknowledged);
        if !runs.is_empty() {
            problems.push(problem(config, &fs.name, &runs));
        }
    }
    problems
}

/// Keeps acknowledged blocks in sight, because a script may acknowledge losses without a look.
pub(super) fn add_notes(config: &Config, notes: &mut Vec<Problem>) {
    for (id, fs) in &config.filesystems {
        let runs = config.lost_blocks.runs_of(config, *id);
        if runs.iter().any(|run| run.is_acknowledged) {
            let fs = &fs.name;
            let what = format!("{fs} still has lost blocks that an administrator has acknowledged");
            let action = format!("'pulsar fsck {fs}' names the files and the snapshots");
            notes.push(Problem::new(ProblemCode::LossAcknowledged, what, action).of_fs(fs));
        }
    }
}

fn problem(config: &Config, fs: &str, runs: &[LostRun]) -> Problem {
    let first = match outdated_copies::advice(config, runs.iter().map(|run| run.span.mirror)) {
        Some(advice) => format!("{advice}. If the problem stays, "),
        None => String::new(),
    };
    let older = if runs.iter().any(|run| run.has_older) {
        format!(", take their older versions with 'pulsar fsck {fs} --repair --accept-older'")
    } else {
        String::new()
    };
    let what = format!("{fs} has blocks that are damaged on every copy within reach");
    let action = format!(
        "{first}'pulsar fsck {fs}' names the files and the snapshots; restore or remove \
         them{older}, or acknowledge the loss with 'pulsar losses ack'"
    );
    Problem::new(ProblemCode::BlocksLost, what, action).of_fs(fs)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::three;
    use cluster::config::{BlockSpan, LostBlockChange};
    use cluster::{BlockNo, MirrorId};

    #[test]
    fn the_problem_follows_the_list() {
        let mut config = three();
        let mut facts = Facts::default();
        let span = BlockSpan::new(BlockNo::new(MirrorId(1), 7), 1);
        let run = LostRun::new(span, None);
        facts.unrecorded_blocks.add(run);
        assert!(
            !problems(&config, &facts)[0]
                .action
                .contains("--accept-older")
        );

        config.lost_blocks.add(run);
        config
            .lost_blocks
            .apply(&[LostBlockChange::HasOlder(span, true)]);
        assert!(
            problems(&config, &facts)[0]
                .action
                .contains("--accept-older")
        );

        config
            .lost_blocks
            .apply(&[LostBlockChange::Acknowledged(span)]);
        assert!(problems(&config, &facts).is_empty());
    }
}
