//! One start of one service in its supervisor: the addresses, the program or the unit, the checks,
//! and the end of all these.

use super::addresses::{self, Placed};
use super::cgroup::Cgroup;
use super::descent::Descent;
use super::escapes::{self, Tracker};
use super::launch::{self, OWN_PROGRAM, Plan};
use super::log;
use super::packet_rules::Rules;
use super::process::Shared;
use super::shim::{Address, Role};
use super::systemctl::is_shutting_down;
use super::unit::{Activity, Unit};
use crate::catalog::kind::GroupKind;
use crate::machine::start_note;
use crate::messages::{Edition, Member, Term};
use crate::programs::supervisor::Input;
use crate::reason::Reason;
use crate::spec::fence::WAIVER;
use crate::spec::{self, Fence, TIME_MAX};
use linux::look::{self, IfKnown};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::{self, PipeWriter, Write};
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::sync::{Notify, mpsc};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

/// The pause between two looks at a unit that runs.
const UNIT_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The first pause between two looks at a service that ends.
const END_POLL_INTERVAL_MIN: Duration = Duration::from_millis(5);
/// That pause grows up to this length.
const END_POLL_INTERVAL_MAX: Duration = Duration::from_millis(200);
/// The first pause between two looks for processes outside the service's control group. A `su`
/// that starts a server in the background lives for only a few of these.
const ESCAPE_POLL_INTERVAL_MIN: Duration = Duration::from_millis(4);
/// That pause grows up to this length.
const ESCAPE_POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// While a unit starts, that pause returns to its first length this often.
const HURRY_PERIOD: Duration = Duration::from_millis(200);
/// The pause between two looks at a `su` that waits for logind.
const SESSION_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a line may wait for the log's disk.
const NOTE_TIME_MAX: Duration = Duration::from_millis(200);

/// The signals that ask a process to end. A stopped process would not see the first one alone.
const END_REQUEST: [Signal; 2] = [Signal::SIGTERM, Signal::SIGCONT];

/// The control groups of the lines that run beside a program.
const CHECK: &str = "check";
const BEFORE_START: &str = "before-start";
const RELOAD: &str = "reload";

/// The core's actions for one service.
#[derive(Clone, Debug)]
pub(super) enum Task {
    Check(String, Duration, bool),
    Note(String),
    Resume(Option<String>),
    Readdress(Vec<spec::Address>),
    Reload(Edition, Option<String>, Duration),
    Stop(Option<String>),
    Kill,
}

/// Describes the end of a process, as the end of a sentence about it.
pub(crate) fn describe(status: ExitStatus) -> String {
    match (
        status.code(),
        status
            .signal()
            .and_then(|number| Signal::try_from(number).ok()),
    ) {
        (Some(code), _) => format!("has exited with code {code}"),
        (None, Some(signal)) => format!("was killed by {signal}"),
        (None, None) => "was killed".into(),
    }
}

/// Judges the end of a helper. `None` stands for one that has exceeded its limit.
pub(super) fn judge(ended: Option<io::Result<ExitStatus>>, limit: Duration) -> Result<(), String> {
    match ended {
        Some(Ok(status)) if status.success() => Ok(()),
        Some(Ok(status)) => Err(describe(status)),
        Some(Err(error)) => Err(format!(
            "could not start: {}",
            log::printable(&error.to_string())
        )),
        None => Err(format!("took more than {} s", limit.as_secs_f32())),
    }
}

struct Program {
    shared: Arc<Shared>,
    member: Member,
    env: BTreeMap<String, String>,
    /// Holds the groups of the program and of its check.
    cgroup: Cgroup,
    log: Option<PipeWriter>,
    /// The addresses and the unit, once the traces have them.
    taken: Mutex<(Vec<Placed>, Option<Unit>)>,
    /// The first process of its command, while that runs.
    main: Mutex<Option<u32>>,
    /// Follows the processes that must end with the service. Only blocking steps may lock it.
    tracker: Mutex<Option<Tracker>>,
    /// Makes the looks for escaped processes frequent again.
    hurry: Notify,
    has_passed_check: AtomicBool,
    /// The reloads share a control group, so the end of one would kill another.
    reloading: tokio::sync::Mutex<()>,
    /// Copies the output of a unit.
    journal: Mutex<Option<Child>>,
    /// The socket to the program's shim.
    shim: Mutex<Option<std::os::unix::net::UnixStream>>,
}

