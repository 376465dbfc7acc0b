//! `pulsar troupe`, with real programs. The simulator has the rarer orders of events.

use crate::common::*;
use crate::workloads::checkpoints::has_criu;
use crate::workloads::services::{codes, inside, on, with_network};
use crate::workloads::stores::refusal;
use harness::cluster::RealCluster;
use serde_json::Value;
use std::fs;

/// Adds numbers. On the node whose network has the address in the file `liar`, it adds one too
/// many.
const SUM: &str = "
import os, random, subprocess, sys, time, uuid
total, here, factor = 0, os.path.dirname(__file__), int(sys.argv[1])
for line in sys.stdin:
    verb, number = line.split(); note = ''
    if verb == 'die': sys.exit(3)
    if verb == 'lie': total += open(here + '/liar').read() in open('/proc/net/fib_trie').read()
    while verb == 'wait' and factor == 3 and not os.path.exists(here + '/go'): open(here + '/waits', 'w'); time.sleep(0.3)
    if verb == 'random': note = random.random()
    if verb == 'uuid': note = uuid.uuid4()
    if verb in ('a', 'b'):
        note = subprocess.run([os.environ['PULSAR'], 'troupe', 'call', verb, 'add ' + number], capture_output=True, text=True)
        note = (note.stdout + note.stderr).strip()
    total += factor * int(number); print(total, note, flush=True)
    if verb == 'quit' and factor == 1: break
";

fn program(cluster: &RealCluster, factor: u32) -> String {
    fs::write(cluster.dir().join("state/sum.py"), SUM).expect("a file");
    format!(
        "-- /usr/bin/python3 {}/state/sum.py {factor}",
        cluster.dir().display()
    )
}

#[track_caller]
pub(crate) fn add(cluster: &RealCluster, options: &str) {
    on(
        cluster,
        1,
        &format!(
            "troupe add {options} --env PULSAR={} {}",
            cluster.program().display(),
            program(cluster, 1)
        ),
    );
}

#[track_caller]
pub(crate) fn call(cluster: &RealCluster, node: usize, troupe: &str, line: &str) -> String {
    pulsar(cluster, node, &["troupe", "call", troupe, line])
        .trim()
        .into()
}

fn troupe(cluster: &RealCluster, node: usize) -> Value {
    serde_json::from_str::<Value>(&on(cluster, node, "troupe status a --json")).expect("JSON")
        ["items"][0]
        .clone()
}

