//! `pulsar dev`: a whole cluster on this machine, to try and to test. It runs the commands that a person would run on several
//! machines (`init`, `join`, `mkfs`, `mount`). It runs them with its own executable, so nothing else has to be built or
//! installed.
//!
//! Everything is under one directory: mounts at `n1`, `n2` …, and settings, disks, sockets, logs and PID files under
//! `state`. `down` removes only what `up` made, in whatever state it is.

pub mod netns;

use crate::daemons;
use crate::show::status::render;
use clap::{Args, Subcommand};
use cluster::membership::voters_among;
use daemon::control::Request;
use daemon::control::client::{Client, QUICK};
use daemon::mounts::holder::MountHolders;
use daemon::mounts::table;
use daemon::process;
use daemon::process::Process;
use daemon::settings::{Settings, write_atomically};
use netns::Network;
use nix::sys::signal::Signal;
use nix::unistd::geteuid;
use node::failure::{Context, EXIT_USAGE, Failure, Outcome};
use node::report::answer::Answer;
use node::report::size::Size;
use node::report::status::{Level, Status};
use serde::{Deserialize, Serialize};
use services::shell::Keepers;
use std::ffi::OsString;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The name of the file system of a local cluster.
pub const FS_NAME: &str = "dev";

const DIR: &str = "pulsar-dev";
const NODES: u8 = 3;
const DISK_SIZE: Size = Size(8 << 30);

/// `pulsar dev`.
#[derive(Clone, Debug, Args)]
pub struct DevArgs {
    /// The cluster's directory
    #[arg(long, global = true, default_value = DIR)]
    dir: PathBuf,
    #[command(subcommand)]
    verb: DevVerb,
}

#[derive(Clone, Debug, Subcommand)]
enum DevVerb {
    /// Create, start and mount a cluster; or start the stopped nodes of an existing one
    Up(UpArgs),
    /// Stop the cluster and remove all of it, data included
    Down {
        /// Keep disks and settings, so that 'up' brings it back
        #[arg(long)]
        keep: bool,
    },
    /// Show the state of each node, and the cluster's own status
    Status {
        /// Print the cluster's status as JSON
        #[arg(long)]
        json: bool,
    },
    /// Run a command of 'pulsar' on a node, as on that node's machine
    On {
        /// The node, by number or name: 2 or n2
        #[arg(value_parser = node_number)]
        node: usize,
        /// The command with its arguments, such as: events --follow
        #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
        command: Vec<OsString>,
    },
    /// Run any program in a node's network, for example a client of a service
    Exec {
        /// The node, by number or name: 2 or n2
        #[arg(value_parser = node_number)]
        node: usize,
        /// The program with its arguments
        #[arg(required = true, last = true, value_name = "CMD")]
        command: Vec<OsString>,
    },
    /// Kill all processes of the named nodes simultaneously (SIGKILL), as if their machines had failed
    Kill(Nodes),
    /// Kill only the daemons (SIGKILL); programs wait, and keep their open files if 'start' follows within a minute
    Crash(Nodes),
    /// Stop daemons cleanly; their mounts return errors until they are started again
    Stop(Nodes),
    /// Start daemons, and mount again [default: all that are down]
    Start {
        /// Nodes, by number or name: 2 or n2
        #[arg(value_parser = node_number)]
        nodes: Vec<usize>,
    },
    /// Freeze daemons (SIGSTOP)
    Pause(Nodes),
    /// Resume frozen daemons (SIGCONT)
    Resume(Nodes),
    /// Cut nodes off the network (needs 'up --netns')
    Cut {
        #[command(flatten)]
        nodes: Nodes,
        /// Cut only their paths to this node
        #[arg(long, value_name = "NODE", value_parser = node_number)]
        from: Option<usize>,
        /// Drop only the packets that they send to that node
        #[arg(long, requires = "from")]
        one_way: bool,
    },
    /// Slow down the network of nodes (needs 'up --netns')
    Slow {
        #[command(flatten)]
        nodes: Nodes,
        /// The speed of each direction, in Mbit/s
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
        mbit: u32,
    },
    /// Reconnect nodes to the network, at its full speed
    Heal(Nodes),
}

#[derive(Clone, Debug, Args)]
struct Nodes {
    /// Nodes, by number or name: 2 or n2
    #[arg(required = true, value_parser = node_number)]
    nodes: Vec<usize>,
}

fn node_number(text: &str) -> Result<usize, String> {
    text.strip_prefix('n').unwrap_or(text).parse().map_err(|_| "name a node by its number or its name, such as 2 or n2".into())
}

