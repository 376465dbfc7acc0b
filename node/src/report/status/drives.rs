//! Adds models and serial numbers to the problems, and describes disks that may not work.

use super::{Level, Problem, Status, list, node_name};
use crate::Inventory;
use cluster::{Config, DiskId};

/// A disk that has not answered for this long gets a note.
const IDLE_S_MAX: u64 = 24 * 3600;
/// The beginnings of the codes whose problems can be about disks.
const ABOUT_DISKS: [&str; 7] = [
    "copies_diverged",
    "disk_",
    "no_current_copy",
    "no_room",
    "scrub_",
    "ssd_",
    "stalled",
];
/// The most drives that one problem names.
const DRIVES_MAX: usize = 8;

/// Why a probe has not shown that a disk works.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Doubt {
    /// The disk is now out of service.
    Failed,
    /// The disk was out of service before the check.
    AlreadyOut,
    /// The disk or its node has not answered in time.
    Unanswered,
    /// The disk's node has a version without probes.
    OldNode,
}

/// Describes a disk of the configuration after its probe.
pub(crate) fn doubt_about(
    disk: DiskId,
    doubt: Doubt,
    config: &Config,
    inventory: &Inventory,
) -> Problem {
    let (level, finding, action) = match doubt {
        Doubt::Failed => (
            Level::Warning,
            "has failed a test",
            "stop no other node yet; 'pulsar status' says which device to repair or replace",
        ),
        Doubt::AlreadyOut => (
            Level::Warning,
            "is out of service",
            "first repair or replace it, as 'pulsar status' says",
        ),
        Doubt::Unanswered => (
            Level::Warning,
            "has not answered a test in time",
            "check the kernel log there, and repeat 'pulsar status -x --probe' before you stop \
             another node",
        ),
        Doubt::OldNode => (
            Level::Ok,
            "got no test, because that node has an older version",
            "upgrade that node",
        ),
    };

    let node = node_name(config, config.disks[&disk].node);
    let mut problem = unconfirmed(
        level,
        format!("disk {disk} on node {node} {finding}"),
        action,
    );
    name_drives(&mut problem, config, inventory);
    problem
}

fn unconfirmed(level: Level, what: String, action: &str) -> Problem {
    Problem {
        code: "disk_unconfirmed".into(),
        level,
        what,
        action: action.into(),
    }
}

/// Call this after all steps that report disks.
pub(super) fn describe(status: &mut Status, config: &Config, inventory: &Inventory) {
    let disks = status.disks.iter();
    let idle = disks.filter(|disk| disk.facts.idle_s > Some(IDLE_S_MAX));
    let names = list(idle.map(|disk| format!("d{} on {}", disk.id, disk.node)));
    if !names.is_empty() {
        let what = format!("nothing has read or written {names} for more than a day");
        let action = "run 'pulsar status -x --probe' before you stop a node";
        status.notes.push(unconfirmed(Level::Ok, what, action));
    }

    for problem in status.problems.iter_mut().chain(&mut status.notes) {
        if ABOUT_DISKS
            .iter()
            .any(|start| problem.code.starts_with(start))
        {
            name_drives(problem, config, inventory);
        }
    }
}

/// Appends the drive of each disk and SSD that a problem mentions, by its name or by its path.
fn name_drives(problem: &mut Problem, config: &Config, inventory: &Inventory) {
    let text = format!("{} {}", problem.what, problem.action);
    let mut drives = Vec::new();
    for (id, disk) in &config.disks {
        let Some(devices) = inventory.get(&disk.uuid) else {
            continue;
        };
        let node = node_name(config, disk.node);
        let has_path = |path: &str| mentions(&problem.what, path) && mentions(&problem.what, &node);

        // The disks of a failed SSD must stay in the rack.
        let is_meant = mentions_disk(&text, *id, config) || has_path(&devices.path);
        if is_meant
            && problem.code != "ssd_failed"
            && let Some(drive) = devices.drive.describe()
        {
            drives.push(format!("{id}: {drive}"));
        }

        if let Some(ssd) = &devices.ssd
            && has_path(&ssd.path)
            && let Some(drive) = ssd.drive.describe()
        {
            let named = format!("the SSD: {drive}");
            if !drives.contains(&named) {
                drives.push(named);
            }
        }
    }

    if drives.len() > DRIVES_MAX {
        drives.truncate(DRIVES_MAX);
        drives.push("'pulsar disk list' has the others".into());
    }
    if !drives.is_empty() {
        problem.what = format!("{} ({})", problem.what, drives.join("; "));
    }
}

fn mentions_disk(text: &str, disk: DiskId, config: &Config) -> bool {
    let name = disk.to_string();
    let is_ambiguous =
        config.nodes.values().any(|node| node.name == name) || config.fs_named(&name).is_some();
    if is_ambiguous {
        return mentions(text, &format!("disk {name}"));
    }
    mentions(text, &name)
}

/// Whether a text has a name, other than as a part of a longer name or path.
fn mentions(text: &str, name: &str) -> bool {
    let is_within = |letter: char| letter.is_alphanumeric() || "/-_.".contains(letter);
    text.match_indices(name).any(|(at, _)| {
        !text[..at].ends_with(is_within) && !text[at + name.len()..].starts_with(is_within)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::drives::{DiskDevices, Drive};
    use crate::report::status::assess;
    use crate::testing::{facts, three, view};
    use cluster::{Command, NodeId};

    #[test]
    fn problems_name_only_their_own_drive() {
        let mut config = three();
        let mut facts = facts();
        for (id, disk) in &config.disks {
            let drive = Drive {
                model: Some("ST4000".into()),
                serial: Some(format!("Z{}", id.0)),
            };
            let path = "/dev/sdb".into();
            facts.inventory.set(
                &disk.uuid,
                DiskDevices {
                    path,
                    drive,
                    ssd: None,
                },
            );
        }
        config.nodes.get_mut(&NodeId(2)).unwrap().name = "d1".into();
        config.apply(&Command::DiskMissing { disk: DiskId(2) });
        facts
            .disk_errors
            .push((NodeId(2), "/dev/sdb".into(), "gone".into()));

        let problems = assess(&view(config), &facts).problems;
        for code in ["disk_missing", "disk_not_opened"] {
            let what = &problems.iter().find(|one| one.code == code).unwrap().what;
            assert!(what.ends_with(" (d2: ST4000, serial Z2)"), "{what}");
        }
    }

    #[test]
    fn an_old_answer_is_a_note() {
        let mut facts = facts();
        facts.disks.entry(2).or_default().idle_s = Some(2 * IDLE_S_MAX);
        let status = assess(&view(three()), &facts);
        assert_eq!(status.worst(), Level::Ok);
        assert_eq!(status.notes[0].code, "disk_unconfirmed");
    }
}
