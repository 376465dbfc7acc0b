//! Reports worn disks, and those whose scrub is overdue or paused.

use super::{Problem, ProblemCode, Severity, Status, answer};
use cluster::DiskId;

fn describe_worn_disks(status: &mut Status) {
    let mut problems = Vec::new();
    // A disk without copies, such as one that has drained, endangers nothing.
    let in_use = status.disks.iter().filter(|disk| disk.used_bytes > 0);
    for disk in in_use.filter(|disk| disk.facts.worn_blocks > 0) {
        let id = DiskId(disk.id);
        let node = &disk.node;
        let what = format!(
            "disk {id} on node {node} is worn out: it cannot read {} of its blocks even after \
             their repair, so these lack a copy",
            disk.facts.worn_blocks
        );
        let action = format!(
            "run 'pulsar disk add PATH' on {node} unless other disks have room, and then 'pulsar \
             disk remove {id}'; 'pulsar scrub start' checks the blocks again"
        );
        let problem = Problem::new(ProblemCode::DiskWorn, what, action);
        let mut problem = problem.of_node(node).naming_disks([id]);
        problem.subject.disk = Some(id);
        problems.push(problem);
    }

    if !problems.is_empty() && status.data_safe.level == Severity::Ok {
        let text = "yes, but some blocks lack a copy, because a disk is worn out";
        status.data_safe = answer(Severity::Warning, text);
    }
    status.problems.extend(problems);
}

pub(super) fn describe(status: &mut Status) {
    describe_worn_disks(status);
    if let Some((disks, ids)) = status.disks_with(|facts| facts.scrub_overdue) {
        let what = format!("the scrub of {disks} is overdue, so damage there may go unnoticed");
        let action = "run 'pulsar scrub start', and let it finish; if it runs already, 'pulsar \
                      priority background' makes it faster";
        let mut problem = Problem::new(ProblemCode::ScrubOverdue, what, action).naming_disks(ids);
        for disk in status.disks.iter().filter(|disk| disk.facts.scrub_overdue) {
            let what = format!("the scrub of d{} on {} is overdue", disk.id, disk.node);
            let mut member = problem
                .member(what)
                .of_node(&disk.node)
                .naming_disks([DiskId(disk.id)]);
            member.subject.disk = Some(DiskId(disk.id));
            problem.members.push(member);
        }
        status.raise(problem);
    }

    if let Some((disks, ids)) = status.disks_with(|facts| facts.scrub_paused) {
        let what = format!("the scrub of {disks} is paused");
        let action = "run 'pulsar scrub resume'";
        status.raise(Problem::new(ProblemCode::ScrubPaused, what, action).naming_disks(ids));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problem::ProblemWatch;
    use crate::status::DiskFacts;
    use crate::status::assess;
    use crate::testing::{facts, three, view};

    #[test]
    fn each_overdue_disk_is_announced() {
        let mut facts = facts();
        for id in [1, 2] {
            facts.disks.entry(id).or_default().scrub_overdue = true;
        }
        let status = assess(&view(three()), &facts);
        assert_eq!(status.problems.len(), 1);
        assert_eq!(ProblemWatch::announced_in(&status).len(), 2);
    }

    #[test]
    fn only_an_overdue_scrub_warns() {
        for is_overdue in [false, true] {
            let mut facts = facts();
            let disk = DiskFacts {
                scrub_overdue: is_overdue,
                scrub_paused: !is_overdue,
                ..DiskFacts::default()
            };
            facts.disks.insert(2, disk);

            let status = assess(&view(three()), &facts);
            let names_disk = |problem: &Problem| problem.what.starts_with("the scrub of d2 on");
            assert_eq!(status.problems.iter().any(names_disk), is_overdue);
            assert_eq!(status.notes.iter().any(names_disk), !is_overdue);
        }
    }
}
