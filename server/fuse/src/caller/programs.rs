//! Groups processes into programs. The processes of a program share memory, pipes and descriptors,
//! so each may know what another one has read or written.
//!
//! - A process in a service or a container belongs to its control group.
//! - A process that has only forked, and then made a session, belongs to the session of its parent.
//!   Those of PostgreSQL do that.
//! - Any other process belongs to its session, also in a login.
//!
//! Invariant: a thread that [`Actors`] has seen recently costs one system call.

use super::{NfsServer, SessionId, Thread, Ticks};
use foldhash::HashMap;
use linux::look::{IfKnown, Look};
use linux::procfs::{self, Stat, Status};
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// How long a request waits for a look into `/proc`. The process there may in turn wait for the
/// request.
pub(crate) const PROC_WAIT_MAX: Duration = Duration::from_secs(1);
/// The name that the driver of the volumes gives its threads, also in a command. It checks each
/// step with `fsync`, and its caller repeats one that has failed. So its losses block no session,
/// and alarm no administrator. No program's file can have this name.
pub const DRIVER_NAME: &str = "pulsar/volumes";
/// Maximum number of threads whose next calls need no look into `/proc`.
const THREADS_MAX: usize = 4096;
/// The pause between two tries of [`patiently`].
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// That function gives up after half a minute.
const RETRIES_MAX: u32 = 300;

/// Repeats a look into `/proc` that has failed, for a call that needs the answer.
pub(crate) async fn patiently<T, F: Future<Output = io::Result<T>>>(
    look: impl Fn() -> F,
) -> io::Result<T> {
    for _ in 0..RETRIES_MAX {
        if let Ok(found) = look().await {
            return Ok(found);
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    look().await
}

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
    fn counterpart(self, process: Thread) -> Look<Program> {
        if self.is_group() {
            let group = process.program_group()?;
            Ok(group.as_deref().and_then(Program::of_group))
        } else {
            Ok(process.session().map(Program::from))
        }
    }
}

impl From<SessionId> for Program {
    fn from(session: SessionId) -> Program {
        Program(session.0.into())
    }
}

/// Whether the daemon has found out all that it ever can about a caller.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Recognition {
    #[default]
    Known,
    /// The daemon could not read `/proc`. It knows the session, but not the control group.
    Unknown,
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
    pub(crate) nfs_server: NfsServer,
    pub(crate) recognition: Recognition,
}

/// Returns whether a control group belongs to a service of this node. For `None`, it returns
/// whether the node runs any: the caller cannot be seen, and the kernel's NFS server is such a
/// caller.
pub type IsService = Arc<dyn Fn(Option<&str>) -> bool + Send + Sync>;

impl Actor {
    /// Its program and its session.
    pub(crate) fn programs(&self) -> impl Iterator<Item = Program> + use<> {
        self.session
            .map(|session| [self.program, session.into()])
            .into_iter()
            .flatten()
    }

