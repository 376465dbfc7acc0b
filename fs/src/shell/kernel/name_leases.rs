//! Names in one directory that the kernel may have cached.
//!
//! Names are never invalidated. They expire, and another node that changes the directory waits for that. The kernel can drop all
//! names, but then it also drops directories that are in use. `getcwd()` fails there until they are looked up again.
//!
//! Excludes: which token allows the kernel to cache names (`cached`).

use std::hash::{DefaultHasher, Hasher};
use std::time::Duration;
use tokio::time::Instant;

/// How long the kernel may cache a name.
pub(crate) const LIFETIME: Duration = Duration::from_millis(60);
/// How long after a reply its names have definitely expired. The kernel counts in ticks of up to 10 ms, from the moment at which
/// it processes the reply. On an overloaded machine that may be 230 ms later.
pub(crate) const RUN_OUT: Duration = Duration::from_millis(300);
/// After another node has taken a directory's token, names in it are not cached for this long: both nodes probably modify it. If
/// that node had to wait for names to expire, the time is twice as long. It doubles again whenever that was too short.
pub(crate) const SHARED: Duration = Duration::from_secs(1);
/// Upper limit for that backoff.
pub(crate) const SHARED_MAX: Duration = Duration::from_secs(60);

/// A name in a directory, as hashes: equal for the same name, and rarely for different ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Found {
    directory: u32,
    pub(crate) name: u32,
}

impl Found {
    pub(crate) fn new(directory: u64, name: &[u8]) -> Self {
        let number = |bytes: &[u8]| {
            let mut hasher = DefaultHasher::new();
            hasher.write(bytes);
            hasher.finish() as u32
        };
        Found { directory: number(&directory.to_ne_bytes()), name: number(name) }
    }

    /// The hash of the name's directory.
    pub(crate) fn directory(&self) -> u32 {
        self.directory
    }

    /// Whether both names are in the same directory.
    pub(crate) fn is_beside(&self, other: &Found) -> bool {
        self.directory == other.directory
    }
}

/// The state of the cached names of one directory.
#[derive(Debug, Default)]
pub(crate) struct Names {
    /// When the last name was sent since the last revocation.
    sent_at: Option<Instant>,
    /// When another node last had to wait for names to expire, and for how long none are cached from then on.
    shared: Option<(Instant, Duration)>,
}

impl Names {
    /// Records that the daemon is about to send a name.
    pub(crate) fn record_sent(&mut self) {
        self.sent_at = Some(Instant::now());
    }

    /// When the last name was sent; `None` if all names have expired.
    pub(crate) fn sent_at(&self) -> Option<Instant> {
        self.sent_at.filter(|at| at.elapsed() < RUN_OUT)
    }

    /// A name moves here from another directory, where it was last sent at `sent_at` or before.
    pub(crate) fn take_over(&mut self, sent_at: Instant) {
        self.sent_at = self.sent_at.max(Some(sent_at));
    }

    /// Whether another node recently had to wait for names to expire.
    pub(crate) fn are_shared(&self) -> bool {
        self.shared.is_some_and(|(since, time)| since.elapsed() < time)
    }

    /// Another node is about to change the directory. If it has to wait for names, none are cached for a while.
    pub(crate) fn contend(&mut self) {
        if self.sent_at().is_some() {
            let time = match self.shared {
                Some((since, time)) if since.elapsed() < time * 8 => (time * 2).min(SHARED_MAX),
                _ => SHARED * 2,
            };
            self.shared = Some((Instant::now(), time));
        }
    }

    /// The directory was revoked. Returns how long it takes until all names have expired.
    pub(crate) fn revoke(&mut self) -> Duration {
        self.sent_at.take().map_or(Duration::ZERO, |at| RUN_OUT.saturating_sub(at.elapsed()))
    }
}
