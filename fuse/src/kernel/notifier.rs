//! Threads for the notifications that wait for a directory's lock.
//!
//! The holder of that lock may wait for any other thread of the daemon. So each job gets a thread
//! of its own, with its own descriptors (`own_fds`).

use super::invalidate::{CacheUser, Device, Invalidator};
use super::own_fds::use_own_fds;
use crate::requests::quiescer::Quiescer;
use parking_lot::Mutex;
use std::io;
use std::sync::{Arc, Weak, mpsc};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

/// Further jobs wait for one of these threads.
const THREADS_MAX: usize = 64;
/// Further threads end with their jobs.
const IDLE_MAX: usize = 4;

type Idle = Mutex<Vec<mpsc::Sender<Job>>>;

struct Job {
    work: Box<dyn FnOnce(&Device) + Send>,
    /// The way to the thread that runs this job. The thread ends when nobody has it any more.
    thread: mpsc::Sender<Job>,
    _permit: OwnedSemaphorePermit,
}

#[derive(Debug)]
pub(crate) struct Notifier {
    device: Arc<Device>,
    cache_user: CacheUser,
    quiescer: Arc<Quiescer>,
    idle: Arc<Idle>,
    free_space: Arc<Semaphore>,
}

impl Notifier {
    pub(crate) fn new(invalidator: &Invalidator, quiescer: Arc<Quiescer>) -> Notifier {
        let device = invalidator.device();
        let cache_user = invalidator.cache_user.clone();
        Notifier {
            device,
            cache_user,
            quiescer,
            idle: Arc::default(),
            free_space: Arc::new(Semaphore::new(THREADS_MAX)),
        }
    }

    /// Runs a job. It continues if the caller stops waiting, and must own no descriptor, except
    /// through the mount's cache.
    ///
    /// # Errors
    /// If no thread can start.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Device) -> T + Send + 'static,
    ) -> io::Result<T> {
        let _permit = self
            .free_space
            .clone()
            .acquire_owned()
            .await
            .map_err(io::Error::other)?;
        let idle = self.idle.lock().pop();
        let thread = match idle {
            Some(thread) => thread,
            None => self.start().await?,
        };
        let (done, wait) = oneshot::channel();
        let _ = thread.clone().send(Job {
            work: Box::new(move |device| {
                let _ = done.send(work(device));
            }),
            thread,
            _permit,
        });
        wait.await.map_err(io::Error::other)
    }

    async fn start(&self) -> io::Result<mpsc::Sender<Job>> {
        let (thread, jobs) = mpsc::channel();
        let (ready, started) = oneshot::channel();
        let fd = self.device.number();
        let quiescer = self.quiescer.clone();
        let idle = Arc::downgrade(&self.idle);
        let cache_user = self.cache_user.clone();
        std::thread::Builder::new()
            .name("pulsar-names".to_owned())
            .spawn(move || match use_own_fds(fd) {
                Ok(own) => {
                    let _ = ready.send(Ok(()));
                    serve(&Device::new(own), &jobs, &quiescer, &idle);
                    drop(cache_user);
                }
                Err(error) => {
                    let _ = ready.send(Err(error));
                }
            })?;
        started.await.map_err(io::Error::other)?.map(|()| thread)
    }
}

fn serve(device: &Device, jobs: &mpsc::Receiver<Job>, quiescer: &Quiescer, idle: &Weak<Idle>) {
    for Job {
        work,
        thread,
        _permit,
    } in jobs
    {
        let pass = quiescer.enter_blocking();
        work(device);
        drop(pass);
        if let Some(idle) = idle.upgrade() {
            let mut idle = idle.lock();
            let has_space = idle.len() < IDLE_MAX;
            if has_space {
                idle.push(thread);
            }
        }
    }
}
