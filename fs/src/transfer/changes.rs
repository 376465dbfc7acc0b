//! Finds the inodes whose names or contents differ between two snapshots.
//!
//! The disks list the inodes that have changed after the older cut. Parent records give their names, and histories their changed
//! blocks. A crash can change a name without its inode, so the changed leaves of directories count too.

use super::OWN_DIRECTORY;
use super::record::Path;
use crate::error::{FsError, Result, present};
use crate::ops::{FileSystem, load_even_removed};
use crate::snapshot::REQUEST_INODES;
use crate::store::btree;
use crate::store::directory::{Bucket, Entry};
use crate::store::extent::{self, Run};
use crate::store::history::{History, PORTION, Place, Record};
use crate::store::inode::{Body, FileKind, Ino, Inode};
use crate::store::transaction::Source;
use crate::upkeep::check::Progress;
use crate::upkeep::sweep::Changed;
use bytes::Bytes;
use cluster::config::{Cut, Snapshot};
use cluster::{BLOCK_SIZE, BoxFuture};
use serde::{Deserialize, Serialize};
use sld::{Kind, Mode};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

const BS: u64 = BLOCK_SIZE as u64;
/// Stands for the top directory, which can be another inode in each snapshot.
const TOP: Ino = Ino(0);

/// The part of a file system that a comparison covers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scope {
    /// The top directory. All paths begin there.
    pub dir: Path,
    /// The only name in it that counts, if not all do.
    pub only: Option<Bytes>,
}

impl Scope {
    pub(super) fn admits(&self, name: &[u8]) -> bool {
        self.only.as_ref().map_or(name != OWN_DIRECTORY.as_bytes(), |only| only == name)
    }
}

/// One line of a comparison.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Difference {
    /// A new name.
    Added(Path),
    /// A name that is gone.
    Removed(Path),
    /// An inode with other contents or attributes.
    Modified(Path),
    /// An inode with another name.
    Renamed(Path, Path),
}

/// A name within the scope. It stays the same when a directory above it moves.
#[derive(Clone, Debug)]
pub(super) struct Name {
    place: (Ino, Bytes),
    pub(super) path: Path,
}

/// A part of a file that the receiver must get, or must make a hole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Piece {
    pub(super) bytes: Range<u64>,
    pub(super) is_hole: bool,
}

/// An inode that differs.
#[derive(Debug)]
pub(super) struct Change {
    pub(super) ino: Ino,
    /// Its names in the first snapshot, and in the second.
    pub(super) names: [Vec<Name>; 2],
    pub(super) pieces: Vec<Piece>,
    /// Whether more than its names and the time of its last change differ.
    is_modified: bool,
}

impl Change {
    /// The names that only one snapshot has.
    pub(super) fn only_in(&self, side: usize) -> impl Iterator<Item = &Name> {
        let others = BTreeSet::from_iter(self.names[1 - side].iter().map(|name| &name.place));
        self.names[side].iter().filter(move |name| !others.contains(&name.place))
    }
}

/// One snapshot within a scope.
pub(super) struct Side<'a> {
    pub(super) view: Arc<FileSystem>,
    pub(super) top: Ino,
    scope: &'a Scope,
    /// The paths of the directories that were needed so far. Those outside the scope have none.
    paths: BTreeMap<Ino, Option<Path>>,
}

impl<'a> Side<'a> {
    pub(super) async fn open(fs: &FileSystem, snapshot: &Snapshot, scope: &'a Scope) -> Result<Self> {
        let view = fs.as_of(snapshot);
        let top = view.lookup_path(&scope.dir.0).await?;
        if top.kind != FileKind::Directory {
            return Err(FsError::NotDirectory);
        }
        Ok(Side { view, top: top.ino, scope, paths: [(top.ino, Some(Path::default()))].into() })
    }

    async fn inode(&self, ino: Ino) -> Result<Option<Inode>> {
        Ok(present(self.view.inode(ino).await)?.filter(|inode| !inode.is_ledger()))
    }

