//! File locks of processes on this node: from the kernel to the cluster-wide lock service.
//!
//! Record locks (`fcntl`) and flock are two separate spaces. The system call of the requesting thread shows which one a request
//! is for. If the call cannot be seen, a request for the whole file locks both spaces, so it excludes everything that it may have
//! to.
//!
//! Any signal ends a wait for a lock. On a local file system the kernel restarts the call if the signal handler has SA_RESTART.
//! FUSE has no reply that makes the kernel do so.

use super::context::Context;
use crate::shell::caller::{LockCall, Thread, procfs};
use crate::{Caller, Ino};
use fuser::{Errno, FileHandle, INodeNo, LockOwner, ReplyEmpty, ReplyLock};
use nix::libc::{F_RDLCK, F_UNLCK, F_WRLCK};
use sld::calls::{Cause, waiting_for};
use sld::locks::{LockAnswer, LockKind, LockRange, LockSpace, LockTarget, Wait};
use sld::{Disk, Locks, ObjectId};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

/// The kernel's "to the end of the file" (the largest `loff_t`).
const TO_END: u64 = i64::MAX as u64;
/// Has the locks from before a restart whose process the daemon cannot see.
const NO_USER: u32 = u32::MAX;

fn range(start: u64, end: u64) -> LockRange {
    LockRange { start, end: if end >= TO_END { u64::MAX } else { end } }
}

fn kind(typ: i32) -> Option<LockKind> {
    match typ {
        F_RDLCK => Some(LockKind::Read),
        F_WRLCK => Some(LockKind::Write),
        _ => None,
    }
}

impl<D: Disk> Context<D> {
    fn target(&self, node: INodeNo, space: LockSpace) -> LockTarget {
        LockTarget { object: ObjectId::Inode(self.identity.ino(node).0), space }
    }

    fn lock_service(&self) -> Result<&Arc<Locks>, Errno> {
        self.locks.as_ref().ok_or(Errno::ENOSYS)
    }

    /// `F_GETLK`, which reports record locks only.
    pub(crate) async fn get_lock(&self, node: INodeNo, owner: LockOwner, start: u64, end: u64, typ: i32, reply: ReplyLock) {
        let (locks, kind) = match (self.lock_service(), kind(typ)) {
            (Ok(locks), Some(kind)) => (locks, kind),
            (Err(e), _) => return reply.error(e),
            (_, None) => return reply.error(Errno::EINVAL),
        };
        match locks.query(self.target(node, LockSpace::Record), owner.0, range(start, end), kind).await {
            Ok(LockAnswer::Conflict(held)) => {
                let typ = if held.kind == LockKind::Read { F_RDLCK } else { F_WRLCK };
                // The id of a process on another node means nothing here.
                let pid = if held.owner.node == self.node { held.pid } else { 0 };
                reply.locked(held.range.start, held.range.end.min(TO_END), typ, pid);
            }
            Ok(_) => reply.locked(0, 0, F_UNLCK, 0),
            Err(_) => reply.error(Errno::EIO),
        }
    }

