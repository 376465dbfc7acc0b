//! Checks again, just before a change, whether the caller may make it.
//!
//! The kernel checks permissions before it sends a request, but against the owner and mode that it
//! has cached. Another node may have changed the file's owner since, and the kernel does not ask
//! again for a descriptor that is already open. So this module checks owner-only operations again,
//! against the inode itself. That is necessary only if the kernel may have had another owner.
//!
//! Excludes: reading, writing and looking up, for which a descriptor or a path is enough.

use super::Rights;
use super::rights::Capability::{Chown, Fowner, Fsetid, LinuxImmutable, SysAdmin};
use fs::{Attributes, FileKind, FileSystem, FsError, Ino, Result, SetAttributes};
use nix::libc::{S_ISGID, S_ISUID};

fn is_owner(caller: &Rights, found: &Attributes) -> bool {
    caller.is_user(found.uid) || caller.has_for(Fowner, found)
}

/// Whether the caller may set the set-group-id bit of a file of this group, or keep it when
/// changing the file.
pub(crate) fn acts_as_group(caller: &Rights, gid: u32) -> bool {
    caller.is_in_group(gid) || caller.has(Fsetid)
}

/// The names of the extended attributes that the caller can see.
pub(crate) async fn list_xattr(caller: &Rights, fs: &FileSystem, ino: Ino) -> Result<Vec<u8>> {
    let names = fs.list_xattr(ino, true).await?;
    let has_trusted = names
        .split(|byte| *byte == 0)
        .any(|name| name.starts_with(b"trusted."));
    let hides_trusted = has_trusted && !caller.has(SysAdmin);
    if caller.if_sure(Ok(hides_trusted))? {
        fs.list_xattr(ino, false).await
    } else {
        Ok(names)
    }
}

/// Checks a change of the flags of `chattr`.
///
/// # Errors
/// `NotPermitted`.
pub(crate) fn change_flags(caller: &Rights) -> Result<()> {
    if caller.has(LinuxImmutable) {
        Ok(())
    } else {
        caller.if_sure(Err(FsError::NotPermitted))
    }
}

/// Whether a file keeps its set-id bits when the caller changes its data.
pub(crate) fn keeps_set_ids(caller: &Rights) -> bool {
    caller.has(Fsetid)
}

/// Checks a change that sets nothing. It clears the file's set-id bits, as a `chown` that keeps the
/// owner. The kernel passes it on without any check.
///
/// # Errors
/// `NotPermitted`.
pub(crate) fn empty_change(caller: &Rights, found: &Attributes) -> Result<()> {
    let clears = found.kind != FileKind::Directory && found.mode & (S_ISUID | S_ISGID) != 0;
    if clears && !is_owner(caller, found) {
        caller.if_sure(Err(FsError::NotPermitted))
    } else {
        Ok(())
    }
}

/// Checks a change of attributes. Returns it without the set-group-id bit if the caller may not set
/// that. `exact_times`: the change sets a time other than now.
///
/// # Errors
/// `NotPermitted`.
pub(crate) fn change(
    caller: &Rights,
    exact_times: bool,
    found: &Attributes,
    mut set: SetAttributes,
) -> Result<SetAttributes> {
    let owns = caller.is_user(found.uid);
    let gives_away = set.uid.is_some_and(|uid| !owns || uid != found.uid);
    let regroups = set
        .gid
        .is_some_and(|gid| !owns || gid != found.gid && !caller.is_in_group(gid));
    if (gives_away || regroups) && !caller.has_for(Chown, found) {
        return caller.if_sure(Err(FsError::NotPermitted));
    }
    if exact_times && !is_owner(caller, found) {
        return caller.if_sure(Err(FsError::NotPermitted));
    }

    if let Some(mode) = set.mode {
        let lost = found.mode & 0o7777 & !(mode & 0o7777);
        let only_loses_set_ids =
            found.mode & 0o7777 & !lost == mode & 0o7777 && lost & !(S_ISUID | S_ISGID) == 0;

        // The kernel itself clears set-id bits when somebody writes to the file, and the writer
        // need not be the owner.
        if !only_loses_set_ids && !is_owner(caller, found) {
            return caller.if_sure(Err(FsError::NotPermitted));
        }

        let may_set =
            || caller.is_in_group(set.gid.unwrap_or(found.gid)) || caller.has_for(Fsetid, found);
        if mode & S_ISGID != 0 && found.mode & S_ISGID == 0 && !may_set() {
            set.mode = Some(mode & !S_ISGID);
        }
    }

    caller.if_sure(Ok(set))
}

