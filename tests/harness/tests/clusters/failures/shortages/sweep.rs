//! The sweep. A node with a writer, a lock, a service and an exclusive volume suffers a shortage
//! that a seed chooses, perhaps during a restart or a failover.
//!
//! `PULSAR_SHORTAGE_FIRST` and `PULSAR_SHORTAGE_SEEDS` choose the seeds of the long run.

use super::Site;
use crate::common::{Load, SOON, check, pulsar, soon};
use crate::workloads::services::{add, on};
use crate::workloads::volumes::docker;
use cluster::prng::Prng;
use harness::cluster::{RealCluster, sh};
use harness::shortage::{Pattern, Resource};
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use serde_json::{Value, json};
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

/// The node that suffers.
const SICK: usize = 1;
/// The node that wants the lock, the service and the volume too.
const RIVAL: usize = 2;
/// The node that reads the results.
const JUDGE: usize = 3;

/// Longer than the driver's pause between two looks at its volumes.
const SHORTAGE_TIME: Duration = Duration::from_secs(6);
/// In this time, each program that still runs writes several times.
const WATCH_TIME: Duration = Duration::from_secs(1);
/// The message of each failure that shows two owners.
const TWO_OWNERS: &str = "two owners";

/// The worker is no child of the supervisor, so only the kill of its control group ends it. Its
/// file lies outside Pulsar, where no fence hides its writes.
const SERVICE: &str = "while :; do echo $PULSAR_TERM >>TERMS; sleep 0.1; done & wait";
/// Lists each file that is durable. A new session escapes the block that follows a loss.
const WRITER: &str = r#"
for n in $(seq 9999); do
    setsid -w sh -c "echo $n >n1/own/$n && sync n1/own/$n" && echo $n >>acknowledged
    sleep 0.1
done"#;
/// Writes two lines under the lock. `$1` is the mount.
const LOCKER: &str = r#"
turn="echo begin $1 >>$1/turns && sync $1/turns && sleep 0.2 && echo end $1 >>$1/turns"
while :; do setsid -w flock $1/lock sh -c "$turn"; sleep 0.1; done"#;
/// Uses the volume `$1` as a container does.
const CONTAINER: &str = r#"
exec unshare -m --propagation slave sh -c \
    "mount --bind $1 inside && while :; do echo n1 >>inside/log; sleep 0.1; done""#;

/// What else happens to the sick node during its shortage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    Nothing,
    SupervisorDies,
    Restart,
    Crash,
    /// The daemon stands still until the service has failed over.
    Stall,
}

#[derive(Clone, Copy, Debug)]
struct Scenario {
    resource: Resource,
    pattern: Pattern,
    event: Event,
}

impl Scenario {
    /// Any fifteen seeds in a row give each resource each event.
    fn of(seed: u32) -> Scenario {
        use Event::{Crash, Nothing, Restart, Stall, SupervisorDies};
        let resources = [Resource::Descriptors, Resource::Threads, Resource::Saves];
        let events = [Nothing, SupervisorDies, Restart, Crash, Stall];
        let resource = resources[seed as usize % resources.len()];

        // A node opens far more files than it starts threads or saves its state.
        let calls = if resource == Resource::Descriptors {
            200
        } else {
            8
        };
        let mut random = Prng::new(seed.into());
        let pattern = match random.below(3) {
            0 => Pattern::Once(1 + random.below(calls)),
            1 => Pattern::OneIn(2 + random.below(calls / 4)),
            _ => Pattern::Always,
        };
        Scenario {
            resource,
            pattern,
            event: events[seed as usize % events.len()],
        }
    }

    /// Whether the node may really lose changes that were not durable, or its locks. A node that
    /// cannot save may step back, and the others then take its locks and its service.
    fn may_lose(self) -> bool {
        self.resource == Resource::Saves
            || matches!(self.event, Event::Restart | Event::Crash | Event::Stall)
    }
}

/// A script in a session of its own, in the cluster's directory. Dropping it kills it.
struct Script(Child);

impl Script {
    fn start(cluster: &RealCluster, script: &str, argument: &str) -> Script {
        let mut command = Command::new("setsid");
        command.args(["sh", "-c", script, "sh", argument]);
        command.current_dir(cluster.dir()).stderr(Stdio::null());
        Script(command.spawn().expect("a shell"))
    }
}

impl Drop for Script {
    fn drop(&mut self) {
        let _ = killpg(Pid::from_raw(self.0.id().cast_signed()), Signal::SIGKILL);
        let _ = self.0.wait();
    }
}

