//! What programs see on healthy mounts: POSIX, coherence between nodes, and `inotify`.

mod appends;
mod callers;
mod containers;
mod deep_queues;
mod dirsync;
mod echoes;
mod feeds;
mod file_ends;
mod gates;
pub(crate) mod identity;
mod inner_mounts;
pub(crate) mod kernels;
mod mappings;
mod names;
mod nodes;
mod posix;
mod removed;
mod retention;
mod running;
mod sharing;
mod stores;
mod sync_command;
mod turns;
mod waits;
mod watchers;

pub(crate) use gates::always_cached;
