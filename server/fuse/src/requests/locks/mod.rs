//! File locks of processes on this node: from the kernel to the cluster-wide lock service.
//!
//! Record locks (`fcntl`) and flock are two separate spaces.
//!
//! The kernel does not say which lock a request relies on, and a program may never use its lock
//! file again. So a lost lock spoils all handles of its file, and blocks its program
//! (`loss_guard`).
//!
//! Any signal ends a wait for a lock. The kernel restarts the call if the signal's handler has
//! `SA_RESTART`.
//!
//! Excludes: the locks by which nodes take turns at a database (`turns`), those on directories
//! (`directories`), and the refusal of an NFS client's lock (`reclaims`).

pub(crate) mod directories;
pub(crate) mod limit;
mod reclaims;
mod turns;

use super::border::{Use, check_border};
use super::context::Context;
use super::handler::Fuse;
use super::threads::drive::{OnKill, operation};
use crate::caller::{Rights, Thread};
use crate::kernel::unanswered::Unanswered;
use crate::loss_guard::{self, Lost, LostLock};
use crate::mount_state::Fact;
use fs::{Ino, meters};
use fuser::{Errno, FileHandle, INodeNo, LockOwner, LockType, ReplyEmpty, ReplyLock, Request};
use sld::calls::{Cause, waiting_for};
use sld::locks::{Difference, LockAnswer, LockKind, LockRange, LockSpace, LockTarget, Wait};
use sld::{Claim, Locks, ObjectId};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;
use turns::{Turn, Verdict};

/// The kernel's "to the end of the file" (the largest `loff_t`).
const TO_END: u64 = i64::MAX as u64;
/// Has the locks of the processes that the daemon cannot see.
const NO_USER: u32 = u32::MAX;
/// How long a call with a signal still waits for the master's answer.
const PATIENCE: Duration = Duration::from_millis(20);

/// A request to take or release a lock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LockCall {
    pub(crate) space: LockSpace,
    pub(crate) range: LockRange,
    pub(crate) typ: LockType,
    pub(crate) pid: u32,
    pub(crate) waits: bool,
}

/// A call that wants a lock, with its origin.
#[derive(Clone, Copy)]
pub(crate) struct Applicant<'a> {
    pub(crate) thread: Thread,
    pub(crate) request: &'a Unanswered,
    pub(crate) node: INodeNo,
    pub(crate) handle: FileHandle,
    pub(crate) target: LockTarget,
    pub(crate) owner: LockOwner,
    pub(crate) call: LockCall,
}

impl Applicant<'_> {
    pub(crate) fn file_and_owner(&self) -> (u64, u64) {
        (self.node.0, self.owner.0)
    }

    /// Asks the master for a lock on the call's range.
    pub(crate) async fn ask(
        &self,
        locks: &Locks,
        kind: LockKind,
        wait: Wait,
        cancelled: impl Future<Output = ()> + Send,
    ) -> Result<LockAnswer, Errno> {
        let LockCall { range, pid, .. } = self.call;
        let cancelled = Box::pin(cancelled);
        let asking = locks.lock(self.target, self.owner.0, range, kind, pid, wait, cancelled);
        asking.await.map_err(|_| Errno::EIO)
    }
}

/// The error for an answer that is no grant.
pub(crate) fn refusal(answer: &LockAnswer) -> Errno {
    match answer {
        LockAnswer::Cancelled => Errno::EINTR,
        LockAnswer::Deadlock => Errno::EDEADLK,
        _ => Errno::EAGAIN,
    }
}

pub(crate) fn range(start: u64, end: u64) -> LockRange {
    LockRange {
        start,
        end: if end >= TO_END { u64::MAX } else { end },
    }
}

fn kind(typ: LockType) -> Option<LockKind> {
    match typ {
        LockType::Read => Some(LockKind::Read),
        LockType::Write => Some(LockKind::Write),
        LockType::Unlock => None,
    }
}

impl Fuse {
    pub(crate) fn getlk(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        typ: LockType,
        reply: ReplyLock,
    ) {
        if self.context.loss_guard.is_spoiled(ino.0, handle) {
            return reply.error(Errno::EIO);
        }
        let first = start;
        let last = end;
        operation!(self, request, LOCK, |cx, start, thread| {
            check_border!(cx, Use::Reads(ino), reply);
            cx.get_lock((ino, handle), owner, first, last, typ, reply)
                .await
        });
    }

    pub(crate) fn setlk(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        typ: LockType,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let call = LockCall {
            space: LockSpace::Record,
            range: range(start, end),
            typ,
            pid,
            waits: sleep,
        };
        self.lock(request, (ino, handle), owner, call, reply);
    }