fn disk_size(text: &str) -> Result<Size, String> {
    text.parse::<Size>()?.of_storage().map(Size)
}

/// `pulsar dev up`.
#[derive(Clone, Debug, Args)]
pub struct UpArgs {
    /// Number of nodes [default: 3]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=9))]
    nodes: Option<u8>,
    /// Copies of every block [default: 2, or 1 on a single node]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=8))]
    copies: Option<u8>,
    /// Give all space to the file system at once, like 'pulsar mkfs --reserve'
    #[arg(long)]
    reserve: bool,
    /// Size of each node's disk, a sparse file [default: 8G]
    #[arg(long, value_parser = disk_size)]
    disk_size: Option<Size>,
    /// Give every node a network namespace of its own, so that it can be cut off
    #[arg(long)]
    netns: bool,
    /// Memory for each node's block cache, in MiB
    #[arg(long, default_value_t = daemon::settings::CACHE_MIB, hide_short_help = true)]
    cache_mib: u32,
    /// How soon a silent node is declared dead: quick, normal, patient. A dead process is noticed at once in any case
    #[arg(long, default_value = "normal", hide_short_help = true)]
    timings: String,
}

/// The record of a local cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Record {
    schema_version: u32,
    nodes: usize,
    copies: u8,
    netns: bool,
    /// Whether `up` has been completed once.
    complete: bool,
}

const RECORD: &str = "dev.json";
/// How many ports are tried if they are free for UDP, but not for TCP.
const PORT_TRIES_MAX: u32 = 100;
/// These lie below the ports that Linux gives to outgoing connections. Such a connection could take a port while its daemon is down.
const PORTS: std::ops::Range<u16> = 10_000..32_000;

/// A local cluster.
struct Dev {
    dir: PathBuf,
    exe: PathBuf,
    record: Record,
}

/// Runs a subcommand of `pulsar dev`.
///
/// # Errors
/// A failure, with its remedy.
pub fn run(args: &DevArgs) -> Outcome<u8> {
    if let DevVerb::On { node, command } = &args.verb {
        let (dir, command) = without_dir(command);
        let dev = Dev::open(dir.as_ref().unwrap_or(&args.dir))?;
        return dev.exec(*node, dev.program(*node).args(command));
    }
    if let DevVerb::Exec { node, command } = &args.verb
        && let Some((program, rest)) = command.split_first()
    {
        let dev = Dev::open(&args.dir)?;
        return dev.exec(*node, Command::new(program).args(rest).env("PULSAR_CONFIG", dev.config(*node)));
    }
    let dir = std::path::absolute(&args.dir).context(|| format!("cannot resolve the path {}", args.dir.display()))?;
    // Other users can neither see the daemons' processes nor signal them.
    if !geteuid().is_root() && !matches!(args.verb, DevVerb::Status { .. }) && dir.join(RECORD).exists() {
        return Err(Failure::new("this command needs root; try with sudo"));
    }
    match &args.verb {
        DevVerb::Up(up) => Dev::up(&dir, up)?,
        DevVerb::Down { keep } => Dev::down(&dir, *keep)?,
        verb => Dev::open(&dir)?.act(verb)?,
    }
    Ok(0)
}

/// Takes `--dir` out of the command of `dev on`, so that it may come last as with the other verbs. Only `ha` and `troupe` have their
/// own `--dir`, so there it must name a local cluster.
fn without_dir(command: &[OsString]) -> (Option<PathBuf>, Vec<&OsString>) {
    let is_ours =
        |path: &PathBuf| command.first().is_none_or(|verb| verb != "ha" && verb != "troupe") || path.join(RECORD).exists();
    let (mut dir, mut rest, mut words) = (None, Vec::new(), command.iter());
    while let Some(word) = words.next() {
        let joined = word.to_str().and_then(|word| word.strip_prefix("--dir=")).map(PathBuf::from);
        let next = words.as_slice().first().filter(|_| word == "--dir").map(PathBuf::from);
        match (joined.filter(is_ours), next.filter(is_ours)) {
            (Some(path), _) => dir = Some(path),
            (None, Some(_)) => dir = words.next().map(PathBuf::from),
            (None, None) => rest.push(word),
        }
    }
    (dir, rest)
}

/// Whether the current directory has a local cluster under the default name.
pub(crate) fn is_here() -> bool {
    Path::new(DIR).join(RECORD).exists()
}

/// The network namespace of the node with this configuration file, if `dev up --netns` has made that node.
pub(crate) fn netns_of(config: &Path) -> Option<PathBuf> {
    let config = config.canonicalize().ok()?;
    let dev = Dev::open(config.ancestors().nth(3)?).ok()?;
    dev.netns(dev.all().find(|node| dev.config(*node) == config)?)
}

