//! Answers the requests of an echo.
//!
//! Invariants:
//! - No reply has a lifetime, so each program asks again, and gets the truth.
//! - A living inode gets its true attributes. Only `directories` makes an exception.
//! - A look-up that cannot be answered gets `EINTR`, after which the kernel keeps its name.

use super::view::View;
use crate::event_state::call::{Call, Entry, NOWHERE_NAME, Node};
use crate::event_state::directories::Directory;
use crate::event_state::echoes::{HANDLE, Running};
use crate::kernel::cached::ReplyKind;
use crate::requests::context::Context;
use fs::Attributes;
use fuser::{
    Errno, FileAttr, FopenFlags, Generation, INodeNo, ReplyAttr, ReplyEmpty, ReplyEntry, ReplyOpen,
    ReplyXattr,
};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// The longest wait for a token. The call holds locks of the kernel meanwhile.
const TOKEN_WAIT_MAX: Duration = Duration::from_millis(500);

/// The handler of one request of an echo.
pub(crate) struct Responder(View);

impl Responder {
    pub(crate) fn new(cx: &Arc<Context>) -> Responder {
        Responder(View::of(cx.clone()))
    }

    pub(crate) fn lookup(self, directory: INodeNo, name: &OsStr, reply: ReplyEntry) {
        if name.as_bytes() == NOWHERE_NAME {
            return self.reply_stand_in(Node::NOWHERE, reply);
        }
        let Some(entry) = self.take_name(directory, name.as_bytes()) else {
            return reply.error(Errno::EINTR);
        };
        let Some(node) = entry.target else {
            return reply.error(Errno::ENOENT);
        };
        if node.is_stand_in() {
            return self.reply_stand_in(node, reply);
        }

        // A FUSE thread must not wait for a token, so a task of its own sends the reply.
        self.0.runtime().clone().spawn(async move {
            match timeout(TOKEN_WAIT_MAX, self.find(&entry, node)).await {
                Ok(Some(shown)) => reply_entry(node, &shown, reply),
                _ => reply.error(Errno::EINTR),
            }
        });
    }

    pub(crate) fn getattr(self, number: INodeNo, reply: ReplyAttr) {
        let recalled = self
            .0
            .echoes()
            .tables()
            .directories
            .get_mut(&number.0)
            .and_then(Directory::recall);
        match recalled {
            Some(attributes) => reply.attr(&Duration::ZERO, &self.0.shown(&attributes)),
            None => self.reply_attributes(number, ReplyKind::Ordinary, reply),
        }
    }

    pub(crate) fn setattr(self, number: INodeNo, reply: ReplyAttr) {
        if let Some(running) = &mut self.0.echoes().tables().running {
            running.forces = Some(number.0);
        }
        self.reply_attributes(number, ReplyKind::Forced, reply);
    }

    /// The kernel asks for access lists. It does not cache this error, and root passes.
    pub(crate) fn getxattr(self, name: &OsStr, reply: ReplyXattr) {
        let echoes = self.0.echoes();
        let answer = echoes.answer_challenge(echoes.thread(), name.as_bytes());
        reply.error(answer.unwrap_or(Errno::EACCES));
    }

    pub(crate) fn make(self, reply: ReplyEntry) {
        match self.call_with_names() {
            Some(Call::Make(_, node)) => self.reply_stand_in(node, reply),
            _ => reply.error(Errno::ESTALE),
        }
    }

    pub(crate) fn remove(self, reply: ReplyEmpty) {
        let Some(Call::Remove(entry)) = self.call_with_names() else {
            return reply.error(Errno::ESTALE);
        };
        self.0.echoes().tables().holders.remove(entry.place());
        reply.ok();
    }

    pub(crate) fn rename(self, reply: ReplyEmpty) {
        let (entries, back) = match self.call_with_names() {
            Some(Call::Rename(entries)) => (entries, None),
            Some(Call::Exchange([from, to])) => {
                let back = to.target;
                ([from, to], back)
            }
            _ => return reply.error(Errno::ESTALE),
        };

        let moved = [entries[0].target, back].map(|node| node.filter(|node| !node.is_stand_in()));
        if moved != [None; 2] {
            self.0.record_move(moved, &entries);
            let mut tables = self.0.echoes().tables();
            for (entry, arrived) in entries.iter().rev().zip(moved) {
                match arrived {
                    Some(node) => tables.holders.note(entry.place(), node),
                    None => tables.holders.remove(entry.place()),
                }
            }
        }
        reply.ok();
    }

    /// A flush would use up an error that the kernel keeps for a program.
    pub(crate) fn open(self, reply: ReplyOpen) {
        let flags =
            FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_KEEP_CACHE | FopenFlags::FOPEN_NOFLUSH;
        reply.opened(HANDLE, flags);
    }

    pub(crate) fn agree(self, reply: ReplyEmpty) {
        reply.ok();
    }

    /// The running call, if the kernel has looked up all its names. Otherwise the call would act on
    /// a cached inode. `ESTALE` then makes the kernel repeat it with look-ups.
    fn call_with_names(&self) -> Option<Call> {
        let tables = self.0.echoes().tables();
        let running = tables.running.as_ref()?;
        running.unasked.is_empty().then(|| running.call.clone())
    }

