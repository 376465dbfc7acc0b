//! Tells the file system which removed files the kernel still holds, as for a bind mount.
//!
//! Invariant: the mount state has each file that the file system keeps, so the next daemon keeps it
//! too.
//!
//! Excludes: how the file system keeps and frees them (`fs::ops`).

use crate::kernel::hashed_name::HashedName;
use crate::mount_state::Fact;
use crate::requests::context::{Context, Mount};
use fs::{Ino, Kernel, MountId};
use std::sync::Arc;

impl Mount {
    fn can_prune(&self) -> bool {
        self.abilities.get().is_some_and(|kernel| kernel.prunes)
    }
}

impl Kernel for Mount {
    fn mount(&self) -> MountId {
        self.id
    }

    fn will_forget(&self, ino: Ino, dir: Ino, name: &[u8]) -> bool {
        // A name that another node has moved or removed stays in the kernel's cache, and holds its
        // inode. The file would keep its space, unless the kernel drops unused names on request.
        if self.can_prune() {
            return true;
        }
        let name = HashedName::new(self.identity.node(dir), name);
        self.cache.has_only_name(ino.0, name)
    }

    fn holds(&self, ino: Ino, generation: u64) -> bool {
        if self.cache.generation(ino.0) != Some(generation) {
            return false;
        }

        let device = self.invalidator.device();
        if self.can_prune() {
            device.forget_unused(&[ino.0])
        } else {
            device.forget_attributes(ino.0).unwrap_or(false)
        }
    }

    fn note_kept(&self, ino: Ino, generation: u64, is_kept: bool) {
        let fact = Fact::Kept { ino, generation };
        if is_kept {
            self.mount_state.note(fact);
        } else {
            self.mount_state.erase(fact);
        }
    }
}

impl Context {
    /// Call this before a request removes or replaces a name.
    pub(crate) fn keep_if_held(&self) {
        if let Some(call) = self.fs.call() {
            call.set_kernel(self.mount.clone());
        }
    }

    /// Keeps the files that the previous daemon has kept.
    pub(crate) fn revive_kept(&self, facts: &[Fact]) {
        let kernel: Arc<dyn Kernel> = self.mount.clone();
        for fact in facts {
            if let Fact::Kept { ino, generation } = *fact {
                self.fs.keep_again(&kernel, ino, generation);
            }
        }
    }
}
