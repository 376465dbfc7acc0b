//! Proves that blocks are leaked, and frees them.
//!
//! The proof has four parts:
//! - Once nothing points to a block, no operation can find it again. Pointers never move between
//!   inodes.
//! - Under the owner's token, after a flush of the owner, no allocation or free for it is in
//!   progress. Early data needs no such token, so the search locks it out.
//! - The owner is whole: its structures are readable, its pointers match the tags, and no repair of
//!   it is unfinished.
//! - The owner is current: all in-sync copies have the same versions of its structures.

use crate::error::{FsError, Result};
use crate::ops::{FileSystem, attribute_blocks, load_even_removed};
use crate::planted::{self, Bug};
use crate::store::archive::{Archive, Record};
use crate::store::btree::Rooted;
use crate::store::extent::Run;
use crate::store::inode::{Body, FileKind, Ino, Inode, MENDED, Parent};
use crate::store::sweep::NO_OWNER;
use crate::store::transaction::{Duty, Source, read_each};
use crate::store::{btree, extent};
use cluster::BlockNo;
use sld::{DiskError, Extent, FlushTarget, Kind, Mode, Tag, TokenSet, each_tag};
use std::collections::BTreeMap;

/// Maximum number of searches in an owner's tree while its token is held.
const PORTION: usize = 64;

/// Blocks of one batch of a sweep, in order, with their tags.
pub(super) type Tagged = Vec<(BlockNo, Tag)>;

