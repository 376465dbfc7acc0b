//! Commands, further nodes and a load, for tests that change a cluster.

use harness::LATE;
use harness::cluster::{Output, RealCluster, clock, pause, run, sh, within};
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

/// The time limit for copying the small amount of data here.
pub(crate) const SOON: Duration = Duration::from_secs(90);

/// Waits until a condition holds.
#[track_caller]
pub(crate) fn soon(what: &str, mut holds: impl FnMut() -> bool) {
    let begun = clock();
    while !holds() {
        assert!(clock() < begun + SOON, "{LATE}never: {what}");
        pause(begun);
    }
}

/// Runs `pulsar …` on a node. The command must succeed.
#[track_caller]
pub(crate) fn pulsar(cluster: &RealCluster, node: usize, args: &[&str]) -> String {
    let output = cluster.pulsar(node, args).unwrap_or_else(|e| panic!("{e}"));
    assert_eq!(
        output.code,
        0,
        "pulsar {args:?}:\n{}{}\n{}",
        output.text,
        output.errors,
        cluster.logs()
    );
    output.text
}

/// Runs `pulsar …` on a node. The command must be refused with a message that contains `why`.
#[track_caller]
pub(crate) fn refused(cluster: &RealCluster, node: usize, args: &[&str], why: &str) {
    let output = cluster.pulsar(node, args).unwrap_or_else(|e| panic!("{e}"));
    assert!(
        output.code != 0 && output.errors.contains(why),
        "pulsar {args:?}: {}\n{}{}",
        output.code,
        output.text,
        output.errors
    );
}

/// Runs `pulsar …` on a terminal of a node, and types an answer. Returns all that it has printed.
#[track_caller]
pub(crate) fn on_terminal(cluster: &RealCluster, node: usize, line: &str, typed: &str) -> String {
    let program = cluster.program().display();
    let command = format!("stty cols 2000; {program} --config state/n{node}/pulsar.toml {line}");
    sh(
        cluster.dir(),
        &format!("echo {typed} | script -qc '{command}' /dev/null"),
    )
}

/// A node that was added with the ordinary commands. Dropping it stops the node.
pub(crate) struct Joined {
    pub(crate) pulsar: PathBuf,
    pub(crate) config: PathBuf,
    pub(crate) mount: PathBuf,
}

impl Joined {
    /// Creates a node with a token of node `by`, and mounts the file system on it.
    #[track_caller]
    pub(crate) fn new(cluster: &RealCluster, by: usize, name: &str, listen: &str) -> Joined {
        let token = pulsar(cluster, by, &["token"]);
        let (node, output) = Joined::with(cluster, &token, name, listen);
        assert_eq!(output.code, 0, "{}{}", output.text, output.errors);
        node.run(&["mount", "dev", &node.mount.display().to_string()]);
        node
    }

    /// Tries to create a node with a token and a disk.
    pub(crate) fn with(
        cluster: &RealCluster,
        token: &str,
        name: &str,
        listen: &str,
    ) -> (Joined, Output) {
        Joined::make(cluster, token, name, listen, Some("1G"))
    }

    /// Like `with`, with a disk of this size or without one.
    pub(crate) fn make(
        cluster: &RealCluster,
        token: &str,
        name: &str,
        listen: &str,
        disk: Option<&str>,
    ) -> (Joined, Output) {
        // The cluster searches this directory for running daemons when the test ends.
        let dir = cluster.dir().join(format!("state/joined-{name}"));
        let config = dir.join("pulsar.toml");
        let mount = dir.join("mnt");
        fs::create_dir_all(&mount).expect("a directory for the node");

        let node = Joined {
            pulsar: cluster.program().to_path_buf(),
            config,
            mount,
        };
        let at = |name: &str| dir.join(name).display().to_string();
        let disk: Vec<String> = disk
            .into_iter()
            .flat_map(|size| ["--disk".into(), format!("{}:{size}", at("disk.img"))])
            .collect();
        let state = at("data");
        let control = at("control.sock");
        let mut args = vec![
            "join",
            token.trim(),
            "--name",
            name,
            "--listen",
            listen,
            "--state-dir",
            &state,
            "--control",
            &control,
            "--start",
        ];

        args.extend(disk.iter().map(String::as_str));
        let output = node.try_run(&args);
        (node, output)
    }

    pub(crate) fn try_run(&self, args: &[&str]) -> Output {
        let mut command = std::process::Command::new(&self.pulsar);
        command.arg("--config").arg(&self.config).args(args);
        run(command, SOON).unwrap_or_else(|e| panic!("{e}"))
    }

    #[track_caller]
    pub(crate) fn run(&self, args: &[&str]) -> String {
        let output = self.try_run(args);
        assert_eq!(
            output.code, 0,
            "pulsar {args:?}:\n{}{}",
            output.text, output.errors
        );
        output.text
    }
}

impl Drop for Joined {
    fn drop(&mut self) {
        let _ = nix::mount::umount2(&self.mount, nix::mount::MntFlags::MNT_DETACH);
        self.try_run(&["stop"]);
    }
}

/// Writes numbered files until it is stopped, and makes each of them durable.
pub(crate) struct Load {
    end: Arc<AtomicBool>,
    thread: JoinHandle<u32>,
}

impl Load {
    pub(crate) fn start(dir: PathBuf) -> Load {
        Load::with_pauses(dir, Duration::ZERO)
    }

