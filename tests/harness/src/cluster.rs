//! Real clusters for tests: `pulsar dev up` in a temporary directory, with daemons, mounts and
//! optionally networks that can be cut. `Drop` ends everything that was started, even after a
//! panic. It runs `dev down`, and then kills the daemons and removes the mounts that are left in
//! the directory.
//!
//! The directory is created in `$PULSAR_TEST_DIR`, or in `/var/tmp`. A test that fails leaves the
//! logs of its daemons in `$PULSAR_TEST_LOGS`, or beside that directory. Tests need root and
//! /dev/fuse.

use crate::LATE;
use nix::poll::{PollFd, PollFlags, poll};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use std::collections::BTreeSet;
use std::fs;
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

/// The time limit of an ordinary command.
const COMMAND_TIME: Duration = Duration::from_secs(120);

/// How often the wait for a command looks at its time limit.
const LIMIT_INTERVAL_MS: u8 = 250;

/// How long a look at the status waits for the control socket, before it asks `pulsar`.
const STATUS_TIME_MAX: Duration = Duration::from_secs(1);

/// How long a cluster with little data may take to become healthy.
pub const HEAL_TIME: Duration = Duration::from_secs(90);

/// The time since the machine started. It includes the time that the machine was suspended.
#[must_use]
pub fn clock() -> Duration {
    nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME)
        .map(Duration::from)
        .unwrap_or_default()
}

/// Sleeps before the next look at a condition. A look often starts `pulsar`, which takes 20 ms of a
/// processor. So the looks become rarer as the wait that has `begun` at this [`clock`] grows.
pub fn pause(begun: Duration) {
    std::thread::sleep(
        (clock().saturating_sub(begun) / 6)
            .clamp(Duration::from_millis(50), Duration::from_millis(300)),
    );
}

/// The result of a command.
#[derive(Debug)]
pub struct Output {
    /// The exit code. -1 if a signal ended the command.
    pub code: i32,
    /// The command's standard output.
    pub text: String,
    /// The command's standard error.
    pub errors: String,
}

/// Runs a command, and kills it after `time`.
pub fn run(mut command: Command, time: Duration) -> io::Result<Output> {
    let shown = format!("{command:?}");
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .process_group(0)
        .spawn()?;
    let pid = nix::unistd::Pid::from_raw(child.id().cast_signed());
    let drain = |pipe: Option<Box<dyn io::Read + Send>>| {
        let (sender, receiver) = mpsc::channel();
        std::thread::spawn(move || {
            let mut text = Vec::new();
            let _ = pipe.map(|mut p| io::Read::read_to_end(&mut p, &mut text));
            let _ = sender.send(String::from_utf8_lossy(&text).into_owned());
        });
        receiver
    };

    let out = drain(
        child
            .stdout
            .take()
            .map(|p| Box::new(p) as Box<dyn io::Read + Send>),
    );
    let err = drain(
        child
            .stderr
            .take()
            .map(|p| Box::new(p) as Box<dyn io::Read + Send>),
    );
    let end = clock() + time;
    let exit = pidfd_open(Pid::from_child(&child), PidfdFlags::empty());
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if clock() > end {
            // The command has its own process group, so this also kills its children.
            let _ = nix::sys::signal::killpg(pid, nix::sys::signal::Signal::SIGKILL);
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("{LATE}{shown} took longer than {time:?}"),
            ));
        }
        match &exit {
            Ok(exit) => {
                // The next turn asks the process itself, so an interrupted wait does no harm.
                let mut wanted = [PollFd::new(exit.as_fd(), PollFlags::POLLIN)];
                let _ = poll(&mut wanted, LIMIT_INTERVAL_MS);
            }
            // The command runs already, so a lack of descriptors must not abandon it.
            Err(_) => std::thread::sleep(Duration::from_millis(5)),
        }
    };

    // Daemons that the command started should have closed its pipes. If they have not, the output
    // is lost, but the test continues.
    let grace = Duration::from_secs(5);
    Ok(Output {
        code: status.code().unwrap_or(-1),
        text: out.recv_timeout(grace).unwrap_or_default(),
        errors: err.recv_timeout(grace).unwrap_or_default(),
    })
}

