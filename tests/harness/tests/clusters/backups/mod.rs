//! Snapshots, quotas, restores, and the copy at a second site.

mod backup;
mod overwrites;
mod own_snapshots;
pub(crate) mod quotas;
mod replicas;
mod restore_guards;
mod restores;
mod retention;
mod scopes;
mod second_site;
pub(crate) mod sites;
mod snapshots;
mod stalls;
