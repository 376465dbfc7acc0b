//! The tables that a mount's requests share with the code that raises `inotify` events.
//!
//! `echoes` has the running `call` of an echo, with the `directories` and the `holders` of names
//! that it must respect. Requests keep these true through `bystanders`. `last_echo` finds the
//! process of an earlier daemon. `reported` has the last event of each name, and `counters` what
//! `status` shows.
//!
//! Excludes: which events are due (`watchers`), and raising them (`echo`).

mod bystanders;
pub(crate) mod call;
pub(crate) mod counters;
pub(crate) mod directories;
pub(crate) mod echoes;
pub(crate) mod holders;
pub(crate) mod last_echo;
pub(crate) mod reported;
