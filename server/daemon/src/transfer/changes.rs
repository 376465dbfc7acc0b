//! Counts what programs have changed since a snapshot.
//!
//! Excludes: the comparison itself (`source`), and what follows from the count (`preview`).

use super::{Meter, Opened};
use cluster::config::{Origin, Snapshot};
use failure::Outcome;
use fs::ops::LOST_AND_FOUND;
use fs::transfer::Scope;
use fs::transfer::record::Path;
use reports::preview::Changes;
use reports::transfer::{Change, DifferenceLine};
use std::collections::BTreeSet;
use std::path::PathBuf;

/// The number of changes that a summary names.
const EXAMPLES_MAX: usize = 3;
/// The number of changed files whose times a summary reads.
const SAMPLES_MAX: usize = 256;

/// Drops the collector's changes. After a crash it moves files to `lost+found`, and that must not
/// stop a replication.
pub fn without_rescued(mut changes: Vec<DifferenceLine>) -> Vec<DifferenceLine> {
    let is_rescued = |path: &String| {
        path.split('/')
            .nth(1)
            .is_some_and(|top| top.as_bytes() == LOST_AND_FOUND)
    };
    if changes
        .extract_if(.., |line| {
            is_rescued(&line.path) && line.to.iter().all(is_rescued)
        })
        .count()
        > 0
    {
        changes.retain(|line| line.path != "/");
    }

    changes
}

/// Drops the changes that damage and its repair explain: those of unreadable names, the
/// removals below them, and the times of their directories. Returns the rest, and whether there
/// was any damage.
pub fn without_damaged(mut changes: Vec<DifferenceLine>) -> (Vec<DifferenceLine>, bool) {
    let unreadable = changes.extract_if(.., |line| line.change == Change::Unreadable);
    let unreadable = BTreeSet::from_iter(unreadable.map(|line| PathBuf::from(line.path)));
    let dirs = BTreeSet::from_iter(unreadable.iter().filter_map(|path| path.parent()));

    changes.retain(|line| {
        let path = std::path::Path::new(&line.path);
        let is_of_directory = line.change == Change::Modified && dirs.contains(path);
        let may_be_lost = line.change == Change::Removed
            && path.ancestors().any(|above| unreadable.contains(above));
        !is_of_directory && !may_be_lost
    });
    (changes, !unreadable.is_empty())
}

/// The first changes. A directory says less than the change in it that follows.
fn examples(lines: &[DifferenceLine]) -> Vec<String> {
    let leaves = lines.iter().enumerate().filter(|(at, line)| {
        let next = lines.get(at + 1);
        next.is_none_or(|next| !std::path::Path::new(&next.path).starts_with(&line.path))
    });
    leaves
        .take(EXAMPLES_MAX)
        .map(|(_, line)| line.to_string())
        .collect()
}

impl Opened {
    pub(super) async fn changes_since(
        &self,
        base: &Snapshot,
        dir: &Path,
        meter: &Meter,
    ) -> Outcome<Changes> {
        let all = self.snapshots();
        let only_streams_wrote = all.has_received_in_this_role() && all.last_whole() == Some(base);
        let mut lines = Vec::new();
        if !only_streams_wrote {
            let sides = (Some(base.title.name.clone()), None);
            let scope = Scope {
                dir: dir.clone(),
                only: None,
            };
            lines = without_rescued(Box::pin(self.diff(&sides, &scope, meter)).await?);
        }

        let promotion = all
            .as_replica
            .promotion
            .filter(|promotion| promotion.after >= base.number);
        let has_received = matches!(base.title.origin, Origin::Received { .. });
        Ok(Changes {
            count: lines.len() as u64,
            examples: examples(&lines),
            since: base.title.taken,
            until: self.latest_among(&lines).await,
            has_taken_over: has_received || promotion.is_some(),
            promoted_at: promotion.map(|promotion| promotion.wall_s),
        })
    }

    /// The time of the latest change in a sample. A removal shows in the time of its directory.
    async fn latest_among(&self, lines: &[DifferenceLine]) -> Option<u64> {
        let mut latest = None;
        for line in lines.iter().step_by(lines.len() / SAMPLES_MAX + 1) {
            let path = line
                .to
                .as_ref()
                .unwrap_or(&line.path)
                .trim_start_matches('/');
            if let Ok(found) = self.fs.lookup_path(path.as_bytes()).await {
                latest = latest.max(u64::try_from(found.ctime.seconds).ok());
            }
        }
        latest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rescued_files_are_no_foreign_changes() {
        let count = |paths: &[&str]| {
            without_rescued(
                paths
                    .iter()
                    .map(|path| DifferenceLine {
                        change: Change::Modified,
                        path: (*path).into(),
                        to: None,
                    })
                    .collect(),
            )
            .len()
        };

        assert_eq!(count(&["/", "/lost+found", "/lost+found/state.json"]), 0);
        assert_eq!(
            count(&["/lost+found/a", "/d/lost+found", "/lost+founder"]),
            2
        );
        assert_eq!(count(&["/"]), 1);
    }
}
