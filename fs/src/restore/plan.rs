//! Compares a snapshot with one of the present, from the top of the scope down, and adds up the
//! space for a restore.
//!
//! It takes no token of a file. It lists only the scope's directories, and reads only the scope's
//! inodes. For a whole file system, the disks name the inodes that have changed, and it reads no
//! other files.

use super::Means;
use super::apply::RETURN_BLOCKS;
use super::contents::{Old, Steps, total};
use crate::error::{FsError, Result, present};
use crate::ops::{ChangeTime, Detail, FileSystem, Model, load_even_removed};
use crate::planted::{self, Bug};
use crate::snapshot::{REQUEST_INODES, preloaded};
use crate::store::inode::{FileKind, Ino, Inode, MENDED};
use crate::store::parents;
use crate::store::sweep::Changed;
use crate::store::transaction::Source;
use crate::transfer::record::Path;
use crate::transfer::{OWN_DIRECTORY, Scope};
use crate::upkeep::check::{Progress, damage};
use bytes::Bytes;
use cluster::config::Snapshot;
use cluster::{BLOCK_SIZE, BoxFuture};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The first change of an inode under a snapshot takes a copy and the root of an archive.
pub(super) const INODE_COST: u64 = 2;
/// The bytes of an entry besides its name.
const ENTRY_BYTES: u64 = 48;
/// The number of extents or records in a node of a tree, which may be half empty.
const PER_NODE: u64 = 40;
/// A larger file changes before its removal, and so takes a copy.
const REMOVED_AT_ONCE: u64 = 512;

/// The failure of a name that the restore leaves alone.
pub(super) const MAY_BE_NEEDED: FsError =
    FsError::Invalid("it stays, because damage keeps it from returning to its old place");

/// The inode that a name leads to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Id {
    pub(super) ino: Ino,
    pub(super) generation: u64,
    pub(super) kind: FileKind,
}

impl Id {
    pub(super) fn key(self) -> (Ino, u64) {
        (self.ino, self.generation)
    }

    pub(super) fn is_directory(self) -> bool {
        self.kind == FileKind::Directory
    }
}

/// How a name of the snapshot gets its inode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Way {
    /// The directory is right. Only names further down may differ.
    Pass,
    /// The name leads to the right inode, whose contents or attributes differ.
    Stay,
    /// The inode has another name within the scope.
    Move,
    /// The inode has no name.
    Revive,
    /// A new inode takes its place.
    Copy,
    /// The name stays as it is.
    Fail(Box<FsError>),
}

/// A name of the snapshot that needs work.
#[derive(Debug)]
pub(super) struct Item {
    /// The position of its directory's item.
    pub(super) above: usize,
    pub(super) name: Bytes,
    pub(super) old: Id,
    pub(super) way: Way,
    /// The inode that has the name now.
    pub(super) now: Option<Id>,
}

/// The directory of a name that must go.
#[derive(Clone, Copy, Debug)]
pub(super) enum Above {
    Item(usize),
    Extra(usize),
}

/// A name of the present that the snapshot lacks.
#[derive(Debug)]
pub(super) struct Extra {
    pub(super) above: Above,
    pub(super) dir: Ino,
    pub(super) name: Bytes,
    pub(super) id: Id,
    /// Whether it stays all the same, because it or a file below it may belong in a directory that
    /// cannot be read.
    pub(super) stays: bool,
}

/// The size of a restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// The names that come back.
    pub added: u64,
    /// The files whose contents or attributes go back.
    pub modified: u64,
    /// The names that go.
    pub removed: u64,
    /// The free blocks that the restore needs, roughly.
    pub blocks: u64,
}

/// The work of a restore.
#[derive(Debug)]
pub struct Plan {
    /// Its size.
    pub counts: Counts,
    pub(super) snapshot: Snapshot,
    pub(super) scope: Scope,
    pub(super) means: Means,
    /// The change time of the removed files that come back as they were.
    pub(super) change_time: ChangeTime,
    /// The first one is the top. Each comes after its directory.
    pub(super) items: Vec<Item>,
    /// Each comes after its directory.
    pub(super) extras: Vec<Extra>,
}

