//! The first pass of a check: finds suspects without tokens, and without a map of the file system.
//!
//! Each inode has an account in a table of limited size, which it may share with others. One side
//! of a fact adds the fact's hash to the account, and the other side subtracts it. An account that
//! does not end at zero makes its inodes suspects. Sharing only adds suspects. A difference stays
//! unnoticed with a probability of 2⁻⁶⁴.

use super::snapshot_gaps::SnapshotGaps;
use super::walk::{Walk, claim, peek, way_up};
use super::{ISSUES_MAX, Report, damage};
use crate::error::Result;
use crate::ops::FileSystem;
use crate::store::inode::{FileKind, Ino, Inode, Parent};
use crate::store::sweep::{Sizes, owners_in};
use crate::upkeep::frozen::Frozen;
use cluster::BlockNo;
use lru::LruCache;
use sld::{Disk, Kind, Tag};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::num::NonZeroUsize;

/// Maximum number of accounts: 32 MiB.
const ACCOUNTS_MAX: u64 = 1 << 22;
/// Maximum number of directories that the survey remembers as already followed upwards.
const FOLLOWED_MAX: NonZeroUsize = NonZeroUsize::new(1 << 16).unwrap();

fn hash(fact: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(fact)
}

pub(super) struct Accounts(Vec<u64>);

impl Accounts {
    pub(super) fn new(count: u64) -> Self {
        Accounts(vec![0; count.clamp(1, ACCOUNTS_MAX) as usize])
    }

    fn place(&self, ino: Ino) -> usize {
        (hash(ino) % self.0.len() as u64) as usize
    }

    fn add(&mut self, ino: Ino, amount: u64) {
        let place = self.place(ino);
        self.0[place] = self.0[place].wrapping_add(amount);
    }

    /// Books one side of a name, for both the directory and the inode. The two amounts differ,
    /// since the account may be shared.
    fn add_name(
        &mut self,
        record: Parent,
        (ino, generation, kind): (Ino, u64, FileKind),
        sign: i64,
    ) {
        let fact = hash((record, ino, generation, kind));
        self.add(ino, fact.wrapping_mul(sign as u64));
        self.add(Ino(record.dir), hash(fact).wrapping_mul(sign as u64));
    }

    fn suspect(&mut self, ino: Ino) {
        self.add(ino, hash(ino) | 1);
    }

    pub(super) fn is_suspect(&self, ino: Ino) -> bool {
        self.0[self.place(ino)] != 0
    }
}

pub(super) struct Survey<'a> {
    fs: &'a FileSystem,
    disk: Frozen,
    sizes: Sizes,
    accounts: Accounts,
    followed: LruCache<Ino, ()>,
}

impl<'a> Survey<'a> {
    pub(super) fn new(fs: &'a FileSystem) -> Self {
        let sizes = Sizes::of(fs.disk());
        let accounts = Accounts::new(sizes.blocks());
        Survey {
            fs,
            disk: Frozen::new(fs.shared_disk()),
            sizes,
            accounts,
            followed: LruCache::sparse(FOLLOWED_MAX),
        }
    }

    /// Books a batch of tags, and the inodes among them. Calls `tell` while a large inode takes
    /// time.
    pub(super) async fn add(
        &mut self,
        batch: &[(BlockNo, Tag)],
        report: &mut Report,
        tell: &mut (dyn FnMut() + Send),
    ) -> Result<()> {
        report.blocks_used += batch.len() as u64;
        self.disk.preload(&owners_in(batch)).await;
        let superblock = self.fs.first_block();
        for (block, tag) in batch.iter().filter(|(block, _)| *block != superblock) {
            if !matches!(tag.kind, Kind::Inode | Kind::Removed) {
                self.accounts
                    .add(Ino(tag.owner), hash((*block, claim(*tag))).wrapping_neg());
            } else if let Ok(inode) = damage(peek(&self.disk, Ino(block.pack())).await)? {
                self.add_inode(&inode, report, tell).await?;
            } else {
                self.accounts.suspect(Ino(block.pack()));
            }
        }

        Ok(())
    }

    async fn add_inode(
        &mut self,
        inode: &Inode,
        report: &mut Report,
        tell: &mut (dyn FnMut() + Send),
    ) -> Result<()> {
        let ino = inode.ino;
        let mut walk = Walk::new(inode, self.fs.hash);
        let is_live = inode.age.until.is_none() && !inode.is_quota_file();
        let mut is_suspect =
            is_live && (inode.is_orphan() || (inode.is_directory() && inode.links > 1));
        let mut gaps = SnapshotGaps::new(inode, self.fs.disk().snapshots());
        while let Some(part) = walk.next(&self.disk).await? {
            for record in &part.kept {
                gaps.add(record);
            }
            is_suspect |= !part.problems.is_empty();
            is_suspect |= part.is_torn && self.fs.disk().awaits_repair();
            for record in part
                .records
                .into_iter()
                .filter(|_| is_live && ino != self.fs.root())
            {
                self.accounts
                    .add_name(record, (ino, inode.generation, inode.kind()), -1);
            }

            report.names += part.names.len() as u64;
            for listed in &part.names {
                for entry in &listed.candidates {
                    self.accounts.add_name(
                        entry.record(ino, listed.hash),
                        (entry.ino, entry.generation, entry.kind),
                        1,
                    );
                }
            }

            for pointer in part.pointers {
                if !self.sizes.contain(pointer.blocks.start, pointer.blocks.len) {
                    is_suspect = true;
                    continue;
                }
                let facts = pointer
                    .blocks
                    .blocks()
                    .zip(0..)
                    .map(|(block, n)| hash((block, claim(pointer.tag.nth(n)))));
                self.accounts.add(ino, facts.fold(0, u64::wrapping_add));
                tokio::task::consume_budget().await;
            }

            if inode.root().is_ok_and(|root| root.level() > 0) {
                tell();
            }
        }

        if report.snapshot_gaps.len() < ISSUES_MAX {
            let snapshots = gaps.confirm(self.fs).await?;
            if !snapshots.is_empty() {
                report.snapshot_gaps.insert(ino, snapshots);
            }
        }
        if is_suspect || walk.miscount().is_some() {
            self.accounts.suspect(ino);
        }
        *if inode.is_directory() {
            &mut report.directories
        } else {
            &mut report.files
        } += u64::from(is_live && !inode.is_orphan());
        if inode.is_directory() && ino != self.fs.root() {
            self.look_for_cycle(inode).await?;
        }
        Ok(())
    }

    /// All facts add up within a cycle of directories, so only the way up reveals it.
    async fn look_for_cycle(&mut self, dir: &Inode) -> Result<()> {
        let way = way_up(&self.disk, dir, |above| {
            above == self.fs.root() || self.followed.get(&above).is_some()
        })
        .await?;
        let is_loop = way
            .last()
            .is_some_and(|(_, top)| way.iter().any(|(ino, _)| ino.0 == top.dir));
        for (ino, _) in way {
            self.followed.put(ino, ());
            if is_loop {
                self.accounts.suspect(ino);
            }
        }

        Ok(())
    }

    /// Ends the survey. Returns `None` if everything adds up.
    pub(super) fn suspects(self) -> Option<Accounts> {
        self.accounts
            .0
            .iter()
            .any(|account| *account != 0)
            .then_some(self.accounts)
    }
}
