//! Identifies processes by pid *and* start time, so that no signal ever goes to another process
//! that got the same pid.

use crate::settings::Settings;
use failure::{Context, Failure, Outcome};
use linux::look::{self, Look};
use linux::procfs::Stat;
use nix::fcntl::AT_FDCWD;
use nix::sys::signal::{Signal, kill};
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
use nix::unistd::Pid;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// Whether systemd started the daemon. If so, it can wait, and no user would retry.
pub(crate) fn is_started_by_systemd() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// A process, identified by its PID and start time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Process {
    /// The process ID, which the kernel may reuse.
    pub pid: i32,
    /// When it started, in clock ticks since boot.
    pub started: u64,
}

/// State (`R`, `S`, `T`, `Z` …) and start time of a process.
fn look(pid: i32) -> Look<(char, u64)> {
    Ok(Stat::of(pid.cast_unsigned())?.map(|stat| (state_of(&stat), stat.started)))
}

/// The kernel shows the state of the first thread. While other threads are still exiting, the
/// process keeps its files and its locks on them.
fn state_of(stat: &Stat) -> char {
    if stat.state == 'Z' && stat.threads > 1 {
        'R'
    } else {
        stat.state
    }
}

impl Process {
    /// This process.
    pub fn this() -> io::Result<Process> {
        let pid = std::process::id().cast_signed();
        let found = look::patiently(|| Process::with_pid(pid))?;
        Ok(found.unwrap_or(Process { pid, started: 0 }))
    }

    /// The process that has this ID now.
    pub fn with_pid(pid: i32) -> Look<Process> {
        Ok(look(pid)?.map(|(_, started)| Process { pid, started }))
    }

    /// Reads `pid start-time` from a file. It names no process for a user who may not read it.
    pub fn read(path: &Path) -> Look<Process> {
        let text = match look::read(path) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => None,
            text => text?,
        };
        let parse = |text: Vec<u8>| {
            let (pid, started) = str::from_utf8(&text).ok()?.trim().split_once(' ')?;
            Some(Process {
                pid: pid.parse().ok()?,
                started: started.parse().ok()?,
            })
        };
        Ok(text.and_then(parse))
    }

    /// The first live process that one of the files names.
    pub fn named_by(files: &[PathBuf]) -> Look<Process> {
        let mut answer = Ok(None);
        for file in files {
            match Process::read(file) {
                Ok(Some(process)) if process.alive()? => return Ok(Some(process)),
                Ok(_) => {}
                // Another file may lie on a better disk.
                Err(error) => answer = Err(error),
            }
        }
        answer
    }

    /// Writes `pid start-time` to a file.
    pub fn write(self, path: &Path) -> io::Result<()> {
        path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        linux::files::replace(
            path,
            format!("{} {}\n", self.pid, self.started).as_bytes(),
            0o600,
        )
    }

    /// Whether the process is alive. A zombie is not.
    pub fn alive(self) -> io::Result<bool> {
        Ok(self
            .state()?
            .is_some_and(|state| !matches!(state, 'Z' | 'X')))
    }

    /// Whether the process has surely ended.
    pub fn has_ended(self) -> bool {
        matches!(self.alive(), Ok(false))
    }

    /// Whether it is surely stopped by a signal.
    pub fn paused(self) -> bool {
        matches!(self.state(), Ok(Some('T' | 't')))
    }

    fn state(self) -> Look<char> {
        let own = look(self.pid)?.filter(|(_, started)| *started == self.started);
        Ok(own.map(|(state, _)| state))
    }

    /// Sends a signal, if the process is alive. Without that answer it sends none, because another
    /// process may have the id by now.
    pub fn signal(self, signal: Signal) -> Outcome<()> {
        let is_alive = look::patiently(|| self.alive());
        if !is_alive.context(|| format!("cannot look at process {}", self.pid))? {
            return Ok(());
        }
        match kill(Pid::from_raw(self.pid), signal) {
            Ok(()) | Err(nix::errno::Errno::ESRCH) => Ok(()),
            Err(e) => Err(Failure::new(format!(
                "cannot send {signal} to process {}: {}",
                self.pid,
                e.desc()
            ))),
        }
    }

    /// Waits until the process has exited. Returns false if that takes too long.
    #[must_use]
    pub fn wait_gone(self, limit: Duration) -> bool {
        let mut waited = Duration::ZERO;
        while !self.has_ended() {
            if waited >= limit {
                return false;
            }
            let step = Duration::from_millis(20);
            std::thread::sleep(step);
            waited += step;
        }
        true
    }
}

/// A daemon's PID files. The second one lets `pulsar stop` find the daemon if the system disk is
/// full or broken.
pub fn pid_files(settings: &Settings) -> [PathBuf; 2] {
    [
        settings.state_dir.join("pulsard.pid"),
        settings.control.with_extension("pid"),
    ]
}

/// Shows that a daemon which stops still writes its data.
pub(crate) fn touch_pid_files(settings: &Settings) {
    for file in pid_files(settings) {
        let now = &TimeSpec::UTIME_NOW;
        let _ = utimensat(AT_FDCWD, &file, now, now, UtimensatFlags::NoFollowSymlink);
    }
}

/// The times of the PID files. They change while a daemon that stops asks for more time.
pub fn signs_of_life(settings: &Settings) -> [Option<SystemTime>; 2] {
    pid_files(settings).map(|file| file.metadata().ok()?.modified().ok())
}

/// The log of a daemon that `pulsar start` has started.
pub fn log_file(settings: &Settings) -> PathBuf {
    settings.state_dir.join("pulsard.log")
}

/// The daemon's process, if it is alive.
pub fn daemon_of(settings: &Settings) -> Outcome<Option<Process>> {
    look::patiently(|| Process::named_by(&pid_files(settings)))
        .context(|| "cannot find out whether pulsard runs".into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn foreign_processes_are_left_alone() {
        let this = Process::this().unwrap();
        assert!(this.alive().unwrap() && !this.paused());
        let stranger = Process {
            started: this.started + 1,
            ..this
        };
        assert!(stranger.has_ended());

        stranger.signal(Signal::SIGKILL).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pid");
        this.write(&path).unwrap();
        assert_eq!(Process::read(&path).unwrap(), Some(this));

        // A full state directory keeps the file of an earlier daemon.
        let second = dir.path().join("run/pid");
        stranger.write(&path).unwrap();
        this.write(&second).unwrap();
        assert_eq!(Process::named_by(&[path, second]).unwrap(), Some(this));
    }

    #[test]
    fn a_process_ends_with_its_last_thread() {
        let line = |threads: u32| {
            format!("7 (a) Z) Z 1 7 7 0 -1 4 0 0 0 0 1 2 0 0 20 0 {threads} 0 4242 0 0")
        };
        assert_eq!(
            [3, 1].map(|threads| state_of(&Stat::parse(line(threads).as_bytes()).unwrap())),
            ['R', 'Z']
        );
    }

    #[test]
    fn a_killed_child_counts_as_gone() {
        let mut child = Command::new("sleep").arg("100").spawn().unwrap();
        let pid = child.id().cast_signed();
        let process = Process {
            pid,
            started: look(pid).unwrap().unwrap().1,
        };
        process.signal(Signal::SIGSTOP).unwrap();
        while !process.paused() {
            std::thread::sleep(Duration::from_millis(1));
        }

        process.signal(Signal::SIGKILL).unwrap();
        assert!(process.wait_gone(Duration::from_secs(5)));
        child.wait().unwrap();
    }
}