/// Runs shell commands, which must succeed. Returns their output.
///
/// # Panics
/// If they fail or take longer than two minutes.
#[track_caller]
pub fn sh(dir: &Path, line: &str) -> String {
    let mut command = Command::new("/bin/sh");
    command
        .args(["-euc", line])
        .current_dir(dir)
        .env_remove("CARGO_TARGET_DIR");

    // Ignore the git settings of this machine and its user.
    command.envs([
        ("GIT_CONFIG_NOSYSTEM", "1"),
        ("GIT_CONFIG_GLOBAL", "/dev/null"),
        ("GIT_AUTHOR_NAME", "t"),
        ("GIT_AUTHOR_EMAIL", "t@t"),
        ("GIT_COMMITTER_NAME", "t"),
        ("GIT_COMMITTER_EMAIL", "t@t"),
    ]);

    match run(command, COMMAND_TIME) {
        Ok(output) if output.code == 0 => output.text,
        Ok(output) => panic!(
            "in {}: '{line}' failed ({}):\n{}{}",
            dir.display(),
            output.code,
            output.text,
            output.errors
        ),
        Err(error) => panic!("in {}: {error}", dir.display()),
    }
}

/// Runs a closure on its own thread for at most `time`, so that a file system that hangs does not
/// hang the tests.
///
/// # Panics
/// If the closure panics or does not end in time.
#[track_caller]
pub fn within<T: Send + 'static>(
    time: Duration,
    what: &str,
    body: impl FnOnce() -> T + Send + 'static,
) -> T {
    let (sender, receiver) = mpsc::channel();
    let thread = std::thread::spawn(move || {
        let _ = sender.send(body());
    });
    match receiver.recv_timeout(time) {
        Ok(value) => value,
        Err(mpsc::RecvTimeoutError::Timeout) => panic!("{LATE}{what} took longer than {time:?}"),
        Err(mpsc::RecvTimeoutError::Disconnected) => match thread.join() {
            Err(panic) => std::panic::resume_unwind(panic),
            Ok(()) => unreachable!("the thread ended without a result"),
        },
    }
}

/// Settings of a cluster.
#[derive(Clone, Debug)]
pub struct Options {
    /// Number of nodes.
    pub nodes: usize,
    /// Size of each node's disk, in the format of `dev up`.
    pub disk_size: &'static str,
    /// Copies of every block.
    pub copies: usize,
    /// Whether each node has its own network namespace.
    pub netns: bool,
    /// How soon the cluster declares a silent node dead, in the format of `dev up`.
    pub timings: &'static str,
    /// Whether the file system takes all space at once. Users get a pooled one, so a test that sets
    /// this says why.
    pub reserve: bool,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            nodes: 3,
            disk_size: "1G",
            copies: 2,
            netns: false,
            timings: "normal",
            reserve: false,
        }
    }
}

/// A running cluster.
pub struct RealCluster {
    dir: PathBuf,
    pulsar: PathBuf,
    nodes: usize,
}

impl RealCluster {
    /// Creates, starts and mounts a cluster.
    ///
    /// # Panics
    /// If something that the cluster needs is missing, or the cluster does not start. The message
    /// says why.
    #[must_use]
    #[track_caller]
    pub fn up(options: &Options) -> RealCluster {
        Self::up_with(pulsar(), options)
    }

