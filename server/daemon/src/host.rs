//! The real machine of a node: its clock, its randomness, and its state directory.

mod grant_file;

use crate::disks::{backing, power};
use crate::small_files::SmallFiles;
use cluster::BoxFuture;
use cluster::config::Class;
use grant_file::GrantFile;
use linux::look::{IfKnown, Look, patiently};
use linux::procfs::Stat;
use node::{Backing, Host};
use sld::absence::GrantStore;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The time limit for a look at the storage below a disk, which can hang.
const PROBE_TIME_MAX: Duration = Duration::from_secs(5);

/// Nanoseconds since 1970. The clock may jump, so only events and file timestamps use it.
#[allow(clippy::disallowed_methods, reason = "the daemon's wall clock")]
pub fn wall_ns() -> u64 {
    let since = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

pub(crate) struct Machine {
    pub state_dir: PathBuf,
    pub files: Arc<SmallFiles>,
    /// The directory for the files that are valid until the next boot.
    pub boot_dir: PathBuf,
    /// See [`linux::boot_id`].
    pub boot_id: &'static str,
    pub commit: &'static str,
}

impl Host for Machine {
    fn wall_ns(&self) -> u64 {
        wall_ns()
    }

    fn random(&self) -> [u8; 16] {
        consensus::shell::identity::random().unwrap_or_default()
    }

    fn read(&self, file: &str) -> io::Result<Vec<u8>> {
        let file = self.files.vital(file);
        patiently(|| file.read())
    }

    fn save(&self, file: &'static str, bytes: Vec<u8>) -> BoxFuture<'static, ()> {
        Box::pin(self.files.clone().save(file, bytes))
    }

    fn write_vital(
        &self,
        file: &'static str,
        bytes: Vec<u8>,
    ) -> BoxFuture<'static, io::Result<()>> {
        let file = self.files.vital(file);
        Box::pin(async { tokio::task::spawn_blocking(move || file.write(&bytes)).await? })
    }

    fn try_write(&self) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(crate::system_disk::try_write(self.state_dir.clone()))
    }

    fn grant_store(&self) -> Box<dyn GrantStore> {
        Box::new(GrantFile::new(self.boot_dir.clone()))
    }

    fn compute(&self, job: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        let running = tokio::task::spawn_blocking(job);
        Box::pin(async { drop(running.await) })
    }

    fn commit(&self) -> &str {
        self.commit
    }

    fn guess_class(&self, path: &str) -> BoxFuture<'static, Option<Class>> {
        let path = PathBuf::from(path);
        let guess = tokio::task::spawn_blocking(move || backing::guess_class(&path));
        Box::pin(async { tokio::time::timeout(PROBE_TIME_MAX, guess).await.ok()?.ok() })
    }

    fn backing_of(&self, path: &str) -> BoxFuture<'static, Option<Backing>> {
        let path = PathBuf::from(path);
        let look = tokio::task::spawn_blocking(move || {
            let found = backing::of_disk(&path);
            let shown = path.display();
            found.inspect_err(|error| {
                tracing::debug!("cannot measure the storage of {shown}: {error}")
            })
        });
        Box::pin(async {
            let found = tokio::time::timeout(PROBE_TIME_MAX, look)
                .await
                .ok()?
                .ok()?;
            found.ok()
        })
    }

    fn is_asleep(&self, path: &str) -> BoxFuture<'static, bool> {
        let path = PathBuf::from(path);
        let answer = tokio::task::spawn_blocking(move || power::is_asleep(&path));
        Box::pin(async {
            let answer = tokio::time::timeout(PROBE_TIME_MAX, answer).await;
            matches!(answer, Ok(Ok(true)))
        })
    }

    fn is_state_asleep(&self) -> BoxFuture<'static, bool> {
        self.is_asleep(&self.state_dir.to_string_lossy())
    }

    fn boot(&self) -> u64 {
        let hash = blake3::hash(self.boot_id.as_bytes());
        let first = hash.as_bytes().first_chunk();
        first.copied().map_or(0, u64::from_le_bytes)
    }

    fn start_of(&self, pid: u32) -> BoxFuture<'static, Look<u64>> {
        // A first thread that has exited looks like a zombie while the others run.
        let read = move || {
            let living = Stat::of(pid)?.filter(|stat| stat.state != 'Z' || stat.threads > 1);
            Look::Ok(living.map(|stat| stat.started))
        };
        Box::pin(async move { tokio::task::spawn_blocking(read).await? })
    }

    fn program_name(&self, pid: u32) -> Option<Vec<u8>> {
        linux::procfs::name(pid).if_known()
    }
}
