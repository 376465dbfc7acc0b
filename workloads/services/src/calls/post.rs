//! Packs the notes for a node into few messages, and cuts large ones into pieces.

use super::{Calls, Note};
use bytes::{Bytes, BytesMut};
use cluster::{Channel, Message, NodeId, Peer, Receiver, Transport, VecMap};
use node::Node;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use tokio::sync::{Notify, Semaphore};

/// The size of a piece.
const PIECE_BYTES: usize = 1 << 20;
/// The number of pieces that may wait in the transport.
const PIECES_MAX: usize = 8;
/// From this size on, senders keep their notes back. A call that is repeated meanwhile then gets
/// only one answer.
const BACKLOG_BYTES: usize = 4 << 20;
/// An outbox of this size takes no further note.
const OUTBOX_BYTES_MAX: usize = 64 << 20;

/// The encoded notes for one node.
#[derive(Default)]
struct Outbox {
    bytes: Mutex<Vec<u8>>,
    wake: Notify,
}

#[derive(Default)]
pub(super) struct Post(Mutex<VecMap<NodeId, Arc<Outbox>>>);

impl Post {
    /// Whether the outbox for a node surely takes the notes of one more batch.
    pub(super) fn has_space(&self, to: NodeId) -> bool {
        self.0
            .lock()
            .get(&to)
            .is_none_or(|outbox| outbox.bytes.lock().len() < BACKLOG_BYTES)
    }

    pub(super) fn send(&self, node: &Node, to: NodeId, note: Note) {
        let start = || {
            let outbox = Arc::<Outbox>::default();
            node.spawn(outbox.clone().carry(node.cluster().transport(), to));
            outbox
        };
        let outbox = self.0.lock().entry(to).or_insert_with(start).clone();
        let mut bytes = outbox.bytes.lock();
        if bytes.len() < OUTBOX_BYTES_MAX {
            postcard::to_extend(&note, &mut *bytes).expect("a vector takes any value");
        }
        drop(bytes);
        outbox.wake.notify_one();
    }
}

impl Outbox {
    /// The head of each message has the offset of its piece, and the length of the whole.
    async fn carry(self: Arc<Self>, transport: Arc<dyn Transport>, to: NodeId) {
        let window = Arc::new(Semaphore::new(PIECES_MAX));
        loop {
            self.wake.notified().await;
            // The other tasks that are ready add their notes meanwhile.
            tokio::task::yield_now().await;
            let whole = Bytes::from(std::mem::take(&mut *self.bytes.lock()));
            for (offset, piece) in (0..).step_by(PIECE_BYTES).zip(whole.chunks(PIECE_BYTES)) {
                let head = postcard::to_vec::<(usize, usize)>(&(offset, whole.len()))
                    .expect("a vector takes any value");
                let message = Message {
                    head: head.into(),
                    parts: vec![whole.slice_ref(piece)],
                };
                transport.send_counted(
                    to,
                    Channel::Call,
                    message,
                    Box::new(window.clone().acquire_owned().await),
                );
            }
        }
    }
}

struct Inbox {
    calls: Weak<Calls>,
    /// The pieces so far, by their sender and its session.
    pieces: Mutex<VecMap<NodeId, (u64, BytesMut)>>,
}

pub(super) fn listen(calls: &Arc<Calls>) {
    let inbox = Inbox {
        calls: Arc::downgrade(calls),
        pieces: Mutex::default(),
    };
    calls
        .node
        .cluster()
        .transport()
        .register(Channel::Call, Arc::new(inbox));
}

impl Inbox {
    /// Returns the whole after its last piece. A lost piece loses the whole.
    fn assemble(&self, from: Peer, mut message: Message) -> Option<Bytes> {
        let (offset, length) = postcard::from_bytes::<(usize, usize)>(&message.head).ok()?;
        let piece = message.parts.pop()?;
        let mut pieces = self.pieces.lock();
        let before = pieces
            .remove(&from.node)
            .filter(|(session, bytes)| (*session, bytes.len()) == (from.session, offset));
        let mut whole = match before {
            Some((_, bytes)) => bytes,
            None if piece.len() == length => return Some(piece),
            None => (offset == 0).then(BytesMut::new)?,
        };

        whole.extend_from_slice(&piece);
        if whole.len() < length {
            pieces.insert(from.node, (from.session, whole));
            return None;
        }
        Some(whole.freeze())
    }
}

impl Receiver for Inbox {
    fn receive(&self, from: Peer, message: Message) {
        let Some((calls, whole)) = self.calls.upgrade().zip(self.assemble(from, message)) else {
            return;
        };
        let mut rest = &whole[..];
        while let Ok((note, after)) = postcard::take_from_bytes(rest) {
            calls.receive(note);
            rest = after;
        }
    }

    fn session_ended(&self, node: NodeId) {
        if let Some(calls) = self.calls.upgrade() {
            calls.session_ended(node);
        }
    }
}
