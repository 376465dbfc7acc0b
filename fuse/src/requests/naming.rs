//! Changes of names by programs. The steps around them keep the record of the kernel's names true.

use super::context::Context;
use super::entry_reply::EntryReply;
use super::publish::Occasion;
use crate::caller::Thread;
use crate::kernel::cached::naming::Renaming;
use crate::kernel::cached::{Moment, ReplyKind};
use crate::kernel::found::Found;
use crate::loss_guard::Source;
use fs::{Caller, FsError, NewNode, RenameFlags};
use fuser::{INodeNo, ReplyEntry};

/// A directory, and a name in it.
type Place<'a> = (INodeNo, &'a [u8]);

impl Context {
    /// Hold this guard while a thread makes or removes a name.
    pub(crate) fn change_name(&self, directory: INodeNo, name: &[u8]) -> Renaming<'_> {
        self.cache
            .change_names((directory.0, name), (directory.0, name))
    }

    /// Makes an inode that is not opened.
    pub(crate) async fn make(
        &self,
        start: Moment,
        caller: Caller,
        place: Place<'_>,
        node: NewNode<'_>,
        mode: u32,
        reply: ReplyEntry,
    ) {
        let _changing = self.change_name(place.0, place.1);
        let result = self
            .by_name(
                caller.pid,
                self.fs
                    .make(&caller, self.ino(place.0), place.1, node, mode),
            )
            .await;
        self.entry(
            Occasion::entry(start, caller.pid, ReplyKind::New, Some(place)),
            result,
            EntryReply::new(reply, caller.pid),
        )
        .await;
    }

    pub(crate) async fn rename(
        &self,
        start: Moment,
        caller: Caller,
        places: [Place<'_>; 2],
        flags: RenameFlags,
    ) -> Result<(), FsError> {
        for (directory, name) in places {
            self.spare_snapshot_dir(directory, name).await?;
        }

        let [(from, name), (to, new_name)] =
            places.map(|(directory, name)| (self.ino(directory), name));
        self.admit(Source::Thread(Thread(caller.pid)), to).await?;
        self.warn_at_rename(from, name).await?;

        let places = places.map(|(directory, name)| (directory.0, name));
        let _changing = self.cache.change_names(places[0], places[1]);
        let renamed = self
            .by_name(
                caller.pid,
                self.fs
                    .rename_returning(&caller, from, name, to, new_name, flags),
            )
            .await?;

        // The kernel moves its name even if both names have come to lead to one inode. No inode has
        // the number 0.
        let (there, back) = renamed.map_or((0, None), |(there, back)| {
            (
                self.identity.node(there),
                back.map(|ino| self.identity.node(ino)),
            )
        });
        let back = (flags == RenameFlags::Exchange).then(|| back.unwrap_or(0));
        for (node, (directory, name)) in [(there, places[1])]
            .into_iter()
            .chain(back.map(|node| (node, places[0])))
        {
            self.cache.moved(node, Found::new(directory, name));
        }

        let invalid = self
            .cache
            .record_rename(start, caller.pid, places, [Some(there), back]);
        for directory in invalid.into_iter().flatten() {
            self.forget_attributes(directory);
        }
        Ok(())
    }
}
