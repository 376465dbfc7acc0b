//! Reads everything that one inode says: its fields first, then its tree leaf by leaf. Both passes
//! of a check use it.
//!
//! Each part takes the inode's token anew. So no program waits for more than one leaf, and memory
//! holds only that leaf.
//!
//! Excludes: comparisons with other inodes and with tags (`survey`, `examine`).

use super::{Name, Problem, damage};
use crate::error::{FsError, Result};
use crate::ops::{attribute_blocks, load_even_removed, xattr};
use crate::store::archive::{Archive, Record};
use crate::store::btree::{Node, Rooted};
use crate::store::directory::{Bucket, Listed, NameHash};
use crate::store::extent::{RESIDUE, Run};
use crate::store::format::{BODY_LEN, FILE_SIZE_MAX};
use crate::store::inode::{Body, FileKind, Ino, Inode, MENDED, Parent};
use crate::store::transaction::Source;
use crate::store::{btree, parents};
use cluster::BlockNo;
use sld::{Disk, Extent, Kind, Mode, Tag};

/// Blocks that an inode uses, with the tag that the first one must have.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pointer {
    pub(super) blocks: Extent,
    pub(super) tag: Tag,
}

impl Pointer {
    /// Returns the pointer's claim on a block, if the pointer covers the block.
    pub(super) fn claim_on(&self, block: BlockNo) -> Option<[u64; 3]> {
        (self.blocks.start..self.blocks.end())
            .contains(&block)
            .then(|| claim(self.tag.nth(block.index - self.blocks.start.index)))
    }
}

/// The fields of a tag that a pointer decides. The key of a tree node can change without a write of
/// the node.
pub(crate) fn claim(tag: Tag) -> [u64; 3] {
    [
        tag.kind as u64,
        tag.owner,
        if matches!(tag.kind, Kind::Data | Kind::Kept) {
            tag.offset
        } else {
            0
        },
    ]
}

/// The place of a part within its inode.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum PartPlace {
    #[default]
    Fields,
    /// The leaf that covers this key.
    Leaf(u64),
    /// The leaf of its archive that covers this key.
    Archive(u64),
}

#[derive(Debug, Default)]
pub(super) struct Part {
    pub(super) place: PartPlace,
    pub(super) records: Vec<Parent>,
    pub(super) pointers: Vec<Pointer>,
    /// The records of an archive's leaf. `pointers` has their blocks too.
    pub(super) kept: Vec<Record>,
    pub(super) names: Vec<Listed>,
    pub(super) problems: Vec<Problem>,
    /// Whether the leaf or a node above it ends before its range does.
    pub(super) is_torn: bool,
    next: Option<u64>,
}

impl Part {
    /// Reads a part. The caller must hold the inode's token.
    pub(super) async fn read(source: Source<'_>, inode: &Inode, place: PartPlace) -> Result<Part> {
        let mut part = Part {
            place,
            ..Part::default()
        };
        let problem = match place {
            PartPlace::Fields => {
                damage(part.read_fields(source, inode).await)?.map_err(Problem::Fields)
            }
            PartPlace::Leaf(key) => {
                damage(part.read_leaf(source, inode, key).await)?.map_err(Problem::Tree)
            }
            PartPlace::Archive(key) => {
                damage(part.read_archive(source, inode, key).await)?.map_err(Problem::Archive)
            }
        };
        part.problems.extend(problem.err());
        Ok(part)
    }

    fn points_to(&mut self, blocks: impl IntoIterator<Item = BlockNo>, tag: Tag) {
        self.pointers
            .extend(blocks.into_iter().map(|start| Pointer {
                blocks: Extent { start, len: 1 },
                tag,
            }));
    }

    async fn read_fields(&mut self, source: Source<'_>, inode: &Inode) -> Result<()> {
        self.next = matches!(inode.body, Body::Tree(_)).then_some(0);
        if inode.flags & MENDED != 0 {
            self.problems.push(Problem::Mended);
        }
        if inode.flags & RESIDUE != 0 {
            self.problems.push(Problem::Residue);
        }
        self.records = parents::all(source, inode).await?;

        let chain = attribute_blocks(source, inode).await?;
        self.points_to(
            inode
                .overflow
                .iter()
                .copied()
                .map(BlockNo::unpack)
                .chain(chain),
            inode.tag(Kind::Attribute, 0),
        );

        let require = |holds: bool, what| {
            if holds {
                Ok(())
            } else {
                Err(FsError::corrupt(inode.ino.block(), what))
            }
        };
        require(
            self.records.len() == inode.links as usize,
            "the link count does not match the names",
        )?;
        require(
            xattr::expected_flags(source, inode).await? == inode.flags,
            "the flags do not match the attributes",
        )?;
        require(
            possible_size(inode) == inode.size,
            "the size does not match the contents",
        )
    }