    pub(crate) fn flock(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        typ: LockType,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let call = LockCall {
            space: LockSpace::Flock,
            range: LockRange::ALL,
            typ,
            pid,
            waits: sleep,
        };
        self.lock(request, (ino, handle), owner, call, reply);
    }

    fn lock(
        &self,
        request: &Request,
        file: (INodeNo, FileHandle),
        owner: LockOwner,
        call: LockCall,
        reply: ReplyEmpty,
    ) {
        let caller = self.rights(request);
        let copy = Unanswered::lock(
            request,
            file,
            (owner, call.pid),
            (call.space, call.range, call.typ),
            call.waits,
        );

        // Runs to completion even if the caller is being killed. Only the master knows then which
        // locks are held, and an open file's locks may belong to other processes as well. Any
        // signal ends the wait itself.
        operation!(
            self,
            request,
            LOCK,
            OnKill::Continue,
            call.waits.then_some(&copy),
            |cx, start, thread| {
                check_border!(cx, Use::locking(file.0, call.typ), reply);
                match cx.set_lock(&caller, &copy, file, owner, call).await {
                    Ok(()) => reply.ok(),
                    Err(error) => reply.error(error),
                }
            }
        );
    }
}

impl Context {
    fn target(&self, node: INodeNo, space: LockSpace) -> LockTarget {
        LockTarget {
            object: ObjectId::Inode(self.ino(node).0),
            space,
        }
    }

    /// `F_GETLK`, which reports record locks only.
    pub(crate) async fn get_lock(
        &self,
        (node, handle): (INodeNo, FileHandle),
        owner: LockOwner,
        start: u64,
        end: u64,
        typ: LockType,
        reply: ReplyLock,
    ) {
        let Some(locks) = &self.locks else {
            return reply.error(Errno::ENOSYS);
        };
        let Some(kind) = kind(typ) else {
            return reply.error(Errno::EINVAL);
        };

        let range = range(start, end);
        if self.handles.turns.is_due((node.0, owner.0), handle, range) {
            return reply.locked(0, 0, LockType::Unlock, 0);
        }

        let target = self.target(node, LockSpace::Record);
        match locks.query(target, owner.0, range, kind).await {
            Ok(LockAnswer::Conflict(held)) => {
                let typ = if held.kind == LockKind::Read {
                    LockType::Read
                } else {
                    LockType::Write
                };
                // The id of a process on another node means nothing here.
                let pid = if held.owner.node == self.node {
                    held.pid
                } else {
                    0
                };
                reply.locked(held.range.start, held.range.end.min(TO_END), typ, pid);
            }
            Ok(_) => reply.locked(0, 0, LockType::Unlock, 0),
            Err(_) => reply.error(Errno::EIO),
        }
    }

    /// `F_SETLK`, `F_SETLKW` and `flock`.
    pub(crate) async fn set_lock(
        &self,
        caller: &Rights,
        request: &Unanswered,
        (node, handle): (INodeNo, FileHandle),
        owner: LockOwner,
        call: LockCall,
    ) -> Result<(), Errno> {
        let LockCall {
            space, range, typ, ..
        } = call;
        if typ != LockType::Unlock && self.loss_guard.is_spoiled(node.0, handle) {
            return Err(Errno::EIO);
        }

        let locks = self.locks.as_ref().ok_or(Errno::ENOSYS)?;
        let target = self.target(node, space);
        let kind = kind(typ);
        let thread = caller.thread;
        let held = || {
            let claims = locks.claims(ObjectId::Inode(node.0), owner.0).into_iter();
            claims
                .filter(|claim| claim.target.space == space)
                .map(|claim| (claim.range, claim.kind))
                .collect()
        };

        let user = || caller.user().unwrap_or(NO_USER);
        if !self
            .lock_limit
            .admits((node.0, owner.0), user, (range, kind), held)
        {
            return Err(Errno::ENOLCK);
        }

        if kind != Some(LockKind::Write) && locks.holds(target, owner.0) == Some(LockKind::Write) {
            self.share_stores(self.ino(node)).await;
        }

        // A shared flock is released before it becomes exclusive, even if the exclusive one is then
        // refused. So two such upgrades at the same time do not wait for each other. See flock(2).
        let upgrades = space == LockSpace::Flock
            && kind == Some(LockKind::Write)
            && locks.holds(target, owner.0) == Some(LockKind::Read);
        if kind.is_none() || upgrades {
            if space == LockSpace::Record {
                self.handles.turns.forget((node.0, owner.0), range);
            }
            locks
                .unlock(target, owner.0, range)
                .await
                .map_err(|_| Errno::EIO)?;
            self.note_locks(node, owner, Some(caller));
        }

        let Some(kind) = kind else { return Ok(()) };
        let applicant = Applicant {
            thread,
            request,
            node,
            handle,
            target,
            owner,
            call,
        };
        self.acquire(locks, caller, &applicant, kind).await
    }