/// The control group of the sick node's first supervisor. Dropping it ends whatever a bug has left
/// running there.
struct ServiceGroup(PathBuf);

impl ServiceGroup {
    fn find(cluster: &RealCluster) -> ServiceGroup {
        let file = cluster
            .config(SICK)
            .with_file_name("control.keepers/app.json");
        let traces: Value = serde_json::from_str(&text_of(&file)).expect("the traces");
        ServiceGroup(traces["cgroup"].as_str().expect("a path").into())
    }

    fn supervisor(&self) -> Pid {
        let pid = text_of(&self.0.join("keeper/cgroup.procs"));
        Pid::from_raw(pid.trim().parse().expect("one process"))
    }
}

impl Drop for ServiceGroup {
    fn drop(&mut self) {
        if fs::write(self.0.join("cgroup.kill"), "1").is_ok() {
            sleep(WATCH_TIME);
            let _ = Command::new("find")
                .arg(&self.0)
                .args(["-type", "d", "-delete"])
                .output();
        }
    }
}

fn text_of(file: &Path) -> String {
    fs::read_to_string(file).unwrap_or_default()
}

fn numbers_in(file: &Path) -> Vec<u64> {
    let text = text_of(file);
    Vec::from_iter(text.lines().map(|line| line.parse().expect("a number")))
}

fn take_volume(cluster: &RealCluster, node: usize) -> Result<PathBuf, String> {
    let answer = docker(cluster, node, "Mount", &Value::Null)?;
    Ok(answer["Mountpoint"].as_str().expect("a path").into())
}

/// All programs of a run.
struct Programs {
    scripts: Vec<Script>,
    /// Fails at the first error that the rival's mount returns.
    healthy_load: Load,
    service: ServiceGroup,
    /// The service's term, in one line for each of its writes.
    terms: PathBuf,
}

impl Programs {
    fn start(cluster: &RealCluster) -> Programs {
        let terms = cluster.dir().join("terms");
        sh(
            cluster.dir(),
            "mkdir inside n1/own n1/app; touch n1/lock n1/turns; sync -f n1",
        );
        let options = format!("app --dir {}/app --on n1,n2", cluster.mount(SICK).display());
        let script = SERVICE.replace("TERMS", &terms.to_string_lossy());
        add(cluster, &options, "sh", &script);

        on(cluster, SICK, "docker enable");
        let options = json!({ "size": "8M", "exclusive": "true" });
        docker(cluster, SICK, "Create", &options).expect("a volume");
        let volume = take_volume(cluster, SICK).expect("the volume is free");

        let scripts = vec![
            Script::start(cluster, WRITER, ""),
            Script::start(cluster, LOCKER, "n1"),
            Script::start(cluster, LOCKER, "n2"),
            Script::start(cluster, CONTAINER, &volume.to_string_lossy()),
        ];
        let outputs = [
            terms.clone(),
            cluster.dir().join("acknowledged"),
            volume.join("log"),
        ];
        soon("all programs write", || {
            outputs.iter().all(|file| file.exists())
        });
        Programs {
            scripts,
            healthy_load: Load::start(cluster.mount(RIVAL).join("load")),
            service: ServiceGroup::find(cluster),
            terms,
        }
    }
}

/// Runs a command that the shortage may fail, but not with a panic.
fn attempt(cluster: &RealCluster, args: &[&str]) {
    let output = cluster.pulsar(SICK, args).expect("the command ends");
    assert!(!output.errors.contains("panicked"), "{}", output.errors);
}

fn cause(event: Event, cluster: &RealCluster, programs: &Programs) {
    match event {
        Event::Nothing => {}
        Event::SupervisorDies => {
            kill(programs.service.supervisor(), Signal::SIGKILL).expect("it runs");
        }
        Event::Restart => attempt(cluster, &["restart"]),
        Event::Crash => {
            cluster.verb("crash", &[SICK]);
            attempt(cluster, &["start"]);
        }
        Event::Stall => {
            let terms = || numbers_in(&programs.terms);
            cluster.verb("pause", &[SICK]);
            soon("the service fails over", || {
                terms().last() > terms().first()
            });
            cluster.verb("resume", &[SICK]);
        }
    }
}

/// Returns when the service runs, and no earlier instance has written after a later one.
fn require_one_service(programs: &Programs) {
    let writes = numbers_in(&programs.terms).len();
    soon("the service runs", || {
        numbers_in(&programs.terms).len() > writes
    });
    sleep(WATCH_TIME);
    let mut terms = numbers_in(&programs.terms);
    terms.dedup();
    assert!(terms.is_sorted(), "{TWO_OWNERS} of the service: {terms:?}");
}