    /// The directories and names that lead to an inode.
    async fn places(&self, inode: &Inode) -> Result<Vec<(Ino, Bytes)>> {
        let mut places = Vec::new();
        for record in crate::store::parents::all(Source::disk(self.view.disk()), inode).await? {
            let Ok(name) = self.view.find_entry(inode.ino, record).await? else { continue };
            if self.view.leads_to(Ino(record.dir), &name).await? == Some((inode.ino, inode.generation)) {
                places.push((Ino(record.dir), Bytes::copy_from_slice(&name)));
            }
        }
        places.sort();
        places.dedup();
        Ok(places)
    }

    fn path_in(&self, (dir, name): &(Ino, Bytes)) -> Option<Path> {
        let above = self.paths.get(dir)?.as_ref()?;
        (*dir != self.top || self.scope.admits(name)).then(|| above.join(name))
    }

    /// Learns the path of a directory, and of all above it.
    async fn locate(&mut self, mut dir: Ino) -> Result<()> {
        let mut way = Vec::new();
        while !self.paths.contains_key(&dir) {
            // This also ends the way around a cycle.
            self.paths.insert(dir, None);
            let Some(inode) = self.inode(dir).await? else { break };
            let Some(place) = self.places(&inode).await?.pop() else { break };
            way.push((std::mem::replace(&mut dir, place.0), place));
        }
        for (dir, place) in way.into_iter().rev() {
            self.paths.insert(dir, self.path_in(&place));
        }
        Ok(())
    }

    async fn names(&mut self, inode: Option<&Inode>) -> Result<Vec<Name>> {
        let mut names = Vec::new();
        let Some(inode) = inode.filter(|inode| inode.ino != self.top) else { return Ok(names) };
        for place in self.places(inode).await? {
            self.locate(place.0).await?;
            let Some(path) = self.path_in(&place) else { continue };
            names.push(Name { place: (if place.0 == self.top { TOP } else { place.0 }, place.1), path });
        }
        Ok(names)
    }

    /// Some entries of a directory after a cookie, within the scope. Also returns the next cookie, unless these are the last.
    pub(super) async fn list(&self, dir: Ino, cookie: u64) -> Result<(Vec<crate::DirEntry>, Option<u64>)> {
        let mut entries = Vec::new();
        let mut take = |entry| {
            entries.push(entry);
            entries.len() < REQUEST_INODES
        };
        self.view.read_directory_unnoticed(dir, cookie.max(2), &mut take, crate::ops::Detail::Names).await?;
        let next = entries.last().filter(|_| entries.len() == REQUEST_INODES).map(|last| last.next_cookie);
        entries.retain(|entry| dir != self.top || self.scope.admits(&entry.name));
        Ok((entries, next))
    }

    /// Adds all inodes below a directory to a set.
    async fn walk(&self, dir: Ino, found: &mut BTreeSet<Ino>) -> Result<()> {
        let mut pending = vec![(dir, 0)];
        while let Some((dir, cookie)) = pending.pop() {
            let (entries, next) = self.list(dir, cookie).await?;
            pending.extend(next.map(|next| (dir, next)));
            pending.extend(entries.iter().filter(|entry| entry.kind == FileKind::Directory).map(|entry| (entry.ino, 0)));
            found.extend(entries.iter().map(|entry| entry.ino));
        }
        Ok(())
    }

    /// The entries of a directory with keys in a range.
    async fn entries(&self, dir: &Inode, low: u64, high: Option<u64>) -> Result<Vec<Entry>> {
        let (mut entries, mut next) = (Vec::new(), Some(low));
        while let Some(from) = next.filter(|from| high.is_none_or(|high| *from < high)) {
            let leaf = btree::leaf(Source::disk(self.view.disk()), dir, from).await?;
            let is_inside = |index: &usize| leaf.node.key(*index) >= from && high.is_none_or(|high| leaf.node.key(*index) < high);
            let buckets = (0..leaf.node.len()).filter(is_inside).filter_map(|index| Bucket::decode(&leaf.node.value(index)?));
            entries.extend(buckets.flat_map(|bucket| bucket.entries));
            next = leaf.high.filter(|next| *next > from);
        }
        Ok(entries)
    }

