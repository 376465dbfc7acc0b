//! `Call`: the request of a program on whose behalf operations run, and the two rules that it adds
//! to them.
//!
//! The kernel refers to inodes by number alone, even after another node has removed an inode and
//! reused its number. So a caller that names an inode also says which generation it expects.
//!
//! An operation can wait for long, and its program can lose the right to change anything meanwhile.
//! So each commit asks the call's [`Author`] first, and checks the role of the file system and the
//! fences of lost tenancies.
//!
//! Invariant: a call never reads or changes another generation of an inode than the one that it
//! expects. It expects nothing of the inodes that it finds by name.
//!
//! Excludes: what the kernel has cached, who the author is, and why it refuses (all in `fuse`).

use super::inode::Ino;
use crate::error::{FsError, Result};
use cluster::NodeId;
use cluster::config::{RoleChanges, Snapshots};
use parking_lot::Mutex;
use sld::{CommitMark, ObjectId, Operation};
use smallvec::SmallVec;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

/// Watches the commits of one call.
pub trait Author: Send + Sync {
    /// The object whose durability makes the call durable: the file, or the directory that gets or
    /// loses the name.
    fn object(&self) -> ObjectId;
    /// Whether the author belongs to a service. See [`Operation::is_of_service`].
    fn is_of_service(&self) -> bool {
        false
    }
    /// Whether the call may still change its object.
    fn may_commit(&self) -> bool;
    /// The next commit gives the name of this file to another one.
    fn replaces(&self, ino: Ino, generation: u64);
    /// The call has changed these objects, among them its own. An `fsync` of any of them makes the
    /// commit durable. The disk holds its lock.
    fn committed(&self, objects: &[ObjectId], mark: CommitMark);
}

/// The kernel of a mount, which can hold a removed file without having it open. No method waits.
pub trait Kernel: Send + Sync {
    /// The mount.
    fn mount(&self) -> MountId;
    /// Whether it will forget a file that loses this name, once no program holds the file.
    fn will_forget(&self, ino: Ino, dir: Ino, name: &[u8]) -> bool;
    /// Asks it whether it still holds a file.
    fn holds(&self, ino: Ino, generation: u64) -> bool;
    /// The file system begins or ends to keep a removed file for it.
    fn note_kept(&self, ino: Ino, generation: u64, is_kept: bool);
}

/// Tells the mounts of a file system on this node apart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MountId(pub u64);

/// Tells the programs of this node apart. All processes of a service or a script share one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProgramId(pub u64);

/// One request of a program. Upkeep has none.
#[derive(Default)]
pub struct Call {
    /// The mount that has got the request.
    pub mount: Option<MountId>,
    /// A request names at most three inodes.
    expected: Mutex<SmallVec<(Ino, u64), 3>>,
    author: OnceLock<Box<dyn Author>>,
    program: OnceLock<ProgramId>,
    kernel: OnceLock<Arc<dyn Kernel>>,
    /// Set if the author is a receiver.
    admitted: OnceLock<RoleChanges>,
    is_of_service: AtomicBool,
    /// A restore passes the limits and borders of quotas, and the flags of `chattr`.
    pub(crate) is_restore: bool,
}

impl Call {
    pub(crate) fn new(mount: Option<MountId>) -> Call {
        Call {
            mount,
            ..Call::default()
        }
    }

    pub(crate) fn of_restore() -> Call {
        Call {
            is_restore: true,
            ..Call::default()
        }
    }

    /// From now on the call accepts only this generation of an inode.
    pub fn expect(&self, ino: Ino, generation: u64) {
        self.expected.lock().push((ino, generation));
    }

    /// Sets the author. The first one stays.
    pub fn set_author(&self, author: impl Author + 'static) {
        let _ = self.author.set(Box::new(author));
    }

    /// A file that the call removes then stays while this kernel holds it.
    pub fn set_kernel(&self, kernel: Arc<dyn Kernel>) {
        let _ = self.kernel.set(kernel);
    }

    pub(crate) fn kernel(&self) -> Option<&Arc<dyn Kernel>> {
        self.kernel.get()
    }

    /// Orders the call after this program's earlier renames and links (rule 18 in `ops/mod.rs`).
    pub fn set_program(&self, program: ProgramId) {
        let _ = self.program.set(program);
    }

    pub(crate) fn program(&self) -> Option<ProgramId> {
        self.program.get().copied()
    }

    pub(crate) fn set_admitted(&self, changes: RoleChanges) {
        let _ = self.admitted.set(changes);
    }

    /// Whether the author is the receiver of a replica. It passes the limits of quotas, and links
    /// files across their borders, because the source has accepted these changes.
    pub(crate) fn is_receiver(&self) -> bool {
        self.admitted.get().is_some()
    }

