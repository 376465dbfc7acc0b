//! Keeps programs from changing a replica.
//!
//! Each commit of a program checks the role again (`Call::check_commit`). So it also binds open
//! files, mappings and calls that wait.
//!
//! Excludes: work without an [`Author`], such as the collector, a repair and a restore.

use super::FileSystem;
use crate::error::{FsError, Result};
use crate::store::call::Author;
use crate::store::receivers::Receivers;

impl FileSystem {
    /// The processes of this node that may change a replica.
    pub fn receivers(&self) -> &Receivers {
        &self.state.receivers
    }

    /// Checks that the role lets a process write. `None` stands for the pages of mappings.
    ///
    /// # Errors
    /// `ReadOnly`.
    pub fn require_writable(&self, process: Option<u32>) -> Result<()> {
        let admitted = process.and_then(|process| self.receivers().admitted(process));
        if self.disk().snapshots().sites.lets_write(admitted) {
            Ok(())
        } else {
            Err(FsError::ReadOnly)
        }
    }

    /// Lets the call of this clone change the file system for a program.
    ///
    /// # Errors
    /// `ReadOnly`.
    pub fn act_for(&self, author: impl Author + 'static, process: Option<u32>) -> Result<()> {
        if let Some(call) = self.call() {
            call.set_author(author);
            if let Some(changes) = process.and_then(|process| self.receivers().admitted(process)) {
                call.set_admitted(changes);
            }
        }
        self.require_writable(process)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::fixture::fixture;
    use crate::{Caller, Ino, NewNode};
    use cluster::config::{Role, RoleChanges};
    use sld::{CommitMark, ObjectId};

    struct Program(Ino);

    impl Author for Program {
        fn object(&self) -> ObjectId {
            self.0.object()
        }

        fn may_commit(&self) -> bool {
            true
        }

        fn replaces(&self, _ino: Ino, _generation: u64) {}

        fn committed(&self, _objects: &[ObjectId], _mark: CommitMark) {}
    }

    /// Each call begins under one role, and commits under the next.
    #[tokio::test]
    async fn each_commit_checks_the_role() {
        let f = fixture(&[1000]).await;
        let set = |role, changes| {
            f.disk.change_snapshots(|all| {
                all.sites.role = Some(role);
                all.sites.changes = RoleChanges(changes);
            })
        };
        let call = |process| {
            let fs = f.fs.for_call(None);
            fs.act_for(Program(fs.root()), Some(process)).map(|()| fs)
        };
        let make = async |fs: &FileSystem, name: &[u8]| {
            fs.make(&Caller::default(), fs.root(), name, NewNode::File, 0o644)
                .await
                .map(drop)
        };
        let program = call(1).unwrap();

        set(Role::Replica, 1);
        let _admission = f.fs.receivers().admit(2, RoleChanges(1));
        let receiver = call(2).unwrap();
        let refused = Err(FsError::ReadOnly);
        assert_eq!(call(1).map(drop), refused);
        assert_eq!(
            [
                make(&program, b"a").await,
                make(&receiver, b"b").await,
                make(&f.fs, b"c").await
            ],
            [refused.clone(), Ok(()), Ok(())]
        );

        set(Role::Promoted, 2);
        assert_eq!(
            [make(&program, b"a").await, make(&receiver, b"d").await],
            [Ok(()), refused]
        );
    }
}
