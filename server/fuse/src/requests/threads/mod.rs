//! Where a request runs. `drive` begins it on a FUSE thread, and moves it to the runtime if it must
//! wait. `waits` lets an INTERRUPT find it there, and `linger` keeps the thread awake for the next
//! one.

pub(crate) mod drive;
pub(crate) mod linger;
pub(crate) mod waits;
