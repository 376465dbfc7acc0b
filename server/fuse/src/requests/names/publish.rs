//! Gives inodes and names to the kernel, and decides for how long it may cache them.
//!
//! Invariant: before the daemon sends a reply, `KernelCache` records everything that the reply lets
//! the kernel cache, so that this can be invalidated.

use super::entry_reply::EntryReply;
use crate::caller::Actor;
use crate::kernel::cached::naming::Renaming;
use crate::kernel::cached::{Answer, Moment, ReplyKind};
use crate::kernel::hashed_name::HashedName;
use crate::kernel::names::{LIFETIME_MAX, Target};
use crate::requests::context::Context;
use crate::requests::gates::Entrance;
use crate::requests::past::is_name_of_snapshot_dir;
use crate::requests::translate::errno;
use crate::requests::upcalls::MountUpcalls;
use fs::{Attributes, FileKind, FsError};
use fuser::{Errno, FileAttr, Generation, INodeNo, OpenFlags, ReplyCreate};
use std::sync::Arc;
use std::time::Duration;

/// The lifetime of a directory's name, if a name barrier has to wait until it expires.
const BRIEF: Duration = Duration::from_millis(60);

/// A reply with an inode.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Occasion<'a> {
    /// When the request began.
    pub(crate) start: Moment,
    pub(crate) thread: u32,
    pub(crate) how: ReplyKind,
    /// The kernel counts the reply as a look-up.
    pub(crate) is_entry: bool,
    /// The directory and the name by which the kernel gets the inode.
    pub(crate) place: Option<(INodeNo, &'a [u8])>,
    /// If false, the kernel may cache nothing of the reply.
    pub(crate) may_cache: bool,
    /// The reply has a false time, so that the kernel drops the file's pages.
    pub(crate) purges: bool,
}

impl<'a> Occasion<'a> {
    pub(crate) fn attributes(start: Moment, thread: u32, how: ReplyKind) -> Self {
        Occasion {
            start,
            thread,
            how,
            is_entry: false,
            place: None,
            may_cache: true,
            purges: false,
        }
    }

    pub(crate) fn entry(
        start: Moment,
        thread: u32,
        how: ReplyKind,
        place: Option<(INodeNo, &'a [u8])>,
    ) -> Self {
        Occasion {
            is_entry: true,
            place,
            ..Occasion::attributes(start, thread, how)
        }
    }
}

/// The contents of such a reply.
#[derive(Debug)]
pub(crate) struct Published {
    pub(crate) attributes: FileAttr,
    pub(crate) lifetime: Duration,
    pub(crate) name_lifetime: Duration,
}

/// Whether `tar --sparse` takes a file for one hole, without asking for its data.
pub(crate) fn looks_empty(attributes: &Attributes) -> bool {
    attributes.kind == FileKind::File && attributes.size > 0 && attributes.blocks512 == 0
}

impl Context {
    /// How long the kernel may cache what is sent now.
    pub(crate) fn lease(&self) -> Duration {
        (self.lifetime)().min(LIFETIME_MAX)
    }

    /// Records a reply with an inode that is about to be sent.
    pub(crate) fn publish(&self, occasion: Occasion<'_>, attributes: &Attributes) -> Published {
        let Occasion {
            start,
            thread,
            how,
            is_entry,
            place,
            may_cache,
            ..
        } = occasion;

        let node = self.identity.node(attributes.ino);
        let mut shown = self.live_attributes(attributes);
        let is_directory = attributes.kind == FileKind::Directory;
        let generation = attributes.generation;
        let data = Self::data(attributes);
        if let Some(data) = data {
            self.mappings.size_sent(node, data);
            self.cache.note_mode(node, attributes.mode);
        }

        let lease = if may_cache {
            self.lease()
        } else {
            Duration::ZERO
        };

        // A store into a mapping fills a hole without any request.
        let may_fill = looks_empty(attributes) && self.mappings.may_be_mapped(node);
        if may_fill && self.cache.has_pages(node) {
            shown.blocks = 1;
        }

        // The invalidation makes the kernel drop the attributes in this reply.
        let must_drop = data.is_some() && self.must_discard(occasion, node);
        if must_drop {
            self.forget_attributes(node);
        }

        // A reader whose handle is spoiled must get an error. A rename that restarts must be seen.
        let must_ask = may_fill
            || must_drop
            || self.loss_guard.has_spoiled(node)
            || is_directory && (self.renames.watch(node) || self.displaced.watch(node));
        let answer = Answer {
            thread,
            generation,
            owner: (attributes.uid, attributes.gid),
            kind: Some(attributes.kind),
            has_siblings: self.siblings.has_others(),
            version: data.map(|data| data.version),
            size: attributes.size,
            // The kernel keeps the root as long as the mount.
            looked_up: is_entry && !self.identity.is_root(INodeNo(node)),
            found: place.map(|(parent, name)| HashedName::new(parent.0, name)),
            how,
        };

        let last_place = || self.cache.name_of(node);
        self.echoes
            .note_reply(thread, node, attributes, answer.found, last_place);
        let for_attributes = if must_ask { Duration::ZERO } else { lease };
        let lifetime = self.cache.record(start, node, answer, for_attributes);

        let for_name = if is_directory && !self.abilities().expires {
            lease.min(BRIEF)
        } else {
            lease
        };
        let target = Target {
            node,
            generation,
            is_directory,
        };
        let name_lifetime = match place {
            Some((parent, name)) => {
                self.cache
                    .record_name(start, (parent.0, name), target, for_name)
            }
            None => Duration::ZERO,
        };

        // The directory may have moved on since the look-up, and the barrier may have opened again.
        if let Some((parent, _)) = place.filter(|_| is_directory)
            && !self.cache.is_undisturbed(start, node)
            && self.cache.names().doubt_move(parent.0, node)
        {
            self.changed(self.identity.ino(parent).0);
        }

        Published {
            attributes: shown,
            lifetime,
            name_lifetime,
        }
    }

