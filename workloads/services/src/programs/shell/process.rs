//! `pulsar-keeper`: the process that runs the services of one resource group. It runs the
//! supervisor's core.
//!
//! Invariant: the main loop waits for nothing that can hang. So it freezes the programs when their
//! service lease ends. That needs no new descriptor and no new thread.

use super::addresses::{self, Addresses};
use super::cgroup::Cgroup;
use super::descent::Descent;
use super::escapes::Escapes;
use super::program::{self, Task};
use super::setup::{SUPERVISOR, Setup};
use super::systemctl::is_shutting_down;
use super::traces::Traces;
use super::unit::Unit;
use super::wire;
use crate::messages::{Directive, Report, Term};
use crate::name::Name;
use crate::programs::supervisor::{Action, Input, Supervisor};
use cluster::shell::clock::{BootClock, Clock};
use linux::look::is_shortage;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CString, OsStr};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::net::UnixListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, mpsc};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

/// The longest time between two steps of the core.
const TICK: Duration = Duration::from_millis(100);
/// How long a supervisor that aborts waits for its programs. The next daemon continues that.
const ABORT_TIME_MAX: Duration = Duration::from_secs(10);
/// The pause between two looks for a shutdown during a freeze.
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A shutdown kills the units only after a freeze of this length. A shorter one may be an election,
/// after which they can still end in order.
const SHUTDOWN_PATIENCE: Duration = Duration::from_secs(10);
/// How long the supervisor repeats a thaw that fails, before it gives its services up.
const THAW_TIME_MAX: Duration = Duration::from_secs(30);
/// How often the supervisor opens the files of new control groups for its fence.
const PREPARE_PERIOD: Duration = Duration::from_millis(500);

/// The parts of the supervisor that its services share.
pub(super) struct Shared {
    pub setup: Setup,
    pub addresses: Addresses,
    pub inputs: mpsc::UnboundedSender<Input>,
    traces: Mutex<Traces>,
    /// Whether the last save of the traces has failed.
    is_unsaved: AtomicBool,
    /// These know the processes that have escaped since the last change of the traces.
    pub descents: Mutex<BTreeMap<Name, Arc<Descent>>>,
    is_frozen: AtomicBool,
    /// The number of freezes so far.
    freezes: AtomicU64,
    /// Tells the services that the supervisor has frozen them.
    pub has_frozen: Notify,
}

impl Shared {
    pub(super) fn programs(&self) -> Cgroup {
        self.traces.lock().programs()
    }

    /// Whether the file of the traces lacks a change, or has other escapes than these.
    pub(super) fn must_trace(&self, service: &Name, escapes: &Escapes) -> bool {
        let traces = self.traces.lock();
        let none = Escapes::default();
        self.is_unsaved.load(Ordering::Relaxed)
            || traces.escapes.get(service).unwrap_or(&none) != escapes
    }

    /// Changes the traces, and their file.
    pub(super) fn trace(&self, change: impl FnOnce(&mut Traces)) -> io::Result<()> {
        let mut traces = self.traces.lock();
        change(&mut traces);
        let saved = self.setup.site.supervisors.save(&self.setup.group, &traces);
        self.is_unsaved.store(saved.is_err(), Ordering::Relaxed);
        saved
    }

    pub(super) fn is_frozen(&self) -> bool {
        self.is_frozen.load(Ordering::Relaxed)
    }

    pub(super) fn freezes(&self) -> u64 {
        self.freezes.load(Ordering::Relaxed)
    }

    /// Lets systemd start the commands of a unit in the traces. A freeze leaves that to its thaw.
    pub(super) fn admit(&self, unit: &Unit) -> io::Result<()> {
        // With this lock, a freeze that begins now comes after the permit, and removes it.
        let _traces = self.traces.lock();
        if self.is_frozen() {
            return Ok(());
        }
        unit.thaw()
    }

    /// Fails if the programs may still run, or cannot continue.
    fn freeze(&self, is_frozen: bool) -> io::Result<()> {
        let was_frozen = self.is_frozen.swap(is_frozen, Ordering::Relaxed);
        if is_frozen && !was_frozen {
            self.freezes.fetch_add(1, Ordering::Relaxed);
            self.has_frozen.notify_waiters();
        }

        let traces = self.traces.lock();
        traces.programs().freeze(is_frozen)?;
        for scope in traces.scopes()? {
            scope.freeze(is_frozen)?;
        }
        for unit in &traces.units {
            if is_frozen {
                unit.freeze()?;
            } else {
                unit.thaw()?;
            }
        }
        Ok(())
    }

