//! Runs the FUSE session of a mount, in a thread of its own.

use super::MountHandle;
use super::route::Router;
use crate::kernel::resume::Replay;
use crate::kernel::unanswered::Unanswered;
use crate::mount::{self, Unmount, device_number};
use crate::mount_state::Greeting;
use crate::requests::context::Context;
use crate::requests::handler::Fuse;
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
    let run = move || {
        let device = Arc::new(OnceLock::new());
        let result = open(&cx, fuse, begun, config).and_then(|session| {
            if let Some(greeting) = cx.greeting.get() {
                let _ = cx
                    .abilities
                    .set(greeting.abilities(&cx.invalidator.device()));
            }
            state.send_replace(State::Ready);
            if let Some(directory) = &mounted_on {
                start_tuning(cx.clone(), directory.clone(), device.clone())?;
            }

            // This returns when the caller drops its `Delay`.
            let _ = delayed.recv();
            session.run()
        });

        if let Err(error) = &result {
            tracing::warn!(%error, "the mount's session failed");
            if let Some(directory) = cx.invalidator.directory() {
                abort_requests(&directory);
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
    };
    let thread = std::thread::Builder::new()
        .name("pulsar-fuse".to_owned())
        .spawn(run)?;

    let handle = MountHandle {
        mount,
        directory,
        states,
        thread: Some(thread),
    };
    Ok((handle, Delay { _end: delay }))
}

/// Waits for the kernel's greeting, or takes over the session that has `begun`.
fn open(
    cx: &Arc<Context>,
    fuse: OwnedFd,
    begun: Option<(Greeting, Vec<Unanswered>)>,
    config: Config,
) -> io::Result<Session<Router>> {
    let router = Router(Fuse {
        last_context: cx.for_request().into(),
        context: cx.clone(),
        inherited_greeting: begun.as_ref().map(|(greeting, _)| *greeting),
    });
    let Some((greeting, unanswered)) = begun else {
        return Session::from_fd(router, fuse, SessionACL::All, config);
    };

    let (session, replay) = greeting.resume(router, fuse, config)?;
    start_replay(cx, replay, unanswered)?;
    Ok(session)
}

/// Runs `tune` in a separate thread, because it accesses the mount. That thread sets `device`.
fn start_tuning(
    cx: Arc<Context>,
    directory: PathBuf,
    device: Arc<OnceLock<Device>>,
) -> io::Result<()> {
    let run = move || {
        if let Some(found) = tune(&cx, &directory) {
            let _ = device.set(found);
        }
    };
    std::thread::Builder::new()
        .name("pulsar-tune".to_owned())
        .spawn(run)?;
    Ok(())
}

/// After a failed session the daemon sends no more replies. The kernel does not know that, because
/// threads that wait in it still have the mount's device open (`own_fds`).
fn abort_requests(directory: &Path) {
    if let Err(error) = mount::unmount(directory, Unmount::Keep) {
        tracing::warn!(
            %error,
            "cannot abort the requests to a mount that pulsard no longer serves"
        );
    }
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
    use_device(cx, found);
    Some(found)
}

/// Starts all that needs the mount's device.
pub(super) fn use_device(cx: &Context, device: Device) {
    cx.invalidator.found(device);
    cx.background.found(device);
    mount::raise_read_ahead(device);
}
