//! Answers OPEN. CREATE shares the steps between the file system's open of a file and the reply
//! with its handle.
//!
//! Invariant: a request that fails or is killed in these steps closes the file. No RELEASE would
//! come, and a removed file would keep its space until the daemon ends.

use crate::caller::{Actor, NfsServer, Thread};
use crate::kernel::unanswered::Unanswered;
use crate::requests::border::{Use, check_border};
use crate::requests::context::Context;
use crate::requests::gates::Entrance;
use crate::requests::handler::Fuse;
use crate::requests::metadata::MetadataChange;
use crate::requests::names::publish;
use crate::requests::past::FOR_EXEC;
use crate::requests::privileges::refuse_privileged_program;
use crate::requests::sharing::Opener;
use crate::requests::threads::drive::{OnKill, operation};
use crate::requests::translate::errno;
use crate::requests::upcalls::MountUpcalls;
use crate::{handles, helper};
use fs::{Attributes, FsError, Ino, meters};
use fuser::{FileHandle, FopenFlags, INodeNo, OpenAccMode, OpenFlags, ReplyOpen, Request};
use std::sync::atomic::Ordering;

/// An open file that has no handle yet. Its drop closes the file.
pub(crate) struct Unclaimed<'a> {
    context: &'a Context,
    ino: Option<Ino>,
}

impl Unclaimed<'_> {
    /// Leaves the close to the handle. Call this only after the last wait.
    pub(crate) fn claim(mut self) {
        self.ino = None;
    }
}

impl Drop for Unclaimed<'_> {
    fn drop(&mut self) {
        if let Some(ino) = self.ino {
            let fs = self.context.fs.clone();
            // After an error, the collector frees a file that was removed.
            self.context
                .runtime
                .spawn(async move { fs.close(ino).await });
        }
    }
}

impl Fuse {
    pub(crate) fn open(
        &self,
        request: &Request,
        ino: INodeNo,
        flags: OpenFlags,
        _kill: bool,
        reply: ReplyOpen,
    ) {
        if self.context.helper.opens(ino.0, flags) {
            let keeps_pages = FopenFlags::FOPEN_KEEP_CACHE | FopenFlags::FOPEN_DIRECT_IO;
            return reply.opened(helper::HANDLE, keeps_pages | FopenFlags::FOPEN_NOFLUSH);
        }

        let caller = self.rights(request);
        let copy = Unanswered::open(request, ino, flags);
        operation!(self, request, OPEN, |cx, start, thread| {
            check_border!(cx, Use::opening(ino, flags), reply);
            let Some(reply) = cx.serve_sync_command(thread, flags, reply).await else {
                return;
            };
            let file = cx.ino(ino);
            if let Err(error) = cx.refuse_mappable(&caller, file, flags).await {
                return reply.error(errno(&error));
            }

            if flags.0 & FOR_EXEC != 0
                && cx.is_replica()
                && let Err(error) = refuse_privileged_program(&cx.fs, file).await
            {
                return reply.error(errno(&cx.vanished.note(thread, error)));
            }

            let actor = cx.loss_guard.actor(Thread(thread)).await;
            if let Err(error) = cx.refuse_delegations(thread, &actor) {
                return reply.error(errno(&error));
            }

            let opener = Opener {
                thread,
                actor: &actor,
                flags,
                request: Some(&copy),
            };
            match cx.open_beside_others(opener, file).await {
                Ok((attributes, _admission)) => {
                    let unclaimed = cx.unclaimed(file);
                    if flags.0 & FOR_EXEC != 0 {
                        cx.keep_echoes_from_program(file).await;
                    }
                    let entrance = match cx.entrance_of_opened(&actor, &attributes, flags).await {
                        Ok(entrance) => entrance,
                        Err(error) => return reply.error(errno(&error)),
                    };
                    unclaimed.claim();
                    let (handle, flags) =
                        cx.opened(Some(thread), &actor, &attributes, flags, entrance);
                    reply.opened(handle, flags);
                }
                Err(error) => reply.error(errno(&error)),
            }
        });
    }
}

