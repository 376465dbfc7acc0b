//! Runs the FUSE session of a mount, in a thread of its own.

use super::MountHandle;
use crate::kernel::resume::{Greeting, Replay};
use crate::kernel::unanswered::Unanswered;
use crate::mount::{self, Unmount, device_number};
use crate::requests::context::Context;
use crate::requests::fuse::Fuse;
use crate::requests::route::Router;
use fuser::{Config, INodeNo, Session, SessionACL};
use linux::Device;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use tokio::sync::watch;

/// Maximum number of threads that take requests from the kernel. Each has its own buffer.
const THREADS_MAX: usize = 8;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum State {
    Starting,
    Ready,
    Ended(Option<String>),
}

/// Leaves a mount's requests in the kernel's queue until it is dropped.
#[derive(Debug)]
pub struct Delay {
    _end: std::sync::mpsc::Sender<()>,
}

/// Starts the session, or continues the one that has `begun` with this greeting, and still owes
/// these replies. Sets `stop` when the session has ended.
pub(super) fn start(
    cx: Arc<Context>,
    fuse: OwnedFd,
    begun: Option<(Greeting, Vec<Unanswered>)>,
    threads: usize,
    directory: Option<PathBuf>,
    stop: watch::Sender<bool>,
) -> io::Result<(MountHandle, Delay)> {
    let mount = Arc::downgrade(&cx);
    let mounted_on = directory.clone();
    let config = config(threads);
    cx.quiescer.readers.set_count(config.n_threads.unwrap_or(1));

    let (state, states) = watch::channel(State::Starting);
    let (delay, delayed) = std::sync::mpsc::channel();
    let thread = std::thread::Builder::new().name("pulsar-fuse".to_owned()).spawn(move || {
        let (greeting, unanswered) = begun.unzip();
        let router = Router(Fuse(cx.clone(), greeting));
let device = Arc::new(OnceLock::new());
        let session = match greeting {
            Some(greeting) => greeting
                .resume(router, fuse, config)
                .and_then(|(session, replay)| start_replay(&cx, replay, unanswered.unwrap_or_default()).map(|()| session)),
            None => Session::from_fd(router, fuse, SessionACL::All, config),
        };
        let result = session.and_then(|session| {
            cx.greeting.get().map(|greeting| cx.abilities.set(greeting.abilities(&cx.invalidator.device())));
            state.send_replace(State::Ready);
            if let Some(directory) = mounted_on.clone() {
                let device = device.clone();
let cx = cx.clone();
                // This runs in a separate thread, because it accesses the mount.
                std::thread::Builder::new()
                    .name("pulsar-tune".to_owned())
                    .spawn(move || tune(&cx, &directory).map(|found| device.set(found)))?;
            }
            let _ = delayed.recv();
            session.run()
        });

        if let Err(error) = &result {
            tracing::warn!(%error, "the mount's session failed");
            // The daemon will send no more replies, but the kernel does not know: threads that wait
            // in it still have the mount's device open (`own_fds`).
            if let Some(Err(error)) = mounted_on.map(|directory| mount::unmount(&directory, Unmount::Keep)) {
                tracing::warn!(%error, "cannot abort the requests to a mount that pulsard no longer serves");
            }
        }

        cx.close_abandoned();
        drop(cx);
        stop.send_replace(true);
        state.send_replace(State::Ended(result.as_ref().err().map(ToString::to_string)));
        if let Some(device) = device.get() {
            device_number::remove_after_use(*device);
        }
        result
    })?;

    Ok((
        MountHandle {
            mount,
            directory,
            states,
            thread: Some(thread),
        },
        Delay { _end: delay },
    ))
}

/// Connects a resumed session to the kernel: at once, or when it has read the requests of the
/// previous daemon.
fn start_replay(cx: &Arc<Context>, replay: Replay, requests: Vec<Unanswered>) -> io::Result<()> {
    if requests.is_empty() {
        return replay.run(&[], || false);
    }

    tracing::info!("a mount takes over {} waiting request(s)", requests.len());
    let quiescer = cx.quiescer.clone();
    let stop = cx.stop.clone();
    quiescer.begin_replay();

    let replaying = move || {
        // The session then finds its socket closed, and fails.
        if let Err(error) = replay.run(&requests, || *stop.borrow()) {
            tracing::warn!(%error, "cannot take over the waiting requests of a mount");
        }
        quiescer.end_replay();
    };
    std::thread::Builder::new()
        .name("pulsar-replay".to_owned())
        .spawn(replaying)
        .map(drop)
}

fn config(threads: usize) -> Config {
    let mut config = Config::default();
    config.acl = SessionACL::All;
    let processors = std::thread::available_parallelism().map_or(2, usize::from);
    config.n_threads = Some(if threads == 0 {
        processors.clamp(2, THREADS_MAX)
    } else {
        threads
    });
    // All threads read one descriptor. The kernel would fail the requests of a clone as soon as
    // this process ends.
    config.clone_fd = false;
    config
}

/// Waits until the mount is on its directory, and raises its read-ahead. Returns its device.
fn tune(cx: &Context, directory: &Path) -> Option<Device> {
    if cx
        .identity
        .hidden(INodeNo::ROOT)
        .is_some_and(|hidden| !cx.runtime.block_on(hidden.attached_before(cx.stop.clone())))
    {
        return None;
    }
    let found = mount::device(directory)?;
    cx.invalidator.found(found);
    cx.background.found(found);
    mount::raise_read_ahead(found);
    Some(found)
}