    /// The runs of a file that hold its bytes.
    pub(super) async fn runs(&self, file: &Inode) -> Result<Vec<Run>> {
        let has_tree = file.kind() == FileKind::File && matches!(file.body, Body::Tree(_));
        let end = if has_tree { file.size.div_ceil(BS) } else { 0 };
        let runs = extent::map(Source::disk(self.view.disk()), file, 0, end).await?;
        Ok(runs.into_iter().filter(|run| !run.unwritten).collect())
    }
}

/// The pieces that turn one version of a file into another. Each has its runs. `overwritten` has ranges of the file's blocks.
pub(super) fn pieces(
    old: Option<(&Inode, &[Run])>,
    (file, runs): (&Inode, &[Run]),
    mut overwritten: Vec<Range<u64>>,
) -> Vec<Piece> {
    if file.kind() != FileKind::File {
        return Vec::new();
    }
    let (old_size, old_runs) = old.map_or((0, &[][..]), |(old, runs)| (old.size, runs));
    if let Body::Inline(_) = file.body {
        let is_same = old.is_some_and(|(old, _)| (&old.body, old.size) == (&file.body, file.size));
        return Vec::from_iter((file.size > 0 && !is_same).then_some(Piece { bytes: 0..file.size, is_hole: false }));
    }
    let was_inline = old_size > 0 && old.is_some_and(|(old, _)| matches!(old.body, Body::Inline(_)));
    if file.size > old_size && !old_size.is_multiple_of(BS) || was_inline {
        // The receiver has only a part of this block.
        overwritten.push(old_size / BS..old_size / BS + 1);
    }
    overwritten.sort_by_key(|range| range.start);
    let ends = runs.iter().chain(old_runs).map(|run| run.at..run.end()).chain(overwritten.iter().cloned());
    let ends = Vec::from_iter(BTreeSet::from_iter(ends.flat_map(|range| [range.start, range.end])));
    let place = |runs: &[Run], at: u64| Some(runs.get(runs.partition_point(|run| run.end() <= at))?.clip(at, at + 1)?.start);
    let (mut pieces, mut ranges, mut reach) = (Vec::<Piece>::new(), overwritten.iter().peekable(), 0);
    for (start, end) in ends.iter().zip(ends.iter().skip(1)).filter(|(start, _)| **start * BS < file.size) {
        while let Some(range) = ranges.next_if(|range| range.start <= *start) {
            reach = reach.max(range.end);
        }
        let (before, now) = (place(old_runs, *start), place(runs, *start));
        if before == now && (*start >= reach || now.is_none() && !was_inline) {
            continue;
        }
        let piece = Piece { bytes: start * BS..(end * BS).min(file.size), is_hole: now.is_none() };
        match pieces.last_mut() {
            Some(last) if (last.bytes.end, last.is_hole) == (piece.bytes.start, piece.is_hole) => {
                last.bytes.end = piece.bytes.end
            }
            _ => pieces.push(piece),
        }
    }
    pieces
}

/// Two snapshots of a file system.
pub(super) struct Pair<'a> {
    live: &'a FileSystem,
    pub(super) sides: [Side<'a>; 2],
    /// The older snapshot and the newer one, and the side of the older one.
    numbers: (Cut, Cut),
    older: usize,
    counter: u64,
}

impl<'a> Pair<'a> {
    pub(super) async fn open(live: &'a FileSystem, from: &Snapshot, to: &Snapshot, scope: &'a Scope) -> Result<Self> {
        let sides = [Side::open(live, from, scope).await?, Side::open(live, to, scope).await?];
        let (numbers, older) = ((from.number.min(to.number), from.number.max(to.number)), usize::from(to.number < from.number));
        Ok(Pair { live, sides, numbers, older, counter: from.counter.min(to.counter) })
    }

