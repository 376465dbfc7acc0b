//! Reads the accounts for ordinary users and for monitors, and decides what each of them sees.
//!
//! Invariants:
//! - A reading recalls no share, and costs an absent node none of its changes.
//! - A user sees the name of a directory only if it is theirs, or if they could find it by listing.
//!
//! Excludes: how long readers share one reading (the daemon).

use crate::space::SpaceTopic;
use crate::space::quotas::status_of;
use cluster::VecSet;
use cluster::config::LimitKind;
use failure::{Context, Outcome};
use fs::acl::{self, Acl};
use fs::{FileSystem, FsError};
use reports::quotas::{QuotaList, QuotaStatus, Subject};
use reports::status::SCHEMA_VERSION;
use reports::volumes::is_removed;
use sld::Purpose;
use std::collections::{BTreeMap, BTreeSet};

const READ: u16 = 4;
const ENTER: u16 = 1;
/// No file and no entry of an access list can have this user.
const STRANGER: u32 = u32::MAX;

/// A directory with a quota, or one on the way to it.
#[derive(Debug)]
struct Directory {
    parent: u64,
    /// Its user and its group.
    owners: (u32, u32),
    acl: Acl,
}

/// Whether a user who may enter a directory may also know its path.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PathView {
    Shown,
    Hidden,
}

/// The accounts of a file system, as far as the nodes had settled them at one moment.
#[derive(Debug, Default)]
pub struct Accounts {
    all: BTreeMap<Subject, QuotaStatus>,
    is_counting: bool,
    /// The kinds of limits that a repair has dropped.
    pub lost_limits: VecSet<LimitKind>,
    /// The inode number of the root directory.
    root: u64,
    /// The directories with quotas and all their ancestors, by their inode numbers.
    directories: BTreeMap<u64, Directory>,
}

impl SpaceTopic {
    /// Reads the accounts of a file system.
    pub async fn read_accounts(&self, name: &str) -> Outcome<Accounts> {
        let what = || "cannot read the accounts".to_owned();
        let (_, fs) = self.mounts.filesystem(name).await?;
        let fs = fs.for_purpose(Purpose::LookUp);
        let is_counting = fs.has_quotas() && self.needs_count(&fs).await.context(what)?;
        let mut accounts = Accounts {
            is_counting,
            lost_limits: fs.lost_limits().await.context(what)?,
            root: fs.number_of(fs.root()),
            ..Accounts::default()
        };
        for (who, account) in fs.accounts().await.context(what)? {
            let Some(status) = status_of(&fs, who, &account).await else {
                continue;
            };
            if let Some(dir) = accounts.directory_of(status.subject) {
                // No user sees a directory whose ancestors are unknown.
                let _ = accounts.read_with_ancestors(&fs, dir).await;
            }
            accounts.all.insert(status.subject, status);
        }

        Ok(accounts)
    }
}

impl Accounts {
    /// The inode number of an account's directory. Users and groups have none.
    fn directory_of(&self, subject: Subject) -> Option<u64> {
        match subject {
            Subject::Root => Some(self.root),
            Subject::Directory(dir) => Some(dir),
            Subject::User(_) | Subject::Group(_) => None,
        }
    }

    /// Records the owners, permissions and parent of the directory `at` and of each directory above
    /// it. It stops at the first one that is recorded already.
    async fn read_with_ancestors(&mut self, fs: &FileSystem, mut at: u64) -> fs::Result<()> {
        while !self.directories.contains_key(&at) {
            let ino = fs.inode_with(at);
            let found = fs.attributes(ino).await?;
            let acl = match fs.get_xattr(ino, acl::ACCESS).await {
                Err(FsError::NoData) => None,
                stored => Acl::decode(&stored?)?,
            };
            let parent = if at == self.root {
                at
            } else {
                fs.number_of(fs.lookup(ino, b"..").await?.ino)
            };
            let acl = acl.unwrap_or_else(|| Acl::of_mode(found.mode));

            self.directories.insert(
                at,
                Directory {
                    parent,
                    owners: (found.uid, found.gid),
                    acl,
                },
            );
            at = parent;
        }
        Ok(())
    }