    /// `F_SETLK`, `F_SETLKW` and `flock`.
    #[allow(clippy::too_many_arguments, reason = "they are the kernel's request")]
    pub(crate) async fn set_lock(
        &self,
        caller: &Caller,
        node: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        typ: i32,
        pid: u32,
        wait: bool,
        reply: ReplyEmpty,
    ) {
        let locks = match self.lock_service() {
            Ok(locks) => locks,
            Err(e) => return reply.error(e),
        };
        let (thread, range, kind) = (caller.pid, range(start, end), kind(typ));
        let call = match range {
            // A lock on a part of a file is always a record lock. There the call matters only to a wait, for the deadlock check.
            LockRange::ALL => Thread(thread).lock_call(typ).await,
            _ if wait && kind.is_some() => Thread(thread).lock_call(typ).await.or(Some(LockCall::Process)),
            _ => Some(LockCall::Process),
        };
        let spaces = match call {
            Some(LockCall::Flock) => &[LockSpace::Flock][..],
            Some(LockCall::Process | LockCall::OpenFile) => &[LockSpace::Record],
            // Always in this order, so that two such requests do not wait for each other.
            None => &[LockSpace::Flock, LockSpace::Record],
        };
        let held = || {
            let claims = locks.claims(ObjectId::Inode(node.0), owner.0).into_iter();
            claims.filter(|claim| spaces.contains(&claim.target.space)).map(|claim| (claim.range, claim.kind)).collect()
        };
        if !self.lock_limit.admits((node.0, owner.0), caller.uid, (range, kind), held) {
            return reply.error(Errno::ENOLCK);
        }
        let Some(kind) = kind else {
            for space in spaces {
                if locks.unlock(self.target(node, *space), owner.0, range).await.is_err() {
                    return reply.error(Errno::EIO);
                }
            }
            self.note_locks(node, owner, Some(caller.uid));
            return reply.ok();
        };
        if spaces.len() > 1 {
            // If the process is killed between the two, it may hold one of them, until the handle is released.
            self.handles.locked(handle, owner);
        }
        for space in spaces {
            let target = self.target(node, *space);
            let wait = match (wait, space, call) {
                (false, ..) => Wait::No,
                // No deadlock check, as on other file systems: any process can release such a lock, so a cycle of waits may still
                // resolve.
                (true, LockSpace::Flock, _) | (true, _, Some(LockCall::OpenFile)) => Wait::Forever,
                (true, LockSpace::Record, _) => Wait::UnlessDeadlock,
            };
            // A shared flock is released before it becomes exclusive, even if the exclusive one is then refused. So two such
            // upgrades at the same time do not wait for each other. See flock(2).
            if *space == LockSpace::Flock && kind == LockKind::Write && locks.holds(target, owner.0) == Some(LockKind::Read) {
                let _ = locks.unlock(target, owner.0, range).await;
                self.note_locks(node, owner, Some(caller.uid));
            }
            let asking = locks.lock(target, owner.0, range, kind, pid, wait, Thread(thread).interrupted());
            let answer = match wait {
                Wait::No => asking.await,
                _ => self.gate.wait_outside(waiting_for(Cause::Lock, std::pin::pin!(asking))).await,
            };
            let error = match answer {
                Ok(LockAnswer::Done) => continue,
                Ok(LockAnswer::Cancelled) => Errno::EINTR,
                Ok(LockAnswer::Deadlock) => Errno::EDEADLK,
                Ok(_) => Errno::EAGAIN,
                Err(_) => Errno::EIO,
            };
            if spaces.len() > 1 && *space == LockSpace::Record {
                // The caller gets both locks or none.
                let _ = locks.unlock(self.target(node, LockSpace::Flock), owner.0, range).await;
            }
            return reply.error(error);
        }
        self.handles.locked(handle, owner);
        self.note_locks(node, owner, Some(caller.uid));
        if self.fs.has_new_name(Ino(node.0)) {
            // If a crash lost the new file, the next program would create another one and lock that.
            let fs = self.fs.clone();
            self.runtime.spawn(async move { fs.secure_names(Ino(node.0)).await });
        }
        self.refresh_mappings(thread, node).await;
        reply.ok();
    }

    /// Notes an owner's locks on a file in the ledger, and counts them. Without a user, it asks their process.
    fn note_locks(&self, node: INodeNo, owner: LockOwner, user: Option<u32>) {
        let Some(locks) = &self.locks else { return };
        self.handles.note_locks(node.0, owner, || {
            let claims = locks.claims(ObjectId::Inode(node.0), owner.0);
            let user = || user.or_else(|| procfs::user(claims.first()?.pid)).unwrap_or(NO_USER);
            self.lock_limit.note((node.0, owner.0), claims.len(), user);
            claims
        });
        self.ledger.note_epoch(locks.epoch());
    }

    /// Notes the locks that this daemon has taken over from the previous one.
    pub(crate) fn note_all_locks(&self) {
        self.handles.lock_owners().into_iter().for_each(|(node, owner)| self.note_locks(INodeNo(node), owner, None));
    }

    /// Drops outdated pages after a thread acquires a lock, because it will read the previous holder's writes. Loads from a
    /// mapping send no request, so pages that another node has changed must go now.
    async fn refresh_mappings(&self, thread: u32, node: INodeNo) {
        if !self.cache.may_have_old_pages(node.0, self.siblings.has_others()) {
            return;
        }
        let attributes = self.fs.attributes(self.identity.ino(node)).await;
        if let Some(sent) = attributes.ok().as_ref().and_then(Self::data)
            && self.cache.doubt(node.0, thread, sent)
        {
            let _ = self.invalidator.renew(node.0, sent, false, true, thread).await;
        }
    }

    /// Releases all locks of these owners on a file that was closed.
    pub(crate) fn close_locks<O>(&self, node: INodeNo, owners: O) -> impl Future<Output = ()> + use<D, O>
    where
        O: IntoIterator<Item = LockOwner>,
    {
        let (locks, targets) = (self.locks.clone(), [LockSpace::Flock, LockSpace::Record].map(|space| self.target(node, space)));
        let (handles, limit) = (self.handles.clone(), self.lock_limit.clone());
        async move {
            let Some(locks) = locks else { return };
            let owners = owners.into_iter().inspect(|owner| handles.note_locks(node.0, *owner, Vec::new));
            let owners = owners.inspect(|owner| limit.note((node.0, owner.0), 0, || NO_USER));
            let each = |owner: LockOwner| targets.map(|target| Box::pin(locks.unlock(target, owner.0, LockRange::ALL)));
            // Send all requests before waiting for the first reply: an owner's number may soon be reused, or take a new lock.
            let mut asked: Vec<_> = owners.flat_map(each).collect();
            poll_fn(|context| {
                asked.retain_mut(|unlocked| unlocked.as_mut().poll(context).is_pending());
                if asked.is_empty() { Poll::Ready(()) } else { Poll::Pending }
            })
            .await;
        }
    }
}
