//! Reports the space of each class of disks, and the copies that lie outside their class.

use super::{
    Answer, BLOCK, Facts, Problem, ProblemCode, Severity, Status, answer, list, node_name,
};
use crate::size::human;
use cluster::config::{Class, Config, Part, Purpose};
use serde::{Deserialize, Serialize};

/// The space of all disks of one class.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClassStatus {
    /// The class of the disks.
    pub class: Class,
    /// The number of disks.
    pub disks: u32,
    /// The sum of their data areas.
    pub size_bytes: u64,
    /// Bytes allocated to mirrors.
    pub used_bytes: u64,
    /// The bytes of the copies that want this class, but lie outside it.
    pub misplaced_bytes: u64,
    /// Could the class keep its copies after the loss of any node? `None` if no file system has
    /// chosen it, or if this node cannot tell now.
    pub can_heal_node: Option<Answer>,
}

fn fs_name(config: &Config, part: Part) -> &str {
    config.filesystems.get(&part.fs).map_or("?", |fs| &fs.name)
}

/// The name of a part in a message.
pub fn part_name(config: &Config, part: Part) -> String {
    let name = fs_name(config, part);

    match part.purpose {
        Purpose::Data => format!("file system {name}"),
        Purpose::Structures => format!("the metadata of file system {name}"),
    }
}

pub(super) fn describe(status: &mut Status, config: &Config, facts: &Facts) {
    let misplaced = config.misplaced_blocks();
    for class in Class::ALL {
        let disks = || status.disks.iter().filter(|disk| disk.class == Some(class));
        let outside = misplaced
            .iter()
            .filter(|(part, _)| config.class_for(**part) == Some(class));
        let summary = ClassStatus {
            class,
            disks: disks().count() as u32,
            size_bytes: disks().map(|disk| disk.size_bytes).sum(),
            used_bytes: disks().map(|disk| disk.used_bytes).sum(),
            misplaced_bytes: outside.map(|(_, blocks)| blocks * BLOCK).sum(),
            can_heal_node: can_heal(config, facts, class).filter(|_| status.current),
        };
        if summary.disks > 0 || summary.misplaced_bytes > 0 {
            status.classes.push(summary);
        }
    }

    for (part, blocks) in misplaced {
        describe_misplaced(status, config, facts, part, blocks);
    }
    for (fs, info) in &config.filesystems {
        if config.separates_structures(*fs) && config.space_promised_to(Part::structures(*fs)) == 0
        {
            let name = &info.name;
            let what = format!(
                "file system {name} can get no more space for its metadata, so further inodes may \
                 lie among its data"
            );
            let action =
                format!("raise its limit ('pulsar fs set {name} limit=SIZE'), or add disks");
            status.raise(Problem::new(ProblemCode::StructuresFull, what, action).of_fs(name));
        }
    }
}

fn can_heal(config: &Config, facts: &Facts, class: Class) -> Option<Answer> {
    let mut mirrors = config.mirrors.keys();
    let is_chosen = mirrors.any(|id| config.wanted_class(*id) == Some(class));
    let mut copies = config.mirrors.values().flat_map(|mirror| &mirror.members);
    if !is_chosen || copies.any(|copy| !config.serves(copy.disk)) {
        return None;
    }

    let healing = facts.healing.as_ref()?;
    let nodes = healing.overflows.iter().filter(|(of, _)| *of == class);
    let names = list(nodes.map(|(_, node)| node_name(config, *node)));
    let mut stuck = healing.misplaced.iter();
    Some(
        if stuck.any(|part| config.class_for(*part) == Some(class)) {
            answer(Severity::Warning, "no, the class lacks room already")
        } else if names.is_empty() {
            answer(Severity::Ok, "yes, any one")
        } else {
            let text =
                format!("no, this class lacks room for the copies of any of these nodes: {names}");
            answer(Severity::Warning, text)
        },
    )
}

/// Copies on their way into their class are only a note. Those that cannot return are a problem.
fn describe_misplaced(
    status: &mut Status,
    config: &Config,
    facts: &Facts,
    part: Part,
    blocks: u64,
) {
    let Some(class) = config.class_for(part) else {
        return;
    };
    let fs = fs_name(config, part);
    let size = human(blocks * BLOCK);
    let name = part_name(config, part);
    let copies = |state: &str| format!("{size} of the copies of {name} {state}");
    let (code, item) = match part.purpose {
        Purpose::Data => (ProblemCode::CopiesMisplaced, "data"),
        Purpose::Structures => (ProblemCode::StructuresSpilled, "metadata"),
    };

    let healing = facts.healing.as_ref();
    if healing.is_none_or(|healing| !healing.misplaced.contains(&part)) {
        let what = copies(&format!("have yet to move to class {class}"));
        let action = "the cluster finishes this by itself";
        let note = Problem::new(ProblemCode::CopiesMoving, what, action);
        status.raise(note.of_fs(fs).of_item(item));
        return;
    }

    let what = copies(&format!(
        "lie outside class {class}, which cannot take them now"
    ));
    let remedy = if config.disks.keys().all(|disk| config.serves(*disk)) {
        format!(
            "add disks of class {class} ('pulsar disk add'), or free some of its space, on as \
             many nodes as the file system has copies"
        )
    } else {
        "bring back, replace or remove the nodes and disks that are away".into()
    };
    let action = format!("{remedy}; the copies then move by themselves");
    status.raise(Problem::new(code, what, action).of_fs(fs));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::assess;
    use crate::testing::{facts, three, view};
    use cluster::config::DiskClass;
    use cluster::{DiskId, FsId};

    #[test]
    fn only_stuck_copies_warn() {
        let mut config = three();
        for (disk, class) in (1..).zip([Class::Ssd, Class::Ssd, Class::Hdd]) {
            let is_guess = true;
            config
                .classes
                .disks
                .insert(DiskId(disk), DiskClass { class, is_guess });
        }
        config.classes.choices.entry(FsId(1)).or_default().data = Some(Class::Ssd);

        let mut facts = facts();
        let moving = assess(&view(config.clone()), &facts);
        assert_eq!(moving.worst(), Severity::Ok);
        assert_eq!(moving.notes[0].code_name(), "copies_moving");
        assert_eq!(moving.classes[0].size_bytes, 8 << 30);
        assert_eq!(moving.classes[0].misplaced_bytes, 2 << 30);
        assert_eq!(moving.classes[1].can_heal_node, None);

        let healing = facts.healing.as_mut().unwrap();
        healing.misplaced.insert(FsId(1).into());
        let stuck = assess(&view(config), &facts);
        assert_eq!(stuck.problems[0].code_name(), "copies_misplaced");
        assert_eq!(stuck.data_safe.level, Severity::Ok);
    }
}
