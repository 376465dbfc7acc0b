//! Limits the connections of a server, so that idle clients cannot keep others out.
//!
//! Invariant: a client loses its ticket only while another one waits for a ticket, and only if it
//! keeps the server waiting.

use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

/// How long a client may keep a full server waiting. A burst of prompt clients therefore only
/// queues.
const GRACE: Duration = Duration::from_millis(100);

/// The tickets of one server.
pub(crate) struct ConnectionLimit {
    free: Arc<Semaphore>,
    /// Whether a client waits for a ticket.
    is_crowded: watch::Sender<bool>,
}

/// The right to one connection.
pub(crate) struct Ticket {
    _permit: Option<OwnedSemaphorePermit>,
    is_crowded: watch::Receiver<bool>,
}

impl ConnectionLimit {
    pub(crate) fn new(count: usize) -> ConnectionLimit {
        ConnectionLimit {
            free: Arc::new(Semaphore::new(count)),
            is_crowded: watch::Sender::new(false),
        }
    }

    /// Waits for a ticket for a client that has connected.
    pub(crate) async fn take(&mut self) -> Ticket {
        if self.free.available_permits() == 0 {
            self.is_crowded.send_replace(true);
        }
        // Nothing closes the semaphore.
        let permit = self.free.clone().acquire_owned().await.ok();
        self.is_crowded.send_if_modified(std::mem::take);
        Ticket {
            _permit: permit,
            is_crowded: self.is_crowded.subscribe(),
        }
    }
}

impl Ticket {
    /// Runs a step that waits for the client. Fails if another client needs the ticket meanwhile.
    pub(crate) async fn wait_for_client<T>(
        &mut self,
        step: impl Future<Output = T>,
    ) -> io::Result<T> {
        let is_needed = async {
            tokio::time::sleep(GRACE).await;
            self.is_crowded
                .wait_for(|is_crowded| *is_crowded)
                .await
                .is_ok()
        };
        tokio::select! {
            biased;
            done = step => Ok(done),
            true = is_needed => Err(io::ErrorKind::TimedOut.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::{sleep, timeout};

    #[tokio::test(start_paused = true)]
    async fn only_idle_clients_lose_their_tickets() {
        let mut connection_limit = ConnectionLimit::new(2);
        let _busy = connection_limit.take().await;
        let mut idle = connection_limit.take().await;
        let idle =
            tokio::spawn(async move { idle.wait_for_client(std::future::pending::<()>()).await });
        sleep(10 * GRACE).await;
        assert!(!idle.is_finished(), "nobody needs its ticket");

        let mut prompt = timeout(GRACE, connection_limit.take()).await.unwrap();
        assert!(idle.await.unwrap().is_err());
        let (served, next) = tokio::join!(
            prompt.wait_for_client(sleep(GRACE / 2)),
            timeout(10 * GRACE, connection_limit.take())
        );
        assert!(served.is_ok() && next.is_err());
    }
}
