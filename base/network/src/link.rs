//! The sending half of the transport. Each pair of peer and channel has a link: a bounded queue,
//! and a task that writes it to a stream. This node also has links to itself, without streams.
//!
//! The links to one peer share a connection. `Membership` has its own, because heartbeats must
//! never wait behind bulk data.
//!
//! Invariants:
//! - If a message cannot be sent, the session ends, its queue is emptied, and the channel's
//!   receiver is notified.
//! - Then a new session starts on a new stream as soon as the peer can be reached, even without a
//!   new message. The peer may be waiting for a lost message, and may not know of any session whose
//!   end would notify it.

use super::bulk::Bulk;
use super::frame::{Hello, encode};
use super::{Line, Shared, channel_index, mtu, started};
use cluster::ids::NodeId;
use cluster::shell::meters;
use cluster::transport::{Channel, Message, Peer, Receipt};
use std::collections::VecDeque;
use std::io;
use std::sync::Weak;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Administrators may filter the log by this name, so it does not follow the module's path.
const LOG_TARGET: &str = "cluster::shell::transport::link";

/// The maximum number of bytes that can wait in one link. The window of the mirror layer keeps bulk
/// data far below it.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// The maximum number of messages that can wait in one link.
const QUEUE_MESSAGES_MAX: usize = 65_536;
/// The number of bytes after which a call writes no further messages to the stream.
const BATCH_BYTES: usize = 1 << 20;
/// A network counts as slow once a batch has taken this long.
const BATCH_SLOW: Duration = Duration::from_millis(100);
/// The pause before a session that starts only to report a loss. It grows while there are no
/// messages to send.
const TELL_AFTER: Duration = Duration::from_millis(200);
const TELL_AFTER_MAX: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Queue {
    messages: VecDeque<(Message, Receipt)>,
    bytes: usize,
}

/// The queue for one channel of one peer.
#[derive(Default)]
pub(super) struct Link {
    queue: parking_lot::Mutex<Queue>,
    wake: Notify,
    overflowed: AtomicBool,
    /// Grows while a slow network takes the parts of a batch.
    pub(super) strides: AtomicU64,
    /// The bytes that streams have taken since `measure` last looked.
    pub(super) written: AtomicU64,
    /// Whether the session uses QUIC because the path drops the large packets of TCP.
    pub(super) is_narrow: AtomicBool,
}

impl Link {
    /// Makes the task check whether its peer still exists.
    pub(super) fn stir(&self) {
        self.wake.notify_one();
    }

    /// Queues a message, or marks the session as broken if the peer does not keep up.
    pub(super) fn push(&self, message: Message, receipt: Receipt) {
        {
            let mut q = self.queue.lock();
            if q.bytes + message.len() > QUEUE_BYTES_MAX || q.messages.len() >= QUEUE_MESSAGES_MAX {
                self.overflowed.store(true, Ordering::Release);
            } else {
                q.bytes += message.len();
                q.messages.push_back((message, receipt));
            }
        }
        self.wake.notify_one();
    }

    /// Drops all waiting messages. Returns whether there were any.
    fn clear(&self) -> bool {
        let queue = std::mem::take(&mut *self.queue.lock());
        let overflowed = self.overflowed.swap(false, Ordering::AcqRel);
        overflowed || !queue.messages.is_empty()
    }

    fn is_empty(&self) -> bool {
        self.queue.lock().messages.is_empty() && !self.overflowed.load(Ordering::Acquire)
    }

    /// Takes the chunks of the next messages from the queue, with their receipts.
    fn take(&self, channel: Channel) -> io::Result<(Vec<bytes::Bytes>, Vec<Receipt>)> {
        let mut chunks = Vec::new();
        let mut receipts = Vec::new();
        let mut bytes = 0;
        let mut q = self.queue.lock();
        while bytes < BATCH_BYTES {
            let Some((m, receipt)) = q.messages.pop_front() else {
                break;
            };
            bytes += m.len();
            q.bytes -= m.len();
            chunks.extend(encode(channel, m)?);
            receipts.push(receipt);
        }

        Ok((chunks, receipts))
    }
}

