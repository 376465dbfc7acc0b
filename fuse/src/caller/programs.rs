//! Groups processes into programs. The processes of a program share memory, pipes and descriptors,
//! so each may know what another one has read or written.
//!
//! - A process in a service or a container belongs to its control group.
//! - A process that has only forked, and then made a session, belongs to the session of its parent.
//!   Those of PostgreSQL do that.
//! - Any other process belongs to its session, also in a login.
//!
//! Invariant: a thread that [`Actors`] has seen recently costs one system call.

use super::{SessionId, Thread, Ticks};
use foldhash::HashMap;
use linux::procfs::{self, Stat, Status};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// How long a request waits for a look into `/proc`. The process there may in turn wait for the
/// request.
pub(crate) const LOOK_MAX: Duration = Duration::from_secs(1);
/// The name that the driver of the volumes gives its threads, also in a command. It checks each
/// step with `fsync`, and its caller repeats one that has failed. So its losses block no session,
/// and alarm no administrator. No program's file can have this name.
pub const DRIVER_NAME: &str = "pulsar/volumes";
/// Maximum number of threads whose next calls need no look into `/proc`.
const THREADS_MAX: usize = 4096;

/// The id of a session, or a hash of the path of a control group. The mount state stores it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Program(pub(crate) u64);

impl Program {
    /// Stands for kernel threads, and for processes that the daemon cannot see.
    pub(crate) const UNKNOWN: Program = Program(0);
    const GROUP: u64 = 1 << 63;

    /// `None` for a login or a terminal. Their users start one program after the other there.
    pub(crate) fn of_group(path: &str) -> Option<Program> {
        let is_login = path.starts_with("/user.slice/")
            && path
                .rsplit_once('.')
                .is_some_and(|(_, kind)| kind == "scope");
        // FNV-1a, because all versions must get the same hash.
        let hash = path.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
        });
        (!is_login).then_some(Program(hash | Program::GROUP))
    }

    pub(crate) fn is_group(self) -> bool {
        self.0 & Program::GROUP != 0
    }

    /// The program of the same kind as this one that a process belongs to.
    fn counterpart(self, process: Thread) -> Option<Program> {
        match self.is_group() {
            true => process
                .program_group()
                .as_deref()
                .and_then(Program::of_group),
            false => process.session().map(Program::from),
        }
    }
}

impl From<SessionId> for Program {
    fn from(session: SessionId) -> Program {
        Program(session.0.into())
    }
}

/// The thread behind a call. The default one cannot be seen.
#[derive(Debug, Default)]
pub(crate) struct Actor {
    pub(crate) process: u32,
    pub(crate) session: Option<SessionId>,
    pub(crate) program: Program,
    /// See [`Thread::reported_group`].
    pub(crate) control_group: Option<String>,
    /// Whether it belongs to a service of `pulsar ha`, or may do so.
    pub(crate) is_of_service: bool,
    /// See [`DRIVER_NAME`].
    pub(crate) is_driver: bool,
}

/// Returns whether a control group belongs to a service of this node. For `None`, it returns
/// whether the node runs any: the caller cannot be seen, and the kernel's NFS server is such a
/// caller.
pub type IsService = Arc<dyn Fn(Option<&str>) -> bool + Send + Sync>;

impl Actor {
    /// Its program and its session. Older daemons knew only the session.
    pub(crate) fn programs(&self) -> impl Iterator<Item = Program> + use<> {
        self.session
            .map(|session| [self.program, session.into()])
            .into_iter()
            .flatten()
    }
}

/// The threads that have called recently.
pub(crate) struct Actors {
    known: Mutex<HashMap<u32, Arc<Actor>>>,
    is_service: IsService,
}

impl std::fmt::Debug for Actors {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.known.fmt(f)
    }
}

impl Actors {
    pub(crate) fn new(is_service: IsService) -> Actors {
        Actors {
            known: Mutex::default(),
            is_service,
        }
    }

    pub(crate) async fn of(&self, thread: Thread) -> Arc<Actor> {
        let session = thread.session();
        if let Some(actor) = self
            .known
            .lock()
            .get(&thread.0)
            .filter(|actor| actor.session == session)
        {
            return actor.clone();
        }

        let actor = Arc::new(match session {
            // The box keeps the futures of all requests small.
            Some(session) => Box::pin(inspect(thread, session, &self.is_service)).await,
            None => Actor {
                is_of_service: (self.is_service)(None),
                ..Actor::default()
            },
        });

        let mut actors = self.known.lock();
        if actors.len() >= THREADS_MAX {
            actors.clear();
        }
        actors.insert(thread.0, actor.clone());
        actor
    }