    /// Whether the kernel must drop the attributes of a file in a reply.
    fn must_discard(&self, occasion: Occasion<'_>, node: u64) -> bool {
        let Occasion {
            start, thread, how, ..
        } = occasion;
        // Unlike that of a SETATTR, a new time in an entry makes the kernel drop the pages.
        if occasion.purges || occasion.is_entry && how == ReplyKind::Forced {
            self.cache.expect_drop(node, 0);
        }
        let keeps_pages = self.cache.must_discard(start, node, thread, how) && !occasion.purges;
        keeps_pages || self.echoes.may_undo(thread, node)
    }

    /// Like `publish`, for a name that a thread has just made. It replaces a missing one.
    fn publish_made(&self, occasion: Occasion<'_>, attributes: &Attributes) -> Published {
        if let Some((parent, name)) = occasion.place {
            self.cache.names().remove(parent.0, name);
        }
        let published = self.publish(occasion, attributes);
        if let Some((parent, name)) = occasion.place {
            self.overtake(parent, occasion.thread);
            self.note_own_event(parent, name, Some(attributes.ino.0));
        }
        published
    }

    /// Replies with an inode that was looked up, made or linked.
    pub(crate) async fn entry(
        &self,
        occasion: Occasion<'_>,
        result: Result<Attributes, FsError>,
        reply: EntryReply,
    ) {
        let attributes = match self.introduce(occasion.thread, result).await {
            Ok(attributes) => attributes,
            Err(error) => return reply.error(errno(&error)),
        };
        let published = match occasion.how {
            ReplyKind::New | ReplyKind::Forced => self.publish_made(occasion, &attributes),
            ReplyKind::Ordinary | ReplyKind::Probe => self.publish(occasion, &attributes),
        };

        // The kernel has the root with generation 0.
        let is_root = attributes.ino == self.fs.root();
        let generation = Generation(if is_root { 0 } else { attributes.generation });
        let (shown, lifetime) =
            self.identity
                .entry(published.attributes, attributes.ino, published.lifetime);
        reply
            .take()
            .entry_with_ttls(&lifetime, &published.name_lifetime, &shown, generation);
    }

    /// Replies to a look-up that has found nothing.
    pub(crate) fn missing(
        self: &Arc<Self>,
        start: Moment,
        parent: INodeNo,
        name: &[u8],
        reply: EntryReply,
    ) {
        // A snapshot directory appears without any change of its parent.
        let may_appear = is_name_of_snapshot_dir(name);
        let lease = if !may_appear && self.caches_missing(start, parent, name) {
            self.lease()
        } else {
            Duration::ZERO
        };
        let place = (parent.0, name);
        let lifetime = self.cache.record_name(start, place, Target::MISSING, lease);
        self.reply_missing(lifetime, reply);
    }

    /// Tells the kernel that a name is missing, and for how long it may assume that.
    pub(crate) fn reply_missing(&self, lifetime: Duration, reply: EntryReply) {
        match lifetime {
            Duration::ZERO => reply.error(Errno::ENOENT),
            lifetime => {
                let nothing = FileAttr {
                    ino: INodeNo(0),
                    ..self.identity.unknown(self.fs.root(), FileKind::File)
                };
                reply
                    .take()
                    .entry_with_ttls(&Duration::ZERO, &lifetime, &nothing, Generation(0));
            }
        }
    }

    /// Call this before the reply to a LINK, or to a SETATTR without a size.
    pub(crate) fn kept_data(&self, thread: u32, attributes: &Attributes) {
        if let Some(data) = Self::data(attributes) {
            let node = self.identity.node(attributes.ino);
            self.cache.confirm_if_followed(node, thread, data);
        }
    }

    /// Answers a request that has created a file and opened it.
    pub(crate) fn created(
        &self,
        occasion: Occasion<'_>,
        actor: &Actor,
        attributes: &Attributes,
        flags: OpenFlags,
        entrance: Entrance,
        reply: ReplyCreate,
    ) {
        let Published {
            attributes: shown,
            lifetime,
            name_lifetime,
        } = self.publish_made(occasion, attributes);

        let (handle, flags) = self.opened(None, actor, attributes, flags, entrance);
        reply.created_with_ttls(
            &lifetime,
            &name_lifetime,
            &shown,
            Generation(attributes.generation),
            handle,
            flags,
        );
    }

    /// Hold this guard while a thread makes or removes a name.
    pub(crate) fn change_name(&self, directory: INodeNo, name: &[u8]) -> Renaming<'_> {
        self.cache
            .change_names((directory.0, name), (directory.0, name))
    }

    /// Call this before a thread that has changed a directory gets its reply.
    pub(crate) fn overtake(&self, directory: INodeNo, thread: u32) {
        if self.cache.overtake(directory.0, thread) {
            self.forget_attributes(directory.0);
        }
    }
}
