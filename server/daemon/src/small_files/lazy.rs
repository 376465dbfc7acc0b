//! The policy of a JSON file for which nothing may wait, such as the history.
//!
//! Each change first goes to the copy. The file itself follows at an interval.
//!
//! Invariants:
//! - No write wakes a data disk, except the last one of a daemon that stops.
//! - A place that hangs or fails holds up neither the other place nor a caller.
//! - The contents of another cluster never load.

use super::{Place, SmallFile, replace_or_create};
use crate::settings::Settings;
use crate::system_disk;
use linux::look::{patiently, proves_absence};
use node::Node;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// The shortest interval between two writes of the copy.
const COPY_EVERY: Duration = Duration::from_millis(200);
/// The pause after a write has failed, or has been put off.
const RETRY: Duration = Duration::from_secs(5);
/// How long a daemon that stops waits for its last write.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(2);

/// The format of the file.
#[derive(Serialize, Deserialize)]
struct Stamped<T> {
    cluster: [u8; 16],
    contents: T,
}

/// A task writes the changes in the background.
pub(crate) struct Lazy {
    cluster: [u8; 16],
    changed: watch::Sender<()>,
    /// No write may bring the file back.
    is_erased: AtomicBool,
}

impl Place {
    /// Returns whether the write has succeeded. It logs only the first of several failures.
    async fn write(&self, policy: &Lazy, contents: impl Serialize + Send + 'static) -> bool {
        let turn = self.turn.clone().lock_owned().await;
        if policy.is_erased.load(Ordering::SeqCst) {
            return true;
        }

        let path = self.path.clone();
        let cluster = policy.cluster;
        let stamped = Stamped { cluster, contents };
        let write = move || {
            let _turn = turn;
            replace_or_create(&path, &serde_json::to_vec(&stamped)?)
        };
        let written = tokio::task::spawn_blocking(write).await;
        let error = written.unwrap_or_else(|error| Err(error.into())).err();

        let failure = error.map(|error| format!("cannot write {}: {error}", self.path.display()));
        let earlier = std::mem::replace(&mut *self.failure.lock(), failure.clone());
        if let (None, Some(failure)) = (earlier, &failure) {
            tracing::warn!("{failure}; pulsard keeps trying");
        }
        failure.is_none()
    }

    /// Removes the file, with its draft and a damaged predecessor.
    async fn erase(&self) -> io::Result<()> {
        let turn = self.turn.clone().lock_owned().await;
        let draft = self.path.with_extension("json.new");
        let paths = [self.path.clone(), draft, aside_of(&self.path)];
        let remove = move || {
            let _turn = turn;
            let mut result = Ok(());
            for path in paths {
                match std::fs::remove_file(path) {
                    Err(error) if !proves_absence(&error) => result = Err(error),
                    _ => {}
                }
            }
            result
        };
        tokio::task::spawn_blocking(remove).await?
    }
}

fn read<T: DeserializeOwned>(path: &Path) -> io::Result<Stamped<T>> {
    let bytes = patiently(|| std::fs::read(path))?;
    // The parser's own message can quote the contents, such as the URL of an alert.
    serde_json::from_slice(&bytes).map_err(|error| {
        let why = format!(
            "it is damaged in line {}, column {}",
            error.line(),
            error.column()
        );
        io::Error::new(ErrorKind::InvalidData, why)
    })
}

/// The name that a file gets if it cannot be read.
fn aside_of(path: &Path) -> PathBuf {
    path.with_extension("damaged")
}

impl SmallFile<Lazy> {
    pub(crate) fn lazy(settings: &Settings, cluster: [u8; 16], name: &str) -> Self {
        Self::lazy_in(&settings.state_dir, &settings.spare_dir(), cluster, name)
    }

    fn lazy_in(state_dir: &Path, spare_dir: &Path, cluster: [u8; 16], name: &str) -> Self {
        SmallFile {
            durable: Place::new(state_dir.join(name)),
            copy: Some(Place::new(spare_dir.join(name))),
            policy: Lazy {
                cluster,
                changed: watch::Sender::new(()),
                is_erased: AtomicBool::new(false),
            },
        }
    }

    fn copy(&self) -> &Place {
        self.copy.as_ref().expect("a lazy file has a copy")
    }

    /// The contents of the file, and then those of its copy. Either may be missing or newer. This
    /// blocks.
    pub(crate) fn load<T: DeserializeOwned>(&self) -> Vec<T> {
        let mut found = Vec::new();
        for Place { path, .. } in [&self.durable, self.copy()] {
            match read::<T>(path) {
                Ok(stamped) if stamped.cluster == self.policy.cluster => {
                    found.push(stamped.contents)
                }
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => {
                    // The next write would destroy what a person can still read.
                    let aside = aside_of(path);
                    let fate = match std::fs::rename(path, &aside) {
                        Ok(()) => format!("it is now {}", aside.display()),
                        Err(error) => format!("cannot rename it either: {error}"),
                    };
                    tracing::warn!("cannot read {}: {error}; {fate}", path.display());
                }
            }
        }
        found
    }

