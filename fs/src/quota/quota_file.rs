//! The inode whose tree has the accounts. One write changes an account with all its shares.
//!
//! The tree stores these types, so their fields never change.

use crate::charges::{Amount, DEPTH_MAX, Who};
use crate::error::{FsError, Result};
use crate::ops::{FileSystem, Locks, Work};
use crate::store::btree;
use crate::store::continuity::Continuity;
use crate::store::inode::{FileKind, Ino, Inode, Parent, QUOTA_FILE};
use crate::store::transaction::Duty;
use crate::upkeep::check::damage;
use crate::upkeep::repair::IsWhole;
use cluster::config::{Life, SnapshotPoint};
use cluster::{BoxFuture, Incarnation, NodeId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sld::{After, FlushTarget, Mode};

/// The class of the keys of slots.
const SLOTS: u64 = 3 << 32;
/// The slot of this node calls for a count, although no daemon has died.
const NOBODY: NodeId = NodeId(0);

/// The limits of an account.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limit {
    /// The limit on blocks, if there is one.
    pub blocks: Option<u64>,
    /// The limit on files, if there is one.
    pub files: Option<u64>,
}

/// The directory of a project.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Project {
    /// The directory.
    pub dir: Ino,
    /// Tells the directory from a later inode with the same number.
    pub generation: u64,
    /// The project around it, which pays for its inodes too.
    pub parent: u32,
    /// Whether the administrator has removed it, so that its inodes return to the project around
    /// it.
    pub is_dissolved: bool,
    /// Whether all inodes below the directory name the right project.
    pub is_marked: bool,
}

/// The limits and the use of a user, a group or a project.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    /// Its own limits, if the administrator has set some.
    pub limit: Option<Limit>,
    /// Its use, as far as the nodes have settled it.
    pub used: Amount,
    /// How much each node may add to that.
    pub(super) shares: Vec<(Life, Amount)>,
    /// The part of the use that has changed after the snapshot point of a count.
    pub(super) recent: (SnapshotPoint, Amount),
    /// The directory, if the account is that of a project below the root.
    pub project: Option<Project>,
}

/// The quota file under its token.
pub(super) struct QuotaFile<'a> {
    work: Work<'a>,
    inode: Inode,
    /// It has begun when this node got the token.
    pub(super) continuity: Continuity,
}

impl FileSystem {
    /// Makes a quota file that calls for a count. A snapshot point must then switch it on.
    pub fn make_quota_file(&self) -> BoxFuture<'_, Result<Ino>> {
        Box::pin(async move {
            let mut work = self.begin_for(Duty::Bare, &mut Locks::new([])).await?;
            let ino = Ino(work
                .tx
                .alloc(Some(self.root().block()), 1)
                .await?
                .start
                .pack());
            let _adopted = self.disk().adopt(ino.object());
            let mut quota_file = QuotaFile {
                work,
                inode: self.empty_quota_file(ino),
                continuity: Continuity::begin(self.disk()),
            };
            quota_file.call_for_count().await?;
            quota_file.save().await.map(|()| ino)
        })
    }

    fn empty_quota_file(&self, ino: Ino) -> Inode {
        // The check expects nothing of the values in the tree of a link.
        let mut inode = Inode::new(
            ino,
            self.next_generation(),
            FileKind::Symlink.mode_bits(),
            0,
            0,
            self.now(),
        );
        inode.flags = QUOTA_FILE;
        inode.add_record(
            Parent {
                dir: ino.0,
                hash: 0,
                seq: 0,
            },
            b"quotas",
        );
        inode.make_tree();
        inode
    }

    /// Replaces the damaged blocks of the quota file by empty ones. A count restores the use of
    /// their accounts, and `lost_limits` stands in for the limits.
    pub(crate) async fn mend_quota_file(&self, ino: Ino, is_whole: IsWhole<'_>) -> Result<()> {
        loop {
            let mut work = self
                .begin_for(
                    Duty::Bare,
                    &mut Locks::new([(ino.object(), Mode::Exclusive)]),
                )
                .await?;
            let loaded = match damage(self.load(work.tx.source(), ino).await)? {
                Err(error @ FsError::TooNew(_)) => return Err(error),
                loaded => loaded.ok(),
            };
            let flags = self
                .flags_for_damage(work.tx.source(), loaded.as_ref())
                .await?;
            let mut inode = loaded.unwrap_or_else(|| self.empty_quota_file(ino));

            // New flags get a commit of their own, so that the empty blocks come after them.
            let mut is_done = false;
            if inode.flags & flags == flags {
                let after = After::Block(ino.block());
                is_done = btree::mend(&mut work.tx, &mut inode, after).await? == 0;
            }
            inode.flags |= flags;
            inode.write(&mut work.tx, &[]);
            if !is_whole() {
                return Err(FsError::Again);
            }

            work.commit().await?;
            if is_done {
                return Ok(());
            }
        }
    }

    pub(super) async fn flush_quota_file(
        &self,
        quota_file: Ino,
        continuity: Continuity,
    ) -> Result<()> {
        self.disk()
            .flush_quietly(&[FlushTarget::Object(quota_file.object())])
            .await?;
        continuity.check(self.disk())
    }
}

