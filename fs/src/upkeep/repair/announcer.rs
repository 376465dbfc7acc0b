//! Tells the caller of a repair what is about to change. An interrupted repair returns no changes,
//! and the next one finds these inodes sound.

use super::Change;
use crate::store::inode::Ino;
use cluster::BoxFuture;
use std::collections::BTreeSet;

/// Hears of the changes of each round of a repair.
pub trait Announcer: Send {
    /// The repair makes none of these changes before this call has returned.
    fn announce<'a>(&'a mut self, plan: &'a [(Ino, Change)]) -> BoxFuture<'a, ()>;
}

/// A function gets only the inodes.
impl<F: FnMut(BTreeSet<Ino>) + Send> Announcer for F {
    fn announce<'a>(&'a mut self, plan: &'a [(Ino, Change)]) -> BoxFuture<'a, ()> {
        self(plan.iter().map(|(ino, _)| *ino).collect());
        Box::pin(std::future::ready(()))
    }
}
