//! Gives an inode of the copy its attributes, and compares them with those of the source.
//!
//! Invariant: a copy grants no right that its source denies. If the target refuses an owner, a
//! group or an access list, other users fall into a class of the mode. That class then keeps only
//! the rights that all of them had.

use super::tree::{change_flags, done_if, insist, reopened, times};
use crate::ops::Flags;
use crate::transfer::record::{Checksum, Facts};
use crate::transfer::step::{OWNER_ATTRIBUTE, is_targets_own, sum_of_extras};
use crate::{FileKind, Time};
use bytes::Bytes;
use rustix::buffer::spare_capacity;
use rustix::fs::{self, AtFlags, FileType, Gid, IFlags, Mode, OFlags, Stat, Uid, XattrFlags};
use rustix::io::{self, Errno};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;

/// The limit of Linux on the names of an inode's attributes, and on each value.
const XATTR_BYTES: usize = 64 << 10;
/// A target with fewer free bytes counts as full.
const SPACE_MIN: u64 = 1 << 20;
const ACCESS_LIST: &[u8] = b"system.posix_acl_access";
/// The tags of an access list for a named user, the owning group, and a named group.
const NAMED_USER: u8 = 2;
const OWNING_GROUP: u8 = 4;
const NAMED_GROUP: u8 = 8;
/// The difference of an inode in which all else is right.
pub(super) const OTHER_EXTRAS: &str = "it has other attributes or flags";
/// The precisions with which targets keep a time, in nanoseconds.
const PRECISIONS: [u32; 6] = [1, 100, 1_000, 1_000_000, 10_000_000, 1_000_000_000];

/// The numbers of inodes that lack something, because the target or the receiver's user does not
/// allow it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refused {
    /// The files without their owner or group.
    pub owners: u64,
    /// The files without some extended attribute, or without their flags.
    pub attributes: u64,
}

impl Refused {
    pub(super) fn add(&mut self, other: Refused) {
        self.owners += other.owners;
        self.attributes += other.attributes;
    }

    pub(super) fn subtract(&mut self, other: Refused) {
        self.owners = self.owners.saturating_sub(other.owners);
        self.attributes = self.attributes.saturating_sub(other.attributes);
    }
}

pub(super) fn is_kind(stat: &Stat, kind: FileKind) -> bool {
    FileType::from_raw_mode(stat.st_mode) == FileType::from_raw_mode(kind.mode_bits())
}

/// Whether an inode has this time of its last change, as far as a target can keep it.
pub(super) fn has_time(stat: &Stat, time: Time) -> bool {
    let is_truncated = |unit: &u32| time.nanos / unit * unit == stat.st_mtime_nsec as u32;
    i32::try_from(time.seconds).is_err()
        || stat.st_mtime == time.seconds && PRECISIONS.iter().any(is_truncated)
}

/// The mode of an inode that may lack its owner, its group or its access list.
fn narrowed(facts: &Facts, stat: &Stat, has_list: bool) -> u32 {
    let mask = facts.mode >> 3 & 7;
    let has_group = stat.st_gid == facts.gid;
    let mut group = mask;
    let mut other = facts.mode & 7;
    if let Some(list) = facts
        .xattrs
        .get(ACCESS_LIST)
        .filter(|_| !has_list || !has_group)
    {
        for entry in list.get(4..).unwrap_or_default().as_chunks::<8>().0 {
            let rights = u32::from(entry[2]) & mask;
            match entry[0] {
                NAMED_USER => {
                    group &= rights;
                    other &= rights;
                }
                OWNING_GROUP => group &= rights,
                NAMED_GROUP => other &= rights,
                _ => {}
            }
        }
    }

    if !has_group {
        group &= other;
        other = group;
    }

    // A program must not run with the rights of the wrong owner.
    let kept = if has_group && stat.st_uid == facts.uid {
        0o7700
    } else {
        0o1700
    };
    facts.mode & kept | group << 3 | other
}

/// The attributes for a name. The top has none, and must stay open to a receiver that is not root,
/// because it holds the state.
pub(super) fn for_name<'a>(facts: &'a Facts, name: &[u8]) -> Cow<'a, Facts> {
    if name.is_empty() && !rustix::process::geteuid().is_root() {
        return Cow::Owned(Facts {
            mode: facts.mode | 0o500,
            ..facts.clone()
        });
    }
    Cow::Borrowed(facts)
}

fn owner_text(facts: &Facts) -> String {
    format!("{}:{}:{:o}", facts.uid, facts.gid, facts.mode & 0o7777)
}

fn names_of(at: &str) -> io::Result<Vec<Vec<u8>>> {
    let mut list = Vec::with_capacity(XATTR_BYTES);
    done_if(
        Errno::OPNOTSUPP,
        fs::listxattr(at, spare_capacity(&mut list)).map(drop),
    )?;
    Ok(list
        .split(|byte| *byte == 0)
        .filter(|name| !name.is_empty())
        .map(<[u8]>::to_vec)
        .collect())
}