    /// The file that this daemon or an earlier one has set aside, if there is one. This blocks.
    pub(crate) fn damaged_file(&self) -> Option<PathBuf> {
        let aside = aside_of(&self.durable.path);
        let is_there = patiently(|| aside.symlink_metadata()).is_ok();
        is_there.then_some(aside)
    }

    /// Asks for a write.
    pub(crate) fn mark_changed(&self) {
        self.policy.changed.send_replace(());
    }

    /// Why the last write to the state directory has failed.
    pub(crate) fn failure(&self) -> Option<String> {
        self.durable.failure.lock().clone()
    }

    /// Writes the changes, to the state directory at most at this interval. Never returns.
    pub(crate) async fn keep<T: Serialize + Send + 'static>(
        &self,
        node: &Node,
        every: Duration,
        contents: impl Fn() -> T,
    ) {
        tokio::join!(
            self.keep_place(&self.durable, node, every, &contents),
            self.keep_place(self.copy(), node, COPY_EVERY, &contents),
        );
    }

    async fn keep_place<T: Serialize + Send + 'static>(
        &self,
        place: &Place,
        node: &Node,
        every: Duration,
        contents: &impl Fn() -> T,
    ) {
        let mut changed = self.policy.changed.subscribe();
        // The previous daemon may have written its last changes to the copy only.
        changed.mark_changed();
        // The directory of the copy may not exist yet, but it lies beside the control socket.
        let is_copy = place.path == self.copy().path;
        let dir = place.path.ancestors().nth(1 + usize::from(is_copy));
        let dir = dir.unwrap_or(&place.path);

        while changed.changed().await.is_ok() {
            while system_disk::would_wake_a_disk(node, dir).await
                || !place.write(&self.policy, contents()).await
            {
                sleep(RETRY).await;
            }
            sleep(every).await;
        }
    }

    /// Writes the file now, and returns why that has failed.
    pub(crate) async fn write_now(
        &self,
        contents: impl Serialize + Send + 'static,
        limit: Duration,
    ) -> Result<(), String> {
        if timeout(limit, self.durable.write(&self.policy, contents))
            .await
            .is_err()
        {
            let path = self.durable.path.display();
            return Err(format!("cannot write {path} within {} s", limit.as_secs()));
        }
        self.failure().map_or(Ok(()), Err)
    }

    /// Writes the file a last time, because the machine may be shutting down.
    pub(crate) async fn close(&self, contents: impl Serialize + Send + 'static) {
        if let Err(why) = self.write_now(contents, CLOSE_TIME_MAX).await {
            tracing::warn!("{why}; a restart of this machine may lose its newest contents");
        }
    }

    /// Removes the file and its copy for good, because they have secrets.
    pub(crate) async fn erase(&self) {
        self.policy.is_erased.store(true, Ordering::SeqCst);
        for place in [self.copy(), &self.durable] {
            let erased = timeout(CLOSE_TIME_MAX, place.erase()).await;
            if let Err(error) = erased.unwrap_or_else(|late| Err(late.into())) {
                let path = place.path.display();
                tracing::warn!("cannot remove {path}: {error}; it has secrets, so remove it");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file_in(dir: &Path, cluster: u8) -> SmallFile<Lazy> {
        SmallFile::lazy_in(dir, &dir.join("spare"), [cluster; 16], "list.json")
    }

    #[tokio::test]
    async fn only_sound_contents_of_this_cluster_load() {
        let dir = tempfile::tempdir().unwrap();
        let file = file_in(dir.path(), 1);
        file.close(7).await;
        file.copy().write(&file.policy, 8).await;
        assert_eq!(file.load::<u8>(), [7, 8]);
        assert!(file_in(dir.path(), 2).load::<u8>().is_empty());

        std::fs::write(&file.durable.path, "{").unwrap();
        assert_eq!(file.load::<u8>(), [8]);
        assert_eq!(file.damaged_file(), Some(dir.path().join("list.damaged")));

        file.erase().await;
        file.close(9).await;
        assert!(file.load::<u8>().is_empty() && file.damaged_file().is_none());
    }

    #[tokio::test]
    async fn a_late_write_is_a_failure() {
        let dir = tempfile::tempdir().unwrap();
        let file = file_in(dir.path(), 1);
        let _hanging_write = file.durable.turn.lock().await;
        let why = file.write_now(7, Duration::ZERO).await.unwrap_err();
        assert!(why.ends_with("list.json within 0 s"), "{why}");
    }
}
