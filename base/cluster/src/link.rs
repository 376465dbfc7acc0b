//! Reliable, ordered messages to one other node, over sessions that may break.
//!
//! Invariants:
//! - A message is delivered once, in the order of sending, as long as both incarnations last. At
//!   delivery, the epochs of sender and receiver are equal.
//! - Unacknowledged messages are sent again: after a session has ended, in a new epoch, and when
//!   the acknowledgement is late.
//!
//! Excludes: the meaning of messages, the check of epochs, and a bound on the queue. The protocol
//! limits what it has outstanding.

use crate::{Epoch, Incarnation, Instant};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::time::Duration;

/// An envelope is closed after this many encoded bytes.
const ENVELOPE_BYTES: usize = 1 << 20;
/// An acknowledgement is sent at once after this many received messages.
const ACK_EVERY: u64 = 64;
/// Time after which an acknowledgement is late.
const RESEND_AFTER: Duration = Duration::from_secs(1);

/// A message that a link can carry.
pub trait Weighed: Clone {
    /// Estimates the encoded size in bytes, to limit the size of envelopes.
    fn weight(&self) -> usize;
}

/// Messages of one node to another, numbered without gaps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope<M> {
    /// The sender's epoch.
    pub epoch: Epoch,
    /// The sender's logical clock (`Mirrors::clock`).
    pub clock: u64,
    /// The sender's incarnation.
    pub from: Incarnation,
    /// The incarnation of the receiver for which the envelope is meant.
    pub to: Incarnation,
    /// The sender has received all messages up to this number.
    pub ack: u64,
    /// Number of the first message.
    pub first: u64,
    /// The messages, in the order of sending.
    pub messages: Vec<M>,
}

/// The messages between this node and one other, in both directions.
#[derive(Clone, Debug)]
pub struct Link<M> {
    /// The other node's incarnation.
    pub incarnation: Incarnation,
    next: u64,
    unacked: VecDeque<(u64, M)>,
    /// Messages below this number have been sent in the current session, as far as this node knows.
    sent: u64,
    received: u64,
    acked_to_peer: u64,
    last_sent: Instant,
}

impl<M: Weighed> Link<M> {
    /// Creates a link to an incarnation of a node, to which nothing was sent yet.
    pub fn new(incarnation: Incarnation) -> Self {
        Link {
            incarnation,
            next: 1,
            unacked: VecDeque::new(),
            sent: 1,
            received: 0,
            acked_to_peer: 0,
            last_sent: Instant::default(),
        }
    }

    /// Queues a message.
    pub fn push(&mut self, msg: M) {
        self.unacked.push_back((self.next, msg));
        self.next += 1;
    }

    /// Marks everything unacknowledged to be sent again.
    pub fn resend(&mut self) {
        self.sent = self.unacked.front().map_or(self.next, |(n, _)| *n);
    }

    /// The unacknowledged messages, to blank those that have become meaningless. Their numbers
    /// stay.
    pub fn unacked(&mut self) -> impl Iterator<Item = &mut M> {
        self.unacked.iter_mut().map(|(_, msg)| msg)
    }

    /// Marks late messages to be sent again. Returns whether an envelope must be made even if it is
    /// empty.
    pub fn tick(&mut self, now: Instant) -> bool {
        if !self.unacked.is_empty() && now.since(self.last_sent) >= RESEND_AFTER {
            self.resend();
        }
        self.acked_to_peer < self.received
    }

    /// Makes envelopes with the messages that were not sent yet. Makes an empty one if an
    /// acknowledgement is due, or if `ack` asks for it.
    pub fn envelopes(
        &mut self,
        now: Instant,
        epoch: Epoch,
        from: Incarnation,
        ack: bool,
        out: &mut Vec<Envelope<M>>,
    ) {
        let start = self.unacked.partition_point(|(n, _)| *n < self.sent);
        let mut envelope = |first: u64, messages: Vec<M>, received: u64| {
            out.push(Envelope {
                epoch,
                clock: 0,
                from,
                to: self.incarnation,
                ack: received,
                first,
                messages,
            });
        };

        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut first = 0;
        for (n, msg) in self.unacked.iter().skip(start) {
            if batch.is_empty() {
                first = *n;
            }
            bytes += msg.weight();
            batch.push(msg.clone());
            if bytes >= ENVELOPE_BYTES {
                envelope(first, std::mem::take(&mut batch), self.received);
                bytes = 0;
            }
        }

        let due = self.received - self.acked_to_peer >= ACK_EVERY
            || (ack && self.acked_to_peer < self.received);
        let sent_any = start < self.unacked.len();
        if !batch.is_empty() || (due && !sent_any) {
            envelope(first, batch, self.received);
        }

        if sent_any || due {
            self.acked_to_peer = self.received;
        }
        if sent_any {
            self.sent = self.next;
            self.last_sent = now;
        }
    }

    /// Accepts an envelope of the right epoch and incarnations. Returns the messages that are new,
    /// in order.
    pub fn receive(&mut self, envelope: Envelope<M>) -> Vec<M> {
        while self
            .unacked
            .front()
            .is_some_and(|(n, _)| *n <= envelope.ack)
        {
            self.unacked.pop_front();
        }

        let mut fresh = Vec::new();
        for (n, msg) in (envelope.first..=u64::MAX).zip(envelope.messages) {
            if n == self.received + 1 {
                self.received = n;
                fresh.push(msg);
            } else if n <= self.received {
                // Acknowledge it again.
                self.acked_to_peer = self.acked_to_peer.min(self.received.saturating_sub(1));
            }
            // A gap means that a session has broken in between. The sender will send everything
            // again.
        }

        fresh
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::prng::Prng;

    impl Weighed for u32 {
        fn weight(&self) -> usize {
            4
        }
    }

    #[test]
    fn each_message_arrives_once_in_order() {
        let mut a = Link::new(Incarnation(1));
        let mut b = Link::<u32>::new(Incarnation(1));
        let mut rng = Prng::new(12345);
        let mut got = Vec::new();
        let mut sent = 0u32;
        for step in 0..2000u64 {
            let pick = rng.below(10);
            let now = Instant(step * 100_000_000);
            if pick < 4 && step < 1500 {
                sent += 1;
                a.push(sent);
            }

            if pick == 4 {
                a.resend();
            }

            let ack = a.tick(now);
            let mut out = Vec::new();
            a.envelopes(now, Epoch(1), Incarnation(1), ack, &mut out);
            for e in out {
                if pick != 5 || step > 1500 {
                    got.extend(b.receive(e));
                }
            }

            let ack = b.tick(now);
            let mut out = Vec::new();
            b.envelopes(now, Epoch(1), Incarnation(1), ack, &mut out);
            for e in out {
                if pick != 6 {
                    a.receive(e);
                }
            }
        }

        assert_eq!(got, (1..=sent).collect::<Vec<_>>());
        assert!(a.unacked.is_empty());
    }

    #[test]
    fn links_survive_the_highest_message_number() {
        let from = Incarnation(1);
        let to = Incarnation(1);
        let envelope = Envelope {
            epoch: Epoch(1),
            clock: 0,
            from,
            to,
            ack: 0,
            first: u64::MAX,
            messages: vec![1u32; 3],
        };
        assert_eq!(Link::new(from).receive(envelope), []);
    }
}
