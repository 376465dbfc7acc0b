//! Tells systemd's watchdog that the daemon is alive.
//!
//! Invariant: a ping needs a working timer and a free thread of the runtime, and nothing else. So
//! systemd ends a frozen daemon, but never one that waits for its cluster or for a disk.

use sd_notify::NotifyState;
use std::io;
use std::time::Duration;
use tokio::runtime::Handle;

/// The longest time between two pings. The unit may have got its watchdog only after this process
/// started.
const PERIOD_MAX: Duration = Duration::from_secs(5);

/// Pings until the runtime ends. Call this at once, because the watchdog keeps running during
/// `pulsar restart`.
pub(crate) fn start(runtime: &Handle) -> io::Result<()> {
    let period =
        sd_notify::watchdog_enabled().map_or(PERIOD_MAX, |limit| PERIOD_MAX.min(limit / 4));
    repeat(runtime, period, || {
        drop(sd_notify::notify(&[NotifyState::Watchdog]))
    })
}

/// `ping` has a thread of its own, because it blocks while systemd does not read.
fn repeat(runtime: &Handle, period: Duration, ping: impl Fn() + Send + 'static) -> io::Result<()> {
    let (beat, beats) = std::sync::mpsc::sync_channel(1);
    std::thread::Builder::new()
        .name("pulsar-watchdog".into())
        .spawn(move || {
            for () in &beats {
                ping();
            }
        })?;
    runtime.spawn(async move {
        loop {
            let _ = beat.try_send(());
            tokio::time::sleep(period).await;
        }
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::channel;

    #[test]
    fn only_a_frozen_runtime_stops_pinging() {
        const LONG: Duration = Duration::from_secs(60);
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let (ping, pings) = channel();
        let (freeze, frozen) = channel();
        let (_answer, disk) = channel::<()>();
        let (thaw, thawed) = channel::<()>();

        runtime.spawn_blocking(move || disk.recv());
        repeat(runtime.handle(), Duration::from_millis(1), move || {
            _ = ping.send(())
        })
        .unwrap();
        assert!((0..5).all(|_| pings.recv_timeout(LONG).is_ok()));

        runtime.spawn(async move { (freeze.send(()), thawed.recv()) });
        frozen.recv().unwrap();
        while pings.try_recv().is_ok() {}
        std::thread::sleep(Duration::from_millis(100));
        assert!(
            pings.try_iter().count() <= 2,
            "only earlier beats may arrive"
        );
        drop(thaw);
        assert!((0..5).all(|_| pings.recv_timeout(LONG).is_ok()));
    }
}
