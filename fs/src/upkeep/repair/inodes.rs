//! Repairs that change a single inode, entry or superblock.

use super::IsWhole;
use super::archives::Past;
use super::directories::COUNTER_MARGIN;
use crate::error::{FsError, Result};
use crate::ops::{FileSystem, Locks, Work, first_block, xattr};
use crate::store::inode::{
    Age, Body, EMPTIED, FileKind, HAS_ACCESS_ACL, Ino, Inode, MENDED, Parent,
};
use crate::store::sweep::{Sweep, has_lost_tag};
use crate::store::transaction::{Duty, read_each};
use crate::store::{btree, directory, parents};
use crate::upkeep::check::{Name, Progress, damage, possible_size};
use bytes::Bytes;
use cluster::BlockNo;
use sld::{After, Kind, Mode, Tag};
use std::collections::{BTreeMap, BTreeSet};

/// A record that makes an inode its own parent, like the root. The collector moves other inodes
/// with only this record to `lost+found`.
pub(super) fn own_parent(ino: Ino) -> Parent {
    Parent {
        dir: ino.0,
        hash: 0,
        seq: 0,
    }
}

/// Writes an inode, and commits the work unless a copy has gone missing.
pub(super) async fn store(mut work: Work<'_>, inode: &Inode, is_whole: IsWhole<'_>) -> Result<()> {
    inode.write(&mut work.tx, &[]);
    commit(work, is_whole).await
}

pub(super) async fn commit(work: Work<'_>, is_whole: IsWhole<'_>) -> Result<()> {
    if is_whole() {
        work.commit().await.map(drop)
    } else {
        Err(FsError::Again)
    }
}

impl FileSystem {
    /// Begins a change of one inode.
    pub(super) async fn edit(&self, ino: Ino) -> Result<(Work<'_>, Inode)> {
        let work = self
            .begin_for(
                Duty::Repair,
                &mut Locks::new([(ino.object(), Mode::Exclusive)]),
            )
            .await?;
        let inode = self.load(work.tx.source(), ino).await?;
        Ok((work, inode))
    }

    pub(super) async fn rewrite_superblock(&self) -> Result<()> {
        let block = first_block(self.disk())?;
        if self.superblock().hash_key == [0; 16] {
            return Err(FsError::corrupt(block, "the key of the names is lost"));
        }

        let mut work = self
            .begin_for(
                Duty::Repair,
                &mut Locks::new([(self.whole(), Mode::Exclusive)]),
            )
            .await?;
        let tag = Tag {
            kind: Kind::Super,
            ..Tag::default()
        };
        work.tx.write(
            self.whole(),
            block,
            self.superblock().encode(block).into(),
            tag,
            &[],
        );
        work.commit().await.map(drop)
    }

    /// Whether the tag of an inode's block says that it holds no inode. No repair writes one there.
    pub(super) async fn is_tagged_otherwise(&self, ino: Ino) -> bool {
        let tags = self.disk().tags(ino.block(), 1).await.unwrap_or_default();
        tags.iter()
            .any(|tag| !matches!(tag.kind, Kind::Inode | Kind::Removed))
    }

    /// Finds the births of inodes that have lost their tags, in the tags of their data.
    pub(super) async fn search_births(
        &self,
        inodes: BTreeSet<Ino>,
        progress: Progress<'_>,
    ) -> Result<BTreeMap<Ino, u32>> {
        let mut counts = BTreeMap::<Ino, BTreeMap<u32, u64>>::new();
        for ino in inodes {
            if has_lost_tag(self.disk(), ino.block()).await? {
                counts.insert(ino, BTreeMap::new());
            }
        }

        let mut sweep = Sweep::new(self.disk());
        while !counts.is_empty()
            && let Some(batch) = sweep.next(self.disk()).await?
        {
            for (_, tag) in batch.iter().filter(|(_, tag)| tag.kind == Kind::Data) {
                if let Some(births) = counts.get_mut(&Ino(tag.owner)) {
                    *births.entry(tag.birth).or_default() += 1;
                }
            }
            progress("searching for blocks", sweep.swept, sweep.sizes.blocks());
        }

        // A crash may have leaked some blocks of an earlier inode in the same place.
        let mut commonest = BTreeMap::new();
        for (ino, births) in counts {
            if let Some((birth, _)) = births.into_iter().max_by_key(|(_, count)| *count) {
                commonest.insert(ino, birth);
            }
        }
        Ok(commonest)
    }

