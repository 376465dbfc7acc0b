//! Renders the classes of disks and file systems for `pulsar status`.

use super::status::colour;
use reports::size::human;
use reports::status::{FsStatus, Status};

/// The space of each class. One class alone would only repeat the cluster's total.
pub(super) fn space_lines(status: &Status) -> Vec<String> {
    let mut lines = Vec::new();
    if status.classes.len() < 2 {
        return lines;
    }

    for class in &status.classes {
        let disks = if class.disks == 1 { "disk" } else { "disks" };
        let raw = human(class.size_bytes);
        let free = human(class.size_bytes.saturating_sub(class.used_bytes));
        lines.push(format!(
            "  class {}: {raw} raw on {} {disks}, {free} of it not allocated",
            class.class, class.disks
        ));
        if let Some(answer) = &class.can_heal_node {
            let answer = colour(answer.level, &answer.text);
            lines.push(format!("    could this class heal a lost node?  {answer}"));
        }
    }
    lines
}

/// The classes that a file system has chosen, as `pulsar fs set` takes them.
pub(super) fn choice_line(fs: &FsStatus) -> Option<String> {
    let data = fs.class.map(|class| format!("class={class}"));
    let structures = fs.structures.map(|class| format!("structures={class}"));
    let chosen = Vec::from_iter(data.into_iter().chain(structures));
    (!chosen.is_empty()).then(|| format!("    {}", chosen.join(", ")))
}