    async fn read_leaf(&mut self, source: Source<'_>, inode: &Inode, from: u64) -> Result<()> {
        // A program may have emptied the file since the last part.
        let Ok(root) = inode.root() else {
            return Ok(());
        };

        let visit = btree::visit(source, inode, from).await;
        self.next = visit.next;
        self.is_torn = visit.is_torn && !inode.is_orphan() && inode.age.until.is_none();
        self.points_to(visit.entered, inode.tag(inode.node_kind(), 0));
        let leaf = visit.leaf?;
        let bad = FsError::corrupt(inode.ino.block(), "its tree has a damaged entry");
        for index in leaf.search(from).unwrap_or_else(|index| index)..leaf.len() {
            let key = leaf.key(index);
            let value = leaf.value(index).ok_or(bad.clone())?;
            if inode.is_directory() {
                let bucket = Bucket::decode(&value).ok_or(bad.clone())?;
                self.names.extend(bucket.names().map(|all| Listed {
                    hash: key,
                    position: key,
                    candidates: all.to_vec(),
                }));
            } else if inode.kind() == FileKind::File {
                let run = Run::decode(key, &value, inode)?;
                let visible = run.clip(key, self.key_after(source, inode, &leaf, index).await?);
                self.pointers.extend(visible.map(|run| Pointer {
                    blocks: run.extent(),
                    tag: inode.tag(Kind::Data, key),
                }));
            }
        }

        let highest = self
            .names
            .iter()
            .flat_map(|name| &name.candidates)
            .map(|entry| entry.seq)
            .max();
        self.problems.extend(
            highest
                .filter(|seq| *seq > leaf.aux().max(root.aux()))
                .map(Problem::CounterTooLow),
        );
        Ok(())
    }

    async fn read_archive(&mut self, source: Source<'_>, inode: &Inode, from: u64) -> Result<()> {
        let Some(archive) = Archive::of(source, inode).await? else {
            return Ok(());
        };

        let visit = btree::visit(source, &archive, from).await;
        self.next = visit.next;
        self.points_to(
            visit
                .entered
                .into_iter()
                .chain((from == 0).then(|| archive.home())),
            inode.tag(Kind::Archive, 0),
        );

        let leaf = visit.leaf?;
        for index in leaf.search(from).unwrap_or_else(|index| index)..leaf.len() {
            let record = leaf
                .value(index)
                .and_then(|value| Record::decode(leaf.key(index), &value));
            let record = record.ok_or(FsError::corrupt(archive.home(), "a record is damaged"))?;
            self.kept.push(record);
            self.pointers.extend(
                record
                    .owned(inode.ino)
                    .map(|(blocks, tag)| Pointer { blocks, tag }),
            );
        }

        Ok(())
    }

    /// The key up to which an extent counts.
    async fn key_after(
        &self,
        source: Source<'_>,
        inode: &Inode,
        leaf: &Node,
        index: usize,
    ) -> Result<u64> {
        if index + 1 < leaf.len() {
            return Ok(leaf.key(index + 1));
        }
        let Some(next) = self.next else {
            return Ok(u64::MAX);
        };
        let following = damage(btree::range(source, inode, next, 1).await)?;
        Ok(following.map_or(next, |found| {
            found.first().map_or(u64::MAX, |(key, _)| *key)
        }))
    }
}

/// The size that comes closest to the stored one, and that the inode's body allows.
pub(crate) fn possible_size(inode: &Inode) -> u64 {
    match &inode.body {
        Body::Inline(bytes) => inode.size.clamp(bytes.len() as u64, BODY_LEN as u64),
        _ => inode.size.min(FILE_SIZE_MAX),
    }
}

