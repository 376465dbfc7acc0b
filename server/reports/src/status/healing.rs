//! Says when the healing begins, how far it is, or why it cannot.
//!
//! Invariant: the problem of the absent disk or node stays as it is, also when the data is safe
//! again.

use super::{BLOCK, Facts, Problem, ProblemCode, Status, list, node_name};
use crate::healing::{AbsentDisk, HealingStatus, Hindrance};
use crate::size::human;
use cluster::config::HealingSwitch;
use cluster::ids::REGION_BLOCKS;
use cluster::{Config, DiskId, FsId, MirrorId, VecSet};
use std::collections::BTreeMap;

/// A file system is named if it does not use this part of the space that it has taken.
const UNUSED_PARTS: u64 = 10;

pub(super) fn describe(status: &mut Status, config: &Config, facts: &Facts) {
    if !status.current {
        return;
    }
    let has_full_disk = !facts.no_space.is_empty();
    let healing = HealingStatus::of(config, &facts.absences, has_full_disk);

    let is_mirrored = config.filesystems.values().any(|fs| fs.copies > 1);
    if is_mirrored && !healing.enabled {
        status.raise(stopped(config));
    }

    // The disks of a node that is down share their fate, and so one note.
    let mut groups = BTreeMap::<(&str, Option<DiskId>), Vec<&AbsentDisk>>::new();
    for disk in &healing.absent {
        let id = DiskId(disk.id);
        let own = Some(id).filter(|id| config.disks[id].is_out());
        groups.entry((&disk.node, own)).or_default().push(disk);
    }
    let is_filling = healing.absent.iter().any(|disk| disk.filling_bytes > 0);
    for ((node, own), disks) in groups {
        if let Some(problem) = of_absence(node, &disks, is_filling) {
            let mut problem = problem.of_node(node);
            problem.subject.disk = own;
            status.raise(problem);
        }
    }
    // Beside an absent disk, the notes above tell what the healing really does.
    if healing.absent.is_empty()
        && let Some(note) = lack_of_space(config, facts)
    {
        status.raise(note);
    }
    status.healing = Some(healing);
}

/// Warns that the death of a node could not be healed for lack of space.
fn lack_of_space(config: &Config, facts: &Facts) -> Option<Problem> {
    let nodes = &facts.healing.as_ref()?.lacking_space;
    let names = Vec::from_iter(nodes.iter().map(|node| node_name(config, *node)));
    if names.is_empty() {
        return None;
    }

    let mut what = format!(
        "the disks lack the space to heal a loss of node {}",
        names.join(" or ")
    );
    let mut action = "remove files, or add disks ('pulsar disk add') or nodes".to_string();
    if let Some(holder) = UnusedSpace::largest(config, facts) {
        let name = &config.filesystems[&holder.fs].name;
        let taken = human(holder.taken_bytes);
        let used = human(holder.used_bytes);
        what += &format!("; file system {name} has taken {taken} from the pool, and uses {used}");
        action = format!("{}; otherwise {action}", holder.remedy(config, facts));
    }
    Some(Problem::new(ProblemCode::HealLacksSpace, what, action))
}

/// A file system that has taken clearly more space than it uses.
struct UnusedSpace {
    fs: FsId,
    taken_bytes: u64,
    used_bytes: u64,
}

impl UnusedSpace {
    /// The one whose unused space takes most of the disks.
    fn largest(config: &Config, facts: &Facts) -> Option<UnusedSpace> {
        let measured = config.filesystems.iter().filter_map(|(id, fs)| {
            Some(UnusedSpace {
                fs: *id,
                taken_bytes: config.size_of(*id) * BLOCK,
                used_bytes: facts.space.get(&fs.name)?.used_bytes,
            })
        });
        let copies = |own: &UnusedSpace| u64::from(config.filesystems[&own.fs].copies);
        measured
            .filter(|own| own.unused_bytes() > own.taken_bytes / UNUSED_PARTS)
            // Space returns only in whole regions.
            .filter(|own| own.unused_bytes() >= u64::from(REGION_BLOCKS) * BLOCK)
            .max_by_key(|own| own.unused_bytes() * copies(own))
    }

    fn unused_bytes(&self) -> u64 {
        self.taken_bytes.saturating_sub(self.used_bytes)
    }