    /// Replaces a damaged inode by an empty one that belongs to root. The next round fills it. A
    /// directory keeps its name. A file loses it, because its size is unknown, and programs must
    /// not take the rest for the original.
    pub(super) async fn replace_inode(
        &self,
        ino: Ino,
        name: Option<(Ino, &Name)>,
        birth: Option<u32>,
        past: Option<Past>,
        is_whole: IsWhole<'_>,
    ) -> Result<()> {
        let project = match name {
            Some((dir, name)) => self.former_project(dir, name).await?,
            None => 0,
        };
        let mut work = self
            .begin_for(
                Duty::Repair,
                &mut Locks::new([(ino.object(), Mode::Exclusive)]),
            )
            .await?;
        let error = match damage(self.load_tagged(ino).await)? {
            Ok(_) | Err(FsError::Stale) => return Ok(()),
            Err(error) => error,
        };
        let tags = damage(
            self.disk()
                .tags(ino.block(), 1)
                .await
                .map_err(FsError::from),
        )?
        .unwrap_or_default();

        if tags.iter().any(|tag| tag.kind == Kind::Removed) && !matches!(error, FsError::TooNew(_))
        {
            // Only snapshots needed it. They report the empty inode as damage, until it expires.
            let made = self.disk().snapshots().made;
            let age = Age {
                since: made,
                until: Some(made),
                ..Age::default()
            };
            work.tx.set_duty(Duty::Bare);
            let mut empty = Inode {
                age,
                ..Inode::new(ino, 1, FileKind::File.mode_bits(), 0, 0, self.now())
            };
            self.note_lost_place(&mut empty);
            return store(work, &empty, is_whole).await;
        }

        if matches!(error, FsError::TooNew(_)) || tags.iter().any(|tag| tag.kind != Kind::Inode) {
            return Err(error);
        }

        let new = |kind: FileKind, generation, mode| Inode {
            flags: MENDED,
            ..Inode::new(ino, generation, kind.mode_bits() | mode, 0, 0, self.now())
        };

        // The generation distinguishes the file's blocks from those of earlier inodes in this
        // place.
        let generation = name
            .map(|(_, name)| name.entry.generation)
            .or(tags.first().map(|tag| tag.birth.into()))
            .or(birth.map(u64::from));
        let mut inode = new(FileKind::File, generation.ok_or(error)?, 0o600);
        inode.flags |= EMPTIED;
        match name {
            Some((dir, Name { hash, entry })) if entry.kind == FileKind::Directory => {
                inode = new(entry.kind, entry.generation, 0o700);
                inode.project = project;
                inode.add_record(entry.record(dir, *hash), &entry.name);
                raise(
                    &mut inode,
                    entry
                        .generation
                        .max(self.now().as_nanos())
                        .saturating_add(COUNTER_MARGIN),
                );
            }
            _ => inode.add_record(
                own_parent(ino),
                name.map_or(&[], |(_, name)| &name.entry.name),
            ),
        }

        if let Some(past) = past {
            past.pass_to(&mut inode);
        }
        self.note_lost_place(&mut inode);
        store(work, &inode, is_whole).await
    }

    /// The project of a damaged directory: its own, or else that of the directory above it. Its new
    /// files inherit that, and would otherwise escape its quota and its scoped snapshots.
    async fn former_project(&self, above: Ino, Name { entry, .. }: &Name) -> Result<u32> {
        if entry.kind != FileKind::Directory {
            return Ok(0);
        }

        if let Ok(Some(own)) = damage(self.own_project(entry.ino, entry.generation).await)? {
            return Ok(own);
        }
        Ok(damage(self.inode(above).await)?.map_or(0, |above| above.project))
    }

    /// Replaces the damaged root directory by an empty one. The next round fills it.
    pub(super) async fn replace_root(
        &self,
        past: Option<Past>,
        is_whole: IsWhole<'_>,
    ) -> Result<()> {
        let root = self.root();
        let now = self.now();
        let generation = self
            .generation_in_tree(root)
            .await?
            .or(past.map(|past| past.generation))
            .unwrap_or(now.as_nanos())
            .max(1);
        let work = self
            .begin_for(
                Duty::Repair,
                &mut Locks::new([(root.object(), Mode::Exclusive)]),
            )
            .await?;

        match damage(self.load(work.tx.source(), root).await)? {
            Ok(inode) if inode.is_directory() => return Ok(()),
            Err(error @ FsError::TooNew(_)) => return Err(error),
            _ => {}
        }

        let empty = Inode::new(
            root,
            generation,
            FileKind::Directory.mode_bits() | 0o700,
            0,
            0,
            now,
        );
        let mut inode = Inode {
            flags: MENDED,
            links: 1,
            spare: self.superblock().spare(),
            ..empty
        };
        inode.parents.push(own_parent(root));
        if let Some(past) = past {
            past.pass_to(&mut inode);
        }

        raise(&mut inode, now.as_nanos().saturating_add(COUNTER_MARGIN));
        store(work, &inode, is_whole).await
    }

