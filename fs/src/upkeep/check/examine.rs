//! The second pass of a check: decides what is wrong with a suspect, if anything.
//!
//! Invariant: it reports a contradiction only if it has seen both sides while it held the tokens of
//! both.

use super::survey::Accounts;
use super::walk::{Part, PartPlace, Pointer, Walk, claim, way_up};
use super::{Issue, Name, Problem, Report, damage};
use crate::error::{FsError, Result};
use crate::ops::{FileSystem, load, load_even_removed};
use crate::store::directory::{Entry, Listed};
use crate::store::inode::{FileKind, Ino, Inode, Parent};
use crate::store::sweep::{Sizes, TAGS_MAX, has_lost_tag};
use crate::store::transaction::Source;
use crate::store::{directory, parents};
use cluster::BlockNo;
use sld::{DiskError, Extent, Kind, Mode, Tag, TokenSet, Want, each_tag};
use std::collections::BTreeSet;

/// The blocks of a pointer that their tags do not confirm.
#[derive(Default)]
struct Unconfirmed {
    wrong: Vec<BlockNo>,
    untagged: Vec<BlockNo>,
}

pub(super) struct Examiner<'a> {
    fs: &'a FileSystem,
    source: Source<'a>,
    sizes: Sizes,
    suspects: &'a Accounts,
    report: &'a mut Report,
}

impl<'a> Examiner<'a> {
    pub(super) fn new(fs: &'a FileSystem, suspects: &'a Accounts, report: &'a mut Report) -> Self {
        Examiner {
            fs,
            source: Source::disk(fs.disk()),
            sizes: Sizes::of(fs.disk()),
            suspects,
            report,
        }
    }

    /// Whether blocks are part of the file system, which may have grown meanwhile.
    fn exist(&self, start: BlockNo, len: u32) -> bool {
        self.sizes.contain(start, len) || Sizes::of(self.fs.disk()).contain(start, len)
    }

    async fn tokens(&self, inodes: &[Ino]) -> Result<TokenSet> {
        let wants: Vec<Want> = inodes
            .iter()
            .filter(|ino| self.exist(ino.block(), 1))
            .map(|ino| (ino.object(), Mode::Shared))
            .collect();
        self.fs.tokens(&wants).await
    }

    async fn load(&self, ino: Ino) -> Result<Inode> {
        if self.exist(ino.block(), 1) {
            load(self.source, ino).await
        } else {
            Err(FsError::Stale)
        }
    }

    /// Examines blocks whose tags name this owner.
    pub(super) async fn blocks(&mut self, owner: Ino, blocks: &[(BlockNo, Tag)]) -> Result<()> {
        if !self.suspects.is_suspect(owner) {
            return Ok(());
        }

        match damage(self.fs.leaks(owner, blocks).await)? {
            Ok(leaks) => {
                if damage(self.fs.has_false_holes(owner, &leaks).await)? == Ok(true) {
                    self.torn_split(owner);
                }
                for (block, _) in leaks {
                    self.report.blocks_leaked += 1;
                    self.report.add(owner, Problem::Leaked(block));
                }
            }
            Err(_) if blocks.iter().any(|(_, tag)| tag.kind == Kind::Data) => {
                self.untagged_inode(owner).await?;
            }
            // Damage of the owner has an issue of its own.
            Err(_) => {}
        }
        Ok(())
    }

    /// Reports a torn split, but only once for all the blocks or names that it has cut off.
    fn torn_split(&mut self, ino: Ino) {
        let problem = Problem::TornSplit;
        let issue = Issue { ino, problem };
        if !self.report.issues.contains(&issue) {
            self.report.add(ino, issue.problem);
        }
    }

    /// Reports an inode if its tag is lost, because no sweep comes to such a one.
    pub(super) async fn untagged_inode(&mut self, ino: Ino) -> Result<()> {
        let is_reported = self.report.issues.iter().any(|issue| issue.ino == ino);
        if !is_reported && has_lost_tag(self.fs.disk(), ino.block()).await? {
            let error = DiskError::Corrupt(ino.block());
            self.report.add(ino, Problem::Inode(error.into()));
        }
        Ok(())
    }

    /// Examines a block whose tag says that it holds an inode. Calls `tell` after each part.
    pub(super) async fn inode(&mut self, ino: Ino, tell: &mut (dyn FnMut() + Send)) -> Result<()> {
        if !self.suspects.is_suspect(ino) {
            return Ok(());
        }

        let tokens = self.tokens(&[ino]).await?;
        let inode = match damage(self.fs.load_owner(ino).await)? {
            Ok(inode) => inode,
            Err(FsError::Stale) => return Ok(()),
            Err(error) => {
                self.report.add(ino, Problem::Inode(error));
                return Ok(());
            }
        };

        drop(tokens);
        let mut walk = Walk::new(&inode, self.fs.hash);
        let mut records = Vec::new();
        let mut has_names = false;
        while let Some(part) = walk.next(self.fs.disk()).await? {
            records.extend(part.records);
            if part.is_torn && self.fs.disk().awaits_repair() {
                self.torn_split(ino);
            }
            for problem in part.problems {
                self.report.add(ino, problem);
            }
            for pointer in part.pointers {
                self.pointer(ino, part.place, pointer).await?;
            }

            for listed in &part.names {
                let kind = self.name(&inode, listed).await?;
                has_names |= kind.is_some();
                walk.subdirs += u32::from(listed.flagged() && kind == Some(FileKind::Directory));
            }
            tell();
        }

        if let Some(problem) = walk.miscount() {
            self.report.add(ino, problem);
        }
        if ino == self.fs.root() || inode.is_quota_file() || inode.age.until.is_some() {
            Ok(())
        } else if inode.is_orphan() {
            self.orphan(&inode, has_names).await
        } else {
            self.records(&inode, &records, has_names).await
        }
    }

