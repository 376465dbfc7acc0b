//! The daemon's [`Linux`] machine. It joins the shells of all products.
//!
//! [`Listeners`] accepts the clients, `survey` looks at the machine, and `shim` passes a shim on to
//! its product.

mod descriptions;
mod listeners;
mod shim;
mod survey;

pub use crate::programs::shell::cgroup::Cgroup;
pub use crate::programs::shell::guard::{guards, remove_guard};
pub use crate::programs::shell::setup::Site;
pub use crate::programs::shell::systemctl::{
    ask_systemd, is_shutting_down, is_unanswered, run_question, systemctl,
};
pub use crate::programs::shell::traces::Supervisors;
pub use crate::programs::shell::unit::{Properties, has_systemd};
pub use crate::shares::shell::SHARE_HELPER;
pub use crate::shares::shell::helper::{AskDaemon, ShareRequest, share_helper};
pub use crate::troupes::shell::call_from_member;
pub use listeners::{Listeners, Paused};

use crate::catalog::listen_address::ListenAddress;
use crate::machine::{
    ClientServer, Excerpt, FileServer, Findings, Guarded, Link, Machine, Means, Part, Rehearsal,
    Survey,
};
use crate::messages::shim::Pipe;
use crate::messages::{Directive, Orders};
use crate::name::Name;
use crate::programs::shell::guard::Guards;
use crate::programs::shell::launch::{self, OWN_PROGRAM};
use crate::programs::shell::setup::{SUPERVISOR, Setup};
use crate::programs::shell::traces::Fences;
use crate::programs::shell::{addresses, cgroup, log, process, program, unit, wire, writers};
use crate::shares;
use crate::spec::{Address, ROOT, Spec};
use cluster::{BoxFuture, Cluster};
use linux::look::{is_shortage, patiently};
use node::Node;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::{ExitCode, Stdio};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

/// How long a supervisor may take until it listens.
const START_TIME_MAX: Duration = Duration::from_secs(20);
/// The pause between two attempts to reach it.
const POLL: Duration = Duration::from_millis(10);

/// Runs a supervisor or another helper, if the first argument of this process names one. systemd
/// cannot give a program another name.
pub fn main_of(args: &[OsString]) -> Option<ExitCode> {
    let ended = match args {
        [_, role, setup] if role == SUPERVISOR => process::main(setup),
        [_, role] if role == launch::NAME => launch::main(),
        [_, role] if role == launch::INSIDE => launch::inside(),
        [_, role] if role == crate::programs::shell::shim::NAME => shim::main(),
        [_, role] if role == crate::kv::shell::NAME => crate::kv::shell::main(),
        _ => return None,
    };
    Some(
        ended
            .inspect_err(|error| eprintln!("pulsar: {error}"))
            .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS),
    )
}

/// The pause before the daemon looks again at the traces or the processes of a resource group.
const RESCAN_PAUSE: Duration = Duration::from_secs(1);
/// How often a new daemon tries to reach a supervisor while it lacks descriptors.
const CONNECT_TRIES_MAX: u32 = 10;

/// Lists the writable mounts, as in [`Means::mounts`]. The flag is [`Means::awaits_mounts`].
pub type ListMounts = Box<dyn Fn() -> (Vec<(String, String)>, bool) + Send + Sync>;

/// This machine.
pub struct Linux {
    site: Site,
    /// The daemon's socket.
    control: String,
    cluster: Arc<dyn Cluster>,
    mounts: ListMounts,
    /// All means except the mounts.
    means: Mutex<Means>,
    guards: Arc<Guards>,
    fences: Arc<Fences>,
    /// The sockets at which the clients of stores and troupes connect.
    pub listeners: Listeners,
}

impl Linux {
    /// A machine that allows no user yet.
    pub fn new(site: Site, control: String, node: &Node, mounts: ListMounts) -> Linux {
        Linux {
            guards: Guards::new(site.clone(), node.events().clone()),
            fences: Arc::new(Fences::new(site.supervisors.clone())),
            site,
            control,
            cluster: node.cluster().clone(),
            mounts,
            means: Mutex::default(),
            listeners: Listeners::new(),
        }
    }

    /// Sets the users as whom this machine runs programs.
    pub fn allow(&self, allowed: Vec<String>) {
        let obstacle = if allowed.is_empty() {
            None
        } else {
            cgroup::check()
                .err()
                .map(|error| format!("cannot make control groups: {error}"))
        };
        let has_systemd = unit::has_systemd();
        let memory_bytes = nix::sys::sysinfo::sysinfo().ok().map(|own| own.ram_total());
        *self.means.lock() = Means {
            allowed,
            obstacle,
            has_systemd,
            has_guards: true,
            memory_bytes,
            ..Means::default()
        };
    }