impl<'a> QuotaFile<'a> {
    pub(super) async fn open(fs: &'a FileSystem, mode: Mode) -> Result<Self> {
        let ino = Ino(fs
            .disk()
            .snapshots()
            .quota_file
            .ok_or(FsError::Invalid("the file system has no quotas"))?);
        let mut locks = Locks::new([(ino.object(), mode)]);
        let mut work = if mode == Mode::Shared {
            fs.begin_read(&mut locks).await?
        } else {
            fs.begin(&mut locks).await?
        };
        work.tx.set_duty(Duty::Bare);

        let continuity = Continuity::begin(fs.disk());
        let inode = fs.load(work.tx.source(), ino).await?;
        // After a revert, the number may belong to a user's file.
        if !inode.is_quota_file() {
            return Err(FsError::Stale);
        }
        Ok(QuotaFile {
            work,
            inode,
            continuity,
        })
    }

    fn decode<T: DeserializeOwned>(&self, value: &[u8]) -> Result<T> {
        postcard::from_bytes(value).map_err(|_| {
            FsError::corrupt(
                self.inode.ino.block(),
                "an account of the quotas is damaged",
            )
        })
    }

    async fn get<T: DeserializeOwned + Default>(&self, key: u64) -> Result<T> {
        btree::get(self.work.tx.source(), &self.inode, key)
            .await?
            .map_or_else(|| Ok(T::default()), |value| self.decode(&value))
    }

    async fn put<T: Serialize + DeserializeOwned + Default + PartialEq + Sync>(
        &mut self,
        key: u64,
        value: &T,
    ) -> Result<()> {
        if self.get::<T>(key).await.as_ref() == Ok(value) {
            return Ok(());
        }
        if *value == T::default() {
            btree::remove(&mut self.work.tx, &mut self.inode, key, &[]).await?;
        } else {
            let value = postcard::to_vec(value).map_err(|_| FsError::TooBig)?;
            btree::insert(&mut self.work.tx, &mut self.inode, key, &value, 0, &[]).await?;
        }
        self.inode.write(&mut self.work.tx, &[]);
        Ok(())
    }

    pub(super) fn has_flag(&self, flag: u32) -> bool {
        self.inode.flags & flag != 0
    }

    pub(super) fn clear_flag(&mut self, flag: u32) {
        if self.has_flag(flag) {
            self.inode.flags &= !flag;
            self.inode.write(&mut self.work.tx, &[]);
        }
    }

    pub(super) async fn account(&self, who: Who) -> Result<Account> {
        self.get(who.key()).await
    }

    pub(super) async fn set(&mut self, who: Who, account: &Account) -> Result<()> {
        self.put(who.key(), account).await
    }

    pub(super) async fn accounts(&self) -> Result<Vec<(Who, Account)>> {
        let all = btree::range(self.work.tx.source(), &self.inode, 0, usize::MAX).await?;
        let accounts = all
            .into_iter()
            .filter_map(|(key, value)| Some((Who::of_key(key)?, value)));
        accounts
            .map(|(who, value)| Ok((who, self.decode(&value)?)))
            .collect()
    }

    /// The limits that bind an account.
    pub(super) async fn limit_of(&self, who: Who, account: &Account) -> Result<Limit> {
        let limit = match (who, account.limit) {
            (Who::User(1..), None) => self.account(Who::User(Who::EVERY)).await?.limit,
            (Who::Group(1..), None) => self.account(Who::Group(Who::EVERY)).await?.limit,
            (_, own) => own,
        };
        Ok(limit.unwrap_or_default())
    }

    /// The account of a project, and those of the projects around it.
    pub(super) async fn chain(&self, mut project: u32) -> Result<Vec<(Who, Account)>> {
        let mut chain = Vec::new();
        while chain.len() <= DEPTH_MAX {
            let account = self.account(Who::Project(project)).await?;
            let parent = account.project.unwrap_or_default().parent;
            chain.push((Who::Project(project), account));
            if project == 0 {
                return Ok(chain);
            }
            project = parent;
        }

        Err(FsError::corrupt(
            self.inode.ino.block(),
            "the projects of the quotas form a cycle",
        ))
    }

    pub(super) async fn slots(&self) -> Result<Vec<Life>> {
        let mut slots = Vec::new();
        for (key, value) in
            btree::range(self.work.tx.source(), &self.inode, SLOTS, usize::MAX).await?
        {
            for incarnation in self.decode::<Vec<Incarnation>>(&value)? {
                slots.push(Life(NodeId(key as u32), incarnation));
            }
        }
        Ok(slots)
    }

    pub(super) async fn set_slot(&mut self, Life(node, own): Life, is_open: bool) -> Result<()> {
        let key = SLOTS | u64::from(node.0);
        let mut slots: Vec<Incarnation> = self.get(key).await?;
        slots.retain(|other| *other != own);
        if is_open {
            // The newest of the dead incarnations stands for all.
            slots = slots.into_iter().max().into_iter().chain([own]).collect();
        }
        self.put(key, &slots).await
    }

    pub(super) async fn call_for_count(&mut self) -> Result<()> {
        let last = self
            .slots()
            .await?
            .into_iter()
            .filter(|slot| slot.0 == NOBODY)
            .max()
            .map_or(0, |slot| slot.1.0);
        self.set_slot(Life(NOBODY, Incarnation(last + 1)), true)
            .await
    }

    /// Commits the changes, and returns the token.
    pub(super) async fn commit(self) -> Result<()> {
        self.work.commit_expendable().await.map(drop)
    }

    /// Commits the changes, and makes the quota file durable.
    pub(super) async fn save(self) -> Result<()> {
        let fs = self.work.fs;
        let ino = self.ino();
        let continuity = self.continuity;
        self.commit().await?;
        fs.flush_quota_file(ino, continuity).await
    }

    pub(super) fn ino(&self) -> Ino {
        self.inode.ino
    }
}
