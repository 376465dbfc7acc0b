//! The requests that could not complete at once, so that the kernel's INTERRUPT finds them.
//!
//! Excludes: mounts that get no INTERRUPT (`caller::polling`).

use crate::requests::handler::Fuse;
use foldhash::HashMap;
use fuser::{Errno, Request, RequestId};
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::watch;

#[derive(Debug, Default)]
pub(crate) struct Waits(Mutex<HashMap<RequestId, watch::Sender<bool>>>);

/// Keeps a request in the table.
#[derive(Debug)]
pub(crate) struct Waiting(Arc<Waits>, RequestId);

impl Drop for Waiting {
    fn drop(&mut self) {
        self.0.0.lock().remove(&self.1);
    }
}

impl Waits {
    pub(crate) fn add(self: &Arc<Self>, request: RequestId) -> Waiting {
        self.0.lock().insert(request, watch::Sender::new(false));
        Waiting(self.clone(), request)
    }

    /// A signal has reached the caller of a request. Returns whether the request is in the table.
    pub(crate) fn interrupt(&self, request: RequestId) -> bool {
        self.0
            .lock()
            .get(&request)
            .map(|signal| signal.send_replace(true))
            .is_some()
    }

    pub(crate) fn is_interrupted(&self, request: RequestId) -> bool {
        self.0
            .lock()
            .get(&request)
            .is_some_and(|signal| *signal.borrow())
    }

    /// Returns when a signal has reached the caller of a request.
    pub(crate) async fn interrupted(&self, request: RequestId) {
        loop {
            let signal = self.0.lock().get(&request).map(watch::Sender::subscribe);
            match signal {
                Some(mut signal) => return drop(signal.wait_for(|interrupted| *interrupted).await),
                // The request is still on its FUSE thread. It enters the table before the next
                // poll.
                None => tokio::task::yield_now().await,
            }
        }
    }
}

impl Fuse {
    pub(crate) fn interrupt(&self, _request: &Request, id: RequestId) -> Result<(), Errno> {
        // The library repeats the call for a request that is still on its FUSE thread.
        if self.context.waits.interrupt(id) {
            Ok(())
        } else {
            Err(Errno::EAGAIN)
        }
    }
}
