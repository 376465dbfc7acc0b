//! Walks over the inodes, and compares their pointers and entries with the unreadable blocks.

use super::{HURT_FILES_MAX, Hurt, HurtFile, Unreadable};
use crate::error::{FsError, Result};
use crate::ops::FileSystem;
use crate::store::inode::{FileKind, Ino, Inode, RETURNED};
use crate::store::sweep::{Sweep, owners_in};
use crate::upkeep::check::walk::{Part, PartPlace, Walk, peek};
use crate::upkeep::check::{Problem, Progress, claim, damage};
use bytes::Bytes;
use cluster::BlockNo;
use cluster::config::{SnapshotPoint, Snapshots};
use sld::{DiskError, Extent, Kind, Mode, each_dated_tag};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(super) struct Search<'a> {
    fs: &'a FileSystem,
    unreadable: &'a Unreadable,
    snapshots: Arc<Snapshots>,
    hurt: Hurt,
    /// The directories and the names of the listed inodes that cannot be read.
    names: BTreeMap<Ino, (Ino, Bytes)>,
    /// Whether the search may have missed a pointer.
    has_gaps: bool,
}

fn one(start: BlockNo) -> Extent {
    Extent { start, len: 1 }
}

impl<'a> Search<'a> {
    pub(super) fn new(
        fs: &'a FileSystem,
        unreadable: &'a Unreadable,
        snapshots: Arc<Snapshots>,
    ) -> Self {
        let mut hurt = Hurt::default();
        hurt.unmatched.extend(unreadable.lost.keys());
        hurt.unmatched.remove(&fs.first_block());
        Search {
            fs,
            unreadable,
            snapshots,
            hurt,
            names: BTreeMap::new(),
            has_gaps: false,
        }
    }

    pub(super) async fn run(&mut self, progress: Progress<'_>) -> Result<()> {
        const STEP: &str = "searching for the hurt files";
        if let Some(owners) = self.owners_of_data() {
            for (ino, done) in owners.iter().zip(0..) {
                let mut tell = || progress(STEP, done, owners.len() as u64);
                tell();
                self.visit(*ino, &mut tell).await?;
            }
            return Ok(());
        }

        // No entry leads to these two.
        if let Some(root) = self.note_if_unreadable(self.fs.root()) {
            root.is_directory = true;
        }
        if let Some(quota_file) = self.snapshots.quota_file {
            self.note_if_unreadable(Ino(quota_file));
        }

        let disk = self.fs.disk();
        let mut sweep = Sweep::new(disk);
        for mirror in &self.unreadable.away {
            sweep.sizes.leave_out(*mirror);
        }
        while let Some(batch) = sweep.next(disk).await? {
            let mut tell = || progress(STEP, sweep.swept, sweep.sizes.blocks());
            tell();

            let mut inodes = Vec::new();
            for block in owners_in(&batch) {
                if self.unreadable.contains(block) {
                    self.note_if_unreadable(Ino(block.pack()));
                } else {
                    inodes.push(Ino(block.pack()));
                }
            }
            self.fs.fetch_tokens(&inodes, Mode::Shared).await?;
            let blocks = Vec::from_iter(inodes.iter().map(|ino| (ino.object(), ino.block())));
            disk.load(blocks).await;
            for ino in inodes {
                self.visit(ino, &mut tell).await?;
            }
        }
        Ok(())
    }

    /// The only inodes that can be hurt, if all unreadable blocks are data with intact tags.
    fn owners_of_data(&self) -> Option<BTreeSet<Ino>> {
        let mut owners = BTreeSet::new();
        for lost in self.unreadable.lost.values() {
            let tag = lost
                .tag
                .filter(|tag| matches!(tag.kind, Kind::Data | Kind::Kept))?;
            owners.insert(Ino(tag.owner));
        }
        self.unreadable.away.is_empty().then_some(owners)
    }

    /// Calls `tell` while a large inode takes time.
    async fn visit(&mut self, ino: Ino, tell: &mut (dyn FnMut() + Send)) -> Result<()> {
        let disk = self.fs.disk();
        let inode = match damage(peek(disk, ino).await)? {
            Ok(inode) => inode,
            Err(error) => {
                self.has_gaps |= error != FsError::Stale;
                return Ok(());
            }
        };

        let mut file = HurtFile {
            is_directory: inode.is_directory(),
            is_orphan: inode.is_orphan() && !inode.is_quota_file(),
            ..HurtFile::default()
        };
        let mut walk = Walk::new(&inode, self.fs.hash);
        while let Some(part) = walk.next(disk).await? {
            self.note_reused(&inode, &part);
            self.match_entries(ino, &part);
            self.match_pointers(&inode, &part, &mut file).await?;
            if let PartPlace::Leaf(1..) | PartPlace::Archive(1..) = part.place {
                tell();
            }
        }

        // A restore moves pointers from the archive to the tree, against the direction of the walk.
        if inode.age.archive.is_some()
            && let Ok(now) = damage(peek(disk, ino).await)?
        {
            let is_restored = now.flags & RETURNED != 0;
            self.has_gaps |= is_restored && now != inode;
        }

        if file.is_live || !file.snapshots.is_empty() || !file.possible_snapshots.is_empty() {
            self.list(ino, file);
        }
        Ok(())
    }

