//! Makes a local cluster, and removes it. `down` removes only what `up` made, in whatever state it
//! is.

use super::args::UpArgs;
use super::{Dev, FS_NAME, RECORD, Record, hints, netns};
use crate::daemons;
use consensus::membership::voters_among;
use daemon::mounts::table;
use daemon::process::Process;
use failure::{Context, EXIT_USAGE, Failure, Outcome, bail};
use linux::look::IfKnown;
use linux::procfs;
use nix::sys::signal::Signal;
use reports::size::Size;
use reports::status::Severity;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

const NODES: u8 = 3;
const DISK_SIZE: Size = Size(8 << 30);
/// How many ports are tried if they are free for UDP, but not for TCP.
const PORT_TRIES_MAX: u32 = 100;
/// These lie below the ports that Linux gives to outgoing connections. Such a connection could take
/// a port while its daemon is down.
const PORTS: std::ops::Range<u16> = 10_000..32_000;
const RESERVED_PORTS: &str = "/run/pulsar-dev-ports";
/// How long a process that is ending may take to vanish.
const EXIT_TIME_MAX: Duration = Duration::from_secs(5);

/// An id of the user who has called `sudo`.
fn sudo_id(variable: &str) -> Option<u32> {
    std::env::var(variable).ok()?.parse().ok()
}

/// Reports missing prerequisites before the command creates anything.
fn preflight(netns: bool) -> Outcome<()> {
    table::check_possible()?;
    if netns {
        netns::check_possible()
    } else {
        Ok(())
    }
}

impl Dev {
    pub(super) fn up(dir: &Path, args: &UpArgs) -> Outcome<()> {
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

        let dir = dir
            .canonicalize()
            .context(|| format!("cannot find {}", dir.display()))?;
        if std::fs::read_dir(&dir)
            .context(|| format!("cannot read {}", dir.display()))?
            .next()
            .is_some()
        {
            bail!(
                "{} is not empty; name another directory with --dir",
                dir.display()
            );
        }

        let nodes = args.nodes.unwrap_or(NODES);
        let copies = args.copies.unwrap_or(nodes.min(2));
        let nodes = usize::from(nodes);
        if usize::from(copies) > nodes {
            return Err(
                Failure::new(format!("{copies} copies need {copies} nodes, not {nodes}"))
                    .code(EXIT_USAGE),
            );
        }

        let exe = std::env::current_exe().context(|| "cannot find this program".into())?;
        let mut dev = Dev {
            dir,
            exe,
            record: Record {
                schema_version: 1,
                nodes,
                copies,
                netns: args.netns,
                complete: false,
            },
        };

        dev.save()?;
        dev.make(args).map_err(|e| {
            let command = hints::command_for(&dev.dir);
            let logs = dev.dir.join("state/n*/data/pulsard.log");
            let stays = format!(
                "the unfinished cluster stays for you to inspect (logs: {})",
                logs.display()
            );
            Failure::new(format!("{e}\n{stays}; '{command} down' removes it"))
        })
    }