    /// Like `up`, with another program in the place of `pulsar`.
    #[must_use]
    #[track_caller]
    pub fn up_with(program: PathBuf, options: &Options) -> RealCluster {
        let mut cluster = Self::none(options.nodes);
        cluster.pulsar = program;
        let nodes = options.nodes.to_string();
        let copies = options.copies.min(options.nodes).to_string();
        let mut args = vec![
            "up",
            "--nodes",
            &nodes,
            "--copies",
            &copies,
            "--disk-size",
            options.disk_size,
        ];

        args.extend(["--timings", options.timings]);
        args.extend(options.reserve.then_some("--reserve"));
        if options.netns {
            args.push("--netns");
        }

        cluster.dev(&args);
        cluster
    }

    /// Starts and mounts an existing cluster. `fill` copies it into the directory.
    ///
    /// # Panics
    /// Like `up`.
    #[must_use]
    #[track_caller]
    pub fn stored(nodes: usize, fill: impl FnOnce(&Path)) -> RealCluster {
        let cluster = Self::stopped(nodes, fill);
        cluster.dev(&["up"]);
        cluster
    }

    /// Like `stored`, but starts no node.
    #[must_use]
    #[track_caller]
    pub fn stopped(nodes: usize, fill: impl FnOnce(&Path)) -> RealCluster {
        let cluster = Self::none(nodes);
        fill(&cluster.dir);
        cluster
    }

    /// Creates the directory for a cluster.
    #[track_caller]
    fn none(nodes: usize) -> RealCluster {
        assert!(
            nix::unistd::Uid::effective().is_root(),
            "tests of real clusters need root privileges: run them with sudo"
        );
        assert!(
            Path::new("/dev/fuse").exists(),
            "tests of real clusters need /dev/fuse: modprobe fuse"
        );

        let pulsar = pulsar();
        let dir = tempfile::Builder::new()
            .prefix("pulsar-test.")
            .tempdir_in(base())
            .expect("a directory for the cluster");
        RealCluster {
            dir: dir.keep(),
            pulsar,
            nodes,
        }
    }

    /// The path of a node's mount.
    #[must_use]
    pub fn mount(&self, node: usize) -> PathBuf {
        self.dir.join(format!("n{node}"))
    }

    /// The paths of all mounts.
    #[must_use]
    pub fn mounts(&self) -> Vec<PathBuf> {
        (1..=self.nodes).map(|n| self.mount(n)).collect()
    }

    /// The path of a node's disk, which is a file.
    #[must_use]
    pub fn disk(&self, node: usize) -> PathBuf {
        self.dir.join(format!("state/n{node}/disk.img"))
    }

    /// The cluster's directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The path of a node's settings.
    #[must_use]
    pub fn config(&self, node: usize) -> PathBuf {
        self.dir.join(format!("state/n{node}/pulsar.toml"))
    }

    /// The `pulsar` program under test.
    #[must_use]
    pub fn program(&self) -> &Path {
        &self.pulsar
    }

    /// Runs `pulsar dev …`.
    ///
    /// # Panics
    /// If it fails.
    #[track_caller]
    pub fn dev(&self, args: &[&str]) -> String {
        let mut command = Command::new(&self.pulsar);
        // The file system must belong to root, also if the tests run under sudo.
        command
            .arg("dev")
            .args(args)
            .arg("--dir")
            .arg(&self.dir)
            .env_remove("SUDO_UID");

        match run(command, COMMAND_TIME) {
            Ok(output) if output.code == 0 => output.text,
            Ok(output) => {
                panic!(
                    "pulsar dev {}: exit {}\n{}{}\n{}",
                    args.join(" "),
                    output.code,
                    output.text,
                    output.errors,
                    self.logs()
                )
            }
            Err(error) => panic!("{error}\n{}", self.logs()),
        }
    }

    /// Runs `pulsar …` for a node.
    pub fn pulsar(&self, node: usize, args: &[&str]) -> io::Result<Output> {
        let mut command = Command::new(&self.pulsar);
        command.arg("--config").arg(self.config(node)).args(args);
        run(command, COMMAND_TIME)
    }

    /// The status that a node reports. `None` if it does not reply.
    #[must_use]
    pub fn status(&self, node: usize) -> Option<serde_json::Value> {
        let output = self.pulsar(node, &["status", "--json"]).ok()?;
        serde_json::from_str(&output.text).ok()
    }