impl Plan {
    /// The files whose contents, attributes or names it changes, without the directories. A file
    /// that comes back is among them, because a program may have kept it open since its removal.
    #[must_use]
    pub fn changed_files(&self) -> BTreeSet<Ino> {
        let mut changed = Vec::new();
        for item in &self.items {
            match item.way {
                Way::Pass | Way::Fail(_) => {}
                Way::Copy => changed.extend(item.now),
                Way::Stay | Way::Move | Way::Revive => {
                    changed.extend(item.now);
                    changed.push(item.old);
                }
            }
        }
        let going = self.extras.iter().filter(|extra| !extra.stays);
        changed.extend(going.map(|extra| extra.id));

        changed.retain(|id| !id.is_directory());
        changed.into_iter().map(|id| id.ino).collect()
    }

    /// Whether removed files come back with their old change times, because new ones do not fit.
    #[must_use]
    pub fn keeps_old_times(&self) -> bool {
        self.change_time == ChangeTime::Old
    }

    /// Lets a file that cannot return to its old name keep its present one. The file that should
    /// get that name then fails too.
    fn spare_failed_files(&mut self) {
        let has_failed = |item: &&Item| matches!(item.way, Way::Fail(_));
        let mut failed = Vec::from_iter(self.items.iter().filter(has_failed).map(|item| item.old));
        if failed.is_empty() {
            return;
        }

        let mut replacing = BTreeMap::<Ino, Vec<usize>>::new();
        for (at, item) in self.items.iter().enumerate() {
            let replaced = item
                .now
                .filter(|now| *now != item.old && !now.is_directory());
            if let Some(replaced) = replaced {
                replacing.entry(replaced.ino).or_default().push(at);
            }
        }
        while let Some(file) = failed.pop() {
            for at in replacing.remove(&file.ino).unwrap_or_default() {
                let item = &mut self.items[at];
                if !matches!(item.way, Way::Fail(_)) {
                    item.way = Way::Fail(MAY_BE_NEEDED.into());
                    failed.push(item.old);
                }
            }
        }
    }

    /// The path of a name within the file system.
    pub(super) fn path(&self, mut place: Above) -> Path {
        let mut names = Vec::new();
        loop {
            let (above, name) = match place {
                Above::Item(0) => break,
                Above::Item(at) => (Above::Item(self.items[at].above), &self.items[at].name),
                Above::Extra(at) => (self.extras[at].above, &self.extras[at].name),
            };
            names.push(&name[..]);
            place = above;
        }

        names.extend(self.scope.dir.names().collect::<Vec<_>>().into_iter().rev());
        names.reverse();
        Path(names.join(&b'/').into())
    }
}

type Names = BTreeMap<Bytes, Id>;

/// A name of the snapshot that may need work.
struct Candidate {
    name: Bytes,
    old: Id,
    /// The inode that has the name now.
    now: Option<Id>,
}

/// The state of the comparison of one directory.
struct Comparison {
    /// The position of the directory's item.
    at: usize,
    /// The directory that will have the names, unless the restore must make a new one.
    live: Option<Ino>,
    /// The names of the present that must go.
    extras: Names,
    /// The number of entries that the restore writes, and their size.
    new_entries: u64,
    new_bytes: u64,
}

async fn list(view: &FileSystem, dir: Ino) -> Result<Names> {
    view.check_complete(dir).await?;
    let mut names = Names::new();
    let mut note = |entry: crate::DirEntry| {
        // The name must not keep its block in memory.
        names.insert(
            Bytes::copy_from_slice(&entry.name),
            Id {
                ino: entry.ino,
                generation: entry.generation,
                kind: entry.kind,
            },
        );
        true
    };

    view.read_directory_unnoticed(dir, 2, &mut note, Detail::Names)
        .await?;
    Ok(names)
}

