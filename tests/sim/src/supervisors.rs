//! The simulated machine of the services. Its supervisors run the product's core, and their
//! programs only exist or not.
//!
//! One [`Floor`] sees all machines, so it notices each moment in which two of them run the same
//! thing.

use super::Planted;
use super::clocks::LeaseClock;
use super::shims::{Adder, Traits};
use cluster::shell::clock::Clock;
use cluster::testing::Rng;
use cluster::{BoxFuture, watch};
use parking_lot::Mutex;
use services::messages::shim::{FromShim, Pipe, ToShim};
use services::messages::{Directive, Member, Report};
use services::programs::supervisor::{Action, Input, Supervisor};
use services::spec::Spec;
use services::troupes::member;
use services::{
    Excerpt, Findings, Link, Machine, Means, Name, Part, Reason, Rehearsal, Survey, Trial,
    UnitFault,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

/// The longest time between two steps of a supervisor.
const TICK: Duration = Duration::from_millis(250);
/// The longest delay of a supervisor on a busy machine, in milliseconds.
const LAG_MS: u64 = 40;
/// A node may start programs for this long after it has withdrawn its consent, with the orders that
/// its supervisors have.
const CONSENT_LAG: Duration = Duration::from_secs(12);

type Connection = (mpsc::Sender<Report>, mpsc::Receiver<Directive>);

/// A member of a troupe. Its connections end with the sender.
type Shim = (Arc<Mutex<member::Member<Adder>>>, watch::Sender<()>);

enum News {
    Connected(Connection),
    Program(Input),
}

struct Process {
    core: Supervisor,
    news: mpsc::UnboundedSender<News>,
    programs: BTreeMap<Name, Member>,
    /// The number of each program's start.
    terms: BTreeMap<Name, u64>,
    shim: Option<Shim>,
    is_frozen: bool,
}

/// One machine.
struct Host {
    clock: LeaseClock,
    /// Since when it allows no user.
    refuses_since: Option<Instant>,
    /// Whether the commands of the services can start here.
    has_programs: bool,
    /// Whether it runs each unit by itself, on files of its own.
    has_own_instances: bool,
    /// Until then, neither its supervisors nor their programs run.
    frozen_until: Instant,
    /// Until then, its daemon's messages do not reach the supervisors.
    mute_until: Instant,
    supervisors: BTreeMap<Name, Process>,
}

/// All machines.
pub(super) struct Floor {
    hosts: Vec<Host>,
    rng: Rng,
    planted: Option<Planted>,
    pub violation: Option<String>,
    pub starts: u64,
    pub traits: Traits,
}

impl Floor {
    pub(super) fn new(
        clocks: impl Iterator<Item = LeaseClock>,
        rng: Rng,
        planted: Option<Planted>,
    ) -> Arc<Mutex<Floor>> {
        let now = Instant::now();
        let host = |clock| Host {
            clock,
            refuses_since: None,
            has_programs: true,
            has_own_instances: false,
            frozen_until: now,
            mute_until: now,
            supervisors: BTreeMap::new(),
        };
        Arc::new(Mutex::new(Floor {
            hosts: clocks.map(host).collect(),
            rng,
            planted,
            violation: None,
            starts: 0,
            traits: Traits::default(),
        }))
    }

    pub(super) fn power_off(&mut self, node: usize) {
        self.hosts[node].supervisors.clear();
    }

    pub(super) fn freeze(&mut self, node: usize, time: Duration, with_supervisors: bool) {
        let host = &mut self.hosts[node];
        *if with_supervisors {
            &mut host.frozen_until
        } else {
            &mut host.mute_until
        } = Instant::now() + time;
    }

    pub(super) fn allow(&mut self, node: usize, allows: bool) {
        let since = &mut self.hosts[node].refuses_since;
        *since = (!allows).then(|| since.unwrap_or_else(Instant::now));
    }

    pub(super) fn install(&mut self, node: usize, has_programs: bool) {
        self.hosts[node].has_programs = has_programs;
    }

    pub(super) fn start_own_instances(&mut self, node: usize) {
        self.hosts[node].has_own_instances = true;
    }

    /// Whether any supervisor runs a unit.
    pub(super) fn runs_a_unit(&self) -> bool {
        let supervisors = self.hosts.iter().flat_map(|host| host.supervisors.values());
        let mut programs = supervisors.flat_map(|supervisor| supervisor.programs.values());
        programs.any(|member| member.spec.unit.is_some())
    }

    /// Ends a supervisor, or one of its programs.
    pub(super) fn crash_something(&mut self, node: usize, is_supervisor: bool) {
        let supervisors = &mut self.hosts[node].supervisors;
        let Some(group) = self
            .rng
            .pick(&Vec::from_iter(supervisors.keys().cloned()))
            .cloned()
        else {
            return;
        };

        if is_supervisor {
            supervisors.remove(&group);
        } else if let Some((member, _)) = &supervisors[&group].shim {
            member.lock().program().crash();
        } else if let Some(name) = self.rng.pick(&Vec::from_iter(
            supervisors[&group].programs.keys().cloned(),
        )) {
            let _ = supervisors[&group].news.send(News::Program(Input::Exited(
                name.clone(),
                Reason::Other("has crashed".into()),
            )));
        }
    }

    /// Each program with its node, also the frozen ones.
    pub(super) fn programs(&self) -> Vec<(String, usize)> {
        let supervisors = self.hosts.iter().enumerate().flat_map(|(node, host)| {
            host.supervisors
                .values()
                .map(move |supervisor| (node, supervisor))
        });
        let mut all = Vec::from_iter(supervisors.flat_map(|(node, supervisor)| {
            supervisor
                .programs
                .keys()
                .map(move |name| (name.to_string(), node))
        }));
        all.sort();
        all
    }

    /// The programs that run on a node at this moment, each with the number of its start.
    pub(super) fn running(&self, node: usize) -> Vec<(String, u64)> {
        let host = &self.hosts[node];
        let supervisors = host
            .supervisors
            .values()
            .filter(|supervisor| !supervisor.is_frozen && host.frozen_until <= Instant::now());
        supervisors
            .flat_map(|supervisor| {
                supervisor
                    .programs
                    .keys()
                    .map(|name| (name.to_string(), supervisor.terms[name]))
            })
            .collect()
    }

    /// Looks for a service lease, a program or an address that two supervisors have.
    fn check(&mut self) {
        let mut owners = BTreeMap::new();
        for (node, host) in self.hosts.iter().enumerate() {
            for (group, supervisor) in &host.supervisors {
                let mut things = Vec::from_iter(
                    (host.clock.now() < supervisor.core.until())
                        .then(|| format!("a service lease for {group}")),
                );

                // A machine that thaws may run its programs until its supervisor runs. The manual
                // names that limit.
                if !supervisor.is_frozen
                    && host.frozen_until + Duration::from_millis(2 * LAG_MS) <= Instant::now()
                {
                    for (name, member) in &supervisor.programs {
                        things.push(format!("the program of {name}"));
                        things.extend(
                            member
                                .spec
                                .ip
                                .iter()
                                .map(|address| format!("the address {address}")),
                        );
                    }
                }

                for thing in things {
                    if let Some(other) = owners.insert(thing.clone(), node) {
                        self.violation.get_or_insert(format!(
                            "n{} and n{} both have {thing}",
                            other + 1,
                            node + 1
                        ));
                    }
                }
            }
        }
    }

    /// Steps a supervisor. Returns its report, and the time until its next step. `None` if it has
    /// ended.
    fn step(
        &mut self,
        node: usize,
        group: &Name,
        own: &mpsc::WeakUnboundedSender<News>,
        mut input: Input,
    ) -> Option<(Report, Duration)> {
        let host = &mut self.hosts[node];
        let own = own.upgrade()?;
        let supervisor = host
            .supervisors
            .get_mut(group)
            .filter(|supervisor| supervisor.news.same_channel(&own))?;
        match (&mut input, self.planted) {
            (Input::Gone(name), _) => {
                (_, supervisor.shim) = (supervisor.programs.remove(name), None)
            }
            (
                Input::Directive(Directive { service_lease, .. }),
                Some(Planted::LongServiceLeases),
            ) => service_lease.until = service_lease.until + 2 * TICK,
            (
                Input::Directive(Directive { service_lease, .. }),
                Some(Planted::SurvivingSupervisors),
            ) => service_lease.expects_restart = true,
            _ => {}
        }

        for action in supervisor.core.step(host.clock.now(), input) {
            let (answer, longest_ms) = match action {
                Action::Freeze | Action::Thaw => {
                    supervisor.is_frozen = action == Action::Freeze;
                    continue;
                }
                Action::Start(member) if !host.has_programs && needs_program(&member.spec) => (
                    Input::Exited(member.name, Reason::CannotStart("it has no program".into())),
                    300,
                ),
                Action::Start(member) => {
                    if host
                        .refuses_since
                        .is_some_and(|since| since.elapsed() > CONSENT_LAG)
                    {
                        self.violation.get_or_insert(format!(
                            "n{} starts {} without consent",
                            node + 1,
                            member.name
                        ));
                    }

                    self.starts += 1;
                    if member.spec.troupe.is_some() {
                        let program = Adder::new(node, self.traits, self.planted, self.rng.fork());
                        supervisor.shim = Some((
                            Arc::new(member::Member::new(program).into()),
                            watch::Sender::new(()),
                        ));
                    }

                    supervisor.terms.insert(member.name.clone(), self.starts);
                    supervisor
                        .programs
                        .insert(member.name.clone(), (*member).clone());
                    (Input::Started(member.name), 300)
                }
                Action::Check(name, ..) => (Input::Checked(name, Ok(())), 100),
                Action::Resume(name, _) => (Input::Started(name), 300),
                Action::Readdress(name, addresses) => {
                    supervisor
                        .programs
                        .entry(name.clone())
                        .and_modify(|member| member.spec.ip = addresses);
                    (Input::Readdressed(name, Ok(())), 100)
                }
                Action::Reload(name, edition, ..) => (Input::Reloaded(name, edition, Ok(())), 100),
                Action::Stop(name, _) => (Input::Gone(name), 1500),
                Action::Kill(name) => (Input::Gone(name), 20),
                Action::Note(..) => continue,
                Action::Abort => return host.supervisors.remove(group).and(None),
            };

            let news = own.downgrade();
            let delay = Duration::from_millis(self.rng.below(longest_ms));
            tokio::spawn(async move {
                sleep(delay).await;
                news.upgrade()
                    .map(|news| news.send(News::Program(answer)).is_ok())
            });
        }

        let report = supervisor.core.report();
        let left = supervisor.core.until().since(host.clock.now());
        self.check();
        Some((
            report,
            if left.is_zero() { TICK } else { left.min(TICK) }
                + Duration::from_millis(1 + self.rng.below(LAG_MS)),
        ))
    }
}

fn needs_program(spec: &Spec) -> bool {
    spec.has_program() && spec.troupe.is_none()
}

/// The supervisor's process.
async fn keep(
    machine: SimMachine,
    group: Name,
    own: mpsc::WeakUnboundedSender<News>,
    mut news: mpsc::UnboundedReceiver<News>,
) {
    let mut daemon = None::<Connection>;
    let mut pause = TICK;
    let mut told = None;
    loop {
        let is_mute = machine.floor.lock().hosts[machine.node].mute_until > Instant::now();
        let input = tokio::select! {
            biased;
            Some(directive) = async { Some(daemon.as_mut()?.1.recv().await) }, if !is_mute => {
                daemon = daemon.filter(|_| directive.is_some());
                directive.map_or(Input::DaemonGone, Input::Directive)
            }
            news = news.recv() => match news {
                None => return,
                Some(News::Program(input)) => input,
                Some(News::Connected(next)) => {
                    told = None;
                    if daemon.replace(next).is_some() { Input::DaemonGone } else { Input::Tick }
                }
            },
            () = sleep(pause) => {
                // The end of a daemon shows even if it was frozen before.
                let is_gone = is_mute && daemon.take_if(|(_, directives)| directives.is_closed()).is_some();
                if is_gone { Input::DaemonGone } else { Input::Tick }
            }
        };

        let thaws = machine.floor.lock().hosts[machine.node].frozen_until;
        if thaws > Instant::now() {
            sleep_until(thaws).await;
        }

        let Some((report, next)) = machine.floor.lock().step(machine.node, &group, &own, input)
        else {
            return;
        };

        if told.as_ref() != Some(&report)
            && daemon
                .as_ref()
                .is_some_and(|(reports, _)| reports.try_send(report.clone()).is_ok())
        {
            told = Some(report);
        }
        pause = next;
    }
}

/// The machine of one node.
#[derive(Clone)]
pub(super) struct SimMachine {
    pub floor: Arc<Mutex<Floor>>,
    pub node: usize,
}

impl SimMachine {
    fn pipe(&self, group: &Name) -> Option<Pipe> {
        let (to, mut orders) = mpsc::channel(1);
        let (reports, from) = mpsc::channel(1);
        let floor = self.floor.lock();
        let supervisor = floor.hosts[self.node].supervisors.get(group)?;
        let (member, mut alive) = supervisor
            .shim
            .as_ref()
            .map(|(member, alive)| (member.clone(), alive.subscribe()))?;
        let born = supervisor.programs.get(group)?.born;
        let machine = self.clone();
        let group = group.clone();
        let serve = async move {
            reports.send(FromShim::Hello(born, None)).await.ok()?;
            while let Some(ToShim::Order(order, may_copy)) = orders.recv().await {
                let lag = Duration::from_millis(machine.floor.lock().rng.below(LAG_MS / 8));
                sleep(lag).await;
                while machine.is_frozen(&group) {
                    sleep(TICK).await;
                }

                let report = member.lock().obey(&order, may_copy);
                if report.is_none() {
                    let floor = machine.floor.lock();
                    let _ = floor.hosts[machine.node]
                        .supervisors
                        .get(&group)?
                        .news
                        .send(News::Program(Input::Exited(
                            group.clone(),
                            Reason::Other("has quit".into()),
                        )));
                }

                reports.send(FromShim::Member(report?)).await.ok()?;
            }

            Some(())
        };

        tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = alive.changed() => {}
                _ = serve => {}
            }
        });
        Some(Pipe { to, from })
    }

    fn is_frozen(&self, group: &Name) -> bool {
        let host = &self.floor.lock().hosts[self.node];
        host.frozen_until > Instant::now()
            || host
                .supervisors
                .get(group)
                .is_some_and(|supervisor| supervisor.is_frozen)
    }

    fn link(&self, group: &Name) -> Result<Link, String> {
        let (directives, from_daemon) = mpsc::channel(64);
        let (to_daemon, reports) = mpsc::channel(64);
        let floor = self.floor.lock();
        let supervisor = floor.hosts[self.node]
            .supervisors
            .get(group)
            .ok_or("it is gone")?;
        let _ = supervisor
            .news
            .send(News::Connected((to_daemon, from_daemon)));

        Ok(Link {
            directives,
            reports,
        })
    }
}

