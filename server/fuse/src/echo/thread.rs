//! The thread that gives the process of the echoes its orders.
//!
//! Invariants:
//! - The process has its private mount only for moments, so an unmount soon ends the connection.
//! - The thread holds a pass of the quiescer meanwhile, so a restart leaves no call half done.

use super::Refusal;
use super::orders::Failure;
use super::process::{EchoProcess, ProvenMount};
use super::view::View;
use crate::event_state::call::Call;
use crate::event_state::echoes::Echoes;
use crate::kernel::own_fds::clone_device;
use crate::kernel::quiescer::Quiescer;
use crate::mount_state::MountState;
use crate::requests::context::Mount;
use linux::Device;
use nix::fcntl::OFlag;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The process drops its private mount after this time without a call.
const IDLE_MAX: Duration = Duration::from_millis(5);
/// A busy one drops it after this time.
const BUSY_MAX: Duration = Duration::from_millis(100);
/// The pause between two looks at a restart.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

struct Job {
    call: Call,
    done: oneshot::Sender<Result<(), Failure>>,
}

/// The way to the thread, which ends after the drop.
pub(super) struct EchoThread {
    /// Its only user waits for each job.
    jobs: mpsc::Sender<Job>,
}

impl EchoThread {
    pub(super) fn start(mount: &Mount) -> io::Result<EchoThread> {
        let (jobs, queue) = mpsc::channel();
        let fuse = clone_device(mount.invalidator.device().number(), OFlag::empty())?;
        let device = mount.invalidator.device_number();
        let worker = Worker {
            echoes: mount.echoes.clone(),
            mount_state: mount.mount_state.clone(),
            quiescer: mount.quiescer.clone(),
            queue,
        };
        std::thread::Builder::new()
            .name("pulsar-events".to_owned())
            .spawn(move || worker.run(fuse, device))?;
        Ok(EchoThread { jobs })
    }

    /// Makes one call.
    pub(super) async fn call(&self, view: &View, call: &Call) -> Result<(), Failure> {
        const ENDED: Result<(), Failure> = Err(Failure::Refused(Refusal::Ended));
        if view.is_stopping() {
            return ENDED;
        }

        let (done, result) = oneshot::channel();
        // `Worker::run` takes the job on the echo's thread, and orders the call from `pulsar-echo`.
        let _ = self.jobs.send(Job {
            call: call.clone(),
            done,
        });
        let result = result.await.unwrap_or(ENDED);

        for node in call.targets() {
            view.processed(node);
        }
        if result.is_err() && view.is_disconnected() {
            return ENDED;
        }
        result
    }
}

struct Worker {
    echoes: Arc<Echoes>,
    mount_state: Arc<MountState>,
    quiescer: Arc<Quiescer>,
    queue: mpsc::Receiver<Job>,
}

impl Worker {
    fn run(&self, fuse: OwnedFd, device: Option<Device>) {
        let start = || EchoProcess::start(fuse, device, &self.echoes, &self.mount_state);
        let process = match self.with_pass(start) {
            Ok(process) => process,
            Err(failure) => {
                if let Ok(job) = self.queue.recv() {
                    let _ = job.done.send(Err(failure));
                }
                return;
            }
        };

        while let Ok(job) = self.queue.recv() {
            self.with_pass(|| match process.mount() {
                Ok(mount) => self.serve(&mount, job),
                Err(failure) => _ = job.done.send(Err(failure)),
            });
        }
    }

    fn with_pass<T>(&self, work: impl FnOnce() -> T) -> T {
        while self.quiescer.is_wanted_shut.load(SeqCst) {
            std::thread::sleep(POLL_INTERVAL);
        }
        let _pass = self.quiescer.enter_blocking();
        work()
    }

    /// Runs a job, and those that follow it closely.
    fn serve(&self, mount: &ProvenMount<'_>, first: Job) {
        let began = Instant::now();
        let mut next = Some(first);
        while let Some(Job { call, done }) = next {
            let _ = done.send(mount.run(&call));
            if began.elapsed() >= BUSY_MAX || self.quiescer.is_wanted_shut.load(SeqCst) {
                return;
            }
            next = self.queue.recv_timeout(IDLE_MAX).ok();
        }
    }
}
