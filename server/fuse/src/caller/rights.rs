//! The user, the groups and the capabilities of a caller.
//!
//! A mount that allows id-mapped mounts gets no ids with its requests. So this reads `/proc`, but
//! only when somebody asks.
//!
//! No request says that it comes through an id-mapped mount. If the caller can see one, it probably
//! has the map of the caller's user namespace. So each id of a file then counts in both forms.
//! Users choose their maps, so root must have made that namespace.
//!
//! Invariant: if a look fails, the caller seems to lack the right, and the call must fail. It would
//! otherwise clear set-id bits in silence. See [`Rights::if_sure`].

use super::Thread;
use fs::{Attributes, FsError};
use linux::Device;
use linux::look::Look;
use linux::procfs::{self, Status};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// Capabilities, with their numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Capability {
    Chown = 0,
    Fowner = 3,
    Fsetid = 4,
    LinuxImmutable = 9,
    SysAdmin = 21,
}

/// The place of the id that counts for files, in the fields `Uid` and `Gid`.
const FOR_FILES: usize = 3;

#[derive(Debug)]
pub(crate) struct Rights {
    pub(crate) thread: Thread,
    /// The user and the group, if the kernel has sent them.
    ids: Option<(u32, u32)>,
    /// The device of the mount, if it is known.
    device: Option<Device>,
    status: OnceLock<Option<Status>>,
    /// Whether a look into `/proc` has failed.
    is_in_doubt: AtomicBool,
}

/// The ranges in the text of `uid_map` or `gid_map`: the first id inside the other namespace, the
/// first id here, and their number.
fn ranges(map: &[u8]) -> Vec<[u64; 3]> {
    let numbers: Vec<u64> = procfs::words(map)
        .map_while(|word| word.parse().ok())
        .collect();
    numbers.as_chunks().0.to_vec()
}

/// Whether a map gives an id of this namespace a number inside the other one.
fn maps(map: &[u8], id: u32) -> bool {
    ranges(map)
        .iter()
        .any(|[_, first, count]| (*first..first + count).contains(&id.into()))
}

/// The id that a mount with this map shows for an id on the disk. Any user can write a map for a
/// single id, so that does not count.
fn shift(map: &[u8], id: u32) -> Option<u32> {
    let is_for_id = |[inside, _, count]: &[u64; 3]| {
        *count > 1 && (*inside..inside + count).contains(&id.into())
    };
    ranges(map)
        .into_iter()
        .find(is_for_id)
        .and_then(|[inside, first, _]| (first + u64::from(id) - inside).try_into().ok())
}

impl Rights {
    pub(crate) fn new(thread: Thread, ids: Option<(u32, u32)>, device: Option<Device>) -> Rights {
        Rights {
            thread,
            ids,
            device,
            status: OnceLock::new(),
            is_in_doubt: AtomicBool::new(false),
        }
    }

    fn seen<T>(&self, look: Look<T>) -> Option<T> {
        look.unwrap_or_else(|_| {
            self.is_in_doubt.store(true, Relaxed);
            None
        })
    }

    /// Whether all answers so far are reliable.
    pub(crate) fn is_sure(&self) -> bool {
        !self.is_in_doubt.load(Relaxed)
    }

    /// Returns a decision that rests on the answers so far, or `Refused` if they are unreliable.
    pub(crate) fn if_sure<T>(&self, decision: Result<T, FsError>) -> Result<T, FsError> {
        if self.is_sure() {
            decision
        } else {
            Err(FsError::Refused)
        }
    }

    fn map(&self, map: &str) -> Option<Vec<u8>> {
        self.seen(procfs::read(self.thread.0, map))
    }

    /// Whether a test holds for an id on the disk, or for the form that an id-mapped mount gives
    /// it.
    fn in_either_form(&self, map: &str, id: u32, test: impl Fn(u32) -> bool) -> bool {
        let sees_mapped = |device| {
            self.seen(linux::mounts::of(self.thread.0))
                .is_some_and(|all| {
                    all.iter()
                        .any(|mount| mount.device == device && mount.has("idmapped"))
                })
        };
        test(id)
            || self
                .map(map)
                .and_then(|map| shift(&map, id))
                .is_some_and(test)
                && self.seen(procfs::namespace_owner(self.thread.0)) == Some(0)
                && self.device.is_some_and(sees_mapped)
    }

    fn status(&self) -> Option<&Status> {
        self.status
            .get_or_init(|| self.seen(Status::of(self.thread.0)))
            .as_ref()
    }

    /// `None` if the caller cannot be seen.
    pub(crate) fn user(&self) -> Option<u32> {
        self.ids
            .map(|(user, _)| user)
            .or_else(|| self.status()?.number("Uid", FOR_FILES))
    }

    pub(crate) fn is_user(&self, user: u32) -> bool {
        self.in_either_form("uid_map", user, |user| self.user() == Some(user))
    }

    pub(crate) fn is_in_group(&self, group: u32) -> bool {
        let own = self
            .ids
            .map(|(_, group)| group)
            .or_else(|| self.status()?.number("Gid", FOR_FILES));
        let others = || {
            self.status()
                .into_iter()
                .flat_map(|status| status.field("Groups"))
                .flat_map(str::parse::<u32>)
        };
        self.in_either_form("gid_map", group, |group| {
            own == Some(group) || others().any(|other| other == group)
        })
    }

    fn has_anywhere(&self, capability: Capability) -> bool {
        self.status()
            .is_some_and(|status| status.mask("CapEff") & 1 << capability as u32 != 0)
    }

    /// Whether the caller has a capability in the daemon's own user namespace.
    pub(crate) fn has(&self, capability: Capability) -> bool {
        let namespace = |thread| self.seen(procfs::link(thread, "ns/user"));
        let is_here = || {
            namespace(std::process::id()).is_some_and(|here| namespace(self.thread.0) == Some(here))
        };
        self.ids.is_some_and(|(user, _)| user == 0) || self.has_anywhere(capability) && is_here()
    }

    /// Whether the caller has a capability for a file. One of another user namespace counts if that
    /// maps the file's owner.
    pub(crate) fn has_for(&self, capability: Capability, file: &Attributes) -> bool {
        let is_mapped = |map, id| {
            self.in_either_form(map, id, |id| {
                self.map(map).is_some_and(|map| maps(&map, id))
            })
        };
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
        assert_eq!(
            [0, 1000, 1001, 231_072, 296_607, 296_608].map(|id| maps(map, id)),
            [false, true, false, true, true, false]
        );
        assert!(maps(b"0 0 4294967295", u32::MAX - 1) && !maps(b"", 0));
        assert_eq!(
            [0, 1, 8, 65_537].map(|id| shift(map, id)),
            [None, Some(231_072), Some(231_079), None]
        );
    }
}
