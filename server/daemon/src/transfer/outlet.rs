//! Writes a stream to its receiver, and shows signs of life while the source has nothing to send.
//!
//! The receiver of a replication gives up after a minute of silence, but a source can wait longer
//! for bad sectors. So the writer holds the last bytes back, and spends them one at a time during a
//! pause. No step could do that, because the receiver knows none for this purpose.
//!
//! Invariant: the bytes of a stream do not depend on its pauses.
//!
//! Excludes: the limit of the rate (`pace`).

use super::Meter;
use crate::control::transfer::READER_GONE;
use failure::{Cause, Context, Failure, Outcome};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};

/// The longest silence of a living source.
const SIGN_EVERY: Duration = Duration::from_secs(15);
/// The number of bytes that the writer holds back. They last for four hours, after which the
/// receiver frees its target from a source that hangs.
const RESERVE_BYTES: usize = 1024;

/// The end of a stream that faces the receiver.
pub(super) struct Outlet<'a, W> {
    pub(super) to: W,
    /// How long the receiver may take nothing.
    pub(super) patience: Duration,
    /// Whether the source can still read its files. One that is cut off must look dead.
    pub(super) is_alive: &'a (dyn Fn() -> bool + Sync),
    /// The number of bytes that the receiver has taken.
    pub(super) written: &'a AtomicU64,
    pub(super) meter: &'a Meter,
}

impl<W: AsyncWrite + Unpin> Outlet<'_, W> {
    /// Writes all batches until their sender ends.
    pub(super) async fn drain(mut self, mut batches: mpsc::Receiver<Vec<u8>>) -> Outcome<()> {
        let mut reserve = Vec::new();
        let mut sign_due = Instant::now() + SIGN_EVERY;
        loop {
            match timeout_at(sign_due, batches.recv()).await {
                Ok(Some(batch)) => {
                    reserve.extend_from_slice(&batch);
                    let surplus = reserve.len().saturating_sub(RESERVE_BYTES);
                    if surplus == 0 {
                        continue;
                    }
                    self.write_all(&reserve[..surplus]).await?;
                    reserve.drain(..surplus);
                }
                Ok(None) => return self.write_all(&reserve).await,
                // A sign of life is no progress, so the meter does not hear of it.
                Err(_) if !reserve.is_empty() && (self.is_alive)() => {
                    self.write(&reserve[..1]).await?;
                    reserve.remove(0);
                }
                Err(_) => {}
            }
            sign_due = Instant::now() + SIGN_EVERY;
        }
    }

    async fn write_all(&mut self, mut bytes: &[u8]) -> Outcome<()> {
        let meter = self.meter;
        while !bytes.is_empty() {
            let taken = meter.on_target(self.write(bytes)).await?;
            bytes = &bytes[taken..];
        }
        Ok(())
    }

    /// Returns the number of bytes that the receiver has taken, which is at least one.
    async fn write(&mut self, bytes: &[u8]) -> Outcome<usize> {
        let Ok(written) = timeout(self.patience, self.to.write(bytes)).await else {
            let seconds = self.patience.as_secs();
            return Err(Failure::new(format!(
                "the receiver has taken nothing for {seconds} s"
            )));
        };

        let written = match written {
            Ok(0) => Err(std::io::ErrorKind::WriteZero.into()),
            written => written,
        };
        let taken = written
            .context(|| READER_GONE.into())
            .map_err(|gone| gone.caused_by(Cause::ReaderGone))?;
        self.written.fetch_add(taken as u64, Ordering::Relaxed);
        Ok(taken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncReadExt;

    /// Sends batches of a size with a pause after each, and returns the longest silence.
    async fn longest_silence(batch_bytes: usize, pause: Duration, is_alive: bool) -> Duration {
        let stream = Vec::from_iter((0..20 * batch_bytes).map(|at| (at % 251) as u8));
        let (to, mut from) = tokio::io::duplex(1 << 16);
        let (sink, batches) = mpsc::channel(1);
        let outlet = Outlet {
            to,
            patience: Duration::MAX,
            is_alive: &|| is_alive,
            written: &AtomicU64::new(0),
            meter: &Meter::default(),
        };

        let sending = async {
            for batch in stream.chunks(batch_bytes) {
                sink.send(batch.to_vec()).await.unwrap();
                tokio::time::sleep(pause).await;
            }
            drop(sink);
        };
        let reading = async {
            let mut arrived = Vec::new();
            let mut longest = Duration::ZERO;
            let mut last = Instant::now();
            while from.read_buf(&mut arrived).await.unwrap() > 0 {
                longest = longest.max(last.elapsed());
                last = Instant::now();
            }
            assert_eq!(arrived, stream);
            longest
        };

        let ((), drained, longest) = tokio::join!(sending, outlet.drain(batches), reading);
        drained.unwrap();
        longest
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_source_shows_signs_of_life() {
        for (batch_bytes, pause_s) in [(100_000, 3600), (100, 600), (30, 10)] {
            let longest = longest_silence(batch_bytes, Duration::from_secs(pause_s), true).await;
            assert!(longest <= SIGN_EVERY, "{batch_bytes} bytes: {longest:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_source_without_its_cluster_falls_silent() {
        let pause = Duration::from_secs(600);
        assert!(longest_silence(100_000, pause, false).await >= pause);
    }
}
