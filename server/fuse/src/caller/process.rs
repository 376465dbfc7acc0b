//! Finds the processes and sessions of callers, and finds out whether they still run.
//!
//! A process holds a lock during `exec`, also while it waits for the mount. A reader of its
//! `/proc/PID/stat` waits for that lock. So a thread that serves requests reads only `status` of a
//! process that may still call `exec`.
//!
//! Excludes: processes in another process namespace. They have no session here.

use super::Thread;
use linux::look::{IfKnown, Look};
use linux::procfs::{self, Stat, Status};
use nix::time::{ClockId, clock_gettime};
use nix::unistd::{Pid, getsid};
use std::io;
use std::sync::OnceLock;
use std::time::Duration;

/// The time since the machine booted, in the unit of start times in `/proc`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Ticks(pub(crate) u64);

impl Ticks {
    pub(crate) fn now() -> Ticks {
        let now = clock_gettime(ClockId::CLOCK_BOOTTIME)
            .map(Duration::from)
            .unwrap_or_default();
        Ticks(now.as_secs() * 100 + u64::from(now.subsec_millis() / 10))
    }
}

/// The state of a thread or a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    /// It runs, or exits of its own accord.
    Alive,
    /// A signal ends it, but it still waits for something.
    Killed,
    Gone,
    /// The daemon could not look.
    Unknown,
}

impl Fate {
    pub(crate) fn may_live(self) -> bool {
        matches!(self, Fate::Alive | Fate::Unknown)
    }
}

/// Looks at the daemon itself until that has worked once.
fn own_group(
    known: &'static OnceLock<Option<String>>,
    look: fn(u32) -> Look<String>,
) -> io::Result<&'static Option<String>> {
    if let Some(group) = known.get() {
        return Ok(group);
    }
    let group = look(std::process::id())?;
    Ok(known.get_or_init(|| group))
}

impl Thread {
    /// Whether the daemon runs in the machine's initial process namespace, and so can see all
    /// callers.
    pub(crate) fn are_all_seen() -> bool {
        // The kernel gives that namespace a fixed number (`PID_NS_INIT_INO`).
        procfs::link(std::process::id(), "ns/pid")
            .if_known()
            .is_some_and(|link| link.as_os_str() == "pid:[4026531836]")
    }

    /// The thread's session. `None` for kernel threads, and for threads that are gone or cannot be
    /// seen.
    pub(crate) fn session(self) -> Option<SessionId> {
        let id = i32::try_from(self.0).ok().filter(|id| *id != 0)?;
        u32::try_from(getsid(Some(Pid::from_raw(id))).ok()?.as_raw())
            .ok()
            .filter(|id| *id != 0)
            .map(SessionId)
    }

    /// The first thread of this thread's process, whose id is that of the process.
    pub(crate) fn process(self) -> Look<Thread> {
        let status = Status::of(self.0)?;
        Ok(status.and_then(|own| own.number("Tgid", 0)).map(Thread))
    }

    /// The name of the thread's program, if that can be read.
    pub(crate) fn program(self) -> Option<String> {
        let name = procfs::name(self.0).if_known()?;
        Some(String::from_utf8_lossy(&name).into_owned())
    }

    /// The path of the thread's control group. `None` for the root, and for the daemon's own group.
    pub(crate) fn control_group(self) -> Look<String> {
        static OWN: OnceLock<Option<String>> = OnceLock::new();
        let own = own_group(&OWN, procfs::control_group)?;
        let group = procfs::control_group(self.0)?;
        Ok(group.filter(|group| group != "/" && own.as_ref() != Some(group)))
    }

    /// The control group by which reports name the thread, in either hierarchy. `None` for the
    /// root, and for the daemon's own group.
    pub(crate) fn reported_group(self) -> Look<String> {
        static OWN: OnceLock<Option<String>> = OnceLock::new();
        let own = own_group(&OWN, group_of)?;
        Ok(group_of(self.0)?.filter(|group| own.as_ref() != Some(group)))
    }

    /// The control group that holds the thread's program.
    pub(crate) fn program_group(self) -> Look<String> {
        let all = procfs::control_groups(self.0)?.unwrap_or_default();
        match container_in(&all) {
            Some(container) => Ok(Some(container.into())),
            None => self.control_group(),
        }
    }

    /// A thread that cannot be seen counts as alive.
    pub(crate) fn fate(self) -> Fate {
        if self.0 == 0 {
            return Fate::Alive;
        }

        let status = match Status::of(self.0) {
            Ok(Some(status)) => status,
            _ if !self.exists() => return Fate::Gone,
            // The daemon has no right to look.
            Ok(None) => return Fate::Alive,
            Err(_) => return Fate::Unknown,
        };

        let field = |name| status.field(name).next();
        if field("State").is_some_and(|state| state.starts_with(['Z', 'X']))
            && field("Threads") == Some("1")
        {
            return Fate::Gone;
        }

        if super::polling::is_killed(&status) {
            return Fate::Killed;
        }
        if field("VmSize").is_some() {
            return Fate::Alive;
        }

        // An exiting thread first gives up its memory, and then writes its mappings back.
        match Stat::of(self.0) {
            Ok(Some(stat)) if stat.exit_code & 0x7f != 0 => Fate::Killed,
            Ok(_) => Fate::Alive,
            Err(_) => Fate::Unknown,
        }
    }

