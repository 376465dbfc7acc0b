//! The daemon's part in a cold start: the note that tells a restart of the daemon from a boot, and
//! `pulsar proceed`.
//!
//! The note lies beside the control socket, which is usually in memory. Nothing waits for its
//! writes: a note that lags still proves a restart, and a missing one counts as a boot.
//!
//! Excludes: the rule (`consensus`), and its problem in the status (`node`).

use crate::commands::Commands;
use crate::settings::Settings;
use cluster::NodeId;
use consensus::shell::driver::ClusterNode;
use consensus::shell::identity::Identity;
use consensus::{ProceedError, RunNote};
use failure::{Outcome, bail};
use linux::look::{patiently, proves_absence};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The shortest interval between two writes of the note.
const WRITE_EVERY: Duration = Duration::from_millis(100);

/// The node and the boot for which a note counts.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct NoteOwner {
    boot_id: String,
    cluster: [u8; 16],
    node: NodeId,
}

/// The format of the file. The rest of a longer note may follow it.
#[derive(Serialize, Deserialize)]
struct OwnedNote {
    owner: NoteOwner,
    note: RunNote,
}

/// The file that holds this node's [`RunNote`].
#[derive(Clone)]
pub(crate) struct RunNoteFile {
    path: PathBuf,
    owner: NoteOwner,
}

impl RunNoteFile {
    pub(crate) fn of(settings: &Settings, identity: &Identity) -> io::Result<RunNoteFile> {
        let owner = NoteOwner {
            boot_id: linux::boot_id()?.to_owned(),
            cluster: identity.cluster,
            node: identity.node,
        };
        let path = settings.control.with_extension("run");
        Ok(RunNoteFile { path, owner })
    }

    /// The note of the previous daemon, if that has run in this boot.
    pub(crate) fn load(&self) -> Option<RunNote> {
        let found = match patiently(|| std::fs::read(&self.path)) {
            Err(error) if proves_absence(&error) => return None,
            read => {
                read.and_then(|bytes| postcard::from_bytes(&bytes).map_err(cluster::undecodable))
            }
        };
        match found {
            Ok(OwnedNote { owner, note }) => (owner == self.owner).then_some(note),
            Err(error) => {
                let path = self.path.display();
                tracing::warn!("cannot read {path}, so this start counts as a boot: {error}");
                None
            }
        }
    }

    /// Writes the note again after each change.
    pub(crate) async fn keep(self, cluster: Arc<ClusterNode>) {
        let mut has_failed = false;
        loop {
            cluster.run_note_changed().await;
            let Some(note) = cluster.run_note() else {
                continue;
            };

            let file = self.clone();
            let written = tokio::task::spawn_blocking(move || file.write(note)).await;
            let error = written.unwrap_or_else(|error| Err(error.into())).err();
            if let Some(error) = &error
                && !has_failed
            {
                tracing::warn!("cannot write {}: {error}", self.path.display());
            }
            has_failed = error.is_some();
            tokio::time::sleep(WRITE_EVERY).await;
        }
    }

    /// One call overwrites the old note, so a killed daemon leaves a whole one.
    fn write(&self, note: RunNote) -> io::Result<()> {
        let owner = self.owner.clone();
        let bytes = postcard::to_vec(&OwnedNote { owner, note }).map_err(io::Error::other)?;
        let mut options = File::options();
        options.write(true).create(true).truncate(false).mode(0o600);
        options.open(&self.path)?.write_all_at(&bytes, 0)
    }
}

impl Commands {
    /// Lets the voters continue that wait for an absent node.
    pub(crate) async fn proceed(&self) -> Outcome<&'static str> {
        match self.running.cluster.proceed().await {
            Ok(()) => {}
            Err(error @ ProceedError::NoMajority) => bail!(
                "{error}, so nothing was changed: start more nodes. If they are lost for good, run \
                 'pulsar stop' and 'pulsar recover'"
            ),
            Err(error @ ProceedError::NotWaiting) => {
                bail!("{error}, so nothing was changed: see 'pulsar status'")
            }
        }

        if self.node.base.until_member().await.is_err() {
            bail!(
                "the voters wait no longer, but have not admitted this node: see 'pulsar status'"
            );
        }
        Ok("the cluster continues without the absent nodes; they can return at any time")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use consensus::store::Saved;

    #[test]
    fn a_note_ends_with_its_boot() {
        let dir = tempfile::tempdir().unwrap();
        let file_in = |boot_id: &str| RunNoteFile {
            path: dir.path().join("control.run"),
            owner: NoteOwner {
                boot_id: boot_id.into(),
                cluster: [1; 16],
                node: NodeId(1),
            },
        };
        assert_eq!(file_in("first").load(), None);

        let note = RunNote::of(&Saved::default());
        file_in("a longer id").write(note.clone()).unwrap();
        file_in("first").write(note.clone()).unwrap();
        assert_eq!(file_in("first").load(), Some(note));
        assert_eq!(file_in("second").load(), None);
    }
}