impl Link {
    /// Waits for messages of this node to itself, and returns all of them. Returns `None` if there
    /// were too many and they are lost.
    async fn next(&self) -> Option<VecDeque<(Message, Receipt)>> {
        loop {
            if self.overflowed.load(Ordering::Acquire) {
                self.clear();
                return None;
            }
            let messages = std::mem::take(&mut *self.queue.lock()).messages;
            if !messages.is_empty() {
                return Some(messages);
            }
            self.wake.notified().await;
        }
    }
}

/// Delivers the messages that this node sends to itself.
pub(super) async fn deliver_locally(
    shared: Weak<Shared>,
    channel: Channel,
    link: std::sync::Arc<Link>,
) {
    loop {
        let messages = link.next().await;
        let Some(shared) = shared.upgrade() else {
            return;
        };

        let Some(messages) = messages else {
            tracing::warn!(
                target: LOG_TARGET,
                ?channel,
                "too many messages from this node to itself are waiting; they are dropped, as \
                 when a session ends"
            );
            shared.session_ended(shared.me, channel);
            continue;
        };

        let from = Peer {
            node: shared.me,
            incarnation: *shared.incarnation.borrow(),
            session: 0,
        };
        let mut receivers = shared.receivers.subscribe();
        drop(shared);

        for (message, _receipt) in messages {
            let Some(receiver) = started(&mut receivers, channel).await else {
                return;
            };
            receiver.receive(from, message);
        }
    }
}

/// Writes a link to streams until the transport is gone or the peer was removed.
pub(super) async fn run(
    shared: Weak<Shared>,
    node: NodeId,
    channel: Channel,
    link: std::sync::Arc<Link>,
) {
    // The number of sessions and attempts that may have lost messages.
    let mut losses = 0;
    let mut pause = TELL_AFTER;
    let mut tcp = true;
    loop {
        while link.is_empty() {
            if losses > 0 {
                let _ = tokio::time::timeout(pause, link.wake.notified()).await;
                break;
            }
            link.wake.notified().await;
            if !shared.upgrade().is_some_and(|shared| shared.has_peer(node)) {
                return;
            }
        }

        pause = if link.is_empty() {
            (pause * 2).min(TELL_AFTER_MAX)
        } else {
            TELL_AFTER
        };

        let Some(connecting) = shared.upgrade().filter(|shared| shared.has_peer(node)) else {
            return;
        };

        let result = connecting.connect(node, Line::of(channel)).await;
        drop(connecting);
        let (why, connection) = match result {
            Ok(connection) => (
                session(&shared, &connection, (node, channel), tcp, &link, losses).await,
                Some(connection),
            ),
            Err(e) => (e, None),
        };
        let Some(shared) = shared.upgrade() else {
            return;
        };

        let began = connection.is_some();
        // The peer answers over QUIC, so large segments are evidently dropped in transit. That
        // happens if a switch does not allow jumbo frames.
        tcp = !(began && why.kind() == io::ErrorKind::TimedOut);
        if !tcp {
            tracing::warn!(
                target: LOG_TARGET,
                peer = %node,
                "data over TCP does not arrive, and goes over QUIC now; check the MTU of the \
                 network"
            );
        }

        if let Some(connection) = &connection {
            shared.note_end(connection);
        }
        tracing::debug!(target: LOG_TARGET, peer = %node, ?channel, "the session is over: {why}");
        if link.clear() || began {
            losses += 1;
            shared.session_ended(node, channel);
        }
    }
}

fn is_bulk(channel: Channel) -> bool {
    matches!(channel, Channel::Mirror | Channel::Call)
}

/// The stream of a session.
enum Stream {
    Quic(quinn::SendStream),
    Bulk(Bulk),
}

impl Stream {
    async fn open(
        shared: &Weak<Shared>,
        connection: &quinn::Connection,
        node: NodeId,
        channel: Channel,
        tcp: bool,
    ) -> io::Result<Stream> {
        if tcp
            && is_bulk(channel)
            && let Some(shared) = shared.upgrade()
        {
            match Bulk::connect(&shared, node, connection.remote_address()).await {
                Ok(bulk) => return Ok(Stream::Bulk(bulk)),
                Err(e) => {
                    tracing::debug!(
                        target: LOG_TARGET,
                        peer = %node,
                        "bulk data goes over QUIC, since there is no TCP connection: {e}"
                    )
                }
            }
        }

        let stream = connection.open_uni().await?;
        // Small ordered messages go before bulk data.
        let _ = stream.set_priority(i32::from(!is_bulk(channel)));
        Ok(Stream::Quic(stream))
    }