/// The rival is refused, or else the sick node's container writes no more.
fn require_one_volume_user(cluster: &RealCluster) {
    if let Ok(volume) = take_volume(cluster, RIVAL) {
        sh(&volume, "echo n2 >log");
        sleep(WATCH_TIME);
        assert_eq!(
            text_of(&volume.join("log")),
            "n2\n",
            "{TWO_OWNERS} of the volume"
        );
    }
}

/// A turn may lack its end, but no other turn may lie within it.
fn require_one_lock_holder(cluster: &RealCluster) {
    let turns = text_of(&cluster.mount(JUDGE).join("turns"));
    let lines = Vec::from_iter(turns.lines());
    assert!(
        lines.contains(&"end n1") && lines.contains(&"end n2"),
        "{turns}"
    );
    for pair in lines.windows(2) {
        if let Some(node) = pair[1].strip_prefix("end ") {
            assert_eq!(pair[0], format!("begin {node}"), "{TWO_OWNERS} of the lock");
        }
    }
}

fn require_acknowledged_files(cluster: &RealCluster) {
    for number in numbers_in(&cluster.dir().join("acknowledged")) {
        let file = cluster.mount(JUDGE).join(format!("own/{number}"));
        assert_eq!(
            text_of(&file),
            format!("{number}\n"),
            "an acknowledged write"
        );
    }
}

fn play(site: &Site, scenario: Scenario) {
    let Site { cluster, shortages } = site;
    let programs = Programs::start(cluster);

    shortages.begin(SICK, scenario.resource, scenario.pattern);
    cause(scenario.event, cluster, &programs);
    sleep(SHORTAGE_TIME);
    shortages.end();
    println!("{scenario:?}: {} calls have failed", shortages.failures());

    if scenario.may_lose() {
        // A daemon that cannot start exits, and systemd would start the next one.
        cluster.dev(&["start"]);
    }
    require_one_service(&programs);
    if scenario.event == Event::Nothing && !scenario.may_lose() {
        let terms = numbers_in(&programs.terms);
        assert_eq!(terms.first(), terms.last(), "the service was restarted");
    }
    require_one_volume_user(cluster);

    let writes = || numbers_in(&cluster.dir().join("acknowledged")).len();
    let before = writes();
    soon("the sick node writes again", || writes() > before);
    drop(programs.scripts);
    check(
        cluster.mount(JUDGE).join("load"),
        programs.healthy_load.stop(),
    );
    require_acknowledged_files(cluster);
    require_one_lock_holder(cluster);
    site.require_no_panic();

    cluster.wait_status(JUDGE, "all is well", SOON, |status| {
        let problems = status["problems"].as_array().expect("a list");
        if scenario.may_lose() && !problems.is_empty() {
            pulsar(cluster, JUDGE, &["losses", "ack", "--yes"]);
        }
        problems.is_empty()
    });
}

const BLIND_FAILOVER: Scenario = Scenario {
    resource: Resource::Descriptors,
    pattern: Pattern::Always,
    event: Event::SupervisorDies,
};

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_blind_daemon_runs_no_service_twice() {
    play(&Site::up(3), BLIND_FAILOVER);
}

#[test]
#[ignore = "long: needs root and /dev/fuse"]
fn a_fence_needs_no_descriptor() {
    let scenario = Scenario {
        event: Event::Stall,
        ..BLIND_FAILOVER
    };
    play(&Site::up(3), scenario);
}

#[test]
#[ignore = "long: needs root and /dev/fuse"]
fn the_sweep_finds_a_false_absence() {
    let site = Site::up(3);
    site.shortages.plant_false_absence();
    let run = AssertUnwindSafe(|| play(&site, BLIND_FAILOVER));
    let panic = catch_unwind(run).expect_err("the sweep misses the planted bug");
    let message = panic.downcast_ref::<String>().expect("a message");
    assert!(message.contains(TWO_OWNERS), "{message}");
}

#[test]
#[ignore = "long: takes ten minutes"]
fn no_shortage_makes_two_owners() {
    let first = harness::size("PULSAR_SHORTAGE_FIRST", 0);
    for seed in first..first + harness::size("PULSAR_SHORTAGE_SEEDS", 15) {
        let scenario = Scenario::of(seed);
        println!("seed {seed}: {scenario:?}");
        play(&Site::up(3), scenario);
    }
}