/// The variables that a service's processes get. Those of its description win.
fn environment(member: &Member, node: &str, term: Term) -> BTreeMap<String, String> {
    let mut env = BTreeMap::new();
    env.insert("PULSAR_SERVICE".into(), member.name.whole().to_string());

    // The members of a troupe must not be able to tell themselves apart.
    if GroupKind::of(&member.name, &member.spec) != GroupKind::Member {
        env.insert("PULSAR_NODE".into(), node.into());
        env.insert("PULSAR_TERM".into(), term.0.to_string());
    }

    env.extend(member.spec.env.clone());
    env
}

/// Runs a service until the core ends it.
pub(super) async fn run(
    shared: Arc<Shared>,
    member: Member,
    term: Term,
    mut tasks: mpsc::UnboundedReceiver<Task>,
) {
    let name = member.name.clone();
    let site = &shared.setup.site;
    let term = Term(term.0.saturating_add(member.term_lead));
    let program = Arc::new(Program {
        env: environment(&member, &site.node, term),
        cgroup: shared.programs().child(&format!("service-{name}")),
        log: log::open(log::path(&site.logs, &name)).ok(),
        taken: Mutex::default(),
        main: Mutex::default(),
        tracker: Mutex::default(),
        hurry: Notify::new(),
        has_passed_check: AtomicBool::new(false),
        reloading: tokio::sync::Mutex::default(),
        journal: Mutex::default(),
        shim: Mutex::default(),
        member,
        shared: shared.clone(),
    });

    let note = format!("{}{}, in term {}", start_note(&name), site.node, term.0);
    program.note(note).await;

    // A blocking step cannot be cancelled, so the end must come after it.
    let prepared = program.blocking(Program::prepare).await;
    let mut work = JoinSet::new();
    let prepared = prepared.map_err(|error| error.to_string());
    work.spawn(program.clone().live(
        prepared.clone(),
        program.member.spec.care.before_start.clone(),
        !program.member.is_maintained,
    ));
    work.spawn(program.clone().watch_addresses());
    work.spawn(program.clone().watch_escapes());

    let (is_forced, stop) = loop {
        while work.try_join_next().is_some() {}
        match tasks.recv().await {
            Some(Task::Check(line, limit, is_logged)) => {
                work.spawn(program.clone().check(line, limit, is_logged));
            }
            Some(Task::Resume(line)) => {
                work.spawn(program.clone().live(prepared.clone(), line, true));
            }
            Some(Task::Readdress(next)) => {
                let done = program.blocking(move |this| this.readdress(&next)).await;
                let why = |error: io::Error| {
                    Reason::Lost(format!("addresses: {}", log::printable(&error.to_string())))
                };
                let _ = shared
                    .inputs
                    .send(Input::Readdressed(name.clone(), done.map_err(why)));
            }
            Some(Task::Reload(edition, line, limit)) => {
                work.spawn(program.clone().reload(edition, line, limit));
            }
            Some(Task::Note(text)) => program.note(text).await,
            Some(Task::Stop(line)) => break (false, line),
            Some(Task::Kill) | None => break (true, None),
        }
    };

    work.shutdown().await;
    end(&program, is_forced, stop, &mut tasks).await;
    let _ = shared.inputs.send(Input::Gone(name));
}

