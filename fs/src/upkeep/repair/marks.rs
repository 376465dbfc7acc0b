//! Leaves a [`RepairMark`] in the archive of an inode that a repair changes.
//!
//! Comparisons and restores learn from an archive what has changed since a snapshot. Without the
//! mark, they would take a dropped record for an unchanged block, and a lost block for the work of
//! a program.
//!
//! Invariant: a mark is durable before the change that it announces, unless the archive is too
//! damaged to take it.

use crate::error::Result;
use crate::ops::{FileSystem, Locks, load_even_removed};
use crate::planted::{self, Bug};
use crate::store::archive::{Archive, ArchivePlace, Record, RepairMark};
use crate::store::inode::{Ino, Inode, LOST_PAST};
use crate::store::transaction::Duty;
use crate::upkeep::check::damage;
use sld::{Extent, Mode};

impl FileSystem {
    /// Marks an inode for all snapshots that see it.
    ///
    /// The copies of the inode's own block lie beside the marks. If that part of the archive is
    /// damaged or gone, the snapshots cannot read the inode at all, so they need no mark.
    pub(super) async fn mark_repair(&self, ino: Ino, mark: RepairMark) -> Result<()> {
        if planted::is(Bug::RepairLeavesNoMark) {
            return Ok(());
        }
        if damage(self.add_mark(ino, mark).await)? == Ok(true) {
            self.show_in_tags(ino).await?;
        }
        Ok(())
    }

    /// Marks an inode some of whose blocks have gone back to older versions. That changes neither
    /// the inode nor its archive, so no comparison would notice it.
    pub(crate) async fn mark_older_contents(&self, ino: Ino) -> Result<()> {
        let change = async {
            let (mut work, mut inode) = self.edit(ino).await?;
            inode.data_version += 1;
            inode.write(&mut work.tx, &[]);
            work.commit().await.map(drop)
        };

        // An inode that is gone or damaged has no contents that a stream could send.
        if damage(change.await)?.is_ok() {
            self.mark_repair(ino, RepairMark::Rebuilt).await?;
        }
        Ok(())
    }

    /// Notes in an inode that a repair has dropped its old versions, which leaves no place for a
    /// mark. Scoped snapshots then report it as damaged, and do not take it for a foreign one.
    pub(super) fn note_lost_past(&self, inode: &mut Inode) {
        if self.disk().snapshots().has_scopes() {
            inode.flags |= LOST_PAST;
        }
    }

    /// Like `note_lost_past`, for a new inode in the place of an unreadable one. Any existing
    /// snapshot may show that.
    pub(super) fn note_lost_place(&self, inode: &mut Inode) {
        let snapshots = self.disk().snapshots();
        if snapshots.has_scopes() {
            inode.flags |= LOST_PAST;
            inode.age.moved = snapshots.made;
        }
    }

    /// Returns whether it has added a record.
    async fn add_mark(&self, ino: Ino, mark: RepairMark) -> Result<bool> {
        let mut locks = Locks::new([(ino.object(), Mode::Exclusive)]);
        let mut work = self.begin_for(Duty::Bare, &mut locks).await?;
        let inode = load_even_removed(work.tx.source(), ino).await?;
        let Some(mut archive) = Archive::of(work.tx.source(), &inode).await? else {
            return Ok(false);
        };

        let snapshots = self.disk().snapshots();
        let last = inode.age.until.unwrap_or(snapshots.made);
        let lifetime = inode.age.born.next()..=last;
        let Some(first) = snapshots.covering(inode.place(), lifetime).next() else {
            return Ok(false);
        };
        let record = Record {
            blocks: Extent {
                start: ino.block(),
                len: 1,
            },
            first,
            last,
            place: ArchivePlace::Lost,
            kind: mark.kind(),
            offset: 0,
        };

        let mut has_it = false;
        let mut note = |known: Record| has_it |= known == record;
        archive
            .visit(work.tx.source(), RepairMark::keys(ino), &mut note)
            .await?;
        if has_it {
            return Ok(false);
        }

        archive.add(&mut work.tx, &record, &[]).await?;
        work.commit().await.map(|_| true)
    }
}