    fn make(&mut self, args: &UpArgs) -> Outcome<()> {
        if let Some(network) = self.network() {
            network.up(self.record.nodes)?;
        }

        self.create_nodes(args)?;
        self.wait_for(
            "all nodes and disks to come up",
            Duration::from_secs(60),
            |s| {
                let up = s.nodes.iter().filter(|n| n.up).count();
                up == self.record.nodes
                    && s.disks.len() == self.record.nodes
                    && s.recovered == cluster::Layer::Fs
                    && s.current
            },
        )?;
        self.wait_for_votes()?;

        let copies = self.record.copies.to_string();
        let mut mkfs = vec!["mkfs", FS_NAME, "--copies", &copies];
        if args.reserve {
            mkfs.push("--reserve");
        }
        self.command(1, &mkfs)?;
        say!("created file system '{FS_NAME}', {copies} copies of every block");
        for node in self.all() {
            self.mount(node)?;
            say!("n{node} mounted at {}", self.mount_dir(node).display());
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

    /// Starts the first node, and lets the others join it.
    fn create_nodes(&self, args: &UpArgs) -> Outcome<()> {
        let addresses = self.addresses()?;
        // Other users could read a token on the command line.
        let token_file = self.state(1).join("token");
        let token = token_file.display().to_string();
        for (node, address) in self.all().zip(&addresses) {
            let state = self.state(node);
            std::fs::create_dir_all(&state)
                .context(|| format!("cannot create {}", state.display()))?;
            let name = format!("n{node}");
            let disk = format!(
                "{}:{}",
                self.disk(node).display(),
                args.disk_size.unwrap_or(DISK_SIZE).0
            );
            let data = state.join("data").display().to_string();
            let control = state.join("control.sock").display().to_string();
            let cache = args.cache_mib.map(|mib| mib.to_string());

            let mut words = match node {
                1 => vec!["init", "--cluster", "dev", "--timings", &args.timings],
                _ => vec!["join", "--token-file", &token],
            };
            words.extend([
                "--name",
                &name,
                "--listen",
                address,
                "--state-dir",
                &data,
                "--control",
                &control,
            ]);
            words.extend(["--disk", &disk, "--sparse", "--allow", "root", "--start"]);
            if let Some(cache) = &cache {
                words.extend(["--cache-mib", cache]);
            }

            self.command(node, &words)?;
            if node == 1 {
                linux::files::replace(&token_file, self.command(1, &["token"])?.as_bytes(), 0o600)
                    .context(|| format!("cannot write {token}"))?;
            }
            say!("n{node} is running at {address}");
        }

        std::fs::remove_file(&token_file).context(|| format!("cannot remove {token}"))
    }

    /// Waits until the cluster can lose any node. At first only the first node votes, and each node
    /// learns of its own vote a moment after the leader.
    fn wait_for_votes(&self) -> Outcome<()> {
        if voters_among(self.record.nodes) == 1 {
            return Ok(());
        }
        self.wait_for(
            "the nodes to get their votes",
            Duration::from_secs(60),
            |_| {
                self.all().all(|node| {
                    self.status_of(node)
                        .is_some_and(|s| s.can_lose_node.level == Severity::Ok)
                })
            },
        )
    }

    /// Finds a free address for each node.
    fn addresses(&self) -> Outcome<Vec<String>> {
        if let Some(network) = self.network() {
            return Ok(self
                .all()
                .map(|n| format!("{}:{}", network.address(n), daemon::settings::PORT))
                .collect());
        }
        self.all()
            .map(|_| Ok(reserve_port(&self.dir)?.to_string()))
            .collect()
    }

    fn up_again(&self, args: &UpArgs) -> Outcome<()> {
        let Record {
            nodes,
            copies,
            netns,
            ..
        } = self.record;
        let differences = [
            (
                args.nodes
                    .is_some_and(|wanted| usize::from(wanted) != nodes),
                format!("with --nodes {nodes}"),
            ),
            (
                args.copies.is_some_and(|wanted| wanted != copies),
                format!("with --copies {copies}"),
            ),
            (args.netns && !netns, "without --netns".into()),
        ];

        if let Some((_, made)) = differences.iter().find(|(differs, _)| *differs) {
            tell!(
                "warning: the cluster in {} was made {made}, and stays so; name another --dir, or \
                 remove it with '{} down'",
                self.dir.display(),
                hints::command_for(&self.dir)
            );
        }

        if args.disk_size.is_some()
            || args.reserve
            || args.cache_mib.is_some()
            || args.timings != "normal"
        {
            tell!(
                "warning: this cluster exists, so --disk-size, --reserve, --cache-mib and \
                 --timings have no effect"
            );
        }

        let down = self.stopped();
        if down.is_empty() {
            say!("the cluster is already up");
        }
        self.start(&down)?;
        self.hints();
        Ok(())
    }

    fn hints(&self) {
        let dir = self.dir.display();
        let Record {
            nodes,
            copies,
            netns,
            ..
        } = &self.record;
        say!(
            "\nThe cluster is up: {nodes} nodes, {copies} copies, mounted at {dir}/n1 … n{nodes}. \
             To try:"
        );

        let pulsar = hints::command_for(&self.dir);
        let dir = hints::short_path(&self.dir);
        say_verbatim!(
            "  echo hello > {dir}/n1/hello; cat {dir}/n{}/hello",
            nodes.min(&2)
        );
        say_verbatim!("  {pulsar} status");

        if *nodes > 2 {
            say_verbatim!(
                "  {pulsar} kill 2; echo still here > {dir}/n1/a; cat {dir}/n3/a; {pulsar} start 2"
            );
        }

        if *netns {
            say_verbatim!("  {pulsar} cut 3; {pulsar} status; {pulsar} heal 3");
        }
        say_verbatim!("  {pulsar} on 1 events --follow");
        say_verbatim!("  {pulsar} down");
        if let Some(page) = self.status_of(1).and_then(|status| status.page) {
            let inside = self
                .netns(1)
                .map(|netns| format!(" (inside 'nsenter --net={}')", netns.display()));
            say!(
                "The status page of n1 is at {page}{}",
                inside.unwrap_or_default()
            );
        }
    }

    /// Stops and removes the cluster. Works in any state, and can be repeated.
    pub(super) fn down(dir: &Path, keep: bool) -> Outcome<()> {
        if !dir.join(RECORD).exists() {
            say!("there is no local cluster in {}", dir.display());
            return Ok(());
        }

        let dev = Dev::open(dir)?;
        dev.stop_all(keep)?;
        if keep {
            say!(
                "stopped; '{} up' brings it back",
                hints::command_for(&dev.dir)
            );
            return Ok(());
        }

        dev.remove_files()?;
        say!(
            "removed {}, with all its processes, mounts and disks",
            dev.dir.display()
        );
        Ok(())
    }

    /// Ends the processes, the mounts and the network. One failure does not prevent the other
    /// steps. With `keep`, the daemons get time to shut down.
    fn stop_all(&self, keep: bool) -> Outcome<()> {
        let mut failures = Vec::new();
        let (signal, limit) = if keep {
            (Signal::SIGTERM, daemon::STOP_TIME_MAX)
        } else {
            (Signal::SIGKILL, EXIT_TIME_MAX)
        };

        // All daemons get the signal at the same time. Otherwise the last ones would wait for a
        // majority that no longer exists.
        let processes: Vec<Process> = self.all().filter_map(|node| self.process(node)).collect();
        for process in &processes {
            let _ = process.signal(signal);
            let _ = process.signal(Signal::SIGCONT);
        }
        for settings in self.all().filter_map(|node| self.settings(node).ok()) {
            if let Err(failure) = daemons::stop_daemon(&settings, limit) {
                failures.push(failure.message);
            }
            daemon::mounts::keep::fd_keeper::FdKeepers::of(&settings).dismiss();
            daemon::mounts::keep::state_files::StateFiles::of(&settings).clear();
        }

        // A daemon removes its PID file a moment before it unlocks its state.
        for process in &processes {
            let _ = process.wait_gone(EXIT_TIME_MAX);
        }
        for settings in self.all().filter_map(|node| self.settings(node).ok()) {
            if let Err(failure) = daemon::volumes::Driver::of(&settings).end() {
                failures.push(failure.message);
            }
        }

        for node in self.all() {
            if let Err(failure) = end_helpers(&self.config(node)) {
                failures.push(failure.message);
            }
        }

        for mounted in table::mounted()?.iter().rev() {
            if mounted.dir.starts_with(&self.dir)
                && let Err(failure) = table::take_away(&mounted.dir)
            {
                failures.push(failure.message);
            }
        }
        if let Some(network) = self.network()
            && let Err(failure) = network.down()
        {
            failures.push(failure.message);
        }

        if failures.is_empty() {
            Ok(())
        } else {
            Err(Failure::new(failures.join("\n")))
        }
    }

    /// Removes the files of a stopped cluster. The record goes last, so that `down` can be
    /// repeated.
    fn remove_files(&self) -> Outcome<()> {
        for settings in self.all().filter_map(|node| self.settings(node).ok()) {
            daemon::mounts::mount_points::MountPoints::of(&settings.state_dir)
                .release_except(&[])
                .context(|| "cannot make a mount point removable".into())?;
            for guard in services::shell::guards(Path::new("/"), Some(&settings.state_dir)) {
                remove(guard, |path| services::shell::remove_guard(&path))?;
                let _ = services::shell::systemctl(&["daemon-reload"]);
            }
        }

        for node in self.all() {
            remove(self.mount_dir(node), std::fs::remove_dir)?;
        }
        remove(self.dir.join("state"), std::fs::remove_dir_all)?;
        remove(self.dir.join(RECORD), std::fs::remove_file)?;

        // This fails if the user has put something there, and the directory stays.
        let _ = std::fs::remove_dir(&self.dir);
        Ok(())
    }
}

/// Kills the commands that a node's daemon or driver has started. No PID file names a driver that
/// is just starting, or its `pulsar mount`. They would create files during the removal.
fn end_helpers(config: &Path) -> Outcome<()> {
    let beginning = format!("pulsar\0--config\0{}\0", config.display());
    // They start as /proc/self/exe, and the driver then renames itself.
    let names = ["exe", fuse::DRIVER_NAME].map(str::as_bytes);
    let is_helper = |pid: &u32| {
        procfs::name(*pid)
            .if_known()
            .is_some_and(|name| names.contains(&name.as_slice()))
            && procfs::read(*pid, "cmdline")
                .if_known()
                .is_some_and(|line| line.starts_with(beginning.as_bytes()))
    };

    let what = || "cannot look at the processes".to_owned();
    while let Some(pid) = procfs::processes()
        .context(what)?
        .into_iter()
        .find(is_helper)
    {
        let Some(process) = Process::with_pid(pid.cast_signed()).context(what)? else {
            continue;
        };
        process.signal(Signal::SIGKILL)?;
        if !process.wait_gone(EXIT_TIME_MAX) {
            bail!("process {pid} survives SIGKILL; see 'dmesg'");
        }
    }
    Ok(())
}

/// Removes a path, unless it is gone already.
fn remove(path: PathBuf, how: fn(PathBuf) -> std::io::Result<()>) -> Outcome<()> {
    match how(path.clone()) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(()),
        removed => removed.context(|| format!("cannot remove {}", path.display())),
    }
}

/// Finds a port that is free for UDP and TCP, and keeps other local clusters from it while the
/// directory exists. A port is also free while its daemon is down, so a link to the directory marks
/// it.
fn reserve_port(dir: &Path) -> Outcome<SocketAddr> {
    let what = || "cannot find a port on 127.0.0.1 that is free for UDP and TCP".to_string();
    // If the links cannot be made, the cluster still starts. It only risks that another one takes
    // its port.
    let _ = std::fs::create_dir_all(RESERVED_PORTS);
    let mut tries = 0;
    loop {
        tries += 1;
        let random = u16::from_ne_bytes(consensus::shell::identity::random().context(what)?);
        let addr = SocketAddr::from((
            [127, 0, 0, 1],
            PORTS.start + random % (PORTS.end - PORTS.start),
        ));
        let link = Path::new(RESERVED_PORTS).join(addr.port().to_string());
        let free = if link.exists() {
            Err(std::io::ErrorKind::AddrInUse.into())
        } else {
            UdpSocket::bind(addr)
        };

        match free.and_then(|udp| Ok((udp, TcpListener::bind(addr)?))) {
            Err(_) if tries < PORT_TRIES_MAX => {}
            Err(error) => return Err(error).context(what),
            Ok(_sockets) => {
                let _ = std::fs::remove_file(&link);
                let _ = std::os::unix::fs::symlink(dir, &link);
                return Ok(addr);
            }
        }
    }
}
