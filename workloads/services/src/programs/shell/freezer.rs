//! Freezes the processes of a unit, and leaves the unit's own control groups thawed.
//!
//! A freeze of those groups fails with each version of systemd. Version 252 thaws them for each
//! stop and reload, so the server would run without its service lease. Version 257 starts a command
//! in them with `vfork`, and process 1 hangs until the frozen child calls `exec`. So the processes
//! of each group move into a frozen subgroup, which systemd does not know, and back at the thaw.
//!
//! Excludes: keeping systemd from starting commands (`unit`).

use super::cgroup::Cgroup;
use linux::look::IfKnown;
use linux::procfs::{FROZEN_SUBGROUP, Stat, Status};
use std::collections::BTreeSet;
use std::io;

/// Whether systemd has forked this process, and waits for its `exec`.
fn holds_up_systemd(pid: u32) -> bool {
    // The file `stat` of any other process can wait for a mount.
    let looks_like_systemd = Status::of(pid).if_known().is_some_and(|status| {
        status.number("PPid", 0) == Some(1) && status.field("Name").eq(["systemd"])
    });
    looks_like_systemd
        && Stat::of(pid)
            .if_known()
            .is_some_and(|stat| stat.has_only_forked)
}

/// The group of a unit, and those that its programs have made below it.
fn groups_of(unit: &Cgroup) -> io::Result<Vec<Cgroup>> {
    let mut groups = vec![unit.clone()];
    for child in unit.children()? {
        if child.name() != Some(FROZEN_SUBGROUP) {
            groups.extend(groups_of(&child)?);
        }
    }
    Ok(groups)
}

/// Moves the processes of a group to another one. One that holds up systemd stays.
fn move_processes(from: &Cgroup, to: &Cgroup) -> io::Result<()> {
    // A process may finish a fork meanwhile. One whose first thread has ended stays in the list.
    let mut seen = BTreeSet::new();
    loop {
        let mut members = from.members()?;
        members.retain(|pid| seen.insert(*pid));
        if members.is_empty() {
            return Ok(());
        }

        for pid in members {
            if !holds_up_systemd(pid) {
                to.move_in(pid)?;
            }
        }
    }
}

/// Freezes all processes of a unit. Repeat this while the freeze lasts, to catch a command that
/// systemd was just starting.
pub(super) fn freeze(unit: &Cgroup) -> io::Result<()> {
    let is_idle = |group: &Cgroup| group.members().is_ok_and(|members| members.is_empty());
    if groups_of(unit)?.iter().all(is_idle) {
        return Ok(());
    }

    // This stops all processes at once, however long their moves take. If a move fails, as in a
    // threaded group, the whole unit stays frozen.
    unit.freeze(true)?;
    for group in groups_of(unit)? {
        if !is_idle(&group) {
            let frozen = group.child(FROZEN_SUBGROUP);
            frozen.create()?;
            frozen.freeze(true)?;
            move_processes(&group, &frozen)?;
        }
    }
    unit.freeze(false)
}

/// Lets all processes of a unit continue, each in its old group.
pub(super) fn thaw(unit: &Cgroup) -> io::Result<()> {
    let mut groups = groups_of(unit)?;
    groups.retain(|group| !group.child(FROZEN_SUBGROUP).is_gone());

    // No process shall see another one in the wrong group. They all must continue, though, even if
    // one of these steps fails.
    let mut results = Vec::new();
    if !groups.is_empty() {
        results.push(unit.freeze(true));
    }
    for group in groups {
        let frozen = group.child(FROZEN_SUBGROUP);
        results.push(frozen.freeze(false));
        // A process that cannot return still lies within its unit, and runs there.
        let _ = move_processes(&frozen, &group);
        let _ = frozen.remove();
    }
    results.push(unit.freeze(false));
    results.into_iter().collect()
}