    /// Decides whether a user may know the path of a directory. They may if they can list all its
    /// ancestors, or if it belongs to them or to one of their groups.
    ///
    /// Returns `None` if they may not enter the directory or one of its ancestors, or if one of
    /// these is unknown.
    fn path_view(&self, dir: u64, uid: u32, groups: &[u32]) -> Option<PathView> {
        let (owner, group) = self.directories.get(&dir)?.owners;
        let is_theirs = owner == uid || groups.contains(&group);
        let mut can_list_ancestors = true;
        let mut at = dir;

        // The walk to the root is bounded, because renames during the reading can make the parents
        // form a cycle.
        for _ in 0..self.directories.len() {
            let directory = self.directories.get(&at)?;
            let granted = directory.acl.grants(directory.owners, uid, groups);
            if granted & ENTER == 0 {
                return None;
            }
            if at != dir && granted & READ == 0 {
                can_list_ancestors = false;
            }

            if at == self.root {
                return Some(if can_list_ancestors || is_theirs {
                    PathView::Shown
                } else {
                    PathView::Hidden
                });
            }
            at = directory.parent;
        }

        None
    }

    /// The account of a user or a group; `subject` is `Subject::User` or `Subject::Group`. One that
    /// has no account yet gets the limit that applies to all, unless it is root.
    fn of_person(&self, subject: fn(Option<u32>) -> Subject, id: u32) -> Option<QuotaStatus> {
        let find = |wanted| self.all.get(&wanted).cloned();
        let is_root = id == 0;
        let common = || {
            find(subject(None))
                .filter(|_| !is_root)
                .map(|common| QuotaStatus {
                    subject: subject(Some(id)),
                    ..common
                })
        };
        find(subject(Some(id))).or_else(common)
    }

    /// The accounts that a user may see: their own, those of their groups, and those of the
    /// directories that they may enter. Without a mount, they can enter none.
    ///
    /// `only` selects one account. A directory whose path the user may not know appears only if it
    /// is selected, and then without its path.
    pub fn of_user(
        &self,
        uid: u32,
        groups: &[u32],
        is_mounted: bool,
        only: Option<Subject>,
    ) -> QuotaList {
        let only = only.map(|only| {
            if only == Subject::Directory(self.root) {
                Subject::Root
            } else {
                only
            }
        });
        let of_directory = |account: &QuotaStatus| {
            let dir = self.directory_of(account.subject).filter(|_| is_mounted)?;
            let shows_path = self.path_view(dir, uid, groups)? == PathView::Shown;
            (shows_path || only.is_some()).then(|| QuotaStatus {
                path: account.path.clone().filter(|_| shows_path),
                ..account.clone()
            })
        };

        let mut accounts = Vec::from_iter(self.all.values().filter_map(of_directory));
        accounts.extend(self.of_person(Subject::User, uid));
        for group in BTreeSet::from_iter(groups.iter().copied()) {
            accounts.extend(self.of_person(Subject::Group, group));
        }
        accounts.retain(|account| only.is_none_or(|only| only == account.subject));

        QuotaList {
            schema_version: SCHEMA_VERSION,
            accounts,
            is_counting: self.is_counting,
        }
    }

    /// The path of a directory, if a user without any rights of their own could find and enter it.
    pub fn public_path(&self, subject: Subject) -> Option<String> {
        let dir = self.directory_of(subject)?;
        let is_public = self.path_view(dir, STRANGER, &[])? == PathView::Shown;
        self.all.get(&subject)?.path.clone().filter(|_| is_public)
    }

    /// The path of a directory, which only root may know.
    pub fn path_of(&self, subject: Subject) -> Option<&str> {
        self.all.get(&subject)?.path.as_deref()
    }

    /// The accounts of the directories, with their paths.
    pub fn directories(&self) -> Vec<QuotaStatus> {
        self.all
            .values()
            .filter(|account| matches!(account.subject, Subject::Directory(_)))
            .cloned()
            .collect()
    }