/// An id of the user who has called `sudo`.
fn sudo_id(variable: &str) -> Option<u32> {
    std::env::var(variable).ok()?.parse().ok()
}

/// Reports missing prerequisites before the command creates anything.
fn preflight(netns: bool) -> Outcome<()> {
    table::check_possible()?;
    if netns {
        netns::check_possible()?;
    }
    Ok(())
}

impl Dev {
    fn open(dir: &Path) -> Outcome<Dev> {
        let dir = dir.canonicalize().map_err(|e| {
            Failure::new(format!(
                "there is no local cluster in {}: {e}; make one with 'pulsar dev up', or name it with --dir",
                dir.display()
            ))
        })?;
        let file = dir.join(RECORD);
        let text = std::fs::read(&file).map_err(|e| {
            Failure::new(format!(
                "there is no local cluster in {} ({RECORD}: {e}); make one with 'pulsar dev up', or name it with --dir",
                dir.display()
            ))
        })?;
        let record = serde_json::from_slice(&text).context(|| format!("{} is damaged", file.display()))?;
        let exe = std::env::current_exe().context(|| "cannot find this program".into())?;
        Ok(Dev { dir, exe, record })
    }

    fn state(&self, node: usize) -> PathBuf {
        self.dir.join("state").join(format!("n{node}"))
    }

    fn config(&self, node: usize) -> PathBuf {
        self.state(node).join("pulsar.toml")
    }

    fn disk(&self, node: usize) -> PathBuf {
        self.state(node).join("disk.img")
    }

    fn mount_dir(&self, node: usize) -> PathBuf {
        self.dir.join(format!("n{node}"))
    }

    fn network(&self) -> Option<Network> {
        self.record.netns.then(|| Network::of(&self.dir))
    }

    fn netns(&self, node: usize) -> Option<PathBuf> {
        self.network().map(|n| n.path(node))
    }

    fn settings(&self, node: usize) -> Outcome<Settings> {
        Settings::load(&self.config(node))
    }

    fn client(&self, node: usize) -> Outcome<Client> {
        Ok(Client::of(&self.settings(node)?))
    }

    fn process(&self, node: usize) -> Option<Process> {
        process::daemon_of(&self.settings(node).ok()?)
    }

    fn all(&self) -> std::ops::RangeInclusive<usize> {
        1..=self.record.nodes
    }

    /// The nodes that do not run. Leaves out those that `node remove` has taken out of the cluster.
    fn stopped(&self) -> Vec<usize> {
        self.all().filter(|n| self.config(*n).exists() && self.process(*n).is_none()).collect()
    }

    fn known(&self, nodes: &[usize]) -> Outcome<()> {
        match nodes.iter().find(|n| !self.all().contains(n)) {
            Some(n) => {
                Err(Failure::new(format!("there is no node {n}; the nodes are 1 to {}", self.record.nodes)).code(EXIT_USAGE))
            }
            None => Ok(()),
        }
    }

    fn save(&self) -> Outcome<()> {
        let what = || format!("cannot write {}", self.dir.join(RECORD).display());
        let text = serde_json::to_vec_pretty(&self.record).context(what)?;
        write_atomically(&self.dir.join(RECORD), &text, 0o644).context(what)
    }

    /// This program, as a person would run it on a node's machine.
    fn program(&self, node: usize) -> Command {
        let mut command = Command::new(&self.exe);
        command.arg("--config").arg(self.config(node));
        if let Some(netns) = self.netns(node) {
            command.arg("--in-netns").arg(netns);
        }
        command
    }

    /// Replaces this process with a node's command, which thus gets the terminal and the signals, and sets the exit code.
    fn exec(&self, node: usize, command: &mut Command) -> Outcome<u8> {
        self.known(&[node])?;
        if let Some(network) = self.network() {
            if !geteuid().is_root() {
                return Err(Failure::new("this command needs root; try with sudo"));
            }
            // 'down --keep' has removed the network, and 'recover' runs on a stopped node.
            network.up(self.record.nodes)?;
            netns::enter(&network.path(node))?;
        }
        Err(command.exec()).context(|| format!("cannot run {}", command.get_program().display()))
    }

    /// Kills the keepers of a node and their programs, and removes their addresses from its network.
    fn kill_services(&self, node: usize) -> Outcome<()> {
        let (keepers, netns) = (Keepers::beside(&self.settings(node)?.control), self.netns(node));
        let inside = std::thread::spawn(move || netns.as_deref().map_or(Ok(()), netns::enter).map(|()| _ = keepers.clear_all()));
        inside.join().unwrap_or(Ok(()))
    }

