//! The program on whose behalf an operation changes the file system.
//!
//! An operation can wait for long, and its program can lose the right to change anything meanwhile. So each commit asks the
//! operation's [`Author`] first.
//!
//! Excludes: who the author is, and why it refuses (`fuse`).

use super::inode::Ino;
use crate::error::{FsError, Result};
use sld::{CommitMark, ObjectId, Operation};
use std::cell::OnceCell;

/// Watches the commits of one call.
pub trait Author: Send {
    /// The object whose durability makes the call durable: the file, or the directory that gets or loses the name.
    fn object(&self) -> ObjectId;
    /// Whether the call may still change its object.
    fn may_commit(&self) -> bool;
    /// The call has changed its object. The disk holds its lock.
    fn committed(&self, mark: CommitMark);
    /// The last commit has given an inode a name. So an `fsync` of that inode makes the commit durable.
    fn named(&self, ino: Ino);
}

tokio::task_local! {
    static AUTHOR: (MountId, OnceCell<Box<dyn Author>>);
}

/// Tells the mounts of a file system on this node apart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MountId(pub u64);

/// Runs an operation for a request to a mount. It can have an author.
pub fn scope<F: Future>(mount: MountId, operation: F) -> impl Future<Output = F::Output> {
    AUTHOR.scope((mount, OnceCell::new()), operation)
}

/// The mount whose request runs the current operation. `None` for upkeep.
pub fn mount() -> Option<MountId> {
    AUTHOR.try_with(|(mount, _)| *mount).ok()
}

/// Sets the author of the current operation.
pub fn set(author: impl Author + 'static) {
    let _ = AUTHOR.try_with(|(_, cell)| cell.set(Box::new(author)));
}

fn ask<T>(question: impl FnOnce(&dyn Author) -> T) -> Option<T> {
    AUTHOR.try_with(|(_, cell)| cell.get().map(|author| question(&**author))).ok().flatten()
}

/// Fails if the author refuses a commit. Upkeep that an operation does for other objects always passes.
pub fn check(operation: &Operation) -> Result<()> {
    let refuses = |author: &dyn Author| operation.writes.iter().any(|w| w.object == author.object()) && !author.may_commit();
    if ask(refuses) == Some(true) { Err(FsError::Refused) } else { Ok(()) }
}

/// Tells the author about a commit, if that has changed its object.
pub fn committed(objects: &[ObjectId], mark: CommitMark) {
    ask(|author| objects.contains(&author.object()).then(|| author.committed(mark)));
}

/// Tells the author that the last commit has given an inode a name.
pub fn named(ino: Ino) {
    ask(|author| author.named(ino));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::fixture::fixture;
    use crate::{Caller, NewNode};

    struct Refuses(Ino);

    impl Author for Refuses {
        fn object(&self) -> ObjectId {
            self.0.object()
        }

        fn may_commit(&self) -> bool {
            false
        }

        fn committed(&self, _mark: CommitMark) {}

        fn named(&self, _ino: Ino) {}
    }

    #[tokio::test]
    async fn a_refused_commit_changes_nothing() {
        let f = fixture(&[1000]).await;
        let (root, caller) = (f.fs.root(), Caller::default());
        let other = f.fs.make(&caller, root, b"other", NewNode::Directory, 0o755).await.unwrap().ino;
        let made = scope(MountId::default(), async {
            set(Refuses(root));
            let make = async |dir| f.fs.make(&caller, dir, b"new", NewNode::File, 0o644).await.map(drop);
            [make(root).await, make(other).await]
        });
        assert_eq!(made.await, [Err(FsError::Refused), Ok(())]);
        assert_eq!(f.fs.lookup(root, b"new").await, Err(FsError::NotFound));
    }
}