    /// Examines only the structures of an inode, and the tags of the first `blocks` blocks of each
    /// pointer.
    pub(super) async fn pointers(&mut self, inode: &Inode, blocks: u32) -> Result<()> {
        let mut walk = Walk::new(inode, self.fs.hash);
        while let Some(part) = walk.next(self.fs.disk()).await? {
            for problem in part.problems {
                self.report.add(inode.ino, problem);
            }
            for mut pointer in part.pointers {
                pointer.blocks.len = blocks.min(pointer.blocks.len);
                self.pointer(inode.ino, part.place, pointer).await?;
            }
        }
        Ok(())
    }

    /// Reads the tags of a pointer that has at most `TAGS_MAX` blocks.
    async fn unconfirmed(&self, Pointer { blocks, tag }: Pointer) -> Result<Unconfirmed> {
        let tags = if self.exist(blocks.start, blocks.len) {
            each_tag(self.fs.disk(), blocks).await?
        } else {
            Vec::new()
        };

        let mut found = Unconfirmed::default();
        for (block, n) in blocks.blocks().zip(0..) {
            match tags.get(n as usize) {
                Some(Some(stored)) if claim(*stored) == claim(tag.nth(n)) => {}
                Some(None) => found.untagged.push(block),
                _ => found.wrong.push(block),
            }
        }
        Ok(found)
    }

    /// Compares a pointer with the tags, and reports its first wrong block.
    async fn pointer(&mut self, ino: Ino, place: PartPlace, pointer: Pointer) -> Result<()> {
        let Extent { start, len } = pointer.blocks;
        for n in (0..len).step_by(TAGS_MAX as usize) {
            let blocks = Extent {
                start: BlockNo::new(start.mirror, start.index + n),
                len: TAGS_MAX.min(len - n),
            };
            let piece = Pointer {
                blocks,
                tag: pointer.tag.nth(n),
            };
            let found = self.unconfirmed(piece).await?;
            if let Some(block) = found.untagged.first() {
                self.report.add(ino, Problem::LostTag(*block));
            }
            if found.wrong.is_empty() {
                continue;
            }

            // The first flush does most of the work while programs can still use the file.
            self.fs.show_in_tags(ino).await?;
            let _tokens = self.tokens(&[ino]).await?;
            self.fs.show_in_tags(ino).await?;
            let Ok(inode) = damage(load_even_removed(self.source, ino).await)? else {
                break;
            };

            let current = Part::read(self.source, &inode, place).await?.pointers;
            let is_current = |block: &BlockNo| {
                current
                    .iter()
                    .any(|now| now.claim_on(*block) == piece.claim_on(*block))
            };
            let wrong = self.unconfirmed(piece).await?.wrong;
            if let Some(block) = wrong.into_iter().find(is_current) {
                let in_archive =
                    Problem::Archive(FsError::corrupt(block, "it does not belong there"));
                self.report.add(
                    ino,
                    if let PartPlace::Archive(_) = place {
                        in_archive
                    } else {
                        Problem::WrongPointer(block)
                    },
                );
                break;
            }
        }

        Ok(())
    }

    /// The entries of a directory under a hash; none if they are unreadable. The caller must hold
    /// the directory's token.
    async fn entries(&self, dir: Ino, hash: u64) -> Result<Vec<Entry>> {
        let Some(dir) = damage(self.load(dir).await)?
            .ok()
            .filter(Inode::is_directory)
        else {
            return Ok(Vec::new());
        };
        Ok(damage(directory::bucket(self.source, &dir, hash).await)?
            .map(|(bucket, _)| bucket.entries)
            .unwrap_or_default())
    }