    /// Runs a command on a node, and returns its output.
    fn command(&self, node: usize, args: &[&str]) -> Outcome<String> {
        let output = self.program(node).args(args).output().context(|| format!("cannot run {}", self.exe.display()))?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let why = String::from_utf8_lossy(&output.stderr);
        let verb = args.first().copied().unwrap_or_default();
        Err(Failure::new(format!("n{node}: 'pulsar {verb}' failed: {}", why.trim().trim_start_matches("pulsar: "))))
    }

    fn up(dir: &Path, args: &UpArgs) -> Outcome<()> {
        preflight(args.netns)?;
        std::fs::create_dir_all(dir).context(|| format!("cannot create {}", dir.display()))?;
        if dir.join(RECORD).exists() {
            let dev = Dev::open(dir)?;
            if dev.record.complete {
                preflight(dev.record.netns)?;
                return dev.up_again(args);
            }
            say!("removing the remains of an interrupted 'dev up'");
            Dev::down(dir, false)?;
            std::fs::create_dir_all(dir).context(|| format!("cannot create {}", dir.display()))?;
        }
        let dir = dir.canonicalize().context(|| format!("cannot find {}", dir.display()))?;
        if std::fs::read_dir(&dir).context(|| format!("cannot read {}", dir.display()))?.next().is_some() {
            return Err(Failure::new(format!("{} is not empty; name another directory with --dir", dir.display())));
        }
        let nodes = args.nodes.unwrap_or(NODES);
        let (copies, nodes) = (args.copies.unwrap_or(nodes.min(2)), usize::from(nodes));
        if usize::from(copies) > nodes {
            return Err(Failure::new(format!("{copies} copies need {copies} nodes, not {nodes}")).code(EXIT_USAGE));
        }
        let exe = std::env::current_exe().context(|| "cannot find this program".into())?;
        let mut dev = Dev { dir, exe, record: Record { schema_version: 1, nodes, copies, netns: args.netns, complete: false } };
        dev.save()?;
        if let Err(e) = dev.make(args) {
            return Err(Failure::new(format!(
                "{}\nthe unfinished cluster stays for you to inspect (logs: {}); 'pulsar dev down --dir {}' removes it",
                e.message,
                dev.dir.join("state/n*/data/pulsard.log").display(),
                dev.dir.display()
            )));
        }
        Ok(())
    }

    fn make(&mut self, args: &UpArgs) -> Outcome<()> {
        if let Some(network) = self.network() {
            network.up(self.record.nodes)?;
        }
        let addresses = self.addresses()?;
        // Other users could read a token on the command line.
        let token_file = self.state(1).join("token");
        let token = token_file.display().to_string();
        for (node, address) in self.all().zip(&addresses) {
            let state = self.state(node);
            std::fs::create_dir_all(&state).context(|| format!("cannot create {}", state.display()))?;
            let name = format!("n{node}");
            let disk = format!("{}:{}", self.disk(node).display(), args.disk_size.unwrap_or(DISK_SIZE).0);
            let (data, control) = (state.join("data").display().to_string(), state.join("control.sock").display().to_string());
            let cache = args.cache_mib.to_string();
            let mut words = match node {
                1 => vec!["init", "--cluster", "dev", "--timings", &args.timings],
                _ => vec!["join", "--token-file", &token],
            };
            words.extend(["--name", &name, "--listen", address, "--state-dir", &data, "--control", &control]);
            words.extend(["--disk", &disk, "--sparse", "--cache-mib", &cache, "--allow", "root", "--start"]);
            self.command(node, &words)?;
            if node == 1 {
                write_atomically(&token_file, self.command(1, &["token"])?.as_bytes(), 0o600)
                    .context(|| format!("cannot write {token}"))?;
            }
            say!("n{node} is running at {address}");
        }
        std::fs::remove_file(&token_file).context(|| format!("cannot remove {token}"))?;
        self.wait_for("all nodes and disks to come up", Duration::from_secs(60), |s| {
            let up = s.nodes.iter().filter(|n| n.up).count();
            up == self.record.nodes && s.disks.len() == self.record.nodes && s.recovered == "fs" && s.current
        })?;
        self.wait_for_votes()?;
        let copies = self.record.copies.to_string();
        let mut mkfs = vec!["mkfs", FS_NAME, "--copies", &copies];
        mkfs.extend(args.reserve.then_some("--reserve"));
        self.command(1, &mkfs)?;
        say!("created file system '{FS_NAME}', {copies} copies of every block");
        for node in self.all() {
            self.mount(node)?;
        }
        if let Some(user) = sudo_id("SUDO_UID") {
            let dir = self.mount_dir(1);
            let given = std::os::unix::fs::chown(&dir, Some(user), sudo_id("SUDO_GID"));
            // A node that is killed right away must not undo this.
            let durable = given.and_then(|()| std::fs::File::open(&dir)?.sync_all());
            durable.context(|| format!("cannot give {} to user {user}", dir.display()))?;
        }
        self.record.complete = true;
        self.save()?;
        self.hints();
        Ok(())
    }