    /// The generation that the blocks of a directory's tree name. Only an inode with this
    /// generation can read them.
    async fn generation_in_tree(&self, dir: Ino) -> Result<Option<u64>> {
        let mut sweep = Sweep::new(self.disk());
        while let Some(batch) = sweep.next(self.disk()).await? {
            for (block, _) in batch
                .into_iter()
                .filter(|(_, tag)| (tag.kind, tag.owner) == (Kind::Directory, dir.0))
            {
                let stored = read_each(self.disk(), &[block]).await?;
                if let Some(generation) = stored
                    .iter()
                    .flatten()
                    .next()
                    .and_then(|read| btree::generation_of(&read.data, block))
                {
                    return Ok(Some(generation));
                }
            }
        }

        Ok(None)
    }

    pub(super) async fn mend_fields(&self, ino: Ino, is_whole: IsWhole<'_>) -> Result<()> {
        let (work, mut inode) = self.edit(ino).await?;
        let source = work.tx.source();
        let was_named = !inode.is_orphan();
        inode.links = inode.parents.len() as u32;
        for block in std::mem::take(&mut inode.overflow) {
            if let Ok(records) =
                damage(parents::overflow(source, &inode, BlockNo::unpack(block)).await)?
            {
                inode.links += records.len() as u32;
                inode.overflow.push(block);
            }
        }

        if was_named && inode.is_orphan() && inode.has_space_for_record() {
            inode.add_record(own_parent(ino), b"");
        }
        if damage(
            xattr::expected_flags(
                source,
                &Inode {
                    attribute_block: 0,
                    ..inode.clone()
                },
            )
            .await,
        )?
        .is_err()
        {
            inode.attributes_inline = Bytes::new();
        }

        if damage(xattr::expected_flags(source, &inode).await)?.is_err() {
            inode.attribute_block = 0;
        }

        let flags = xattr::expected_flags(source, &inode).await?;
        if inode.flags & !flags & HAS_ACCESS_ACL != 0 {
            // The lost access list may have denied what the mode allows.
            inode.mode &= !0o077;
        }

        inode.size = possible_size(&inode);
        inode.flags = flags;
        store(work, &inode, is_whole).await
    }

    pub(super) async fn raise_counter(
        &self,
        dir: Ino,
        seq: u64,
        is_whole: IsWhole<'_>,
    ) -> Result<()> {
        let (work, mut inode) = self.edit(dir).await?;
        raise(&mut inode, seq);
        store(work, &inode, is_whole).await
    }

    /// Removes an entry if it is unchanged. Its inode keeps the parent record, so the collector
    /// never frees it.
    pub(super) async fn remove_entry(
        &self,
        dir: Ino,
        Name { hash, entry }: &Name,
        is_whole: IsWhole<'_>,
    ) -> Result<()> {
        let mut work = self
            .begin_for(
                Duty::Repair,
                &mut Locks::new([(dir.object(), Mode::Exclusive)]),
            )
            .await?;
        let inode = work.load_dir(dir).await?.clone();
        let (mut bucket, leaf) = directory::bucket(work.tx.source(), &inode, *hash).await?;
        if !bucket.entries.contains(entry) {
            return Ok(());
        }

        bucket.entries.retain(|other| other != entry);
        work.before_entry(dir, self.now(), false)?;
        let gone = work
            .put(
                dir,
                *hash,
                &bucket,
                directory::counter(&inode, &leaf)?,
                &[After::Block(entry.ino.block())],
            )
            .await?;
        work.after_entry(dir, self.now(), 0, gone)?;
        commit(work, is_whole).await
    }
}

fn raise(dir: &mut Inode, counter: u64) {
    if let Body::Tree(root) = &mut dir.body {
        root.set_aux(counter.max(root.aux()));
    }
}