    fn remedy(&self, config: &Config, facts: &Facts) -> String {
        let name = &config.filesystems[&self.fs].name;
        let trim = format!("'pulsar fs trim {name}'");
        if config.limit_of(self.fs).is_none() {
            format!("run 'pulsar fs set {name} limit=none' and {trim}")
        } else if config.reserve_of(self.fs) * BLOCK > self.used_bytes {
            format!("run 'pulsar fs set {name} reserve=none' and {trim}")
        } else if facts.scattered.contains_key(name) {
            format!("run 'pulsar fs compact {name}'")
        } else {
            format!("run {trim}, and then 'pulsar fs compact {name}'")
        }
    }
}

fn stopped(config: &Config) -> Problem {
    let why = match config.stand_ins.switch {
        HealingSwitch::Undecided => {
            "the cluster can now heal by itself, but that is off after an upgrade"
        }
        HealingSwitch::On | HealingSwitch::Stopped => "an administrator has stopped the healing",
    };
    let what = format!("{why}; the data of a dead disk lacks a copy until somebody replaces it");
    let action = "run 'pulsar heal start', unless the disks lie on overcommitted thin storage";
    Problem::new(ProblemCode::HealStopped, what, action)
}

/// Describes the absent disks of one node. `None` if `heal_stopped` says it all. `is_filling`:
/// some stand-in of the cluster is being filled.
fn of_absence(node: &str, disks: &[&AbsentDisk], is_filling: bool) -> Option<Problem> {
    let mut sum = AbsentDisk {
        due_in_s: disks.iter().map(|disk| disk.due_in_s).min()?,
        ..AbsentDisk::default()
    };
    for disk in disks {
        sum.healed_bytes += disk.healed_bytes;
        sum.filling_bytes += disk.filling_bytes;
        sum.waiting_bytes += disk.waiting_bytes;
        for hindered in &disk.hindrances {
            sum.add_unhealed(hindered.reason, hindered.size_bytes);
        }
    }
    let easiest = sum.hindrances.first().map(|hindered| hindered.reason);
    if easiest == Some(Hindrance::Stopped) && sum.healed_bytes == 0 {
        return None;
    }

    let names = list(disks.iter().map(|disk| DiskId(disk.id)));
    let total = sum.healed_bytes + sum.filling_bytes + sum.waiting_bytes + sum.unhealed_bytes;
    let copies = format!("{} of copies on {names} of node {node}", human(total));
    let progress = sum.progress();
    let what = format!("{copies} are absent: {progress}");

    // A mirror gives its empty space back only when its stand-ins are filled. That often suffices.
    let may_gain_space = is_filling && easiest == Some(Hindrance::Pool);
    let remedy = easiest.and_then(remedy).filter(|_| !may_gain_space);
    Some(match remedy {
        Some(remedy) if sum.due_in_s == 0 => {
            // The subject of an alert has only the first clause, so that must be the bad news.
            let what = format!("the healing is incomplete for the {copies}; {progress}");
            Problem::new(ProblemCode::HealIncomplete, what, remedy)
        }
        _ if sum.waiting_bytes > 0 => {
            let action = "nothing; for a long maintenance, 'pulsar heal --after 8h' waits longer";
            Problem::new(ProblemCode::Healing, what, action)
        }
        _ => {
            let action = "bring the absent copies back, or replace them, as their problem says";
            Problem::new(ProblemCode::Healing, what, action)
        }
    })
}

/// What lets the healing go on. `None` if another problem or note says that.
fn remedy(hindrance: Hindrance) -> Option<&'static str> {
    match hindrance {
        Hindrance::FullDisk => Some("solve no_room; the healing then continues by itself"),
        Hindrance::Pool => Some(
            "bring the absent copies back or replace them, add disks ('pulsar disk add'), or \
                 remove files",
        ),
        Hindrance::Storage => Some(
            "free some space below the disk files of the other nodes, or bring the absent copies \
             back or replace them",
        ),
        Hindrance::NoNode => {
            Some("bring the absent copies back or replace them, or add a node with a disk")
        }
        Hindrance::Stopped | Hindrance::Repair | Hindrance::NoSource => None,
    }
}

