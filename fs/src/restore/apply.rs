//! Carries out a plan: it gives each name its inode from the top down, removes the other names, and
//! then dates the directories.
//!
//! A file that has no name gets its contents and attributes before its name. So no program sees it
//! half restored.

use super::contents::{BS, Old, Steps};
use super::plan::{Above, Extra, INODE_COST, Id, Item, MAY_BE_NEEDED, Plan, Way, may_have_changed};
use crate::error::{FsError, Result, present};
use crate::ops::data::{Allocate, At};
use crate::ops::{
    Caller, ChangeTime, FileSystem, Flags, Model, NewNode, RenameFlags, load_even_removed,
};
use crate::quota::crossing::Crossings;
use crate::snapshot::REQUEST_INODES;
use crate::store::archive::Record;
use crate::store::continuity::Continuity;
use crate::store::extent::Run;
use crate::store::inode::{FileKind, Ino};
use crate::store::transaction::Source;
use crate::transfer::record::Path;
use crate::upkeep::check::Progress;
use bytes::Bytes;
use cluster::BoxFuture;
use sld::{DiskError, FlushTarget, Mode};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

/// The restore frees the copies of returned blocks when it has this many. It needs space for both
/// until then.
pub(super) const RETURN_BLOCKS: u64 = if cfg!(test) { 8 } else { 1024 };
/// The most blocks that a file gets back in one operation.
const POINTED_BLOCKS_MAX: u64 = 4096;
/// The most runs that a file gets back in one operation.
const POINTED_RUNS_MAX: usize = 64;
/// The number of failures that a result names, besides all files that are damaged.
const FAILURES_MAX: usize = 100;
/// The restore counts the free blocks anew after this many names.
const SPACE_CHECK_ITEMS: usize = if cfg!(test) { 16 } else { 1024 };
const ROOT: Caller = Caller {
    uid: 0,
    gid: 0,
    pid: 0,
    umask: 0,
};

/// The result of a restore.
#[derive(Debug, Default)]
pub struct Restored {
    /// The number of names that are not as in the snapshot.
    pub failed: u64,
    /// The number of those that have failed because of damage. Another restore would fail too.
    pub damaged: u64,
    /// The damaged files and the first other failures, with the reasons.
    pub failures: Vec<(Path, FsError)>,
    /// The inodes in use whose owners, special bits or flags have changed. All kernels must learn
    /// that.
    pub reowned: Vec<Ino>,
    /// The number of files that are back with their old change times, for lack of space.
    pub old_change_times: u64,
}

struct Restorer<'a> {
    fs: FileSystem,
    then: Arc<FileSystem>,
    plan: &'a Plan,
    /// The live directory of each item that has one.
    dirs: BTreeMap<usize, Ino>,
    /// The directories that must move or go, with their places.
    places: BTreeMap<Ino, (Ino, Bytes)>,
    /// The live inodes of the files that have several names in the snapshot.
    linked: BTreeMap<Ino, (Ino, u64)>,
    /// The inodes that keep their present names, because of a failure.
    spared: BTreeSet<Ino>,
    /// The records whose contents have returned, and the number of their blocks.
    returned: (BTreeMap<Ino, Vec<Record>>, u64),
    crossings: Crossings,
    change_time: ChangeTime,
    result: Restored,
}

