//! Lets a move give up an SSD that hangs, so that the disk continues with its old front.
//!
//! Invariant: a call that the move has given up still runs to its end. So the SSD counts as silent
//! until then, and a failed flush still fails the SSD.

use super::ssd::{Front, Ssd};
use crate::api::BlockDevice;
use bytes::Bytes;
use cluster::BoxFuture;
use std::io;
use std::sync::Arc;
use std::time::Duration;

impl Ssd {
    /// Runs work on this SSD. Returns an error as soon as a call to the SSD exceeds `limit`.
    pub(crate) async fn unless_silent<T: 'static>(
        &self,
        limit: Duration,
        mut work: BoxFuture<'static, io::Result<T>>,
    ) -> io::Result<T> {
        self.require_answers()?;
        let device = Arc::clone(self.device());
        let mut health = device.health();
        tokio::select! {
            biased;
            done = &mut work => return done,
            () = device.look_after(limit) => {}
            _ = health.wait_for(|health| health.is_silent) => {}
        }

        tokio::spawn(async move {
            let answered = async move {
                drop(work.await);
                let _ = health.wait_for(|health| !health.is_silent).await;
            };
            tokio::select! {
                biased;
                () = answered => {}
                () = device.look_after(limit) => {}
            }
        });
        Err(self.silence())
    }
}

/// A new front whose calls fail once its SSD is silent.
pub(super) struct ImpatientFront {
    pub inner: Arc<Front>,
    limit: Duration,
}

impl ImpatientFront {
    pub(super) fn new(front: Front, limit: Duration) -> Arc<ImpatientFront> {
        let inner = Arc::new(front);
        Arc::new(ImpatientFront { inner, limit })
    }

    fn call<T: Send + 'static, F: Future<Output = io::Result<T>> + Send + 'static>(
        &self,
        call: impl FnOnce(Arc<Front>) -> F,
    ) -> BoxFuture<'_, io::Result<T>> {
        let work = Box::pin(call(Arc::clone(&self.inner)));
        Box::pin(self.inner.ssd().unless_silent(self.limit, work))
    }

    /// See [`Front::write_stamp`].
    pub(super) fn write_stamp(&self, at: u64, stamp: u64) -> BoxFuture<'_, io::Result<()>> {
        self.call(|front| async move { front.write_stamp(at, stamp).await })
    }
}

impl BlockDevice for ImpatientFront {
    fn blocks(&self) -> u64 {
        self.inner.blocks()
    }

    fn read(&self, at: u64, count: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        self.call(|front| async move { front.read(at, count).await })
    }

    fn write(&self, at: u64, parts: Vec<Bytes>) -> BoxFuture<'_, io::Result<()>> {
        self.call(|front| async move { front.write(at, parts).await })
    }

    fn flush(&self) -> BoxFuture<'_, io::Result<()>> {
        self.call(|front| async move { front.flush().await })
    }

    fn zero_quickly(&self, at: u64, count: u64) -> BoxFuture<'_, bool> {
        let done = self.call(|front| async move { Ok(front.zero_quickly(at, count).await) });
        Box::pin(async { done.await.unwrap_or(false) })
    }
}
