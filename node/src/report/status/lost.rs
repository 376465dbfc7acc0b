//! The problem `data_lost`.

use super::{Level, Problem};
use crate::report::losses::Loss;

/// The problem that stands for a node's last loss. All users can read it, so it names no file.
pub(super) fn problem(loss: &Loss) -> Problem {
    // The removal of a file that a new run is using, such as SQLite's `-shm`, could do harm.
    let action = if loss.cause.is_of_stores() && loss.file_count == Some(1) {
        "'pulsar losses' lists the files; stop their programs and remove them, which ends this \
         problem, or keep them and run 'pulsar losses ack'"
    } else if loss.cause.is_of_stores() {
        "these files were too many to list; check what programs were writing at that time, and \
         then run 'pulsar losses ack'"
    } else if loss.is_unproved {
        "'pulsar losses' lists the barred programs; restart them, and then run 'pulsar losses ack'"
    } else {
        "'pulsar losses' lists the files and the barred programs; check them, and then run 'pulsar \
         losses ack'"
    };
    Problem {
        code: "data_lost".into(),
        level: Level::Warning,
        what: loss.to_string(),
        action: action.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::losses::{Cause, LostFile};
    use crate::report::status::{Facts, assess};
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
            (status.worst(), &*status.problems[0].code),
            (Level::Warning, "data_lost")
        );
        assert!(
            status.problems[0].what.contains("node n2")
                && !format!("{status:?}").contains("secret"),
            "{status:?}"
        );
    }
}
