//! POSIX access control lists: their effect on the mode, and what new files inherit. They are
//! stored in the kernel's format, in the extended attributes [`ACCESS`] and [`DEFAULT`].
//!
//! ```text
//! u32 version (2), entries: u16 tag, u16 permissions, u32 id
//! ```
//!
//! Invariants:
//! - An access list is stored only if it says more than the mode. Otherwise it only sets the mode.
//!   A default list is always stored.
//! - The mode's group bits are the list's mask, or the owning group's entry in a list without a
//!   mask. The bits for owner and others are those of the list.
//!
//! Excludes: access checks (the kernel makes them).

use crate::error::{FsError, Result};
use crate::store::format::{get_u16, get_u32};

/// Attribute with the list that governs access to the file.
pub const ACCESS: &[u8] = b"system.posix_acl_access";
/// Attribute of a directory, with the list that new files in it inherit.
pub const DEFAULT: &[u8] = b"system.posix_acl_default";

/// The bits of a mode that a list can withhold from some users.
pub(crate) const GROUP_AND_OTHERS: u16 = 0o077;

const VERSION: u32 = 2;
const HEAD: usize = 4;
const ENTRY: usize = 8;
const NO_ID: u32 = u32::MAX;

const USER_OBJ: u16 = 0x01;
const USER: u16 = 0x02;
const GROUP_OBJ: u16 = 0x04;
const GROUP: u16 = 0x08;
const MASK: u16 = 0x10;
const OTHER: u16 = 0x20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Entry {
    tag: u16,
    perm: u16,
    id: u32,
}

/// An access control list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acl {
    entries: Vec<Entry>,
}

impl Acl {
    /// Decodes a list. Returns `None` for a list without entries, which means that the attribute
    /// must be removed.
    ///
    /// # Errors
    /// `NotSupported` for an unknown version; `Invalid` if entries are missing, malformed or out of
    /// order.
    pub fn decode(bytes: &[u8]) -> Result<Option<Acl>> {
        const BAD: FsError = FsError::Invalid("not an access control list");
        if bytes.len() < HEAD {
            return Err(BAD);
        }
        if get_u32(bytes, 0) != VERSION {
            return Err(FsError::NotSupported);
        }
        if !(bytes.len() - HEAD).is_multiple_of(ENTRY) {
            return Err(BAD);
        }

        let entries: Vec<Entry> = bytes[HEAD..]
            .as_chunks::<ENTRY>()
            .0
            .iter()
            .map(|e| {
                let tag = get_u16(e, 0);
                let id = if matches!(tag, USER | GROUP) {
                    get_u32(e, 4)
                } else {
                    NO_ID
                };
                Entry {
                    tag,
                    perm: get_u16(e, 2),
                    id,
                }
            })
            .collect();
        if entries.is_empty() {
            return Ok(None);
        }

        let count = |tag| entries.iter().filter(|e| e.tag == tag).count();
        let named = count(USER) + count(GROUP);
        let known = [USER_OBJ, USER, GROUP_OBJ, GROUP, MASK, OTHER];
        let right = entries.windows(2).all(|w| w[0].tag <= w[1].tag)
            && entries
                .iter()
                .all(|e| e.perm & !7 == 0 && known.contains(&e.tag))
            && entries
                .iter()
                .all(|e| !matches!(e.tag, USER | GROUP) || e.id != NO_ID)
            && [USER_OBJ, GROUP_OBJ, OTHER]
                .into_iter()
                .all(|tag| count(tag) == 1)
            && (count(MASK) == 1 || named == 0 && count(MASK) == 0);

        if right {
            Ok(Some(Acl { entries }))
        } else {
            Err(BAD)
        }
    }

    /// The list that grants the same as a mode.
    pub fn of_mode(mode: u32) -> Acl {
        Acl {
            entries: [USER_OBJ, GROUP_OBJ, OTHER]
                .map(|tag| Entry {
                    tag,
                    perm: 0,
                    id: NO_ID,
                })
                .into(),
        }
        .with_mode(mode)
    }

    /// The permissions of a user with some groups, on a file with this owner and group. Each bit
    /// holds for itself.
    pub fn grants(&self, (owner, group): (u32, u32), uid: u32, groups: &[u32]) -> u16 {
        let of = |applies: &dyn Fn(&Entry) -> bool| {
            self.entries
                .iter()
                .filter(|e| applies(e))
                .map(|e| e.perm)
                .reduce(|a, b| a | b)
        };
        let of_groups = || {
            of(&|e| {
                e.tag == GROUP_OBJ && groups.contains(&group)
                    || e.tag == GROUP && groups.contains(&e.id)
            })
        };
        let mask = of(&|e| e.tag == MASK).unwrap_or(7);
        let masked = of(&|e| e.tag == USER && e.id == uid)
            .or_else(of_groups)
            .map(|perm| perm & mask);

        of(&|e| e.tag == USER_OBJ && uid == owner)
            .or(masked)
            .or_else(|| of(&|e| e.tag == OTHER))
            .unwrap_or(0)
    }

