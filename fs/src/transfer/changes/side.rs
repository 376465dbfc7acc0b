//! Reads one snapshot of a comparison: its inodes, their names within the scope, and their paths.

use super::pieces::BS;
use super::{Name, Scope, TOP};
use crate::error::{FsError, Result, present};
use crate::ops::FileSystem;
use crate::snapshot::REQUEST_INODES;
use crate::store::btree;
use crate::store::directory::{Bucket, Entry};
use crate::store::extent::{self, Run};
use crate::store::inode::{Body, FileKind, Ino, Inode};
use crate::store::transaction::Source;
use crate::transfer::Exclusions;
use crate::transfer::record::Path;
use bytes::Bytes;
use cluster::config::{Snapshot, SnapshotPoint};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Where a directory lies within the scope.
pub(in crate::transfer) struct Located {
    pub(in crate::transfer) name: Name,
    /// The number of names in its path.
    pub(in crate::transfer) depth: usize,
}

/// An inode as one snapshot has it.
#[derive(Default)]
pub(super) struct Named {
    pub(super) inode: Option<Inode>,
    /// Its names within the scope.
    pub(super) names: Vec<Name>,
}

/// One snapshot within a scope.
pub(in crate::transfer) struct Side<'a> {
    pub(in crate::transfer) view: Arc<FileSystem>,
    pub(in crate::transfer) top: Ino,
    number: SnapshotPoint,
    pub(super) scope: &'a Scope,
    pub(super) exclude: Exclusions,
    /// The names at the excluded paths, with their inodes.
    pub(super) excluded: BTreeMap<Name, Ino>,
    /// The directories that were needed so far. Those outside the scope have no location.
    dirs: BTreeMap<Ino, Option<Located>>,
}

impl<'a> Side<'a> {
    pub(in crate::transfer) async fn open(
        fs: &FileSystem,
        snapshot: &Snapshot,
        scope: &'a Scope,
    ) -> Result<Self> {
        scope.require_in(snapshot)?;
        let view = fs.as_of(snapshot);
        let top = view.intact_directory(&scope.dir).await?;
        Ok(Side {
            view,
            top,
            number: snapshot.number,
            scope,
            exclude: Exclusions::default(),
            excluded: BTreeMap::new(),
            dirs: BTreeMap::new(),
        })
    }

    /// Whether an inode that the snapshot lacks may have existed outside its directories.
    pub(super) fn may_hide(&self, inode: &Inode) -> bool {
        let is_scoped = self.view.shown_scope().is_some_and(|own| !own.is_whole());
        is_scoped && inode.age.born < self.number
    }

    /// Takes some names out of the scope.
    pub(in crate::transfer) async fn leave_out(&mut self, exclude: &Exclusions) -> Result<()> {
        for (dir, name) in exclude
            .paths()
            .filter_map(|path| Path(Bytes::copy_from_slice(path.as_bytes())).split())
        {
            let found = async {
                let dir = self
                    .view
                    .lookup_path(&self.scope.dir.join(&dir.0).0)
                    .await?
                    .ino;
                Ok(self
                    .view
                    .leads_to(dir, &name)
                    .await?
                    .map(|(ino, _)| (self.name(dir, name.clone()), ino)))
            };
            match Box::pin(found).await {
                Err(FsError::NotFound | FsError::NotDirectory | FsError::NameTooLong) => {}
                Err(error) if error.is_damage() => {}
                found => self.excluded.extend(found?),
            }
        }

        self.exclude = exclude.clone();
        Ok(())
    }

    pub(super) async fn inode(&self, ino: Ino) -> Result<Option<Inode>> {
        let inode = present(self.view.inode(ino).await)?.filter(|inode| !inode.is_quota_file());
        if let Some(inode) = &inode {
            inode.require_repaired()?;
        }
        Ok(inode)
    }

