//! Carries claims to empty space from the topics that lack it to the one that trims, which lies
//! above them.

use cluster::FsId;
use tokio::sync::{Mutex, mpsc, oneshot};

/// The one who lacks space in the pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Claimant {
    /// A program that is about to get `ENOSPC` in this file system.
    Writer(FsId),
    /// An administrator's command that needs space for copies.
    Command,
}

/// A claim whose claimant waits until it is dropped.
pub(crate) struct Claim {
    pub claimant: Claimant,
    _waiter: oneshot::Sender<()>,
}

/// The claims of this node, in their order.
pub(crate) struct SpaceClaims {
    sender: mpsc::Sender<Claim>,
    receiver: Mutex<mpsc::Receiver<Claim>>,
}

impl SpaceClaims {
    pub(crate) fn new() -> SpaceClaims {
        let (sender, receiver) = mpsc::channel(1);
        let receiver = Mutex::new(receiver);
        SpaceClaims { sender, receiver }
    }

    /// Returns when the file systems have given back what they can. The caller must look at the
    /// configuration to learn whether that has helped.
    pub(crate) async fn claim(&self, claimant: Claimant) {
        let (waiter, served) = oneshot::channel();
        let claim = Claim {
            claimant,
            _waiter: waiter,
        };
        if self.sender.send(claim).await.is_ok() {
            let _ = served.await;
        }
    }

    pub(crate) async fn next(&self) -> Option<Claim> {
        self.receiver.lock().await.recv().await
    }
}
