//! `pulsar-keeper`: the process that runs the services of one resource group. It runs the
//! supervisor's core.
//!
//! Invariant: the main loop waits for nothing that can hang. So it freezes the programs when their
//! service lease ends.

use super::addresses::Addresses;
use super::cgroup::Cgroup;
use super::descent::Descent;
use super::program::Task;
use super::traces::Traces;
use super::{addresses, program};
use crate::Name;
use crate::messages::{Directive, Report, Term};
use crate::programs::supervisor::{Action, Input, Supervisor};
use crate::shell::{SUPERVISOR, Setup, wire};
use cluster::shell::clock::{BootClock, Clock};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CString, OsStr};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::net::UnixListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, mpsc};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

/// The longest time between two steps of the core.
const TICK: Duration = Duration::from_millis(100);
/// The number of ticks for which a supervisor that aborts waits for its programs. The next daemon
/// continues that.
const ABORT_TICKS: u32 = 100;

/// The parts of the supervisor that its services share.
pub(super) struct Shared {
    pub setup: Setup,
    pub addresses: Addresses,
    pub inputs: mpsc::UnboundedSender<Input>,
    traces: Mutex<Traces>,
    /// These know the processes that have escaped since the last change of the traces.
    pub descents: Mutex<BTreeMap<Name, Arc<Descent>>>,
    is_frozen: AtomicBool,
    /// Tells the services that the supervisor has frozen them.
    pub has_frozen: Notify,
}

impl Shared {
    pub(super) fn programs(&self) -> Cgroup {
        self.traces.lock().programs()
    }

    /// Changes the traces, and their file.
    pub(super) fn trace(&self, change: impl FnOnce(&mut Traces)) -> io::Result<()> {
        let mut traces = self.traces.lock();
        change(&mut traces);
        self.setup.site.supervisors.save(&self.setup.group, &traces)
    }

    pub(super) fn is_frozen(&self) -> bool {
        self.is_frozen.load(Ordering::Relaxed)
    }

    /// Fails if the programs may still run.
    fn freeze(&self, is_frozen: bool) -> io::Result<()> {
        let was_frozen = self.is_frozen.swap(is_frozen, Ordering::Relaxed);
        if is_frozen && !was_frozen {
            self.has_frozen.notify_waiters();
        }

        let traces = self.traces.lock();
        // The group of a unit exists only while the unit has processes.
        for unit in &traces.units {
            let _ = unit.cgroup.freeze(is_frozen);
        }
        for scope in traces.scopes() {
            let _ = scope.freeze(is_frozen);
        }
        traces.programs().freeze(is_frozen)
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
        traces.strike(&traces.programs(), &self.descendants());

        let _ = self.addresses.settle();
        for _ in 0..ABORT_TICKS {
            if traces.clear_programs(self.descendants()) {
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
    )));
    setup.site.supervisors.save(&setup.group, &traces)?;
    traces.cgroup.child("keeper").add(std::process::id())?;
    traces.programs().create()?;

    let clock = Arc::new(BootClock::default());
    let (inputs, inbox) = mpsc::unbounded_channel();
    let addresses = Addresses::new(clock.clone());
    let shared = Arc::new(Shared {
        setup,
        addresses,
        inputs,
        traces: traces.into(),
        descents: Mutex::default(),
        is_frozen: AtomicBool::new(false),
        has_frozen: Notify::new(),
    });
    let renewing = shared.clone();

    std::thread::Builder::new().spawn(move || {
        loop {
            std::thread::sleep(addresses::RENEW);
            let _ = renewing.addresses.settle();
        }
    })?;

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let core = Supervisor::new(clock.now());
    let ended = runtime.block_on(
        Process {
            shared: shared.clone(),
            clock,
            core,
            tasks: BTreeMap::new(),
            term: Term(0),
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

        loop {
            let left = self.core.until().since(self.clock.now());
            let is_connected = daemon.is_some();
            let input = tokio::select! {
                biased;
                Some(directive) = async { Some(daemon.as_mut()?.1.recv().await) } => {
                    told = None;
                    directive.map_or(Input::DaemonGone, |directive| self.translate(directive))
                }
                accepted = listener.accept(), if !is_connected => {
                    let (stream, _) = accepted?;
                    daemon = Some(wire::open(stream, |_| {}));
                    told = None;
                    Input::Tick
                }
                Some(input) = inbox.recv() => input,
                _ = terminate.recv() => Input::Leave,
                () = sleep(if left.is_zero() { TICK } else { left.min(TICK) }) => Input::Tick,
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
                // systemd may have made the group of a unit or of a job since.
                self.shared.freeze(true)?;
            }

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

    fn perform(&mut self, action: Action) -> io::Result<()> {
        let (name, task) = match action {
            Action::Freeze | Action::Thaw => {
                let shared = self.shared.clone();
                spawn_blocking(move || shared.addresses.settle());
                return self.shared.freeze(action == Action::Freeze);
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
