//! Measures how many packets the path to a peer loses.
//!
//! The probes are too few for a rate, and the layers' bursts overflow the queues of healthy
//! networks. So a lost packet of theirs only starts a measurement: the node sends evenly spaced
//! datagrams, and QUIC counts those that the peer does not acknowledge. That needs no help from the
//! peer's program. A peer that is busy or frozen acknowledges late, and so loses nothing.
//!
//! The datagrams have a connection of their own, so that they never take the place of a message.
//!
//! Excludes: the rate that follows from the counts (`gauge`).

use super::link::Links;
use super::probe::Path;
use super::{Line, Shared, tls};
use bytes::Bytes;
use cluster::gauge::{BATCH_PACKETS, Batch};
use cluster::ids::NodeId;
use quinn::congestion::{Controller, ControllerFactory};
use std::any::Any;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// A bad cable damages large packets more often than small ones. Each path of QUIC carries this
/// size.
static DATAGRAM: [u8; 1000] = [0; 1000];
/// The datagrams that a connection buffers, in bytes. Nothing reads them, and new ones push the old
/// ones out.
pub(super) const BUFFER_BYTES: usize = 2000;
/// The datagrams in the cluster's time `dead`.
const PACKETS_PER_DEAD: u32 = 150;

/// Measures whenever there are signs of loss, until the transport is gone or the peer was removed.
pub(super) async fn run(shared: Weak<Shared>, node: NodeId, path: Arc<Path>, links: Links) {
    let mut seen = 0;
    loop {
        let began = tokio::time::Instant::now();
        let Some(strong) = shared.upgrade().filter(|shared| shared.has_peer(node)) else {
            return;
        };

        let gap = strong.timing().dead / PACKETS_PER_DEAD;
        let probed = path
            .probed
            .lock()
            .as_ref()
            .map(|connection| connection.stats().path);
        let lost = probed.map_or(0, |stats| stats.lost_packets);
        let has_lost = std::mem::replace(&mut seen, lost) != lost && lost > 0;
        let must_measure = has_lost || path.gauge.lock().is_in_doubt();
        let connection = if must_measure {
            strong.connect(node, Line::Gauge).await.ok()
        } else {
            None
        };

        drop(strong);
        let batch = match connection {
            Some(connection) => {
                send_batch(
                    &connection,
                    gap,
                    probed.map_or(Duration::MAX, |stats| stats.min_rtt),
                )
                .await
            }
            None => None,
        };
        if batch.is_none() {
            tokio::time::sleep(gap * BATCH_PACKETS).await;
        }

        let bytes = links
            .iter()
            .map(|link| link.written.swap(0, Ordering::Relaxed))
            .sum();
        path.gauge
            .lock()
            .record(batch.unwrap_or_default(), bytes, began.elapsed());
    }
}

/// Returns `None` if the connection ends. `shortest` is the best round trip of an older connection,
/// because this one may have begun when the link was already full.
async fn send_batch(
    connection: &quinn::Connection,
    gap: Duration,
    shortest: Duration,
) -> Option<Batch> {
    let before = connection.stats().path;
    let mut now = before;
    let mut queues = Duration::ZERO;
    for _ in 0..BATCH_PACKETS {
        connection
            .send_datagram(Bytes::from_static(&DATAGRAM))
            .ok()?;
        let queue = now.rtt.saturating_sub(now.min_rtt.min(shortest));
        queues += queue;
        // A slow link must keep its space for the messages.
        tokio::time::sleep(gap.max(queue * 2)).await;
        now = connection.stats().path;
    }

    let sent = now.sent_packets - before.sent_packets;
    let lost = now.lost_packets - before.lost_packets;
    Some(Batch {
        sent,
        lost,
        queue: queues / BATCH_PACKETS,
    })
}

/// The settings of the datagrams' connection.
pub(super) fn transport_config(idle: Duration) -> io::Result<quinn::TransportConfig> {
    let mut config = tls::transport_config(idle)?;
    config
        .mtu_discovery_config(None)
        .initial_mtu(1200)
        .congestion_controller_factory(Arc::new(FixedWindow));
    Ok(config)
}

/// The usual window shrinks with each loss, so the worst paths would take longest to measure.
/// `send_batch` limits the rate.
#[derive(Clone, Copy)]
struct FixedWindow;

impl Controller for FixedWindow {
    fn on_congestion_event(
        &mut self,
        _now: Instant,
        _sent: Instant,
        _is_persistent: bool,
        _lost_bytes: u64,
    ) {
    }

    fn on_mtu_update(&mut self, _mtu: u16) {}

    fn window(&self) -> u64 {
        u64::from(BATCH_PACKETS) * DATAGRAM.len() as u64
    }

    fn initial_window(&self) -> u64 {
        self.window()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(*self)
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

impl ControllerFactory for FixedWindow {
    fn build(self: Arc<Self>, _now: Instant, _mtu: u16) -> Box<dyn Controller> {
        Box::new(*self)
    }
}
