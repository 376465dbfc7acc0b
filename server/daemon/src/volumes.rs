//! Starts and ends the driver's process, `pulsar volume serve`.
//!
//! Invariants:
//! - The driver outlives the daemon, because a pod must be able to end while the daemon is down.
//! - Each new daemon restarts it. So it always has the daemon's program and settings.

use crate::process::Process;
use crate::settings::{CONFIG_FILE, CONTROL_SOCKET, Settings};
use failure::{Context, Outcome, bail};
use linux::Device;
use linux::look::{self, IfKnown};
use linux::mounts::Mounted;
use nix::sys::signal::Signal;
use serde::Deserialize;
use services::shell::{ask_systemd, is_unanswered, systemctl};
use std::io::ErrorKind;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// The driver's systemd unit.
pub const UNIT: &str = "pulsar-volumes.service";
/// The file in the state directory from which the driver reads its settings.
pub(crate) const SETTINGS_FILE: &str = "volumes.json";
/// How long a killed driver may take to end.
const END_TIME_MAX: Duration = Duration::from_secs(5);

/// The files of one node's driver.
#[derive(Clone, Debug)]
pub struct Driver {
    /// The directory with its process id, its records and its mounts.
    pub run_dir: PathBuf,
    /// The daemon's copy of the cluster's settings. With it, the driver starts before the cluster
    /// does.
    pub settings: PathBuf,
    /// Whether the node is the machine's own one, and not part of a local cluster.
    pub owns_machine: bool,
    log: PathBuf,
}

/// A part of the driver's record of a bind.
#[derive(Deserialize)]
struct BindRecord {
    client: String,
    bind: BindTarget,
    device: (u32, u32),
    root: PathBuf,
}

#[derive(Deserialize)]
struct BindTarget {
    target: PathBuf,
}

impl Driver {
    /// Touches nothing.
    pub fn of(settings: &Settings) -> Driver {
        let run_dir = settings.control.with_file_name("volumes");
        Driver {
            run_dir: std::path::absolute(&run_dir).unwrap_or(run_dir),
            settings: settings.state_dir.join(SETTINGS_FILE),
            owns_machine: settings.control == Path::new(CONTROL_SOCKET),
            log: settings.state_dir.join("volumes.log"),
        }
    }

    /// The file with its process id.
    pub fn pid_file(&self) -> PathBuf {
        self.run_dir.join("driver.pid")
    }

    /// Its process, if that is alive.
    pub fn process(&self) -> Outcome<Option<Process>> {
        Process::named_by(&[self.pid_file()])
            .context(|| "cannot find out whether the driver of the volumes runs".into())
    }

    /// Whether the node may have binds that the driver mends after a stop.
    pub fn has_binds(&self) -> bool {
        look::list(self.run_dir.join("binds")).map_or(true, |records| !records.is_empty())
    }

    /// Returns a function that tells whether the driver mends a mount, which may lie in the
    /// daemon's namespace. The driver mends all that shows a container's volume, and the mounts of
    /// `FS:/PATH` themselves.
    pub(crate) fn tells_own_binds(&self) -> impl Fn(&Mounted, bool) -> bool + use<> {
        let read = || {
            let mut records = Vec::<BindRecord>::new();
            for entry in std::fs::read_dir(self.run_dir.join("binds"))? {
                match std::fs::read(entry?.path()) {
                    Err(e) if e.kind() == ErrorKind::NotFound => {}
                    bytes => records.extend(serde_json::from_slice::<BindRecord>(&bytes?).ok()),
                }
            }
            std::io::Result::Ok(records)
        };
        let records = read();
        move |mount, is_here| match &records {
            Ok(records) => records.iter().any(
                |BindRecord {
                     client,
                     bind,
                     device,
                     root,
                 }| {
                    let shows =
                        mount.device == Device(device.0, device.1) && mount.root.starts_with(root);
                    shows && (client != "mount" || is_here && mount.dir == bind.target)
                },
            ),
            Err(e) => e.kind() != ErrorKind::NotFound,
        }
    }

    /// Kills it. It keeps nothing in its memory that its successor needs.
    pub fn end(&self) -> Outcome<()> {
        let Some(process) = self.process()? else {
            return Ok(());
        };
        process.signal(Signal::SIGKILL)?;
        if !process.wait_gone(END_TIME_MAX) {
            bail!(
                "the driver of the volumes (process {}) survives SIGKILL; see 'dmesg'",
                process.pid
            );
        }
        Ok(())
    }

    /// Whether systemd starts it.
    pub(crate) fn has_unit(config: &Path) -> bool {
        if !crate::process::is_started_by_systemd() || config != Path::new(CONFIG_FILE) {
            return false;
        }
        // Each installation has the unit, and a driver beside that would keep the real one out.
        let found = ask_systemd(&["cat", UNIT]);
        found.is_ok() || is_unanswered(&found)
    }

    /// Lets systemd start it at each boot, before the containers, or no longer.
    pub(crate) fn set_at_boot(starts: bool) -> Outcome<()> {
        let enabled = ask_systemd(&["is-enabled", UNIT]);
        if enabled.is_ok() == starts && !is_unanswered(&enabled) {
            return Ok(());
        }
        let verb = if starts { "enable" } else { "disable" };
        systemctl(&[verb, "--quiet", UNIT])
            .map(drop)
            .context(|| format!("cannot {verb} {UNIT}"))
    }

    /// Starts it, in the place of one that runs.
    pub(crate) fn start(&self, config: &Path, has_unit: bool) -> Outcome<()> {
        let what = || "cannot start it".to_owned();
        if has_unit {
            // A driver from before the unit would keep the new one out.
            let groups = self
                .process()?
                .and_then(|own| linux::procfs::read(own.pid.cast_unsigned(), "cgroup").if_known());
            if groups.is_some_and(|groups| !String::from_utf8_lossy(&groups).contains(UNIT)) {
                self.end()?;
            }
            // This mode cancels no stop that a shutdown has queued.
            return systemctl(&["restart", "--no-block", "--job-mode=fail", UNIT])
                .map(drop)
                .context(what);
        }

        self.end()?;
        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(&self.log);

        // This path leads to the running program, even if an upgrade has replaced its file.
        let mut command = Command::new("/proc/self/exe");
        command
            .arg0("pulsar")
            .arg("--config")
            .arg(std::path::absolute(config).context(what)?);
        command
            .args(["volume", "serve", "--detach"])
            .env_remove("NOTIFY_SOCKET");
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log.map_or_else(|_| Stdio::null(), Stdio::from));
        command.status().map(drop).context(what)
    }
}