    /// Waits until the cluster can lose any node. At first only the first node votes, and each node learns of its own vote a
    /// moment after the leader.
    fn wait_for_votes(&self) -> Outcome<()> {
        if voters_among(self.record.nodes) == 1 {
            return Ok(());
        }
        self.wait_for("the nodes to get their votes", Duration::from_secs(60), |_| {
            self.all().all(|node| self.status_of(node).is_some_and(|s| s.can_lose_node.level == Level::Ok))
        })
    }

    /// Finds a free address for each node.
    fn addresses(&self) -> Outcome<Vec<String>> {
        if let Some(network) = self.network() {
            return Ok(self.all().map(|n| format!("{}:{}", network.address(n), daemon::settings::PORT)).collect());
        }
        // Hold all ports at once, so that they are distinct.
        let ports: Vec<FreePort> = self.all().map(|_| FreePort::find()).collect::<Outcome<_>>()?;
        Ok(ports.iter().map(|p| p.addr.to_string()).collect())
    }

    fn up_again(&self, args: &UpArgs) -> Outcome<()> {
        let Record { nodes, copies, netns, .. } = self.record;
        let differences = [
            (args.nodes.is_some_and(|wanted| usize::from(wanted) != nodes), format!("with --nodes {nodes}")),
            (args.copies.is_some_and(|wanted| wanted != copies), format!("with --copies {copies}")),
            (args.netns && !netns, "without --netns".into()),
        ];
        if let Some((_, made)) = differences.iter().find(|(differs, _)| *differs) {
            eprintln!(
                "warning: the cluster in {} was made {made}, and stays so; name another --dir, or remove it with 'pulsar dev down'",
                self.dir.display()
            );
        }
        if args.disk_size.is_some() || args.reserve || args.cache_mib != daemon::settings::CACHE_MIB || args.timings != "normal" {
            eprintln!("warning: this cluster exists, so --disk-size, --reserve, --cache-mib and --timings have no effect");
        }
        if let Some(network) = self.network() {
            network.up(self.record.nodes)?;
        }
        let down = self.stopped();
        if down.is_empty() {
            say!("the cluster is already up");
        }
        self.start(&down)?;
        self.hints();
        Ok(())
    }

    /// Mounts the file system on a node, unless it is mounted already.
    fn mount(&self, node: usize) -> Outcome<()> {
        let dir = self.mount_dir(node);
        if table::mounted_at(&dir)?.is_some() {
            return Ok(());
        }
        std::fs::create_dir_all(&dir).context(|| format!("cannot create {}", dir.display()))?;
        self.command(node, &["mount", FS_NAME, &dir.display().to_string()])?;
        say!("n{node} mounted at {}", dir.display());
        Ok(())
    }

    /// The status report of a node, if it answers.
    fn status_of(&self, node: usize) -> Option<Status> {
        match self.client(node).ok()?.try_call(Request::Status, QUICK) {
            Ok(Answer::Status(status)) => Some(*status),
            _ => None,
        }
    }

    fn wait_for(&self, what: &str, limit: Duration, enough: impl Fn(&Status) -> bool) -> Outcome<()> {
        let step = Duration::from_millis(50);
        let mut waited = Duration::ZERO;
        loop {
            let status = self.all().find_map(|n| self.status_of(n).filter(|s| s.current)).or_else(|| self.status_of(1));
            if status.as_ref().is_some_and(&enough) {
                return Ok(());
            }
            if waited >= limit {
                let last = status.map_or_else(|| "no daemon answers".into(), |s| render(&s, false));
                return Err(Failure::new(format!("gave up after waiting {} s for {what}:\n{last}", limit.as_secs())));
            }
            std::thread::sleep(step);
            waited += step;
        }
    }