    /// Sends a request without arguments to a node's control socket. `None` unless the answer of
    /// the same name comes in time.
    pub(crate) fn ask(
        &self,
        node: usize,
        request: &str,
        time: Duration,
    ) -> Option<serde_json::Value> {
        let path = self.config(node).with_file_name("control.sock");
        let mut socket = UnixStream::connect(path).ok()?;
        socket.set_read_timeout(Some(time)).ok()?;
        let message = serde_json::json!({ "schema_version": 1, "request": request });
        socket.write_all(format!("{message}\n").as_bytes()).ok()?;

        let mut line = String::new();
        BufReader::new(socket).read_line(&mut line).ok()?;
        let mut reply: serde_json::Value = serde_json::from_str(&line).ok()?;
        Some(reply.get_mut("answer")?.get_mut(request)?.take())
    }

    /// Waits until a node's status is `good`.
    ///
    /// # Panics
    /// If that takes too long. The message shows the last status.
    #[track_caller]
    pub fn wait_status(
        &self,
        node: usize,
        what: &str,
        time: Duration,
        good: impl Fn(&serde_json::Value) -> bool,
    ) {
        let begun = clock();
        loop {
            // The socket spares a process, but only the command describes a silent daemon.
            let status = self
                .ask(node, "status", STATUS_TIME_MAX)
                .or_else(|| self.status(node));
            if status.as_ref().is_some_and(&good) {
                return;
            }

            if clock() > begun + time {
                let shown = status
                    .map(|s| format!("{s:#}"))
                    .unwrap_or_else(|| "no answer".into());
                panic!(
                    "{LATE}n{node} does not report '{what}' within {time:?}; its status:\n{shown}\n{}",
                    self.logs()
                );
            }

            pause(begun);
        }
    }

    /// Waits until every node is up, every copy is in sync, and the data is safe.
    #[track_caller]
    pub fn wait_healthy(&self) {
        self.wait_healthy_within(HEAL_TIME);
    }

    /// Like `wait_healthy`, with another time limit.
    #[track_caller]
    pub fn wait_healthy_within(&self, time: Duration) {
        self.wait_whole("all is well", false, time);
    }

    /// Like `wait_healthy`, for tests that have destroyed all copies of a block.
    #[track_caller]
    pub fn wait_in_sync(&self) {
        self.wait_whole("all copies are in sync", true, HEAL_TIME);
    }

    #[track_caller]
    fn wait_whole(&self, what: &str, accepts_loss: bool, time: Duration) {
        for node in 1..=self.nodes {
            self.wait_status(node, what, time, |s| {
                (s["data_safe"]["level"] == "ok"
                    || accepts_loss && s["problems"][0]["code"] == "blocks_lost")
                    && accepts_writes(s)
                    && s["current"] == true
                    && s["nodes"]
                        .as_array()
                        .is_some_and(|n| n.iter().all(|n| n["up"] == true))
                    && s["mirrors"].as_array().into_iter().flatten().all(|m| {
                        m["copies"]
                            .as_array()
                            .into_iter()
                            .flatten()
                            .all(|c| c["state"] == "in_sync")
                    })
            });
        }
    }

    /// Keeps a node's changes unwritten until a program syncs them, or another node wants them. The
    /// hold ends when the result is dropped. Only a daemon with debug assertions obeys.
    #[must_use]
    pub fn hold_write_behind(&self, node: usize) -> Hold {
        let switch = self.dir.join(format!("state/n{node}/control.hold"));
        fs::write(&switch, "").expect("the node has a directory");
        Hold { switch }
    }

    /// Kills daemons, all at the same time.
    #[track_caller]
    pub fn kill(&self, nodes: &[usize]) {
        self.verb("kill", nodes);
    }

    /// Starts daemons, and mounts the file system again.
    #[track_caller]
    pub fn start(&self, nodes: &[usize]) {
        self.verb("start", nodes);
    }