    async fn launch(&self, group: &Name) -> io::Result<Link> {
        self.site.supervisors.create()?;
        let unit = self.site.is_unit.then(|| {
            format!(
                "{SUPERVISOR}-{group}-{}.service",
                wire::boot_time().0 / 1_000_000
            )
            .replace('@', ":")
        });
        let start_by = wire::boot_time() + START_TIME_MAX * 3 / 4;
        let setup = serde_json::to_string(&Setup {
            group: group.clone(),
            site: self.site.clone(),
            unit: unit.clone(),
            start_by,
        })?;
        let mut command = match &unit {
            Some(unit) => unit::supervisor_command(unit, group, &(self.mounts)().0, &setup),
            None => {
                let mut command = Command::new(OWN_PROGRAM);
                command.arg0(SUPERVISOR).args([SUPERVISOR, &setup]);
                command
            }
        };

        let status = command
            .env_remove("NOTIFY_SOCKET")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .kill_on_drop(true)
            .status()
            .await?;
        if !status.success() {
            return Err(io::Error::other(format!(
                "its start {}; see the daemon's log",
                program::describe(status)
            )));
        }

        loop {
            match self.reach(group).await {
                Ok(link) => return Ok(link),
                Err(_) => sleep(POLL).await,
            }
        }
    }

    async fn reach(&self, group: &Name) -> io::Result<Link> {
        let (path, _directory) = self.site.supervisors.socket(group)?;
        let cluster = self.cluster.clone();
        // Each process adds the pauses of a virtual machine to its own clock. Reading the shared
        // one first can only shorten a service lease.
        let translate = move |directive: &mut Directive| {
            directive.service_lease.until =
                wire::boot_time() + directive.service_lease.until.since(cluster.now());
        };
        // A supervisor that has a socket has made its control groups.
        path.metadata()?;
        self.fences.prepare(group)?;
        let (directives, reports) = wire::open(UnixStream::connect(path).await?, translate);

        let link = directives.downgrade();
        let fences = self.fences.clone();
        let group = group.clone();
        tokio::spawn(async move {
            while link.upgrade().is_some() {
                let _ = fences.prepare(&group);
                sleep(RESCAN_PAUSE).await;
            }
        });

        Ok(Link {
            directives,
            reports,
        })
    }
}

impl Machine for Linux {
    fn means(&self) -> Means {
        let (mounts, awaits_mounts) = (self.mounts)();
        Means {
            mounts,
            awaits_mounts,
            holes: self.guards.holes(),
            ..self.means.lock().clone()
        }
    }

