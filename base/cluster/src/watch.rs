//! A shared value, and a notification of each change. It is like `tokio::sync::watch`, but waiters
//! wake in the order in which they arrived.
//!
//! tokio spreads its waiters over several lists at random, and no seed controls that. In a
//! simulated cluster the layers would learn of a new epoch in a different order in every run, and
//! no seed would replay.
//!
//! Invariants: a receiver sees the newest value, and may skip older ones. After `changed` it sees a
//! newer value than before. No waiter misses a change.
//!
//! Excludes: backpressure, and a queue of past values.

use parking_lot::{MappedRwLockReadGuard, RwLock, RwLockReadGuard};
use std::sync::Arc;
use tokio::sync::Notify;

struct Shared<T> {
    state: RwLock<State<T>>,
    wake: Notify,
}

struct State<T> {
    value: T,
    /// Grows with each change.
    version: u64,
    /// Whether the sender was dropped.
    closed: bool,
}

/// Changes the value. When the sender is dropped, the receivers learn that no more changes can
/// come.
pub struct Sender<T> {
    shared: Arc<Shared<T>>,
}

/// Reads the value. A clone has seen the same values as the original.
pub struct Receiver<T> {
    shared: Arc<Shared<T>>,
    seen: u64,
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Receiver {
            shared: Arc::clone(&self.shared),
            seen: self.seen,
        }
    }
}

/// The sender was dropped, so no change can come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the sender of changes was dropped")]
pub struct Closed;

/// A reference to the value, which cannot change while this exists. Hold it only for a moment, and
/// never across an `await`.
pub type Ref<'a, T> = MappedRwLockReadGuard<'a, T>;

/// Creates a sender and a receiver.
pub fn channel<T>(value: T) -> (Sender<T>, Receiver<T>) {
    let sender = Sender::new(value);
    let receiver = sender.subscribe();
    (sender, receiver)
}

impl<T> Sender<T> {
    /// Creates a sender with an initial value.
    pub fn new(value: T) -> Self {
        let state = RwLock::new(State {
            value,
            version: 0,
            closed: false,
        });
        Sender {
            shared: Arc::new(Shared {
                state,
                wake: Notify::new(),
            }),
        }
    }

    /// A receiver that has seen the current value.
    pub fn subscribe(&self) -> Receiver<T> {
        let seen = self.shared.state.read().version;
        Receiver {
            shared: Arc::clone(&self.shared),
            seen,
        }
    }

    /// The current value.
    pub fn borrow(&self) -> Ref<'_, T> {
        RwLockReadGuard::map(self.shared.state.read(), |s| &s.value)
    }

    /// Sets the value and wakes all waiters. Returns the old value.
    pub fn send_replace(&self, value: T) -> T {
        let mut old = value;
        self.send_if_modified(|v| {
            std::mem::swap(v, &mut old);
            true
        });
        old
    }

    /// Changes the value and wakes all waiters.
    pub fn send_modify(&self, modify: impl FnOnce(&mut T)) {
        self.send_if_modified(|v| {
            modify(v);
            true
        });
    }

    /// Lets `modify` change the value. If it returns true, all waiters wake.
    pub fn send_if_modified(&self, modify: impl FnOnce(&mut T) -> bool) -> bool {
        {
            let mut state = self.shared.state.write();
            if !modify(&mut state.value) {
                return false;
            }
            state.version += 1;
        }
        self.shared.wake.notify_waiters();
        true
    }
}

impl<T: Default> Default for Sender<T> {
    fn default() -> Self {
        Sender::new(T::default())
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        self.shared.state.write().closed = true;
        self.shared.wake.notify_waiters();
    }
}

impl<T> Receiver<T> {
    /// The current value. Does not mark it as seen.
    pub fn borrow(&self) -> Ref<'_, T> {
        RwLockReadGuard::map(self.shared.state.read(), |s| &s.value)
    }

    /// The current value, which now counts as seen.
    pub fn borrow_and_update(&mut self) -> Ref<'_, T> {
        let state = self.shared.state.read();
        self.seen = state.version;
        RwLockReadGuard::map(state, |s| &s.value)
    }

    /// Waits for an unseen value, which then counts as seen. Can be cancelled.
    ///
    /// # Errors
    /// If the sender was dropped.
    pub async fn changed(&mut self) -> Result<(), Closed> {
        loop {
            // The registration comes before the check, so that a change in between wakes this task.
            let wake = self.shared.wake.notified();
            {
                let state = self.shared.state.read();
                if state.version != self.seen {
                    self.seen = state.version;
                    return Ok(());
                }
                if state.closed {
                    return Err(Closed);
                }
            }

            wake.await;
        }
    }

    /// Waits until the value satisfies the predicate, which it may already do. All values that it
    /// checks count as seen. Can be cancelled.
    ///
    /// # Errors
    /// If the value is not as wanted, and the sender was dropped.
    pub async fn wait_for(&mut self, mut wanted: impl FnMut(&T) -> bool) -> Result<(), Closed> {
        loop {
            let wake = self.shared.wake.notified();
            {
                let state = self.shared.state.read();
                self.seen = state.version;
                if wanted(&state.value) {
                    return Ok(());
                }
                if state.closed {
                    return Err(Closed);
                }
            }
            wake.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;

    #[tokio::test]
    async fn waiters_wake_in_order() {
        // If the order were random, twenty tasks would wake in order once in 10^12 runs.
        let (sender, receiver) = channel(0);
        let order = Arc::new(Mutex::new(Vec::new()));
        let tasks: Vec<_> = (0..20)
            .map(|i| {
                let mut receiver = receiver.clone();
                let order = Arc::clone(&order);
                tokio::spawn(async move {
                    while receiver.changed().await.is_ok() {
                        order.lock().push(i);
                    }
                })
            })
            .collect();

        tokio::task::yield_now().await;
        for round in 1..4 {
            sender.send_replace(round);
            tokio::task::yield_now().await;
            assert_eq!(*order.lock(), (0..20).collect::<Vec<_>>());
            order.lock().clear();
        }

        drop(sender);
        for task in tasks {
            task.await.unwrap();
        }
        assert!(order.lock().is_empty());
    }

    #[tokio::test]
    async fn watchers_see_the_newest_value_once() {
        let (sender, mut receiver) = channel(1);
        assert_eq!(*receiver.borrow_and_update(), 1);
        sender.send_modify(|v| *v += 1);
        assert!(!sender.send_if_modified(|_| false));
        assert_eq!(sender.send_replace(3), 2);
        assert_eq!(receiver.changed().await, Ok(()));
        assert_eq!((*receiver.borrow(), *sender.borrow()), (3, 3));

        let mut late = sender.subscribe();
        drop(sender);
        assert_eq!(receiver.changed().await, Err(Closed));
        assert_eq!(receiver.wait_for(|v| *v == 3).await, Ok(()));
        assert_eq!(receiver.wait_for(|v| *v == 4).await, Err(Closed));
        assert_eq!(
            late.changed().await,
            Err(Closed),
            "a new receiver has seen the current value"
        );
    }

    #[tokio::test]
    async fn a_change_before_closing_is_still_seen() {
        let (sender, mut receiver) = channel(1);
        sender.send_replace(2);
        drop(sender);
        assert_eq!(receiver.changed().await, Ok(()));
        assert_eq!(receiver.changed().await, Err(Closed));
    }
}