/// Checks a change of access control lists. Returns whether it clears the set-group-id bit.
/// `is_checked`: the kernel has checked it against this owner.
///
/// # Errors
/// `NotPermitted`.
pub(crate) fn change_acl(caller: &Rights, is_checked: bool, found: &Attributes) -> Result<bool> {
    if !is_checked && !is_owner(caller, found) {
        return caller.if_sure(Err(FsError::NotPermitted));
    }
    let clears = found.mode & S_ISGID != 0
        && !caller.is_in_group(found.gid)
        && !caller.has_for(Fsetid, found);
    caller.if_sure(Ok(clears))
}

#[cfg(test)]
mod tests {
    use super::*;
    use fs::{FileKind, Ino};

    /// A caller without a thread: it has no capabilities, and no group but `gid`.
    fn caller(uid: u32, gid: u32) -> &'static Rights {
        Box::leak(Box::new(Rights::new(
            crate::caller::Thread(0),
            Some((uid, gid)),
            None,
        )))
    }

    fn found(mode: u32) -> Attributes {
        let time = fs::Time {
            seconds: 1,
            nanos: 0,
        };
        fs::store::inode::Inode::new(Ino(7), 1, libc_file() | mode, 10, 20, time).attributes()
    }

    fn libc_file() -> u32 {
        nix::libc::S_IFREG
    }

    #[test]
    fn only_owners_change_attributes() {
        let file = found(0o644);
        assert_eq!(file.kind, FileKind::File);
        let mode = |mode| SetAttributes {
            mode: Some(mode),
            ..SetAttributes::default()
        };
        let ask = |who: &Rights, set| change(who, false, &file, set);
        let owner = caller(10, 20);
        let other = caller(11, 20);
        let root = caller(0, 0);

        for (who, right) in [(owner, true), (other, false), (root, true)] {
            assert_eq!(ask(who, mode(0o4755)).is_ok(), right);
            assert_eq!(
                change(who, true, &file, SetAttributes::default()).is_ok(),
                right,
                "times"
            );
            assert!(
                ask(who, SetAttributes::default()).is_ok(),
                "any writer may set the current time"
            );
            assert_eq!(change_acl(who, false, &file).is_ok(), right);
        }

        let owned = |uid, gid| SetAttributes {
            uid,
            gid,
            ..SetAttributes::default()
        };
        for (who, set, right) in [
            (owner, owned(Some(10), None), true),
            (owner, owned(Some(11), None), false),
            (owner, owned(None, Some(20)), true),
            (owner, owned(None, Some(21)), false),
            (caller(10, 21), owned(None, Some(21)), true),
            (other, owned(Some(10), None), false),
            (other, owned(None, Some(20)), false),
            (root, owned(Some(11), Some(22)), true),
        ] {
            assert_eq!(ask(who, set).is_ok(), right, "{who:?} {set:?}");
        }
    }

    #[test]
    fn any_writer_can_clear_set_id_bits() {
        let program = found(0o6775);
        let mode = |mode| SetAttributes {
            mode: Some(mode),
            ..SetAttributes::default()
        };
        let writer = caller(11, 20);
        assert!(change(writer, false, &program, mode(0o775)).is_ok());
        assert!(change(writer, false, &program, mode(0o2775)).is_ok());
        assert!(change(writer, false, &program, mode(0o755)).is_err());
        assert!(change(writer, false, &found(0o775), mode(0o4775)).is_err());
    }

    #[test]
    fn only_group_members_keep_set_group_id() {
        let set = SetAttributes {
            mode: Some(0o2755),
            ..SetAttributes::default()
        };
        let given = |who: &Rights| change(who, false, &found(0o755), set).unwrap().mode;
        assert_eq!(given(caller(10, 20)), Some(0o2755));
        assert_eq!(given(caller(10, 21)), Some(0o755));
        assert_eq!(given(caller(0, 0)), Some(0o2755));
        assert_eq!(change_acl(caller(10, 21), false, &found(0o2755)), Ok(true));
        assert_eq!(change_acl(caller(10, 20), false, &found(0o2755)), Ok(false));
    }
}