fn xattrs_of(inode: &OwnedFd) -> io::Result<BTreeMap<Vec<u8>, Bytes>> {
    let at = reopened(inode);
    let read = |name: Vec<u8>| {
        let mut value = Vec::with_capacity(XATTR_BYTES);
        fs::getxattr(&at, &name[..], spare_capacity(&mut value)).ok()?;
        Some((name, Bytes::copy_from_slice(&value)))
    };
    Ok(names_of(&at)?.into_iter().filter_map(read).collect())
}

fn flags_of(inode: &OwnedFd, stat: &Stat) -> Flags {
    let can_open = is_kind(stat, FileKind::File) || is_kind(stat, FileKind::Directory);
    let open = can_open
        .then(|| {
            fs::open(
                reopened(inode),
                OFlags::RDONLY | OFlags::CLOEXEC,
                Mode::empty(),
            )
            .ok()
        })
        .flatten();
    let flags = open
        .and_then(|open| fs::ioctl_getflags(open).ok())
        .unwrap_or(IFlags::empty());
    Flags {
        is_immutable: flags.contains(IFlags::IMMUTABLE),
        is_append_only: flags.contains(IFlags::APPEND),
    }
}

/// Finds which of these an inode lacks: the owner, the group, and the attributes and flags with
/// this checksum.
pub(super) fn lacking(
    inode: &OwnedFd,
    (uid, gid, extras): (u32, u32, Checksum),
) -> io::Result<Refused> {
    let stat = fs::fstat(inode)?;
    let own = sum_of_extras(flags_of(inode, &stat), xattrs_of(inode)?.iter());
    Ok(Refused {
        owners: ((stat.st_uid, stat.st_gid) != (uid, gid)).into(),
        attributes: (own != extras).into(),
    })
}

fn rights_of(facts: &Facts) -> (u32, u32, Checksum) {
    (
        facts.uid,
        facts.gid,
        sum_of_extras(facts.flags, facts.xattrs.iter()),
    )
}

/// Returns the facts that an inode lacks, and the first attribute that another [`set`] could mend.
pub(super) fn compare(
    inode: &OwnedFd,
    facts: &Facts,
) -> io::Result<(Refused, Option<&'static str>)> {
    let stat = fs::fstat(inode)?;
    let lacks = lacking(inode, rights_of(facts))?;
    let xattrs = xattrs_of(inode)?;
    let is_refused = !rustix::process::geteuid().is_root()
        && xattrs
            .get(OWNER_ATTRIBUTE)
            .is_none_or(|kept| *kept == owner_text(facts));
    let mode = narrowed(facts, &stat, xattrs.contains_key(ACCESS_LIST));
    // A replica shows its devices without rights until its promotion.
    let is_device = is_kind(&stat, FileKind::CharDevice) || is_kind(&stat, FileKind::BlockDevice);
    let shown_mode = stat.st_mode & 0o7777;
    let shows_mode = !(is_kind(&stat, FileKind::Symlink) || is_device && shown_mode == 0);
    let differences = [
        (
            lacks.owners > 0 && !is_refused,
            "it has another owner or group",
        ),
        (shows_mode && shown_mode != mode, "it has another mode"),
        (!has_time(&stat, facts.mtime), "it has another time"),
        (lacks.attributes > 0, OTHER_EXTRAS),
    ];

    Ok((
        lacks,
        differences
            .into_iter()
            .find_map(|(differs, text)| differs.then_some(text)),
    ))
}

/// The number of bytes that the receiver can still write, if the target tells.
pub(super) fn free_bytes(inode: &OwnedFd) -> io::Result<Option<u64>> {
    let space = fs::fstatvfs(inode)?;
    Ok((space.f_blocks > 0).then_some(space.f_bavail.saturating_mul(space.f_frsize)))
}

/// Sets or removes an attribute. Returns false if the target refuses.
fn set_xattr(inode: &OwnedFd, name: &[u8], value: Option<&[u8]>) -> io::Result<bool> {
    let at = reopened(inode);
    let step = || {
        value.map_or_else(
            || fs::removexattr(&at, name),
            |value| fs::setxattr(&at, name, value, XattrFlags::empty()),
        )
    };
    match insist(&[(inode, b"")], step) {
        Ok(()) | Err(Errno::NODATA) => Ok(true),
        // ext4 has one block for all attributes of an inode, and says that it lacks space.
        Err(Errno::NOSPC) if free_bytes(inode)?.is_some_and(|free| free >= SPACE_MIN) => Ok(false),
        Err(
            Errno::OPNOTSUPP
            | Errno::PERM
            | Errno::ACCESS
            | Errno::TOOBIG
            | Errno::RANGE
            | Errno::INVAL,
        ) => Ok(false),
        Err(error) => Err(error),
    }
}

