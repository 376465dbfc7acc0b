//! Refuses a restore that would change a file beneath a program.
//!
//! Such a program keeps what it has cached, such as the tables of a disk image, and then writes a
//! file that is neither the snapshot's nor its own.
//!
//! A node that is down cannot answer, and a refusal would block each restore while a machine is
//! dead. So that node loses its locks on the files instead.
//!
//! Excludes: the programs that begin after the check, and those without a lock on a node that is
//! down.

use crate::control::transfer::{BesidePrograms, RestoreOrder};
use crate::transfer::Opened;
use failure::{Outcome, bail};
use fs::Ino;
use reports::users::FileUser;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::timeout;

/// The number of programs that a refusal names.
const USERS_SHOWN: usize = 8;
/// How long it waits for the path of a file. A directory may be out of reach.
const PATH_TIME_MAX: Duration = Duration::from_secs(3);

impl Opened {
    /// Makes sure that no program goes on with the files that a restore is about to change. An
    /// order that only plans takes no lock from anybody.
    pub(super) async fn exclude_users(
        &self,
        files: &BTreeSet<Ino>,
        order: &RestoreOrder,
    ) -> Outcome<()> {
        let snapshots = &self.node.snapshots;
        // A node can return or leave during the search, and is not asked in either case.
        let had_absent_node = snapshots.has_absent_node();
        self.require_no_users(files, order.beside_programs).await?;
        let has_missed_node = had_absent_node || snapshots.has_absent_node();
        if order.only_plans || !has_missed_node {
            return Ok(());
        }

        let are_free = snapshots.void_absent_locks(files).await?;
        if !are_free && order.beside_programs != BesidePrograms::Proceed {
            bail!(
                "a program has just locked a file that the restore would change. No file was \
                 changed; try again"
            );
        }
        Ok(())
    }

    /// Fails if a program relies on one of these files, or some node cannot tell.
    async fn require_no_users(&self, files: &BTreeSet<Ino>, rule: BesidePrograms) -> Outcome<()> {
        let or_force = match rule {
            BesidePrograms::Refuse => ", or add --force to restore beneath them",
            BesidePrograms::RefuseForStream => "",
            BesidePrograms::Proceed => return Ok(()),
        };

        let census = self.node.snapshots.users_of(self.id, files).await;
        if !census.users.is_empty() {
            bail!(
                "the restore would change files that programs use: {}. Nothing was changed; stop \
                 these programs{or_force}",
                self.list_users(census.users).await
            );
        }

        if !census.silent.is_empty() {
            bail!(
                "cannot find out whether programs on {} use the files of the restore. Nothing was \
                 changed; see 'pulsar status' and try again{or_force}",
                census.silent.join(", ")
            );
        }

        // Window rc.4: it cannot tell who writes or runs a file.
        if !census.older.is_empty() {
            bail!(
                "the older version on {} cannot tell whether programs write the files of the \
                 restore. Nothing was changed; upgrade it, or unmount {} there{or_force}",
                census.older.join(", "),
                self.name
            );
        }
        Ok(())
    }

    /// Fails if a program relies on one of the files with these inode numbers.
    pub(in crate::transfer) async fn require_unused(&self, numbers: &BTreeSet<u64>) -> Outcome<()> {
        let files = numbers.iter().map(|number| self.fs.inode_with(*number));
        self.require_no_users(&files.collect(), BesidePrograms::Refuse)
            .await
    }

    /// Names each program once, with its first file.
    async fn list_users(&self, mut users: Vec<FileUser>) -> String {
        let mut seen = BTreeSet::new();
        users.retain(|user| seen.insert((user.node.clone(), user.pid)));

        let mut parts = Vec::new();
        for user in users.iter().take(USERS_SHOWN) {
            let search = self.node.mounts.path_in(&self.name, user.ino, None);
            let path = timeout(PATH_TIME_MAX, search).await.ok().flatten();
            let file = path.unwrap_or_else(|| format!("inode {}", self.fs.number_of(user.ino)));
            parts.push(user.describe(&file));
        }
        if users.len() > USERS_SHOWN {
            parts.push("and more".into());
        }
        parts.join("; ")
    }
}
