//! The requests that could not complete at once, so that the kernel's INTERRUPT finds them.
//!
//! Excludes: mounts that get no INTERRUPT (`caller::polling`).

use foldhash::HashMap;
use fuser::{INodeNo, RequestId};
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::watch;

#[derive(Debug)]
struct Wait {
    interrupted: watch::Sender<bool>,
    /// The directories whose locks the caller holds.
    locked: [Option<INodeNo>; 2],
}

#[derive(Debug, Default)]
pub(crate) struct Waits(Mutex<HashMap<RequestId, Wait>>);

/// Keeps a request in the table.
#[derive(Debug)]
pub(crate) struct Waiting(Arc<Waits>, RequestId);

impl Drop for Waiting {
    fn drop(&mut self) {
        self.0.0.lock().remove(&self.1);
    }
}

impl Waits {
    pub(crate) fn add(self: &Arc<Self>, request: RequestId, locked: [Option<INodeNo>; 2]) -> Waiting {
        self.0.lock().insert(request, Wait { interrupted: watch::Sender::new(false), locked });
        Waiting(self.clone(), request)
    }

    /// A signal has reached the caller of a request. Returns whether the request is in the table.
    pub(crate) fn interrupt(&self, request: RequestId) -> bool {
        self.0.lock().get(&request).map(|wait| wait.interrupted.send_replace(true)).is_some()
    }

    /// Returns when a signal has reached the caller of a request.
    pub(crate) async fn interrupted(&self, request: RequestId) {
        loop {
            let signal = self.0.lock().get(&request).map(|wait| wait.interrupted.subscribe());
            match signal {
                Some(mut signal) => return drop(signal.wait_for(|interrupted| *interrupted).await),
                // The request is still on its FUSE thread. It enters the table before the next poll.
                None => tokio::task::yield_now().await,
            }
        }
    }

    /// Whether the caller of a waiting request holds a directory's lock.
    pub(crate) fn hold_lock_of(&self, directory: INodeNo) -> bool {
        self.0.lock().values().any(|wait| wait.locked.contains(&Some(directory)))
    }
}
