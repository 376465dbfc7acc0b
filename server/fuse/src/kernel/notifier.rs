//! Threads for the notifications that wait for the lock of a directory or a page.
//!
//! The holder of that lock may wait for any other thread of the daemon. So each job gets a thread
//! of its own, with its own descriptors (`own_fds`).

use super::invalidate::{CacheUser, Device, Invalidator};
use super::own_fds::use_own_fds;
use super::quiescer::Quiescer;
use parking_lot::Mutex;
use std::io;
use std::sync::{Arc, Weak, mpsc};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

/// Further jobs wait for one of these threads.
const THREADS_MAX: usize = 64;
/// Further threads for names end with their jobs.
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
    thread_name: &'static str,
    idle_max: usize,
    device: Arc<Device>,
    cache_user: CacheUser,
    quiescer: Arc<Quiescer>,
    idle: Arc<Idle>,
    free_space: Arc<Semaphore>,
}

impl Notifier {
    /// Makes a notifier for names.
    pub(crate) fn new(invalidator: &Invalidator, quiescer: Arc<Quiescer>) -> Notifier {
        let device = invalidator.device();
        let cache_user = invalidator.cache_user.clone();
        Notifier {
            thread_name: "pulsar-names",
            idle_max: IDLE_MAX,
            device,
            cache_user,
            quiescer,
            idle: Arc::default(),
            free_space: Arc::new(Semaphore::new(THREADS_MAX)),
        }
    }

    /// Makes a notifier for pages. It keeps its threads, because each write may need one.
    pub(crate) fn for_pages(invalidator: &Invalidator, quiescer: Arc<Quiescer>) -> Notifier {
        Notifier {
            thread_name: "pulsar-pages",
            idle_max: THREADS_MAX,
            ..Notifier::new(invalidator, quiescer)
        }
    }

    /// Makes a notifier for the sizes of files.
    pub(crate) fn for_sizes(invalidator: &Invalidator, quiescer: Arc<Quiescer>) -> Notifier {
        Notifier {
            thread_name: "pulsar-sizes",
            ..Notifier::new(invalidator, quiescer)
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
        // That thread of the notifier (see `start`) does the work, and answers through `done`.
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
        let numbers = self.device.numbers().clone();
        let quiescer = self.quiescer.clone();
        let idle = Arc::downgrade(&self.idle);
        let idle_max = self.idle_max;
        let cache_user = self.cache_user.clone();
        std::thread::Builder::new()
            .name(self.thread_name.to_owned())
            .spawn(move || match use_own_fds(fd) {
                Ok(own) => {
                    let _ = ready.send(Ok(()));
                    serve(
                        &Device::new(own, numbers),
                        &jobs,
                        &quiescer,
                        &idle,
                        idle_max,
                    );
                    drop(cache_user);
                }
                Err(error) => {
                    let _ = ready.send(Err(error));
                }
            })?;
        started.await.map_err(io::Error::other)?.map(|()| thread)
    }
}

fn serve(
    device: &Device,
    jobs: &mpsc::Receiver<Job>,
    quiescer: &Quiescer,
    idle: &Weak<Idle>,
    idle_max: usize,
) {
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
            let has_space = idle.len() < idle_max;
            if has_space {
                idle.push(thread);
            }
        }
    }
}