    /// All inodes that differ, by their numbers.
    pub(super) async fn changes(&mut self, progress: Progress<'_>) -> Result<Vec<Change>> {
        let (mut changed, mut pending) = (Changed::after(self.live.disk(), self.counter), BTreeSet::new());
        while let Some(batch) = changed.next(self.live.disk()).await? {
            pending.extend(batch.iter().map(|(_, tag)| Ino(tag.owner)));
            let (done, total) = changed.progress();
            progress("searching for changes", done, total);
        }
        if self.sides[0].top != self.sides[1].top {
            for side in &self.sides {
                pending.insert(side.top);
                side.walk(side.top, &mut pending).await?;
            }
        }
        let mut judged = BTreeMap::new();
        while !pending.is_empty() {
            progress("comparing files", judged.len() as u64, (judged.len() + pending.len()) as u64);
            let some = Vec::from_iter(std::iter::from_fn(|| pending.pop_first()).take(REQUEST_INODES));
            let blocks = Vec::from_iter(some.iter().map(|ino| ino.block()));
            for side in &self.sides {
                side.view.disk().preload(&blocks).await;
                let known = |ino: &Ino| Inode::decode(&side.view.disk().try_read(ino.object(), ino.block())?, *ino).ok();
                let above =
                    BTreeSet::from_iter(some.iter().filter_map(known).flat_map(|inode| inode.parents).map(|up| Ino(up.dir)));
                side.view.disk().preload(&Vec::from_iter(above.iter().map(|dir| dir.block()))).await;
            }
            for ino in some {
                let mut further = BTreeSet::new();
                judged.insert(ino, self.compare(ino, &mut further).await?);
                pending.extend(further);
            }
            pending.retain(|ino| !judged.contains_key(ino));
        }
        self.live.require_snapshots(&[self.numbers.0, self.numbers.1])?;
        Ok(judged.into_values().flatten().collect())
    }

    /// Adds the inodes to `further` that may differ although they have not changed.
    async fn compare(&mut self, ino: Ino, further: &mut BTreeSet<Ino>) -> Result<Option<Change>> {
        let inodes = [self.sides[0].inode(ino).await?, self.sides[1].inode(ino).await?];
        let names = [self.sides[0].names(inodes[0].as_ref()).await?, self.sides[1].names(inodes[1].as_ref()).await?];
        let is_top = self.sides.iter().all(|side| side.top == ino);
        let (mut change, mut is_touched) = (Change { ino, names, pieces: Vec::new(), is_modified: false }, false);
        let [was_inside, is_inside] = [0, 1].map(|side| !change.names[side].is_empty() || is_top);
        match &inodes {
            [Some(old), Some(new)] if was_inside && is_inside => {
                let is_flat = |inode: &Inode| inode.root().map_or(true, |root| inode.is_directory() && root.level() == 0);
                let records = if is_flat(old) || is_flat(new) { Vec::new() } else { self.records(ino).await? };
                if new.is_directory() {
                    self.compare_entries([old, new], &records, further).await?;
                }
                let overwritten = records.iter().filter(|record| record.kind == Kind::Data && record.place != Place::Stays);
                let overwritten = overwritten.map(|record| record.offset..record.offset + u64::from(record.blocks.len)).collect();
                let runs = [self.sides[0].runs(old).await?, self.sides[1].runs(new).await?];
                change.pieces = pieces(Some((old, &runs[0])), (new, &runs[1]), overwritten);
                let essence = |inode: &Inode| {
                    let facts = (inode.mode, inode.uid, inode.gid, inode.size, inode.mtime, crate::ops::Flags::of(inode));
                    (facts, inode.attribute_block, inode.attributes_inline.clone())
                };
                change.is_modified = essence(old) != essence(new) || !change.pieces.is_empty();
                is_touched = old.age.since != new.age.since || !further.is_empty();
            }
            [old, Some(new)] if is_inside => {
                change.pieces = pieces(None, (new, &self.sides[1].runs(new).await?), Vec::new());
                if new.is_directory() && old.is_some() {
                    self.sides[1].walk(ino, further).await?;
                }
            }
            [Some(old), Some(_)] if was_inside && old.is_directory() => self.sides[0].walk(ino, further).await?,
            _ => {}
        }
        let is_renamed = (0..2).any(|side| change.only_in(side).next().is_some());
        Ok((is_renamed || is_touched || change.is_modified).then_some(change))
    }

