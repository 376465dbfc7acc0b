//! What a comparison does with the inodes that it cannot read, or that a repair has changed.
//!
//! - If it cannot tell which blocks of a file have changed, it takes all of them.
//! - If a repair may have hurt a file, the target gets it anew, and keeps its own version.
//! - If the newer version is unreadable, the target learns its names, and keeps what has them. If
//!   those are unreadable too, it keeps each removed file that may have had one of them.
//!
//! Invariant: the searches here run only after damage. So healthy snapshots cost no further read,
//! unless a stream overwrites the target's files in place.

use super::{Both, Change, Difference, Judged, Name, Pair, Side, TOP, Which, data_bytes, is_flat};
use crate::error::{FsError, Result};
use crate::ops::FileSystem;
use crate::planted::{self, Bug};
use crate::store::archive::{Record, RepairMark};
use crate::store::inode::{FileKind, Ino, Inode};
use crate::store::transaction::Source;
use crate::transfer::record::Path;
use crate::transfer::step::CHUNK_BYTES;
use crate::upkeep::check::Progress;
use bytes::Bytes;
use cluster::BoxFuture;
use std::collections::{BTreeMap, BTreeSet};

/// Which files a target must move aside before a stream replaces them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Keeping {
    /// Those that it gets anew, because one site was damaged or somebody has changed them.
    #[default]
    Remade,
    /// Also those in which a comparison has found other bytes. After a loss at the source, the
    /// target's bytes may be the right ones.
    Differing,
    /// None, because an administrator has given them up.
    Nothing,
}

/// How a stream protects the files of its target.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Precautions {
    /// The files that the target keeps.
    pub keeping: Keeping,
    /// Whether the source expects damage, and so reads each change before it announces that.
    pub reads_first: bool,
}

impl Precautions {
    pub(super) fn keeps_old_files(self) -> bool {
        self.keeping != Keeping::Nothing && !planted::is(Bug::RemadeFileIsRemoved)
    }
}

/// What the archive of an inode says about the time between two snapshots.
#[derive(Default)]
pub(super) struct Past {
    pub(super) records: Vec<Record>,
    /// The gravest mark. An unreadable archive counts as a gap.
    pub(super) mark: Option<RepairMark>,
}

/// The result of a search for the names of some inodes.
struct FoundNames {
    names: BTreeMap<Ino, Vec<Name>>,
    /// The paths of the directories that it could not read.
    unreadable: Vec<Path>,
}

impl FileSystem {
    /// Finds the directory at which a comparison or a restore begins.
    ///
    /// # Errors
    /// `NotFound` or `NotDirectory`; damage if it is unreadable or under repair.
    pub fn intact_directory<'a>(&'a self, path: &'a Path) -> BoxFuture<'a, Result<Ino>> {
        Box::pin(async move {
            let found = self.lookup_path(&path.0).await?;
            if found.kind != FileKind::Directory {
                return Err(FsError::NotDirectory);
            }
            self.check_complete(found.ino).await?;
            Ok(found.ino)
        })
    }
}

impl Side<'_> {
    /// Reads all bytes that a change would send, and tells `count` the size of each read.
    async fn require_readable(
        &self,
        change: &Change,
        count: &mut (dyn FnMut(u64) + Send),
    ) -> Result<()> {
        for piece in change.pieces.iter().filter(|piece| !piece.is_hole) {
            for at in piece.bytes.clone().step_by(CHUNK_BYTES as usize) {
                let len = CHUNK_BYTES.min(piece.bytes.end - at);
                self.view.read_unnoticed(change.ino, at, len as u32).await?;
                count(len);
            }
        }
        Ok(())
    }

    /// Lists all directories of the scope, because a damaged inode cannot tell its own names.
    async fn find_names(&mut self, wanted: &BTreeSet<Ino>) -> Result<FoundNames> {
        let mut entries = Vec::new();
        let mut dirs = BTreeMap::new();
        let mut note = |dir, entry: &crate::DirEntry| {
            let name = || self.name(dir, Bytes::copy_from_slice(&entry.name));
            if wanted.contains(&entry.ino) {
                entries.push((entry.ino, name()));
            }
            if entry.kind == FileKind::Directory {
                dirs.insert(entry.ino, name());
            }
        };
        let unreadable = self.walk(self.top, &mut note).await?;

        let mut found = FoundNames {
            names: BTreeMap::new(),
            unreadable: Vec::new(),
        };
        for (ino, name) in entries {
            if self.can_reach(&name).await? {
                found.names.entry(ino).or_default().push(name);
            }
        }
        for dir in unreadable.keys() {
            let path = match dirs.get(dir) {
                Some(name) if self.can_reach(name).await? => self.path(name),
                _ => Path::default(),
            };
            found.unreadable.push(path);
        }
        Ok(found)
    }

    /// Locates the directory of a name. Returns false if damage lies on the way.
    async fn can_reach(&mut self, name: &Name) -> Result<bool> {
        match self.locate(name.dir).await {
            Err(error) if error.is_damage() => Ok(false),
            located => located.map(|()| self.depth(name).is_some()),
        }
    }
}

