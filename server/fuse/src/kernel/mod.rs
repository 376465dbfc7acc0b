//! Decides what the kernel may cache (`cached`, `names`), and invalidates that when this node gives
//! up a token (`invalidate`).

pub(super) mod background;
pub(super) mod cached;
pub(super) mod hashed_name;
pub(super) mod invalidate;
pub(super) mod missing_names;
pub(super) mod names;
pub(super) mod notifier;
pub(super) mod own_fds;
pub(super) mod probe;
pub(super) mod quiescer;
mod readers;
pub(super) mod replies;
pub(super) mod resume;
pub(super) mod snapshot_nodes;
pub(super) mod unanswered;

use std::sync::Arc;
use std::time::Duration;

/// How long the kernel may cache a reply that is sent now. Must not outlive the node's lease.
pub type Lifetime = Arc<dyn Fn() -> Duration + Send + Sync>;
