//! The machine below the services. The daemon has the real one, and the simulator its own.

use crate::catalog::Service;
use crate::catalog::listen_address::ListenAddress;
use crate::messages::shim::Pipe;
use crate::messages::{Directive, Edition, Mount, Orders, Report};
use crate::name::Name;
use crate::spec::{Address, Fence, Protocol, ROOT, Share, Spec};
use cluster::{BoxFuture, NodeId};
use core::net::IpAddr;
use kv::script::{Input, Interpreter, Output};
use kv::{Ending, Session};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Weak;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

/// The users, mounts and other resources that a machine offers to services.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Means {
    /// The users that `pulsar allow` has named.
    pub allowed: Vec<String>,
    /// The mounts that programs can write to: the name of the file system, and the mount point.
    pub mounts: Vec<(String, String)>,
    /// Why the machine can run no supervisor, as the end of a sentence about its node.
    pub obstacle: Option<String>,
    /// Whether it can run units.
    pub has_systemd: bool,
    /// Whether the daemon is still restoring its mounts.
    pub awaits_mounts: bool,
    /// The users, units and libraries that the machine has or lacks for the services of the
    /// catalog.
    pub survey: Survey,
    /// The addresses at which it has tried to listen, each with its error.
    #[serde(rename = "doors")]
    pub listen_addresses: Vec<(ListenAddress, Option<String>)>,
    /// The results of its rehearsals, as far as they have found anything.
    pub findings: BTreeMap<Name, Findings>,
    /// The services whose hook has ended here after another node had started them, each with its
    /// number of starts at that time.
    pub late_hooks: BTreeMap<Name, u64>,
    /// The ways in which a service could run twice.
    pub holes: Holes,
    /// Always true.
    // Window rc.4: without this, it warns that the node cannot guard its units.
    pub has_guards: bool,
    /// The size of its memory, if it has said that.
    pub memory_bytes: Option<u64>,
}

/// The services that a machine cannot keep from running twice, each with the reason.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Holes {
    /// Their server is not in their control group.
    pub unfenced: BTreeMap<Name, String>,
    /// Anybody can start their unit.
    pub unguarded: BTreeMap<Name, String>,
}

/// A unit that only a supervisor may start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Guarded {
    /// The service that runs the unit.
    pub service: Name,
    /// Its name in the catalog.
    pub unit: String,
    /// Whether the service's `on` selects this node.
    pub is_selected: bool,
    /// The service's fence.
    pub fence: Fence,
}

impl Means {
    pub(crate) fn findings(&self, service: &Service) -> Option<&Findings> {
        self.findings
            .get(&service.name)
            .filter(|found| found.edition == service.edition)
    }

    pub(crate) fn allows(&self, user: &str) -> bool {
        self.allowed
            .iter()
            .any(|allowed| allowed == user || allowed == ROOT)
    }
}

/// Why a machine must not start a unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UnitFault {
    /// It is not installed, or is masked.
    Missing,
    /// It starts at boot.
    Enabled,
    /// It runs, and no supervisor has started it.
    Active,
}

impl UnitFault {
    /// Continues a sentence about a node. It advises no stop, because that of a second server would
    /// write into the shared files.
    pub(crate) fn describe(self, unit: &str) -> String {
        match self {
            UnitFault::Missing => format!("has no unit {unit}"),
            UnitFault::Enabled => format!("starts {unit} at boot"),
            UnitFault::Active => format!("runs {unit} by itself"),
        }
    }
}

/// The result of a trial.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Trial {
    /// It has not ended yet.
    Running,
    /// It has passed.
    Passed,
    /// The text ends a sentence about the node.
    Failed(String),
}

/// An instance of a service's unit that no supervisor runs, and that works in the service's
/// directories.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StrayInstance {
    /// The node that runs it.
    pub node: NodeId,
    /// Names one of its processes that works there.
    pub process: String,
}

/// The findings of a machine about some services.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Survey {
    /// The users that it does not know.
    pub missing_users: BTreeSet<String>,
    /// The units that have a fault.
    pub units: BTreeMap<String, UnitFault>,
    /// The stray instances on this node, and on the nodes that make no offer, by their services.
    /// `None` before its first look.
    pub stray_instances: Option<BTreeMap<Name, StrayInstance>>,
    /// See [`Machine::outside_writers`].
    pub outside_writers: BTreeMap<Name, String>,
    /// Whether the machine shuts down. Its daemon stops only after its supervisors.
    pub is_shutting_down: bool,
    /// The trial of its CRIU, if a service needs that.
    pub criu: Option<Trial>,
    /// The fingerprints of its versions of the libraries that checkpoints need.
    pub libraries: BTreeMap<String, String>,
    /// The catalog that has named the services.
    pub edition: Edition,
}

