//! Answers RENAME, and keeps the record of the kernel's names true.
//!
//! Excludes: the renames that never reach the daemon (`rename_race`, `moved_directories`).

use crate::caller::Thread;
use crate::kernel::cached::Moment;
use crate::kernel::hashed_name::HashedName;
use crate::requests::border::{Use, check_border};
use crate::requests::context::Context;
use crate::requests::handler::{Fuse, empty, maker};
use crate::requests::threads::drive::{OnKill, operation};
use crate::requests::translate;
use fs::{Caller, FsError, Ino, RenameFlags, meters};
use fuser::{Errno, INodeNo, Mode, Owner, ReplyEmpty, Request};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

/// A number that no inode has.
const NO_NODE: u64 = 0;

/// A directory, and a name in it.
type Place<'a> = (INodeNo, &'a [u8]);

impl Fuse {
    pub(crate) fn rename(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: fuser::RenameFlags,
        owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        self.context.renames.end(request.pid());
        self.context.displaced.end(request.pid());
        let Some(flags) = translate::rename_flags(flags) else {
            return reply.error(Errno::EINVAL);
        };

        let name = name.as_bytes().to_vec();
        let new_name = new_name.as_bytes().to_vec();
        operation!(self, request, RENAME, |cx, start, thread| {
            check_border!(cx, Use::Changes(parent), reply);
            check_border!(cx, Use::Changes(new_parent), reply);
            // Only a whiteout needs an owner.
            let root = Owner {
                uid: 0,
                gid: 0,
                supplementary_gid: None,
            };
            let caller = maker(owner.unwrap_or(root), thread, Mode::empty());
            let places = [(parent, &name[..]), (new_parent, &new_name[..])];
            let mut result = cx.rename(start, caller, places, flags).await;
            if let Err(error) = result {
                let places = places.map(|(directory, name)| (directory.0, name));
                result = Err(Box::pin(cx.spare_entries(thread, &places, error)).await);
            }
            empty(result, reply);
        });
    }
}

impl Context {
    pub(crate) async fn rename(
        &self,
        start: Moment,
        caller: Caller,
        places: [Place<'_>; 2],
        flags: RenameFlags,
    ) -> Result<(), FsError> {
        for (directory, name) in places {
            self.spare_snapshot_dir(directory, name).await?;
            self.refuse_old_name(caller.pid, (directory.0, name))?;
        }

        let [(from, name), (to, new_name)] =
            places.map(|(directory, name)| (self.ino(directory), name));
        let change = self
            .change_metadata(Thread(caller.pid), to)
            .await
            .moving_from(from);
        change.admit().await?;
        self.warn_at_rename(from, name).await?;

        let places = places.map(|(directory, name)| (directory.0, name));
        let [old_place, new_place] = places;
        let _changing = self.cache.change_names(old_place, new_place);
        let sides = if flags == RenameFlags::Exchange { 2 } else { 1 };
        let mut departing = self.cache.depart(caller.pid, &places[..sides]);
        self.keep_if_held();
        let renaming = self
            .fs
            .rename_returning(&caller, from, name, to, new_name, flags);
        let renamed = self.by_name(caller.pid, renaming).await;
        let renamed = change.finish(renamed).await?;
        departing.has_moved = true;

        // The kernel moves its name even if both names have come to lead to one inode.
        let node = |ino: Option<Ino>| ino.map_or(NO_NODE, |ino| self.identity.node(ino));
        let (there, back) = renamed.unzip();
        let there = node(there);
        let back = (flags == RenameFlags::Exchange).then(|| node(back.flatten()));
        let note_move =
            |node, (directory, name)| self.cache.moved(node, HashedName::new(directory, name));
        note_move(there, new_place);
        if let Some(back) = back {
            note_move(back, old_place);
        }
        for ((directory, name), node) in [(old_place, back), (new_place, Some(there))] {
            self.note_own_event(INodeNo(directory), name, node);
        }
        let [source, target] = places.map(|(directory, name)| HashedName::new(directory, name));
        self.echoes.note_rename(source, target, back.is_some());

        let invalid = self
            .cache
            .record_rename(start, caller.pid, places, [Some(there), back]);
        for directory in invalid.into_iter().flatten() {
            self.forget_attributes(directory);
        }
        Ok(())
    }
}
