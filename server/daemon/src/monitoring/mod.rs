//! Watches the problems and the load of the cluster, remembers them, and tells the administrators.
//!
//! - `problem_events` turns problems into events, and `hooks` runs programs for events.
//! - `alerts` sends the problems by mail or to a webhook.
//! - [`history`] records the commands and the problems for `pulsar history`.
//! - `charts` samples the load and the space.
//!
//! Excludes: the status page and the metrics (`status_server`). They read all parts of the daemon,
//! so they lie above `commands`, which holds the parts of this folder.

pub(crate) mod alerts;
pub(crate) mod charts;
pub mod history;
pub(crate) mod hooks;
pub(crate) mod problem_events;
