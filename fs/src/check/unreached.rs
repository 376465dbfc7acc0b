//! Inodes that no path from the root leads to. Finds out which of them a crash has left, and which were lost.
//!
//! Excludes: inodes that the check reaches (`check`), and what happens to the others (`gc`).

use super::{BlockSource, Checker, Issue, Progress, fatal};
use crate::btree::{self, Node};
use crate::directory::Bucket;
use crate::format::get_u64;
use crate::inode::{Ino, Inode, Parent};
use cluster::BlockNo;
use sld::DiskError;

/// Maximum directory depth. The check treats a deeper path as a cycle.
const DEPTH_MAX: usize = 4096;

impl<S: BlockSource> Checker<'_, S> {
    /// Handles an inode that the check has not reached.
    pub(super) async fn unreached(
        &mut self,
        ino: Ino,
        state: &mut Progress,
        progress: &mut (dyn FnMut(&Progress) + Send),
    ) -> Result<(), DiskError> {
        let Some(inode) = self.inode(ino).await? else { return Ok(()) };
        for record in inode.parents.clone() {
            if self.has_entry(ino, record).await? {
                // The directory was not reached either, or the name leads to another candidate.
                self.below.push(ino);
                return Ok(());
            }
        }
        if inode.is_directory() && self.has_names(&inode).await? {
            self.report.add(Issue::CutOff { ino });
            return self.mark_from(ino, state, progress).await;
        }
        self.unused(&inode).await
    }

    /// Handles the inodes in `below`. By now, everything below a cut-off directory is marked.
    pub(super) async fn check_below(&mut self) -> Result<(), DiskError> {
        for ino in std::mem::take(&mut self.below) {
            if self.is_marked(ino.block()) {
                continue;
            }
            let Some(inode) = self.inode(ino).await? else { continue };
            if inode.is_directory() && !self.hangs_below_root(&inode).await? {
                self.report.add(Issue::CutOff { ino });
            }
            self.unused(&inode).await?;
        }
        Ok(())
    }

    /// Whether the directories above a directory lead to a marked one. If so, the directory was created during the check.
    /// Otherwise they form a cycle.
    async fn hangs_below_root(&mut self, dir: &Inode) -> Result<bool, DiskError> {
        let mut above = dir.parents.first().copied();
        for _ in 0..DEPTH_MAX {
            let Some(record) = above else { break };
            if self.is_marked(Ino(record.dir).block()) {
                return Ok(true);
            }
            above = self.inode(Ino(record.dir)).await?.and_then(|dir| dir.parents.first().copied());
        }
        Ok(false)
    }

    async fn unused(&mut self, inode: &Inode) -> Result<(), DiskError> {
        let (ino, before) = (inode.ino, self.report.blocks_used);
        self.mark_inode(inode).await?;
        let blocks = self.report.blocks_used - before;
        let mut is_loser = false;
        for record in &inode.parents {
            is_loser |= self.has_entry(ino, *record).await?;
        }
        if inode.is_orphan() || is_loser {
            self.report.blocks_used = before;
            self.report.blocks_leaked += blocks;
            self.report.add(Issue::Orphan { ino, blocks });
        } else {
            self.report.add(Issue::Unnamed { ino, blocks });
        }
        Ok(())
    }

    async fn node(&mut self, dir: &Inode, block: BlockNo) -> Result<Option<Node>, DiskError> {
        let bytes = fatal(self.source.read(dir.ino.0, block).await)?;
        Ok(bytes.ok().and_then(|bytes| btree::decode_block(&bytes, block, dir).ok()))
    }

    /// Whether a parent record has a matching entry.
    async fn has_entry(&mut self, ino: Ino, record: Parent) -> Result<bool, DiskError> {
        let Some(dir) = self.inode(Ino(record.dir)).await?.filter(Inode::is_directory) else { return Ok(false) };
        let Ok(mut node) = dir.root().cloned() else { return Ok(false) };
        while node.level() > 0 {
            let index = node.search(record.hash).unwrap_or_else(|index| index.saturating_sub(1));
            let Some(pointer) = node.value(index) else { return Ok(false) };
            match self.node(&dir, BlockNo::unpack(get_u64(&pointer, 0))).await? {
                Some(child) if child.level() < node.level() => node = child,
                _ => return Ok(false),
            }
        }
        let bucket = node.search(record.hash).ok().and_then(|index| node.value(index)).as_ref().and_then(Bucket::decode);
        Ok(bucket.is_some_and(|bucket| bucket.entries.iter().any(|entry| entry.ino == ino && entry.seq == record.seq)))
    }

    /// Whether any name in a directory leads to an inode.
    async fn has_names(&mut self, dir: &Inode) -> Result<bool, DiskError> {
        let mut pending: Vec<Node> = dir.root().cloned().into_iter().collect();
        while let Some(node) = pending.pop() {
            for (key, value) in (0..node.len()).filter_map(|index| Some((node.key(index), node.value(index)?))) {
                if node.level() > 0 {
                    let child = self.node(dir, BlockNo::unpack(get_u64(&value, 0))).await?;
                    pending.extend(child.filter(|child| child.level() < node.level()));
                    continue;
                }
                for entry in Bucket::decode(&value).unwrap_or_default().entries {
                    let found = self.inode(entry.ino).await?.filter(|inode| inode.generation == entry.generation);
                    if let Some(inode) = found
                        && self.records(&inode).await?.contains(&entry.record(dir.ino, key))
                    {
                        return Ok(true);
                    }
                }
            }
        }
        Ok(false)
    }
}