impl Machine for SimMachine {
    fn means(&self) -> Means {
        let allows = self.floor.lock().hosts[self.node].refuses_since.is_none();
        Means {
            allowed: Vec::from_iter(allows.then(|| "root".into())),
            has_systemd: true,
            ..Means::default()
        }
    }

    fn survey(&self, specs: Vec<Spec>, _: BTreeSet<String>) -> BoxFuture<'_, Survey> {
        let is_tried =
            self.floor.lock().traits.has_criu && specs.iter().any(|spec| spec.troupe.is_some());
        let are_active = self.floor.lock().hosts[self.node].has_own_instances;
        let active = specs
            .into_iter()
            .filter_map(|spec| spec.unit.filter(|_| are_active));
        Box::pin(std::future::ready(Survey {
            units: active.map(|unit| (unit, UnitFault::Active)).collect(),
            criu: is_tried.then_some(Trial::Passed),
            ..Survey::default()
        }))
    }

    fn rehearse(
        &self,
        Rehearsal { spec, is_fit, .. }: Rehearsal,
    ) -> BoxFuture<'_, Option<Findings>> {
        Box::pin(async move {
            let lag = Duration::from_millis(self.floor.lock().rng.below(LAG_MS));
            sleep(lag).await;
            let lacks_program =
                is_fit && needs_program(&spec) && !self.floor.lock().hosts[self.node].has_programs;
            let check = spec.check.filter(|_| is_fit).map(|_| Ok(()));
            Some(Findings {
                fault: lacks_program.then(|| "has no program".into()),
                check,
                ..Findings::default()
            })
        })
    }

    fn attach(&self, service: &Name) -> BoxFuture<'_, Option<Pipe>> {
        Box::pin(std::future::ready(self.pipe(service)))
    }

    fn leftovers(&self) -> std::io::Result<Vec<Name>> {
        let floor = self.floor.lock();
        Ok(floor.hosts[self.node].supervisors.keys().cloned().collect())
    }

    fn start(&self, group: &Name) -> BoxFuture<'_, Result<Link, String>> {
        let (news, inbox) = mpsc::unbounded_channel();
        tokio::spawn(keep(self.clone(), group.clone(), news.downgrade(), inbox));
        let mut floor = self.floor.lock();
        let core = Supervisor::new(floor.hosts[self.node].clock.now());
        let process = Process {
            core,
            news,
            programs: BTreeMap::new(),
            terms: BTreeMap::new(),
            shim: None,
            is_frozen: true,
        };

        if floor.hosts[self.node]
            .supervisors
            .insert(group.clone(), process)
            .is_some()
        {
            floor.violation.get_or_insert(format!(
                "n{} has two supervisors for {group}",
                self.node + 1
            ));
        }

        drop(floor);
        self.connect(group)
    }

    fn connect(&self, group: &Name) -> BoxFuture<'_, Result<Link, String>> {
        Box::pin(std::future::ready(self.link(group)))
    }

    fn strike(&self, group: &Name) {
        self.floor.lock().hosts[self.node].supervisors.remove(group);
    }

    fn clear(&self, group: &Name) -> BoxFuture<'_, bool> {
        self.strike(group);
        Box::pin(std::future::ready(true))
    }

    fn log(&self, _service: &Name, _part: Part) -> BoxFuture<'_, Excerpt> {
        Box::pin(std::future::ready(Excerpt::default()))
    }
}