    /// Like `start`, with a pause after each file. That suits a test that mostly waits.
    pub(crate) fn with_pauses(dir: PathBuf, pause: Duration) -> Load {
        let end = Arc::new(AtomicBool::new(false));
        let stop = end.clone();
        let thread = std::thread::spawn(move || {
            fs::create_dir(&dir).expect("a directory for the files");
            let mut files = 0;
            while files == 0 || !stop.load(Ordering::Relaxed) {
                let file = fs::File::create(dir.join(files.to_string())).expect("a new file");
                std::io::Write::write_all(&mut &file, &content(files)).expect("written");
                file.sync_all().expect("durable");
                files += 1;
                std::thread::sleep(pause);
            }
            files
        });
        Load { end, thread }
    }

    /// Stops the load. Returns the number of files that it wrote.
    pub(crate) fn stop(self) -> u32 {
        self.end.store(true, Ordering::Relaxed);
        within(SOON, "the load's last file", move || {
            self.thread.join().expect("the load succeeds")
        })
    }
}

pub(crate) fn content(file: u32) -> Vec<u8> {
    file.to_le_bytes().repeat(5000)
}

/// Checks that all files of a load are there.
#[track_caller]
pub(crate) fn check(dir: PathBuf, files: u32) {
    assert!(files > 0, "the load wrote nothing");
    within(SOON, "reading all files", move || {
        for file in 0..files {
            let found = fs::read(dir.join(file.to_string()))
                .unwrap_or_else(|e| panic!("file {file} of {files}: {e}"));
            assert!(found == content(file), "file {file} of {files} differs");
        }
    });
}

#[track_caller]
pub(crate) fn wait_whole(cluster: &RealCluster, node: usize, nodes: usize) {
    cluster.wait_status(node, "all data has all its copies", SOON, |status| {
        let copies = |mirror: &serde_json::Value| {
            let copies = mirror["copies"].as_array().cloned().unwrap_or_default();
            status["filesystems"][0]["copies"] == copies.len()
                && copies
                    .iter()
                    .all(|copy| copy["state"] == "in_sync" && copy["reachable"] == true)
        };
        status["data_safe"]["level"] == "ok"
            && status["can_lose_node"]["level"] == "ok"
            && status["nodes"]
                .as_array()
                .is_some_and(|n| n.len() == nodes && n.iter().all(|n| n["up"] == true))
            && status["mirrors"]
                .as_array()
                .is_some_and(|mirrors| mirrors.iter().all(copies))
    });
}

/// The address at which a node listens.
pub(crate) fn address(cluster: &RealCluster, by: usize, name: &str) -> String {
    let status = cluster.status(by).expect("a status");
    let nodes = status["nodes"].as_array().expect("nodes").iter();
    nodes
        .filter(|n| n["name"] == name)
        .filter_map(|n| n["addr"].as_str())
        .next()
        .expect("its address")
        .to_owned()
}

/// An address at which no process listens.
pub(crate) fn free_address() -> String {
    // Outgoing connections never take these ports.
    let port = || 10_000 + RandomState::new().hash_one(()) % 22_000;
    let is_free = |address: &String| {
        std::net::UdpSocket::bind(address).is_ok() && std::net::TcpListener::bind(address).is_ok()
    };
    std::iter::repeat_with(|| format!("127.0.0.1:{}", port()))
        .find(is_free)
        .expect("the search is endless")
}

pub(crate) const LONG: Duration = Duration::from_secs(120);
/// Runs shell commands at the same time. Fails if any of them does.
pub(crate) fn together(what: Vec<(PathBuf, String)>) {
    let threads: Vec<_> = what
        .into_iter()
        .map(|(dir, line)| std::thread::spawn(move || sh(&dir, &line)))
        .collect();
    for thread in threads {
        thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    }
}

pub(crate) fn write_synced(path: &Path, bytes: &[u8]) {
    let mut file = File::create(path).expect("the file can be created");
    file.write_all(bytes).expect("the file can be written");
    file.sync_all().expect("the file can be synced");
}

/// The events of all nodes that contain a word.
pub(crate) fn events_with(cluster: &RealCluster, word: &str) -> Vec<String> {
    let events = (1..=3).map(|n| {
        cluster
            .pulsar(n, &["events"])
            .expect("pulsar events runs")
            .text
            .to_lowercase()
    });
    events
        .flat_map(|e| {
            e.lines()
                .filter(|l| l.contains(word))
                .map(str::to_owned)
                .collect::<Vec<_>>()
        })
        .collect()
}

/// Like `events_with`, but waits until there are some, because nodes collect reports of damage for
/// a moment.
#[track_caller]
pub(crate) fn wait_events(cluster: &RealCluster, word: &str) -> Vec<String> {
    let begun = clock();
    loop {
        let events = events_with(cluster, word);
        if !events.is_empty() {
            return events;
        }
        assert!(
            clock() < begun + LONG,
            "{LATE}no event says '{word}'\n{}",
            cluster.logs()
        );
        pause(begun);
    }
}

/// Gives the first node a mount on `second` with a cache of its own.
pub(crate) fn mount_separately(cluster: &RealCluster) {
    let second = cluster.dir().join("second").display().to_string();
    pulsar(cluster, 1, &["mount", "dev", &second, "-o", "nosharecache"]);
    sh(cluster.dir(), "test ! n1 -ef second");
}