/// Says how much is left of each file system with a single copy that has some of these mirrors.
pub(super) fn intact_parts(config: &Config, lost: &[MirrorId]) -> String {
    let mut text = String::new();
    for (id, fs) in &config.filesystems {
        if fs.copies > 1 || !fs.mirrors.iter().any(|mirror| lost.contains(mirror)) {
            continue;
        }

        let mut intact = VecSet::from_iter(fs.mirrors.iter().copied());
        intact.retain(|mirror| {
            config
                .in_sync_disks(*mirror)
                .iter()
                .any(|disk| config.serves(*disk))
        });
        let [intact, all] =
            [config.blocks_in(&intact), config.size_of(*id)].map(|blocks| human(blocks * BLOCK));
        text += &format!(
            "; {intact} of the {all} of file system {} are still intact",
            fs.name
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::healing::{AbsenceReading, HealingFacts};
    use crate::status::{SpaceUse, assess};
    use crate::testing::{facts, three, view};
    use cluster::{Command, NodeId};

    /// The notes and problems of the healing, when d2 has been dead for some minutes.
    fn told(switch: HealingSwitch, minutes: u64, has_full_disk: bool) -> Vec<Problem> {
        let mut config = three();
        config.stand_ins.switch = switch;
        let disk = DiskId(2);
        config.apply(&Command::DiskFault { disk });

        let mut facts = facts();
        let away_s = 60 * minutes;
        let counted_s = away_s;
        facts.absences.push(HealingFacts {
            absences: vec![AbsenceReading {
                disk,
                away_s,
                counted_s,
            }],
            ..HealingFacts::default()
        });
        if has_full_disk {
            facts
                .no_space
                .push((NodeId(1), "disk d1".into(), "full".into()));
        }

        let status = assess(&view(config), &facts);
        assert!(
            status
                .problems
                .iter()
                .any(|one| one.is(ProblemCode::DiskFaulted))
        );
        let mut all = [status.problems, status.notes].concat();
        all.retain(|one| one.code_name().starts_with("heal"));
        all
    }

    #[test]
    fn lacking_space_names_the_unused_space() {
        let notes_with = |lacking_space: Vec<NodeId>, used_bytes: u64| {
            let mut facts = facts();
            let outlook = facts.healing.as_mut().unwrap();
            outlook.unhealable = vec![NodeId(2)];
            outlook.lacking_space = lacking_space;
            let space = SpaceUse {
                size_bytes: 1 << 40,
                used_bytes,
                away_bytes: 0,
            };
            let config = three();
            facts.space = [(config.filesystems[&FsId(1)].name.clone(), space)].into();
            let mut notes = assess(&view(config), &facts).notes;
            notes.retain(|note| note.is(ProblemCode::HealLacksSpace));
            notes
        };
        assert_eq!(notes_with(Vec::new(), 1 << 20), []);

        let empty = &notes_with(vec![NodeId(2)], 1 << 20)[0];
        assert!(empty.what.contains("node n2; file system"), "{empty:?}");
        assert!(
            empty
                .what
                .ends_with("3.0 GiB from the pool, and uses 1.0 MiB")
        );
        assert!(empty.action.contains("fs trim"), "{empty:?}");

        let full = &notes_with(vec![NodeId(2)], 3 << 30)[0];
        assert!(full.what.ends_with("node n2") && !full.action.contains("fs trim"));
    }

    #[test]
    fn lacking_space_waits_for_the_filling() {
        let mut disk = AbsentDisk::default();
        disk.add_unhealed(Hindrance::Pool, 1 << 30);
        let code = |is_filling| of_absence("n2", &[&disk], is_filling).unwrap().code();
        assert_eq!(code(true), Some(ProblemCode::Healing));
        assert_eq!(code(false), Some(ProblemCode::HealIncomplete));
    }

    #[test]
    fn status_says_when_or_why_not() {
        for (switch, minutes, has_full_disk, code, text) in [
            (
                HealingSwitch::On,
                18,
                false,
                ProblemCode::Healing,
                "get 2.0 GiB in 42 min",
            ),
            (
                HealingSwitch::On,
                18,
                true,
                ProblemCode::Healing,
                "waits for space",
            ),
            (
                HealingSwitch::On,
                60,
                true,
                ProblemCode::HealIncomplete,
                "incomplete for the 2.0 GiB of copies on d2 of node n2; 2.0 GiB can get no \
                 stand-in, because a disk waits for space",
            ),
            (
                HealingSwitch::Undecided,
                60,
                false,
                ProblemCode::HealStopped,
                "after an upgrade",
            ),
        ] {
            let told = told(switch, minutes, has_full_disk);
            assert_eq!(told.len(), 1, "{told:?}");
            assert!(told[0].is(code) && told[0].what.contains(text), "{told:?}");
        }
    }
}
