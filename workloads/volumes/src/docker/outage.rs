//! Carries Docker through an outage of the cluster: it bounds the wait of `Mount`, keeps the saved
//! names current, and lets `engine` repeat the failed starts.

use super::{Plugin, engine};
use crate::heal::UNUSED_MAX;
use crate::{Context, Error, FS_NAME, Handle, Kind, Name, Result, clock};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long `Mount` waits for the cluster. A starting engine answers no command meanwhile.
const MOUNT_WAIT: Duration = Duration::from_secs(30);
/// The time between two readings of the names.
const REFRESH: Duration = Duration::from_secs(3);

impl Plugin {
    /// `caller` is the process id of the engine.
    pub(super) fn mount(self: &Arc<Self>, name: &Name, user: &str, caller: u32) -> Result<PathBuf> {
        // If the driver ends during this call, only the next one can note the failure.
        self.note(&self.engine_file(), caller);
        let began = clock::now();
        let lent = self.lend(name, user);
        let is_outage = lent
            .as_ref()
            .is_err_and(|error| error.kind == Kind::Unavailable);

        // The engine may have given up a call that has succeeded late.
        if is_outage || clock::now() > began + MOUNT_WAIT {
            self.note(&self.failure_file(), caller);
        }
        match lent {
            Err(error) if is_outage => Err(Error::new(
                error.kind,
                format!("{}: {error}", engine::OUTAGE),
            )),
            other => other,
        }
    }

    /// Answers a `Mount` without a body. Docker sends that when it repeats a call whose connection
    /// has broken, because its first attempt has used the body up.
    pub(super) fn refuse_repeated_mount(&self, caller: u32) -> Error {
        self.note(&self.failure_file(), caller);
        let text = format!(
            "{}: its driver has restarted during this call",
            engine::OUTAGE
        );
        Error::new(Kind::Unavailable, text)
    }

    /// Writes the process id of the engine, and the time. A container may start even if that fails.
    fn note(&self, file: &Path, caller: u32) {
        let note = format!("{caller} {}", clock::now().as_nanos());
        let _one = self.noting_failure.lock();
        let _ = std::fs::write(file, note);
    }

    /// Notes a failure for the calls that the previous driver has left without an answer, and for
    /// those that have found no driver.
    pub(super) fn note_missed_mounts(&self) {
        let _one = self.noting_failure.lock();
        if !self.failure_file().exists() {
            // The file is missing if Docker has not mounted a volume since the boot.
            let _ = std::fs::copy(self.engine_file(), self.failure_file());
        }
    }

    fn lend(self: &Arc<Self>, name: &Name, user: &str) -> Result<PathBuf> {
        // Work that outlasts the call must take no tenancy, so the wait comes first.
        self.await_cluster()?;
        let lent = self.resolve(name).and_then(|name| {
            self.volumes
                .lend(&Handle::Volume(name), user, clock::now() + UNUSED_MAX)
        });
        // An outage may have begun since.
        if lent.as_ref().is_err_and(|error| error.kind == Kind::Failed) {
            self.await_cluster()?;
        }
        lent
    }

    fn await_cluster(self: &Arc<Self>) -> Result<()> {
        match self.within(MOUNT_WAIT, Plugin::refresh_names) {
            Ok(_) => Ok(()),
            Err(error) => Err(Error::new(Kind::Unavailable, error.message)),
        }
    }

    /// Has the caller and the time of the last failed `Mount`. Each new daemon restarts the driver,
    /// so memory would not do.
    fn failure_file(&self) -> PathBuf {
        self.volumes.site.run_dir.join("docker-failure")
    }

    /// Has the caller and the time of the last `Mount`, whatever its result.
    fn engine_file(&self) -> PathBuf {
        self.volumes.site.run_dir.join("docker-engine")
    }

    pub(super) fn follow_cluster(&self) {
        let mut has_names = false;
        let mut logged = None;
        while !self.is_stopped.load(Ordering::Relaxed) {
            // An unmount by the administrator lasts until Docker needs a volume.
            let is_due = !has_names || self.failure_file().exists() || self.is_mounted();
            if is_due && self.refresh_names().is_ok() {
                has_names = true;
                crate::serve::log(&mut logged, self.repeat_starts());
            }
            std::thread::sleep(REFRESH);
        }
    }

    fn is_mounted(&self) -> bool {
        let state = self.volumes.daemon.broken().unwrap_or_default();
        state.live.iter().any(|(fs, _)| fs == FS_NAME)
    }

    fn repeat_starts(&self) -> Result<()> {
        let file = self.failure_file();
        let Ok(note) = std::fs::read_to_string(&file) else {
            return Ok(());
        };

        // systemd would start a stopped engine for a call, and a new engine tries by itself.
        let caller = note.split_once(' ').and_then(|(pid, _)| pid.parse().ok());
        let engine = caller.map_or(Ok(None), linux::procfs::Stat::of);
        let is_running = engine
            .context(|| "cannot look at Docker's engine".into())?
            .is_some();
        if is_running && self.volumes.site.owns_machine {
            engine::start_waiting(&self.volumes, Path::new(engine::SOCKET))?;
        }

        let _one = self.noting_failure.lock();
        if std::fs::read_to_string(&file).is_ok_and(|newest| newest == note) {
            let _ = std::fs::remove_file(&file);
        }
        Ok(())
    }
}
