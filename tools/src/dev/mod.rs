//! `pulsar dev`: a whole cluster on this machine, to try and to test. It runs the commands that a
//! person would run on several machines (`init`, `join`, `mkfs`, `mount`). It runs them with its
//! own executable, so nothing else has to be built or installed.
//!
//! Everything is under one directory: mounts at `n1`, `n2` …, and settings, disks, sockets, logs
//! and PID files under `state`.

mod args;
mod faults;
mod hints;
pub mod netns;
mod setup;

pub use args::DevArgs;

use crate::cli::Cli;
use crate::daemons;
use crate::show::status::render;
use crate::show::terminal::Stream;
use args::DevVerb;
use clap::CommandFactory;
use daemon::control::Request;
use daemon::control::client::{Client, QUICK};
use daemon::mounts::table;
use daemon::process::{self, Process};
use daemon::settings::Settings;
use failure::{Context, EXIT_USAGE, Failure, Outcome, bail};
use netns::Network;
use nix::unistd::geteuid;
use reports::answer::Answer;
use reports::status::{Severity, Status};
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The name of the file system of a local cluster.
pub const FS_NAME: &str = "dev";

const DIR: &str = "pulsar-dev";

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

/// A local cluster.
struct Dev {
    dir: PathBuf,
    exe: PathBuf,
    record: Record,
}

/// Runs a subcommand of `pulsar dev`.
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
        return dev.exec(
            *node,
            Command::new(program)
                .args(rest)
                .env("PULSAR_CONFIG", dev.config(*node)),
        );
    }

    let dir = std::path::absolute(&args.dir)
        .context(|| format!("cannot resolve the path {}", args.dir.display()))?;
    // Other users can neither see the daemons' processes nor signal them.
    if !geteuid().is_root()
        && !matches!(args.verb, DevVerb::Status { .. })
        && dir.join(RECORD).exists()
    {
        bail!("this command needs root; try with sudo");
    }

    match &args.verb {
        DevVerb::Up(up) => Dev::up(&dir, up)?,
        DevVerb::Down { keep } => Dev::down(&dir, *keep)?,
        DevVerb::Status { json } => Dev::open(&dir)?.status(*json)?,
        DevVerb::Start { nodes } => {
            let dev = Dev::open(&dir)?;
            dev.known(nodes)?;
            let stopped = dev.stopped();
            dev.start(if nodes.is_empty() { &stopped } else { nodes })?;
        }
        verb => Dev::open(&dir)?.act(verb)?,
    }

    Ok(0)
}

/// Takes `--dir` out of the command of `dev on`, so that it may come last as with the other verbs.
/// If the command or a program in it can have its own `--dir`, that must name a local cluster.
fn without_dir(command: &[OsString]) -> (Option<PathBuf>, Vec<&OsString>) {
    let is_ours = |path: &PathBuf| path.join(RECORD).exists() || !takes_dir(command);
    let mut dir = None;
    let mut rest = Vec::new();
    let mut words = command.iter();
    while let Some(word) = words.next() {
        let joined = word
            .to_str()
            .and_then(|word| word.strip_prefix("--dir="))
            .map(PathBuf::from);
        let next = words
            .as_slice()
            .first()
            .filter(|_| word == "--dir")
            .map(PathBuf::from);
        match (joined.filter(is_ours), next.filter(is_ours)) {
            (Some(path), _) => dir = Some(path),
            (None, Some(_)) => dir = words.next().map(PathBuf::from),
            (None, None) => rest.push(word),
        }
    }

    (dir, rest)
}

fn takes_dir(command: &[OsString]) -> bool {
    let all = Cli::command();
    let verb = command.iter().fold(&all, |verb, word| {
        verb.find_subcommand(word).unwrap_or(verb)
    });
    verb.get_arguments()
        .any(|argument| argument.get_long() == Some("dir"))
        || command.iter().any(|word| word == "--")
}