    /// The running call's entry for a look-up, unless a program has found that name meanwhile.
    fn take_name(&self, directory: INodeNo, name: &[u8]) -> Option<Entry> {
        let is_wanted = |entry: &Entry| entry.directory.number == directory.0 && entry.name == name;
        let tables = &mut *self.0.echoes().tables();
        let running = tables.running.as_mut()?;
        let entry = running
            .call
            .entries()
            .iter()
            .find(|entry| is_wanted(entry))?;

        let holder = tables.holders.get(entry.place()).map(|holder| holder.node);
        if holder.is_some() && holder != entry.target {
            if holder != entry.may_drop {
                return None;
            }
            tables.holders.remove(entry.place());
        }

        running.unasked.retain(|entry| !is_wanted(entry));
        Some(entry.clone())
    }

    /// Prepares the reply to a look-up that finds a real inode.
    async fn find(&self, entry: &Entry, node: Node) -> Option<FileAttr> {
        // The kernel would move a directory to this name, with the programs in it.
        let is_misplaced = node.is_directory()
            && !self.0.is_cached_at(node, entry)
            && !self.0.is_removed(node).await
            && self.0.look_up(entry).await != Ok(Some(node));
        if is_misplaced {
            return None;
        }

        let start = self.0.begin();
        let attributes = self.read(node).await?;

        // The kernel would give up the generation that it has.
        let mut tables = self.0.echoes().tables();
        let is_retired = tables.retired.get(&node.number) == Some(&node.generation);
        if is_retired || self.0.is_number_taken(node) {
            return None;
        }
        let running = tables.running.as_mut()?;
        running.found.push(node.number);
        let is_unlinked = matches!(running.call, Call::Unlinked(_));
        drop(tables);

        let mut shown = self
            .0
            .publish(start, ReplyKind::Ordinary, Some(entry), &attributes);
        if is_unlinked {
            shown.nlink = 0;
        }
        Some(shown)
    }

    /// The inode of the running call that has this number.
    fn node(&self, number: INodeNo) -> Option<Node> {
        if number == INodeNo::ROOT {
            return Some(Node::directory(number.0, 0));
        }
        let tables = self.0.echoes().tables();
        let call = &tables.running.as_ref()?.call;
        let directories = call.entries().iter().map(|entry| entry.directory);
        directories
            .chain(call.targets())
            .find(|node| node.number == number.0)
    }

    fn reply_attributes(self, number: INodeNo, how: ReplyKind, reply: ReplyAttr) {
        let Some(node) = self.node(number) else {
            return reply.error(Errno::ESTALE);
        };
        if !self.0.is_real(node) {
            return reply.attr(&Duration::ZERO, &self.0.shown(&self.0.invent(node)));
        }

        self.0.runtime().clone().spawn(async move {
            let start = self.0.begin();
            let Ok(Some(attributes)) = timeout(TOKEN_WAIT_MAX, self.read(node)).await else {
                return reply.error(Errno::EINTR);
            };
            if how == ReplyKind::Forced && self.would_resize_mapping(node, attributes.size) {
                return reply.error(Errno::EINTR);
            }
            let shown = self.0.publish(start, how, None, &attributes);
            reply.attr(&Duration::ZERO, &shown);
        });
    }

    /// With a new size from SETATTR, the kernel puts zeros into the old last page. It would write
    /// them back together with a program's stores.
    fn would_resize_mapping(&self, file: Node, size: u64) -> bool {
        let has_size = |running: &Running| running.cached_size == Some(size);
        self.0.may_be_mapped(file)
            && !self
                .0
                .echoes()
                .tables()
                .running
                .as_ref()
                .is_some_and(has_size)
    }

    /// Reads the attributes of a real inode under its token.
    async fn read(&self, node: Node) -> Option<Attributes> {
        loop {
            let notes = self.with_directory(node, |directory| directory.notes);
            let mut attributes = match self.0.attributes(node).await.ok()? {
                Some(attributes) => attributes,
                None if self.0.is_cached(node) => self.0.invent(node),
                None => return None,
            };

            // Without a link, the kernel would end the inode's watches before their last events.
            if node.is_directory() || !self.0.is_open(node) {
                attributes.nlink = attributes.nlink.max(1);
            }

            let is_overtaken = self.with_directory(node, |directory| {
                let is_overtaken = Some(directory.notes) != notes;
                if !is_overtaken {
                    directory.echo(attributes);
                }
                is_overtaken
            });
            if is_overtaken != Some(true) {
                return Some(attributes);
            }
            tokio::task::yield_now().await;
        }
    }

    /// Works on the record of an inode, if it is a directory that the kernel has.
    fn with_directory<T>(&self, node: Node, work: impl FnOnce(&mut Directory) -> T) -> Option<T> {
        let mut tables = self.0.echoes().tables();
        if !node.is_directory() || !self.0.is_cached(node) {
            return None;
        }
        Some(work(tables.directories.entry(node.number).or_default()))
    }

    fn reply_stand_in(&self, node: Node, reply: ReplyEntry) {
        reply_entry(node, &self.0.shown(&self.0.invent(node)), reply);
    }
}

fn reply_entry(node: Node, shown: &FileAttr, reply: ReplyEntry) {
    let generation = Generation(node.generation);
    reply.entry_with_ttls(&Duration::ZERO, &Duration::ZERO, shown, generation);
}
