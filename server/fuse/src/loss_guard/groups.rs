//! Remembers the control groups whose calls the mount has refused. A service can exit at its first
//! error, before any search in `/proc` has seen it, and the daemon must still be able to start it
//! again.

use crate::caller::{Actor, Program};
use foldhash::HashMap;
use std::collections::BTreeSet;

/// Maximum number of groups in each table.
const GROUPS_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(crate) struct RefusedGroups {
    /// The groups that have opened files. A call through a handle names only the handle's program.
    paths: HashMap<Program, String>,
    refused: BTreeSet<String>,
}

impl RefusedGroups {
    /// An actor opens a file.
    pub(super) fn meet(&mut self, actor: &Actor) {
        if self.paths.get(&actor.program) == actor.control_group.as_ref() {
            return;
        }

        if self.paths.len() >= GROUPS_MAX {
            self.paths.clear();
        }

        // In a group of version 1, a program is a session. The kernel uses its id again.
        match actor
            .control_group
            .as_ref()
            .filter(|path| Program::of_group(path).is_some())
        {
            Some(path) => self.paths.insert(actor.program, path.clone()),
            None => self.paths.remove(&actor.program),
        };
    }

    pub(super) fn refuse_actor(&mut self, actor: &Actor) {
        if self.refused.len() < GROUPS_MAX {
            self.refused.extend(actor.control_group.clone());
        }
    }

    pub(super) fn refuse_program(&mut self, program: Program) {
        if self.refused.len() < GROUPS_MAX {
            self.refused.extend(self.paths.get(&program).cloned());
        }
    }

    /// The paths of the groups that have got a refusal since the last call.
    pub(crate) fn take(&mut self) -> BTreeSet<String> {
        std::mem::take(&mut self.refused)
    }
}
