//! Finds the inodes whose names or contents differ between two snapshots.
//!
//! The disks list the inodes that have changed after the older snapshot point. Parent records give
//! their names, and histories their changed blocks. A crash can change a name without its inode, so
//! the changed leaves of directories count too.
//!
//! Invariant: what cannot be read counts neither as unchanged nor as absent. `damage` has the
//! rules for that.

mod damage;

use super::record::Path;
use super::step::{self, Header, Lack, Lacks, Purpose};
use super::{Exclusions, OWN_DIRECTORY};
use crate::error::{FsError, Result, present};
use crate::ops::FileSystem;
use crate::planted::{self, Bug};
use crate::snapshot::{REQUEST_INODES, preloaded};
use crate::store::btree;
use crate::store::directory::{Bucket, Entry};
use crate::store::extent::{self, Run};
use crate::store::history::{HistoryPlace, Record, RepairMark};
use crate::store::inode::{Age, Body, FileKind, Ino, Inode};
use crate::store::sweep::Changed;
use crate::store::transaction::{Source, read_each};
use crate::upkeep::check::Progress;
use crate::upkeep::check::hurt::{Hurt, Unreadable};
use crate::upkeep::frozen::Frozen;
use bytes::Bytes;
use cluster::config::{Snapshot, SnapshotPoint};
use cluster::{BLOCK_SIZE, BoxFuture};
use serde::{Deserialize, Serialize};
use sld::Kind;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

pub use damage::{Keeping, Precautions};

const BS: u64 = BLOCK_SIZE as u64;
/// The number of inodes that a comparison reads in one pass over the disks. They and their
/// directories must fit into the cache of a snapshot.
const COMPARED_INODES: usize = 1024;
/// Stands for the top directory, which can be another inode in each snapshot.
pub(super) const TOP: Ino = Ino(step::TOP);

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
        self.only
            .as_ref()
            .map_or(name != OWN_DIRECTORY.as_bytes(), |only| only == name)
    }

    /// The path of the directory, or of the only name that counts.
    pub fn path(&self) -> Path {
        match &self.only {
            Some(name) => self.dir.join(name),
            None => self.dir.clone(),
        }
    }

    /// Fails unless a snapshot shows all of this part. Otherwise the files that it does not cover
    /// would look like new or removed ones.
    pub(crate) fn require_in(&self, snapshot: &Snapshot) -> Result<()> {
        if snapshot.scope.has_path(&self.path().0) {
            Ok(())
        } else {
            Err(FsError::Invalid("the snapshot covers other directories"))
        }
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
    /// A name that may differ, because one side is damaged or a repair has changed it.
    Unreadable(Path),
}

/// A name within the scope. It stays the same when a directory above it moves.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Name {
    pub(super) dir: Ino,
    pub(super) name: Bytes,
}

/// A part of a file that the receiver must get, or must make a hole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Piece {
    pub(super) bytes: Range<u64>,
    pub(super) is_hole: bool,
}

/// The number of bytes that some pieces carry.
pub(super) fn data_bytes(pieces: &[Piece]) -> u64 {
    pieces
        .iter()
        .filter(|piece| !piece.is_hole)
        .map(|piece| piece.bytes.end - piece.bytes.start)
        .sum()
}

/// An inode that differs.
#[derive(Debug, Default)]
pub(super) struct Change {
    pub(super) ino: Ino,
    /// Its names in the first snapshot, and in the second.
    pub(super) names: [Vec<Name>; 2],
    pub(super) pieces: Vec<Piece>,
    /// Whether more than its names and the time of its last change differ.
    is_modified: bool,
    /// Whether the target needs it anew, so that all its names go and come.
    pub(super) is_whole: bool,
    /// Whether the target must then keep its own version, because that may be the last good one.
    pub(super) keeps_old: bool,
    /// Whether a snapshot has its name, but cannot read the inode.
    pub(super) is_lost: bool,
    /// Whether damage or a repair hides how the two versions differ.
    is_uncertain: bool,
}

impl Change {
    /// The names that only one snapshot has.
    pub(super) fn only_in(&self, side: usize) -> impl Iterator<Item = &Name> {
        let others = BTreeSet::from_iter(self.names[1 - side].iter().filter(|_| !self.is_whole));
        self.names[side]
            .iter()
            .filter(move |name| !others.contains(name))
    }