/// A start that a machine should try without its effects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rehearsal {
    /// The name of the service.
    pub name: Name,
    /// The edition of the service, which the findings repeat.
    pub edition: Edition,
    /// Its description. That has a check only if the machine should run it.
    pub spec: Spec,
    /// The lines for the shell that a start needs. The machine only looks for their programs.
    pub lines: Vec<String>,
    /// The mount of its directory.
    pub mount: Option<Mount>,
    /// Those of its further directories.
    pub more_mounts: Vec<Mount>,
    /// Whether the node could take the service. Otherwise the machine runs nothing, and only looks
    /// for the addresses.
    pub is_fit: bool,
}

/// The result of a [`Rehearsal`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Findings {
    /// The edition of the service.
    pub edition: Edition,
    /// Why the start would fail, as the end of a sentence about the node.
    pub fault: Option<String>,
    /// The addresses of the service that the machine has in its own settings.
    pub taken: Vec<IpAddr>,
    /// The ids of the service's user and of its directory's owner, by their names on this machine.
    pub users: Option<BTreeMap<String, u32>>,
    /// The result of the check, if it has run. The error ends a sentence about the check.
    pub check: Option<Result<(), String>>,
}

/// The server of a service with shares.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileServer {
    /// The name of the service.
    pub name: Name,
    /// The protocol of all its shares.
    pub protocol: Protocol,
    /// The address at which it listens.
    pub ip: IpAddr,
    /// Its shares.
    pub shares: Vec<Share>,
}

impl FileServer {
    /// `None` for a description without shares.
    pub(crate) fn of(name: &Name, spec: &Spec) -> Option<FileServer> {
        Some(FileServer {
            name: name.clone(),
            protocol: spec.protocol()?,
            ip: spec.ip.first()?.ip,
            shares: spec.shares.clone(),
        })
    }
}

/// A connection to a supervisor. When it closes, the supervisor assumes that the daemon has ended.
pub struct Link {
    /// The times in these directives are on the cluster's clock.
    pub directives: mpsc::Sender<Directive>,
    /// The first report comes unasked.
    pub reports: mpsc::Receiver<Report>,
}

/// A part of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Part {
    /// This many lines at its end.
    Last(usize),
    /// The lines from the `end` of an earlier excerpt on.
    From(u64),
}

/// Some lines of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Excerpt {
    /// The lines, with their control characters escaped.
    pub lines: Vec<String>,
    /// The offset after the last one.
    pub end: u64,
}

struct NoScripts;

impl Interpreter for NoScripts {
    fn exchange(&mut self, _: Input) -> BoxFuture<'_, Result<Output, String>> {
        Box::pin(std::future::ready(Err(
            "this machine runs no scripts".into()
        )))
    }
}

/// The connection of a client of a store or a troupe.
pub struct Connection<'a> {
    /// Carries the client's requests.
    pub reader: &'a mut (dyn AsyncRead + Send + Unpin),
    /// Carries the replies.
    pub writer: &'a mut (dyn AsyncWrite + Send + Unpin),
    /// The state of a store's client, which outlives a restart of the daemon.
    pub session: &'a mut Session,
}

/// Serves the clients that a machine accepts.
pub trait ClientServer: Send + Sync {
    /// Serves a client, until its connection must end or `pause` has returned.
    fn serve_client<'a>(
        &'a self,
        listen_address: &'a ListenAddress,
        connection: Connection<'a>,
        pause: BoxFuture<'a, ()>,
    ) -> BoxFuture<'a, Ending>;
}

/// The machine of a node.
pub trait Machine: Send + Sync {
    /// Its means at this moment, without a survey.
    fn means(&self) -> Means;