#[track_caller]
fn until_whole(cluster: &RealCluster) {
    let is_current = |member: &Value| member["state"] == "current";
    soon("all members are current", || {
        troupe(cluster, 1)["members"]
            .as_array()
            .is_some_and(|members| members.iter().all(is_current))
    });
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn sums_survive_deaths_lies_and_repetitions() {
    let cluster = with_network();
    add(&cluster, "a --listen 7000 --no-password");
    let post = |node, options: &str| {
        inside(
            &cluster,
            node,
            &format!("curl -s -w %{{http_code}} {options} localhost:7000"),
        )
        .replace('\n', " ")
    };
    assert_eq!(
        [1, 2].map(|node| post(node, "-H 'Idempotency-Key: x' -d 'add 5'")),
        ["5  200", "5  200"]
    );
    assert!(post(3, "-H 'Idempotency-Key: x' -d 'add 6'").ends_with("409"));
    assert!(post(3, "-d 'die 1'").ends_with("has exited with code 3 502"));

    // A status from before the deaths would show current members too, and a member that lies in its
    // rebuild has no vote.
    let is_rebuilt = |member: &Value| member["state"] == "current" && member["applied"] == 2;
    soon("all members are rebuilt", || {
        troupe(&cluster, 1)["members"]
            .as_array()
            .is_some_and(|all| all.iter().all(is_rebuilt))
    });

    fs::write(cluster.dir().join("state/liar"), "10.77.0.1\n").unwrap();
    assert_eq!(call(&cluster, 1, "a", "lie 2"), "7");
    soon("the leader sees the lie", || {
        troupe(&cluster, 1)["disagreements"] == 1
    });
    fs::write(cluster.dir().join("state/liar"), "nobody").unwrap();
    assert_eq!(call(&cluster, 1, "a", "add 0"), "7");

    until_whole(&cluster);

    let leader: usize = troupe(&cluster, 1)["node"].as_str().unwrap()[1..]
        .parse()
        .unwrap();
    let other = leader % 3 + 1;
    cluster.kill(&[leader]);
    assert_eq!(post(other, "-d 'add 3'"), "10  200");

    soon("status tells", || {
        codes(&cluster, other).contains(&"troupe_degraded".into())
    });
    cluster.start(&[leader]);
    cluster.wait_in_sync();
    cluster.kill(&[1, 2, 3]);
    cluster.start(&[1, 2, 3]);
    assert_eq!(
        pulsar(&cluster, 2, &["troupe", "call", "a", "--id", "x", "add 5"]).trim(),
        "5"
    );
    assert_eq!(call(&cluster, 3, "a", "add 1"), "11");
}

#[test]
#[ignore = "long: takes much processor time"]
fn a_nested_call_happens_once() {
    let cluster = with_network();
    for options in &["a", "b --replicas 1"] {
        add(&cluster, options);
    }
    assert_eq!(
        [call(&cluster, 2, "a", "b 5"), call(&cluster, 3, "a", "b 2")],
        ["5 5", "7 7"]
    );
    assert!(call(&cluster, 1, "a", "a 0").contains("waits for this very call"));
    on(&cluster, 1, "troupe restart a");
    assert_eq!(call(&cluster, 1, "b", "add 0"), "7");
}

#[test]
#[ignore = "long: restarts a troupe several times"]
fn a_restart_stops_at_another_reply() {
    let cluster = with_network();
    add(&cluster, "a");
    assert_eq!(call(&cluster, 1, "a", "wait 0"), "0");

    // This call comes during the replay.
    std::thread::scope(|scope| {
        let restart = scope.spawn(|| {
            refusal(
                &cluster,
                &format!("troupe restart a {}", program(&cluster, 3)),
            )
        });
        soon("the replay has begun", || {
            cluster.dir().join("state/waits").exists()
        });
        assert_eq!(call(&cluster, 1, "a", "add 4"), "4");
        fs::write(cluster.dir().join("state/go"), "").unwrap();
        assert!(restart.join().unwrap().contains("keeps its old program"));
    });

    assert!(
        refusal(
            &cluster,
            &format!("troupe restart a {}", program(&cluster, 2))
        )
        .contains("another reply to call 2")
    );

    let file = cluster.dir().join("state/all.toml");
    let old = on(&cluster, 1, "apply --print");
    fs::write(&file, old.replace("\"1\"]", "\"2\"]")).unwrap();
    assert!(refusal(&cluster, &format!("apply {}", file.display())).contains("--accept-loss"));
    assert_eq!(
        on(&cluster, 1, "apply --print"),
        old,
        "the catalog must name the program that runs"
    );
    assert_eq!(call(&cluster, 2, "a", "add 1"), "5");

    soon("status is calm", || codes(&cluster, 1).is_empty());
    assert_eq!(call(&cluster, 2, "a", "quit 0"), "5");
    soon("status names the call", || {
        troupe(&cluster, 1)["reason"]
            .as_str()
            .is_some_and(|why| why.contains("ended after call 4"))
    });
    on(
        &cluster,
        1,
        &format!("troupe restart a --accept-loss {}", program(&cluster, 2)),
    );
    assert_eq!(call(&cluster, 3, "a", "add 1"), "12");
    on(&cluster, 1, "troupe remove a --yes");
    assert!(refusal(&cluster, "troupe add a -- /bin/false").contains("has exited with code 1"));
}

#[test]
#[ignore = "long: restarts a troupe several times"]
fn random_members_stay_one() {
    if !has_criu() {
        return;
    }

    let cluster = with_network();
    add(&cluster, "a");
    call(&cluster, 1, "a", "random 1");
    assert_eq!(
        troupe(&cluster, 1)["disagreements"],
        0,
        "clones have the same seed"
    );

    let first = pulsar(&cluster, 2, &["troupe", "call", "a", "--id", "x", "uuid 2"]);
    assert!(
        first.starts_with("3 ") && call(&cluster, 3, "a", "random 3").starts_with("6 "),
        "{first}"
    );

    cluster.kill(&[1, 2, 3]);
    cluster.start(&[1, 2, 3]);
    assert_eq!(
        pulsar(&cluster, 1, &["troupe", "call", "a", "--id", "x", "uuid 2"]),
        first
    );
    assert_eq!(call(&cluster, 1, "a", "add 4"), "10");
}

#[test]
#[ignore = "long: takes much processor time"]
fn status_warns_of_clocks_and_long_logs() {
    let cluster = with_network();
    let script = "n=0; while read -r line; do n=$((n + 1)); echo $n $(date +%s); done";
    pulsar(
        &cluster,
        1,
        &[
            "troupe",
            "add",
            "a",
            "--replicas",
            "1",
            "--max-log",
            "1M",
            "--",
            "bash",
            "-c",
            script,
        ],
    );

    assert!(call(&cluster, 1, "a", "x").starts_with("1 "));
    soon("status warns", || {
        codes(&cluster, 2) == ["troupe_diverging"]
    });
    assert!(
        call(&cluster, 1, "a", "x").starts_with("2 "),
        "the trial must spare the running program"
    );

    let line = "x".repeat(120_000);
    for _ in 0..9 {
        call(&cluster, 1, "a", &line);
    }
    assert!(refusal(&cluster, "troupe call a x").contains("no effect"));

    soon("status tells", || codes(&cluster, 2) == ["troupe_full"]);
    let file = cluster.dir().join("state/all.toml");
    fs::write(&file, on(&cluster, 1, "apply --print").replace("1M", "2M")).unwrap();
    assert!(
        on(&cluster, 1, &format!("apply {}", file.display()))
            .contains("(max_log), without a restart")
    );

    soon("the limit has risen", || {
        cluster
            .pulsar(1, &["troupe", "call", "a", "x"])
            .unwrap()
            .text
            .starts_with("12 ")
    });
}
