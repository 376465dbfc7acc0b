//! Finds the processes of a service that have left its control group, as `su` does under logind.
//!
//! No parent leads to them: systemd starts a unit's processes and adopts its orphans, and a
//! supervisor can die. So each start gets a timer slack of its own, a little above the kernel's
//! default. Each child inherits that value, also through `su -` and `setsid`.
//!
//! Invariant: two starts on one machine never have the same value.

use super::cgroup::Cgroup;
use super::unit::Unit;
use crate::Name;
use crate::shell::wire;
use linux::procfs;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;

/// The values lie between 50 and 100 µs. They are odd, because other programs choose round ones.
const SLACK_MIN_NS: u32 = 50_001;
const SLACKS: u32 = 25_000;
/// A supervisor locks one byte of this empty file for each value that it uses.
const LOCKS: &str = "/run/pulsar-slacks.lock";

/// The processes of one start, wherever they are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Descendants {
    pub service: Name,
    pub slack_ns: u32,
    /// The group in which they belong.
    pub home: Cgroup,
    /// Whether those outside end with the service.
    pub end_with_it: bool,
}

/// Each process with its timer slack. Only root can read those.
fn slacks() -> impl Iterator<Item = (u32, u32)> {
    let slack = |pid| {
        procfs::words(&procfs::read(pid, "timerslack_ns")?)
            .next()?
            .parse()
            .ok()
    };
    procfs::processes()
        .unwrap_or_default()
        .into_iter()
        .filter_map(move |pid| Some((pid, slack(pid)?)))
}

/// Whether a process still runs. The first thread of such a process may have ended.
fn is_alive(pid: u32) -> bool {
    procfs::Status::of(pid).is_some_and(|own| {
        own.field("State").next() != Some("Z") || own.number("Threads", 0) > Some(1)
    })
}

impl Descendants {
    /// Reserves a value for as long as the file is open. `None` without root.
    pub(super) fn reserve(
        service: Name,
        home: Cgroup,
        end_with_it: bool,
    ) -> Option<(Descendants, File)> {
        let file = File::options()
            .append(true)
            .create(true)
            .mode(0o600)
            .open(LOCKS)
            .ok()?;
        let lock = |value: u32| {
            let l_type = libc::F_WRLCK as libc::c_short;
            let l_whence = libc::SEEK_SET as libc::c_short;
            fcntl(
                &file,
                FcntlArg::F_OFD_SETLK(&libc::flock {
                    l_type,
                    l_whence,
                    l_start: value.into(),
                    l_len: 1,
                    l_pid: 0,
                }),
            )
            .is_ok()
        };

        // The processes of an earlier start may have outlived it. A container has other locks, so
        // the search begins anywhere.
        let used = BTreeSet::from_iter(slacks().map(|(_, slack)| slack));
        let first = (wire::boot_time().0 % u64::from(SLACKS)) as u32;
        let mut values = (0..SLACKS).map(|step| SLACK_MIN_NS + 2 * ((first + step) % SLACKS));
        let slack_ns = values.find(|value| !used.contains(value) && lock(*value))?;
        Some((
            Descendants {
                service,
                slack_ns,
                home,
                end_with_it,
            },
            file,
        ))
    }

    /// The processes outside the service's group, each with the path of its own.
    fn outside(&self) -> impl Iterator<Item = (u32, String)> {
        let inside = BTreeSet::from_iter(self.home.processes());
        let others =
            slacks().filter(move |(pid, slack)| *slack == self.slack_ns && !inside.contains(pid));
        // A process may be newer than that list.
        let cgroups = others.filter_map(|(pid, _)| Some((pid, procfs::control_group(pid)?)));
        cgroups.filter(|(pid, cgroup)| {
            Cgroup::at(cgroup).is_ok_and(|cgroup| !self.home.contains(&cgroup)) && is_alive(*pid)
        })
    }

    /// Describes a process that has left, as a sentence. A command of its unit may use `su`, as
    /// long as systemd waits for it.
    pub(super) fn escape(&self, unit: Option<&Unit>) -> Option<String> {
        let first = BTreeSet::from_iter(self.outside());
        if first.is_empty() || unit.is_some_and(Unit::runs_command) {
            return None;
        }
        // Such a command may have ended since the first look.
        let (pid, cgroup) = self.outside().find(|process| first.contains(process))?;
        let name = String::from_utf8_lossy(&procfs::name(pid).unwrap_or_default()).into_owned();
        let cgroup = cgroup.rsplit('/').next().unwrap_or_default();
        Some(format!(
            "{name:?} has moved to {cgroup:?}; change the user with --user, User= or setpriv, and \
             not with su"
        ))
    }

    /// Sends a signal to the processes outside, if they end with the service. Returns whether there
    /// was one.
    pub(super) fn signal(&self, signal: Option<Signal>) -> bool {
        let send = |(pid, _): &(u32, _)| _ = kill(Pid::from_raw(pid.cast_signed()), signal);
        self.end_with_it && self.outside().inspect(send).count() > 0
    }

    /// Kills them. Returns whether there was one.
    pub(super) fn kill(&self) -> bool {
        self.signal(Some(Signal::SIGKILL))
    }
}
