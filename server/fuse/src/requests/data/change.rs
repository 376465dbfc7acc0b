//! The steps around every change of a file's data: a write, a reservation or a copy.

use super::direct_writes::DirectWrite;
use crate::caller::{Rights, permissions};
use crate::handles;
use crate::kernel::cached::Reach;
use crate::kernel::cached::gates::PageRoute;
use crate::loss_guard::Source;
use crate::requests::context::Context;
use fs::FsError;
use fs::ops::data::Terms;
use fuser::{FileHandle, INodeNo, OpenFlags};
use std::ops::Range;

/// The effect of a change of the data on a file's set-id bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SetIds {
    Keep,
    Clear,
    /// The kernel does not say, so the caller's rights decide.
    Depend,
}

/// What must be durable before the reply to a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Durability {
    /// Nothing.
    Later,
    /// The data, and the metadata that a read of it needs.
    Data,
    /// The data and all metadata.
    All,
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
    pub(crate) is_writeback: bool,
    pub(crate) durability: Durability,
    /// For a write that bypasses the pages: the flags of its open file.
    pub(crate) bypass: Option<OpenFlags>,
    /// The write, if the daemon has to purge its pages.
    pub(crate) direct: Option<&'a DirectWrite<'a>>,
    pub(crate) route: PageRoute,
    /// For a buffered write that the kernel may have split after this request: its bytes.
    pub(crate) first_half: Option<Range<u64>>,
}

impl<'a> Change<'a> {
    /// A reservation or a copy. The kernel sends no flags with these, so the handle says whether
    /// they are synchronous.
    pub(crate) fn of(
        caller: &'a Rights,
        target: (INodeNo, FileHandle),
        source: Option<(INodeNo, FileHandle)>,
    ) -> Self {
        let (_, handle) = target;
        let durability = if handles::is_synchronous(handle) {
            Durability::All
        } else {
            Durability::Later
        };
        Change {
            caller,
            target,
            source,
            set_ids: SetIds::Depend,
            append: None,
            is_writeback: false,
            durability,
            bypass: None,
            direct: None,
            route: PageRoute::Past,
            first_half: None,
        }
    }
}

impl Context {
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
            is_writeback,
            durability,
            ..
        } = change;
        let (ino, handle) = target;

        let is_spoiled =
            |(ino, handle): (INodeNo, FileHandle)| self.loss_guard.is_spoiled(ino.0, handle);
        let allowed = || !is_spoiled(target) && !source.is_some_and(is_spoiled) && caller.is_sure();
        let is_in_group = |gid| permissions::acts_as_group(caller, gid);
        let is_privileged = || set_ids == SetIds::Depend && permissions::keeps_set_ids(caller);
        let terms = Terms {
            kills_set_ids: set_ids != SetIds::Keep,
            is_privileged: &is_privileged,
            is_in_group: &is_in_group,
            allowed: &allowed,
            ..Terms::NONE
        };
        let author = if is_writeback {
            Source::Mappings
        } else if durability == Durability::Later {
            Source::Thread(caller.thread)
        } else {
            Source::Synchronous(caller.thread)
        };

        let mut changing = self.change(ino.0, caller.thread.0, change.append, change.route);
        let result = async {
            self.stamp(ino).await;
            self.check_loss_guard(author, self.ino(ino), true).await?;
            if is_writeback && self.loss_guard.losses().refuses_writeback(self.ino(ino)) {
                return Err(FsError::Refused);
            }

            let (value, reach) = self.between_writes(ino.0, body(terms)).await?;
            if let Some(changing) = &mut changing {
                changing.reach(reach);
            }
            self.stamp(ino).await;
            if durability != Durability::Later {
                let data_only = durability == Durability::Data;
                self.sync(self.ino(ino), Some(handle), data_only).await?;
            } else if !is_writeback {
                self.show_change_to_sync().await;
            }
            if self.cache.sizes(ino.0, |sizes| sizes.raise(reach.end)) == Some(true) {
                self.push_raised_size(&change).await;
            }
            Ok(value)
        };

        let mut result = tokio::select! {
            biased;
            result = result => result,
            () = self.until_pages_are_given_up(caller.thread, ino), if is_writeback => {
                Err(FsError::Refused)
            }
        };
        if is_writeback {
            result =
                result.map_err(|error| self.note_failed_writeback(self.ino(ino), handle, error));
        }

        if let Some(direct) = change.direct {
            direct.finish().await;
        }
        // A probe can itself cause a write-back, and would wait for this reply.
        if let Some(changing) = changing.filter(|_| !is_writeback) {
            changing.finish().await;
        }
        result
    }

    async fn push_raised_size(&self, change: &Change<'_>) {
        let file = self.ino(change.target.0);
        let thread = change.caller.thread;
        match (change.bypass, change.first_half.clone()) {
            (Some(flags), _) => self.push_direct_size(file, thread, flags).await,
            (None, Some(bytes)) => self.push_size_of_half(file, thread, bytes).await,
            (None, None) => self.push_size(file).await,
        }
    }
}