    /// Looks for the users and the units of some services, and at some libraries.
    fn survey(&self, _specs: Vec<Spec>, _libraries: BTreeSet<String>) -> BoxFuture<'_, Survey> {
        Box::pin(std::future::ready(Survey::default()))
    }

    /// Tries a start without its effects. `None` if the machine cannot tell, because a step hangs.
    fn rehearse(&self, _rehearsal: Rehearsal) -> BoxFuture<'_, Option<Findings>> {
        Box::pin(std::future::ready(None))
    }

    /// Begins to guard these units and no others, and to look for [`Holes`]. The future only waits
    /// for the result.
    fn guard(&self, _units: Vec<Guarded>) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Whether it guards any unit.
    fn has_guards(&self) -> bool {
        false
    }

    /// Finds the units that no supervisor could fence, each with the reason.
    fn unfenceable(&self, _units: Vec<String>) -> BoxFuture<'_, BTreeMap<String, String>> {
        Box::pin(std::future::ready(BTreeMap::new()))
    }

    /// Names a process that works in these directories outside all supervisors' groups, unless this
    /// unit runs.
    fn outsider(
        &self,
        _unit: Option<String>,
        _dirs: Vec<PathBuf>,
    ) -> BoxFuture<'_, Option<String>> {
        Box::pin(std::future::ready(None))
    }

    /// Names a process of this unit that has a file open in these directories or stands in one,
    /// unless a supervisor runs the unit.
    fn stray_process(&self, _unit: String, _dirs: Vec<PathBuf>) -> BoxFuture<'_, Option<String>> {
        Box::pin(std::future::ready(None))
    }

    /// Names an unattended process for each service in whose directories one writes, outside all
    /// supervisors' groups.
    fn outside_writers(
        &self,
        _dirs: BTreeMap<Name, Vec<PathBuf>>,
    ) -> BoxFuture<'_, BTreeMap<Name, String>> {
        Box::pin(std::future::ready(BTreeMap::new()))
    }

    /// Whether a process of a resource group has an open file, a mapping or its working directory
    /// in the file system with this name.
    fn uses(&self, _group: &Name, _fs: &str) -> BoxFuture<'_, bool> {
        Box::pin(std::future::ready(false))
    }

    /// Asks the neighbours for these addresses. Returns those that have an owner, each with its
    /// Ethernet address.
    fn probe(&self, _addresses: Vec<Address>) -> BoxFuture<'_, Vec<(IpAddr, String)>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    /// Gives each service with shares the commands that run its server on this machine.
    fn add_servers(&self, _orders: &mut Orders) {}

    /// Asks a server on this machine for its shares. Says why it does not serve some of them.
    fn probe_shares(&self, _server: FileServer) -> BoxFuture<'_, BTreeMap<Name, String>> {
        Box::pin(std::future::ready(BTreeMap::new()))
    }

    /// Listens at these addresses, and at no others. Returns the error of each. A later call tries
    /// again.
    fn listen(
        &self,
        listen_addresses: &[ListenAddress],
        _server: &Weak<dyn ClientServer>,
    ) -> Vec<Option<String>> {
        vec![None; listen_addresses.len()]
    }

    /// An interpreter for the scripts of one partition.
    fn interpreter(&self) -> Box<dyn Interpreter> {
        Box::new(NoScripts)
    }

    /// Keeps the text of all descriptions on the machine's own disk.
    fn save_descriptions(&self, _text: String) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// The resource groups of which an earlier daemon has left anything.
    ///
    /// # Errors
    /// If the machine could not look. That says nothing about what is left.
    fn leftovers(&self) -> std::io::Result<Vec<Name>>;

    /// Those of the leftovers whose supervisor is too old for this program.
    ///
    /// # Errors
    /// If the machine could not look.
    fn too_old(&self) -> std::io::Result<Vec<Name>> {
        Ok(Vec::new())
    }

    /// Starts a supervisor.
    fn start(&self, group: &Name) -> BoxFuture<'_, Result<Link, String>>;

    /// Connects to the supervisor of an earlier daemon.
    fn connect(&self, group: &Name) -> BoxFuture<'_, Result<Link, String>>;

    /// Connects to the shim of a service, if it has one now.
    fn attach(&self, _service: &Name) -> BoxFuture<'_, Option<Pipe>> {
        Box::pin(std::future::ready(None))
    }

    /// Kills a resource group's supervisor and its programs. Each of them has the signal when this
    /// returns. It must not wait for the cluster.
    fn strike(&self, group: &Name);

    /// Like `strike`, and removes whatever the group has left. Returns false if a process is still
    /// there.
    fn clear(&self, group: &Name) -> BoxFuture<'_, bool>;

    /// Reads a service's output on this machine.
    fn log(&self, service: &Name, part: Part) -> BoxFuture<'_, Excerpt>;
}

/// The first words of the line with which a supervisor marks each start in a service's log. Old
/// logs have them, so they never change.
pub(crate) fn start_note(name: &Name) -> String {
    format!("starting {name} on ")
}

impl Excerpt {
    /// The lines from the last start that has said anything. Earlier ones may stem from another
    /// description.
    pub(crate) fn since_start(mut self, name: &Name) -> Vec<String> {
        let mark = format!(" pulsar: {}", start_note(name));
        self.lines.split_off(
            self.lines
                .windows(2)
                .rposition(|pair| pair[0].contains(&mark))
                .unwrap_or(0),
        )
    }
}