    /// The records of the blocks that an inode has overwritten or freed between the two cuts.
    async fn records(&self, ino: Ino) -> Result<Vec<Record>> {
        // Both cuts have flushed these records, so an absent node has none of them.
        let live = self.live.for_look_up();
        let (mut records, mut next, source) = (Vec::new(), Some(0), Source::disk(live.disk()));
        while let Some(from) = next {
            let _tokens = live.tokens(&[(ino.object(), Mode::Shared)]).await?;
            let Some(history) = History::of(source, &load_even_removed(source, ino).await?).await? else { break };
            let some = history.records(source, from, 16 * PORTION).await?;
            next = some.last().filter(|_| some.len() == 16 * PORTION).and_then(|(key, _)| key.checked_add(1));
            let (older, newer) = self.numbers;
            records.extend(
                some.into_iter().map(|(_, record)| record).filter(|record| record.serves(older) && !record.serves(newer)),
            );
        }
        Ok(records)
    }

    /// Finds the inodes whose entries differ in the changed leaves of a directory.
    async fn compare_entries(&self, dirs: [&Inode; 2], records: &[Record], further: &mut BTreeSet<Ino>) -> Result<()> {
        let mut ranges = BTreeSet::new();
        if dirs.iter().any(|dir| dir.root().is_ok_and(|root| root.level() == 0)) {
            ranges.insert((0, None));
        }
        for record in records.iter().filter(|record| record.kind == Kind::Directory) {
            let leaf = btree::leaf(Source::disk(self.sides[self.older].view.disk()), dirs[self.older], record.offset).await?;
            ranges.insert((leaf.low, leaf.high));
        }
        for (low, high) in ranges {
            let mut sets = Vec::new();
            for (side, dir) in self.sides.iter().zip(dirs) {
                let entries = side.entries(dir, low, high).await?;
                sets.push(BTreeSet::from_iter(entries.into_iter().map(|entry| (entry.ino, entry.seq, entry.flagged))));
            }
            further.extend(sets[0].symmetric_difference(&sets[1]).map(|(ino, ..)| *ino));
            // A flagged name can pass to another inode without a change of its entries.
            further.extend(sets.iter().flatten().filter(|(.., is_flagged)| *is_flagged).map(|(ino, ..)| *ino));
        }
        Ok(())
    }
}

impl FileSystem {
    /// Fails if one of these snapshots is deleted. Its inodes then vanish one by one, and would look like removed ones.
    pub(crate) fn require_snapshots(&self, numbers: &[Cut]) -> Result<()> {
        let all = self.disk().snapshots();
        numbers.iter().try_for_each(|number| all.first_in(*number..=*number).map(drop).ok_or(FsError::Stale))
    }

    /// Compares two snapshots. The lines are in the order of their paths.
    ///
    /// # Errors
    /// `NotFound` or `NotDirectory` if a snapshot lacks the scope's directory; `Stale` if it is deleted; those of the disk.
    pub fn diff<'a>(
        &'a self,
        from: &'a Snapshot,
        to: &'a Snapshot,
        scope: &'a Scope,
        progress: Progress<'a>,
    ) -> BoxFuture<'a, Result<Vec<Difference>>> {
        Box::pin(async move {
            let mut lines = Vec::new();
            for change in Pair::open(self, from, to, scope).await?.changes(progress).await? {
                let [mut gone, mut new] = [0, 1].map(|side| change.only_in(side).map(|name| name.path.clone()));
                lines.extend(std::iter::from_fn(|| match (gone.next(), new.next()) {
                    (Some(old), Some(new)) => Some(Difference::Renamed(old, new)),
                    (old, new) => old.map(Difference::Removed).or(new.map(Difference::Added)),
                }));
                let path = change.names[1].first().map(|name| name.path.clone());
                let counts = change.is_modified && (path.is_some() || scope.only.is_none());
                lines.extend(counts.then(|| Difference::Modified(path.unwrap_or_default())));
            }
            lines.sort_by(|a, b| a.path().cmp(b.path()).then(b.cmp(a)));
            Ok(lines)
        })
    }
}

impl Difference {
    /// The first path of the line.
    pub fn path(&self) -> &Path {
        let (Difference::Added(path) | Difference::Removed(path) | Difference::Modified(path) | Difference::Renamed(path, _)) =
            self;
        path
    }
}
