//! The inodes that an operation refers to, by number *and* generation.
//!
//! The kernel refers to inodes by number alone. For a working directory, or a file that is held only by its path, it does
//! so even after another node has removed the inode. The number can then belong to another file. So a caller that names an
//! inode also notes the generation that it knows (`note`). Whatever the operation then loads is compared with it (`check`).
//!
//! Invariant: an operation in a `scope` never reads or changes any generation of an inode but the one that its caller refers to.
//! Inodes that the operation finds by name are not noted.
//!
//! Excludes: what the kernel has cached (`fuse`).

use crate::error::{FsError, Result};
use crate::store::inode::Ino;
use smallvec::SmallVec;
use std::cell::RefCell;

/// An operation names at most three inodes.
type Expected = RefCell<SmallVec<[(Ino, u64); 3]>>;

tokio::task_local! {
    static EXPECTED: Expected;
}

/// Runs an operation that can note inodes.
pub fn scope<F: Future>(operation: F) -> impl Future<Output = F::Output> {
    EXPECTED.scope(Expected::default(), operation)
}

/// Notes which generation of an inode the current operation refers to, if there is one.
pub fn note(ino: Ino, generation: u64) {
    let _ = EXPECTED.try_with(|expected| expected.borrow_mut().push((ino, generation)));
}

/// Fails if the current operation refers to another generation of this inode.
pub(crate) fn check(ino: Ino, generation: u64) -> Result<()> {
    let other = |expected: &Expected| expected.borrow().iter().any(|(i, g)| *i == ino && *g != generation);
    if EXPECTED.try_with(other).unwrap_or(false) { Err(FsError::Stale) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::fixture::fixture;
    use crate::{Caller, NewNode};

    #[tokio::test]
    async fn a_reused_inode_number_is_stale() {
        let f = fixture(&[1000]).await;
        let (root, caller) = (f.fs.root(), Caller::default());
        // The root's own tree can take some of the blocks.
        let mut removed = std::collections::BTreeMap::new();
        for name in (0..20).map(|n| format!("old-{n}")) {
            let old = f.fs.make(&caller, root, name.as_bytes(), NewNode::Directory, 0o755).await.expect("made");
            removed.insert(old.ino, old);
        }
        for name in (0..20).map(|n| format!("old-{n}")) {
            f.fs.rmdir(&caller, root, name.as_bytes()).await.expect("removed");
        }
        let mut names = 0..1000;
        // Create directories until one of the blocks is used again.
        let (old, new) = loop {
            f.fs.disk().flush(&[sld::FlushTarget::All]).await.expect("flushed");
            let name = format!("new-{}", names.next().expect("the block is free"));
            let new = f.fs.make(&caller, root, name.as_bytes(), NewNode::Directory, 0o755).await.expect("made");
            if let Some(old) = removed.get(&new.ino) {
                break (old, new);
            }
        };
        assert_ne!(new.generation, old.generation);
        f.fs.rmdir(&caller, root, b"new-0").await.expect("there is room for a file again");
        let fs = &f.fs;
        let on_behalf_of = |generation| {
            scope(async move {
                note(new.ino, generation);
                let looked = fs.attributes(new.ino).await.map(|a| a.generation);
                let made = fs.make(&caller, new.ino, b"in it", NewNode::File, 0o644).await.map(|a| a.nlink);
                (looked, made)
            })
        };
        assert!(matches!(on_behalf_of(old.generation).await, (Err(FsError::Stale), Err(FsError::Stale))));
        let now = on_behalf_of(new.generation).await;
        assert!(matches!(now, (Ok(_), Ok(1))), "{now:?}");
        // An operation that finds the inode by name accepts its current generation.
        let found = scope(async { f.fs.lookup(root, b"new-1").await.map(|a| a.nlink) }).await;
        assert!(found.is_ok(), "{found:?}");
    }
}