/// Ends a service, and returns when nothing of it is left. `stop` is its command for that.
async fn end(
    program: &Arc<Program>,
    mut is_forced: bool,
    stop: Option<String>,
    tasks: &mut mpsc::UnboundedReceiver<Task>,
) {
    if let Some(line) = stop {
        is_forced = program.stop_with(line, tasks).await;
    }
    if !is_forced {
        let asked = program.blocking(Program::ask_to_end);
        is_forced = program.heed_kill(asked, tasks).await.is_none();
    }

    let mut pause = END_POLL_INTERVAL_MIN;
    loop {
        let finished = program.blocking(move |program| Ok(program.finish(is_forced)));
        match program.heed_kill(finished, tasks).await {
            Some(Ok(true)) => return,
            Some(_) => {}
            None => is_forced = true,
        }

        match timeout(pause, tasks.recv()).await {
            Ok(Some(Task::Note(text))) => program.note(text).await,
            Ok(Some(Task::Kill)) => is_forced = true,
            _ => pause = (pause + pause / 4).min(END_POLL_INTERVAL_MAX),
        }
    }
}

impl Program {
    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        step: impl FnOnce(&Program) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let this = self.clone();
        spawn_blocking(move || step(&this)).await?
    }

    /// Completes a step that can wait for systemd, but obeys a kill at once. `None` after a kill,
    /// which has outdated the step's result.
    async fn heed_kill<T>(
        self: &Arc<Self>,
        step: impl Future<Output = T>,
        tasks: &mut mpsc::UnboundedReceiver<Task>,
    ) -> Option<T> {
        let mut step = std::pin::pin!(step);
        loop {
            tokio::select! {
                biased;
                result = &mut step => return Some(result),
                Some(task) = tasks.recv() => match task {
                    Task::Note(text) => self.note(text).await,
                    Task::Kill => break,
                    _ => {}
                },
            }
        }

        let this = self.clone();
        let _ = spawn_blocking(move || this.kill()).await;
        step.await;
        None
    }

    fn output(&self) -> Stdio {
        self.log
            .as_ref()
            .and_then(|log| log.try_clone().ok())
            .map_or_else(Stdio::null, Stdio::from)
    }

    async fn note(self: &Arc<Self>, text: String) {
        let line = log::note(&text);
        let written = self.blocking(move |this| match this.log.as_ref() {
            Some(mut log) => log.write_all(line.as_bytes()),
            None => Ok(()),
        });
        let _ = timeout(NOTE_TIME_MAX, written).await;
    }

    fn unit(&self) -> Option<Unit> {
        self.taken.lock().1.clone()
    }

    /// The group of the server, if its descendants end with the service. The logins of an unfenced
    /// sshd outlive it.
    fn home(&self) -> Option<Cgroup> {
        match self.unit() {
            Some(unit) => unit.is_checked.then_some(unit.cgroup),
            None if self.member.spec.command.is_empty() => None,
            None => Some(self.cgroup.child("main")),
        }
    }

    fn rules(&self) -> Option<Rules> {
        let Member { name, spec, .. } = &self.member;
        spec.hold
            .then(|| Rules::new(name, spec.ip.iter().map(|address| address.ip).collect()))
    }

    fn role(&self) -> Option<Role> {
        let Member {
            name, spec, born, ..
        } = &self.member;
        let address = Address {
            supervisors: self.shared.setup.site.supervisors.clone(),
            name: name.clone(),
            born: *born,
        };
        match GroupKind::of(name, spec) {
            GroupKind::Member => Some(Role::Member(address)),
            GroupKind::Kept => Some(Role::Keep(address, spec.keep, self.rules())),
            GroupKind::Program | GroupKind::Partition | GroupKind::Leader => None,
        }
    }

    /// Adds the addresses, and prepares the unit.
    fn prepare(&self) -> io::Result<()> {
        let spec = &self.member.spec;
        let shared = &self.shared;
        let placed = addresses::place(&spec.ip, shared.setup.site.address)?;
        let unit = spec
            .unit
            .as_deref()
            .map(|unit| Unit::find(unit, spec.fence))
            .transpose()?;

        *self.taken.lock() = (placed.clone(), unit.clone());
        self.cgroup.create()?;
        self.cgroup.prepare_fence()?;
        if let Some(home) = self.home() {
            *self.tracker.lock() = Some(Tracker::new(home, self.follow_descent()?));
        }
        if !placed.is_empty() || unit.is_some() {
            shared.trace(|traces| {
                traces.addresses.extend(placed.iter().cloned());
                traces.units.extend(unit.clone());
                traces.rules.extend(self.rules());
            })?;
        }

        if let Some(rules) = self.rules() {
            rules.add()?;
        }
        if let Some(unit) = &unit {
            unit.prepare(shared.setup.unit.as_deref(), &self.env)?;
            // Until the drop-in exists, the kill of a stray could remove the permit again.
            shared.admit(unit)?;
        }

        shared.addresses.want(&placed, true);
        if placed.is_empty() {
            Ok(())
        } else {
            shared.addresses.settle()
        }
    }

    /// `None` if the kernel reports no forks. The looks of the tracker must then suffice.
    fn follow_descent(&self) -> io::Result<Option<Arc<Descent>>> {
        let descent = match Descent::follow() {
            Ok(descent) => descent,
            // `WouldBlock` means that the kernel has refused a thread.
            Err(e) if look::is_shortage(&e) || e.kind() == io::ErrorKind::WouldBlock => {
                return Err(e);
            }
            Err(_) => return Ok(None),
        };
        let name = self.member.name.clone();
        self.shared.descents.lock().insert(name, descent.clone());
        Ok(Some(descent))
    }

    fn descent(&self) -> Option<Arc<Descent>> {
        self.shared.descents.lock().get(&self.member.name).cloned()
    }

    /// Replaces the addresses. Those that stay are not touched.
    fn readdress(&self, next: &[spec::Address]) -> io::Result<()> {
        let shared = &self.shared;
        let old = self.taken.lock().0.clone();
        let placed = addresses::replace(&old, next, shared.setup.site.address)?;
        let lacking = |all: &[Placed], others: &[Placed]| {
            Vec::from_iter(all.iter().filter(|own| !others.contains(own)).cloned())
        };
        let new = lacking(&placed, &old);
        let gone = lacking(&old, &placed);

        shared.trace(|traces| traces.addresses.extend(new.iter().cloned()))?;
        self.taken.lock().0 = placed;
        self.give_up(&gone);
        shared.addresses.want(&new, true);
        shared.addresses.settle()
    }

    fn give_up(&self, placed: &[Placed]) {
        self.shared.addresses.want(placed, false);
        let _ = self.shared.addresses.settle();
        addresses::give_up(placed);
        let _ = self
            .shared
            .trace(|traces| traces.addresses.retain(|other| !placed.contains(other)));
    }

    /// Starts the program if it `should_run`, and reports its start and its end.
    async fn live(
        self: Arc<Self>,
        mut prepared: Result<(), String>,
        before_start: Option<String>,
        should_run: bool,
    ) {
        // The administrator may have started the unit during a maintenance.
        let is_running = self
            .unit()
            .map_or(Ok(false), |unit| unit.cgroup.has_processes());
        if let Err(error) = &is_running {
            prepared = Err(format!("cannot look at its unit: {error}"));
        }
        if prepared.is_ok()
            && matches!(is_running, Ok(false))
            && let Some(line) = &before_start
        {
            // The core ends a start that takes too long.
            let ended = self
                .run_line(line, BEFORE_START, TIME_MAX, [self.output(), self.output()])
                .await;
            prepared = ended.map_err(|why| format!("its command before the start {why}"));
        }

        let ended = match (prepared, self.unit()) {
            (Err(why), _) => Err(io::Error::other(why)),
            _ if !should_run => return self.tell_started(),
            (Ok(()), Some(unit)) => self.run_unit(unit).await,
            (Ok(()), None) => self.run_command().await,
        };

        if self.member.spec.unit.is_some()
            && spawn_blocking(is_shutting_down).await.unwrap_or(false)
        {
            let _ = self.shared.inputs.send(Input::Leave);
            return;
        }

        let why =
            ended.unwrap_or_else(|error| Reason::CannotStart(log::printable(&error.to_string())));
        let _ = self
            .shared
            .inputs
            .send(Input::Exited(self.member.name.clone(), why));
    }

    async fn watch_addresses(self: Arc<Self>) {
        loop {
            sleep(addresses::RENEW).await;
            let placed = self.taken.lock().0.clone();
            if let Some(why) = self.shared.addresses.loss(&placed) {
                let _ = self
                    .shared
                    .inputs
                    .send(Input::Unreachable(self.member.name.clone(), why));
            }
        }
    }

    async fn watch_escapes(self: Arc<Self>) {
        let mut pause = ESCAPE_POLL_INTERVAL_MAX;
        loop {
            tokio::select! {
                biased;
                () = self.hurry.notified() => pause = ESCAPE_POLL_INTERVAL_MIN,
                () = self.shared.has_frozen.notified() => {}
                () = sleep(pause) => pause = (pause + pause / 16).min(ESCAPE_POLL_INTERVAL_MAX),
            }
            self.look_for_escapes(None).await;
        }
    }

    /// Looks for processes outside the service's group, lists them in the traces, and lets `act`
    /// use the result. `server` names a new main process. This blocks.
    fn track<T>(&self, server: Option<u32>, act: impl FnOnce(&Tracker) -> T) -> Option<T> {
        let mut tracker = self.tracker.lock();
        let tracker = tracker.as_mut()?;
        if let Some(pid) = server {
            tracker.set_server(pid);
        }

        tracker.look();
        if self.shared.must_trace(&self.member.name, tracker.escapes()) {
            let name = self.member.name.clone();
            let found = tracker.escapes().clone();
            let _ = self
                .shared
                .trace(|traces| drop(traces.escapes.insert(name, found)));
        }
        Some(act(tracker))
    }

    /// Fails the service if its main process has left its group. Any other process may do that.
    async fn look_for_escapes(self: &Arc<Self>, server: Option<u32>) {
        let look = self.blocking(move |this| {
            this.track(server, |tracker| {
                if let Some(pid) = tracker.escaped_server() {
                    this.fail_for_escape(tracker, pid);
                }
                // No freeze reaches a process that shares its group with strangers.
                if this.shared.is_frozen()
                    && let Ok(escaped) = tracker.escapes().processes()
                {
                    escapes::signal_each(escaped, Signal::SIGKILL);
                }
            });
            Ok(())
        });
        let _ = look.await;
    }

    /// Reports that the server has left its group. A supervisor without a service lease ends
    /// nothing, so this kills at once.
    fn fail_for_escape(&self, tracker: &Tracker, server: u32) {
        if self.member.spec.fence == Fence::Checked
            && let Some(why) = escapes::describe(server)
        {
            let why = Reason::Escaped(format!("{why}; {WAIVER}"));
            let name = self.member.name.clone();
            let _ = self.shared.inputs.send(Input::Exited(name, why));
            // The end of the service repeats this.
            let _ = tracker.escapes().signal(Signal::SIGKILL);
        }
    }

    /// logind can take seconds to move `su`, and the service would count as ready by then. `su`
    /// forks only afterwards.
    async fn until_session_opens(self: &Arc<Self>) {
        let program = self
            .member
            .spec
            .command
            .first()
            .and_then(|path| path.rsplit('/').next());
        if self.member.spec.fence == Fence::Checked && matches!(program, Some("su" | "runuser")) {
            let main = self.cgroup.child("main");
            while main.processes().map_or(true, |all| all.len() == 1) {
                sleep(SESSION_POLL_INTERVAL).await;
            }
            self.look_for_escapes(None).await;
        }
    }

    fn tell_started(&self) {
        let _ = self
            .shared
            .inputs
            .send(Input::Started(self.member.name.clone()));
    }

    async fn run_command(self: &Arc<Self>) -> io::Result<Reason> {
        if self.member.spec.command.is_empty() {
            self.tell_started();
            return std::future::pending().await;
        }
        if let Some(role) = self.role() {
            return self.run_shim(role).await;
        }

        let mut child = self
            .launch(
                self.member.spec.command.clone(),
                None,
                "main",
                [self.output(), self.output()],
            )
            .await?;
        *self.main.lock() = child.id();
        self.hurry.notify_one();
        self.look_for_escapes(child.id()).await;
        self.until_session_opens().await;
        self.tell_started();

        let status = child.wait().await?;
        *self.main.lock() = None;
        Ok(Reason::Other(
            describe(status)
                + if status.success() {
                    ", but must stay in the foreground"
                } else {
                    ""
                },
        ))
    }

    /// Returns the shim's last message.
    async fn run_shim(self: &Arc<Self>, role: Role) -> io::Result<Reason> {
        let (own, theirs) = std::os::unix::net::UnixStream::pair()?;
        own.set_nonblocking(true)?;
        *self.shim.lock() = Some(own.try_clone()?);
        let output = [OwnedFd::from(theirs).into(), self.output()];
        let mut child = self
            .launch(self.member.spec.command.clone(), Some(role), "main", output)
            .await?;
        self.tell_started();

        let mut words = Vec::new();
        UnixStream::from_std(own)?.read_to_end(&mut words).await?;
        child.wait().await?;
        Ok(if words.is_empty() {
            Reason::Lost("cell".into())
        } else {
            log::printable(&String::from_utf8_lossy(&words)).into()
        })
    }

    async fn run_unit(self: &Arc<Self>, unit: Unit) -> io::Result<Reason> {
        for mount in Vec::from_iter(
            self.member
                .mount
                .iter()
                .chain(&self.member.more_mounts)
                .cloned(),
        ) {
            spawn_blocking(move || launch::require_mounted(&mount.here)).await??;
        }

        let mut journal = unit.journal_command();
        *self.journal.lock() = journal
            .stdin(Stdio::null())
            .stdout(self.output())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .ok();

        self.start_unit(&unit).await?;
        if let Some(why) = self
            .blocking(|this| Ok(this.unit().and_then(|unit| unit.empty_start())))
            .await?
        {
            // Only its own commands can undo such a start, so a kill must not interrupt them.
            unit.command("stop")
                .stdin(Stdio::null())
                .stdout(self.output())
                .stderr(self.output())
                .kill_on_drop(true)
                .status()
                .await?;
            return Err(io::Error::other(why));
        }

        self.tell_started();
        let mut away = Duration::ZERO;
        loop {
            sleep(UNIT_POLL_INTERVAL).await;
            let unit = unit.clone();
            // systemd does not answer while it reloads itself.
            match spawn_blocking(move || unit.activity()).await? {
                Ok(Activity::Active(main)) => {
                    away = Duration::ZERO;
                    self.look_for_escapes(main).await;
                }
                Err(_) => away = Duration::ZERO,
                // The upgrade of a package restarts its unit, and a kill would interrupt the
                // shutdown.
                Ok(Activity::Restarting) if self.shared.is_frozen() => {}
                Ok(Activity::Restarting) if away < self.member.spec.stop_time() => {
                    away += UNIT_POLL_INTERVAL
                }
                Ok(Activity::Restarting) => {
                    return Ok(Reason::Lost("unit, whose restart takes too long".into()));
                }
                Ok(Activity::Empty) => return Ok(Reason::Lost("last process".into())),
                Ok(Activity::Ended(result)) => {
                    return Ok(Reason::Lost(format!("unit, with the result {result}")));
                }
            }
        }
    }

    /// Lets systemd start the unit. Returns whether that has succeeded.
    async fn try_start(&self, unit: &Unit) -> io::Result<bool> {
        let mut command = unit.command("start");
        command
            .stdin(Stdio::null())
            .stdout(self.output())
            .stderr(self.output())
            .kill_on_drop(true);
        let mut start = command.spawn()?;
        loop {
            self.hurry.notify_one();
            if let Ok(status) = timeout(HURRY_PERIOD, start.wait()).await {
                return Ok(status?.success());
            }
        }
    }

    /// Starts the unit. Fails the service if its server has left the unit's group.
    async fn start_unit(self: &Arc<Self>, unit: &Unit) -> io::Result<()> {
        loop {
            let freezes = self.shared.freezes();
            if self.shared.is_frozen() {
                sleep(HURRY_PERIOD).await;
            } else if self.try_start(unit).await? {
                break;
            } else if self.shared.freezes() == freezes {
                return Err(io::Error::other("the start of its unit has failed"));
            }
            // systemd refuses all commands during a freeze, which is no fault of the service.
        }

        let unit = unit.clone();
        self.blocking(move |this| {
            let main = match unit.activity() {
                Ok(Activity::Active(main)) => main,
                _ => None,
            };
            this.track(main, |tracker| {
                // systemd knows no main process if the start has left none in the group.
                let successor = tracker
                    .escapes()
                    .first()
                    .if_known()
                    .filter(|_| unit.cgroup.is_empty());
                if let Some(pid) = tracker.escaped_server().or(successor) {
                    this.fail_for_escape(tracker, pid);
                }
            });
            Ok(())
        })
        .await
    }

    /// Starts a process in one of this service's control groups.
    async fn launch(
        self: &Arc<Self>,
        command: Vec<String>,
        shim: Option<Role>,
        group: &'static str,
        [out, errors]: [Stdio; 2],
    ) -> io::Result<Child> {
        let Member {
            spec,
            mount,
            more_mounts,
            ..
        } = &self.member;

        let plan = Plan {
            command,
            user: spec.user().into(),
            env: self.env.clone(),
            dir: spec.dir.clone(),
            mount: mount.clone(),
            more_mounts: more_mounts.clone(),
            shim,
        };

        let (mut socket, theirs) = UnixStream::pair()?;
        let mut refusal = String::new();
        let theirs = theirs.into_std()?;
        theirs.set_nonblocking(false)?;

        let child = Command::new(OWN_PROGRAM)
            .arg(launch::NAME)
            .stdin(OwnedFd::from(theirs))
            .stdout(out)
            .stderr(errors)
            .spawn()?;
        let pid = child.id().ok_or(io::ErrorKind::NotFound)?;
        self.blocking(move |this| this.cgroup.child(group).add(pid))
            .await?;
        if group == "main"
            && let Some(descent) = self.descent()
        {
            descent.adopt([pid]);
        }
        socket.write_all(&serde_json::to_vec(&plan)?).await?;
        socket.shutdown().await?;
        socket.read_to_string(&mut refusal).await?;

        if refusal.is_empty() {
            Ok(child)
        } else {
            Err(io::Error::other(refusal))
        }
    }

    /// Runs a line for the shell in a control group of its own. The error ends a sentence about the
    /// line.
    async fn run_line(
        self: &Arc<Self>,
        line: &str,
        group: &'static str,
        limit: Duration,
        output: [Stdio; 2],
    ) -> Result<(), String> {
        let main = self
            .main
            .lock()
            .map(|pid| format!("export MAINPID={pid}; "))
            .unwrap_or_default();
        let run = async {
            self.launch(
                vec!["/bin/sh".into(), "-c".into(), main + line],
                None,
                group,
                output,
            )
            .await?
            .wait()
            .await
        };

        let result = judge(timeout(limit, run).await.ok(), limit);
        self.cgroup.child(group).kill();
        result
    }

    async fn reload(self: Arc<Self>, edition: Edition, line: Option<String>, limit: Duration) {
        let _one = self.reloading.lock().await;
        self.note(format!("reloading {}", self.member.name)).await;
        let result = match (line, self.unit()) {
            (Some(line), _) => {
                self.run_line(&line, RELOAD, limit, [self.output(), self.output()])
                    .await
            }
            (None, Some(unit)) => {
                self.hurry.notify_one();
                let mut command = unit.command("reload");
                let run = command
                    .stdin(Stdio::null())
                    .stdout(self.output())
                    .stderr(self.output())
                    .kill_on_drop(true)
                    .status();
                judge(timeout(limit, run).await.ok(), limit)
            }
            (None, None) => Err("has no command".into()),
        };

        let _ = self
            .shared
            .inputs
            .send(Input::Reloaded(self.member.name.clone(), edition, result));
    }

    /// Runs the administrator's line for a stop, and waits for the first process of the program.
    /// Returns whether time has run out.
    async fn stop_with(
        self: &Arc<Self>,
        line: String,
        tasks: &mut mpsc::UnboundedReceiver<Task>,
    ) -> bool {
        let Some(main) = self.main.lock().map(|pid| Pid::from_raw(pid.cast_signed())) else {
            return false;
        };

        let stopped = async {
            match self
                .run_line(&line, "stop", TIME_MAX, [self.output(), self.output()])
                .await
            {
                Err(why) => {
                    self.note(format!(
                        "the command for the stop {why}, so {} gets SIGTERM",
                        self.member.name
                    ))
                    .await
                }
                Ok(()) => {
                    while kill(main, None).is_ok() {
                        sleep(END_POLL_INTERVAL_MAX / 10).await;
                    }
                }
            }
        };

        let is_late = async {
            loop {
                match tasks.recv().await {
                    Some(Task::Note(text)) => self.note(text).await,
                    Some(Task::Kill) | None => return,
                    Some(_) => {}
                }
            }
        };
        tokio::select! {
            biased;
            () = is_late => true,
            () = stopped => false,
        }
    }

    async fn check(self: Arc<Self>, line: String, limit: Duration, is_logged: bool) {
        let errors = if is_logged {
            self.output()
        } else {
            Stdio::null()
        };
        let result = self
            .run_line(&line, CHECK, limit, [Stdio::null(), errors])
            .await;

        // A server outside its group must not count as ready.
        if result.is_ok() && !self.has_passed_check.swap(true, Ordering::Relaxed) {
            self.look_for_escapes(None).await;
        }

        let _ = self
            .shared
            .inputs
            .send(Input::Checked(self.member.name.clone(), result));
    }

    fn ask_to_end(&self) -> io::Result<()> {
        if let Some(shim) = &*self.shim.lock() {
            return shim.shutdown(std::net::Shutdown::Write);
        }

        // This comes first, because the commands of a unit may use `su` for its stop.
        self.track(None, |tracker| {
            for signal in END_REQUEST {
                // The kill at the end of the stop time finds what this misses.
                let _ = tracker.escapes().signal(signal);
            }
        });

        if let Some(unit) = self.unit() {
            unit.stop();
        }
        for signal in END_REQUEST {
            look::patiently(|| self.cgroup.child("main").signal(signal))?;
        }
        Ok(())
    }

    /// Kills the service's groups, and what descends from them. The tracker comes last, because it
    /// can wait for a mount.
    fn kill(&self) {
        let outside = escapes::outside(self.home().as_slice(), &[]);
        self.cgroup.kill();
        if let Some(unit) = self.unit() {
            unit.strike();
        }
        // After a failed search, the tracker knows these processes, and the next round kills them.
        escapes::signal_each(outside.unwrap_or_default(), Signal::SIGKILL);
        self.track(None, |tracker| tracker.escapes().signal(Signal::SIGKILL));
    }

    /// Returns whether all processes have ended, and then removes the addresses.
    fn finish(&self, is_forced: bool) -> bool {
        if is_forced {
            self.kill();
        } else {
            for group in [CHECK, BEFORE_START, RELOAD] {
                self.cgroup.child(group).kill();
            }
        }

        let (placed, unit) = self.taken.lock().clone();
        let end_unit = if is_forced { Unit::clear } else { Unit::finish };
        let is_empty = unit.as_ref().is_none_or(end_unit) && self.cgroup.is_empty();
        let escaped = self.track(None, Tracker::has_survivor);
        if !is_empty || escaped == Some(true) || self.cgroup.remove().is_err() {
            return false;
        }

        *self.tracker.lock() = None;
        self.shared.descents.lock().remove(&self.member.name);
        let _ = self
            .shared
            .setup
            .site
            .supervisors
            .shim_socket(&self.member.name)
            .map(|(path, _directory)| std::fs::remove_file(path));

        if !placed.is_empty() || unit.is_some() || escaped.is_some() {
            self.give_up(&placed);
            if let Some(rules) = self.rules() {
                rules.remove();
            }
            let _ = self.shared.trace(|traces| {
                traces.escapes.remove(&self.member.name);
                traces
                    .rules
                    .retain(|other| Some(other) != self.rules().as_ref());
                traces.units.retain(|other| Some(other) != unit.as_ref());
            });
        }

        true
    }
}