    fn hints(&self) {
        let dir = self.dir.display();
        let exe = self.exe.display();
        say!(
            "\nThe cluster is up: {} nodes, {} copies, mounted at {dir}/n1 … n{}. To try:",
            self.record.nodes,
            self.record.copies,
            self.record.nodes
        );
        let exe = if sudo_id("SUDO_UID").is_some() { format!("sudo {exe}") } else { exe.to_string() };
        let pulsar = format!("{exe} dev --dir {dir}");
        say!("  echo hello > {dir}/n1/hello; cat {dir}/n{}/hello", self.record.nodes.min(2));
        say!("  {pulsar} status");
        if self.record.nodes > 2 {
            say!("  {pulsar} kill 2; echo still here > {dir}/n1/a; cat {dir}/n3/a; {pulsar} start 2");
        }
        if self.record.netns {
            say!("  {pulsar} cut 3; {pulsar} status; {pulsar} heal 3");
        }
        say!("  {pulsar} on 1 events --follow");
        say!("  {pulsar} down");
        if let Some(page) = self.status_of(1).and_then(|status| status.page) {
            let inside = self.netns(1).map(|netns| format!(" (inside 'nsenter --net={}')", netns.display()));
            say!("The status page of n1 is at {page}{}", inside.unwrap_or_default());
        }
    }

    fn act(&self, verb: &DevVerb) -> Outcome<()> {
        match verb {
            DevVerb::Status { json } => return self.status(*json),
            DevVerb::Start { nodes } => {
                self.known(nodes)?;
                let down = self.stopped();
                return self.start(if nodes.is_empty() { &down } else { nodes });
            }
            _ => {}
        }
        let (DevVerb::Kill(Nodes { nodes })
        | DevVerb::Crash(Nodes { nodes })
        | DevVerb::Stop(Nodes { nodes })
        | DevVerb::Pause(Nodes { nodes })
        | DevVerb::Resume(Nodes { nodes })
        | DevVerb::Cut { nodes: Nodes { nodes }, .. }
        | DevVerb::Slow { nodes: Nodes { nodes }, .. }
        | DevVerb::Heal(Nodes { nodes })) = verb
        else {
            return Ok(());
        };
        self.known(nodes)?;
        match verb {
            DevVerb::Kill(_) | DevVerb::Crash(_) => {
                if matches!(verb, DevVerb::Kill(_)) {
                    nodes
                        .iter()
                        .try_for_each(|node| self.settings(*node).map(|settings| MountHolders::of(&settings).dismiss()))?;
                }
                self.signal(nodes, Signal::SIGKILL)?;
                for node in nodes {
                    if let Ok(settings) = self.settings(*node)
                        && let Some(process) = process::daemon_of(&settings)
                        && !process.wait_gone(Duration::from_secs(10))
                    {
                        return Err(Failure::new(format!("n{node}: process {} does not exit; see 'dmesg'", process.pid)));
                    }
                    if matches!(verb, DevVerb::Kill(_)) {
                        self.kill_services(*node)?;
                    }
                    say!("n{node} killed");
                }
            }
            DevVerb::Stop(_) => {
                for node in nodes {
                    let stopped = daemons::stop_daemon(&self.settings(*node)?, daemon::STOP_TIME_MAX)?;
                    say!("n{node} {}", if stopped { "stopped" } else { "was not running" });
                }
            }
            DevVerb::Pause(_) | DevVerb::Resume(_) => {
                let pause = matches!(verb, DevVerb::Pause(_));
                self.signal(nodes, if pause { Signal::SIGSTOP } else { Signal::SIGCONT })?;
                for node in nodes {
                    say!("n{node} {}", if pause { "frozen" } else { "resumed" });
                }
            }
            DevVerb::Cut { .. } | DevVerb::Slow { .. } | DevVerb::Heal(_) => {
                nodes.iter().try_for_each(|node| self.rewire(*node, verb))?
            }
            _ => {}
        }
        Ok(())
    }

    /// Cuts, slows down or heals the network of a node.
    fn rewire(&self, node: usize, verb: &DevVerb) -> Outcome<()> {
        let network = self.network().ok_or_else(|| {
            Failure::new("this cluster has no network of its own; make it with 'pulsar dev up --netns'").code(EXIT_USAGE)
        })?;
        match *verb {
            DevVerb::Cut { from: Some(other), one_way, .. } => {
                self.known(&[other])?;
                if other == node {
                    return Err(Failure::new(format!("--from must name another node than {node}")).code(EXIT_USAGE));
                }
                network.drop_packets(node, other)?;
                if !one_way {
                    network.drop_packets(other, node)?;
                }
                say!("n{node} cut off from n{other}");
            }
            DevVerb::Cut { .. } => {
                network.set_link(node, false)?;
                say!("n{node} cut off");
            }
            DevVerb::Slow { mbit, .. } => {
                network.limit(node, mbit)?;
                say!("n{node} limited to {mbit} Mbit/s");
            }
            _ => {
                network.heal(node, self.record.nodes)?;
                say!("n{node} connected");
            }
        }
        Ok(())
    }