    /// Call this regularly, because the kernel reuses ids, and processes can change their control
    /// group.
    pub(crate) fn forget(&self) {
        self.known.lock().clear();
    }
}

async fn inspect(thread: Thread, session: SessionId, is_service: &IsService) -> Actor {
    let status = Status::of(thread.0);
    let control_group = thread.control_group();
    let number = |name| status.as_ref().and_then(|status| status.number(name, 0));
    let process = number("Tgid").unwrap_or(thread.0);
    let parent = Thread(number("PPid").unwrap_or(0));
    let mut program = thread
        .program_group()
        .as_deref()
        .and_then(Program::of_group);
    if program.is_none() && process == session.0 && procfs::name(process) == procfs::name(parent.0)
    {
        let is_fork = tokio::task::spawn_blocking(move || {
            Stat::of(process).is_some_and(|stat| stat.has_only_forked)
        });
        if !matches!(tokio::time::timeout(LOOK_MAX, is_fork).await, Ok(Ok(false))) {
            program = parent.session().map(Program::from);
        }
    }

    // A thread that has ended meanwhile has no status.
    let is_of_service =
        (control_group.is_some() || status.is_none()) && is_service(control_group.as_deref());
    let is_driver = status.is_some_and(|status| status.field("Name").eq([DRIVER_NAME]));
    let control_group = thread.reported_group();
    Actor {
        process,
        session: Some(session),
        program: program.unwrap_or(session.into()),
        control_group,
        is_of_service,
        is_driver,
    }
}

/// The processes of the programs. It reads `/proc` at the first question.
#[derive(Debug, Default)]
pub(crate) struct Census {
    sessions: Option<HashMap<Program, Vec<Thread>>>,
    groups: Option<HashMap<Program, Vec<Thread>>>,
    /// `/proc` could not be read, so any program may still run.
    pub(crate) has_failed: bool,
}

impl Census {
    pub(crate) fn members(&mut self, program: Program) -> &[Thread] {
        let known = if program.is_group() {
            &mut self.groups
        } else {
            &mut self.sessions
        };
        let all = known.get_or_insert_with(|| {
            let mut all = HashMap::<_, Vec<_>>::default();
            let processes = procfs::processes();
            self.has_failed |= processes.is_none();
            for process in processes.into_iter().flatten().map(Thread) {
                if let Some(found) = program.counterpart(process) {
                    all.entry(found).or_default().push(process);
                }
            }
            all
        });
        all.get(&program).map_or(&[], Vec::as_slice)
    }

    /// `None` if a program has ended. This can wait for the mount.
    pub(crate) fn oldest_process(&mut self, program: Program) -> Option<OldestProcess> {
        let oldest_process = |process: &Thread| {
            let started = process.started()?;
            // No session gets the id of one that has processes. So only a leader can show that a
            // session is new.
            let since = if program.is_group() || program.0 == u64::from(process.0) {
                started
            } else {
                Ticks(0)
            };
            Some(OldestProcess {
                process: *process,
                started,
                since,
            })
        };

        let members = self.members(program).iter().filter_map(oldest_process);
        if program.is_group() {
            members.min_by_key(|oldest_process| oldest_process.since)
        } else {
            members.max_by_key(|oldest_process| oldest_process.since)
        }
    }
}

/// The process that shows since when a program runs. A service that has restarted has its old
/// control group, but no old process.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OldestProcess {
    process: Thread,
    started: Ticks,
    pub(crate) since: Ticks,
}

impl OldestProcess {
    /// Much cheaper than a new census. This can wait for the mount.
    pub(crate) fn is_still_in(&self, program: Program) -> bool {
        self.process.started() == Some(self.started)
            && program.counterpart(self.process) == Some(program)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_is_no_program() {
        let logins = [
            "/user.slice/user-7.slice/session-3.scope",
            "/user.slice/user-7.slice/user@7.service/app.slice/vte.scope",
        ];
        assert_eq!(logins.map(Program::of_group), [None, None]);

        let others = [
            "/system.slice/a.service",
            "/system.slice/docker-1.scope",
            "/user.slice/user@7.service/a.service",
            "/box/1",
        ];
        let programs =
            std::collections::BTreeSet::from_iter(others.into_iter().filter_map(Program::of_group));
        assert!(
            programs.len() == others.len() && programs.iter().all(|program| program.is_group())
        );
        assert_eq!(
            Program::of_group("a"),
            Some(Program(0xaf63_dc4c_8601_ec8c)),
            "the next daemon reads this number"
        );
    }
}