impl Restorer<'_> {
    /// Notes the failure of one name. Returns an error that ends the whole restore.
    fn note(&mut self, place: Above, error: FsError) -> Result<()> {
        if matches!(
            error,
            FsError::Disk(DiskError::Lost | DiskError::Reverted | DiskError::Shutdown)
        ) {
            return Err(error);
        }
        self.fs.require_snapshots(&[self.plan.snapshot.number])?;
        self.result.failed += 1;
        self.result.damaged += u64::from(error.is_damage() || error == MAY_BE_NEEDED);
        if error.is_damage() || self.result.failures.len() < FAILURES_MAX {
            self.result.failures.push((self.plan.path(place), error));
        }
        Ok(())
    }

    async fn drop_copies(&mut self) -> Result<()> {
        let all = std::mem::take(&mut self.returned).0;
        if !all.is_empty() {
            // One flush serves all files.
            let _ = self
                .fs
                .disk()
                .flush_quietly(&Vec::from_iter(
                    all.keys().map(|ino| FlushTarget::Object(ino.object())),
                ))
                .await;
        }

        for (ino, records) in all {
            present(self.fs.drop_copies(ino, &records).await)?;
        }
        Ok(())
    }

    async fn copy(&self, ino: Ino, model: &Model, blocks: Range<u64>) -> Result<()> {
        let step = u64::from(sld::RUN_MAX) * BS;
        let end = model.inode.size.min(blocks.end * BS);
        for at in (blocks.start * BS..end).step_by(step as usize) {
            let data = self
                .then
                .read_unnoticed(model.inode.ino, at, step.min(end - at) as u32)
                .await?;
            self.fs
                .write(ino, At::Offset(at), data.into_payload(), false)
                .await?;
        }
        Ok(())
    }

    async fn take_steps(&mut self, ino: Ino, model: &Model, steps: Steps) -> Result<()> {
        let Steps {
            punched,
            pointed,
            returned,
            mut copied,
            ..
        } = steps;
        for blocks in punched {
            self.fs
                .allocate(
                    ino,
                    Allocate::Punch,
                    blocks.start * BS,
                    (blocks.end - blocks.start) * BS,
                    true,
                )
                .await?;
        }

        let parts = |run: Run| {
            (run.at..run.end())
                .step_by(POINTED_BLOCKS_MAX as usize)
                .filter_map(move |at| run.clip(at, at + POINTED_BLOCKS_MAX))
        };
        let mut pointed = &Vec::from_iter(pointed.into_iter().flat_map(parts))[..];
        while !pointed.is_empty() {
            let mut blocks = 0;
            let fits = |run: &&Run| {
                blocks += u64::from(run.len);
                blocks <= POINTED_BLOCKS_MAX
            };
            let (some, rest) = pointed.split_at(
                pointed
                    .iter()
                    .take(POINTED_RUNS_MAX)
                    .take_while(fits)
                    .count(),
            );
            copied.extend(
                self.fs
                    .point_back(ino, some, &self.plan.snapshot)
                    .await?
                    .iter()
                    .map(|run| run.at..run.end()),
            );
            pointed = rest;
        }

        for record in returned {
            let contents = self
                .then
                .disk()
                .read_many(ino.object(), &Vec::from_iter(record.blocks.blocks()))
                .await?;
            if !self
                .fs
                .return_contents(ino, &record, &contents.concat().into())
                .await?
            {
                copied.push(record.offset..Run::of(&record).end());
                continue;
            }

            self.returned.0.entry(ino).or_default().push(record);
            self.returned.1 += u64::from(record.blocks.len);
            if self.returned.1 >= RETURN_BLOCKS {
                self.drop_copies().await?;
            }
        }

        for blocks in copied {
            self.copy(ino, model, blocks).await?;
        }
        Ok(())
    }

    /// The steps for an inode that may be a removed one. `None` if it equals its model.
    async fn difference(&self, old: &Old<'_>, model: &Model) -> Result<Option<Steps>> {
        let ino = model.inode.ino;
        let source = Source::disk(self.fs.disk());
        self.fs
            .again(async || {
                let _tokens = self.fs.tokens(&[(ino.object(), Mode::Shared)]).await?;
                let now = load_even_removed(source, ino).await?;
                let steps = old.steps_for(source, &now).await?;
                let is_same = steps.is_empty()
                    && now.size == model.inode.size
                    && model.matches(source, &now).await?;
                Ok((!is_same).then_some(steps))
            })
            .await
    }

    /// Gives an open inode its old contents and attributes.
    async fn revert(&mut self, old: &Old<'_>, model: &Model, mut steps: Steps) -> Result<()> {
        let ino = model.inode.ino;
        let now = self.fs.inode(model.inode.ino).await?;
        let is_resized = now.size != model.inode.size;
        let is_rewritten = is_resized || !steps.is_empty();
        let is_lifted = is_rewritten && Flags::of(&now) != Flags::default();
        if is_lifted {
            self.fs.set_flags(ino, Flags::default()).await?;
        }

        let filled = async {
            if is_resized {
                self.fs.truncate(ino, model.inode.size).await?;
                self.fs.again(|| self.fs.trim(ino, usize::MAX)).await?;
                steps = self.difference(old, model).await?.unwrap_or_default();
            }
            self.take_steps(ino, model, steps).await?;
            self.fs.take_attributes(ino, model).await
        };
        let is_reowned = filled.await;
        if is_lifted && is_reowned.is_err() {
            self.fs.set_flags(ino, Flags::of(&now)).await?;
        }

        if is_rewritten {
            self.fs.record_close(ino).await;
        }
        if is_reowned? && !now.is_orphan() {
            self.result.reowned.push(ino);
        }
        Ok(())
    }

    /// Moves the inode that has an item's name out of the way, if it is a directory or
    /// `moves_files` is set. Returns its new name.
    async fn make_way(
        &mut self,
        dir: Ino,
        item: &Item,
        moves_files: bool,
    ) -> Result<Option<Bytes>> {
        let Some(now) = item.now.filter(|now| now.is_directory() || moves_files) else {
            return Ok(None);
        };
        if self.fs.leads_to(dir, &item.name).await? != Some(now.key()) {
            return Ok(None);
        }

        let aside = Bytes::from(format!(
            ".pulsar-restore.{}.{}",
            now.ino.0, self.plan.snapshot.number.0
        ));
        self.fs
            .rename(&ROOT, dir, &item.name, dir, &aside, RenameFlags::NoReplace)
            .await?;
        self.places.insert(now.ino, (dir, aside.clone()));
        Ok(Some(aside))
    }

    /// Gives an item its name through `place`. What had the name gets it back after a failure.
    async fn instead<T>(
        &mut self,
        dir: Ino,
        item: &Item,
        moves_files: bool,
        place: BoxFuture<'_, Result<T>>,
    ) -> Result<T> {
        let aside = self.make_way(dir, item, moves_files).await?;
        let placed = place.await;
        match aside.zip(item.now) {
            Some((aside, now)) if placed.is_err() => {
                self.fs
                    .rename(&ROOT, dir, &aside, dir, &item.name, RenameFlags::NoReplace)
                    .await?;
                self.places.insert(now.ino, (dir, item.name.clone()));
            }
            Some((aside, now)) if !now.is_directory() => self.fs.unlink(&ROOT, dir, &aside).await?,
            _ => {}
        }

        placed
    }

    async fn give_name(&mut self, dir: Ino, item: &Item, inode: (Ino, u64)) -> Result<()> {
        let fs = self.fs.clone();
        let replaced = item.now.filter(|now| !now.is_directory()).map(Id::key);
        let naming = Box::pin(fs.give_name(dir, &item.name, inode, replaced, self.change_time));
        let given = self.instead(dir, item, false, naming).await?;
        self.result.old_change_times += u64::from(given == ChangeTime::Old);
        Ok(())
    }

    /// Gives the new change times up if programs have taken their space since the plan. They must
    /// not use up the last blocks, which the names and the removals need.
    async fn check_space_for_times(&mut self, next: &[Item]) -> Result<()> {
        let next = next.iter().take(SPACE_CHECK_ITEMS);
        let revivals = next.filter(|item| item.way == Way::Revive).count() as u64;
        if self.change_time == ChangeTime::New
            && revivals > 0
            && !self.fs.disk().has_space(revivals * INODE_COST).await?
        {
            self.change_time = ChangeTime::Old;
        }
        Ok(())
    }

    /// Makes a new inode for an item.
    async fn make(&mut self, dir: Ino, item: &Item) -> Result<(Ino, u64)> {
        let fs = self.fs.clone();
        let model = Model::read(&self.then, item.old.ino).await?;
        let made = if item.old.kind == FileKind::File {
            let steps = Old::read(
                Source::disk(self.then.disk()),
                &model.inode,
                &self.plan.snapshot,
            )
            .await?
            .steps_for_copy();
            let made = fs.make_nameless(&ROOT, dir, 0o600).await?;
            let named = async {
                fs.truncate(made.ino, model.inode.size).await?;
                self.take_steps(made.ino, &model, steps).await?;
                fs.take_attributes(made.ino, &model).await?;
                self.give_name(dir, item, (made.ino, made.generation)).await
            };
            named.await.and(fs.close(made.ino).await).map(|()| made)?
        } else {
            let target = if item.old.kind == FileKind::Symlink {
                self.then.read_link(item.old.ino).await?
            } else {
                Bytes::new()
            };
            let node = match item.old.kind {
                FileKind::Directory => NewNode::Directory,
                FileKind::Symlink => NewNode::Symlink(&target),
                kind => NewNode::Special {
                    kind,
                    rdev: model.inode.rdev,
                },
            };

            let made = self
                .instead(
                    dir,
                    item,
                    true,
                    fs.make(&ROOT, dir, &item.name, node, 0o700),
                )
                .await?;
            fs.take_attributes(made.ino, &model).await.map(|_| made)?
        };
        if !item.old.is_directory() && model.inode.links > 1 {
            self.linked
                .insert(item.old.ino, (made.ino, made.generation));
        }

        Ok((made.ino, made.generation))
    }

    async fn restore_file(&mut self, dir: Ino, item: &Item) -> Result<()> {
        let ino = item.old.ino;
        let fs = self.fs.clone();
        if let Some(linked) = self.linked.get(&ino) {
            return self.give_name(dir, item, *linked).await;
        }

        let read = async || {
            let _tokens = fs.tokens(&[(ino.object(), Mode::Shared)]).await?;
            present(load_even_removed(Source::disk(fs.disk()), ino).await)
        };
        let now = if item.way == Way::Copy {
            None
        } else {
            fs.again(read).await?
        };

        let Some(now) = now.filter(|now| now.generation == item.old.generation) else {
            return self.make(dir, item).await.map(drop);
        };

        if may_have_changed(&now, &self.plan.snapshot) {
            let then = self.then.clone();
            let model = Model::read(&self.then, ino).await?;
            let old =
                Old::read(Source::disk(then.disk()), &model.inode, &self.plan.snapshot).await?;
            if self.difference(&old, &model).await?.is_some() {
                // Nobody frees the blocks of an open file. So the steps must come from after the
                // open.
                fs.open_even_removed(ino, item.old.generation).await?;
                let named = async {
                    let steps = self.difference(&old, &model).await?.unwrap_or_default();
                    self.revert(&old, &model, steps).await?;
                    self.give_name(dir, item, item.old.key()).await
                };
                return named.await.and(fs.close(ino).await);
            }
        }

        self.give_name(dir, item, item.old.key()).await
    }

    /// Puts a directory in its place, and returns its live inode.
    async fn restore_directory(&mut self, dir: Ino, item: &Item) -> Result<Ino> {
        let ino = item.old.ino;
        let fs = self.fs.clone();
        match item.way {
            Way::Copy => return self.make(dir, item).await.map(|(ino, _)| ino),
            Way::Revive | Way::Move => {}
            _ => return Ok(item.now.unwrap_or(item.old).ino),
        }

        let crossing = Box::pin(self.crossings.begin(&fs, ino, dir)).await?;
        if item.way == Way::Revive {
            self.give_name(dir, item, item.old.key()).await?;
        } else {
            self.move_directory(dir, item).await?;
        }
        if let Some(crossing) = crossing {
            crossing.end(&fs).await?;
        }

        // The files that come back must not lie open meanwhile.
        self.date_directory(ino, item).await.map(|()| ino)
    }

    async fn move_directory(&mut self, dir: Ino, item: &Item) -> Result<()> {
        let ino = item.old.ino;
        let fs = self.fs.clone();
        let (from, name) = self.places.get(&ino).cloned().ok_or(FsError::NotFound)?;
        if fs.leads_to(from, &name).await? != Some(item.old.key()) {
            return Err(FsError::NotFound);
        }

        let rename = fs.rename(&ROOT, from, &name, dir, &item.name, RenameFlags::NoReplace);
        self.instead(dir, item, true, rename).await?;
        self.places.remove(&ino);
        Ok(())
    }

    async fn date_directory(&mut self, ino: Ino, item: &Item) -> Result<()> {
        let model = Model::read(&self.then, item.old.ino).await?;
        if self.fs.take_attributes(ino, &model).await? {
            self.result.reowned.push(ino);
        }
        Ok(())
    }

    async fn restore_item(&mut self, at: usize) -> Result<()> {
        let item = &self.plan.items[at];
        let dir = if at == 0 {
            Some(Ino::default())
        } else {
            self.dirs.get(&item.above).copied()
        };
        let done = match (dir, &item.way) {
            // The failure of its directory stands for it.
            (None, _) => Ok(()),
            (_, Way::Fail(error)) => Err(FsError::clone(error)),
            (Some(dir), _) if item.old.is_directory() => {
                let restored = Box::pin(self.restore_directory(dir, item)).await;
                if let Ok(ino) = restored {
                    self.dirs.insert(at, ino);
                }
                restored.map(drop)
            }
            (Some(dir), _) => Box::pin(self.restore_file(dir, item)).await,
        };
        if dir.is_none() || done.is_err() {
            self.spared
                .extend(item.now.iter().chain([&item.old]).map(|id| id.ino));
        }

        done.or_else(|error| self.note(Above::Item(at), error))
    }

    async fn remove(&self, Extra { dir, name, id, .. }: &Extra) -> Result<()> {
        let (dir, name) = self
            .places
            .get(&id.ino)
            .filter(|_| id.is_directory())
            .map_or((dir, name), |(dir, name)| (dir, name));
        match self.fs.leads_to(*dir, name).await {
            Ok(Some(found)) if found == id.key() && id.is_directory() => {
                self.fs.rmdir(&ROOT, *dir, name).await
            }
            Ok(Some(found)) if found == id.key() => self.fs.unlink(&ROOT, *dir, name).await,
            Ok(_) | Err(FsError::Stale) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// The extras that stay: those that a failed item needs, with all below them.
    fn spared_extras(&self) -> Vec<bool> {
        let mut spared = Vec::with_capacity(self.plan.extras.len());
        for extra in &self.plan.extras {
            let is_above_spared = match extra.above {
                Above::Item(above) => !self.dirs.contains_key(&above),
                Above::Extra(above) => spared[above],
            };
            spared.push(is_above_spared || self.spared.contains(&extra.id.ino));
        }
        spared
    }

    async fn run(
        &mut self,
        goes_on: &(dyn Fn() -> bool + Sync),
        progress: Progress<'_>,
    ) -> Result<()> {
        let Plan {
            items,
            extras,
            scope,
            ..
        } = self.plan;
        let total = (items.len() + extras.len()) as u64;
        let mut step = |text, done: usize| {
            progress(text, done as u64, total);
            if goes_on() {
                Ok(())
            } else {
                Err(FsError::Interrupted)
            }
        };

        for at in 0..items.len() {
            step("restoring files", at)?;
            if at.is_multiple_of(REQUEST_INODES) {
                let next = items[at..]
                    .iter()
                    .take(REQUEST_INODES)
                    .filter(|item| matches!(item.way, Way::Revive | Way::Stay));
                self.fs.disk().ask_ahead(&Vec::from_iter(
                    next.map(|item| (item.old.ino.object(), Mode::Exclusive)),
                ));
            }
            if at.is_multiple_of(SPACE_CHECK_ITEMS) {
                self.check_space_for_times(&items[at..]).await?;
            }
            self.restore_item(at).await?;
        }

        self.drop_copies().await?;
        for (done, (at, is_spared)) in self
            .spared_extras()
            .into_iter()
            .enumerate()
            .rev()
            .enumerate()
        {
            step("removing newer files", items.len() + done)?;
            if is_spared {
                continue;
            }
            if extras[at].stays {
                self.note(Above::Extra(at), MAY_BE_NEEDED)?;
            } else if let Err(error) = self.remove(&extras[at]).await {
                self.note(Above::Extra(at), error)?;
            }
        }

        for (at, ino) in std::mem::take(&mut self.dirs) {
            step("dating directories", items.len() + extras.len())?;
            let is_due = items[at].way != Way::Pass && (at > 0 || scope.only.is_none());
            if is_due && let Err(error) = self.date_directory(ino, &items[at]).await {
                self.note(Above::Item(at), error)?;
            }
        }
        Ok(())
    }
}

impl FileSystem {
    /// Carries out a plan, and makes the result durable. It asks `goes_on` between two files.
    ///
    /// # Errors
    /// `Interrupted`; `Stale` if the snapshot is deleted; `Disk(Lost)` if the node was cut off
    /// meanwhile; `Disk(Reverted)`. Another restore continues.
    pub fn restore<'a>(
        &'a self,
        plan: &'a Plan,
        goes_on: &'a (dyn Fn() -> bool + Sync),
        progress: Progress<'a>,
    ) -> BoxFuture<'a, Result<Restored>> {
        Box::pin(async move {
            let continuity = Continuity::begin(self.disk());
            let before = self.disk().snapshots();
            let directories = plan.extras.iter().filter(|extra| extra.id.is_directory());
            let places = directories
                .map(|extra| (extra.id.ino, (extra.dir, extra.name.clone())))
                .collect();
            let (dirs, linked, spared, returned, result) = Default::default();
            let fs = self.for_restore();
            let then = self.as_of(&plan.snapshot);
            let mut restorer = Restorer {
                fs,
                then,
                plan,
                dirs,
                places,
                linked,
                spared,
                returned,
                crossings: Crossings::default(),
                change_time: plan.change_time,
                result,
            };

            // The other nodes have not waited for the restore of a node that was declared dead.
            let goes_on = || goes_on() && continuity.check(self.disk()).is_ok();
            let ended = Box::pin(restorer.run(&goes_on, progress))
                .await
                .and(restorer.drop_copies().await);

            // A snapshot between an inode's removal and its revival shows the inode. A count on
            // that snapshot charges it twice.
            if self.has_quotas()
                && (before.counting().is_some() || self.disk().snapshots().made != before.made)
            {
                self.call_for_count().await?;
            }

            // An earlier loss of a program is no failure of the restore.
            let _ = self.disk().flush_quietly(&[FlushTarget::All]).await;
            continuity.check(self.disk())?;
            ended.map(|()| restorer.result)
        })
    }
}