    /// Reads some directories, and their blocks for some hashes. Later reads report any errors.
    pub(super) async fn preload_entries(&self, entries: &BTreeSet<(Ino, u64)>) {
        let disk = self.view.disk();
        let mut dirs = Vec::from_iter(entries.iter().map(|(dir, _)| (dir.object(), dir.block())));
        dirs.dedup();
        disk.load(dirs).await;

        let mut leaves = Vec::new();
        for &(ino, hash) in entries {
            let Ok(dir) = self.view.inode(ino).await else {
                continue;
            };
            let branches = btree::branches(Source::disk(disk), &dir, hash).await;
            if let Some(leaf) = branches.unwrap_or_default().first() {
                leaves.push((ino.object(), leaf.block));
            }
        }
        leaves.dedup();
        disk.load(leaves).await;
    }

    /// The directories and names that lead to an inode.
    async fn places(&self, inode: &Inode) -> Result<Vec<(Ino, Bytes)>> {
        let mut places = Vec::new();
        for record in crate::store::parents::all(Source::disk(self.view.disk()), inode).await? {
            let Ok(name) = self.view.find_entry(inode.ino, record).await? else {
                self.view.check_complete(Ino(record.dir)).await?;
                continue;
            };
            if self.view.leads_to(Ino(record.dir), &name).await?
                == Some((inode.ino, inode.generation))
            {
                places.push((Ino(record.dir), Bytes::copy_from_slice(&name)));
            }
        }

        places.sort();
        places.dedup();
        Ok(places)
    }

    pub(super) fn name(&self, dir: Ino, name: Bytes) -> Name {
        Name {
            dir: if dir == self.top { TOP } else { dir },
            name,
        }
    }

    fn admits(&self, name: &Name) -> bool {
        (name.dir != TOP || self.scope.admits(&name.name))
            && !self.exclude.has_name(&name.name)
            && !self.excluded.contains_key(name)
    }

    /// The name and the depth of a located directory below the top.
    pub(in crate::transfer) fn located(&self, dir: Ino) -> Option<&Located> {
        self.dirs.get(&dir)?.as_ref()
    }

    /// The number of names in the path of a name, if its directory is located and it lies within
    /// the scope.
    pub(in crate::transfer) fn depth(&self, name: &Name) -> Option<usize> {
        let above = if name.dir == TOP {
            0
        } else {
            self.located(name.dir)?.depth
        };
        self.admits(name).then_some(above + 1)
    }

    /// The path of a name. Nobody keeps paths, because their sizes add up to the square of the
    /// depth.
    pub(in crate::transfer) fn path(&self, name: &Name) -> Path {
        let upwards = std::iter::successors(Some(name), |name| Some(&self.located(name.dir)?.name));
        let mut names = Vec::from_iter(upwards.map(|name| &name.name[..]));
        names.reverse();
        Path(names.join(&b'/').into())
    }

    /// The places of the top and the located directories in a walk from the top down.
    pub(in crate::transfer) fn order(&self) -> BTreeMap<Ino, usize> {
        let below = BTreeSet::from_iter(
            self.dirs
                .iter()
                .filter_map(|(dir, own)| Some((own.as_ref()?.name.dir, *dir))),
        );
        let mut order = BTreeMap::new();
        let mut pending = vec![TOP];
        while let Some(dir) = pending.pop() {
            order.insert(dir, order.len());
            pending.extend(
                below
                    .range((dir, Ino(0))..=(dir, Ino(u64::MAX)))
                    .map(|(_, below)| *below),
            );
        }

        order
    }

    /// Learns the name of a directory, and of all above it. After an error it has learnt nothing.
    pub(in crate::transfer) async fn locate(&mut self, mut dir: Ino) -> Result<()> {
        let mut way_up = Vec::new();
        let mut seen = BTreeSet::new();
        // This also ends the way around a cycle.
        while dir != self.top && dir != TOP && !self.dirs.contains_key(&dir) && seen.insert(dir) {
            let place = match self.inode(dir).await?.filter(Inode::is_directory) {
                Some(inode) => self.places(&inode).await?.pop(),
                None => None,
            };
            let above = place.as_ref().map_or(dir, |(above, _)| *above);
            way_up.push((dir, place));
            dir = above;
        }

        for (dir, place) in way_up.into_iter().rev() {
            let located = place.and_then(|(above, name)| {
                let name = self.name(above, name);
                let depth = self.depth(&name)?;
                Some(Located { name, depth })
            });
            self.dirs.insert(dir, located);
        }
        Ok(())
    }