impl Pair<'_> {
    /// Notes the damage of an inode, so that the comparison can go on.
    pub(super) fn tolerate<T: Default>(&mut self, ino: Ino, result: Result<T>) -> Result<T> {
        match result {
            Err(error) if error.is_damage() => {
                self.damaged.insert(ino, error.to_string());
                Ok(T::default())
            }
            result => result,
        }
    }

    /// The inodes whose bytes the source must read before it announces their changes. A stream in
    /// place cannot take back what it has begun, so that includes each file that overwrites or
    /// replaces one of the target.
    fn inodes_to_read_first(&self, judged: &Judged) -> Vec<Ino> {
        if !self.precautions.reads_first && !self.is_in_place {
            return Vec::new();
        }

        // The directories of a name may have been replaced too, so only its last part counts.
        let mut leaving = BTreeSet::new();
        for change in judged.values().flatten() {
            leaving.extend(change.only_in(Which::From).map(|own| &own.name));
        }

        let mut chosen = Vec::new();
        for change in judged.values().flatten() {
            let overwrites = !change.names.from.is_empty() || change.is_uncertain;
            let replaces = change
                .only_in(Which::To)
                .any(|own| leaving.contains(&own.name));
            if self.precautions.reads_first || overwrites || replaces {
                chosen.push(change.ino);
            }
        }
        chosen
    }

    /// Takes back the changes whose bytes are damaged, and notes their inodes.
    pub(super) async fn withhold_unreadable(
        &mut self,
        judged: &mut Judged,
        progress: Progress<'_>,
    ) -> Result<()> {
        let chosen = self.inodes_to_read_first(judged);
        let changes = chosen.iter().filter_map(|ino| judged[ino].as_ref());
        let total = changes.map(|change| data_bytes(&change.pieces)).sum();
        let mut done = 0;
        let mut count = |bytes| {
            done += bytes;
            progress("checking the changed data", done, total);
        };

        for ino in chosen {
            let Some(change) = judged.remove(&ino).flatten() else {
                continue;
            };
            let read = self.sides.to.require_readable(&change, &mut count).await;
            judged.insert(ino, self.tolerate(ino, read.map(|()| Some(change)))?);
        }
        Ok(())
    }

    /// Adds all inodes below a directory to a set, and notes the directories that are unreadable.
    pub(super) async fn add_all_below(
        &mut self,
        side: Which,
        dir: Ino,
        found: &mut BTreeSet<Ino>,
    ) -> Result<()> {
        let mut note = |_, entry: &crate::DirEntry| _ = found.insert(entry.ino);
        let unreadable = self.sides[side].walk(dir, &mut note).await?;
        for (dir, mut error) in unreadable {
            if error == FsError::Stale {
                error = FsError::lost(dir.block());
            }
            self.tolerate::<()>(dir, Err(error))?;
        }
        Ok(())
    }

    /// Reads the archive of an inode that both snapshots have.
    pub(super) async fn past_of(&self, old: &Inode, new: &Inode) -> Result<Past> {
        // Flat inodes are compared without their archive. But a repair that replaces an inode can
        // leave a flat one, and then gives it a new time of birth.
        if is_flat(old) || is_flat(new) {
            return Ok(Past {
                records: Vec::new(),
                mark: (old.btime != new.btime).then_some(RepairMark::Rebuilt),
            });
        }

        let stored = Source::disk(&self.stored);
        let read = self
            .live
            .records_between(stored, new.ino, &self.older, &self.newer);
        let Some(records) = unless_damaged(Box::pin(read).await)? else {
            return Ok(Past {
                records: Vec::new(),
                mark: Some(RepairMark::Gap),
            });
        };

        let mark = records.iter().filter_map(Record::repair_mark).max();
        Ok(Past { records, mark })
    }

    /// Finds the names that the damaged inodes have in the second snapshot. One that certainly has
    /// none there is merely gone, or lies outside the scope.
    pub(super) async fn name_damaged(&mut self) -> Result<Vec<Change>> {
        let mut wanted = BTreeSet::from_iter(self.damaged.keys().copied());
        wanted.retain(|ino| self.sides.iter().all(|side| side.top != *ino));
        if wanted.is_empty() {
            return Ok(Vec::new());
        }

        let mut found = self.sides.to.find_names(&wanted).await?;
        let mut changes = Vec::new();
        for ino in wanted {
            match found.names.remove(&ino) {
                Some(names) => changes.push(Change {
                    ino,
                    names: Both {
                        from: Vec::new(),
                        to: names,
                    },
                    is_lost: true,
                    ..Change::default()
                }),
                None if found.unreadable.is_empty() => {
                    self.damaged.remove(&ino);
                    self.absent.insert((Which::From, ino));
                }
                None if self.hiding.is_empty() => self.hiding.clone_from(&found.unreadable),
                None => {}
            }
        }
        Ok(changes)
    }

    /// Lets the target keep the removed files whose names may now lead to a damaged inode.
    pub(super) async fn keep_where_successors_hide(&self, changes: &mut [Change]) -> Result<()> {
        if self.hiding.is_empty() || !self.precautions.keeps_old_files() {
            return Ok(());
        }

        let removed = changes
            .iter_mut()
            .filter(|change| change.names.to.is_empty());
        for change in removed {
            for name in &change.names.from {
                let successor = unless_damaged(self.successor_of(name).await)?;
                let is_damaged = |ino: Ino| self.damaged.contains_key(&ino);
                change.keeps_old |= successor.is_none_or(|found| found.is_some_and(is_damaged));
            }
        }
        Ok(())
    }

    /// The inode that has an old name in the second snapshot.
    async fn successor_of(&self, name: &Name) -> Result<Option<Ino>> {
        let Both { from: old, to: new } = &self.sides;
        let find = async {
            let mut dir = if name.dir == TOP { new.top } else { name.dir };
            if new.inode(dir).await?.is_none() {
                // Another directory may have taken the path.
                let (above, _) = old.path(name).split().ok_or(FsError::NotFound)?;
                let path = new.scope.dir.join(&above.0);
                dir = new.view.intact_directory(&path).await?;
            }
            new.view.leads_to(dir, &name.name).await
        };

        match find.await {
            Err(FsError::NotFound | FsError::NotDirectory) => Ok(None),
            found => Ok(found?.map(|(ino, _)| ino)),
        }
    }

    /// The lines for all that a comparison could not judge.
    pub(super) fn unreadable_lines(&self, changes: &[Change]) -> Vec<Difference> {
        let mut paths = BTreeSet::from_iter(self.hiding.iter().cloned());
        for change in changes {
            if !change.is_lost && !change.is_uncertain {
                continue;
            }
            for (side, names) in self.sides.iter().zip(change.names.iter()) {
                paths.extend(names.iter().map(|name| side.path(name)));
                if change.ino == side.top {
                    paths.insert(Path::default());
                }
            }
        }

        let has_damaged_top = |side: &Side<'_>| self.damaged.contains_key(&side.top);
        if self.sides.iter().any(has_damaged_top) {
            paths.insert(Path::default());
        }
        paths.into_iter().map(Difference::Unreadable).collect()
    }
}

/// Turns damage into `None`, for a caller that has a safe way without the value.
pub(super) fn unless_damaged<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.is_damage() => Ok(None),
        result => result.map(Some),
    }
}