    /// When the process has started. `None` if it has ended. This can wait for the mount.
    pub(crate) fn started(self) -> Look<Ticks> {
        Ok(match Stat::of(self.0)? {
            Some(stat) => (!matches!(stat.state, 'Z' | 'X') || stat.threads > 1)
                .then_some(Ticks(stat.started)),
            // The daemon may have no right to look.
            None => self.exists().then_some(Ticks(0)),
        })
    }

    /// Whether the id is in use, also by a process that waits for its parent.
    pub(crate) fn exists(self) -> bool {
        i32::try_from(self.0)
            .is_ok_and(|id| getsid(Some(Pid::from_raw(id))) != Err(nix::errno::Errno::ESRCH))
    }
}

/// The id of a process session. The kernel uses it again when the last process of the session has
/// ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct SessionId(pub(crate) u32);

fn old_group_in(groups: &str) -> Option<&str> {
    groups
        .lines()
        .find_map(|line| line.split_once(':')?.1.strip_prefix("pids:"))
        .filter(|path| *path != "/")
}

/// The id of the innermost container in a path.
fn id_in(path: &str) -> Option<&str> {
    path.rsplit(|letter: char| !letter.is_ascii_hexdigit())
        .find(|word| word.len() == 64)
}

fn group_of(thread: u32) -> Look<String> {
    let groups = procfs::control_groups(thread)?.unwrap_or_default();
    Ok(group_in(&groups).map(String::from))
}

/// The group that says most about a process. With version 1, the unified hierarchy may know no
/// container, or only its runtime.
fn group_in(groups: &str) -> Option<&str> {
    let unified = groups
        .lines()
        .find_map(|line| line.strip_prefix("0::"))
        .filter(|path| *path != "/");
    // The whole machine may be a container, whose units lie below its group.
    let container =
        container_in(groups).filter(|path| path.rsplit('/').next().and_then(id_in).is_some());
    container.or(unified).or_else(|| old_group_in(groups))
}

/// The group of version 1 of a container that has none of its own in the unified hierarchy. It
/// shares that with its runtime there, so a loss would block all containers, even after their
/// restarts.
fn container_in(groups: &str) -> Option<&str> {
    let path = old_group_in(groups)?;
    let id = id_in(path)?;
    groups
        .lines()
        .any(|line| line.starts_with("0::") && line != "0::/" && !line.contains(id))
        .then_some(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn a_process_is_alive_and_then_gone() {
        let before = Ticks::now();
        let mut child = Command::new("setsid")
            .args(["sleep", "600"])
            .spawn()
            .unwrap();
        let process = Thread(child.id());
        let session = SessionId(child.id());
        while process.program().as_deref() != Some("sleep") {
            std::thread::sleep(Duration::from_millis(1));
        }

        assert_eq!(
            (process.fate(), process.session()),
            (Fate::Alive, Some(session))
        );
        assert!(
            process
                .started()
                .unwrap()
                .is_some_and(|started| (before..=Ticks::now()).contains(&started))
        );
        assert!(
            crate::caller::Census::default()
                .members(session.into())
                .unwrap()
                .iter()
                .any(|member| member.0 == process.0)
        );

        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(
            (
                process.fate(),
                process.session(),
                process.started().unwrap()
            ),
            (Fate::Gone, None, None)
        );
        assert_eq!((Thread(0).fate(), Thread(0).session()), (Fate::Alive, None));
    }

    #[test]
    fn a_container_is_not_its_runtime() {
        let own = format!("/k8s.io/{}", "a1".repeat(32));
        let with = |old: &str, unified: &str| {
            container_in(&format!("8:pids:{old}\n0::{unified}\n")).map(String::from)
        };
        assert_eq!(
            with(&own, "/system.slice/containerd.service"),
            Some(own.clone())
        );
        assert_eq!(
            [
                with(&own, &own),
                with(&own, "/"),
                with("/system.slice/a.service", "/b")
            ],
            [None, None, None]
        );
    }

    #[test]
    fn reports_know_groups_of_version_one() {
        let own = format!("/docker/{}", "a1".repeat(32));
        let unit = "/system.slice/a.service";
        let with = |old: &str, unified: &str| {
            group_in(&format!("8:pids:{old}\n0::{unified}\n")).map(String::from)
        };
        assert!(
            [with(&own, "/"), with(&own, unit), with("/", &own)]
                .iter()
                .all(|group| group.as_ref() == Some(&own))
        );
        assert_eq!(
            [with(&format!("{own}{unit}"), unit), with("/", "/")],
            [Some(unit.into()), None]
        );
    }
}
