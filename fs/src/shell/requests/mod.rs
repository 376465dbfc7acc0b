//! Answers the requests of one mount.

pub(super) mod change;
pub(super) mod context;
pub(super) mod door;
mod drive;
pub(super) mod fuse;
mod gate;
pub(super) mod getattr;
pub(super) mod handles;
pub(super) mod hidden_root;
pub(super) mod linger;
pub(super) mod lock_limit;
pub(super) mod locks;
pub(super) mod lost_files;
mod naming;
pub(super) mod peer;
pub(super) mod publish;
pub(super) mod readdirplus;
mod readers;
pub(super) mod rename_race;
pub(super) mod reused;
pub(super) mod sync_command;
pub(super) mod translate;
mod umount_command;
pub(super) mod vanished;
pub(super) mod waits;
