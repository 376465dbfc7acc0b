//! Compares the two versions of one inode: its names, its attributes, and its bytes or entries.

use super::pair::OneSidedEntry;
use super::pieces::overwritten_ranges;
use super::side::Named;
use super::{Both, Change, Pair, Version, Which, damage};
use crate::error::Result;
use crate::ops::Flags;
use crate::store::archive::{Record, RepairMark};
use crate::store::btree;
use crate::store::directory::Entry;
use crate::store::inode::{FileKind, Ino, Inode};
use crate::store::transaction::Source;
use sld::Kind;
use std::collections::BTreeSet;

/// A range of the keys of a directory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Keys {
    low: u64,
    /// The first key after them, if there is one.
    high: Option<u64>,
}

impl Keys {
    const ALL: Keys = Keys { low: 0, high: None };
}

/// What tells an entry from the others of its directory.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct EntryId {
    ino: Ino,
    seq: u64,
    is_flagged: bool,
}

impl EntryId {
    fn of(entry: &Entry) -> EntryId {
        EntryId {
            ino: entry.ino,
            seq: entry.seq,
            is_flagged: entry.flagged,
        }
    }
}

impl Pair<'_> {
    /// Adds the inodes to `further` that may differ although they have not changed.
    pub(super) async fn compare(
        &mut self,
        ino: Ino,
        further: &mut BTreeSet<Ino>,
    ) -> Result<Option<Change>> {
        let (old, is_unreadable) = match self.sides.from.named(ino).await {
            // The target gets such an inode anew.
            Err(error) if error.is_damage() => (Named::default(), true),
            old => (old?, false),
        };
        let new = self.sides.to.named(ino).await?;
        let inodes = Both {
            from: old.inode,
            to: new.inode,
        };
        let is_top = self.sides.iter().all(|side| side.top == ino);

        for side in Which::BOTH {
            if inodes[side].is_none() {
                self.absent.insert((side, ino));
            }
        }

        let is_whole = self.whole.contains(&ino) && !is_top;
        let mut change = Change {
            ino,
            names: Both {
                from: old.names,
                to: new.names,
            },
            is_whole,
            is_uncertain: is_unreadable,
            ..Change::default()
        };
        let mut is_touched = false;
        let was_inside = !change.names.from.is_empty() || is_top;
        let is_inside = !change.names.to.is_empty() || is_top;
        match (&inodes.from, &inodes.to) {
            (Some(old), Some(new)) if was_inside && is_inside && !is_whole => {
                self.compare_versions(old, new, &mut change, further)
                    .await?;
                is_touched = old.age.since != new.age.since
                    || !further.is_empty()
                    || self.forced.contains(&ino);
            }
            (old, Some(new)) if is_inside => {
                let runs = self.sides.to.runs(new).await?;
                change.pieces = Version {
                    inode: new,
                    runs: &runs,
                }
                .pieces();
                let may_have_come = old.is_some() || is_unreadable || self.sides.from.may_hide(new);
                if new.is_directory() && may_have_come && !is_whole {
                    self.add_all_below(Which::To, ino, further).await?;
                }
            }
            (Some(old), new) if was_inside && old.is_directory() => {
                let may_have_left = new.is_some() || self.sides.to.may_hide(old);
                if may_have_left {
                    self.add_all_below(Which::From, ino, further).await?;
                }
            }
            _ => {}
        }

        // A directory needs no such care, because the receiver only removes an empty one.
        let was_file = inodes.from.as_ref().is_some_and(|old| !old.is_directory());
        change.keeps_old = change.is_whole && was_file && self.precautions.keeps_old_files();

        let is_renamed = Which::BOTH
            .into_iter()
            .any(|side| change.only_in(side).next().is_some());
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
                .compare_entries(
                    Both { from: old, to: new },
                    &past.records,
                    compares_all,
                    further,
                )
                .await;
            self.tolerate(change.ino, compared)?;
        }

        let new_runs = self.sides.to.runs(new).await?;
        let old_runs = damage::unless_damaged(self.sides.from.runs(old).await)?;
        change.is_uncertain = past.mark.is_some() || old_runs.is_none();
        let is_rebuilt = past.mark == Some(RepairMark::Rebuilt) || old_runs.is_none();
        change.is_whole = is_rebuilt && new.kind() == FileKind::File && self.lacks.is_some();

        let version = Version {
            inode: new,
            runs: &new_runs,
        };
        change.pieces = match old_runs.filter(|_| !change.is_uncertain) {
            Some(old_runs) => {
                let overwritten = overwritten_ranges(&past.records, &old_runs);
                let old = Version {
                    inode: old,
                    runs: &old_runs,
                };
                version.pieces_after(Some(old), overwritten)
            }
            None if change.is_whole => version.pieces(),
            None => version.pieces_within(std::slice::from_ref(&(0..new.size))),
        };

        change.is_modified = !have_same_attributes(old, new) || !change.pieces.is_empty();

        // The target also gets the ranges that it lacks. They do not count as a modification.
        let lack = self.lacks.and_then(|lacks| lacks.get(&change.ino.0));
        if let Some(lack) = lack.filter(|_| !change.is_uncertain) {
            change.pieces.extend(version.pieces_within(&lack.ranges));
        }
        Ok(())
    }

    /// Finds the inodes whose entries differ in the changed leaves of a directory.
    async fn compare_entries(
        &mut self,
        dirs: Both<&Inode>,
        records: &[Record],
        compares_all: bool,
        further: &mut BTreeSet<Ino>,
    ) -> Result<()> {
        for Keys { low, high } in self.changed_keys(dirs, records, compares_all).await? {
            let entries = Both {
                from: self.sides.from.entries(dirs.from, low, high).await?,
                to: self.sides.to.entries(dirs.to, low, high).await?,
            };
            let ids = Both {
                from: BTreeSet::from_iter(entries.from.iter().map(EntryId::of)),
                to: BTreeSet::from_iter(entries.to.iter().map(EntryId::of)),
            };

            for (side, entries) in Which::BOTH.into_iter().zip([entries.from, entries.to]) {
                let dir = dirs[side].ino;
                for entry in entries {
                    if !entry.flagged && !ids[side.other()].contains(&EntryId::of(&entry)) {
                        self.one_sided.push(OneSidedEntry { side, dir, entry });
                    }
                }
            }

            further.extend(ids.from.symmetric_difference(&ids.to).map(|id| id.ino));
            // A flagged name can pass to another inode without a change of its entries.
            let flagged = ids.iter().flatten().filter(|id| id.is_flagged);
            further.extend(flagged.map(|id| id.ino));
        }

        Ok(())
    }

    /// The keys at which two versions of a directory may differ.
    async fn changed_keys(
        &self,
        dirs: Both<&Inode>,
        records: &[Record],
        compares_all: bool,
    ) -> Result<BTreeSet<Keys>> {
        // The record of a block without a readable tag calls that block data.
        let hides_leaves = |record: &Record| record.kind == Kind::Data;
        let is_small = |dir: &&Inode| dir.root().is_ok_and(|root| root.level() == 0);
        let mut ranges = BTreeSet::new();
        if compares_all || records.iter().any(hides_leaves) || dirs.iter().any(is_small) {
            ranges.insert(Keys::ALL);
        }

        let older = self.sides[self.older_side].view.disk();
        for record in records
            .iter()
            .filter(|record| record.kind == Kind::Directory)
        {
            let leaf =
                btree::leaf(Source::disk(older), dirs[self.older_side], record.offset).await?;
            ranges.insert(Keys {
                low: leaf.low,
                high: leaf.high,
            });
        }
        Ok(ranges)
    }
}

/// Whether two versions agree in the attributes that a copy gets.
fn have_same_attributes(old: &Inode, new: &Inode) -> bool {
    old.mode == new.mode
        && old.uid == new.uid
        && old.gid == new.gid
        && old.size == new.size
        && old.mtime == new.mtime
        && Flags::of(old) == Flags::of(new)
        && old.attribute_block == new.attribute_block
        && old.attributes_inline == new.attributes_inline
}
