//! The notes of losses in the state directory.
//!
//! Only the daemon writes the node's record of losses. While none runs, a descriptor keeper or a
//! command that learns of a loss leaves a *note*. The next daemon moves the notes into its record.
//! A daemon that cannot write the record before it stops leaves notes beside its socket.

use super::fd_keeper::MountFds;
use crate::host::wall_ns;
use crate::mounts::Remembered;
use crate::settings::Settings;
use crate::small_files::{Prompt, SmallFile};
use fuse::MountState;
use linux::look::{self, patiently};
use node::{Node, RECORD_FILE};
use reports::losses::{Cause, Loss, LostFile, Record};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io::{self};
use std::os::fd::AsFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const NOTES: &str = "losses.d";
/// How long a daemon that stops waits for its spare notes.
const LEAVE_TIME_MAX: Duration = Duration::from_secs(3);

/// A loss that the record may not have yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Note {
    /// All processes that find this loss compute the same key.
    pub(crate) key: String,
    pub(crate) loss: Loss,
}

fn now_ms() -> u64 {
    wall_ns() / 1_000_000
}

/// Why the last daemon of a mount has ended.
pub(in crate::mounts) fn cause_in(mount_state: &MountState) -> Cause {
    if mount_state.is_stopped() {
        Cause::Stop
    } else {
        Cause::Crash
    }
}

impl Note {
    fn new(identity: &str, loss: Loss) -> Note {
        Note {
            key: cluster::ids::hex(&blake3::hash(identity.as_bytes()).as_bytes()[..8]),
            loss,
        }
    }

    /// A loss whose extent nobody knows.
    pub fn unbounded(cause: Cause) -> Note {
        Note::new(
            &wall_ns().to_string(),
            Loss {
                time_ms: now_ms(),
                cause,
                ..Loss::default()
            },
        )
    }

    /// The loss that the mount state of a crashed daemon shows, if any.
    pub(crate) fn of(mount_fds: &MountFds) -> Option<Note> {
        let Ok(mounted) = serde_json::from_slice::<Remembered>(&mount_fds.label) else {
            return Some(Note::unbounded(Cause::Crash));
        };
        let Ok(mount_state) = MountState::open(mount_fds.mount_state.as_fd()) else {
            return Some(Note::unbounded(Cause::Crash));
        };

        Note::of_state(&mounted, &mount_state)
    }

    /// The loss in a mount state that has no record yet, if any.
    pub(in crate::mounts) fn of_state(
        mounted: &Remembered,
        mount_state: &MountState,
    ) -> Option<Note> {
        let unsaved = mount_state.unrecorded();
        let file = |(ino, generation): (&u64, &Option<u64>)| LostFile {
            inode: *ino,
            generation: *generation,
            ..LostFile::default()
        };
        let fs = mounted.source().fs;
        let loss = Loss::of(
            now_ms(),
            cause_in(mount_state),
            fs,
            unsaved.iter().map(file).collect(),
        );

        // A daemon crashes only once, and all its mount states of a file system have the same
        // inodes.
        let identity = format!("{fs} {} {:?}", mount_state.signature(), unsaved.keys());
        (!unsaved.is_empty()).then(|| Note::new(&identity, loss))
    }

    /// Leaves this note for the next daemon.
    pub fn leave(&self, state_dir: &Path) -> io::Result<()> {
        let directory = state_dir.join(NOTES);
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&directory)?;

        // A descriptor keeper and a command can leave the same note at once.
        let path = directory.join(&self.key).with_extension("json");
        let draft = path.with_added_extension(format!("{}.new", nix::unistd::gettid()));
        let contents = serde_json::to_vec(self)?;
        linux::files::replace_with(&path, &draft, |draft| {
            linux::files::write(draft, &contents, 0o600)
        })?;
        std::fs::File::open(state_dir)?.sync_all()
    }

    /// Takes this note back, because the loss has not happened.
    pub fn withdraw(&self, state_dir: &Path) -> io::Result<()> {
        let directory = state_dir.join(NOTES);
        std::fs::remove_file(directory.join(&self.key).with_extension("json"))?;
        std::fs::File::open(directory)?.sync_all()
    }
}

