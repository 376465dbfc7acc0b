//! The setting `events`: its switch, the changes that no program of a node makes, and its costs.

use crate::common::*;
use harness::LATE;
use harness::cluster::{Options, RealCluster, clock, sh};
use harness::costs::Counts;
use nix::sys::signal::{Signal, kill};
use nix::time::ClockId;
use nix::unistd::Pid;
use std::fs::{self, File, Permissions};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

const MIB: u64 = 1 << 20;

/// An `inotifywait` on a tree. It prints lines such as `CREATE name`.
struct Monitor {
    child: Child,
    lines: mpsc::Receiver<String>,
}

impl Monitor {
    fn start(dir: &Path) -> Monitor {
        let (output, input) = std::io::pipe().expect("a pipe");
        let child = Command::new("inotifywait")
            .args(["--monitor", "--recursive", "--format", "%e %f"])
            .args(["--event", "create,delete,move,modify,attrib,close_write"])
            .arg(dir)
            .stdin(Stdio::null())
            .stdout(input.try_clone().expect("a descriptor"))
            .stderr(input)
            .spawn()
            .expect("inotify-tools is installed");

        let (sender, lines) = mpsc::channel();
        thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                let _ = sender.send(line.replace(",CLOSE ", " "));
            }
        });
        // A large tree takes minutes.
        while lines.recv_timeout(10 * SOON).expect("the watches") != "Watches established." {}
        Monitor { child, lines }
    }

    /// Waits for a line, and returns those before it.
    #[track_caller]
    fn until(&self, last: &str) -> Vec<String> {
        let mut before = Vec::new();
        loop {
            match self.lines.recv_timeout(SOON) {
                Ok(line) if line == last => return before,
                Ok(line) => before.push(line),
                Err(_) => panic!("{LATE}no '{last}' after {before:?}"),
            }
        }
    }

    /// Waits for these lines in any order.
    #[track_caller]
    fn expect(&self, wanted: &[&str]) {
        let mut seen = Vec::new();
        for line in wanted {
            if !seen.iter().any(|old| old == line) {
                seen.extend(self.until(line));
            }
        }
    }

    /// Keeps the watches, but reads no more events.
    fn freeze(&self) {
        kill(Pid::from_raw(self.child.id() as i32), Signal::SIGSTOP).expect("it runs");
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn set(cluster: &RealCluster, setting: &str) {
    pulsar(cluster, 3, &["fs", "set", "dev", setting]);
}

fn with_events() -> RealCluster {
    let cluster = RealCluster::up(&Options::default());
    set(&cluster, "events=on");
    cluster
}

fn messages(cluster: &RealCluster) -> u64 {
    Counts::read(cluster).meter("events", "send a message")
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_setting_switches_running_mounts() {
    let cluster = RealCluster::up(&Options::default());
    let monitor = Monitor::start(&cluster.mount(2));
    let listed = || pulsar(&cluster, 2, &["fs", "list", "--json"]);
    refused(&cluster, 1, &["fs", "set", "dev", "events=1"], "events=off");
    pulsar(&cluster, 1, &["fs", "set", "dev", "events=on", "--dry-run"]);

    let mut sent = 0;
    for name in ["first", "second"] {
        sh(&cluster.mount(1), "echo a >unseen; sync unseen; rm unseen");
        assert!(listed().contains("\"events\": false"));
        assert_eq!(messages(&cluster), sent, "the setting is off");

        set(&cluster, "events=on");
        fs::create_dir(cluster.mount(1).join(name)).unwrap();
        assert_eq!(monitor.until(&format!("CREATE,ISDIR {name}")), [""; 0]);
        assert!(listed().contains("\"events\": true"));
        assert!(pulsar(&cluster, 2, &["fs", "list"]).contains("EVENTS"));

        set(&cluster, "events=off");
        assert!(messages(&cluster) > sent);
        sent = messages(&cluster);
    }
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn restores_raise_events_on_all_nodes() {
    let cluster = RealCluster::up(&Options::default());
    sh(&cluster.mount(1), "echo old | tee gone written mode");
    pulsar(&cluster, 1, &["snapshot", "create", "dev", "old"]);
    let changes = "rm gone; echo newer | tee written extra; chmod 700 mode";
    sh(&cluster.mount(1), changes);
    set(&cluster, "events=on");

    let monitors = [1, 2].map(|node| Monitor::start(&cluster.mount(node)));
    pulsar(&cluster, 1, &["snapshot", "restore", "dev", "old"]);
    for monitor in monitors {
        monitor.expect(&[
            "CREATE gone",
            "CLOSE_WRITE gone",
            "MODIFY written",
            "CLOSE_WRITE written",
            "ATTRIB mode",
            "DELETE extra",
        ]);
    }
}

#[test]
#[ignore = "long: a further case"]
fn a_replica_raises_events() {
    let cluster = with_events();
    let source = cluster.dir().join("source");
    let target = cluster.mount(1).display().to_string();
    fs::create_dir(&source).unwrap();
    pulsar(&cluster, 1, &["mkfs", "source", "--copies", "1"]);
    pulsar(&cluster, 1, &["mount", "source", source.to_str().unwrap()]);
    sh(&source, "echo old | tee gone written");
    pulsar(&cluster, 1, &["replicate", "add", "source", &target]);
    pulsar(&cluster, 1, &["replicate", "run"]);
    sh(&cluster.mount(2), "touch file 2>&1 | grep Read-only");

    let monitors = [1, 2].map(|node| Monitor::start(&cluster.mount(node)));
    sh(&source, "rm gone; echo new | tee -a written made");
    sh(cluster.dir(), "umount source");
    pulsar(&cluster, 1, &["replicate", "run"]);
    for monitor in monitors {
        monitor.expect(&["DELETE gone", "MOVED_TO made", "CLOSE_WRITE written"]);
    }
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn separate_mounts_report_each_change_once() {
    let cluster = with_events();
    sh(cluster.dir(), "mkdir second");
    mount_separately(&cluster);
    let mounts = ["n1", "second"].map(|name| cluster.dir().join(name));
    let monitors = mounts.each_ref().map(|mount| Monitor::start(mount));

    // An echo of a mount's own change would come before that of the other one's next change.
    for (turn, mount) in mounts.iter().cycle().take(4).enumerate() {
        sh(mount, &format!("echo a >{turn}"));
        for monitor in &monitors {
            let before = monitor.until(&format!("CLOSE_WRITE {turn}"));
            assert_eq!(before, [format!("CREATE {turn}"), format!("MODIFY {turn}")]);
        }
    }
    drop(monitors);
    sh(cluster.dir(), "umount -l second");
}

/// Changes a file's mode so often. These records never merge, and the file takes no more memory.
fn flood(path: &Path, changes: u32) {
    let file = File::create(path).unwrap();
    for change in 0..changes {
        let mode = Permissions::from_mode(0o600 + change % 2);
        file.set_permissions(mode).unwrap();
    }
}

#[test]
#[ignore = "long: a further case"]
fn a_flood_leaves_the_memory_level() {
    const CHANGES: u32 = 100_000;
    const GROWTH_BYTES_MAX: u64 = 24 * MIB;
    let cluster = with_events();
    sh(&cluster.mount(1), "mkdir watched");
    let monitor = Monitor::start(&cluster.mount(2).join("watched"));
    monitor.freeze();
    // With this name, the records of one flood are larger than the limit on the growth.
    let file = cluster.mount(1).join("watched").join("n".repeat(255));
    flood(&file, 1);

    let heap_of = |node| cluster.status(node).expect("a status")["heap_bytes"].as_u64();
    let heaps = || [1, 2, 3].map(|node| heap_of(node).expect("the heap"));
    let before = heaps();
    let counted = Counts::read(&cluster);
    flood(&file, CHANGES);
    let after = heaps();
    let counts = Counts::read(&cluster).since(&counted);

    let sent = counts.meter("events", "send a message");
    let given_up = counts.meter("tokens", "give up a token");
    println!("heaps from {before:?} to {after:?}, {sent} messages, {given_up} tokens");
    for (before, after) in before.into_iter().zip(after) {
        assert!(after < before + GROWTH_BYTES_MAX);
    }
    assert!(given_up < 20, "the writer has waited for the watcher");
}

/// The open descriptor keeps the file in the watcher's kernel, so its echoes need the token.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn an_appender_rarely_loses_its_token() {
    const LINES: u64 = 1000;
    let cluster = with_events();
    sh(&cluster.mount(1), "touch log");
    let _reader = File::open(cluster.mount(2).join("log")).unwrap();
    let monitor = Monitor::start(&cluster.mount(2));

    let counted = Counts::read(&cluster);
    let appends = format!("for line in $(seq {LINES}); do echo $line >>log; done");
    sh(&cluster.mount(1), &appends);
    let counts = Counts::read(&cluster).since(&counted);
    let given_up = counts.meter("tokens", "give up a token");
    println!("{given_up} tokens for {LINES} lines");
    assert!(given_up < LINES / 4, "{given_up} tokens");

    // A rename raises all events that still wait.
    sh(&cluster.mount(1), "mv log old");
    let events = monitor.until("MOVED_TO old");
    assert!(events.contains(&"CLOSE_WRITE log".to_owned()), "{events:?}");
}

#[test]
#[ignore = "long: measures times, alone"]
fn events_follow_their_changes_soon() {
    const CHANGES: usize = 1000;
    let cluster = with_events();
    let monitor = Monitor::start(&cluster.mount(2));

    let mut delays = Vec::new();
    for change in 0..CHANGES {
        thread::sleep(Duration::from_millis(20));
        fs::write(cluster.mount(1).join(change.to_string()), "a").unwrap();
        let closed = clock();
        monitor.until(&format!("CLOSE_WRITE {change}"));
        delays.push(clock() - closed);
    }

    delays.sort();
    let median = delays[CHANGES / 2];
    let longest = delays[CHANGES - 1];
    println!("median {median:?}, longest {longest:?}");
    assert!(median <= Duration::from_millis(20), "{LATE}{median:?}");
    assert!(longest <= Duration::from_millis(250), "{LATE}{longest:?}");
}

/// The processor time that this thread and the first daemon need for some small files.
fn cost_of_files(cluster: &RealCluster, dir: &Path) -> Duration {
    let pid = sh(
        cluster.dir(),
        "awk '{print $1; exit}' state/n1/data/pulsard.pid",
    );
    let daemon = Pid::from_raw(pid.trim().parse().unwrap());
    let clocks = [
        ClockId::pid_cpu_clock_id(daemon).unwrap(),
        ClockId::CLOCK_THREAD_CPUTIME_ID,
    ];
    let used = || -> Duration {
        clocks
            .iter()
            .map(|id| Duration::from(id.now().unwrap()))
            .sum()
    };

    let before = used();
    for file in 0..2000 {
        fs::write(dir.join(file.to_string()), [1; 1000]).unwrap();
    }
    File::open(dir).unwrap().sync_all().unwrap();
    used() - before
}

/// A writer's rate with the setting on, as a share of that without. It is the median of some pairs,
/// each of which fills two directories of this one.
fn share_of_rate(cluster: &RealCluster, parent: &Path) -> f64 {
    const PAIRS: usize = 9;
    let mut shares = Vec::new();
    for pair in 0..PAIRS {
        set(cluster, "events=off");
        let off = cost_of_files(cluster, &parent.join((2 * pair).to_string()));
        set(cluster, "events=on");
        let on = cost_of_files(cluster, &parent.join((2 * pair + 1).to_string()));
        shares.push(off.div_duration_f64(on));
    }
    shares.sort_by(f64::total_cmp);
    println!("shares of the rate: {shares:.2?}");
    shares[PAIRS / 2]
}

#[test]
#[ignore = "long: measures processor time, alone"]
fn events_cost_a_writer_little() {
    let cluster = RealCluster::up(&Options::default());
    let tree = cluster.mount(2);
    for dir in 0..50_000 {
        fs::create_dir_all(tree.join(format!("{}/{}", dir / 500, dir % 500))).unwrap();
    }
    sh(&tree, "sync .");

    let unwatched = share_of_rate(&cluster, &cluster.mount(1).join("0"));
    let monitor = Monitor::start(&tree);
    let watched = share_of_rate(&cluster, &cluster.mount(1).join("1"));
    monitor.until("CLOSE_WRITE 1999");
    assert!(unwatched >= 0.9, "{LATE}without a watcher: {unwatched:.2}");
    assert!(watched >= 0.8, "{LATE}beside a watcher: {watched:.2}");
}