async fn top_of(view: &FileSystem, scope: &Scope) -> Result<Id> {
    let top = view.lookup_path(&scope.dir.0).await?;
    Some(Id {
        ino: top.ino,
        generation: top.generation,
        kind: top.kind,
    })
    .filter(|top| top.is_directory())
    .ok_or(FsError::NotDirectory)
}

struct Planner<'a> {
    live: &'a FileSystem,
    then: Arc<FileSystem>,
    now: Arc<FileSystem>,
    top: Ino,
    plan: Plan,
    /// All inodes that have changed since the snapshot, if the scope is the whole file system.
    changed: Option<BTreeSet<Ino>>,
    /// Whether directories of the present lie within the scope.
    inside: BTreeMap<Ino, bool>,
    /// The files with several names whose space is counted.
    counted: BTreeSet<Ino>,
    /// Whether any snapshot will need the blocks that the restore overwrites.
    pays_for_overwrites: bool,
    returning: u64,
    /// The blocks that only the new change times need.
    blocks_for_times: u64,
    compared: u64,
}

impl Planner<'_> {
    fn admits(&self, name: &[u8]) -> bool {
        self.plan
            .scope
            .only
            .as_ref()
            .map_or(name != OWN_DIRECTORY.as_bytes(), |only| only == name)
    }

    fn may_differ(&self, ino: Ino) -> bool {
        self.changed
            .as_ref()
            .is_none_or(|changed| changed.contains(&ino))
    }

    /// Whether an inode may own one of the lost blocks.
    fn may_be_hurt(&self, ino: Ino) -> bool {
        let mut owners = self.plan.means.lost.iter().map(|run| run.owner);
        owners.any(|owner| owner.is_none_or(|owner| owner == ino.0))
            && !planted::is(Bug::RestoreIgnoresLostBlocks)
    }

    /// Fails if the snapshot's version of a file needs one of the lost blocks.
    async fn require_unhurt(&self, old: Id) -> Result<()> {
        let view = Source::disk(self.then.disk());
        let model = Model::read(&self.then, old.ino).await?;
        if old.kind == FileKind::Symlink {
            self.then.read_link(old.ino).await?;
        }
        let contents = Old::read(view, &model.inode, &self.plan.snapshot).await?;
        contents.require_none_of(view, &self.plan.means.lost).await
    }

    /// The directories and names that lead to an inode in the present.
    async fn places(&self, ino: Ino) -> Result<Vec<(Ino, Bytes)>> {
        let Some(inode) = present(self.now.inode(ino).await)? else {
            return Ok(Vec::new());
        };

        let mut places = Vec::new();
        for record in parents::all(Source::disk(self.now.disk()), &inode).await? {
            let Ok(name) = self.now.find_entry(ino, record).await? else {
                self.now.check_complete(Ino(record.dir)).await?;
                continue;
            };
            if self.now.leads_to(Ino(record.dir), &name).await? == Some((ino, inode.generation)) {
                places.push((Ino(record.dir), name));
            }
        }

        Ok(places)
    }

    /// Whether a name of the present lies within the scope.
    async fn is_inside(&mut self, (mut dir, mut name): (Ino, Bytes)) -> Result<bool> {
        let mut way = Vec::new();
        let is_inside = loop {
            if dir == self.top {
                break self.admits(&name);
            }
            if let Some(known) = self.inside.get(&dir) {
                break *known;
            }

            // This also ends the way around a cycle.
            self.inside.insert(dir, false);
            way.push(dir);
            match self.places(dir).await?.pop() {
                Some(above) => (dir, name) = above,
                None => break false,
            }
        };

        self.inside
            .extend(way.into_iter().map(|dir| (dir, is_inside)));
        Ok(is_inside)
    }

    /// How an inode gets a name that it lacks.
    async fn way_of(&mut self, now: &Inode) -> Result<Way> {
        if now.age.until.is_some() || now.is_orphan() {
            let may_return = !self.plan.means.dead.contains(&now.ino);
            return Ok(if may_return { Way::Revive } else { Way::Copy });
        }
        for place in self.places(now.ino).await? {
            if now.ino != self.top && self.is_inside(place).await? {
                return Ok(Way::Move);
            }
        }
        Ok(Way::Copy)
    }

    fn cost_of(&mut self, steps: &Steps) -> u64 {
        let copied = total(&steps.copied);
        let returning = steps.returning();
        let pieces = [
            steps.punched.len(),
            steps.pointed.len(),
            steps.returned.len(),
            steps.copied.len(),
        ]
        .iter()
        .sum::<usize>() as u64;

        self.returning += returning;
        let nodes =
            2 * (pieces + (total(&steps.punched) + copied) / u64::from(sld::RUN_MAX)) / PER_NODE;
        nodes
            + steps.shared.min(copied + returning)
            + if self.pays_for_overwrites {
                copied
            } else {
                steps.fresh
            }
    }

    /// Judges a name of the snapshot that is no directory. Returns its way and its cost, unless it
    /// is right.
    async fn judge_file(
        &mut self,
        stored: Source<'_>,
        old: Id,
        dir: Option<Ino>,
        has_name: bool,
    ) -> Result<Option<(Way, u64)>> {
        if self.may_be_hurt(old.ino) {
            Box::pin(self.require_unhurt(old)).await?;
        }

        let now = damage(load_even_removed(stored, old.ino).await)?.ok();
        let now = now.filter(|now| now.generation == old.generation && now.flags & MENDED == 0);
        let way = match &now {
            Some(_) if has_name => Way::Stay,
            Some(now) => self.way_of(now).await?,
            None => Way::Copy,
        };
        let mut cost = 0;
        let mut differs = false;
        if way == Way::Copy
            || now
                .as_ref()
                .is_some_and(|now| may_have_changed(now, &self.plan.snapshot))
        {
            let then = self.then.clone();
            let model = Model::read(&then, old.ino).await?;
            let contents =
                Old::read(Source::disk(then.disk()), &model.inode, &self.plan.snapshot).await?;
            let is_first = model.inode.links == 1 || self.counted.insert(old.ino);

            match now.as_ref().filter(|_| way != Way::Copy) {
                None if is_first => cost = 1 + model.inode.blocks,
                None => {}
                Some(now) => {
                    let steps = contents.steps_for(stored, now).await?;
                    differs = !steps.is_empty()
                        || now.size != model.inode.size
                        || !model.matches(stored, now).await?;
                    // An inode that has changed since the last snapshot has its copy already.
                    let has_copy =
                        !self.pays_for_overwrites && way == Way::Stay && now.age.archive.is_some();
                    if differs && is_first {
                        cost = self.cost_of(&steps) + if has_copy { 0 } else { 1 + INODE_COST };
                    }
                }
            }
        }

        let keeps_record = |now: &Inode| {
            now.age.until.is_some() && now.parents.first().map(|record| Ino(record.dir)) == dir
        };
        Ok(match way {
            Way::Stay => differs.then_some((way, cost)),
            Way::Revive if now.as_ref().is_some_and(keeps_record) => {
                self.blocks_for_times += INODE_COST.saturating_sub(cost);
                Some((way, cost))
            }
            _ => Some((way, cost.max(INODE_COST))),
        })
    }

    async fn judge_directory(
        &mut self,
        stored: Source<'_>,
        old: Id,
        has_name: bool,
    ) -> Result<Option<(Way, u64)>> {
        if has_name {
            return Ok(Some((Way::Pass, 0)));
        }

        let now = damage(load_even_removed(stored, old.ino).await)?
            .ok()
            .filter(|now| now.generation == old.generation);
        Ok(Some((
            if let Some(now) = now {
                self.way_of(&now).await?
            } else {
                Way::Copy
            },
            0,
        )))
    }

    /// Compares the directory of an item with the one that has its place in the present. Adds the
    /// items and extras within it.
    async fn compare(&mut self, at: usize, progress: Progress<'_>) -> Result<()> {
        let Item { old, way, now, .. } = &self.plan.items[at];
        let old = *old;
        let is_named = *way == Way::Pass;
        let live = if *way == Way::Copy {
            None
        } else {
            Some(now.filter(|_| is_named).unwrap_or(old).ino)
        };
        let present = live.filter(|_| *way != Way::Revive);
        let is_same = present == Some(old.ino) && !self.may_differ(old.ino);
        let model = Model::read(&self.then, old.ino).await?;
        let mut wanted = list(&self.then, old.ino).await?;
        let mut found = Names::new();
        let mut blocks = 0;
        let mut differs = !is_named;

        if is_same {
            found.clone_from(&wanted);
        } else if let Some(dir) = present {
            let inode = self.now.inode(dir).await?;
            let has_attributes = at > 0 || self.plan.scope.only.is_none();
            differs |=
                has_attributes && !model.matches(Source::disk(self.now.disk()), &inode).await?;
            found = list(&self.now, dir).await?;
            blocks = inode.blocks;
        }

        if at == 0 {
            for names in [&mut wanted, &mut found] {
                names.retain(|name, _| self.admits(name));
            }
        }

        self.compared += wanted.len() as u64;
        let mut candidates = Vec::new();
        for (name, old) in wanted {
            let now = found.remove(&name);
            let needs_look = self.may_differ(old.ino) || self.may_be_hurt(old.ino);
            if now != Some(old) || old.is_directory() || needs_look {
                candidates.push(Candidate { name, old, now });
            }
        }

        let mut comparison = Comparison {
            at,
            live,
            extras: found,
            new_entries: 0,
            new_bytes: 0,
        };
        for some in candidates.chunks(REQUEST_INODES) {
            progress("comparing files", self.compared, 0);
            self.add_items(&mut comparison, some).await?;
        }

        // Add the cost of the directory itself.
        let names = comparison.new_entries + comparison.extras.len() as u64;
        if differs || names > 0 {
            let new_blocks = 2 * comparison.new_bytes / BLOCK_SIZE as u64;
            self.plan.counts.blocks += INODE_COST + blocks.min(names) + new_blocks;
            if is_named {
                self.plan.items[at].way = Way::Stay;
                self.plan.counts.modified += u64::from(differs && names == 0);
            }
        }

        let dir = present.unwrap_or_default();
        for (name, id) in comparison.extras {
            self.plan.extras.push(Extra {
                above: Above::Item(at),
                dir,
                name,
                id,
                stays: false,
            });
        }
        Ok(())
    }

    /// Judges some names of a directory, and adds an item for each one that needs work.
    async fn add_items(&mut self, dir: &mut Comparison, candidates: &[Candidate]) -> Result<()> {
        // Read the inodes together, and then the snapshot's versions of those that may have
        // changed.
        let inodes = Vec::from_iter(candidates.iter().map(|candidate| candidate.old.ino));
        let stored = preloaded(self.live.shared_disk(), &inodes).await;
        let source = Source::disk(&stored);
        let mut changed = Vec::new();
        for Candidate { old, .. } in candidates {
            let now = load_even_removed(source, old.ino).await;
            if old.is_directory()
                || now.is_ok_and(|now| may_have_changed(&now, &self.plan.snapshot))
            {
                changed.push(old.ino.block());
            }
        }
        self.then.disk().preload(&changed).await;

        for Candidate { name, old, now } in candidates {
            let has_name = *now == Some(*old);
            let judged = if old.is_directory() {
                self.judge_directory(source, *old, has_name).await
            } else {
                self.judge_file(source, *old, dir.live, has_name).await
            };
            let (way, cost) = match damage(judged)? {
                Ok(Some(work)) => work,
                Ok(None) => continue,
                Err(error) => (Way::Fail(error.into()), 0),
            };

            if !has_name {
                dir.new_entries += 1;
                dir.new_bytes += ENTRY_BYTES + name.len() as u64;
                // A file loses its name to the right inode, and a directory must make way first.
                if let Some(now) = now
                    && now.is_directory()
                {
                    dir.extras.insert(name.clone(), *now);
                }
            }

            let counts = &mut self.plan.counts;
            counts.blocks += cost;
            counts.added += u64::from(now.is_none());
            counts.modified += u64::from(now.is_some() && way != Way::Pass);
            self.plan.items.push(Item {
                above: dir.at,
                name: name.clone(),
                old: *old,
                way,
                now: *now,
            });
        }

        Ok(())
    }

    /// Adds the contents of the directories that must go, and the cost of all removals.
    async fn list_extras(&mut self, progress: Progress<'_>) -> Result<()> {
        let moved = BTreeSet::from_iter(
            self.plan
                .items
                .iter()
                .filter(|item| item.way == Way::Move)
                .map(|item| item.old.ino),
        );
        let mut next = 0;
        while next < self.plan.extras.len() {
            progress("comparing files", self.compared + next as u64, 0);
            let some = Vec::from_iter(
                self.plan.extras[next..]
                    .iter()
                    .take(REQUEST_INODES)
                    .map(|extra| extra.id),
            );
            self.now
                .disk()
                .preload(&Vec::from_iter(some.iter().map(|id| id.ino.block())))
                .await;

            for (at, id) in (next..)
                .zip(&some)
                .filter(|(_, id)| !moved.contains(&id.ino))
            {
                self.plan.counts.removed += 1;
                // The removal reports the damage.
                let Ok(inode) = damage(self.now.inode(id.ino).await)? else {
                    continue;
                };

                if self.plan.means.keeps_present
                    && (id.is_directory() || inode.links > 1 || inode.blocks > REMOVED_AT_ONCE)
                {
                    let nodes = if id.is_directory() {
                        inode.blocks
                    } else {
                        inode.blocks / u64::from(sld::RUN_MAX) / PER_NODE
                    };
                    self.plan.counts.blocks += INODE_COST + nodes;
                }

                if id.is_directory() {
                    let names = damage(list(&self.now, id.ino).await)?
                        .unwrap_or_default()
                        .into_iter();
                    self.plan.extras.extend(names.map(|(name, inner)| Extra {
                        above: Above::Extra(at),
                        dir: id.ino,
                        name,
                        id: inner,
                        stays: false,
                    }));
                }
            }

            next += some.len();
        }

        Ok(())
    }

    /// Adds the cost of the new change times, or gives them up if the file system has no space.
    async fn choose_change_time(&mut self) -> Result<()> {
        let blocks = self.plan.counts.blocks + self.blocks_for_times;
        if self.blocks_for_times == 0 || self.live.disk().has_space(blocks).await? {
            self.plan.counts.blocks = blocks;
        } else {
            self.plan.change_time = ChangeTime::Old;
        }
        Ok(())
    }

    /// Whether an inode of the present existed at the time of the snapshot. A damaged one may have.
    async fn is_old(&self, ino: Ino) -> Result<bool> {
        let inode = damage(self.now.inode(ino).await)?.ok();
        Ok(inode.is_none_or(|inode| inode.age.born < self.plan.snapshot.number))
    }

    /// Keeps the old inodes for which the plan has no place, if it could not read a directory. They
    /// may have come from there, and then no other name would lead to them.
    async fn spare_old_inodes(&mut self) -> Result<()> {
        let is_unread = |item: &Item| item.old.is_directory() && matches!(item.way, Way::Fail(_));
        if !self.plan.items.iter().any(is_unread) || planted::is(Bug::RestoreRemovesOldFiles) {
            return Ok(());
        }

        let placed = BTreeSet::from_iter(self.plan.items.iter().map(|item| item.old.ino));
        for at in 1..self.plan.items.len() {
            let Item { way, now, .. } = &self.plan.items[at];
            let replaced = now.filter(|now| !placed.contains(&now.ino));
            if !matches!(way, Way::Fail(_))
                && let Some(replaced) = replaced
                && self.is_old(replaced.ino).await?
            {
                self.plan.items[at].way = Way::Fail(MAY_BE_NEEDED.into());
            }
        }

        // Each extra comes after its directory, which must stay with it.
        for at in (0..self.plan.extras.len()).rev() {
            let Extra {
                above, id, stays, ..
            } = self.plan.extras[at];
            if !stays && (placed.contains(&id.ino) || !self.is_old(id.ino).await?) {
                continue;
            }

            self.plan.extras[at].stays = true;
            self.plan.counts.removed = self.plan.counts.removed.saturating_sub(1);
            if let Above::Extra(dir) = above {
                self.plan.extras[dir].stays = true;
            }
        }
        Ok(())
    }
}