impl FileSystem {
    /// Makes this node's allocations and frees for an inode visible in the tags.
    pub(crate) async fn show_in_tags(&self, ino: Ino) -> Result<()> {
        match self
            .disk()
            .flush_under_tokens(&[FlushTarget::Object(ino.object())])
            .await
        {
            Ok(()) | Err(DiskError::Lost) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Like `load`, but returns `Stale` only if the block's tag confirms that the inode is gone.
    pub(crate) async fn load_tagged(&self, ino: Ino) -> Result<Inode> {
        Some(self.load_owner(ino).await?)
            .filter(|inode| inode.age.until.is_none())
            .ok_or(FsError::Stale)
    }

    /// Like `load_tagged`, but also loads a removed inode that snapshots need.
    pub(crate) async fn load_owner(&self, ino: Ino) -> Result<Inode> {
        let loaded = load_even_removed(Source::disk(self.disk()), ino).await;
        if matches!(loaded, Err(FsError::Stale)) {
            // A flush would end the freed inode's token. Tag and contents of one read always belong
            // together.
            let stored = read_each(self.disk(), &[ino.block()]).await?;
            let mut inodes = stored
                .iter()
                .flatten()
                .filter(|read| matches!(read.tag.kind, Kind::Inode | Kind::Removed));
            if inodes.any(|read| !Inode::looks_like_one(&read.data)) {
                return Err(FsError::corrupt(ino.block(), "the block holds no inode"));
            }
        }

        loaded
    }

    /// Reads the owner of some blocks; `None` if it is gone.
    async fn owner(&self, ino: Ino) -> Result<Option<Inode>> {
        if ino == NO_OWNER {
            return Ok(None);
        }
        match self.load_owner(ino).await {
            Ok(inode) if inode.age.until.is_some() && planted::is(Bug::RemovedOwnsNothing) => {
                Ok(None)
            }
            Ok(inode) if inode.flags & MENDED != 0 => Err(FsError::corrupt(
                ino.block(),
                "a repair still needs its blocks",
            )),
            Err(FsError::Stale) => Ok(None),
            loaded => loaded.map(Some),
        }
    }

    /// Returns those of the blocks that their owner does not use.
    pub(crate) async fn leaks(&self, owner: Ino, blocks: &[(BlockNo, Tag)]) -> Result<Tagged> {
        let mut suspects = Vec::new();
        let mut rest = blocks;
        while !rest.is_empty() {
            let _tokens = self.tokens(&[(owner.object(), Mode::Shared)]).await?;
            let Some(inode) = self.owner(owner).await? else {
                suspects.extend(rest);
                break;
            };
            for _ in 0..PORTION.min(rest.len()) {
                match in_place(Source::disk(self.disk()), &inode, rest).await? {
                    0 => suspects.extend(rest.split_off_first()),
                    count => rest = &rest[count..],
                }
            }
        }

        if suspects.is_empty() {
            return Ok(suspects);
        }

        let _tokens = self.still(owner, Mode::Shared).await?;
        self.confirm_leaks(owner, &suspects).await
    }

    /// Frees those of the blocks that their owner does not use. Returns their number.
    pub(super) async fn free_leaks(
        &self,
        owner: Ino,
        blocks: &[(BlockNo, Tag)],
        dry_run: bool,
    ) -> Result<u64> {
        let mut leaks = self.leaks(owner, blocks).await?;
        if self.has_false_holes(owner, &leaks).await? {
            return Err(FsError::corrupt(owner.block(), "the inode needs a repair"));
        }
        let needed = self.needed_by_stale_copies(owner, &leaks).await?;
        leaks.retain(|(block, _)| !needed.contains(block));
        if self.disk().awaits_repair() {
            // The repair gives these copies back to the snapshots.
            leaks.retain(|(_, tag)| tag.kind != Kind::Kept);
        }
        let Some(span) = span(&leaks).filter(|_| !dry_run) else {
            return Ok(leaks.len() as u64);
        };

        if owner != NO_OWNER {
            self.require_current(owner).await?;
            self.require_whole(owner, 1).await?;
        }

        // An outdated tag would name a former owner. Writes to other blocks of the span also count
        // as disagreements.
        if !self.disk().compare(span).await? {
            self.require_agreement(owner, leaks.iter().map(|(block, _)| *block).collect())
                .await?;
        }
        self.disk().throttle().await?;

        let _tokens = self.still(owner, Mode::Exclusive).await?;
        let leaks = self.confirm_leaks(owner, &leaks).await?;
        let mut tx = self.transaction();

        // The commit gives a block that a snapshot sees the record that a crash has cost it.
        let is_bare = planted::is(Bug::CollectorFrees) || planted::is(Bug::RemovedOwnsNothing);
        tx.set_duty(if is_bare { Duty::Bare } else { Duty::Upkeep });
        for (block, _) in &leaks {
            tx.free(owner.object(), *block, &[]);
        }

        tx.commit().await?;
        if owner == NO_OWNER {
            // All file systems share this token, and its revocation would flush only one of them.
            self.show_in_tags(owner).await?;
        }
        tracing::info!(%owner, blocks = leaks.len(), "the collector has freed leaked blocks");
        Ok(leaks.len() as u64)
    }

    /// Takes an owner's token while no node has early data.
    async fn still(&self, owner: Ino, mode: Mode) -> Result<TokenSet> {
        loop {
            let lockout = self.disk().lock_out_early_data().await?;
            let tokens = self.tokens(&[(owner.object(), mode)]).await?;
            if lockout.stands() {
                return Ok(TokenSet::new((tokens, lockout)));
            }
        }
    }

    /// Keeps the suspects that still have their tags, and that no pointer of their owner covers.
    /// The caller must keep it `still`.
    async fn confirm_leaks(&self, owner: Ino, suspects: &[(BlockNo, Tag)]) -> Result<Tagged> {
        let Some(span) = span(suspects) else {
            return Ok(Vec::new());
        };

        self.show_in_tags(owner).await?;
        let tags = each_tag(self.disk(), span).await?;
        let is_unchanged = |(block, tag): &(BlockNo, Tag)| {
            tags.get((block.index - span.start.index) as usize) == Some(&Some(*tag))
        };
        let mut leaks: BTreeMap<BlockNo, Tag> =
            suspects.iter().copied().filter(is_unchanged).collect();
        let source = Source::disk(self.disk());
        if !leaks.is_empty()
            && let Some(inode) = self.owner(owner).await?
        {
            for block in structures(source, &inode).await? {
                leaks.remove(&block);
            }
            if let Some(archive) = Archive::of(source, &inode).await? {
                for node in &archive.nodes(source).await? {
                    leaks.remove(node);
                }

                let mut keep = |record: Record| {
                    let kept = record
                        .owned(owner)
                        .into_iter()
                        .flat_map(|(blocks, _)| blocks.blocks());
                    for block in kept {
                        leaks.remove(&block);
                    }
                };
                archive.visit(source, 0..u64::MAX, &mut keep).await?;
            }

            let mut from = 0;
            while inode.kind() == FileKind::File
                && inode.root().is_ok()
                && let Some(run) = extent::next(source, &inode, from).await?
            {
                from = run.end();
                while let Some((&block, _)) = leaks.range(run.start..run.extent().end()).next() {
                    leaks.remove(&block);
                }
            }
        }

        Ok(leaks.into_iter().collect())
    }

    /// Fails with `Again` unless all copies agree on the structures of an inode. Later reads get
    /// the newest versions in any case.
    pub(crate) async fn require_current(&self, ino: Ino) -> Result<()> {
        let mut blocks = vec![ino.block()];
        let tokens = self.tokens(&[(ino.object(), Mode::Shared)]).await?;
        if let Some(inode) = self.owner(ino).await? {
            let source = Source::disk(self.disk());
            blocks.extend(structures(source, &inode).await?);
            if let Some(archive) = Archive::of(source, &inode).await? {
                blocks.extend(archive.nodes(source).await?);
            }
        }
        drop(tokens);
        self.require_agreement(ino, blocks).await
    }

    /// Like `require_current`, for the part of a directory that holds one entry.
    pub(super) async fn require_current_entry(&self, record: Parent) -> Result<()> {
        let dir = Ino(record.dir);
        let mut blocks = vec![dir.block()];
        let tokens = self.tokens(&[(dir.object(), Mode::Shared)]).await?;
        if let Some(inode) = self.owner(dir).await?.filter(Inode::is_directory) {
            blocks.extend(btree::path(Source::disk(self.disk()), &inode, record.hash).await?);
        }
        drop(tokens);
        self.require_agreement(dir, blocks).await
    }

    async fn require_agreement(&self, ino: Ino, blocks: Vec<BlockNo>) -> Result<()> {
        let mut agree = true;
        for start in blocks {
            agree &= self.disk().compare(Extent { start, len: 1 }).await?;
        }
        // A scrub may have replaced an outdated copy after a node had cached it.
        self.read_anew(ino).await?;
        if agree { Ok(()) } else { Err(FsError::Again) }
    }

    /// Makes all nodes drop the blocks of an inode from their caches.
    pub(crate) async fn read_anew(&self, ino: Ino) -> Result<()> {
        let _tokens = self.tokens(&[(ino.object(), Mode::Exclusive)]).await?;
        self.disk().distrust(ino.object());
        Ok(())
    }
}

/// The range from the first block to the last one.
fn span(blocks: &[(BlockNo, Tag)]) -> Option<Extent> {
    let start = blocks.first()?.0;
    let last = blocks.last()?.0;
    Some(Extent {
        start,
        len: last.index - start.index + 1,
    })
}

/// The blocks of an inode's attributes and further parent records.
async fn attachments(source: Source<'_>, inode: &Inode) -> Result<Vec<BlockNo>> {
    let mut blocks = attribute_blocks(source, inode).await?;
    blocks.extend(inode.overflow.iter().copied().map(BlockNo::unpack));
    Ok(blocks)
}

/// The blocks that an inode owns, besides its own block and file data.
pub(super) async fn structures(source: Source<'_>, inode: &Inode) -> Result<Vec<BlockNo>> {
    let mut blocks = attachments(source, inode).await?;
    if let Body::Tree(_) = inode.body {
        blocks.extend(btree::blocks(source, inode, usize::MAX).await?);
    }
    Ok(blocks)
}

/// Counts the blocks at the start of a list that one search finds at the places in their tags.
pub(super) async fn in_place(
    source: Source<'_>,
    inode: &Inode,
    blocks: &[(BlockNo, Tag)],
) -> Result<usize> {
    let count = in_use(source, inode, blocks).await?;
    let archive = Archive::of(source, inode).await?;
    if count > 0 {
        return Ok(count);
    }

    // The inode does not use the first block, but its archive may.
    let Some(((block, tag), archive)) = blocks.first().zip(archive) else {
        return Ok(0);
    };

    if tag.kind == Kind::Archive {
        return Ok((*block == archive.home()
            || btree::path(source, &archive, tag.offset)
                .await?
                .contains(block))
        .into());
    }

    let mut count = 0;
    let mut note = |record: Record| {
        let Some((kept, _)) = record.owned(inode.ino) else {
            return;
        };
        count = count.max(
            blocks
                .iter()
                .take_while(|(block, _)| (kept.start..kept.end()).contains(block))
                .count(),
        );
    };

    let key = if tag.kind == Kind::Kept {
        BlockNo::unpack(tag.offset)
    } else {
        *block
    };
    archive.around(source, key, &mut note).await?;
    Ok(count)
}

/// Like `in_place`, but does not count the blocks that only snapshots need.
async fn in_use(source: Source<'_>, inode: &Inode, blocks: &[(BlockNo, Tag)]) -> Result<usize> {
    let Some((block, tag)) = blocks.first() else {
        return Ok(0);
    };
    Ok(match (tag.kind, &inode.body) {
        (Kind::Attribute, _) => attachments(source, inode).await?.contains(block).into(),
        (Kind::Directory | Kind::Extents, Body::Tree(_)) => btree::path(source, inode, tag.offset)
            .await?
            .contains(block)
            .into(),
        (Kind::Data, Body::Tree(_)) if inode.kind() == FileKind::File => {
            let covered = |run: Run| {
                blocks
                    .iter()
                    .take_while(|(block, _)| (run.start..run.extent().end()).contains(block))
                    .count()
            };
            extent::next(source, inode, tag.offset)
                .await?
                .map_or(0, covered)
        }
        _ => 0,
    })
}
