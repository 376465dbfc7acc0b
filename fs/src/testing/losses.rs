//! Loses blocks of each kind, and lists what can still be read.

use super::workload::Listing;
use crate::ops::{Detail, FileSystem};
use crate::{Attributes, FileKind, Ino};
use bytes::Bytes;
use cluster::BlockNo;
use cluster::config::{BlockSpan, LostRun};
use cluster::prng::Prng;
use sld::{Kind, Tag};
use std::collections::BTreeMap;

/// The kinds of blocks that files, directories and their snapshots consist of.
pub(crate) const KINDS: [Kind; 7] = [
    Kind::Data,
    Kind::Inode,
    Kind::Archive,
    Kind::Directory,
    Kind::Extents,
    Kind::Kept,
    Kind::Removed,
];

/// Damages a block on all copies. Returns its entry in the cluster's list.
pub(crate) fn lose(fs: &FileSystem, block: BlockNo, tag: Option<Tag>) -> LostRun {
    if tag.is_some() {
        fs.memory().damage(block);
    } else {
        fs.memory().lose_tag(block);
    }
    fs.views.lock().clear();
    LostRun::new(BlockSpan::new(block, 1), tag.map(|tag| tag.owner))
}

/// Loses a random block of a kind, sometimes with its tag. Returns the tag that it had.
pub(crate) fn lose_any(fs: &FileSystem, kind: Kind, random: &mut Prng) -> (LostRun, Tag) {
    let mut blocks = fs.memory().image();
    blocks.retain(|_, (tag, _)| tag.kind == kind);
    let chosen = random.below(blocks.len() as u64) as usize;
    let (block, (tag, _)) = blocks
        .into_iter()
        .nth(chosen)
        .expect("a block of each kind");
    let keeps_tag = random.below(4) > 0;
    (lose(fs, block, keeps_tag.then_some(tag)), tag)
}

async fn read(fs: &FileSystem, ino: Ino) -> crate::Result<(Attributes, Bytes)> {
    let found = fs.attributes(ino).await?;
    let contents = match found.kind {
        FileKind::File => fs.read_unnoticed(ino, 0, u32::MAX).await?.contiguous(),
        FileKind::Symlink => fs.read_link(ino).await?,
        _ => Bytes::new(),
    };
    Ok((found, contents))
}

impl Listing {
    /// Lists all paths that can be read, without extended attributes.
    pub(crate) async fn of_readable(fs: &FileSystem) -> Listing {
        let mut all = BTreeMap::new();
        let mut pending = vec![(String::new(), fs.root())];
        while let Some((path, ino)) = pending.pop() {
            let Ok((found, contents)) = read(fs, ino).await else {
                continue;
            };
            if found.kind == FileKind::Directory {
                let mut note = |entry: crate::DirEntry| {
                    let name = String::from_utf8_lossy(&entry.name);
                    pending.push((format!("{path}/{name}"), entry.ino));
                    true
                };
                let listed = fs.read_directory_unnoticed(ino, 2, &mut note, Detail::Names);
                // The names before a damaged block count.
                let _ = listed.await;
            }
            all.insert(path, (found, contents, Vec::new()));
        }
        Listing(all)
    }

    /// The regular files, each with its path, its inode and its contents.
    pub(crate) fn files(&self) -> impl Iterator<Item = (&str, Ino, &Bytes)> {
        let all = self.0.iter();
        let files = all.filter(|(_, (found, ..))| found.kind == FileKind::File);
        files.map(|(path, (found, contents, _))| (path.as_str(), found.ino, contents))
    }

    /// The contents at a path.
    pub(crate) fn contents(&self, path: &str) -> Option<&Bytes> {
        self.0.get(path).map(|(_, contents, _)| contents)
    }
}