    /// The accounts that are nearest to their limits, without their paths. The fullest comes first.
    pub fn fullest(&self, count: usize) -> Vec<QuotaStatus> {
        let fullness =
            |account: &QuotaStatus| account.fullness().into_iter().flatten().reduce(f64::max);
        let mut limited = Vec::new();
        for account in self.all.values() {
            let is_of_removed_volume = account.path.as_deref().is_some_and(is_removed);
            if !is_of_removed_volume && let Some(fullness) = fullness(account) {
                limited.push((fullness, account));
            }
        }
        limited.sort_by(|(one, _), (other, _)| other.total_cmp(one));
        limited.truncate(count);

        let without_path = |account: &QuotaStatus| QuotaStatus {
            path: None,
            ..account.clone()
        };
        limited
            .into_iter()
            .map(|(_, account)| without_path(account))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::Subject::{Directory as Dir, Group, Root, User};
    use super::*;

    /// Directory 1 is the root. Only user 7 may list 2, and only user 8 may enter 5.
    fn accounts() -> Accounts {
        let tree = [
            (1, 1, 0, 0o755),
            (2, 1, 7, 0o711),
            (3, 2, 8, 0o755),
            (4, 2, 0, 0o755),
            (5, 1, 8, 0o700),
            (6, 5, 9, 0o777),
        ];

        let directory = |(ino, parent, owner, mode)| {
            (
                ino,
                Directory {
                    parent,
                    owners: (owner, 0),
                    acl: Acl::of_mode(mode),
                },
            )
        };

        let subjects = [
            Root,
            Dir(3),
            Dir(4),
            Dir(5),
            Dir(6),
            User(Some(7)),
            User(Some(8)),
            User(None),
            Group(Some(20)),
            Group(Some(21)),
        ];

        let account = |(subject, files)| {
            let limit_files = (subject != Root).then_some(10);
            (
                subject,
                QuotaStatus {
                    subject,
                    path: Some("/path".into()),
                    used_bytes: 0,
                    limit_bytes: None,
                    files,
                    limit_files,
                },
            )
        };

        let all = subjects.into_iter().zip(0..).map(account).collect();
        Accounts {
            all,
            is_counting: false,
            lost_limits: VecSet::new(),
            root: 1,
            directories: tree.map(directory).into(),
        }
    }

    fn subjects(accounts: &[QuotaStatus]) -> Vec<Subject> {
        accounts.iter().map(|account| account.subject).collect()
    }

    #[test]
    fn users_see_only_their_own_accounts() {
        let seen = |uid, groups, is_mounted, only| {
            accounts().of_user(uid, groups, is_mounted, only).accounts
        };
        assert_eq!(
            subjects(&seen(7, &[20, 20], true, None)),
            [Root, Dir(3), Dir(4), User(Some(7)), Group(Some(20))]
        );
        assert_eq!(
            subjects(&seen(8, &[22], true, None)),
            [Root, Dir(3), Dir(5), Dir(6), User(Some(8))]
        );
        assert_eq!(subjects(&seen(9, &[], true, None)), [Root, User(Some(9))]);
        assert_eq!(subjects(&seen(8, &[], false, None)), [User(Some(8))]);
        assert_eq!(subjects(&seen(9, &[], true, Some(Dir(1)))), [Root]);
        assert_eq!(seen(9, &[], true, Some(Dir(4)))[0].path, None);
        assert!(
            [Dir(6), User(Some(7)), User(None), Group(Some(20))]
                .into_iter()
                .all(|other| seen(9, &[], true, Some(other)).is_empty())
        );
    }

    #[test]
    fn removed_volumes_raise_no_alert() {
        let mut accounts = accounts();
        accounts.all.get_mut(&Dir(6)).unwrap().path = Some("/volumes/.removed-1-2-db/data".into());
        assert!(!subjects(&accounts.fullest(99)).contains(&Dir(6)));
    }

    #[test]
    fn monitors_see_the_fullest_without_names() {
        let fullest = accounts().fullest(4);
        assert_eq!(
            subjects(&fullest),
            [
                Group(Some(21)),
                Group(Some(20)),
                User(Some(8)),
                User(Some(7))
            ]
        );

        assert!(
            fullest.iter().all(|account| account.path.is_none())
                && accounts().fullest(99).len() == 8
        );
    }
}
