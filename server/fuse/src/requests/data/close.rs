//! Answers FLUSH, which each `close` sends, and RELEASE, which follows the last one.

use crate::requests::context::Context;
use crate::requests::handler::{Fuse, empty};
use crate::requests::threads::drive::{OnKill, operation};
use crate::{handles, helper};
use fs::meters;
use fuser::{FileHandle, INodeNo, LockOwner, OpenFlags, ReplyEmpty, Request};

impl Fuse {
    pub(crate) fn flush(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        operation!(
            self,
            request,
            CLOSE,
            OnKill::Continue,
            |cx, start, thread| {
                cx.cache.processed(ino.0, thread);
                cx.handles.flushed(handle, owner);
                if handles::is_direct(handle) {
                    cx.fs.disk().start_writeback();
                }
                let synced = cx.sync_for_smb(ino, handle).await;
                if let Some(unlocking) = cx.close_locks(ino, [owner]) {
                    cx.close_with(unlocking).await;
                }
                empty(cx.warn_at_close(cx.ino(ino), handle).and(synced), reply);
            }
        );
    }

    pub(crate) fn release(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        _flags: OpenFlags,
        owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        if handle == helper::HANDLE {
            return reply.ok();
        }
        operation!(
            self,
            request,
            RELEASE,
            OnKill::Continue,
            |cx, start, thread| {
                cx.loss_guard.released(ino.0, handle);
                if handles::is_direct(handle) {
                    cx.leave_gate(ino.0, handle);
                    cx.cache.remove_writer(ino.0, handle);
                    cx.unfollow_if_unwritten(ino.0);
                }
                let closing = cx.clone();
                let closed = cx.close_with(async move {
                    let generation = closing.cache.generation(ino.0);
                    match generation.filter(|_| handles::is_gated(handle)) {
                        Some(generation) => {
                            closing.mappings.released_gated(ino.0, handle, generation)
                        }
                        None => closing.mappings.released(ino.0, handle),
                    }
                    let owners = closing.handles.released(handle).chain(owner);
                    if let Some(unlocking) = closing.close_locks(ino, owners) {
                        unlocking.await;
                    }

                    closing.mappings.forget_if_unmapped(ino.0);
                    if closing.handles.claim(handle) {
                        if handles::is_direct(handle) && closing.fs.records_changes() {
                            closing.fs.record_close(closing.ino(ino)).await;
                        }
                        closing.fs.close(closing.ino(ino)).await
                    } else {
                        Ok(())
                    }
                });
                empty(closed.await.unwrap_or(Ok(())), reply);
            }
        );
    }
}

impl Context {
    /// Waits for the work of closing a file, but not for long if the cluster is stuck. Until the
    /// reply the process cannot exit, and the mount stays busy. Unfinished work continues in the
    /// background.
    pub(crate) async fn close_with<T>(
        &self,
        closing: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let mut closing = Box::pin(closing);
        tokio::select! {
            biased;
            closed = &mut closing => return Some(closed),
            () = self.is_stuck() => {}
        }

        // A task of its own finishes the work after the reply.
        let mut stop = self.stop.clone();
        self.runtime.spawn(async move {
            tokio::select! {
                biased;
                _ = closing => {}
                _ = stop.wait_for(|stopped| *stopped) => {}
            }
        });
        None
    }

    /// Closes the files that are open when the mount ends, and releases their locks. After an abort
    /// the kernel reports no closes. Other nodes would wait for these locks, and removed files
    /// would keep their space.
    pub(crate) fn close_abandoned(&self) {
        self.mount_state.end();
        for (handle, node) in self.handles.claim_all() {
            self.close_unasked(node, handle);
        }
    }

    /// Closes a file for which no request will come. The caller has claimed its handle.
    pub(crate) fn close_unasked(&self, node: u64, handle: FileHandle) {
        if handles::is_direct(handle) {
            self.leave_gate(node, handle);
            self.cache.remove_writer(node, handle);
            self.unfollow_if_unwritten(node);
        }
        if handles::is_lockable_directory(handle) {
            self.abandon_directory(fs::Ino(node), handle);
        }
        self.mappings.released(node, handle);
        let unlocked = self.close_locks(INodeNo(node), self.handles.released(handle));
        // No request waits for this close, so it gets a task of its own.
        let fs = self.fs.clone();
        let ino = self.ino(INodeNo(node));
        self.runtime.spawn(async move {
            if let Some(unlocked) = unlocked {
                unlocked.await;
            }
            if let Err(error) = fs.close(ino).await {
                tracing::debug!(
                    %ino,
                    %error,
                    "the collector must free this file if it was removed"
                );
            }
            // The mount's own task for this may have ended.
            fs.free_gently().await;
        });
    }
}