    /// Stops daemons cleanly.
    #[track_caller]
    pub fn stop(&self, nodes: &[usize]) {
        self.verb("stop", nodes);
    }

    /// Runs a command of `pulsar dev` for some nodes.
    #[track_caller]
    pub fn verb(&self, verb: &str, nodes: &[usize]) {
        let nodes: Vec<String> = nodes.iter().map(ToString::to_string).collect();
        let mut args = vec![verb];
        args.extend(nodes.iter().map(String::as_str));
        self.dev(&args);
    }

    /// Checks the disks of the stopped cluster.
    ///
    /// # Panics
    /// If there is damage.
    #[track_caller]
    pub fn fsck_stopped(&self) {
        self.fsck_devices(&Vec::from_iter((1..=self.nodes).map(|n| self.disk(n))));
    }

    /// Like `fsck_stopped`, for a cluster that has got further devices.
    #[track_caller]
    pub fn fsck_devices(&self, devices: &[PathBuf]) {
        let mut command = Command::new(&self.pulsar);
        command.arg0("fsck.pulsarfs").arg("-n").args(devices);
        let output = run(command, COMMAND_TIME).expect("fsck.pulsarfs runs");
        assert_eq!(
            output.code, 0,
            "fsck finds:\n{}{}",
            output.text, output.errors
        );
    }

    /// Checks the running file system.
    ///
    /// # Panics
    /// If there is damage.
    #[track_caller]
    pub fn fsck(&self, node: usize) {
        let output = self
            .pulsar(node, &["fsck", "dev"])
            .expect("pulsar fsck runs");
        assert_eq!(
            output.code, 0,
            "fsck finds:\n{}{}",
            output.text, output.errors
        );
    }

    /// The last lines of the daemons' logs.
    #[must_use]
    pub fn logs(&self) -> String {
        let mut out = String::new();
        for node in 1..=self.nodes {
            let path = self.dir.join(format!("state/n{node}/data/pulsard.log"));
            let text = fs::read(&path).unwrap_or_default();
            let text = String::from_utf8_lossy(&text);
            let lines: Vec<&str> = text.lines().collect();
            let last = &lines[lines.len().saturating_sub(15)..];
            out.push_str(&format!("--- n{node}:\n{}\n", last.join("\n")));
        }
        out
    }

    /// The process ids from the directory that still belong to the cluster's daemons.
    #[must_use]
    pub fn daemons(&self) -> Vec<i32> {
        fn pid_files(dir: &Path, found: &mut Vec<PathBuf>) {
            for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
                if entry.file_type().is_ok_and(|t| t.is_dir()) {
                    pid_files(&entry.path(), found);
                } else if entry.path().extension().is_some_and(|e| e == "pid") {
                    found.push(entry.path());
                }
            }
        }

        let mut files = Vec::new();
        pid_files(&self.dir.join("state"), &mut files);
        let ours = self.dir.to_string_lossy().into_owned();
        // A daemon has one such file in its state directory, and one beside its socket.
        let pids: BTreeSet<i32> = files
            .iter()
            .filter_map(|f| {
                fs::read_to_string(f)
                    .ok()?
                    .split_whitespace()
                    .next()?
                    .parse::<i32>()
                    .ok()
            })
            .filter(|pid| {
                fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|c| c.contains(&ours))
            })
            .collect();
        Vec::from_iter(pids)
    }
}

/// See [`RealCluster::hold_write_behind`].
pub struct Hold {
    switch: PathBuf,
}

impl Drop for Hold {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.switch);
    }
}

/// Hours of work scatter the files of the disks, and the host then needs minutes to remove them.
fn removal_time_max(dir: &Path) -> Duration {
    let created = fs::metadata(dir).and_then(|facts| facts.created());
    let age = created.ok().and_then(|time| time.elapsed().ok());
    Duration::from_secs(60).max(age.unwrap_or_default() / 10)
}

