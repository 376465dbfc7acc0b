//! Finds the restores that were interrupted.
//!
//! Invariant: no problem names the path of a restore, because all users can read the status.

use super::{Problem, ProblemCode};
use crate::rules::restore_tags::interrupted_sources;
use cluster::config::{Config, Work};

pub(super) fn add_problems(config: &Config, out: &mut Vec<Problem>) {
    for (id, info) in &config.filesystems {
        let mut sources = interrupted_sources(config, *id);
        for restore in &config.retention_of(*id).restores {
            if config.is_interrupted(restore) {
                sources.insert(restore.source);
            }
        }

        let fs = &info.name;
        for snapshot in config.snapshots_of(*id).shown() {
            // The command has further directories to restore, or repeats the restore.
            let mut work = config.retention_of(*id).work_on(snapshot.number);
            let is_continuing =
                work.any(|(life, work)| work == Work::RestoreCommand && !config.has_ended(life));
            if !sources.contains(&snapshot.number) || is_continuing {
                continue;
            }

            let name = &snapshot.title.name;
            let what = format!(
                "a restore from {fs}@{name} was interrupted, so some files may be only partly \
                 restored"
            );
            let action = format!(
                "run the restore again ('pulsar snapshot list {fs}' or 'pulsar history' shows its \
                 path), or accept the files as they are with 'pulsar snapshot ack {fs}@{name}'"
            );
            let problem = Problem::new(ProblemCode::RestoreInterrupted, what, action);
            out.push(problem.of_fs(fs).of_item(name));
        }
    }
}
