//! Drops the damaged parts of archives, and of removed inodes. The live file stays as it is. Finds
//! the archives of damaged inodes, so that their snapshots outlive them.

use super::IsWhole;
use super::inodes::commit;
use crate::error::{FsError, Result};
use crate::ops::{FileSystem, Locks, load_even_removed};
use crate::store::archive::{Archive, PORTION, Record, RepairMark};
use crate::store::btree;
use crate::store::format::Time;
use crate::store::inode::{Age, FileKind, Ino, Inode};
use crate::store::sweep::Changed;
use crate::store::transaction::{Duty, Source, Transaction, read_each};
use crate::upkeep::check::{Progress, claim, damage};
use cluster::BlockNo;
use sld::{After, Block, Extent, Kind, Mode, Tag, each_tag};
use std::collections::{BTreeMap, BTreeSet};

/// The archive of a damaged inode. Of several, the greatest is the right one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Past {
    pub(super) generation: u64,
    level: u8,
    root: BlockNo,
}

impl Past {
    fn decode(ino: Ino, root: BlockNo, bytes: &Block) -> Option<Past> {
        let generation = btree::generation_of(bytes, root)?;
        let owner = Inode::new(
            ino,
            generation,
            FileKind::File.mode_bits(),
            0,
            0,
            Time::default(),
        );

        // The other nodes are too large for a root.
        Some(Past {
            generation,
            level: btree::decode_block(bytes, root, &Archive::empty(&owner, root))
                .ok()?
                .level(),
            root,
        })
    }

    /// Gives the archive to the inode that replaces its owner. A tag knows only the low half of a
    /// generation.
    pub(super) fn pass_to(self, inode: &mut Inode) {
        if [self.generation, u64::from(self.generation as u32)].contains(&inode.generation) {
            inode.generation = self.generation;
            inode.age.archive = Some(self.root);
        }
    }
}

impl FileSystem {
    /// Finds the archives of damaged inodes by their tags.
    pub(super) async fn search_archives(
        &self,
        inodes: &BTreeSet<Ino>,
        progress: Progress<'_>,
    ) -> Result<BTreeMap<Ino, Past>> {
        let mut found = BTreeMap::new();
        let mut all = Changed::after(self.disk(), 0);
        while !inodes.is_empty()
            && !self.disk().snapshots().all.is_empty()
            && let Some(batch) = all.next(self.disk()).await?
        {
            let (done, total) = all.progress();
            progress("searching for snapshots", done, total);
            let may_be_root = |tag: &Tag| {
                (tag.kind, tag.offset) == (Kind::Archive, 0) && inodes.contains(&Ino(tag.owner))
            };
            for (block, tag) in batch.into_iter().filter(|(_, tag)| may_be_root(tag)) {
                let read = read_each(self.disk(), &[block])
                    .await?
                    .into_iter()
                    .flatten()
                    .next();
                if let Some(past) =
                    read.and_then(|read| Past::decode(Ino(tag.owner), block, &read.data))
                {
                    found
                        .entry(Ino(tag.owner))
                        .and_modify(|best| *best = past.max(*best))
                        .or_insert(past);
                }
            }
        }

        Ok(found)
    }

    pub(super) async fn is_removed(&self, ino: Ino) -> bool {
        let Ok(_tokens) = self.tokens(&[(ino.object(), Mode::Shared)]).await else {
            return false;
        };
        load_even_removed(Source::disk(self.disk()), ino)
            .await
            .is_ok_and(|inode| inode.age.until.is_some())
    }

    pub(super) async fn mend_archive(&self, ino: Ino, is_whole: IsWhole<'_>) -> Result<()> {
        self.mark_repair(ino, RepairMark::Gap).await?;

        let mut next = Some(0);
        while let Some(from) = next {
            let mut work = self
                .begin_for(
                    Duty::Bare,
                    &mut Locks::new([(ino.object(), Mode::Exclusive)]),
                )
                .await?;
            let inode = load_even_removed(work.tx.source(), ino).await?;
            next = match damage(Archive::of(work.tx.source(), &inode).await)? {
                Ok(Some(archive)) => {
                    self.mend_records(&mut work.tx, &inode, archive, from)
                        .await?
                }
                Ok(None) => None,
                Err(_) => {
                    let mut inode = inode;
                    inode.age.archive = None;
                    self.note_lost_past(&mut inode);
                    inode.write(&mut work.tx, &[]);
                    None
                }
            };
            commit(work, is_whole).await?;
        }

        // The damage may have lain just where the mark belongs.
        self.mark_repair(ino, RepairMark::Gap).await?;
        self.give_up_removed(ino, is_whole).await
    }

    /// Returns the key at which the repair continues.
    async fn mend_records(
        &self,
        tx: &mut Transaction<'_>,
        inode: &Inode,
        mut archive: Archive,
        from: u64,
    ) -> Result<Option<u64>> {
        if from == 0 && btree::mend(tx, &mut archive, After::Block(inode.ino.block())).await? > 0 {
            return Ok(Some(0));
        }

        self.show_in_tags(inode.ino).await?;
        let values = btree::range(tx.source(), &archive, from, PORTION).await?;
        for (key, value) in &values {
            let is_sound = match Record::decode(*key, value).map(|record| record.owned(inode.ino)) {
                Some(Some((blocks, tag))) => self.may_have_tags(blocks, tag).await?,
                decoded => decoded.is_some(),
            };
            if !is_sound {
                btree::remove(tx, &mut archive, *key, &[]).await?;
            }
        }

        Ok(values.last().and_then(|(key, _)| key.checked_add(1)))
    }

    /// Whether no tag contradicts a record. A lost one must not cost the record's other blocks.
    async fn may_have_tags(&self, blocks: Extent, first: Tag) -> Result<bool> {
        let read = each_tag(self.disk(), blocks).await;
        let Ok(tags) = damage(read.map_err(FsError::from))? else {
            return Ok(false);
        };
        let fits =
            |(tag, n): (&Option<Tag>, u32)| tag.is_none_or(|tag| claim(tag) == claim(first.nth(n)));
        Ok(tags.len() == blocks.len as usize && tags.iter().zip(0..).all(fits))
    }

    /// Empties a removed inode whose own structures are damaged. Its snapshots then find no version
    /// of it, and report that.
    async fn give_up_removed(&self, ino: Ino, is_whole: IsWhole<'_>) -> Result<()> {
        if !self.is_removed(ino).await || damage(self.require_whole(ino, u32::MAX).await)?.is_ok() {
            return Ok(());
        }

        let mut work = self
            .begin_for(
                Duty::Bare,
                &mut Locks::new([(ino.object(), Mode::Exclusive)]),
            )
            .await?;
        let old = load_even_removed(work.tx.source(), ino).await?;
        let age = Age {
            since: old.age.until.ok_or(FsError::Stale)?,
            ..old.age
        };
        let mut empty = Inode {
            age,
            project: old.project,
            ..Inode::new(ino, old.generation, old.mode, old.uid, old.gid, old.ctime)
        };
        self.note_lost_past(&mut empty);
        empty.write(&mut work.tx, &[]);
        commit(work, is_whole).await
    }
}