    /// Judges a name. Returns the type of the inode that it leads to.
    async fn name(&mut self, dir: &Inode, listed: &Listed) -> Result<Option<FileKind>> {
        let mut winner = None;
        for entry in &listed.candidates {
            if !self.suspects.is_suspect(entry.ino) {
                winner = Some(entry.kind);
                continue;
            }

            let _tokens = self.tokens(&[dir.ino, entry.ino]).await?;
            let entries = self.entries(dir.ino, listed.hash).await?;
            if !entries.contains(entry) {
                continue;
            }

            let found = async {
                let inode = if self.exist(entry.ino.block(), 1) {
                    self.fs.load_tagged(entry.ino).await?
                } else {
                    return Ok(None);
                };
                let has_record = damage(
                    parents::contains(self.source, &inode, entry.record(dir.ino, listed.hash))
                        .await,
                )?;

                // Damaged parent records are an issue of the inode.
                Ok(
                    (inode.generation == entry.generation && has_record.unwrap_or(true))
                        .then(|| inode.kind()),
                )
            };

            let name = Name {
                hash: listed.hash,
                entry: entry.clone(),
            };
            match damage(found.await)? {
                Ok(Some(kind)) if kind == entry.kind => winner = Some(kind),
                Ok(Some(_)) => self.report.add(
                    dir.ino,
                    Problem::WrongEntry(name, "has the type of another inode"),
                ),
                Ok(None) | Err(FsError::Stale)
                    if !is_settled(entry, &entries) || dir.is_orphan() => {}
                Ok(None) | Err(FsError::Stale) => {
                    self.report.add(dir.ino, Problem::EntryWithoutInode(name))
                }
                Err(_) => self.report.add(dir.ino, Problem::DamagedEntry(name)),
            }
        }

        Ok(winner)
    }

    async fn orphan(&mut self, inode: &Inode, has_names: bool) -> Result<()> {
        let _tokens = self.fs.tokens(&[(inode.object(), Mode::Exclusive)]).await?;
        let is_open = self.fs.is_open(inode.ino)
            || self.fs.disk().open_elsewhere(inode.object()) == Some(true);
        if has_names {
            self.report.add(inode.ino, Problem::CutOff);
        } else if !is_open && damage(self.load(inode.ino).await)?.as_ref() == Ok(inode) {
            self.report.blocks_leaked = self
                .report
                .blocks_leaked
                .saturating_add(inode.blocks.min(self.report.blocks) + 1);
            self.report.add(inode.ino, Problem::Orphan);
        }

        Ok(())
    }

    /// The entry that matches a parent record, and whether its name is settled. The caller must
    /// hold the directory's token.
    async fn entry_for(&self, ino: Ino, record: Parent) -> Result<Option<(Name, bool)>> {
        let entries = self.entries(Ino(record.dir), record.hash).await?;
        let found = entries
            .iter()
            .find(|entry| (entry.ino, entry.seq) == (ino, record.seq));
        Ok(found.map(|entry| {
            (
                Name {
                    hash: record.hash,
                    entry: entry.clone(),
                },
                is_settled(entry, &entries),
            )
        }))
    }

    /// Looks for the entries of an inode's parent records.
    async fn records(&mut self, inode: &Inode, records: &[Parent], has_names: bool) -> Result<()> {
        let ino = inode.ino;
        let mut missing = 0;
        let mut is_named = false;
        for record in records.iter().copied().collect::<BTreeSet<_>>() {
            let _tokens = self.tokens(&[ino, Ino(record.dir)]).await?;
            if damage(
                async { parents::contains(self.source, &self.load(ino).await?, record).await }
                    .await,
            )? != Ok(true)
            {
                return Ok(());
            }

            match self.entry_for(ino, record).await? {
                None => {
                    missing += 1;
                    let dir = Ino(record.dir);
                    if self.exist(dir.block(), 1)
                        && damage(self.fs.is_name_cut_off(record).await)? == Ok(true)
                    {
                        self.torn_split(dir);
                    }
                }
                Some((name, true)) if is_named && inode.is_directory() => {
                    self.report.add(
                        Ino(record.dir),
                        Problem::WrongEntry(name, "is the second name of a directory"),
                    );
                }
                Some((_, is_settled)) => is_named |= is_settled,
            }
        }

        match missing {
            0 => self.cycle(inode).await?,
            _ if missing < records.len() => self.report.add(ino, Problem::RecordsWithoutEntry),
            _ => self.report.add(
                ino,
                if has_names {
                    Problem::CutOff
                } else {
                    Problem::Unnamed
                },
            ),
        }

        Ok(())
    }

    /// Reports a cycle of directories at its member with the lowest number.
    async fn cycle(&mut self, dir: &Inode) -> Result<()> {
        let is_end = |above: Ino| {
            above <= dir.ino || !self.suspects.is_suspect(above) || !self.exist(above.block(), 1)
        };
        let way = way_up(self.fs.disk(), dir, is_end).await?;
        if way.last().is_none_or(|(_, top)| top.dir != dir.ino.0) {
            return Ok(());
        }

        let members: Vec<Ino> = way.iter().map(|(ino, _)| *ino).collect();
        let _tokens = self.tokens(&members).await?;
        for (ino, record) in &way {
            if !damage(self.load(*ino).await)?.is_ok_and(|now| now.parents == [*record]) {
                return Ok(());
            }
        }

        if let Some((name, _)) = self.entry_for(dir.ino, way[0].1).await? {
            self.report.add(
                Ino(way[0].1.dir),
                Problem::WrongEntry(name, "closes a cycle of directories"),
            );
        }
        Ok(())
    }
}

/// Whether an entry is the only candidate for its name, and no change of it is unfinished.
fn is_settled(entry: &Entry, bucket: &[Entry]) -> bool {
    !entry.flagged
        && bucket
            .iter()
            .all(|other| other == entry || other.name != entry.name)
}