fn set_owner(inode: &OwnedFd, facts: &Facts) -> io::Result<()> {
    let uid = (facts.uid != u32::MAX).then(|| Uid::from_raw(facts.uid));
    let gid = (facts.gid != u32::MAX).then(|| Gid::from_raw(facts.gid));
    // A user who may not give a file away may still choose among their own groups.
    for uid in [uid, None] {
        match fs::chownat(inode, "", uid, gid, AtFlags::EMPTY_PATH) {
            Err(Errno::PERM | Errno::INVAL) => {}
            changed => return changed,
        }
    }
    Ok(())
}

/// Sets all but the size. Returns what the target has refused.
pub(super) fn set(inode: &OwnedFd, facts: &Facts) -> io::Result<Refused> {
    let mut stat = fs::fstat(inode)?;
    let at = reopened(inode);
    // The times come first, because they reveal a flag that forbids all the rest.
    insist(&[(inode, b"")], || {
        fs::utimensat(
            fs::CWD,
            &at,
            &times(facts.atime, facts.mtime),
            AtFlags::empty(),
        )
    })?;
    if (stat.st_uid, stat.st_gid) != (facts.uid, facts.gid) {
        set_owner(inode, facts)?;
        stat = fs::fstat(inode)?;
    }

    let has_owner = (stat.st_uid, stat.st_gid) == (facts.uid, facts.gid);
    let mut is_whole = true;
    let mut has_list = true;
    for name in names_of(&at)?
        .iter()
        .filter(|name| !facts.xattrs.contains_key(&name[..]))
    {
        if !is_targets_own(name) || has_owner && name == OWNER_ATTRIBUTE {
            is_whole &= set_xattr(inode, name, None)?;
        }
    }

    for (name, value) in &facts.xattrs {
        if !set_xattr(inode, name, Some(value))? {
            // An older value could grant more.
            set_xattr(inode, name, None)?;
            is_whole = is_whole && is_targets_own(name);
            has_list = has_list && name != ACCESS_LIST;
        }
    }

    let is_link = is_kind(&stat, FileKind::Symlink);
    if !has_owner && !is_link {
        set_xattr(inode, OWNER_ATTRIBUTE, Some(owner_text(facts).as_bytes()))?;
    }
    if !is_link {
        fs::chmod(&at, Mode::from_raw_mode(narrowed(facts, &stat, has_list)))?;
    }

    let flags = IFlags::from_bits_truncate(facts.flags.of_linux());
    is_whole &= flags.is_empty() || change_flags(inode, |own| own | flags).is_ok();

    // A narrower mode also changes the access list.
    if has_owner {
        Ok(Refused {
            owners: 0,
            attributes: (!is_whole).into(),
        })
    } else {
        lacking(inode, rights_of(facts))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_never_widens_a_mode() {
        let stat = fs::stat("/").unwrap();
        let mode = |mode, list: &[(u8, u8)], [has_owner, has_group, has_list]: [bool; 3]| {
            let entries = list
                .iter()
                .flat_map(|(tag, rights)| [*tag, 0, *rights, 0, 0, 0, 0, 0]);
            let list = (!list.is_empty()).then(|| {
                (
                    ACCESS_LIST.to_vec(),
                    [2, 0, 0, 0].into_iter().chain(entries).collect(),
                )
            });
            let uid = stat.st_uid + u32::from(!has_owner);
            let gid = stat.st_gid + u32::from(!has_group);

            narrowed(
                &Facts {
                    mode,
                    uid,
                    gid,
                    xattrs: list.into_iter().collect(),
                    ..Facts::default()
                },
                &stat,
                has_list,
            )
        };

        let no_list = [true, true, false];
        let no_group = [true, false, true];
        assert_eq!(
            mode(0o6660, &[(NAMED_USER, 6), (OWNING_GROUP, 0)], [true; 3]),
            0o6660
        );
        assert_eq!(
            mode(0o660, &[(NAMED_USER, 6), (OWNING_GROUP, 0)], no_list),
            0o600
        );
        assert_eq!(
            mode(0o644, &[(NAMED_USER, 0), (OWNING_GROUP, 4)], no_list),
            0o600
        );
        assert_eq!(
            mode(0o644, &[(OWNING_GROUP, 4), (NAMED_GROUP, 0)], no_list),
            0o640
        );
        assert_eq!(
            [0o2640, 0o604, 0o664].map(|own| mode(own, &[], no_group)),
            [0o600, 0o600, 0o644]
        );
        assert_eq!(mode(0o4750, &[], [false, true, true]), 0o750);
    }
}