    fn survey(&self, specs: Vec<Spec>, libraries: BTreeSet<String>) -> BoxFuture<'_, Survey> {
        let supervisors = self.site.supervisors.clone();
        Box::pin(async move {
            let units = move || patiently(|| supervisors.units()).unwrap_or_default();
            spawn_blocking(move || survey::survey(&specs, libraries, units))
                .await
                .unwrap_or_default()
        })
    }

    fn rehearse(&self, rehearsal: Rehearsal) -> BoxFuture<'_, Option<Findings>> {
        let server = FileServer::of(&rehearsal.name, &rehearsal.spec).filter(|_| rehearsal.is_fit);
        Box::pin(async move {
            let mut found = crate::programs::shell::rehearse::run(&self.site, rehearsal).await?;
            if let Some(FileServer { protocol, ip, .. }) = server {
                let lack = spawn_blocking(move || shares::shell::needs::lack(protocol, ip));
                found.fault = found.fault.or(lack.await.ok()?);
            }
            Some(found)
        })
    }

    fn add_servers(&self, orders: &mut Orders) {
        for member in &mut orders.members {
            shares::shell::describe(member, &self.control);
        }
    }

    fn probe_shares(&self, server: FileServer) -> BoxFuture<'_, BTreeMap<Name, String>> {
        Box::pin(shares::shell::probe(server))
    }

    fn guard(&self, units: Vec<Guarded>) -> BoxFuture<'static, ()> {
        self.guards.want((units, self.means.lock().allows(ROOT)))
    }

    fn has_guards(&self) -> bool {
        self.guards.exist()
    }

    fn unfenceable(&self, units: Vec<String>) -> BoxFuture<'_, BTreeMap<String, String>> {
        Box::pin(async move {
            spawn_blocking(move || unit::unfenceable(units))
                .await
                .unwrap_or_default()
        })
    }

    fn outsider(&self, unit: Option<String>, dirs: Vec<PathBuf>) -> BoxFuture<'_, Option<String>> {
        let supervisors = self.site.supervisors.clone();
        Box::pin(async move {
            let search = move || writers::outsider(&supervisors, unit.as_deref(), &dirs);
            match spawn_blocking(move || patiently(search)).await.ok()? {
                Ok(found) => found,
                Err(error) => Some(format!(
                    "perhaps a process (the search has failed: {error})"
                )),
            }
        })
    }

    fn stray_process(&self, unit: String, dirs: Vec<PathBuf>) -> BoxFuture<'_, Option<String>> {
        Box::pin(async move {
            spawn_blocking(move || writers::stray_process(&unit, &dirs))
                .await
                .ok()?
        })
    }

    fn outside_writers(
        &self,
        dirs: BTreeMap<Name, Vec<PathBuf>>,
    ) -> BoxFuture<'_, BTreeMap<Name, String>> {
        let supervisors = self.site.supervisors.clone();
        Box::pin(async move {
            spawn_blocking(move || writers::outside_writers(&supervisors, dirs))
                .await
                .unwrap_or_default()
        })
    }

    fn uses(&self, group: &Name, fs: &str) -> BoxFuture<'_, bool> {
        let supervisors = self.site.supervisors.clone();
        let group = group.clone();
        let fs = fs.to_owned();
        let search = move || {
            for pid in supervisors.processes(&group)? {
                if writers::uses(pid, &fs)? {
                    return Ok(true);
                }
            }
            io::Result::Ok(false)
        };
        Box::pin(async move {
            loop {
                if let Ok(Ok(is_used)) = spawn_blocking(search.clone()).await {
                    return is_used;
                }
                sleep(RESCAN_PAUSE).await;
            }
        })
    }

    fn probe(&self, wanted: Vec<Address>) -> BoxFuture<'_, Vec<(IpAddr, String)>> {
        let own = self.site.address;
        Box::pin(async move {
            spawn_blocking(move || addresses::probe(&wanted, own))
                .await
                .unwrap_or_default()
        })
    }

    fn listen(
        &self,
        listen_addresses: &[ListenAddress],
        server: &Weak<dyn ClientServer>,
    ) -> Vec<Option<String>> {
        self.listeners.listen(listen_addresses, server)
    }

    fn interpreter(&self) -> Box<dyn kv::script::Interpreter> {
        Box::new(crate::kv::shell::Process::default())
    }

    fn save_descriptions(&self, text: String) -> BoxFuture<'_, Result<(), String>> {
        let dir = self.site.logs.clone();
        Box::pin(async move {
            let saved = spawn_blocking(move || descriptions::save(&dir, &text)).await;
            saved
                .unwrap_or_else(|error| Err(error.into()))
                .map_err(|error| error.to_string())
        })
    }

    fn leftovers(&self) -> io::Result<Vec<Name>> {
        let groups = self.site.supervisors.groups()?;
        for group in &groups {
            self.fences.prepare(group)?;
        }
        Ok(groups)
    }

    fn start(&self, group: &Name) -> BoxFuture<'_, Result<Link, String>> {
        let group = group.clone();
        Box::pin(async move {
            let started = timeout(START_TIME_MAX, self.launch(&group)).await;
            started
                .unwrap_or_else(|_| Err(io::Error::other("it does not start")))
                .map_err(|error| {
                    let path = log::path(&self.site.logs, &group);
                    let line = log::note(&format!("{group} has no keeper: {error}"));
                    spawn_blocking(move || log::append(&path, line.as_bytes()));
                    error.to_string()
                })
        })
    }

    fn too_old(&self) -> io::Result<Vec<Name>> {
        self.site.supervisors.too_old()
    }

    fn connect(&self, group: &Name) -> BoxFuture<'_, Result<Link, String>> {
        let group = group.clone();
        Box::pin(async move {
            // The caller kills the programs of a supervisor that it cannot reach.
            let mut tries = 1;
            loop {
                match self.reach(&group).await {
                    Err(error) if is_shortage(&error) && tries < CONNECT_TRIES_MAX => tries += 1,
                    reached => return reached.map_err(|error| error.to_string()),
                }
                sleep(RESCAN_PAUSE).await;
            }
        })
    }

    fn attach(&self, service: &Name) -> BoxFuture<'_, Option<Pipe>> {
        let socket = self.site.supervisors.shim_socket(service);
        Box::pin(async move {
            let (path, _directory) = socket.ok()?;
            UnixStream::connect(path).await.ok().map(wire::pipe)
        })
    }

    fn strike(&self, group: &Name) {
        self.fences.strike(group);
    }

    fn clear(&self, group: &Name) -> BoxFuture<'_, bool> {
        let fences = self.fences.clone();
        let group = group.clone();
        Box::pin(async move {
            // The kill must not wait for a thread.
            fences.strike(&group);
            spawn_blocking(move || fences.clear(&group))
                .await
                .unwrap_or(false)
        })
    }

    fn log(&self, service: &Name, part: Part) -> BoxFuture<'_, Excerpt> {
        let path = log::path(&self.site.logs, service);
        Box::pin(async move {
            spawn_blocking(move || log::read(&path, part).unwrap_or_default())
                .await
                .unwrap_or_default()
        })
    }
}
