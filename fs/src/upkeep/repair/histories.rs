//! Drops the damaged parts of histories, and of removed inodes. The live file stays as it is.

use super::IsWhole;
use crate::error::{FsError, Result};
use crate::ops::{FileSystem, Locks, load_even_removed};
use crate::store::btree;
use crate::store::history::{History, PORTION, Record};
use crate::store::inode::{Age, Ino, Inode};
use crate::store::transaction::{Duty, Source, Transaction};
use crate::upkeep::check::{claim, damage};
use sld::{After, Disk, Mode};

impl<D: Disk> FileSystem<D> {
    pub(super) async fn is_removed(&self, ino: Ino) -> bool {
        let Ok(_tokens) = self.tokens(&[(ino.object(), Mode::Shared)]).await else { return false };
        load_even_removed(Source::disk(self.disk()), ino).await.is_ok_and(|inode| inode.age.until.is_some())
    }

    pub(super) async fn mend_history(&self, ino: Ino, is_whole: IsWhole<'_>) -> Result<()> {
        let mut next = Some(0);
        while let Some(from) = next {
            let mut work = self.begin(&mut Locks::new([(ino.object(), Mode::Exclusive)])).await?;
            work.tx.set_duty(Duty::Bare);
            let inode = load_even_removed(work.tx.source(), ino).await?;
            next = match damage(History::of(work.tx.source(), &inode).await)? {
                Ok(Some(history)) => self.mend_records(&mut work.tx, &inode, history, from).await?,
                Ok(None) => None,
                Err(_) => {
                    Inode { age: Age { history: None, ..inode.age }, ..inode }.write(&mut work.tx, &[]);
                    None
                }
            };
            if !is_whole() {
                return Err(FsError::Again);
            }
            work.commit().await?;
        }
        self.give_up_removed(ino, is_whole).await
    }

    /// Returns the key at which the repair continues.
    async fn mend_records(
        &self,
        tx: &mut Transaction<'_, D>,
        inode: &Inode,
        mut history: History,
        from: u64,
    ) -> Result<Option<u64>> {
        if from == 0 && btree::mend(tx, &mut history, After::Block(inode.ino.block())).await? > 0 {
            return Ok(Some(0));
        }
        self.show_in_tags(inode.ino).await?;
        let values = btree::range(tx.source(), &history, from, PORTION).await?;
        for (key, value) in &values {
            let is_sound = match Record::decode(*key, value).map(|record| record.owned(inode.ino)) {
                Some(Some((blocks, tag))) => damage(self.disk().tags(blocks.start, blocks.len).await.map_err(FsError::from))?
                    .is_ok_and(|tags| tags.into_iter().map(claim).eq((0..blocks.len).map(|n| claim(tag.nth(n))))),
                decoded => decoded.is_some(),
            };
            if !is_sound {
                btree::remove(tx, &mut history, *key, &[]).await?;
            }
        }
        Ok(values.last().and_then(|(key, _)| key.checked_add(1)))
    }

    /// Empties a removed inode whose own structures are damaged. Its snapshots then find no version of it, and report that.
    async fn give_up_removed(&self, ino: Ino, is_whole: IsWhole<'_>) -> Result<()> {
        if !self.is_removed(ino).await || damage(self.require_whole(ino, u32::MAX).await)?.is_ok() {
            return Ok(());
        }
        let mut work = self.begin(&mut Locks::new([(ino.object(), Mode::Exclusive)])).await?;
        work.tx.set_duty(Duty::Bare);
        let old = load_even_removed(work.tx.source(), ino).await?;
        let age = Age { since: old.age.until.ok_or(FsError::Stale)?, ..old.age };
        Inode { age, ..Inode::new(ino, old.generation, old.mode, old.uid, old.gid, old.ctime) }.write(&mut work.tx, &[]);
        if is_whole() { work.commit().await.map(drop) } else { Err(FsError::Again) }
    }
}
