//! The calls of this node that wait for another node's reply. Each protocol encodes its own
//! messages, and decides when it repeats a call.
//!
//! Invariants:
//! - A call has a number above 0, which this process never uses again. So a late reply matches no
//!   other call.
//! - A call gets at most one result: the reply of the one whom it asked, or `None` if it fails.
//! - No lock is held while a caller gets its result, or is dropped. So the caller may begin another
//!   call then.

use parking_lot::Mutex;
use std::collections::btree_map::{BTreeMap, Entry};
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::sync::oneshot;

/// Gets the reply, or `None` if the call has failed.
pub type OnReply<R> = Box<dyn FnOnce(Option<R>) + Send>;

/// The waiting calls of one protocol. `K` says who may reply, and `R` is the reply.
pub struct Calls<K, R>(Mutex<Waiting<K, R>>);

struct Waiting<K, R> {
    last: u64,
    calls: BTreeMap<u64, (K, OnReply<R>)>,
}

impl<K, R> Default for Calls<K, R> {
    fn default() -> Self {
        Calls(Mutex::new(Waiting {
            last: 0,
            calls: BTreeMap::new(),
        }))
    }
}

impl<K: PartialEq, R: Send + 'static> Calls<K, R> {
    /// Registers a call, and returns the number for its request.
    pub fn expect(&self, asked: K, on_reply: OnReply<R>) -> u64 {
        let Waiting { last, calls } = &mut *self.0.lock();
        *last += 1;
        calls.insert(*last, (asked, on_reply));
        *last
    }

    /// Like `expect`, for a caller that awaits the result.
    pub fn begin(&self, asked: K) -> Call<'_, K, R> {
        let (sender, result) = oneshot::channel();
        Call {
            number: self.expect(asked, Box::new(move |reply| drop(sender.send(reply)))),
            calls: self,
            result,
        }
    }

    /// Passes a reply to its call, if that still waits and has asked this sender.
    pub fn replied(&self, number: u64, from: K, reply: R) {
        let (_, on_reply) = match self.0.lock().calls.entry(number) {
            Entry::Occupied(call) if call.get().0 == from => call.remove(),
            _ => return,
        };
        on_reply(Some(reply));
    }

    /// Fails the calls whose replies cannot come, oldest first.
    pub fn fail(&self, is_lost: impl Fn(&K) -> bool) {
        let lost: BTreeMap<_, _>;
        let mut waiting = self.0.lock();
        (lost, waiting.calls) = std::mem::take(&mut waiting.calls)
            .into_iter()
            .partition(|(_, (asked, _))| is_lost(asked));
        drop(waiting);
        for (_, on_reply) in lost.into_values() {
            on_reply(None);
        }
    }

    /// Drops all calls, with everything that they hold.
    pub fn close(&self) {
        let calls = std::mem::take(&mut self.0.lock().calls);
        drop(calls);
    }

    /// The number of calls that wait.
    pub fn waiting(&self) -> usize {
        self.0.lock().calls.len()
    }
}

/// The future result of a call. When it is dropped, the call no longer waits.
pub struct Call<'a, K, R> {
    /// The number for the request.
    pub number: u64,
    calls: &'a Calls<K, R>,
    result: oneshot::Receiver<Option<R>>,
}

impl<K, R> Call<'_, K, R> {
    /// Whether the call has no result yet.
    pub fn is_waiting(&self) -> bool {
        self.calls.0.lock().calls.contains_key(&self.number)
    }
}

impl<K, R> Future for Call<'_, K, R> {
    type Output = Option<R>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<R>> {
        Pin::new(&mut self.result)
            .poll(context)
            .map(|result| result.ok().flatten())
    }
}

impl<K, R> Drop for Call<'_, K, R> {
    fn drop(&mut self) {
        self.calls.0.lock().calls.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_asked_node_ends_a_call() {
        let calls = Calls::default();
        let [answered, lost, dropped] = [1, 2, 1].map(|node| calls.begin(node));
        calls.replied(answered.number, 2, "of another node");
        calls.fail(|node| *node == 2);
        assert!(answered.is_waiting() && !lost.is_waiting());

        calls.replied(lost.number, 2, "too late");
        for reply in ["first", "second"] {
            calls.replied(answered.number, 1, reply);
        }
        assert_eq!(
            (answered.await, lost.await, calls.waiting()),
            (Some("first"), None, 1)
        );
        drop(dropped);
        assert_eq!(calls.waiting(), 0);
    }
}
