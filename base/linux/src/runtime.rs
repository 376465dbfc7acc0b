//! Starts a tokio runtime that survives a shortage of threads.
//!
//! `spawn_blocking` and `block_in_place` panic if the kernel refuses a thread while tokio's pool
//! for blocking work has none. If the pool has any thread, they queue the work instead.
//!
//! Invariant: one thread stays in that pool for as long as the runtime exists.

use std::io::{self, Write};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};

/// How often the pool gets an empty job. tokio ends a thread that has been idle for ten seconds.
const NUDGE_PERIOD: Duration = Duration::from_secs(2);

/// A runtime with one thread for each processor. See [`single_threaded`] for its errors.
pub fn multi_threaded(thread_name: &str) -> io::Result<Runtime> {
    start(Builder::new_multi_thread().thread_name(thread_name))
}

/// A runtime whose tasks run on the calling thread. Call this before other threads start.
///
/// # Errors
/// If it gets no descriptors. If it gets no threads, the process says so and exits with code 1.
pub fn single_threaded() -> io::Result<Runtime> {
    start(&mut Builder::new_current_thread())
}

fn start(builder: &mut Builder) -> io::Result<Runtime> {
    // tokio reports a refused first thread only by a panic, whose unwinding would wait forever for
    // the threads that have started.
    let usual_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(|panic| {
        let why = panic.payload().downcast_ref::<String>();
        let _ = writeln!(
            io::stderr(),
            "pulsar: cannot start: {}; see the limits TasksMax and kernel.pid_max",
            why.map_or("no thread", String::as_str)
        );
        std::process::exit(1);
    }));

    let runtime = builder.enable_all().build().inspect(reserve_thread);
    std::panic::set_hook(usual_hook);
    runtime
}

/// Occupies one thread of the pool. Its empty jobs keep a second one ready for real work. After a
/// shortage, they also make tokio start a thread for the work that has queued up.
fn reserve_thread(runtime: &Runtime) {
    let (is_running, has_ended) = mpsc::channel::<()>();
    // The runtime drops its tasks before it waits for its pool.
    runtime.spawn(async move {
        let _is_running = is_running;
        std::future::pending::<()>().await;
    });

    let handle = runtime.handle().clone();
    runtime.spawn_blocking(move || {
        loop {
            handle.spawn_blocking(|| {});
            if has_ended.recv_timeout(NUDGE_PERIOD) != Err(RecvTimeoutError::Timeout) {
                return;
            }
        }
    });
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_reserved_thread_ends_with_its_runtime() {
        let runtimes = [super::single_threaded(), super::multi_threaded("test")];
        for runtime in runtimes.map(Result::unwrap) {
            let answer = runtime.block_on(runtime.spawn_blocking(|| 7));
            assert_eq!(answer.unwrap(), 7);
        }
    }
}
