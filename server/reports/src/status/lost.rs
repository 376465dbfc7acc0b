//! The problem `data_lost`.

use super::{Problem, ProblemCode};
use crate::losses::{Cause, Loss};

/// The problem that stands for a node's last loss. All users can read it, so it names no file.
pub(super) fn problem(loss: &Loss) -> Problem {
    // The removal of a file that a new run is using, such as SQLite's `-shm`, could do harm.
    let action = if loss.cause.is_of_stores() && loss.file_count == Some(1) {
        "'pulsar losses' lists the files; stop their programs and remove them, which ends this \
         problem, or keep them and run 'pulsar losses ack'"
    } else if loss.cause.is_of_stores() {
        "these files were too many to list; check what programs were writing at that time, and \
         then run 'pulsar losses ack'"
    } else if loss.cause == Cause::Repair {
        "if 'pulsar fsck --repair' no longer runs, run it again; then check the files that 'pulsar \
         losses' lists, and run 'pulsar losses ack'"
    } else if loss.is_unproved {
        "'pulsar losses' lists the barred programs; restart them, and then run 'pulsar losses ack'"
    } else {
        "'pulsar losses' lists the files and the barred programs; kill those programs, check the \
         files, and then run 'pulsar losses ack'"
    };
    let what = loss.to_string();
    let mut problem = Problem::new(ProblemCode::DataLost, what, action).of_node(&loss.node);
    problem.subject.fs.clone_from(&loss.fs);
    problem.happened_s = Some(loss.time_ms / 1000);
    problem
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::losses::LostFile;
    use crate::status::Severity;
    use crate::status::{Facts, assess};
    use crate::testing::{facts, three, view};

    #[test]
    fn a_loss_warns_without_file_names() {
        let file = LostFile {
            path: Some("/secret".into()),
            ..LostFile::default()
        };
        let loss = Loss {
            node: "n2".into(),
            ..Loss::of(u64::MAX, Cause::CutOff, "data", vec![file])
        };
        let status = assess(
            &view(three()),
            &Facts {
                losses: vec![loss],
                ..facts()
            },
        );
        assert_eq!(
            (status.worst(), status.problems[0].code_name()),
            (Severity::Warning, "data_lost")
        );
        assert!(
            status.problems[0].what.contains("node n2")
                && !format!("{status:?}").contains("secret"),
            "{status:?}"
        );
    }
}
