//! Reports the file systems that are full, are filling up, or hold much scattered free space.
//!
//! Excludes: the space that their snapshots hold, and the days that remain. The daemon adds these.

use super::{BLOCK, Facts, Problem, ProblemCode, SpaceUse, Status};
use crate::size::human;
use cluster::{Config, FsId};

/// From this share of its space on, a file system gets a note.
const FILLING_PERCENT: u64 = 90;
/// The free space that is normal in the regions which one node is filling.
const OPEN_BYTES_PER_NODE: u64 = 512 << 20;
/// The least further gain for which `status` advises a compaction.
const GAIN_BYTES_MIN: u64 = 1 << 30;

/// Whether so many scattered bytes matter to a file system, and to the pool.
#[must_use]
pub fn is_worth_compacting(config: &Config, fs: FsId, space: &SpaceUse, bytes: u64) -> bool {
    let open_bytes = OPEN_BYTES_PER_NODE * config.nodes.len() as u64;
    bytes >= open_bytes + GAIN_BYTES_MIN
        && bytes >= config.size_of(fs) * BLOCK / 4
        && bytes >= space.size_bytes / 10
}

fn has_snapshots(config: &Config, name: &str) -> bool {
    let found = config.fs_named(name);
    found.is_some_and(|(fs, _)| config.snapshots_of(fs).shown().next().is_some())
}

/// The names of the file systems that have the problem `fs_full`.
pub(super) fn full_filesystems<'a>(config: &Config, facts: &'a Facts) -> Vec<&'a String> {
    let all = facts.space.iter();
    let full = all.filter(|(name, space)| space.is_full(has_snapshots(config, name)));
    full.map(|(name, _)| name).collect()
}

pub(super) fn describe(status: &mut Status, config: &Config, facts: &Facts) {
    let full = full_filesystems(config, facts);
    for &name in &full {
        let what = format!("file system {name} has less than 1 % of its space left");
        let action = advice(config, name, &facts.space[name]);
        status.raise(Problem::new(ProblemCode::FsFull, what, action).of_fs(name));
    }

    for (name, bytes) in &facts.scattered {
        let what = format!(
            "file system {name} holds about {} of free space that cannot return to the pool, \
             because it is scattered between its files",
            human(*bytes)
        );
        let action = format!("run 'pulsar fs compact {name}'; '--dry-run' shows its cost first");
        status.raise(Problem::new(ProblemCode::FsScattered, what, action).of_fs(name));
    }

    // The note stays beside `fs_full`, or its end would read as good news.
    for (name, space) in &facts.space {
        let hundredfold = u128::from(space.used_bytes) * 100;
        let percent = hundredfold / u128::from(space.size_bytes.max(1));
        if percent >= u128::from(FILLING_PERCENT) {
            let mut what = format!("file system {name} is {percent} % full");
            // A full one may have space left that serves only for removing files.
            if !full.contains(&name) {
                let free = human(space.size_bytes.saturating_sub(space.used_bytes));
                what += &format!(", with {free} free");
            }
            let action = advice(config, name, space);
            status.raise(Problem::new(ProblemCode::FsFilling, what, action).of_fs(name));
        }
    }
}

/// The snapshots come last. They often hold little, and nothing brings a deleted one back.
fn advice(config: &Config, name: &str, space: &SpaceUse) -> String {
    let id = config.fs_named(name).map(|(fs, _)| fs);
    let class = id.and_then(|fs| config.choice_of(fs).data);
    let disks = class.map_or("disks".into(), |class| format!("disks of class {class}"));
    let mut action = match id.and_then(|fs| config.limit_of(fs)) {
        _ if space.away_bytes > 0 => {
            "bring back the nodes that are down, which have more space, or remove files".into()
        }
        Some(None) => format!("remove files, or add {disks} ('pulsar disk add') or nodes"),
        Some(Some(_)) => format!(
            "remove files, raise the limit ('pulsar fs set {name} limit=SIZE'), or add {disks}"
        ),
        None => format!(
            "remove files, or add {disks} ('pulsar disk add') and run 'pulsar fs grow {name}'"
        ),
    };

    if has_snapshots(config, name) {
        action += &format!(
            "; a removed file keeps its space while a snapshot has it, so you may have to delete \
             snapshots too ('pulsar snapshot list {name}')"
        );
    }
    action
}

#[cfg(test)]
mod tests {
    use crate::status::{Facts, Severity, SpaceUse, assess};
    use crate::testing::{facts, three, view};

    #[test]
    fn fullness_is_noted_and_then_a_problem() {
        for (used_bytes, notes, worst) in [
            (899, 0, Severity::Ok),
            (900, 1, Severity::Ok),
            (990, 1, Severity::Ok),
            (991, 1, Severity::Warning),
        ] {
            let space = SpaceUse {
                size_bytes: 1000,
                used_bytes,
                away_bytes: 0,
            };
            let space = [("data".into(), space)].into();
            let status = assess(&view(three()), &Facts { space, ..facts() });
            assert_eq!((status.notes.len(), status.worst()), (notes, worst));
            assert_eq!(status.writes_accepted.level, worst);
        }
    }
}