    /// Declares that a service inside the daemon makes the call. See [`Operation::is_of_service`].
    pub fn set_of_service(&self) {
        self.is_of_service.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_of_service(&self) -> bool {
        self.is_of_service.load(Ordering::Relaxed)
            || self
                .author
                .get()
                .is_some_and(|author| author.is_of_service())
    }

    /// Fails if the call expects another generation of this inode.
    pub(crate) fn check_generation(&self, ino: Ino, generation: u64) -> Result<()> {
        let is_other = self
            .expected
            .lock()
            .iter()
            .any(|(named, expected)| *named == ino && *expected != generation);
        if is_other {
            Err(FsError::Stale)
        } else {
            Ok(())
        }
    }

    /// Fails if the author, the role or a fence refuses a commit. Upkeep that an operation does for
    /// other objects always passes.
    pub(crate) fn check_commit(
        &self,
        operation: &Operation,
        rules: &Snapshots,
        node: &dyn Fn() -> NodeId,
    ) -> Result<()> {
        let is_fenced = operation
            .tenanted
            .iter()
            .any(|(_, project)| rules.tenancies.fences(node(), *project));
        let changes = |object| operation.writes.iter().any(|write| write.object == object);
        let author = self.author.get().filter(|author| changes(author.object()));
        match author {
            Some(author) if is_fenced || !author.may_commit() => Err(FsError::Refused),
            Some(_) if !rules.sites.lets_write(self.admitted.get().copied()) => {
                Err(FsError::ReadOnly)
            }
            None if is_fenced && self.is_restore => Err(FsError::Refused),
            _ => Ok(()),
        }
    }

    /// Tells the author about a commit, if that has changed its object.
    pub fn committed(&self, objects: &[ObjectId], mark: CommitMark) {
        if let Some(author) = self.author.get()
            && objects.contains(&author.object())
        {
            author.committed(objects, mark);
        }
    }

    /// Tells the author that the next commit gives the name of this file to another one.
    pub(crate) fn replaces(&self, ino: Ino, generation: u64) {
        if let Some(author) = self.author.get() {
            author.replaces(ino, generation);
        }
    }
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

        fn replaces(&self, _ino: Ino, _generation: u64) {}

        fn committed(&self, _objects: &[ObjectId], _mark: CommitMark) {}
    }

    #[tokio::test]
    async fn a_refused_commit_changes_nothing() {
        let f = fixture(&[1000]).await;
        let root = f.fs.root();
        let caller = Caller::default();
        let other =
            f.fs.make(&caller, root, b"other", NewNode::Directory, 0o755)
                .await
                .unwrap()
                .ino;
        let fs = f.fs.for_call(None);

        fs.call().unwrap().set_author(Refuses(root));
        let make = async |dir| {
            fs.make(&caller, dir, b"new", NewNode::File, 0o644)
                .await
                .map(drop)
        };
        assert_eq!(
            [make(root).await, make(other).await],
            [Err(FsError::Refused), Ok(())]
        );
        assert_eq!(f.fs.lookup(root, b"new").await, Err(FsError::NotFound));
    }

    #[tokio::test]
    async fn a_reused_inode_number_is_stale() {
        let f = fixture(&[1000]).await;
        let root = f.fs.root();
        let caller = Caller::default();

        // The root's own tree can take some of the blocks.
        let mut removed = std::collections::BTreeMap::new();
        for name in (0..20).map(|n| format!("old-{n}")) {
            let old =
                f.fs.make(&caller, root, name.as_bytes(), NewNode::Directory, 0o755)
                    .await
                    .expect("made");
            removed.insert(old.ino, old);
        }

        for name in (0..20).map(|n| format!("old-{n}")) {
            f.fs.rmdir(&caller, root, name.as_bytes())
                .await
                .expect("removed");
        }

        let mut names = 0..1000;
        // Create directories until one of the blocks is used again.
        let (old, new) = loop {
            f.fs.disk()
                .flush(&[sld::FlushTarget::All])
                .await
                .expect("flushed");
            let name = format!("new-{}", names.next().expect("the block is free"));
            let new =
                f.fs.make(&caller, root, name.as_bytes(), NewNode::Directory, 0o755)
                    .await
                    .expect("made");
            if let Some(old) = removed.get(&new.ino) {
                break (old, new);
            }
        };

        assert_ne!(new.generation, old.generation);
        f.fs.rmdir(&caller, root, b"new-0")
            .await
            .expect("there is room for a file again");

        let on_behalf_of = async |generation| {
            let fs = f.fs.for_call(None);
            fs.call().unwrap().expect(new.ino, generation);
            let looked = fs.attributes(new.ino).await.map(|a| a.generation);
            (
                looked,
                fs.make(&caller, new.ino, b"in it", NewNode::File, 0o644)
                    .await
                    .map(|a| a.nlink),
            )
        };
        assert!(matches!(
            on_behalf_of(old.generation).await,
            (Err(FsError::Stale), Err(FsError::Stale))
        ));

        let now = on_behalf_of(new.generation).await;
        assert!(matches!(now, (Ok(_), Ok(1))), "{now:?}");

        // An operation that finds the inode by name accepts its current generation.
        let found =
            f.fs.for_call(None)
                .lookup(root, b"new-1")
                .await
                .map(|a| a.nlink);
        assert!(found.is_ok(), "{found:?}");
    }
}