/// Whether the current directory has a local cluster under the default name.
pub(crate) fn is_here() -> bool {
    Path::new(DIR).join(RECORD).exists()
}

/// The network namespace of the node with this configuration file, if `dev up --netns` has made
/// that node.
pub(crate) fn netns_of(config: &Path) -> Option<PathBuf> {
    let config = config.canonicalize().ok()?;
    let dev = Dev::open(config.ancestors().nth(3)?).ok()?;
    dev.netns(dev.all().find(|node| dev.config(*node) == config)?)
}

impl Dev {
    fn open(dir: &Path) -> Outcome<Dev> {
        let none = |dir: &Path, why: String| {
            Failure::new(format!(
                "there is no local cluster in {}{why}; make one with '{} up', or name it with --dir",
                dir.display(),
                hints::launcher()
            ))
        };
        let dir = dir
            .canonicalize()
            .map_err(|e| none(dir, format!(": {e}")))?;
        let file = dir.join(RECORD);
        let text = std::fs::read(&file).map_err(|e| none(&dir, format!(" ({RECORD}: {e})")))?;
        let record =
            serde_json::from_slice(&text).context(|| format!("{} is damaged", file.display()))?;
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

    fn process(&self, node: usize) -> Option<Process> {
        process::daemon_of(&self.settings(node).ok()?).ok()?
    }

    fn all(&self) -> std::ops::RangeInclusive<usize> {
        1..=self.record.nodes
    }

    /// The nodes that do not run. Leaves out those that `node remove` has taken out of the cluster.
    fn stopped(&self) -> Vec<usize> {
        self.all()
            .filter(|n| self.config(*n).exists() && self.process(*n).is_none())
            .collect()
    }

    fn known(&self, nodes: &[usize]) -> Outcome<()> {
        let Some(n) = nodes.iter().find(|n| !self.all().contains(n)) else {
            return Ok(());
        };
        Err(Failure::new(format!(
            "there is no node {n}; the nodes are 1 to {}",
            self.record.nodes
        ))
        .code(EXIT_USAGE))
    }

    fn save(&self) -> Outcome<()> {
        let what = || format!("cannot write {}", self.dir.join(RECORD).display());
        let text = serde_json::to_vec_pretty(&self.record).context(what)?;
        linux::files::replace(&self.dir.join(RECORD), &text, 0o644).context(what)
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

    /// Replaces this process with a node's command, which thus gets the terminal and the signals,
    /// and sets the exit code.
    fn exec(&self, node: usize, command: &mut Command) -> Outcome<u8> {
        self.known(&[node])?;
        if let Some(network) = self.network() {
            if !geteuid().is_root() {
                bail!("this command needs root; try with sudo");
            }
            // 'down --keep' has removed the network, and 'recover' runs on a stopped node.
            network.up(self.record.nodes)?;
            netns::enter(&network.path(node))?;
        }
        Err(command.exec()).context(|| format!("cannot run {}", command.get_program().display()))
    }

    /// Runs a command on a node, and returns its output.
    fn command(&self, node: usize, args: &[&str]) -> Outcome<String> {
        let output = self
            .program(node)
            .args(args)
            .output()
            .context(|| format!("cannot run {}", self.exe.display()))?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }

        let why = String::from_utf8_lossy(&output.stderr);
        let verb = args.first().copied().unwrap_or_default();
        Err(Failure::new(format!(
            "n{node}: 'pulsar {verb}' failed: {}",
            why.trim().trim_start_matches("pulsar: ")
        )))
    }

    /// Mounts the file system on a node, unless it is mounted already.
    fn mount(&self, node: usize) -> Outcome<()> {
        let dir = self.mount_dir(node);
        if table::mounted_at(&dir)?.is_some() {
            return Ok(());
        }
        std::fs::create_dir_all(&dir).context(|| format!("cannot create {}", dir.display()))?;
        self.command(node, &["mount", FS_NAME, &dir.display().to_string()])
            .map(drop)
    }

    /// The status report of a node, if it answers.
    fn status_of(&self, node: usize) -> Option<Status> {
        match Client::of(&self.settings(node).ok()?).try_call(Request::Status, QUICK) {
            Ok(Answer::Status(status)) => Some(*status),
            _ => None,
        }
    }

    fn wait_for(
        &self,
        what: &str,
        limit: Duration,
        enough: impl Fn(&Status) -> bool,
    ) -> Outcome<()> {
        let step = Duration::from_millis(50);
        let mut waited = Duration::ZERO;
        loop {
            let status = self
                .all()
                .find_map(|n| self.status_of(n).filter(|s| s.current))
                .or_else(|| self.status_of(1));
            if status.as_ref().is_some_and(&enough) {
                return Ok(());
            }

            if waited >= limit {
                let last = status.map_or_else(|| "no daemon answers".into(), |s| render(&s, false));
                bail!(
                    "gave up after waiting {} s for {what}:\n{last}",
                    limit.as_secs()
                );
            }

            std::thread::sleep(step);
            waited += step;
        }
    }

    /// Whether most voters run. After `pulsar recover`, one node can be the only voter.
    fn has_running_majority(&self) -> bool {
        let Some(status) = self
            .all()
            .filter_map(|n| self.status_of(n))
            .max_by_key(|status| status.epoch)
        else {
            return false;
        };

        let voters = Vec::from_iter(
            status
                .nodes
                .iter()
                .filter(|node| node.voter)
                .map(|node| &node.name),
        );
        let running = self
            .all()
            .filter(|n| self.process(*n).is_some() && voters.contains(&&format!("n{n}")));
        running.count() * 2 > voters.len()
    }

    /// Starts daemons, which restore their mounts. This only waits for the mounts if most nodes
    /// run, because fewer may lack votes or copies.
    fn start(&self, nodes: &[usize]) -> Outcome<()> {
        // `dev down --keep` and a boot remove the network.
        if let Some(network) = self.network() {
            network.up(self.record.nodes)?;
        }

        for node in nodes {
            if daemons::runs(&self.settings(*node)?)? {
                say!("n{node} was already running");
                continue;
            }
            daemons::start_daemon(&self.exe, &self.config(*node), self.netns(*node).as_deref())?;
            say!("n{node} is running");
        }

        let running = self.all().filter(|n| self.process(*n).is_some()).count();
        let all = self.record.nodes;
        if running * 2 <= all {
            let result = if self.has_running_majority() {
                "they hold a majority of the votes, but may lack copies"
            } else {
                "the cluster serves nothing until a majority of them is"
            };
            say!("only {running} of {all} nodes are running; {result}");
            return Ok(());
        }

        self.wait_for(
            "the cluster to serve its file system again",
            Duration::from_secs(60),
            |s| {
                s.current
                    && s.recovered == cluster::Layer::Fs
                    && nodes
                        .iter()
                        .all(|n| s.nodes.iter().any(|x| x.name == format!("n{n}") && x.up))
            },
        )?;

        for node in nodes {
            let mut waited = Duration::ZERO;
            let dir = self.mount_dir(*node);
            let served = |s: &Status| s.mounts.iter().any(|m| Path::new(&m.dir) == dir);
            while !self.status_of(*node).is_some_and(|s| served(&s)) {
                let step = Duration::from_millis(50);
                std::thread::sleep(step);
                waited += step;
                if table::mounted_at(&dir)?.is_none() {
                    // The file system was not mounted when the daemon stopped, or has been
                    // unmounted since.
                    match self.mount(*node) {
                        Err(e) if table::mounted_at(&dir)?.is_none() => return Err(e),
                        Ok(()) | Err(_) => {}
                    }
                }

                if waited > Duration::from_secs(60) {
                    bail!(
                        "n{node} did not restore the mount on {}; see its events",
                        dir.display()
                    );
                }
            }

            self.wait_for_binds(*node)?;
            say!("n{node} mounted at {}", dir.display());
        }

        Ok(())
    }

    /// The daemon restores the bind mounts just after their mount. Another file system may delay
    /// its report forever.
    fn wait_for_binds(&self, node: usize) -> Outcome<()> {
        let client = Client::of(&self.settings(node)?);
        let request = || Request::Broken { follow: false };
        for _ in 0..200 {
            let answer = client.try_call(request(), QUICK);
            if !matches!(answer, Ok(Answer::Broken(state)) if state.is_restoring) {
                break;
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    }

    fn status(&self, json: bool) -> Outcome<()> {
        let reports: Vec<Option<Status>> = self.all().map(|n| self.status_of(n)).collect();
        let best = reports
            .iter()
            .flatten()
            .find(|s| s.current)
            .or_else(|| reports.iter().flatten().next());
        if json {
            let text = serde_json::to_string_pretty(&best).context(|| "cannot make JSON".into())?;
            say_verbatim!("{text}");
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
            let link = if network.as_ref().and_then(|n| n.linked(node)) == Some(false) {
                ", network cut"
            } else {
                ""
            };
            let mounted = match table::mounted_at(&self.mount_dir(node))? {
                Some(_) if report.is_some() => "mounted",
                Some(_) => "mounted without a daemon",
                None => "not mounted",
            };

            say!(
                "n{node}  {process}, {member}{link}, {mounted} at {}",
                self.mount_dir(node).display()
            );
        }

        say!();
        match best {
            Some(status) => Stream::Output.print(&render(status, false)),
            None => say!(
                "no daemon answers; logs are in {}",
                self.dir.join("state/n*/data/pulsard.log").display()
            ),
        }

        if best.is_none_or(|s| s.worst() >= Severity::Bad) {
            say!(
                "\nstart the nodes that are down with '{} start'",
                hints::command_for(&self.dir)
            );
        }
        Ok(())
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
    fn commands_keep_their_own_dir() {
        let taken =
            |line: &str| without_dir(&line.split(' ').map(OsString::from).collect::<Vec<_>>()).0;
        for line in [
            "replicate add dev /copy",
            "snapshot diff dev a",
            "send dev@a",
            "ha add web",
            "troupe restart sum -- sum",
        ] {
            assert_eq!(taken(&format!("{line} --dir /absent")), None, "{line}");
        }
        assert_eq!(taken("snapshot list --dir /absent"), Some("/absent".into()));
    }

    #[test]
    fn only_nodes_with_netns_have_one() {
        let dir = tempfile::tempdir().unwrap();
        let config = dir.path().join("state/n2/pulsar.toml");
        std::fs::create_dir_all(config.parent().unwrap()).unwrap();
        std::fs::write(&config, "").unwrap();
        assert_eq!(netns_of(&config), None);

        for netns in [false, true] {
            let record = Record {
                schema_version: 1,
                nodes: 3,
                copies: 2,
                netns,
                complete: true,
            };
            std::fs::write(
                dir.path().join(RECORD),
                serde_json::to_vec(&record).unwrap(),
            )
            .unwrap();
            assert_eq!(
                netns_of(&config),
                netns.then(|| Network::of(&dir.path().canonicalize().unwrap()).path(2))
            );
        }
    }

    #[test]
    fn down_cleans_up_an_interrupted_up() {
        let dir = tempfile::tempdir().unwrap();
        let base = dir.path().join("c");
        std::fs::create_dir_all(base.join("state/n1")).unwrap();
        std::fs::create_dir_all(base.join("n1")).unwrap();

        let record = Record {
            schema_version: 1,
            nodes: 3,
            copies: 2,
            netns: false,
            complete: false,
        };
        std::fs::write(base.join(RECORD), serde_json::to_vec(&record).unwrap()).unwrap();
        Dev::down(&base, false).unwrap();
        assert!(!base.exists());
        Dev::down(&base, false).unwrap();
    }
}
