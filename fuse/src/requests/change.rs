//! Changes of an inode by programs: writes, reservations, copies and new attributes. The steps
//! around every such change are here.

use super::context::{Context, LOOK};
use crate::caller::{Rights, permissions};
use crate::kernel::cached::Reach;
use crate::loss_guard::Source;
use fs::ops::data::Terms;
use fs::{Attributes, FsError, Ino, SetAttributes};
use fuser::{FileHandle, INodeNo};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// The effect of a change of the data on a file's set-id bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SetIds {
    Keep,
    Clear,
    /// The kernel does not say, so the caller's rights decide.
    Depend,
}

/// A change of attributes by a program.
pub(crate) struct AttributeChange<'a> {
    pub(crate) caller: &'a Rights,
    pub(crate) ino: INodeNo,
    pub(crate) handle: Option<FileHandle>,
    pub(crate) change: SetAttributes,
    /// It sets a time other than now.
    pub(crate) exact_times: bool,
    /// See `KernelCache::checked_owner`.
    pub(crate) checked: Option<u32>,
}

/// A change of a file's data by a program.
pub(crate) struct Change<'a> {
    pub(crate) caller: &'a Rights,
    /// The open file that changes.
    pub(crate) target: (INodeNo, FileHandle),
    /// The open file that a copy reads.
    pub(crate) source: Option<(INodeNo, FileHandle)>,
    pub(crate) set_ids: SetIds,
    /// For an append: where the kernel expects the data to end.
    pub(crate) append: Option<u64>,
    /// Whether the kernel writes back pages of a mapping.
    pub(crate) stored: bool,
    /// With `Some`, the change is durable before the reply. `true` limits this to the data and the
    /// metadata needed to read it.
    pub(crate) sync: Option<bool>,
}

impl<'a> Change<'a> {
    /// A reservation or a copy. The kernel sends no flags with these, so the handle says whether
    /// they are synchronous.
    pub(crate) fn of(
        caller: &'a Rights,
        target: (INodeNo, FileHandle),
        source: Option<(INodeNo, FileHandle)>,
    ) -> Self {
        let sync = super::handles::is_synchronous(target.1).then_some(false);
        Change {
            caller,
            target,
            source,
            set_ids: SetIds::Depend,
            append: None,
            stored: false,
            sync,
        }
    }
}

impl Context {
    /// Whether the kernel has checked a request against the owner that the inode has now.
    pub(crate) fn is_checked(&self, checked: Option<u32>, found: &Attributes) -> bool {
        checked == Some(self.cache.owner_hash((found.uid, found.gid)))
    }

    /// Changes attributes for a program. `None`: no program has asked for this size.
    pub(crate) async fn set_attributes(
        &self,
        asked: AttributeChange<'_>,
    ) -> Option<Result<Attributes, FsError>> {
        let AttributeChange {
            caller,
            ino,
            handle,
            change,
            exact_times,
            checked,
        } = asked;
        let thread = caller.thread;
        let node = self.ino(ino);

        if let Err(error) = self
            .admit_to(Source::Thread(thread), node, change.size.is_some())
            .await
        {
            return Some(Err(error));
        }

        if change.size.is_some()
            && handle.is_some_and(|handle| self.handles.has_failed(handle))
            && !thread.sets_size().await
        {
            // After a failed asynchronous write the kernel truncates the file, and would discard
            // data that other nodes have written.
            return None;
        }

        // A new size comes with a new time, and the kernel writes nothing back while it sets a
        // size.
        if change.mtime.is_some() && change.size.is_none() {
            self.write_back(ino, thread.0).await;
        }

        let changing = change.size.and_then(|_| self.change(ino.0, thread.0, None));
        let allowed = || !handle.is_some_and(|handle| self.loss_guard.is_spoiled(ino.0, handle));
        let is_privileged = || permissions::keeps_set_ids(caller);
        let is_in_group = |gid| permissions::acts_as_group(caller, gid);
        let terms = Terms {
            kill: change.size.is_some(),
            is_privileged: &is_privileged,
            is_in_group: &is_in_group,
            allowed: &allowed,
        };
        let is_empty = change == SetAttributes::default();
        let matters = AtomicBool::new(false);
        let permit = |found: &Attributes, set: SetAttributes| {
            let is_other = |to: Option<u32>, from| to.is_some_and(|to| to != from);
            // Before most permission checks the kernel asks for the mode again. It uses its cached
            // mode to decide who may link to a program, or set attributes of a sticky directory.
            let special = set
                .mode
                .is_some_and(|mode| (mode ^ found.mode) & 0o7000 != 0);
            matters.store(
                is_other(set.uid, found.uid) || is_other(set.gid, found.gid) || special,
                Relaxed,
            );

            match (is_empty, self.is_checked(checked, found)) {
                (true, _) => permissions::empty_change(caller, found).map(|()| set),
                (false, true) => Ok(set),
                (false, false) => permissions::change(caller, exact_times, found, set),
            }
        };

        let mut result = self
            .fs
            .set_attributes_with(node, change, terms, &permit)
            .await;
        if is_empty && result == Err(FsError::NotPermitted) && !thread.chowns().await {
            // The kernel asks this before a write by any user. The write itself clears the bits.
            result = self.fs.attributes(node).await;
        }

        if let Some(mut changing) = changing.filter(|_| result.is_ok()) {
            changing.reach(Reach::default());
        }
        if change.size == Some(0) && result.is_ok() {
            self.loss_guard.losses().emptied(node);
        }

        if matters.into_inner() && result.is_ok() {
            self.announce(ino).await;
        }
        Some(result)
    }