    /// systemd stops a unit before its supervisor, and would wait for a frozen one until the unit's
    /// own limit, which is an hour for PostgreSQL. So the supervisor must find the shutdown itself.
    async fn watch_for_shutdown(self: Arc<Self>) {
        let mut thawed_at = Instant::now();
        loop {
            sleep(SHUTDOWN_POLL_INTERVAL).await;
            if !self.is_frozen() {
                thawed_at = Instant::now();
            }

            let has_units = !self.traces.lock().units.is_empty();
            if has_units
                && thawed_at.elapsed() >= SHUTDOWN_PATIENCE
                && spawn_blocking(is_shutting_down).await.unwrap_or(false)
            {
                let _ = self.inputs.send(Input::Leave);
            }
        }
    }

    /// See [`Cgroup::prepare_fence`].
    fn prepare_fence(&self) -> io::Result<()> {
        let traces = self.traces.lock();
        traces.prepare_fence(&traces.programs())
    }

    /// systemd makes the group of a unit or a job whenever it starts one.
    async fn keep_fence_prepared(self: Arc<Self>) {
        loop {
            sleep(PREPARE_PERIOD).await;
            let _ = self.prepare_fence();
        }
    }

    fn descendants(&self) -> Vec<u32> {
        let mut all = Vec::new();
        for descent in self.descents.lock().values() {
            all.extend(descent.others(&BTreeSet::new()));
        }
        all
    }

    fn abort(&self) -> io::Result<()> {
        self.addresses.service_lease(cluster::Instant(0));
        let traces = self.traces.lock().clone();
        // The loop below repeats this.
        let _ = traces.strike(&traces.programs(), &self.descendants());

        let _ = self.addresses.settle();
        let began = Instant::now();
        while began.elapsed() < ABORT_TIME_MAX {
            if matches!(traces.clear_programs(self.descendants()), Ok(true)) {
                // Another supervisor may start a unit now, and the next daemon must leave that
                // alone.
                return self.trace(|traces| {
                    traces.units.clear();
                    traces.addresses.clear();
                    traces.rules.clear();
                    traces.escapes.clear();
                });
            }
            std::thread::sleep(TICK);
        }

        Ok(())
    }
}

pub(crate) fn main(setup: &OsStr) -> io::Result<()> {
    let setup: Setup = serde_json::from_slice(setup.as_encoded_bytes())?;
    // A busy systemd can start this supervisor beside its successor, whose socket and traces it
    // would replace.
    if wire::boot_time() > setup.start_by {
        return Err(io::Error::other(
            "the keeper has started too late, so the daemon starts another one",
        ));
    }

    if setup.unit.is_none() {
        // The daemon then has no child to wait for, and signals to its process group miss the
        // supervisor.
        nix::unistd::daemon(false, true)?;
    }

    nix::sys::prctl::set_name(&CString::new(SUPERVISOR)?)?;
    let traces = Traces::new(Cgroup::own()?.child(&format!(
        "pulsar-{}-{}",
        setup.group,
        std::process::id()
    )))?;
    setup.site.supervisors.save(&setup.group, &traces)?;
    traces.cgroup.child("keeper").add(std::process::id())?;
    traces.programs().create()?;
    traces.prepare_fence(&traces.programs())?;

    let runtime = linux::runtime::single_threaded()?;
    let clock = Arc::new(BootClock::default());
    let (inputs, inbox) = mpsc::unbounded_channel();
    let addresses = Addresses::new(clock.clone());
    let shared = Arc::new(Shared {
        setup,
        addresses,
        inputs,
        traces: traces.into(),
        is_unsaved: AtomicBool::new(false),
        descents: Mutex::default(),
        is_frozen: AtomicBool::new(false),
        freezes: AtomicU64::new(0),
        has_frozen: Notify::new(),
    });
    let renewing = shared.clone();

    std::thread::Builder::new().spawn(move || {
        loop {
            std::thread::sleep(addresses::RENEW);
            let _ = renewing.addresses.settle();
        }
    })?;

    let core = Supervisor::new(clock.now());
    let ended = runtime.block_on(
        Process {
            shared: shared.clone(),
            clock,
            core,
            tasks: BTreeMap::new(),
            term: Term(0),
            thaw_due_since: None,
        }
        .run(inbox),
    );

    let aborted = shared.abort();
    runtime.shutdown_background();
    ended.and(aborted)
}

struct Process {
    shared: Arc<Shared>,
    clock: Arc<BootClock>,
    core: Supervisor,
    /// The tasks of each service that runs.
    tasks: BTreeMap<Name, mpsc::UnboundedSender<Task>>,
    term: Term,
    /// Since when the core wants a thaw that has not worked yet.
    thaw_due_since: Option<Instant>,
}

type Connection = (mpsc::Sender<Report>, mpsc::Receiver<Directive>);