    /// Gets a lock, and records it.
    async fn acquire(
        &self,
        locks: &Locks,
        caller: &Rights,
        applicant: &Applicant<'_>,
        kind: LockKind,
    ) -> Result<(), Errno> {
        let Applicant {
            thread,
            node,
            handle,
            owner,
            call,
            ..
        } = *applicant;
        let program = self.loss_guard.actor(thread).await.program;
        let earlier = self.locks_to_keep(locks, applicant);
        let verdict = match Turn::of(self, locks, applicant, kind) {
            Some(turn) => Box::pin(turn.take()).await?,
            None => {
                self.take_lock(
                    locks,
                    applicant,
                    kind,
                    call.waits,
                    self.signalled(applicant),
                )
                .await?;
                Verdict::Granted
            }
        };
        let reply = match verdict {
            Verdict::Granted => Ok(()),
            Verdict::BusyWithReadLock => Err(Errno::EAGAIN),
            Verdict::Busy | Verdict::BusyWithTicket => return Err(Errno::EAGAIN),
            Verdict::Refused => return Err(Errno::ENOLCK),
        };

        if reply.is_ok() && !self.confirm(applicant, kind).await {
            Box::pin(self.take_back(locks, applicant, earlier)).await;
            self.note_locks(node, owner, Some(caller));
            return Err(Errno::EAGAIN);
        }

        // A revert or a loss can spoil the handle while the call waits.
        if self.loss_guard.is_spoiled(node.0, handle) {
            let _ = locks.unlock(applicant.target, owner.0, call.range).await;
            self.note_locks(node, owner, Some(caller));
            return Err(Errno::EIO);
        }

        self.loss_guard.losses().hold(handle.0, program);
        self.handles.locked(handle, owner);
        self.note_locks(node, owner, Some(caller));
        if self.fs.has_new_name(Ino(node.0)) && !sld::shell::hold::is_on() {
            // If a crash lost the new file, the next program would create another one and lock
            // that.
            let fs = self.fs.clone();
            self.runtime
                .spawn(async move { fs.secure_names(Ino(node.0)).await });
        }

        self.refresh_mappings(thread.0, node).await;
        reply
    }

    /// Returns when a signal has reached a caller.
    pub(crate) async fn signalled(&self, applicant: &Applicant<'_>) {
        self.waits.interrupted(applicant.request.id()).await;
        // On a local file system, no signal makes a call fail that gets its lock at once.
        tokio::time::sleep(PATIENCE).await;
    }

    /// Asks the master for a lock. With `waits`, it waits for the lock or for `signalled`.
    pub(crate) async fn take_lock(
        &self,
        locks: &Locks,
        applicant: &Applicant<'_>,
        kind: LockKind,
        waits: bool,
        signalled: impl Future<Output = ()> + Send,
    ) -> Result<(), Errno> {
        let Applicant {
            thread,
            request,
            call,
            ..
        } = *applicant;
        let wait = if !waits {
            Wait::No
        } else if call.space == LockSpace::Flock || thread.locks_open_file().await {
            // No deadlock check, as on other file systems: any process can release such a lock, so
            // a cycle of waits may still resolve.
            Wait::Forever
        } else {
            Wait::UnlessDeadlock
        };

        let asking = applicant.ask(locks, kind, wait, signalled);
        let answer = match wait {
            Wait::No => asking.await,
            _ => {
                self.quiescer
                    .wait_outside(request, waiting_for(Cause::Lock, std::pin::pin!(asking)))
                    .await
            }
        };

        match answer? {
            LockAnswer::Done => Ok(()),
            other => Err(refusal(&other)),
        }
    }