    fn signal(&self, nodes: &[usize], signal: Signal) -> Outcome<()> {
        let mut processes = Vec::new();
        for node in nodes {
            processes.push(self.process(*node).ok_or_else(|| Failure::new(format!("n{node} is not running")))?);
        }
        processes.into_iter().try_for_each(|p| p.signal(signal))
    }

    /// Starts daemons, which restore their mounts. The cluster serves nothing without a majority, so this only waits if there
    /// is one.
    fn start(&self, nodes: &[usize]) -> Outcome<()> {
        for node in nodes {
            if daemons::runs(&self.settings(*node)?)? {
                say!("n{node} was already running");
                continue;
            }
            daemons::start_daemon(&self.exe, &self.config(*node), self.netns(*node).as_deref())?;
            say!("n{node} is running");
        }
        let running = self.all().filter(|n| self.process(*n).is_some()).count();
        if running * 2 <= self.record.nodes {
            say!(
                "only {running} of {} nodes are running; the cluster serves nothing until a majority of them is",
                self.record.nodes
            );
            return Ok(());
        }
        self.wait_for("the cluster to serve its file system again", Duration::from_secs(60), |s| {
            s.current && s.recovered == "fs" && nodes.iter().all(|n| s.nodes.iter().any(|x| x.name == format!("n{n}") && x.up))
        })?;
        for node in nodes {
            let mut waited = Duration::ZERO;
            let dir = self.mount_dir(*node);
            let served = |s: &Status| s.mounts.iter().any(|m| Path::new(&m.dir) == dir);
            while !self.status_of(*node).is_some_and(|s| served(&s)) {
                let step = Duration::from_millis(50);
                std::thread::sleep(step);
                waited += step;
                if table::mounted_at(&dir)?.is_none() {
                    // The file system was not mounted when the daemon stopped, or has been unmounted since.
                    match self.mount(*node) {
                        Err(e) if table::mounted_at(&dir)?.is_none() => return Err(e),
                        Ok(()) | Err(_) => {}
                    }
                }
                if waited > Duration::from_secs(60) {
                    return Err(Failure::new(format!("n{node} did not restore the mount on {}; see its events", dir.display())));
                }
            }
            say!("n{node} mounted at {}", dir.display());
        }
        Ok(())
    }

    fn status(&self, json: bool) -> Outcome<()> {
        let reports: Vec<Option<Status>> = self.all().map(|n| self.status_of(n)).collect();
        let best = reports.iter().flatten().find(|s| s.current).or_else(|| reports.iter().flatten().next());
        if json {
            let text = serde_json::to_string_pretty(&best).context(|| "cannot make JSON".into())?;
            say!("{text}");
            return Ok(());
        }
        let network = self.network();
        for (node, report) in self.all().zip(&reports) {
            let process = match self.process(node) {
                None if report.is_some() => "running".into(),
                None if !geteuid().is_root() => "process unknown (needs root)".into(),
                None => "not running".into(),
                Some(p) if p.paused() => format!("frozen, process {}", p.pid),
                Some(p) => format!("running, process {}", p.pid),
            };
            let member = match report {
                Some(s) if s.current => "member",
                Some(s) => s.absence(),
                None => "no answer",
            };
            let link = match network.as_ref().and_then(|n| n.linked(node)) {
                Some(false) => ", network cut",
                _ => "",
            };
            let mounted = match table::mounted_at(&self.mount_dir(node))? {
                Some(_) if report.is_some() => "mounted",
                Some(_) => "mounted without a daemon",
                None => "not mounted",
            };
            say!("n{node}  {process}, {member}{link}, {mounted} at {}", self.mount_dir(node).display());
        }
        say!();
        match best {
            Some(status) => say!("{}", render(status, false)),
            None => say!("no daemon answers; logs are in {}", self.dir.join("state/n*/data/pulsard.log").display()),
        }
        if best.is_none_or(|s| s.worst() >= Level::Bad) {
            say!("\nstart the nodes that are down with '{} dev --dir {} start'", self.exe.display(), self.dir.display());
        }
        Ok(())
    }