    async fn write(
        &mut self,
        mut chunks: &mut [bytes::Bytes],
        strides: &AtomicU64,
    ) -> io::Result<()> {
        let began = Instant::now();
        let advanced = || {
            if began.elapsed() >= BATCH_SLOW {
                strides.fetch_add(1, Ordering::Relaxed);
            }
        };
        match self {
            Stream::Quic(stream) => {
                while !chunks.is_empty() {
                    let written = stream.write_chunks(chunks).await?;
                    chunks = &mut chunks[written.chunks..];
                    advanced();
                }
                Ok(())
            }
            Stream::Bulk(bulk) => bulk.write(chunks, advanced).await,
        }
    }

    /// Returns when the peer has stopped reading.
    async fn closed(&mut self) -> io::Error {
        match self {
            Stream::Quic(stream) => io::Error::other(format!(
                "the peer stopped reading: {:?}",
                stream.stopped().await
            )),
            Stream::Bulk(bulk) => bulk.closed().await,
        }
    }

    /// Ends the session for the peer, too. Data that was not sent is lost.
    fn reset(&mut self) {
        if let Stream::Quic(stream) = self {
            let _ = stream.reset(1u32.into());
        }
    }
}

/// Sends messages over one stream until an error occurs, and returns the error.
async fn session(
    shared: &Weak<Shared>,
    connection: &quinn::Connection,
    (node, channel): (NodeId, Channel),
    tcp: bool,
    link: &Link,
    number: u64,
) -> io::Error {
    let opened = tokio::select! {
        biased;
        e = connection.closed() => return io::Error::other(e),
        opened = Stream::open(shared, connection, node, channel, tcp) => opened,
    };
    let mut stream = match opened {
        Ok(s) => s,
        Err(e) => return e,
    };

    let has_fallen_back = is_bulk(channel) && matches!(stream, Stream::Quic(_));
    let repaired = mtu::until_repaired(connection.remote_address(), &link.is_narrow);
    let why = tokio::select! {
        biased;
        why = send_all(shared, connection, channel, &mut stream, link, number) => why,
        () = repaired, if has_fallen_back => {
            stream.reset();
            io::Error::other("the path carries large packets again, so the data returns to TCP")
        }
    };
    link.is_narrow.store(false, Ordering::Relaxed);
    why
}

/// Writes the hello and then the link's messages, until an error occurs.
async fn send_all(
    shared: &Weak<Shared>,
    connection: &quinn::Connection,
    channel: Channel,
    stream: &mut Stream,
    link: &Link,
    number: u64,
) -> io::Error {
    // The hello carries this node's incarnation at the time when the stream opens.
    let (me, mut incarnation) = match shared.upgrade() {
        Some(s) => (s.me, s.incarnation.subscribe()),
        None => return io::Error::other("the daemon is shutting down"),
    };
    let life = *incarnation.borrow_and_update();

    if let Err(e) = stream
        .write(
            &mut [Hello {
                channel,
                node: me,
                incarnation: life,
                number,
            }
            .encode()],
            &link.strides,
        )
        .await
    {
        return e;
    }

    loop {
        if link.overflowed.load(Ordering::Acquire) {
            stream.reset();
            return io::Error::other("the peer is not keeping up");
        }

        let (mut chunks, _receipts) = match link.take(channel) {
            Ok(c) => c,
            Err(e) => return e,
        };
        if chunks.is_empty() {
            tokio::select! {
                biased;
                e = connection.closed() => return io::Error::other(e),
                _ = incarnation.changed() => {
                    stream.reset();
                    return io::Error::other("this node has a new incarnation");
                }
                e = stream.closed() => return e,
                () = link.wake.notified() => {}
            }
            continue;
        }

        let _sending = meters::SEND.begin();
        let bytes = chunks.iter().map(bytes::Bytes::len).sum();
        meters::SEND.moved(bytes);
        tokio::select! {
            biased;
            e = connection.closed() => return io::Error::other(e),
            written = stream.write(&mut chunks, &link.strides) => if let Err(e) = written {
                return e;
            },
        }
        link.written.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

/// The links of all channels to one peer.
pub(super) type Links = [std::sync::Arc<Link>; Channel::ALL.len()];

pub(super) fn of(links: &Links, channel: Channel) -> &std::sync::Arc<Link> {
    &links[channel_index(channel)]
}