impl Context {
    /// Call this as soon as the file system has opened a file.
    pub(crate) fn unclaimed(&self, ino: Ino) -> Unclaimed<'_> {
        Unclaimed {
            context: self,
            ino: Some(ino),
        }
    }

    /// Keeps the kernel's NFS server from delegating the file that it opens. It checks the setting
    /// only after its open (fs/locks.c, `generic_add_lease`).
    pub(crate) fn refuse_delegations(&self, thread: u32, actor: &Actor) -> Result<(), FsError> {
        match actor.nfs_server.for_call(Thread(thread)) {
            NfsServer::Kernel if !(self.stop_delegations)() => return Err(FsError::NotPermitted),
            // Any program that the daemon cannot see looks like this, so it must not fail.
            NfsServer::Perhaps if thread == 0 => _ = (self.stop_delegations)(),
            _ => {}
        }
        Ok(())
    }

    /// Asks the loss guard whether an actor may have a handle of a file.
    pub(crate) async fn admit_open(
        &self,
        actor: &Actor,
        file: &Attributes,
        flags: fs::OpenFlags,
    ) -> Result<(), FsError> {
        let guard = &self.loss_guard;
        if flags.read && !guard.may_read(actor, file.ino, file.generation).await {
            return Err(FsError::Refused);
        }
        self.spare_fresh_run(actor, file.ino).await;
        Ok(())
    }

    /// Prepares the reply about a file that the file system has just made and opened.
    pub(crate) async fn admit_made(
        &self,
        change: MetadataChange<'_>,
        thread: u32,
        actor: &Actor,
        file: &Attributes,
        flags: fs::OpenFlags,
    ) -> Result<(), FsError> {
        let unclaimed = self.unclaimed(file.ino);
        change.finish(Ok(())).await?;
        self.retire_other(thread, file.ino, file.generation).await?;
        self.admit_open(actor, file, flags).await?;
        unclaimed.claim();
        Ok(())
    }

    /// Prepares the reply about an open file. `opener` is the thread of an OPEN. That of a CREATE
    /// has yet to process the attributes in the same reply.
    pub(crate) fn opened(
        &self,
        opener: Option<u32>,
        actor: &Actor,
        attributes: &Attributes,
        flags: OpenFlags,
        entrance: Entrance,
    ) -> (FileHandle, FopenFlags) {
        let node = self.identity.node(attributes.ino);
        let writes = flags.acc_mode() != OpenAccMode::O_RDONLY;
        let writes_pages = !matches!(entrance, Entrance::Direct);
        if writes && !self.can_adopt_twins(attributes, &entrance) {
            self.mappings.end_retention(node);
        }
        let handle = match entrance {
            Entrance::Gate(_) => self.handles.open_gated(node, flags.0),
            Entrance::Direct | Entrance::Ungated => self.handles.open(node, writes, flags.0),
        };
        self.mappings
            .opened(node, handle, || self.epoch_of_questions());
        // `mmap` keeps the earlier pages if the handle uses the cache, but they may have no twins.
        let has_twins = writes_pages && self.mappings.adopt_twins(node);
        let maps_earlier_pages = writes_pages && self.cache.may_map_pages(node);
        let needs_twins = maps_earlier_pages && !has_twins;
        if maps_earlier_pages && has_twins {
            let mapper = Thread(opener.unwrap_or(actor.process));
            self.watch_kept_pages(attributes, handle, mapper);
        }
        if flags.0 & FOR_EXEC != 0 {
            self.note_run(attributes, handle, actor.process);
        }
        self.loss_guard.opened(attributes.ino, handle, actor);
        if writes {
            self.cache.add_writer(node, Self::data(attributes));
        }
        if handles::reads_and_writes(handle) && publish::looks_empty(attributes) {
            self.changed(attributes.ino.0);
        }

        // A mapping through a spoiled handle would show the pages that this one reads in.
        let avoids_pages =
            || self.loss_guard.has_spoiled(node) && self.maps_direct.load(Ordering::Relaxed);
        let direct = if writes {
            !writes_pages
        } else {
            avoids_pages()
        };
        if let Entrance::Gate(pin) = entrance {
            self.join_gate(attributes, handle, pin, opener.is_none());
        }

        // Thread 0 stands for none.
        let thread = opener.unwrap_or(0);
        let mut flags = FopenFlags::empty();
        if needs_twins {
            self.cache.drop_pages_at_open(node, thread);
        } else if self
            .cache
            .keeps_pages(node, thread, attributes.data_version)
        {
            flags |= FopenFlags::FOPEN_KEEP_CACHE;
        }

        if direct {
            flags |= FopenFlags::FOPEN_DIRECT_IO;
            // Linux 6.1 crashes if two parallel writers wait for the write-back of mapped pages.
            // The kernels that map direct handles let such writers take turns.
            if self.maps_direct.load(Ordering::Relaxed) {
                flags |= FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES;
            }
        } else if !writes && self.locks.is_none() {
            // Closing a read-only handle reports no loss and releases no locks.
            flags |= FopenFlags::FOPEN_NOFLUSH;
        }
        (handle, flags)
    }
}