    /// The bits of the group and of the others that some user of that class lacks. A mode without
    /// them grants nobody more than the list does.
    pub fn withheld(&self, owner: u32) -> u16 {
        let common = |applies: &dyn Fn(&Entry) -> bool| {
            let entries = self.entries.iter().filter(|entry| applies(entry));
            entries.fold(7, |bits, entry| bits & entry.perm)
        };
        // A named user can be in either class. A member of the owning group has at least that
        // group's rights, whichever other groups it has.
        let is_named_user = |entry: &Entry| entry.tag == USER && entry.id != owner;
        let is_named = |entry: &Entry| is_named_user(entry) || entry.tag == GROUP;
        let group = common(&|entry| is_named_user(entry) || entry.tag == GROUP_OBJ);
        let has_named = self.entries.iter().any(is_named);
        let other = common(&|entry| is_named(entry) || has_named && entry.tag == MASK);
        !(group << 3 | other) & GROUP_AND_OTHERS
    }

    /// Encodes the list.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = VERSION.to_le_bytes().to_vec();
        for entry in &self.entries {
            bytes.extend_from_slice(&entry.tag.to_le_bytes());
            bytes.extend_from_slice(&entry.perm.to_le_bytes());
            bytes.extend_from_slice(&entry.id.to_le_bytes());
        }
        bytes
    }

    fn perm(&mut self, tag: u16) -> Option<&mut u16> {
        self.entries
            .iter_mut()
            .find(|e| e.tag == tag)
            .map(|e| &mut e.perm)
    }

    /// The permissions that the mode's group bits show: the mask, or the owning group's entry in a
    /// list without a mask.
    fn group_class(&mut self) -> Option<&mut u16> {
        let tag = if self.entries.iter().any(|e| e.tag == MASK) {
            MASK
        } else {
            GROUP_OBJ
        };
        self.perm(tag)
    }

    /// Whether a mode can express the whole list.
    pub fn is_mode(&self) -> bool {
        self.entries
            .iter()
            .all(|e| matches!(e.tag, USER_OBJ | GROUP_OBJ | OTHER))
    }

    /// Returns `mode` with the list's permissions.
    pub fn mode(&self, mode: u32) -> u32 {
        let mut list = self.clone();
        let bits = |perm: Option<&mut u16>| u32::from(perm.map_or(0, |p| *p));
        let group = bits(list.group_class());
        let owner = bits(list.perm(USER_OBJ));
        let other = bits(list.perm(OTHER));
        mode & !0o777 | owner << 6 | group << 3 | other
    }

    /// Returns the list as it must be after a `chmod` to `mode`.
    #[must_use]
    pub fn with_mode(mut self, mode: u32) -> Acl {
        let set = |perm: Option<&mut u16>, bits: u32| {
            if let Some(perm) = perm {
                *perm = (bits & 7) as u16;
            }
        };
        set(self.perm(USER_OBJ), mode >> 6);
        set(self.group_class(), mode >> 3);
        set(self.perm(OTHER), mode);
        self
    }

    /// Returns the mode and the access list of a new file in a directory with this default list.
    /// `mode` is the mode that the caller requested, without its umask. Returns no list if the mode
    /// alone grants the same rights.
    #[must_use]
    pub fn inherit(&self, mode: u32) -> (u32, Option<Acl>) {
        let both = mode & (self.mode(0) | !0o777);
        let list = self.clone().with_mode(both);
        (both, (!list.is_mode()).then_some(list))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acl(entries: &[(u16, u16, u32)]) -> Vec<u8> {
        let entries = entries
            .iter()
            .map(|(tag, perm, id)| Entry {
                tag: *tag,
                perm: *perm,
                id: *id,
            })
            .collect();
        Acl { entries }.encode()
    }

    const FULL: &[(u16, u16, u32)] = &[
        (USER_OBJ, 7, NO_ID),
        (USER, 6, 1000),
        (GROUP_OBJ, 5, NO_ID),
        (GROUP, 7, 50),
        (MASK, 6, NO_ID),
        (OTHER, 4, NO_ID),
    ];

    #[test]
    fn a_narrowed_mode_grants_nobody_more() {
        for bits in 0..1 << 15 {
            let perm = |index: u16| bits >> (3 * index) & 7;
            let bytes = acl(&[
                (USER_OBJ, 7, NO_ID),
                (USER, perm(0), 2),
                (GROUP_OBJ, perm(1), NO_ID),
                (GROUP, perm(2), 20),
                (MASK, perm(3), NO_ID),
                (OTHER, perm(4), NO_ID),
            ]);
            let list = Acl::decode(&bytes).unwrap().unwrap();
            let shown = list.mode(0) as u16 & !list.withheld(1);
            let least = |memberships: [&[u32]; 2]| {
                let granted = |uid| memberships.map(|groups| list.grants((1, 10), uid, groups));
                [2, 3].into_iter().flat_map(granted).fold(7, |a, b| a & b)
            };
            assert_eq!(shown >> 3 & 7, least([&[10], &[10, 20]]));
            assert_eq!(shown & 7, least([&[], &[20]]));
        }
    }

    #[test]
    fn access_lists_are_parsed_strictly() {
        let bytes = acl(FULL);
        let list = Acl::decode(&bytes).unwrap().unwrap();
        assert_eq!(list.encode(), bytes);
        assert!(Acl::decode(&bytes[..4]).unwrap().is_none());
        assert!(Acl::decode(&bytes[..bytes.len() - 1]).is_err());
        assert_eq!(Acl::decode(&[1, 0, 0, 0]), Err(FsError::NotSupported));

        for left_out in 0..FULL.len() {
            let mut entries = FULL.to_vec();
            let tag = entries.remove(left_out).0;
            assert_eq!(
                Acl::decode(&acl(&entries)).is_ok(),
                matches!(tag, USER | GROUP),
                "without {tag}"
            );
        }

        let mut disordered = FULL.to_vec();
        disordered.swap(0, 1);
        assert!(Acl::decode(&acl(&disordered)).is_err());
        assert!(
            Acl::decode(&acl(&[
                (USER_OBJ, 8, NO_ID),
                (GROUP_OBJ, 5, NO_ID),
                (OTHER, 4, NO_ID)
            ]))
            .is_err()
        );
    }

    #[test]
    fn the_first_matching_class_decides() {
        let list = Acl::decode(&acl(FULL)).unwrap().unwrap();
        let askers = [
            (1, &[][..]),
            (1000, &[2]),
            (3, &[2]),
            (3, &[2, 50]),
            (3, &[9]),
        ];
        assert_eq!(
            askers.map(|(uid, groups)| list.grants((1, 2), uid, groups)),
            [7, 6, 4, 6, 4]
        );
        assert_eq!(
            askers.map(|(uid, groups)| Acl::of_mode(0o40_105).grants((1, 2), uid, groups)),
            [1, 0, 0, 0, 5]
        );
    }

    #[test]
    fn the_group_bits_are_the_mask() {
        let list = Acl::decode(&acl(FULL)).unwrap().unwrap();
        assert!(!list.is_mode());
        assert_eq!(list.mode(0o102_000), 0o102_764);
        let changed = list.clone().with_mode(0o640);
        assert_eq!(changed.mode(0), 0o640);
        assert_eq!(
            changed.entries[2].perm, 5,
            "the owning group's own entry stays"
        );

        let plain = Acl::decode(&acl(&[
            (USER_OBJ, 7, NO_ID),
            (GROUP_OBJ, 5, NO_ID),
            (OTHER, 1, NO_ID),
        ]))
        .unwrap()
        .unwrap();
        assert!(plain.is_mode());
        assert_eq!(plain.with_mode(0o640).mode(0), 0o640);
    }

    #[test]
    fn mode_and_default_acl_limit_new_files() {
        let list = Acl::decode(&acl(FULL)).unwrap().unwrap();
        let (mode, inherited) = list.inherit(0o100_666);
        assert_eq!(mode, 0o100_664);
        let inherited = inherited.unwrap();
        assert_eq!(inherited.mode(0), 0o664);
        assert_eq!(
            inherited.entries[1].perm, 6,
            "named entries are inherited as they are"
        );

        let plain = Acl::decode(&acl(&[
            (USER_OBJ, 7, NO_ID),
            (GROUP_OBJ, 5, NO_ID),
            (OTHER, 0, NO_ID),
        ]))
        .unwrap()
        .unwrap();
        assert_eq!(plain.inherit(0o100_666), (0o100_640, None));
    }
}