    /// Whether it could belong to this program without the daemon knowing that.
    pub(crate) fn may_hide_in(&self, program: Program) -> bool {
        self.recognition == Recognition::Unknown && program.is_group()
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

    /// If the daemon cannot look at the thread, and `must_know` says so, this waits for a while.
    pub(crate) async fn of(&self, thread: Thread, must_know: impl FnOnce() -> bool) -> Arc<Actor> {
        let session = thread.session();
        if let Some(actor) = self
            .known
            .lock()
            .get(&thread.0)
            .filter(|actor| actor.session == session)
        {
            return actor.clone();
        }

        // The box keeps the futures of all requests small.
        Box::pin(self.meet(thread, session, must_know)).await
    }

    async fn meet(
        &self,
        thread: Thread,
        session: Option<SessionId>,
        must_know: impl FnOnce() -> bool,
    ) -> Arc<Actor> {
        let stranger = || Actor {
            is_of_service: (self.is_service)(None),
            ..Actor::default()
        };
        let Some(session) = session else {
            let actor = Actor {
                nfs_server: NfsServer::of_kernel_thread(thread),
                ..stranger()
            };
            return self.remember(thread, actor);
        };

        let look = || inspect(thread, session, &self.is_service);
        let mut found = look().await;
        if found.is_err() && must_know() {
            found = patiently(look).await;
        }
        match found {
            Ok(actor) => self.remember(thread, actor),
            Err(_) => Arc::new(Actor {
                process: thread.0,
                session: Some(session),
                program: session.into(),
                recognition: Recognition::Unknown,
                ..stranger()
            }),
        }
    }

    fn remember(&self, thread: Thread, actor: Actor) -> Arc<Actor> {
        let actor = Arc::new(actor);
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

async fn inspect(thread: Thread, session: SessionId, is_service: &IsService) -> io::Result<Actor> {
    let status = Status::of(thread.0)?;
    let control_group = thread.control_group()?;
    let number = |name| status.as_ref().and_then(|status| status.number(name, 0));
    let process = number("Tgid").unwrap_or(thread.0);
    let parent = Thread(number("PPid").unwrap_or(0));
    let mut program = thread
        .program_group()?
        .as_deref()
        .and_then(Program::of_group);
    let name = procfs::name(process)?;
    if program.is_none() && process == session.0 && name == procfs::name(parent.0)? {
        let stat = tokio::task::spawn_blocking(move || Stat::of(process));
        let is_fork = match tokio::time::timeout(PROC_WAIT_MAX, stat).await {
            Ok(Ok(stat)) => stat?.is_some_and(|stat| stat.has_only_forked),
            _ => true,
        };
        if is_fork {
            program = parent.session().map(Program::from);
        }
    }

    // A thread that has ended meanwhile has no status.
    let is_of_service =
        (control_group.is_some() || status.is_none()) && is_service(control_group.as_deref());
    let is_driver = status.is_some_and(|status| status.field("Name").eq([DRIVER_NAME]));
    Ok(Actor {
        process,
        session: Some(session),
        program: program.unwrap_or(session.into()),
        control_group: thread.reported_group()?,
        is_of_service,
        is_driver,
        nfs_server: NfsServer::of_process(name.as_deref()),
        recognition: Recognition::Known,
    })
}

type Members = HashMap<Program, Vec<Thread>>;

/// The processes of the programs. It reads `/proc` at the first question.
#[derive(Debug, Default)]
pub(crate) struct Census {
    sessions: Option<Members>,
    groups: Option<Members>,
}

/// The processes of all programs of the same kind as this one.
fn members_of_kind(program: Program) -> io::Result<Members> {
    let mut all = Members::default();
    for process in procfs::processes()?.into_iter().map(Thread) {
        if let Some(found) = program.counterpart(process)? {
            all.entry(found).or_default().push(process);
        }
    }
    Ok(all)
}

impl Census {
    pub(crate) fn members(&mut self, program: Program) -> io::Result<&[Thread]> {
        let known = if program.is_group() {
            &mut self.groups
        } else {
            &mut self.sessions
        };
        if known.is_none() {
            *known = Some(members_of_kind(program)?);
        }
        let members = known.as_ref().and_then(|all| all.get(&program));
        Ok(members.map_or(&[], Vec::as_slice))
    }

    /// `None` if a program has ended. This can wait for the mount.
    pub(crate) fn oldest_process(&mut self, program: Program) -> Look<OldestProcess> {
        let mut members = Vec::new();
        for &process in self.members(program)? {
            let Some(started) = process.started()? else {
                continue;
            };
            // No session gets the id of one that has processes. So only a leader can show that a
            // session is new.
            let since = if program.is_group() || program.0 == u64::from(process.0) {
                started
            } else {
                Ticks(0)
            };
            members.push(OldestProcess {
                process,
                started,
                since,
            });
        }

        let members = members.into_iter();
        Ok(if program.is_group() {
            members.min_by_key(|oldest_process| oldest_process.since)
        } else {
            members.max_by_key(|oldest_process| oldest_process.since)
        })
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
    /// Much cheaper than a new census, which must follow a "no". This can wait for the mount.
    pub(crate) fn is_still_in(&self, program: Program) -> bool {
        self.process.started().if_known() == Some(self.started)
            && program.counterpart(self.process).if_known() == Some(program)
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