    /// A name, if it lies within the scope.
    pub(super) async fn inside(&mut self, dir: Ino, name: Bytes) -> Result<Option<Name>> {
        self.locate(dir).await?;
        Ok(Some(self.name(dir, name)).filter(|name| self.depth(name).is_some()))
    }

    pub(super) async fn named(&mut self, ino: Ino) -> Result<Named> {
        let inode = self.inode(ino).await?;
        let mut names = Vec::new();
        if let Some(inode) = inode.as_ref().filter(|_| ino != self.top) {
            for (dir, name) in self.places(inode).await? {
                names.extend(self.inside(dir, name).await?);
            }
        }
        Ok(Named { inode, names })
    }

    /// Some entries of a directory after a cookie, within the scope. Also returns the next cookie,
    /// unless these are the last.
    pub(in crate::transfer) async fn list(
        &self,
        dir: Ino,
        cookie: u64,
    ) -> Result<(Vec<crate::DirEntry>, Option<u64>)> {
        self.view.check_complete(dir).await?;
        let mut entries = Vec::new();
        let mut take = |entry| {
            entries.push(entry);
            entries.len() < REQUEST_INODES
        };
        self.view
            .read_directory_unnoticed(dir, cookie.max(2), &mut take, crate::ops::Detail::Names)
            .await?;

        let next = entries
            .last()
            .filter(|_| entries.len() == REQUEST_INODES)
            .map(|last| last.next_cookie);
        entries.retain(|entry| self.admits(&self.name(dir, entry.name.clone())));
        Ok((entries, next))
    }

    /// Shows all entries below a directory, each with the directory that has it. Returns the
    /// directories that it could not read to their ends, with the errors.
    pub(super) async fn walk(
        &self,
        dir: Ino,
        show: &mut (dyn FnMut(Ino, &crate::DirEntry) + Send),
    ) -> Result<BTreeMap<Ino, FsError>> {
        let mut unreadable = BTreeMap::new();
        let mut pending = vec![(dir, 0)];
        while let Some((dir, cookie)) = pending.pop() {
            let (entries, next) = match crate::upkeep::check::damage(self.list(dir, cookie).await)?
            {
                Ok(listed) => listed,
                Err(error) => {
                    unreadable.insert(dir, error);
                    continue;
                }
            };

            pending.extend(next.map(|next| (dir, next)));
            for entry in &entries {
                if entry.kind == FileKind::Directory {
                    pending.push((entry.ino, 0));
                }
                show(dir, entry);
            }
        }

        Ok(unreadable)
    }

    /// The entries of a directory with keys in a range.
    pub(super) async fn entries(
        &self,
        dir: &Inode,
        low: u64,
        high: Option<u64>,
    ) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        let mut next = Some(low);
        while let Some(from) = next.filter(|from| high.is_none_or(|high| *from < high)) {
            let leaf = btree::leaf(Source::disk(self.view.disk()), dir, from).await?;
            let is_inside = |index: &usize| {
                leaf.node.key(*index) >= from
                    && high.is_none_or(|high| leaf.node.key(*index) < high)
            };
            for index in (0..leaf.node.len()).filter(is_inside) {
                let value = leaf.node.value(index);
                let Some(bucket) = value.and_then(|value| Bucket::decode(&value)) else {
                    return Err(FsError::corrupt(leaf.block, "a damaged entry"));
                };
                entries.extend(bucket.entries);
            }
            next = leaf.high.filter(|next| *next > from);
        }

        Ok(entries)
    }

    /// The runs of a file that hold its bytes.
    pub(in crate::transfer) async fn runs(&self, file: &Inode) -> Result<Vec<Run>> {
        file.require_repaired()?;
        let has_tree = file.kind() == FileKind::File && matches!(file.body, Body::Tree(_));
        let end = if has_tree { file.size.div_ceil(BS) } else { 0 };
        let runs = extent::map(Source::disk(self.view.disk()), file, 0, end).await?;
        Ok(runs.into_iter().filter(|run| !run.unwritten).collect())
    }
}