impl Drop for RealCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!(
                "the logs of the cluster are in {}",
                keep_logs(&self.dir).display()
            );
        }

        crate::problem_events::print(&self.dir, self.nodes);
        let daemons = self.daemons();
        let mut command = Command::new(&self.pulsar);
        command.args(["dev", "down", "--dir"]).arg(&self.dir);
        let failure = match run(command, removal_time_max(&self.dir)) {
            Ok(output) if output.code == 0 => None,
            Ok(output) => Some(output.errors),
            Err(error) => Some(error.to_string()),
        };
        if failure.is_some() {
            for mount in self.mounts() {
                // Use force, because the kernel would wait for a reply of a frozen daemon.
                let _ = nix::mount::umount2(
                    &mount,
                    nix::mount::MntFlags::MNT_FORCE | nix::mount::MntFlags::MNT_DETACH,
                );
            }
            for pid in daemons {
                let _ = nix::sys::signal::kill(
                    nix::unistd::Pid::from_raw(pid),
                    nix::sys::signal::Signal::SIGKILL,
                );
            }
        }

        let mounted = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
        let ours = format!("{}/", self.dir.display());
        if !mounted
            .lines()
            .any(|l| l.split(' ').nth(1).is_some_and(|d| d.starts_with(&ours)))
        {
            let _ = fs::remove_dir_all(&self.dir);
        }

        // After a successful test, nothing may be left behind.
        if !std::thread::panicking() {
            assert_eq!(failure, None, "'pulsar dev down' failed");
            assert!(
                !mounted.contains(&ours),
                "'pulsar dev down' left mounts behind"
            );
        }
    }
}

/// Whether a status says that the cluster accepts writes. A loss may have blocked some programs,
/// such as the test itself.
fn accepts_writes(status: &serde_json::Value) -> bool {
    let answer = &status["writes_accepted"];
    answer["level"] == "ok"
        || answer["text"]
            .as_str()
            .is_some_and(|text| text.contains("barred program"))
}

/// The directory in which tests create their clusters.
#[must_use]
pub fn base() -> PathBuf {
    std::env::var_os("PULSAR_TEST_DIR").map_or_else(|| PathBuf::from("/var/tmp"), PathBuf::from)
}

/// The directory in which failed tests leave their logs.
#[must_use]
pub fn logs() -> PathBuf {
    std::env::var_os("PULSAR_TEST_LOGS").map_or_else(|| base().join("pulsar-logs"), PathBuf::from)
}

/// Copies the log of each node of a cluster into a directory below [`logs`], and returns that
/// directory. The logs include the events.
pub fn keep_logs(cluster: &Path) -> PathBuf {
    let kept = logs().join(cluster.file_name().unwrap_or_default());
    let _ = fs::create_dir_all(&kept);
    for node in fs::read_dir(cluster.join("state"))
        .into_iter()
        .flatten()
        .flatten()
    {
        let _ = fs::copy(
            node.path().join("data/pulsard.log"),
            kept.join(node.file_name()).with_extension("log"),
        );
    }

    kept
}

/// The path of the `pulsar` program under test.
#[must_use]
pub fn pulsar() -> PathBuf {
    std::env::var_os("PULSAR_BIN").map_or_else(|| program("pulsar"), PathBuf::from)
}

/// The path of a program in `$PULSAR_PROGRAMS`, or of one that was built together with this one.
pub(crate) fn program(name: &str) -> PathBuf {
    if let Some(programs) = std::env::var_os("PULSAR_PROGRAMS") {
        return Path::new(&programs).join(name);
    }

    let exe = std::env::current_exe().expect("this program's path");
    let found = exe
        .ancestors()
        .skip(1)
        .take(2)
        .map(|d| d.join(name))
        .find(|p| p.exists());
    found.unwrap_or_else(|| {
        panic!("the program '{name}' is not built: cargo build --release --bin {name}")
    })
}