    /// Stops and removes the cluster. Works in any state, and can be repeated.
    fn down(dir: &Path, keep: bool) -> Outcome<()> {
        if !dir.join(RECORD).exists() {
            say!("there is no local cluster in {}", dir.display());
            return Ok(());
        }
        let dev = Dev::open(dir)?;
        let mut failures = Vec::new();
        // All daemons get the signal at the same time. Otherwise the last ones would wait for a majority that no longer exists.
        let processes: Vec<Process> = dev.all().filter_map(|n| dev.process(n)).collect();
        for process in &processes {
            let signal = if keep { Signal::SIGTERM } else { Signal::SIGKILL };
            let _ = process.signal(signal);
            let _ = process.signal(Signal::SIGCONT);
        }
        for node in dev.all() {
            if let Ok(settings) = dev.settings(node)
                && let Err(e) = daemons::stop_daemon(&settings, if keep { daemon::STOP_TIME_MAX } else { Duration::from_secs(5) })
            {
                failures.push(e.message);
            }
        }
        // A daemon removes its PID file a moment before it unlocks its state.
        processes.iter().for_each(|process| _ = process.wait_gone(Duration::from_secs(5)));
        for mounted in table::mounted()?.iter().rev().filter(|m| m.dir.starts_with(&dev.dir)) {
            if let Err(e) = table::take_away(&mounted.dir) {
                failures.push(e.message);
            }
        }
        if let Some(network) = dev.network()
            && let Err(e) = network.down()
        {
            failures.push(e.message);
        }
        if !failures.is_empty() {
            return Err(Failure::new(failures.join("\n")));
        }
        if keep {
            say!("stopped; 'pulsar dev up --dir {}' brings it back", dev.dir.display());
            return Ok(());
        }
        let remove = |result: std::io::Result<()>, path: &Path| match result {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                Err(Failure::new(format!("cannot remove {}: {e}", path.display())))
            }
            _ => Ok(()),
        };
        for node in dev.all() {
            let path = dev.mount_dir(node);
            remove(std::fs::remove_dir(&path), &path)?;
        }
        let state = dev.dir.join("state");
        remove(std::fs::remove_dir_all(&state), &state)?;
        remove(std::fs::remove_file(dev.dir.join(RECORD)), &dev.dir.join(RECORD))?;
        // This fails if the user has put something there, and the directory stays.
        let _ = std::fs::remove_dir(&dev.dir);
        say!("removed {}, with all its processes, mounts and disks", dev.dir.display());
        Ok(())
    }
}

/// A port that is free for UDP and TCP, as a daemon needs it. It is reserved while this exists.
struct FreePort {
    addr: SocketAddr,
    _udp: UdpSocket,
    _tcp: TcpListener,
}

impl FreePort {
    fn find() -> Outcome<FreePort> {
        let what = || "cannot find a port on 127.0.0.1 that is free for UDP and TCP".to_string();
        let mut tries = 0;
        loop {
            tries += 1;
            let random = u16::from_ne_bytes(cluster::shell::identity::random().context(what)?);
            let addr = SocketAddr::from(([127, 0, 0, 1], PORTS.start + random % (PORTS.end - PORTS.start)));
            match UdpSocket::bind(addr).and_then(|udp| Ok(FreePort { addr, _udp: udp, _tcp: TcpListener::bind(addr)? })) {
                Err(_) if tries < PORT_TRIES_MAX => {}
                bound => return bound.context(what),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_directories_are_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("precious"), "x").unwrap();
        Dev::down(dir.path(), false).unwrap();
        assert!(dir.path().join("precious").exists());
        assert!(Dev::open(dir.path()).is_err_and(|e| e.message.contains("dev up")));
    }

    #[test]
    fn only_nodes_with_netns_have_one() {
        let dir = tempfile::tempdir().unwrap();
        let config = dir.path().join("state/n2/pulsar.toml");
        std::fs::create_dir_all(config.parent().unwrap()).unwrap();
        std::fs::write(&config, "").unwrap();
        assert_eq!(netns_of(&config), None);
        for netns in [false, true] {
            let record = Record { schema_version: 1, nodes: 3, copies: 2, netns, complete: true };
            std::fs::write(dir.path().join(RECORD), serde_json::to_vec(&record).unwrap()).unwrap();
            assert_eq!(netns_of(&config), netns.then(|| Network::of(&dir.path().canonicalize().unwrap()).path(2)));
        }
    }

    #[test]
    fn down_cleans_up_an_interrupted_up() {
        let dir = tempfile::tempdir().unwrap();
        let base = dir.path().join("c");
        std::fs::create_dir_all(base.join("state/n1")).unwrap();
        std::fs::create_dir_all(base.join("n1")).unwrap();
        let record = Record { schema_version: 1, nodes: 3, copies: 2, netns: false, complete: false };
        std::fs::write(base.join(RECORD), serde_json::to_vec(&record).unwrap()).unwrap();
        Dev::down(&base, false).unwrap();
        assert!(!base.exists());
        Dev::down(&base, false).unwrap();
    }
}