    /// Whether the target must make it.
    pub(super) fn is_new(&self) -> bool {
        self.is_whole || self.names[0].is_empty()
    }
}

/// The inodes that a comparison has looked at, each with its change if it has one.
type Judged = BTreeMap<Ino, Option<Change>>;

/// One snapshot within a scope.
pub(super) struct Side<'a> {
    pub(super) view: Arc<FileSystem>,
    pub(super) top: Ino,
    number: SnapshotPoint,
    scope: &'a Scope,
    exclude: Exclusions,
    /// The names at the excluded paths, with their inodes.
    excluded: BTreeMap<Name, Ino>,
    /// The names and depths of the directories that were needed so far. Those outside the scope
    /// have none.
    dirs: BTreeMap<Ino, Option<(Name, usize)>>,
}

impl<'a> Side<'a> {
    pub(super) async fn open(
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
    fn may_hide(&self, inode: &Inode) -> bool {
        let is_scoped = self.view.shown_scope().is_some_and(|own| !own.is_whole());
        is_scoped && inode.age.born < self.number
    }

    /// Takes some names out of the scope.
    pub(super) async fn leave_out(&mut self, exclude: &Exclusions) -> Result<()> {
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

    async fn inode(&self, ino: Ino) -> Result<Option<Inode>> {
        let inode = present(self.view.inode(ino).await)?.filter(|inode| !inode.is_quota_file());
        if let Some(inode) = &inode {
            inode.require_repaired()?;
        }
        Ok(inode)
    }

    /// Reads some directories, and their blocks for some hashes. Later reads report any errors.
    async fn preload_entries(&self, entries: &BTreeSet<(Ino, u64)>) {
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

    fn name(&self, dir: Ino, name: Bytes) -> Name {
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
    pub(super) fn located(&self, dir: Ino) -> Option<&(Name, usize)> {
        self.dirs.get(&dir)?.as_ref()
    }

    /// The number of names in the path of a name, if its directory is located and it lies within
    /// the scope.
    pub(super) fn depth(&self, name: &Name) -> Option<usize> {
        let above = if name.dir == TOP {
            0
        } else {
            self.located(name.dir)?.1
        };
        self.admits(name).then_some(above + 1)
    }

    /// The path of a name. Nobody keeps paths, because their sizes add up to the square of the
    /// depth.
    pub(super) fn path(&self, name: &Name) -> Path {
        let upwards = std::iter::successors(Some(name), |name| Some(&self.located(name.dir)?.0));
        let mut names = Vec::from_iter(upwards.map(|name| &name.name[..]));
        names.reverse();
        Path(names.join(&b'/').into())
    }

    /// The places of the top and the located directories in a walk from the top down.
    pub(super) fn order(&self) -> BTreeMap<Ino, usize> {
        let below = BTreeSet::from_iter(
            self.dirs
                .iter()
                .filter_map(|(dir, own)| Some((own.as_ref()?.0.dir, *dir))),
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
    pub(super) async fn locate(&mut self, mut dir: Ino) -> Result<()> {
        let mut way = BTreeMap::new();
        // This also ends the way around a cycle.
        while dir != self.top
            && dir != TOP
            && !self.dirs.contains_key(&dir)
            && !way.contains_key(&dir)
        {
            let place = match self.inode(dir).await?.filter(Inode::is_directory) {
                Some(inode) => self.places(&inode).await?.pop(),
                None => None,
            };
            let above = place.as_ref().map_or(dir, |place| place.0);
            way.insert(std::mem::replace(&mut dir, above), (way.len(), place));
        }

        let mut way = Vec::from_iter(way);
        way.sort_by_key(|(_, (step, _))| std::cmp::Reverse(*step));
        for (dir, (_, place)) in way {
            let name = place.map(|(above, name)| self.name(above, name));
            self.dirs.insert(
                dir,
                name.and_then(|name| self.depth(&name).map(|depth| (name, depth))),
            );
        }
        Ok(())
    }

    /// A name, if it lies within the scope.
    async fn inside(&mut self, dir: Ino, name: Bytes) -> Result<Option<Name>> {
        self.locate(dir).await?;
        Ok(Some(self.name(dir, name)).filter(|name| self.depth(name).is_some()))
    }

    /// An inode, and its names within the scope.
    async fn named(&mut self, ino: Ino) -> Result<(Option<Inode>, Vec<Name>)> {
        let inode = self.inode(ino).await?;
        let mut names = Vec::new();
        if let Some(inode) = inode.as_ref().filter(|_| ino != self.top) {
            for (dir, name) in self.places(inode).await? {
                names.extend(self.inside(dir, name).await?);
            }
        }
        Ok((inode, names))
    }

    /// Some entries of a directory after a cookie, within the scope. Also returns the next cookie,
    /// unless these are the last.
    pub(super) async fn list(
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
    async fn walk(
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
    async fn entries(&self, dir: &Inode, low: u64, high: Option<u64>) -> Result<Vec<Entry>> {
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
    pub(super) async fn runs(&self, file: &Inode) -> Result<Vec<Run>> {
        file.require_repaired()?;
        let has_tree = file.kind() == FileKind::File && matches!(file.body, Body::Tree(_));
        let end = if has_tree { file.size.div_ceil(BS) } else { 0 };
        let runs = extent::map(Source::disk(self.view.disk()), file, 0, end).await?;
        Ok(runs.into_iter().filter(|run| !run.unwritten).collect())
    }
}

/// The pieces that turn one version of a file into another. Each has its runs. `overwritten` has
/// ranges of the file's blocks.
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
        return Vec::from_iter((file.size > 0 && !is_same).then_some(Piece {
            bytes: 0..file.size,
            is_hole: false,
        }));
    }

    let was_inline =
        old_size > 0 && old.is_some_and(|(old, _)| matches!(old.body, Body::Inline(_)));
    if file.size > old_size && !old_size.is_multiple_of(BS) || was_inline {
        // The receiver has only a part of this block.
        overwritten.push(old_size / BS..old_size / BS + 1);
    }

    overwritten.sort_by_key(|range| range.start);
    let ends = runs
        .iter()
        .chain(old_runs)
        .map(|run| run.at..run.end())
        .chain(overwritten.iter().cloned());
    let ends = Vec::from_iter(BTreeSet::from_iter(
        ends.flat_map(|range| [range.start, range.end]),
    ));
    let place = |runs: &[Run], at: u64| {
        Some(
            runs.get(runs.partition_point(|run| run.end() <= at))?
                .clip(at, at + 1)?
                .start,
        )
    };
    let mut pieces = Vec::<Piece>::new();
    let mut ranges = overwritten.iter().peekable();
    let mut reach = 0;

    for (start, end) in ends
        .iter()
        .zip(ends.iter().skip(1))
        .filter(|(start, _)| **start * BS < file.size)
    {
        while let Some(range) = ranges.next_if(|range| range.start <= *start) {
            reach = reach.max(range.end);
        }

        let before = place(old_runs, *start);
        let now = place(runs, *start);
        if before == now && (*start >= reach || now.is_none() && !was_inline) {
            continue;
        }

        let piece = Piece {
            bytes: start * BS..(end * BS).min(file.size),
            is_hole: now.is_none(),
        };
        match pieces.last_mut() {
            Some(last) if (last.bytes.end, last.is_hole) == (piece.bytes.start, piece.is_hole) => {
                last.bytes.end = piece.bytes.end
            }
            _ => pieces.push(piece),
        }
    }

    pieces
}

/// The pieces that give some ranges of a file their contents, whatever the target has there.
fn pieces_within(file: &Inode, runs: &[Run], ranges: &[Range<u64>]) -> Vec<Piece> {
    let data = pieces(None, (file, runs), Vec::new());
    let mut within = Vec::new();
    for range in ranges.iter().filter(|_| file.kind() == FileKind::File) {
        let mut at = range.start;
        let end = range.end.min(file.size);
        let overlapping = data[data.partition_point(|piece| piece.bytes.end <= at)..].iter();
        for Piece { bytes, .. } in overlapping.take_while(|piece| piece.bytes.start < end) {
            within.push(Piece {
                bytes: at..bytes.start,
                is_hole: true,
            });
            within.push(Piece {
                bytes: at.max(bytes.start)..bytes.end.min(end),
                is_hole: false,
            });
            at = bytes.end;
        }

        within.push(Piece {
            bytes: at..end,
            is_hole: true,
        });
    }

    within.retain(|piece| !piece.bytes.is_empty());
    within
}

/// The ranges of a file's blocks that some records call overwritten. `runs` are those of the older
/// version. The record of a lost block knows only its place on the disk.
fn overwritten_ranges(records: &[Record], runs: &[Run]) -> Vec<Range<u64>> {
    let mut ranges = Vec::new();
    for record in records.iter().filter(|record| record.kind == Kind::Data) {
        match record.place {
            HistoryPlace::Stays => {}
            HistoryPlace::Lost if !planted::is(Bug::LostBlockIsUnchanged) => {
                let parts = runs.iter().filter_map(|run| run.part_in(record.blocks));
                ranges.extend(parts.map(|part| part.at..part.end()));
            }
            _ => ranges.push(record.offset..Run::of(record).end()),
        }
    }
    ranges
}

/// An inode without a tree, or a directory within its inode, has no other blocks to compare.
fn is_flat(inode: &Inode) -> bool {
    inode
        .root()
        .map_or(true, |root| inode.is_directory() && root.level() == 0)
}

/// Two snapshots of a file system.
pub(super) struct Pair<'a> {
    live: &'a FileSystem,
    pub(super) sides: [Side<'a>; 2],
    /// The older snapshot and the newer one, and the side of the older one.
    snapshots: (Snapshot, Snapshot),
    older: usize,
    /// The present inodes that the comparison has come to, and the roots of their histories.
    stored: Frozen,
    /// The lacks of the target, if the stream can mend them.
    lacks: Option<&'a Lacks>,
    precautions: Precautions,
    /// Whether the target changes its files while the stream arrives.
    is_in_place: bool,
    /// The inodes that the target needs anew, and those whose attributes it needs in any case.
    whole: BTreeSet<Ino>,
    forced: BTreeSet<Ino>,
    /// The entries that only one side has, and the inodes that a side lacks.
    entered: Vec<(usize, Ino, Entry)>,
    absent: BTreeSet<(usize, Ino)>,
    /// The inodes that the source cannot read, with the reason.
    pub(super) damaged: BTreeMap<Ino, String>,
    /// The unreadable directories that may hide the names of damaged inodes.
    hiding: Vec<Path>,
}

impl<'a> Pair<'a> {
    pub(super) async fn open(
        live: &'a FileSystem,
        from: &Snapshot,
        to: &Snapshot,
        scope: &'a Scope,
    ) -> Result<Self> {
        live.require_no_lapse(from)?;
        live.require_no_lapse(to)?;
        let sides = [
            Side::open(live, from, scope).await?,
            Side::open(live, to, scope).await?,
        ];
        let older = usize::from(to.number < from.number);
        let both = [from, to];
        Ok(Pair {
            live,
            sides,
            snapshots: (both[older].clone(), both[1 - older].clone()),
            older,
            stored: Frozen::new(live.shared_disk()),
            lacks: None,
            precautions: Precautions::default(),
            is_in_place: false,
            whole: BTreeSet::new(),
            forced: BTreeSet::new(),
            entered: Vec::new(),
            absent: BTreeSet::new(),
            damaged: BTreeMap::new(),
            hiding: Vec::new(),
        })
    }

    /// The inodes that have changed after the older snapshot point. A new access time does not
    /// count, and costs one read.
    pub(super) async fn candidates(&self, progress: Progress<'_>) -> Result<BTreeSet<Ino>> {
        let disk = self.live.disk();
        let mut found = BTreeSet::new();
        let mut changed = Changed::after(disk, self.snapshots.0.counter);
        let mut untagged = Vec::new();
        while let Some(batch) = changed.next(disk).await? {
            untagged.append(&mut changed.lost);
            let (mut inodes, others): (Vec<_>, Vec<_>) = batch
                .into_iter()
                .partition(|(block, tag)| tag.kind == Kind::Inode && block.pack() == tag.owner);
            found.extend(others.iter().map(|(_, tag)| Ino(tag.owner)));
            for some in sld::in_disk_order(&mut inodes, |(block, _)| *block) {
                let reads =
                    read_each(disk, &Vec::from_iter(some.iter().map(|(block, _)| *block))).await?;
                let is_old = |read: sld::BlockRead| {
                    read.tag.kind == Kind::Inode
                        && Some(Age::of(&read.data)).is_some_and(|age| {
                            age.since < self.snapshots.0.number && age.until.is_none()
                        })
                };
                found.extend(some.iter().zip(reads).filter_map(|((_, tag), read)| {
                    (!read.is_ok_and(is_old)).then_some(Ino(tag.owner))
                }));
            }

            let (done, total) = changed.progress();
            progress("searching for changes", done, total);
        }

        // Only the directories know which of these blocks were inodes.
        let untagged = Unreadable::untagged(untagged);
        let hurt = Hurt::search(self.live.shared_disk(), &untagged, progress).await?;
        found.extend(hurt.lost_inodes);
        Ok(found)
    }

    /// Like [`Pair::changes`], for a target that leaves out some names before and after, and lacks
    /// some inodes.
    pub(super) async fn changes_for(
        &mut self,
        header: &Header,
        lacks: &'a Lacks,
        precautions: Precautions,
        progress: Progress<'_>,
    ) -> Result<Vec<Change>> {
        self.lacks = Some(lacks);
        self.precautions = precautions;
        self.is_in_place = header.purpose == Purpose::InPlace;
        for (side, exclude) in self.sides.iter_mut().zip(&header.exclude) {
            side.leave_out(exclude).await?;
        }
        for (number, lack) in lacks {
            if Ino(*number) != TOP {
                let prepared = Box::pin(self.prepare_mending(Ino(*number), lack)).await;
                self.tolerate(Ino(*number), prepared)?;
            }
        }

        self.changes(progress).await
    }

    /// Makes sure that the changes will bring what the target lacks of an inode.
    async fn prepare_mending(&mut self, ino: Ino, lack: &Lack) -> Result<()> {
        if !lack.surplus.is_empty() {
            self.sides[0].locate(ino).await?;
        }

        let may_differ = !lack.ranges.is_empty() || lack.is_skipped;
        let keeps_it = may_differ && self.precautions.keeping == Keeping::Differing;
        if (lack.is_whole || keeps_it) && !self.whole.contains(&ino) {
            let (inode, names) = self.sides[1].named(ino).await?;
            let is_directory = inode.is_some_and(|inode| inode.is_directory());
            let mut below = BTreeSet::new();
            if is_directory && lack.is_whole && !names.is_empty() {
                self.add_all_below(1, ino, &mut below).await?;
            }

            // The target's directory is better than a part of this one.
            if self.damaged.contains_key(&ino) {
                return Ok(());
            }
            if lack.is_whole || !is_directory {
                self.whole.insert(ino);
                self.whole.extend(below);
            }
        }

        self.forced.insert(ino);
        Ok(())
    }

    /// All inodes that differ, by their numbers.
    pub(super) async fn changes(&mut self, progress: Progress<'_>) -> Result<Vec<Change>> {
        self.live.require_true_histories()?;
        let mut pending = Box::pin(self.candidates(progress)).await?;
        pending.extend(
            self.whole
                .iter()
                .chain(&self.forced)
                .chain(self.sides.iter().flat_map(|side| side.excluded.values())),
        );

        if self.sides[0].top != self.sides[1].top || self.sides[0].exclude != self.sides[1].exclude
        {
            for side in 0..2 {
                let top = self.sides[side].top;
                pending.insert(top);
                self.add_all_below(side, top, &mut pending).await?;
            }
        }

        let mut judged = BTreeMap::new();
        self.judge(pending, &mut judged, progress).await?;
        Box::pin(self.withhold_unreadable(&mut judged, progress)).await?;
        if self.lacks.is_some() {
            // A name that comes or goes only in the copy changes the time of its directory there.
            let moved = judged
                .values()
                .flatten()
                .flat_map(|change| change.only_in(0).chain(change.only_in(1)));
            let is_unchanged =
                |dir: &Ino| *dir != TOP && judged.get(dir).is_none_or(Option::is_none);
            self.forced = moved.map(|name| name.dir).filter(is_unchanged).collect();
            self.judge(self.forced.clone(), &mut judged, progress)
                .await?;
        }

        let mut changes = Vec::from_iter(judged.into_values().flatten());
        changes.extend(Box::pin(self.name_damaged()).await?);
        Box::pin(self.keep_where_successors_hide(&mut changes)).await?;
        for (side, dir, entry) in std::mem::take(&mut self.entered) {
            // Only a flagged entry may lead nowhere.
            if self.absent.contains(&(side, entry.ino))
                && let Some(name) = self.sides[side].inside(dir, entry.name).await?
            {
                let mut lost = Change {
                    ino: entry.ino,
                    is_lost: true,
                    ..Change::default()
                };
                lost.names[side].push(name);
                changes.push(lost);
            }
        }

        self.live
            .require_snapshots(&[self.snapshots.0.number, self.snapshots.1.number])?;
        Ok(changes)
    }

    /// Compares some inodes, and those that they lead to.
    async fn judge(
        &mut self,
        mut pending: BTreeSet<Ino>,
        judged: &mut Judged,
        progress: Progress<'_>,
    ) -> Result<()> {
        while !pending.is_empty() {
            progress(
                "comparing files",
                judged.len() as u64,
                (judged.len() + pending.len()) as u64,
            );

            let some =
                Vec::from_iter(std::iter::from_fn(|| pending.pop_first()).take(COMPARED_INODES));
            let mut found = BTreeSet::new();
            self.preload(&some).await;

            for ino in some {
                let mut further = BTreeSet::new();
                let compared = Box::pin(self.compare(ino, &mut further)).await;
                judged.insert(ino, self.tolerate(ino, compared)?);
                found.extend(further);
            }
            pending.extend(found.into_iter().filter(|ino| !judged.contains_key(ino)));
        }
        Ok(())
    }

    /// Reads both versions of some inodes and of their directories, and the roots of the histories
    /// that `compare_versions` needs.
    async fn preload(&mut self, inodes: &[Ino]) {
        let mut with_trees = BTreeSet::from_iter(inodes.iter().copied());
        for side in &self.sides {
            let disk = side.view.disk();
            let blocks = Vec::from_iter(inodes.iter().map(|ino| (ino.object(), ino.block())));
            disk.load(blocks).await;

            let mut above = BTreeSet::new();
            for ino in inodes {
                let block = disk.try_read(ino.object(), ino.block());
                let inode = block.and_then(|block| Inode::decode(&block, *ino).ok());
                if inode.as_ref().is_none_or(is_flat) {
                    with_trees.remove(ino);
                }
                if let Some(inode) = inode {
                    above.extend(inode.parents.iter().map(|up| (Ino(up.dir), up.hash)));
                }
            }
            side.preload_entries(&above).await;
        }

        self.stored = preloaded(self.live.shared_disk(), &Vec::from_iter(with_trees)).await;
    }

    /// Adds the inodes to `further` that may differ although they have not changed.
    async fn compare(&mut self, ino: Ino, further: &mut BTreeSet<Ino>) -> Result<Option<Change>> {
        let ((old, old_names), is_unreadable) = match self.sides[0].named(ino).await {
            // The target gets such an inode anew.
            Err(error) if error.is_damage() => (Default::default(), true),
            old => (old?, false),
        };
        let (new, new_names) = self.sides[1].named(ino).await?;
        let inodes = [old, new];
        let is_top = self.sides.iter().all(|side| side.top == ino);

        for (side, inode) in inodes.iter().enumerate() {
            if inode.is_none() {
                self.absent.insert((side, ino));
            }
        }

        let is_whole = self.whole.contains(&ino) && !is_top;
        let mut change = Change {
            ino,
            names: [old_names, new_names],
            is_whole,
            is_uncertain: is_unreadable,
            ..Change::default()
        };
        let mut is_touched = false;
        let [was_inside, is_inside] = [0, 1].map(|side| !change.names[side].is_empty() || is_top);
        match &inodes {
            [Some(old), Some(new)] if was_inside && is_inside && !is_whole => {
                self.compare_versions(old, new, &mut change, further)
                    .await?;
                is_touched = old.age.since != new.age.since
                    || !further.is_empty()
                    || self.forced.contains(&ino);
            }
            [old, Some(new)] if is_inside => {
                change.pieces = pieces(None, (new, &self.sides[1].runs(new).await?), Vec::new());
                let may_have_come = old.is_some() || is_unreadable || self.sides[0].may_hide(new);
                if new.is_directory() && may_have_come && !is_whole {
                    self.add_all_below(1, ino, further).await?;
                }
            }
            [Some(old), new] if was_inside && old.is_directory() => {
                let may_have_left = new.is_some() || self.sides[1].may_hide(old);
                if may_have_left {
                    self.add_all_below(0, ino, further).await?;
                }
            }
            _ => {}
        }

        // A directory needs no such care, because the receiver only removes an empty one.
        let was_file = inodes[0].as_ref().is_some_and(|old| !old.is_directory());
        change.keeps_old = change.is_whole && was_file && self.precautions.keeps_old_files();

        let is_renamed = (0..2).any(|side| change.only_in(side).next().is_some());
        let is_doubted = change.is_uncertain && is_inside;
        Ok((is_renamed || is_touched || is_doubted || change.is_modified).then_some(change))
    }

    /// Compares the contents and the attributes of an inode that both snapshots have in the scope.
    async fn compare_versions(
        &mut self,
        old: &Inode,
        new: &Inode,
        change: &mut Change,
        further: &mut BTreeSet<Ino>,
    ) -> Result<()> {
        let past = Box::pin(self.past_of(old, new)).await?;
        if new.is_directory() {
            // The directory's own names and attributes still count if its entries are unreadable.
            let compares_all = past.mark.is_some();
            let compared = self
                .compare_entries([old, new], &past.records, compares_all, further)
                .await;
            self.tolerate(change.ino, compared)?;
        }

        let new_runs = self.sides[1].runs(new).await?;
        let old_runs = damage::unless_damaged(self.sides[0].runs(old).await)?;
        change.is_uncertain = past.mark.is_some() || old_runs.is_none();
        let is_rebuilt = past.mark == Some(RepairMark::Rebuilt) || old_runs.is_none();
        change.is_whole = is_rebuilt && new.kind() == FileKind::File && self.lacks.is_some();

        change.pieces = match old_runs.filter(|_| !change.is_uncertain) {
            Some(old_runs) => {
                let overwritten = overwritten_ranges(&past.records, &old_runs);
                pieces(Some((old, &old_runs)), (new, &new_runs), overwritten)
            }
            None if change.is_whole => pieces(None, (new, &new_runs), Vec::new()),
            None => pieces_within(new, &new_runs, std::slice::from_ref(&(0..new.size))),
        };

        let essence = |inode: &Inode| {
            let flags = crate::ops::Flags::of(inode);
            let facts = (
                inode.mode,
                inode.uid,
                inode.gid,
                inode.size,
                inode.mtime,
                flags,
            );
            (
                facts,
                inode.attribute_block,
                inode.attributes_inline.clone(),
            )
        };
        change.is_modified = essence(old) != essence(new) || !change.pieces.is_empty();

        // The target also gets the ranges that it lacks. They do not count as a modification.
        let lack = self.lacks.and_then(|lacks| lacks.get(&change.ino.0));
        if let Some(lack) = lack.filter(|_| !change.is_uncertain) {
            change
                .pieces
                .extend(pieces_within(new, &new_runs, &lack.ranges));
        }
        Ok(())
    }

    /// Finds the inodes whose entries differ in the changed leaves of a directory.
    async fn compare_entries(
        &mut self,
        dirs: [&Inode; 2],
        records: &[Record],
        compares_all: bool,
        further: &mut BTreeSet<Ino>,
    ) -> Result<()> {
        // The record of a block without a readable tag calls that block data.
        let hides_leaves = |record: &Record| record.kind == Kind::Data;
        let is_small = |dir: &&Inode| dir.root().is_ok_and(|root| root.level() == 0);
        let mut ranges = BTreeSet::new();
        if compares_all || records.iter().any(hides_leaves) || dirs.iter().any(is_small) {
            ranges.insert((0, None));
        }

        for record in records
            .iter()
            .filter(|record| record.kind == Kind::Directory)
        {
            let leaf = btree::leaf(
                Source::disk(self.sides[self.older].view.disk()),
                dirs[self.older],
                record.offset,
            )
            .await?;
            ranges.insert((leaf.low, leaf.high));
        }

        for (low, high) in ranges {
            let mut sets = Vec::new();
            let mut all = Vec::new();
            for (side, dir) in self.sides.iter().zip(dirs) {
                let entries = side.entries(dir, low, high).await?;
                sets.push(BTreeSet::from_iter(
                    entries
                        .iter()
                        .map(|entry| (entry.ino, entry.seq, entry.flagged)),
                ));
                all.push(entries);
            }

            for (side, entries) in all.into_iter().enumerate() {
                let is_own = |entry: &Entry| {
                    !entry.flagged && !sets[1 - side].contains(&(entry.ino, entry.seq, false))
                };
                self.entered.extend(
                    entries
                        .into_iter()
                        .filter(is_own)
                        .map(|entry| (side, dirs[side].ino, entry)),
                );
            }

            further.extend(sets[0].symmetric_difference(&sets[1]).map(|(ino, ..)| *ino));
            // A flagged name can pass to another inode without a change of its entries.
            further.extend(
                sets.iter()
                    .flatten()
                    .filter(|(.., is_flagged)| *is_flagged)
                    .map(|(ino, ..)| *ino),
            );
        }

        Ok(())
    }
}

impl FileSystem {
    /// Fails if one of these snapshots is deleted. Its inodes then vanish one by one, and would
    /// look like removed ones.
    pub(crate) fn require_snapshots(&self, numbers: &[SnapshotPoint]) -> Result<()> {
        let all = self.disk().snapshots();
        for number in numbers {
            if all.first_in(*number..=*number).is_none() {
                return Err(FsError::Stale);
            }
        }
        Ok(())
    }

    /// Compares two snapshots. The lines are in the order of their paths. Damage below the scope's
    /// directory becomes a line, and stops nothing.
    ///
    /// # Errors
    /// `NotFound` or `NotDirectory` if a snapshot lacks the scope's directory; `Stale` if it is
    /// deleted; those of the disk.
    pub fn diff<'a>(
        &'a self,
        from: &'a Snapshot,
        to: &'a Snapshot,
        scope: &'a Scope,
        progress: Progress<'a>,
    ) -> BoxFuture<'a, Result<Vec<Difference>>> {
        Box::pin(async move {
            let mut lines = Vec::new();
            let mut pair = Pair::open(self, from, to, scope).await?;
            let changes = pair.changes(progress).await?;
            lines.extend(pair.unreadable_lines(&changes));

            for change in changes {
                if change.is_uncertain || change.is_lost && !change.names[1].is_empty() {
                    continue;
                }

                let sides = &pair.sides;
                let [mut gone, mut new] =
                    [0, 1].map(|side| change.only_in(side).map(move |name| sides[side].path(name)));
                lines.extend(std::iter::from_fn(|| match (gone.next(), new.next()) {
                    (Some(old), Some(new)) => Some(Difference::Renamed(old, new)),
                    (old, new) => old.map(Difference::Removed).or(new.map(Difference::Added)),
                }));

                let path = change.names[1]
                    .first()
                    .filter(|_| change.is_modified)
                    .map(|name| sides[1].path(name));
                if change.is_modified && (path.is_some() || scope.only.is_none()) {
                    lines.push(Difference::Modified(path.unwrap_or_default()));
                }
            }

            lines.sort_by(|a, b| a.path().cmp(b.path()).then(b.cmp(a)));
            lines.dedup();
            Ok(lines)
        })
    }
}

impl Difference {
    /// The first path of the line.
    pub fn path(&self) -> &Path {
        let (Difference::Added(path)
        | Difference::Removed(path)
        | Difference::Modified(path)
        | Difference::Unreadable(path)
        | Difference::Renamed(path, _)) = self;
        path
    }
}