fn read<T: DeserializeOwned>(file: &Path) -> io::Result<T> {
    Ok(serde_json::from_slice(&patiently(|| std::fs::read(file))?)?)
}

/// The notes with their files, oldest first. A damaged note still reports a loss.
fn read_notes(settings: &Settings) -> Vec<(PathBuf, Note)> {
    let places = [
        settings.state_dir.join(NOTES),
        settings.spare_dir().join(NOTES),
    ];
    // The notes of a place that cannot be listed stay there for the next daemon.
    let files = places
        .into_iter()
        .flat_map(|place| patiently(|| look::list(&place)))
        .flatten()
        .map(|entry| entry.path());
    let note = |file: PathBuf| {
        let damaged = |_| Note::new(&file.to_string_lossy(), Loss::default());
        (file.clone(), read(&file).unwrap_or_else(damaged))
    };
    let mut notes: Vec<_> = files
        .filter(|file| file.extension().is_some_and(|end| end == "json"))
        .map(note)
        .collect();
    notes.sort_by_key(|(_, note)| note.loss.time_ms);
    notes
}

/// The file with a node's record of losses.
pub(crate) fn record_file(settings: &Settings) -> SmallFile<Prompt> {
    SmallFile::vital(&settings.state_dir, &settings.spare_dir(), RECORD_FILE)
}

/// The losses of a node that are not acknowledged, as its state directory has them.
pub fn stored(settings: &Settings) -> Vec<Loss> {
    let json = record_file(settings).read().unwrap_or_default();
    let mut record: Record = serde_json::from_slice(&json).unwrap_or_default();
    for (_, Note { key, loss }) in read_notes(settings) {
        record.add(cluster::NodeId(0), &settings.name, loss, Some(key));
    }
    record.own().cloned().collect()
}

/// Leaves notes of those losses that the stored record lacks.
fn leave_spare_notes(settings: &Settings, losses: Vec<Loss>) -> io::Result<()> {
    let newest = stored(settings).iter().map(|loss| loss.time_ms).max();
    for loss in losses {
        if Some(loss.time_ms) > newest {
            Note::new(&loss.time_ms.to_string(), loss).leave(&settings.spare_dir())?;
        }
    }
    Ok(())
}

/// Gives a node the losses of earlier daemons. `held` come from their mount states.
pub(crate) async fn hand_to(node: &Arc<Node>, settings: &Settings, name: &str, held: Vec<Note>) {
    let (files, left): (Vec<_>, Vec<_>) = read_notes(settings).into_iter().unzip();
    let remove = move || {
        for file in files {
            drop(std::fs::remove_file(file));
        }
    };
    let found = left
        .into_iter()
        .chain(held)
        .map(|Note { key, loss }| (key, loss))
        .collect();
    node.damage
        .keep_losses(
            name,
            found,
            Box::pin(async { drop(tokio::task::spawn_blocking(remove).await) }),
        )
        .await;
}

/// Saves a node's losses before the daemon exits. `pulsar stop` and the next daemon must find them
/// even if the record fails.
pub(crate) async fn save_at_last(node: &Node, settings: &Settings) {
    let Some(losses) = node.damage.save_losses().await else {
        return;
    };
    let settings = settings.clone();
    let leaving = tokio::task::spawn_blocking(move || leave_spare_notes(&settings, losses));
    if !matches!(
        tokio::time::timeout(LEAVE_TIME_MAX, leaving).await,
        Ok(Ok(Ok(())))
    ) {
        tracing::error!("this node keeps no record of its last losses");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_finders_leave_one_note() {
        let state_dir = tempfile::tempdir().unwrap();
        let note = Note::new("one loss", Loss::default());
        std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    for _ in 0..50 {
                        note.leave(state_dir.path()).unwrap();
                    }
                });
            }
        });
        let files = std::fs::read_dir(state_dir.path().join(NOTES)).unwrap();
        assert_eq!(files.count(), 1);
    }
}
