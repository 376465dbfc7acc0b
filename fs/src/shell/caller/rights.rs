//! The user, the groups and the capabilities of a caller.
//!
//! A mount that allows id-mapped mounts gets no ids with its requests. So this reads `/proc`, but only when somebody asks.

use super::Thread;
use super::procfs::{self, Status};
use crate::Attributes;
use std::sync::OnceLock;

/// Capabilities, with their numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Capability {
    Chown = 0,
    Fowner = 3,
    Fsetid = 4,
    SysAdmin = 21,
}

/// The place of the id that counts for files, in the fields `Uid` and `Gid`.
const FOR_FILES: usize = 3;

#[derive(Debug)]
pub(crate) struct Rights {
    pub(crate) thread: Thread,
    /// The user and the group, if the kernel has sent them.
    ids: Option<(u32, u32)>,
    status: OnceLock<Option<Status>>,
}

/// Whether the text of `uid_map` or `gid_map` gives an id of this namespace a number inside the other one.
fn maps(map: &[u8], id: u32) -> bool {
    let numbers: Vec<u64> = procfs::words(map).map_while(|word| word.parse().ok()).collect();
    numbers.as_chunks().0.iter().any(|[_, first, count]| (*first..first + count).contains(&id.into()))
}

impl Rights {
    pub(crate) fn new(thread: Thread, ids: Option<(u32, u32)>) -> Rights {
        Rights { thread, ids, status: OnceLock::new() }
    }

    fn status(&self) -> Option<&Status> {
        self.status.get_or_init(|| Status::of(self.thread.0)).as_ref()
    }

    /// `None` if the caller cannot be seen.
    pub(crate) fn user(&self) -> Option<u32> {
        self.ids.map(|(user, _)| user).or_else(|| self.status()?.number("Uid", FOR_FILES))
    }

    pub(crate) fn is_in_group(&self, group: u32) -> bool {
        let own = self.ids.map(|(_, group)| group).or_else(|| self.status()?.number("Gid", FOR_FILES));
        own == Some(group) || self.status().is_some_and(|status| status.field("Groups").any(|number| number.parse() == Ok(group)))
    }

    fn has_anywhere(&self, capability: Capability) -> bool {
        self.status().is_some_and(|status| status.mask("CapEff") & 1 << capability as u32 != 0)
    }

    /// Whether the caller has a capability in the daemon's own user namespace.
    pub(crate) fn has(&self, capability: Capability) -> bool {
        let namespace = |thread| procfs::link(thread, "ns/user");
        let is_here = || namespace(std::process::id()).is_some_and(|here| namespace(self.thread.0) == Some(here));
        self.ids.is_some_and(|(user, _)| user == 0) || self.has_anywhere(capability) && is_here()
    }

    /// Whether the caller has a capability for a file. One of another user namespace counts if that maps the file's owner.
    pub(crate) fn has_for(&self, capability: Capability, file: &Attributes) -> bool {
        let is_mapped = |map, id| procfs::read(self.thread.0, map).is_some_and(|map| maps(&map, id));
        self.has(capability)
            || self.has_anywhere(capability)
                && is_mapped("uid_map", file.uid)
                && (capability == Capability::Fowner || is_mapped("gid_map", file.gid))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_map_covers_its_ranges() {
        let map = b"         0       1000          1\n         1     231072      65536\n";
        assert_eq!([0, 1000, 1001, 231_072, 296_607, 296_608].map(|id| maps(map, id)), [false, true, false, true, true, false]);
        assert!(maps(b"0 0 4294967295", u32::MAX - 1) && !maps(b"", 0));
    }
}