/// Whether an inode may differ from its version in a snapshot. After a crash, only its archive may
/// tell.
pub(super) fn may_have_changed(inode: &Inode, snapshot: &Snapshot) -> bool {
    inode.age.since >= snapshot.number || inode.age.archive.is_some()
}

impl FileSystem {
    /// Plans the restore of a part of a snapshot. `present` must be a snapshot that the caller has
    /// just taken.
    ///
    /// # Errors
    /// `NotFound` or `NotDirectory` if one of the two lacks the scope's directory; `Stale` if one
    /// is deleted; those of the disk.
    pub fn plan_restore<'a>(
        &'a self,
        (snapshot, present): (&'a Snapshot, &'a Snapshot),
        scope: &'a Scope,
        means: Means,
        progress: Progress<'a>,
    ) -> BoxFuture<'a, Result<Plan>> {
        Box::pin(async move {
            self.require_true_archives()?;
            self.require_no_lapse(snapshot)?;
            scope.require_in(snapshot)?;
            scope.require_in(present)?;
            let then = self.as_of(snapshot);
            let now = self.as_of(present);
            let mut changed = None;
            let old = top_of(&then, scope).await?;
            let top = top_of(&now, scope).await?;
            if top.ino == self.root() && scope.only.is_none() {
                let mut all = Changed::after(self.disk(), snapshot.counter);
                let changed = changed.insert(BTreeSet::new());
                while let Some(batch) = all.next(self.disk()).await? {
                    changed.extend(batch.iter().map(|(_, tag)| Ino(tag.owner)));
                    changed.extend(all.lost.iter().map(|block| Ino(block.pack())));
                    let (done, total) = all.progress();
                    progress("searching for changes", done, total);
                }
            }

            let is_newer =
                |other: &Snapshot| other.number > snapshot.number && other.number != present.number;
            let pays_for_overwrites =
                means.keeps_present || self.disk().snapshots().all.iter().any(is_newer);
            let items = vec![Item {
                above: 0,
                name: Bytes::new(),
                old,
                way: Way::Pass,
                now: Some(top),
            }];
            let plan = Plan {
                counts: Counts::default(),
                snapshot: snapshot.clone(),
                scope: scope.clone(),
                means,
                change_time: ChangeTime::New,
                items,
                extras: Vec::new(),
            };

            let (inside, counted) = Default::default();
            let mut planner = Planner {
                live: self,
                then,
                now,
                top: top.ino,
                plan,
                changed,
                inside,
                counted,
                pays_for_overwrites,
                returning: 0,
                blocks_for_times: 0,
                compared: 0,
            };

            for at in 0.. {
                match planner.plan.items.get(at) {
                    None => break,
                    Some(Item {
                        way: Way::Fail(_), ..
                    }) => {}
                    Some(item) if !item.old.is_directory() => {}
                    Some(_) => {
                        if let Err(error) = damage(Box::pin(planner.compare(at, progress)).await)? {
                            planner.plan.items[at].way = Way::Fail(error.into());
                        }
                    }
                }
            }

            planner.list_extras(progress).await?;
            Box::pin(planner.spare_old_inodes()).await?;
            planner.plan.spare_failed_files();
            if pays_for_overwrites {
                planner.plan.counts.blocks += planner.returning.min(2 * RETURN_BLOCKS);
            }
            planner.choose_change_time().await?;
            self.require_snapshots(&[snapshot.number, present.number])?;
            Ok(planner.plan)
        })
    }
}
