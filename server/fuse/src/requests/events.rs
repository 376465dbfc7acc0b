//! The steps that requests take for `inotify` events. They keep echoes from harming a program, and
//! note the events that the kernel raises itself.
//!
//! Excludes: the tables (`event_state`).

use super::context::Context;
use crate::event_state::directories::{Doubt, have_same_rights};
use crate::event_state::echoes::Running;
use crate::mount_state::Fact;
use fs::{Attributes, Ino};
use fuser::{Errno, INodeNo};
use std::time::Duration;
use tokio::time::Instant;

/// The longest wait of `execve` for an echo, whose `open` a virus scanner can hold up.
const EXEC_WAIT_MAX: Duration = Duration::from_secs(5);

impl Context {
    /// Call this when the file system has opened a file for `execve`. That call would fail while an
    /// echo has the file open for writing.
    pub(crate) async fn keep_echoes_from_program(&self, file: Ino) {
        match self.echoes.tables_if_used() {
            Some(mut tables) => tables.executed.insert(file.0),
            None => return,
        };

        let unclaimed = self.unclaimed(file);
        let opens_it = |running: &Running| running.call.opens() == Some(file.0);
        Box::pin(self.echoes.await_call(EXEC_WAIT_MAX, opens_it)).await;
        unclaimed.claim();
    }

    /// Returns when the kernel may drop a reply with these attributes of a directory, because no
    /// echo leaves older ones there.
    ///
    /// # Errors
    /// `ESTALE` if the kernel might check old rights. It then repeats the call.
    pub(crate) async fn overrule_echoes(
        &self,
        node: INodeNo,
        doubt: Box<Doubt>,
        sent: &Attributes,
    ) -> Result<(), Errno> {
        let has_probed = self.invalidator.look(node.0).await;
        if let Some(directory) = self.echoes.tables().directories.get_mut(&node.0) {
            directory.settle(&doubt, sent, has_probed);
        }
        if has_probed || have_same_rights(&doubt.oldest, sent) {
            Ok(())
        } else {
            Err(Errno::ESTALE)
        }
    }

    /// A program has changed a name through this mount, so the kernel raises that event itself. The
    /// name now leads to `node`.
    pub(crate) fn note_own_event(&self, directory: INodeNo, name: &[u8], node: Option<u64>) {
        if self.fs.records_changes() {
            let directory = self.identity.ino(directory);
            let generation = node.and_then(|node| self.cache.generation(node));
            let mut reported = self.reported.lock();
            reported.changed_here(directory, name, generation, Instant::now());
        }
    }

    /// This node has lost the calls with these facts, after their events.
    pub(crate) fn doubt_own_events(&self, facts: &[Fact]) {
        if self.fs.records_changes() {
            let inodes = facts.iter().filter_map(|fact| fact.unsaved());
            self.reported.lock().undone_here(inodes.map(Ino));
        }
    }
}