    /// Notes the older versions that do not fit the pointers to their blocks. Once a block's tag is
    /// lost, only its pointer can reveal that the block was freed and used again.
    fn note_reused(&mut self, inode: &Inode, part: &Part) {
        // A restore changes the births in a file's tags.
        let is_restored = inode.flags & RETURNED != 0;
        for pointer in &part.pointers {
            let blocks = pointer.blocks.start..pointer.blocks.end();
            for (block, lost) in self.unreadable.lost.range(blocks) {
                let Some(older) = lost.older else { continue };
                let is_of_former_inode = older.kind == Kind::Data
                    && older.birth != inode.generation as u32
                    && !is_restored;
                if is_of_former_inode || pointer.claim_on(*block) != Some(claim(older)) {
                    self.hurt.reused.insert(*block);
                }
            }
        }
    }

    fn match_entries(&mut self, dir: Ino, part: &Part) {
        for entry in part.names.iter().flat_map(|name| &name.candidates) {
            if let Some(file) = self.note_if_unreadable(entry.ino) {
                file.is_directory = entry.kind == FileKind::Directory;
                self.names.insert(entry.ino, (dir, entry.name.clone()));
            }
        }
    }

    async fn match_pointers(
        &mut self,
        inode: &Inode,
        part: &Part,
        file: &mut HurtFile,
    ) -> Result<()> {
        let ino = inode.ino;
        let is_archive = matches!(part.place, PartPlace::Archive(_));
        for record in &part.kept {
            if let Some((blocks, _)) = record.owned(ino)
                && self.count(ino, blocks, false, file)
            {
                let served = record.first..=record.last;
                file.snapshots
                    .extend(self.snapshots.covering(inode.place(), served));
            }
        }

        let mut used = Vec::new();
        for pointer in &part.pointers {
            if !is_archive || pointer.tag.kind == Kind::Archive {
                used.push((pointer.blocks, pointer.tag.kind != Kind::Data));
            }
        }
        for problem in &part.problems {
            self.has_gaps |= *problem == Problem::Mended;
            if let Problem::Fields(error) | Problem::Tree(error) | Problem::Archive(error) = problem
            {
                self.has_gaps = true;
                if let FsError::Disk(DiskError::Corrupt(block)) = error {
                    used.push((one(*block), true));
                }
            }
        }

        for (blocks, is_metadata) in used {
            if !self.count(ino, blocks, is_metadata, file) {
                continue;
            }
            if is_archive {
                file.possible_snapshots
                    .extend(self.snapshots_with(inode, 0));
            } else {
                file.is_live = inode.age.until.is_none();
                self.add_sharing_snapshots(inode, blocks, file).await?;
            }
        }
        Ok(())
    }

    /// Adds the unreadable ones among some blocks to a file. Returns whether there are any.
    fn count(&mut self, ino: Ino, blocks: Extent, is_metadata: bool, file: &mut HurtFile) -> bool {
        let mut is_hurt = self.unreadable.away.contains(&blocks.start.mirror);
        if is_hurt {
            file.blocks_away += u64::from(blocks.len);
        }

        for (block, lost) in self.unreadable.lost.range(blocks.start..blocks.end()) {
            is_hurt = true;
            self.hurt.unmatched.remove(block);
            file.blocks_lost += 1;

            // The walk has no pointer for metadata that it cannot read.
            if lost.older.is_some_and(|older| older.owner != ino.0) {
                self.hurt.reused.insert(*block);
            }
            let has_older = lost.older.is_some() && !self.hurt.reused.contains(block);
            file.blocks_with_older += u64::from(has_older);
            if has_older && is_metadata {
                self.hurt.with_older_metadata.insert(ino);
            }
        }
        file.lacks_metadata |= is_hurt && is_metadata;
        is_hurt
    }