    /// Notes an owner's locks on a file in the mount state, and counts them. Without a caller, it
    /// asks their process.
    fn note_locks(&self, node: INodeNo, owner: LockOwner, caller: Option<&Rights>) {
        let Some(locks) = &self.locks else { return };
        self.handles.note_locks(node.0, owner, |noted| {
            let changes = locks.claims_since(ObjectId::Inode(node.0), owner.0, noted);
            let first = noted.first().or(changes.new.first());
            let of_process = || Rights::new(Thread(first?.pid), None, None).user();
            let user = || {
                caller
                    .map_or_else(of_process, Rights::user)
                    .unwrap_or(NO_USER)
            };
            let count = noted.len() + changes.new.len() - changes.ended.len();
            self.lock_limit.note((node.0, owner.0), count, user);
            changes
        });
        self.mount_state.note_epoch(locks.epoch());
    }

    /// Notes the locks that this daemon has taken over from the previous one.
    pub(crate) fn note_all_locks(&self) {
        for (node, owner, _) in self.handles.lock_owners() {
            self.note_locks(INodeNo(node), owner, None);
        }
    }

    /// This node has lost its locks on these objects. `inherited` are those that a previous daemon
    /// has noted.
    pub(crate) fn lose_locks(&self, objects: &[ObjectId], inherited: &[Claim]) {
        let mut files = BTreeSet::from_iter(loss_guard::inodes(objects));
        let mut claims = self.handles.take_locks(|node| files.contains(&Ino(node)));
        claims.extend(inherited);
        self.lose_rights(&mut files);
        let pids = BTreeMap::from_iter(
            claims
                .iter()
                .map(|claim| ((claim.target.object, claim.owner), claim.pid)),
        );
        let held = self
            .handles
            .lock_owners()
            .into_iter()
            .filter_map(|(node, owner, handle)| {
                Some((
                    handle,
                    LostLock::new(Ino(node), *pids.get(&(ObjectId::Inode(node), owner.0))?),
                ))
            });

        let held = Vec::from_iter(held);
        self.loss_guard.lose_locks(&files, &held);
        self.report_locks(held.into_iter().map(|(_, lock)| lock).collect());

        for claim in claims {
            self.mount_state.erase(Fact::Lock(claim));
        }
    }

    /// Tells the administrator of lost locks.
    pub(crate) fn report_locks(&self, mut lost: Vec<LostLock>) {
        lost.retain(|lock| lock.name.as_deref() != Some(crate::caller::DRIVER_NAME));
        lost.sort();
        lost.dedup();
        if let Some(report) = self.on_loss.get().filter(|_| !lost.is_empty()) {
            report(Lost::Locks(lost));
        }
    }

    /// Drops outdated pages after a thread acquires a lock, because it will read the previous
    /// holder's writes. Loads from a mapping send no request, so pages that another node has
    /// changed must go now.
    async fn refresh_mappings(&self, thread: u32, node: INodeNo) {
        if !self.cache.may_have_old_pages(node.0) {
            return;
        }
        let attributes = self.fs.attributes(self.ino(node)).await;
        if let Some(sent) = attributes.ok().as_ref().and_then(Self::data)
            && self.cache.doubt(node.0, thread, sent)
        {
            let _ = self
                .invalidator
                .renew(node.0, sent, false, true, thread)
                .await;
        }
    }

    /// Releases all locks of these owners on a file that was closed. Returns the work that is left,
    /// if any.
    pub(crate) fn close_locks<O>(
        &self,
        node: INodeNo,
        owners: O,
    ) -> Option<impl Future<Output = ()> + use<O>>
    where
        O: IntoIterator<Item = LockOwner>,
    {
        let locks = self.locks.as_ref()?;
        let object = ObjectId::Inode(node.0);
        let owners = owners.into_iter().inspect(|owner| {
            let all_end = |noted: &[Claim]| Difference::between(noted, []);
            self.handles.note_locks(node.0, *owner, all_end);
            self.lock_limit.note((node.0, owner.0), 0, || NO_USER);
        });
        let owners: Vec<LockOwner> = owners
            .filter(|owner| locks.involves(object, owner.0))
            .collect();
        let locks = (!owners.is_empty()).then(|| locks.clone())?;

        Some(async move {
            let targets =
                [LockSpace::Flock, LockSpace::Record].map(|space| LockTarget { object, space });
            let each = |owner: LockOwner| {
                targets.map(|target| Box::pin(locks.unlock(target, owner.0, LockRange::ALL)))
            };

            // Send all requests before waiting for the first reply: an owner's number may soon be
            // reused, or take a new lock.
            let mut asked: Vec<_> = owners.into_iter().flat_map(each).collect();
            poll_fn(|context| {
                asked.retain_mut(|unlocked| unlocked.as_mut().poll(context).is_pending());
                if asked.is_empty() {
                    Poll::Ready(())
                } else {
                    Poll::Pending
                }
            })
            .await;
        })
    }
}
