//! The processes of this node that may change a replica.
//!
//! Invariant: a process stays in the table until it has ended. After a promotion it would otherwise
//! count as an ordinary program.

use cluster::VecMap;
use cluster::config::RoleChanges;
use parking_lot::RwLock;
use std::sync::Arc;

/// The receivers by their process ids, each with the count of its admission.
#[derive(Clone, Debug, Default)]
pub struct Receivers(Arc<RwLock<VecMap<u32, RoleChanges>>>);

/// Keeps a process in the table.
#[derive(Debug)]
pub struct Admission(Receivers, u32, RoleChanges);

impl Receivers {
    /// Lets a process write until the role changes.
    #[must_use]
    pub fn admit(&self, process: u32, changes: RoleChanges) -> Admission {
        self.0.write().insert(process, changes);
        Admission(self.clone(), process, changes)
    }

    pub(crate) fn admitted(&self, process: u32) -> Option<RoleChanges> {
        self.0.read().get(&process).copied()
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        self.0
            .0
            .write()
            .retain(|process, changes| (*process, *changes) != (self.1, self.2));
    }
}
