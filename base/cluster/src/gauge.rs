//! Turns counts of lost packets into the rate of loss of one path, in one direction. It also tracks
//! the path's traffic.
//!
//! The sender measures in *batches* of evenly spaced packets. The rate is the mean of the last
//! batches, without the worst one.
//!
//! Invariants:
//! - One short outage causes no rate, because the sender learns of all its lost packets in one
//!   batch.
//! - A full link causes no rate if it delays the packets in a long queue. If its queue is short,
//!   only its traffic reveals it.
//!
//! Excludes: the packets (`network`), and the reaction to a lossy path (`consensus`).

use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::Duration;

/// The number of packets in one batch.
pub const BATCH_PACKETS: u32 = 32;
/// The batches that count. Chance alone must never turn a loss of 15 % into [`PacketLoss::SEVERE`].
const BATCHES: usize = 8;
/// A round trip that takes this much longer than the shortest one has waited in a queue.
const QUEUE_MIN: Duration = Duration::from_millis(30);
/// A batch that has lost this much calls for another one.
const DOUBTFUL: PacketLoss = PacketLoss(5);

/// The percentage of the packets that a path loses.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct PacketLoss(pub u8);

impl PacketLoss {
    /// From this rate on, `status` names the path.
    pub const NOTABLE: PacketLoss = PacketLoss(10);
    /// From this rate on, the path counts against its two nodes.
    pub const HIGH: PacketLoss = PacketLoss(20);
    /// From this rate on, the cluster works better without one of the two nodes.
    pub const SEVERE: PacketLoss = PacketLoss(30);
}

impl fmt::Display for PacketLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} %", self.0)
    }
}

/// The recent rates of one path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rates {
    /// The packets that the peer has missed.
    pub loss: PacketLoss,
    /// The messages that the path has carried, in kilobytes each second.
    pub kb_per_s: u32,
}

/// The counts of one batch.
#[derive(Clone, Copy, Debug, Default)]
pub struct Batch {
    /// The packets that the sender has sent.
    pub sent: u64,
    /// The packets that it has found to be lost meanwhile. It may have sent them earlier.
    pub lost: u64,
    /// The mean time by which the round trips exceeded the shortest one.
    pub queue: Duration,
}

/// The last batches of one path, the newest first.
#[derive(Clone, Copy, Debug, Default)]
pub struct Gauge([Rates; BATCHES]);

impl Gauge {
    /// Adds a batch. An empty one stands for a time without signs of loss. The path has carried
    /// `bytes` of messages in that `time`.
    pub fn record(&mut self, batch: Batch, bytes: u64, time: Duration) {
        let lost = if batch.queue < QUEUE_MIN {
            batch.lost.min(batch.sent)
        } else {
            0
        };
        self.0.rotate_right(1);
        let kb_per_s =
            u32::try_from(u128::from(bytes) / time.as_millis().max(1)).unwrap_or(u32::MAX);
        self.0[0] = Rates {
            loss: PacketLoss((lost * 100 / batch.sent.max(1)) as u8),
            kb_per_s,
        };
    }

    /// The present rates.
    #[must_use]
    pub fn rates(&self) -> Rates {
        Rates {
            loss: self.loss(),
            kb_per_s: self
                .0
                .iter()
                .map(|rates| rates.kb_per_s / BATCHES as u32)
                .sum(),
        }
    }

    fn loss(&self) -> PacketLoss {
        let rates = self.0.iter().map(|rates| usize::from(rates.loss.0));
        PacketLoss(
            ((rates.clone().sum::<usize>() - rates.max().unwrap_or(0)) / (BATCHES - 1)) as u8,
        )
    }

    /// Whether the sender must go on measuring, even if its other traffic loses nothing.
    #[must_use]
    pub fn is_in_doubt(&self) -> bool {
        self.0[0].loss >= DOUBTFUL || self.loss() >= PacketLoss::NOTABLE
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Rng;

    /// The rates after each of many batches on a path with this loss and this queue.
    fn rates(percent: u64, queue_ms: u64, batches: usize) -> Vec<PacketLoss> {
        let mut gauge = Gauge::default();
        let mut rng = Rng::new(percent);
        let mut next = || {
            let lost = (0..BATCH_PACKETS).filter(|_| rng.percent(percent)).count() as u64;
            gauge.record(
                Batch {
                    sent: BATCH_PACKETS.into(),
                    lost,
                    queue: Duration::from_millis(queue_ms),
                },
                0,
                Duration::ZERO,
            );
            gauge.loss()
        };
        (0..batches).map(|_| next()).collect()
    }

    /// The batches cover about nine hours.
    #[test]
    fn moderate_loss_never_looks_severe() {
        assert!(
            rates(15, 0, 50_000)
                .iter()
                .all(|loss| *loss < PacketLoss::SEVERE)
        );
    }

    #[test]
    fn heavy_loss_shows_soon_and_steadily() {
        let rates = rates(40, 0, 5000);
        assert!(
            rates[BATCHES] >= PacketLoss::SEVERE
                && rates[BATCHES..]
                    .iter()
                    .all(|loss| *loss >= PacketLoss::HIGH)
        );
    }

    #[test]
    fn a_full_link_is_not_lossy() {
        assert!(rates(60, 50, 20).iter().all(|loss| *loss == PacketLoss(0)));
    }

    #[test]
    fn one_outage_is_no_loss() {
        let mut gauge = Gauge::default();
        gauge.record(
            Batch {
                sent: 32,
                lost: 150,
                queue: Duration::ZERO,
            },
            0,
            Duration::ZERO,
        );

        assert!(gauge.is_in_doubt() && gauge.loss() == PacketLoss(0));
        gauge.record(Batch::default(), 8_000_000, Duration::from_secs(2));
        assert!(
            !gauge.is_in_doubt()
                && gauge.rates()
                    == Rates {
                        loss: PacketLoss(0),
                        kb_per_s: 500
                    }
        );
    }
}