/// Reads an inode under its token.
pub(super) async fn peek(disk: &dyn Disk, ino: Ino) -> Result<Inode> {
    let _tokens = disk.acquire(&[(ino.object(), Mode::Shared)]).await?;
    load_even_removed(Source::disk(disk), ino).await
}

pub(super) struct Walk<'a> {
    /// The inode at the start of the walk.
    inode: &'a Inode,
    hash: NameHash,
    next: Option<PartPlace>,
    blocks: u64,
    /// The caller must add the directories with flagged names.
    pub(super) subdirs: u32,
    /// Whether damage or a change has spoilt the counts.
    is_inexact: bool,
}

impl<'a> Walk<'a> {
    pub(super) fn new(inode: &'a Inode, hash: NameHash) -> Self {
        Walk {
            inode,
            hash,
            next: Some(PartPlace::Fields),
            blocks: 0,
            subdirs: 0,
            is_inexact: false,
        }
    }

    /// Reads the next part. Returns `None` at the end, or if the inode is gone.
    pub(super) async fn next(&mut self, disk: &dyn Disk) -> Result<Option<Part>> {
        let _tokens = disk.acquire(&[(self.inode.object(), Mode::Shared)]).await?;
        let now = damage(load_even_removed(Source::disk(disk), self.inode.ino).await)?.ok();
        self.is_inexact |= now.as_ref() != Some(self.inode);
        let Some((inode, place)) = now
            .filter(|now| now.generation == self.inode.generation)
            .zip(self.next)
        else {
            return Ok(None);
        };

        let mut part = Part::read(Source::disk(disk), &inode, place).await?;
        if let PartPlace::Archive(_) = place {
            self.next = part.next.map(PartPlace::Archive);
            return Ok(Some(part));
        }

        self.next = part
            .next
            .map(PartPlace::Leaf)
            .or(inode.age.archive.map(|_| PartPlace::Archive(0)));
        if inode.age.until.is_some() {
            // Its names count only in snapshots.
            part.records = Vec::new();
            part.names = Vec::new();
            self.is_inexact = true;
            part.problems
                .retain(|problem| matches!(problem, Problem::Tree(_) | Problem::Fields(_)));
        }

        self.is_inexact |= part
            .problems
            .iter()
            .any(|problem| matches!(problem, Problem::Tree(_) | Problem::Fields(_)));
        self.blocks += part
            .pointers
            .iter()
            .map(|pointer| u64::from(pointer.blocks.len))
            .sum::<u64>();

        for listed in &part.names {
            let entry = &listed.candidates[0];
            let name = || Name {
                hash: listed.hash,
                entry: entry.clone(),
            };
            self.subdirs += u32::from(!listed.flagged() && entry.kind == FileKind::Directory);

            if self.hash.of(&entry.name) != listed.hash {
                part.problems.push(Problem::WrongEntry(
                    name(),
                    "is not where programs look for it",
                ));
            } else if listed.flagged() {
                part.problems.push(Problem::Unsettled(name()));
            }
        }

        Ok(Some(part))
    }

    /// Compares the inode's counts with those of the finished walk.
    pub(super) fn miscount(&self) -> Option<Problem> {
        if self.is_inexact
            || self.inode.is_orphan()
            || (self.blocks, self.subdirs) == (self.inode.blocks, self.inode.subdirs)
        {
            return None;
        }
        Some(if self.inode.subdirs < self.subdirs {
            Problem::SubdirsTooFew
        } else {
            Problem::WrongCount
        })
    }
}

/// Follows the parents of a directory up to the root, a loop, or a directory that `is_known`.
/// Returns each directory with its record. A directory with several records ends the way, because
/// only their entries say which one counts.
pub(super) async fn way_up(
    disk: &dyn Disk,
    dir: &Inode,
    mut is_known: impl FnMut(Ino) -> bool,
) -> Result<Vec<(Ino, Parent)>> {
    let mut way = Vec::new();
    let mut seen = std::collections::BTreeSet::new();
    let mut at = dir.clone();
    while let [record] = at.parents[..]
        && at.is_directory()
        && at.age.until.is_none()
        && seen.insert(at.ino)
    {
        way.push((at.ino, record));
        if is_known(Ino(record.dir)) {
            break;
        }
        let Ok(above) = damage(peek(disk, Ino(record.dir)).await)? else {
            break;
        };
        at = above;
    }

    Ok(way)
}
