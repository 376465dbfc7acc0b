//! Keeps reads that wait from taking all of the kernel's places for background requests.
//!
//! The kernel fills its cache in the background, and allows each mount only so many such requests.
//! A read of absent blocks keeps its place until they return, so enough of them would stop all
//! reads of the mount. The daemon cannot fail such a read: it looks like one in the foreground,
//! whose error would reach the program. So the daemon adds a place for each read that waits long.
//!
//! Invariant: the added places hold at most `LENT_BYTES_MAX` of the kernel's cache, which it cannot
//! reclaim meanwhile.
//!
//! Excludes: mounts whose device the daemon does not know. They keep their limit.

use crate::mount::fusectl;
use linux::Device;
use parking_lot::Mutex;
use std::fs::File;
use std::io::{self, Write};
use std::time::Duration;

/// Maximum number of requests that the kernel may have in flight in the background (read-ahead,
/// write-back of mappings, asynchronous I/O), beside the reads that wait long.
pub(crate) const BACKGROUND_MAX: u16 = 128;
/// A read gets a place of its own after this time.
const PATIENCE: Duration = Duration::from_millis(250);
const LENT_BYTES_MAX: u32 = 256 << 20;
/// Each read counts as this many bytes at least, because the kernel's limit has 16 bits.
const READ_BYTES_MIN: u32 = 16 << 10;

/// The places of one mount.
#[derive(Debug, Default)]
pub(crate) struct Background(Mutex<Places>);

#[derive(Debug, Default)]
struct Places {
    lent: u16,
    lent_bytes: u32,
    /// The kernel's settings: the limit, and the number from which on it skips read-ahead.
    settings: Vec<File>,
}

/// Takes a place back when it is dropped.
struct Lent<'a>(&'a Background, u32);

impl Drop for Lent<'_> {
    fn drop(&mut self) {
        let mut places = self.0.0.lock();
        places.lent -= 1;
        places.lent_bytes -= self.1;
        let _ = places.tell_kernel();
    }
}

impl Places {
    /// Each write wakes one thread that waits for a place. Only `found` reports an error, because
    /// later writes would repeat it.
    fn tell_kernel(&self) -> io::Result<()> {
        let limit = (BACKGROUND_MAX + self.lent).to_string();
        // These files have no position, so each write replaces the value.
        for mut setting in &self.settings {
            setting.write_all(limit.as_bytes())?;
        }
        Ok(())
    }
}

fn open_settings(device: Device) -> io::Result<Vec<File>> {
    ["congestion_threshold", "max_background"]
        .into_iter()
        .map(|name| fusectl::open(device, name))
        .collect()
}

impl Background {
    /// Takes control of the mount's limit. That also takes back the places which a previous daemon
    /// has left.
    pub(crate) fn found(&self, device: Device) {
        let told = open_settings(device).and_then(|settings| {
            let mut places = self.0.lock();
            places.settings = settings;
            places.tell_kernel()
        });
        if let Err(error) = told {
            tracing::warn!(
                %error,
                "cannot use fusectl; reads that wait for absent blocks can hold up other reads"
            );
        }
    }

    fn lend(&self, bytes: u32) -> Option<Lent<'_>> {
        let mut places = self.0.lock();
        let bytes = bytes.max(READ_BYTES_MIN);
        places.lent_bytes = places
            .lent_bytes
            .checked_add(bytes)
            .filter(|sum| *sum <= LENT_BYTES_MAX)?;
        places.lent += 1;
        let _ = places.tell_kernel();
        Some(Lent(self, bytes))
    }

    /// Runs a read that fills this many bytes of the kernel's cache.
    pub(crate) async fn read<T>(
        &self,
        cached_bytes: u32,
        read: impl Future<Output = T> + Unpin,
    ) -> T {
        let lend = async {
            let _lent = loop {
                // The box keeps the futures of the reads that never wait small.
                Box::pin(tokio::time::sleep(PATIENCE)).await;
                if let Some(lent) = self.lend(cached_bytes) {
                    break lent;
                }
            };
            std::future::pending().await
        };
        tokio::select! {
            biased;
            result = read => result,
            never = lend => never,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn added_places_hold_limited_memory() {
        let background = Background::default();
        let lend_all = |bytes| Vec::from_iter(std::iter::from_fn(|| background.lend(bytes))).len();
        assert_eq!(
            [lend_all(1 << 20), lend_all(0), lend_all(1 << 20)],
            [256, 16_384, 256]
        );
    }
}