    /// Gives the loss guard the time of a file's last change, if programs have mapped the file.
    pub(crate) async fn stamp(&self, node: INodeNo) {
        if self.loss_guard.has_mappers(Ino(node.0))
            && let Ok(found) = self.fs.attributes(self.ino(node)).await
        {
            self.loss_guard.stamp(found.ino, found.ctime);
        }
    }

    /// Changes a file's data for a program. `body` makes the change on the terms that it gets, and
    /// returns what the change did.
    ///
    /// - The change fails with `EIO` if a loss has spoiled one of the handles. That can happen
    ///   while it waits for a token. The same holds if the loss guard refuses the change.
    /// - Until the reply, this node does not rely on the attributes that the kernel has cached.
    pub(crate) async fn modify<T>(
        &self,
        change: Change<'_>,
        body: impl AsyncFnOnce(Terms<'_>) -> Result<(T, Reach), FsError>,
    ) -> Result<T, FsError> {
        let Change {
            caller,
            target,
            source,
            set_ids,
            append,
            stored,
            sync,
        } = change;
        let (ino, handle) = target;
        let is_spoiled =
            |(ino, handle): (INodeNo, FileHandle)| self.loss_guard.is_spoiled(ino.0, handle);
        let allowed = || !is_spoiled(target) && !source.is_some_and(is_spoiled);
        let is_in_group = |gid| permissions::acts_as_group(caller, gid);
        let is_privileged = || set_ids == SetIds::Depend && permissions::keeps_set_ids(caller);
        let terms = Terms {
            kill: set_ids != SetIds::Keep,
            is_privileged: &is_privileged,
            is_in_group: &is_in_group,
            allowed: &allowed,
        };
        let author = match sync {
            _ if stored => Source::Mappings,
            Some(_) => Source::Synchronous(caller.thread),
            None => Source::Thread(caller.thread),
        };
        let mut changing = self.change(ino.0, caller.thread.0, append);
        let result = async {
            self.stamp(ino).await;
            self.admit_to(author, self.ino(ino), true).await?;
            let (value, reach) = body(terms).await?;
            if let Some(changing) = &mut changing {
                changing.reach(reach);
            }
            self.stamp(ino).await;
            if let Some(data_only) = sync {
                self.sync(self.ino(ino), Some(handle), data_only).await?;
            }
            Ok(value)
        };

        // A killed program must be able to exit while the cluster is out of reach, unless a living
        // one shares its pages.
        let is_given_up = async {
            caller.thread.killed().await;
            self.is_stuck().await;
            while self.loss_guard.has_living_mapper(self.ino(ino)) {
                tokio::time::sleep(LOOK).await;
            }
        };
        let is_stopping = async {
            drop(
                self.refuses_stores
                    .subscribe()
                    .wait_for(|refuses| *refuses)
                    .await,
            )
        };

        let result = tokio::select! {
            biased;
            result = result => result,
            () = is_given_up, if stored => Err(FsError::Refused),
            () = is_stopping, if stored => Err(FsError::Refused),
        };
        match result {
            Err(FsError::Refused) if stored => self.drop_stores(self.ino(ino)),
            Err(_) if stored && is_spoiled(target) => self.drop_stores(self.ino(ino)),
            // A flag of `chattr` or the role forbids these stores. No acknowledged data is lost.
            Err(FsError::NotPermitted | FsError::ReadOnly) if stored => {
                self.hide_stores(self.ino(ino))
            }
            _ => {}
        }

        if let Some(changing) = changing {
            changing.finish().await;
        }
        result
    }
}
