//! Decides what the kernel may cache (`cached`, `name_leases`), and invalidates that when this node gives up a token
//! (`invalidate`).

pub(super) mod cached;
pub(super) mod invalidate;
pub(super) mod name_leases;
pub(super) mod own_fds;
pub(super) mod page_twins;
pub(super) mod probe;
pub(super) mod replies;
pub(super) mod resume;
