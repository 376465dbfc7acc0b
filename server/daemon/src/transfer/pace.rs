//! Limits the rate of a stream.
//!
//! Invariant: a pause of the source or the target earns no burst.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::AsyncWrite;
use tokio::time::{Instant, Sleep, sleep};

/// The writer may be ahead by this time, and one write takes at most as long. The timer is too
/// coarse for each small write.
const STEP: Duration = Duration::from_millis(50);

/// A writer that takes at most some bytes a second.
pub(super) struct Paced<W> {
    to: W,
    rate: Option<u64>,
    /// The time at which the rate has caught up with the writes.
    even: Instant,
    pause: Pin<Box<Sleep>>,
}

impl<W> Paced<W> {
    pub(super) fn new(to: W, rate: Option<u64>) -> Paced<W> {
        Paced {
            to,
            rate,
            even: Instant::now(),
            pause: Box::pin(sleep(Duration::ZERO)),
        }
    }
}

impl<W: AsyncWrite + Unpin> AsyncWrite for Paced<W> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let Some(rate) = self.rate.map(|rate| rate.max(1) as f64) else {
            return Pin::new(&mut self.to).poll_write(cx, bytes);
        };
        let start = self.even.checked_sub(STEP).unwrap_or(self.even);
        if start > Instant::now() {
            self.pause.as_mut().reset(start);
            ready!(self.pause.as_mut().poll(cx));
        }
        let part = &bytes[..bytes.len().min((rate * STEP.as_secs_f64()) as usize + 1)];
        let written = ready!(Pin::new(&mut self.to).poll_write(cx, part))?;
        self.even = self.even.max(Instant::now()) + Duration::from_secs_f64(written as f64 / rate);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.to).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.to).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt;

    #[tokio::test(start_paused = true)]
    async fn a_pause_earns_no_burst() {
        let mut paced = Paced::new(Vec::new(), Some(100_000));
        sleep(Duration::from_secs(100)).await;
        let began = Instant::now();
        paced.write_all(&vec![7; 1_000_000]).await.unwrap();
        assert!(
            (9800..=10_100).contains(&began.elapsed().as_millis()),
            "{:?}",
            began.elapsed()
        );
        assert_eq!(paced.to.len(), 1_000_000);
    }
}
