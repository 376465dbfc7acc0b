//! Runs the operation of each request.
//!
//! Each request becomes a future, which is polled once on the FUSE thread. If the operation has its
//! tokens and blocks at hand, it completes there without a thread switch. Otherwise it moves to the
//! runtime and replies from there. The kernel bounds the number of requests: one per waiting
//! thread, and some of its own (`kernel::background`).
//!
//! Invariant: a FUSE thread waits only for the next request, or during a hand-over (`readers`).

use crate::caller::Thread;
use crate::helper::is_helper;
use crate::requests::context::Context;
use crate::requests::handler::Fuse;
use fuser::Request;
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::task::Waker;
use std::time::Duration;
use tokio::runtime::Handle;

/// The fate of an operation that waits while its caller is killed. One that stops does so between
/// two steps: committed steps stay, and the rest never runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnKill {
    /// The operation stops.
    Stop,
    /// Like `Stop`, for a request that may run in the background. The kernel interrupts no such
    /// request, so the daemon watches the caller from the start.
    StopUnasked,
    /// The operation runs to its end. A close needs this, because its caller may be dying.
    Continue,
}

/// Lets this FUSE thread use the runtime's timers and tasks. The thread serves one mount, and ends
/// with it. So it never leaves the runtime again.
fn prepare_thread(runtime: &Handle) {
    thread_local! {
        static IS_PREPARED: Cell<bool> = const { Cell::new(false) };
    }
    if !IS_PREPARED.replace(true) {
        std::mem::forget(runtime.enter());
        cluster::shell::tally::mark_request_thread();
    }
}

impl Context {
    /// Whether running requests may wait for this thread's, so that a restart must let them in.
    pub(crate) fn passes_barriers(&self, thread: u32) -> bool {
        let restarts = self.quiescer.is_wanted_shut.load(SeqCst);
        self.invalidator.recognise(thread) || (restarts && is_helper(Thread(thread)))
    }
}

impl Fuse {
    /// The context of a new request. It reuses the last one, if nothing refers to that any more.
    pub(crate) fn next_context(&self) -> Arc<Context> {
        let Some(mut last) = self.last_context.try_lock() else {
            return self.context.for_request();
        };
        match Arc::get_mut(&mut last) {
            Some(unused) => unused.fs.begin_call(Some(self.context.id)),
            None => *last = self.context.for_request(),
        }
        last.clone()
    }

    /// Runs an operation: here if it can complete at once, otherwise on the runtime.
    pub(crate) fn drive(
        &self,
        name: &'static str,
        request: &Request,
        on_kill: OnKill,
        mut operation: cluster::BoxFuture<'static, ()>,
    ) {
        let cx = &self.context;
        prepare_thread(&cx.runtime);
        let polled = {
            // No wake-up is lost: the runtime polls a pending operation again, with its own waker.
            let mut context = std::task::Context::from_waker(Waker::noop());
            operation.as_mut().poll(&mut context)
        };
        if polled.is_pending() {
            self.move_to_runtime(name, request, on_kill, operation);
        }

        cx.quiescer.readers.rest_if_asked();
        if polled.is_ready() {
            let device = cx.invalidator.device();
            cx.linger
                .until(|| device.has_requests_within(Duration::ZERO));
        }
    }

    /// Lets an operation continue in a task, until it ends, its caller is killed, or the mount
    /// stops. The library answers a dropped request with `EIO`.
    fn move_to_runtime(
        &self,
        name: &'static str,
        request: &Request,
        on_kill: OnKill,
        operation: cluster::BoxFuture<'static, ()>,
    ) {
        let cx = &self.context;
        let id = request.request_id();
        let thread = Thread(request.pid());
        let waits = cx.waits.clone();
        let waiting = waits.add(id);

        let killed = async move {
            match on_kill {
                OnKill::Continue => std::future::pending().await,
                // The kernel interrupts the request of a killed thread, so polling can wait until
                // then.
                OnKill::Stop => waits.interrupted(id).await,
                OnKill::StopUnasked => {}
            }
            thread.killed().await;
        };

        let operation: cluster::BoxFuture<'static, ()> = match cx.fs.disk().calls() {
            Some((calls, fs)) => Box::pin(calls.watch(name, Some(fs), operation)),
            None => operation,
        };
        let mut stop = cx.stop.clone();
        // The request gets a task of its own, which sends the reply. Whatever the operation waits
        // for, such as a token or a flush of `sld`, wakes that task.
        cx.runtime.spawn(async move {
            let _waiting = waiting;
            tokio::select! {
                biased;
                () = operation => {}
                () = killed => {}
                _ = stop.wait_for(|stopped| *stopped) => {}
            }
        });
    }
}

/// Gives each request the shared state, the moment at which it began, and its thread. Measures it.
macro_rules! operation {
    (
        $self:ident, $request:ident, $meter:ident,
        |$cx:ident, $start:ident, $thread:ident| $body:block
    ) => {
        operation!(
            $self,
            $request,
            $meter,
            OnKill::Stop,
            |$cx, $start, $thread| $body
        )
    };
    // A change of names or attributes passes the loss guard first. `$ino` is the file, or the
    // directory that gets or loses the name. The body must finish `$change` before it replies.
    (
        $self:ident, $request:ident, $meter:ident, changes($ino:ident, $reply:ident),
        |$cx:ident, $start:ident, $thread:ident, $change:ident| $body:block
    ) => {
        operation!($self, $request, $meter, |$cx, $start, $thread| {
            let used = $crate::requests::border::Use::Changes($ino);
            $crate::requests::border::check_border!($cx, used, $reply);
            let $change = $cx.change_metadata(Thread($thread), $cx.ino($ino)).await;
            if let Err(error) = $change.admit().await {
                return $reply.error(errno(&error));
            }
            $body
        })
    };
    (
        $self:ident, $request:ident, $meter:ident, $on_kill:expr,
        |$cx:ident, $start:ident, $thread:ident| $body:block
    ) => {
        operation!(
            $self,
            $request,
            $meter,
            $on_kill,
            None,
            |$cx, $start, $thread| $body
        )
    };
    // `$copy` lets the next daemon take the request over.
    (
        $self:ident, $request:ident, $meter:ident, $on_kill:expr, $copy:expr,
        |$cx:ident, $start:ident, $thread:ident| $body:block
    ) => {{
        let disk = $self.context.fs.disk();
        let _on_thread = disk.calls().map(|(calls, _)| calls.on_thread());
        let $cx = $self.next_context();
        let $thread = $request.pid();
        // This precedes the request for any token, so the reply can notice each later revocation.
        let $start = $cx.cache.begin();
        let running = meters::$meter.begin();
        let operation = async move {
            let _running = running;
            let _pass = $cx
                .quiescer
                .enter($copy, || $cx.passes_barriers($thread))
                .await;
            let _ = &$start;
            $body
        };
        $self.drive(
            meters::$meter.name(),
            $request,
            $on_kill,
            Box::pin(operation),
        );
    }};
}
pub(crate) use operation;