impl Process {
    /// Returns when the supervisor must kill whatever is left, and exit.
    async fn run(mut self, mut inbox: mpsc::UnboundedReceiver<Input>) -> io::Result<()> {
        let mut terminate = signal(SignalKind::terminate())?;
        let _hangup = signal(SignalKind::hangup())?;
        let (path, _directory) = self
            .shared
            .setup
            .site
            .supervisors
            .socket(&self.shared.setup.group)?;
        let _ = std::fs::remove_file(&path);
        let listener = UnixListener::bind(path)?;
        let mut daemon = None::<Connection>;
        let mut told = None;
        tokio::spawn(self.shared.clone().watch_for_shutdown());
        tokio::spawn(self.shared.clone().keep_fence_prepared());

        loop {
            let left = self.core.until().since(self.clock.now());
            let pause = if left.is_zero() { TICK } else { left.min(TICK) };
            let is_connected = daemon.is_some();
            let input = tokio::select! {
                biased;
                Some(directive) = async { Some(daemon.as_mut()?.1.recv().await) } => {
                    told = None;
                    directive.map_or(Input::DaemonGone, |directive| self.translate(directive))
                }
                accepted = listener.accept(), if !is_connected => {
                    match accepted {
                        Err(error) if is_shortage(&error) => sleep(pause).await,
                        accepted => daemon = Some(wire::open(accepted?.0, |_| {})),
                    }
                    told = None;
                    Input::Tick
                }
                Some(input) = inbox.recv() => input,
                _ = terminate.recv() => Input::Leave,
                () = sleep(pause) => Input::Tick,
            };

            match &input {
                Input::DaemonGone => daemon = None,
                Input::Gone(name) => {
                    self.tasks.remove(name);
                }
                _ => {}
            }

            let actions = self.core.step(self.clock.now(), input);
            self.shared.addresses.service_lease(self.core.until());
            if actions.contains(&Action::Abort) || self.core.is_finished() && daemon.is_none() {
                return Ok(());
            }

            for action in actions {
                self.perform(action)?;
            }
            if self.shared.is_frozen() {
                // systemd may have started a command, or made the group of a job, since.
                self.shared.freeze(true)?;
            }
            self.thaw_if_due()?;

            let report = self.core.report();
            if told.as_ref() != Some(&report)
                && daemon
                    .as_ref()
                    .is_some_and(|(reports, _)| reports.try_send(report.clone()).is_ok())
            {
                told = Some(report);
            }
        }
    }

    /// Puts a directive on this process's clock. Reading that clock first can only shorten the
    /// service lease.
    fn translate(&mut self, mut directive: Directive) -> Input {
        directive.service_lease.until =
            self.clock.now() + directive.service_lease.until.since(wire::boot_time());
        self.term = directive
            .orders
            .as_ref()
            .map_or(self.term, |orders| orders.term);
        Input::Directive(directive)
    }

    /// The thaw of a unit needs descriptors, so it may have to wait for the end of a shortage.
    fn thaw_if_due(&mut self) -> io::Result<()> {
        let Some(since) = self.thaw_due_since else {
            return Ok(());
        };
        match self.shared.freeze(false) {
            Ok(()) => self.thaw_due_since = None,
            Err(error) if since.elapsed() >= THAW_TIME_MAX => return Err(error),
            Err(_) => {}
        }
        Ok(())
    }

    fn perform(&mut self, action: Action) -> io::Result<()> {
        let (name, task) = match action {
            Action::Freeze | Action::Thaw => {
                let shared = self.shared.clone();
                spawn_blocking(move || shared.addresses.settle());
                if action == Action::Freeze {
                    self.thaw_due_since = None;
                    return self.shared.freeze(true);
                }
                self.thaw_due_since = Some(Instant::now());
                return self.thaw_if_due();
            }
            Action::Start(member) => {
                let (sender, tasks) = mpsc::unbounded_channel();
                self.tasks.insert(member.name.clone(), sender);
                tokio::spawn(program::run(self.shared.clone(), *member, self.term, tasks));
                return Ok(());
            }
            Action::Check(name, line, limit, is_logged) => {
                (name, Task::Check(line, limit, is_logged))
            }
            Action::Resume(name, line) => (name, Task::Resume(line)),
            Action::Readdress(name, addresses) => (name, Task::Readdress(addresses)),
            Action::Reload(name, edition, line, limit) => {
                (name, Task::Reload(edition, line, limit))
            }
            Action::Stop(name, line) => (name, Task::Stop(line)),
            Action::Kill(name) => (name, Task::Kill),
            Action::Note(name, text) => (name, Task::Note(text)),
            Action::Abort => return Ok(()),
        };
        if let Some(tasks) = self.tasks.get(&name) {
            let _ = tasks.send(task.clone());
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_late_supervisor_ends_at_once() {
        let site = r#"{"node":"n1","address":"127.0.0.1","keepers":"/proc/none","logs":"/proc/none","is_unit":true}"#;
        let setup =
            format!(r#"{{"seat":"db","site":{site},"unit":"keeper.service","start_by":0}}"#);
        let error = super::main(setup.as_ref()).unwrap_err();
        assert!(error.to_string().contains("too late"), "{error}");
    }
}
