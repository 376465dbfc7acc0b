//! Adds models and serial numbers to the problems, and describes disks that may not work.

use super::{DiskFacts, Problem, ProblemCode, Severity, Status, list, node_name};
use crate::inventory::Inventory;
use cluster::{Config, DiskId};

/// A disk that has not answered for this long gets a note.
const IDLE_S_MAX: u64 = 24 * 3600;
/// The most drives that one problem names.
const DRIVES_MAX: usize = 8;

/// Why a probe has not shown that a disk works.
#[derive(Clone, Copy, Debug)]
pub enum Doubt {
    /// The disk is now out of service.
    Failed,
    /// The disk was out of service before the check.
    AlreadyOut,
    /// The disk or its node has not answered in time.
    Unanswered,
}

/// Describes a disk of the configuration after its probe.
pub fn doubt_about(disk: DiskId, doubt: Doubt, config: &Config, inventory: &Inventory) -> Problem {
    let (finding, action) = match doubt {
        Doubt::Failed => (
            "has failed a test",
            "stop no other node yet; 'pulsar status' says which device to repair or replace",
        ),
        Doubt::AlreadyOut => (
            "is out of service",
            "first repair or replace it, as 'pulsar status' says",
        ),
        Doubt::Unanswered => (
            "has not answered a test in time",
            "check the kernel log there, and repeat 'pulsar status -x --probe' before you stop \
             another node",
        ),
    };

    let node = node_name(config, config.disks[&disk].node);
    let what = format!("disk {disk} on node {node} {finding}");
    let mut problem = Problem::new(ProblemCode::DiskUnconfirmed, what, action)
        .with_severity(Severity::Warning)
        .of_disk(config, disk);
    name_drives(&mut problem, config, inventory);
    problem
}

/// Call this after all steps that report disks.
pub(super) fn describe(status: &mut Status, config: &Config, inventory: &Inventory) {
    if let Some((names, disks)) = status.disks_with(|facts| facts.idle_s > Some(IDLE_S_MAX)) {
        let what = format!("nothing has read or written {names} for more than a day");
        let action = "run 'pulsar status -x --probe' before you stop a node";
        let note = Problem::new(ProblemCode::DiskUnconfirmed, what, action);
        status.raise(note.with_severity(Severity::Ok).naming_disks(disks));
    }

    for problem in status.problems.iter_mut().chain(&mut status.notes) {
        name_drives(problem, config, inventory);
        for member in &mut problem.members {
            name_drives(member, config, inventory);
        }
    }
}

impl Status {
    /// Lists the disks with a property, as text and as values. `None` if there is no such disk.
    pub(super) fn disks_with(
        &self,
        has: impl Fn(&DiskFacts) -> bool,
    ) -> Option<(String, Vec<DiskId>)> {
        let found = Vec::from_iter(self.disks.iter().filter(|disk| has(&disk.facts)));
        let names = list(
            found
                .iter()
                .map(|disk| format!("d{} on {}", disk.id, disk.node)),
        );
        let ids = Vec::from_iter(found.iter().map(|disk| DiskId(disk.id)));
        (!ids.is_empty()).then_some((names, ids))
    }
}

/// Appends the drive of each disk and SSD that a problem carries.
fn name_drives(problem: &mut Problem, config: &Config, inventory: &Inventory) {
    let names_disks = problem.code().is_none_or(|code| code.info().names_drives);
    let mut drives = Vec::new();
    for (id, disk) in &config.disks {
        let Some(devices) = inventory.get(&disk.uuid) else {
            continue;
        };
        let has_path = |path: &str| {
            let mut named = problem.devices.iter();
            named.any(|(node, device)| *node == disk.node && device == path)
        };

        if names_disks
            && (problem.disks.contains(id) || has_path(&devices.path))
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
        problem.what += &format!(" ({})", drives.join("; "));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::drives::{DiskDevices, Drive};
    use crate::status::assess;
    use crate::testing::{facts, three, view};
    use cluster::{Command, NodeId};
    use failure::{Cause, Failure};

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
            .push((NodeId(2), "/dev/sdb".into(), Failure::new("gone")));

        let problems = assess(&view(config), &facts).problems;
        for code in ["disk_missing", "disk_not_opened"] {
            let what = &problems
                .iter()
                .find(|one| one.code_name() == code)
                .unwrap()
                .what;
            assert!(what.ends_with(" (d2: ST4000, serial Z2)"), "{what}");
        }
    }

    #[test]
    fn a_failed_disks_path_is_a_detail() {
        let mut config = three();
        let mut facts = facts();
        let devices = DiskDevices {
            path: "/dev/sdb".into(),
            drive: Drive {
                model: None,
                serial: None,
            },
            ssd: None,
        };
        facts.inventory.set(&config.disks[&DiskId(2)].uuid, devices);
        config.apply(&Command::DiskFault { disk: DiskId(2) });
        for (node, path) in [(2, "/dev/sdb"), (2, "/dev/sdc"), (3, "/dev/sdb")] {
            let why = Failure::new("run disk add").caused_by(Cause::NoLabel);
            facts.disk_errors.push((NodeId(node), path.into(), why));
        }

        let mut problems = assess(&view(config), &facts).problems;
        problems.retain(|problem| problem.is(ProblemCode::DiskNotOpened));
        assert_eq!(problems.len(), 3);
        for problem in problems {
            let is_known = problem.what.starts_with("node n2 cannot use disk /dev/sdb");
            assert_eq!(problem.is_detail, is_known, "{problem:?}");
            assert_eq!(problem.what.contains("disk add"), !is_known, "{problem:?}");
        }
    }

    #[test]
    fn an_old_answer_is_a_note() {
        let mut facts = facts();
        facts.disks.entry(2).or_default().idle_s = Some(2 * IDLE_S_MAX);
        let status = assess(&view(three()), &facts);
        assert_eq!(status.worst(), Severity::Ok);
        assert_eq!(status.notes[0].code_name(), "disk_unconfirmed");
    }
}