    /// Adds the snapshots that share the unreadable ones among some blocks with the inode.
    async fn add_sharing_snapshots(
        &self,
        inode: &Inode,
        blocks: Extent,
        file: &mut HurtFile,
    ) -> Result<()> {
        let all = self.snapshots_with(inode, 0);
        let unchanged = all.iter().filter(|number| **number > inode.age.since);
        file.snapshots.extend(unchanged);
        if all.iter().all(|number| file.snapshots.contains(number)) {
            return Ok(());
        }

        if self.unreadable.away.contains(&blocks.start.mirror) {
            file.possible_snapshots.extend(&all);
        }
        for (block, _) in self.unreadable.lost.range(blocks.start..blocks.end()) {
            let dated = each_dated_tag(self.fs.disk(), one(*block)).await?;
            if let [Some((_, counter))] = dated[..] {
                file.snapshots.extend(self.snapshots_with(inode, counter));
            }
            // A restore gives old contents a new age.
            if dated == [None] || inode.flags & RETURNED != 0 {
                file.possible_snapshots.extend(&all);
            }
        }
        Ok(())
    }

    /// The snapshots that have an inode, and see the versions with this counter.
    fn snapshots_with(&self, inode: &Inode, counter: u64) -> Vec<SnapshotPoint> {
        let mut numbers = Vec::new();
        for snapshot in &self.snapshots.all {
            let is_gone = inode.age.until.is_some_and(|until| until < snapshot.number);
            let has_inode = snapshot.number > inode.age.born && snapshot.covers(inode.place());
            if has_inode && !is_gone && snapshot.counter >= counter {
                numbers.push(snapshot.number);
            }
        }
        numbers
    }

    /// Notes an inode whose own block is unreadable. Returns its place in the list, if it has one.
    fn note_if_unreadable(&mut self, ino: Ino) -> Option<&mut HurtFile> {
        if !self.unreadable.contains(ino.block()) {
            return None;
        }

        self.has_gaps = true;
        let lost = self.unreadable.lost.get(&ino.block());
        let is_new = match lost {
            Some(_) => self.hurt.lost_inodes.insert(ino),
            None => !self.hurt.files.contains_key(&ino),
        };
        if is_new {
            let tag = lost.and_then(|lost| lost.tag);
            let snapshots = self.snapshots.all.iter().map(|snapshot| snapshot.number);
            let mut file = HurtFile {
                is_live: tag.is_none_or(|tag| tag.kind != Kind::Removed),
                possible_snapshots: snapshots.collect(),
                ..HurtFile::default()
            };
            self.count(ino, one(ino.block()), true, &mut file);
            self.list(ino, file);
        }
        self.hurt.files.get_mut(&ino)
    }

    fn list(&mut self, ino: Ino, mut file: HurtFile) {
        if self.hurt.files.len() < HURT_FILES_MAX {
            file.possible_snapshots = &file.possible_snapshots - &file.snapshots;
            self.hurt.files.insert(ino, file);
        } else {
            self.hurt.unlisted += 1;
        }
    }

    /// The lost blocks to which certainly no pointer leads.
    pub(super) fn unused(self) -> Vec<BlockNo> {
        if self.has_gaps {
            Vec::new()
        } else {
            Vec::from_iter(self.hurt.unmatched)
        }
    }

    /// Looks up the paths, and returns the result.
    pub(super) async fn finish(mut self) -> Result<Hurt> {
        let mut hurt = std::mem::take(&mut self.hurt);
        for (ino, file) in &mut hurt.files {
            file.path = self.path_of(*ino).await?;
        }
        for block in self.unreadable.with_older() {
            if hurt.unmatched.contains(&block) {
                hurt.with_older_metadata.insert(Ino(block.pack()));
            }
        }
        Ok(hurt)
    }

    /// Unlike `FileSystem::likely_path_of`, this passes through inodes that cannot be read.
    async fn path_of(&self, ino: Ino) -> Result<Option<Vec<u8>>> {
        let mut names = Vec::new();
        let mut seen = BTreeSet::new();
        let mut at = ino;
        while at != self.fs.root() && seen.insert(at) {
            match self.name_of(at).await? {
                Some((dir, name)) => {
                    names.push(name.to_vec());
                    at = dir;
                }
                None if at == ino => return Ok(None),
                None => {
                    names.push(format!("#{}", self.fs.number_of(at)).into_bytes());
                    break;
                }
            }
        }

        names.reverse();
        Ok(Some(names.join(&b'/')))
    }

    async fn name_of(&self, ino: Ino) -> Result<Option<(Ino, Bytes)>> {
        let Ok(inode) = damage(peek(self.fs.disk(), ino).await)? else {
            return Ok(self.names.get(&ino).cloned());
        };
        for record in &inode.parents {
            let entry = self.fs.find_readable_entry(ino, *record).await?;
            if let Some(name) = entry.ok().or_else(|| inode.name_of(*record).cloned()) {
                return Ok(Some((Ino(record.dir), name)));
            }
        }
        Ok(None)
    }
}
