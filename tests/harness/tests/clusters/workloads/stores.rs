//! `pulsar kv`, with real sockets, scripts and restarts. `tests/programs/redis.sh` has real
//! clients.

use crate::common::*;
use crate::workloads::services::{codes, inside, on, with_network};
use cluster::testing::Rng;
use harness::cluster::{Options, RealCluster, sh};
use oracle::keys::{Client, Transcript};
use serde_json::Value;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

fn connect(cluster: &RealCluster, node: usize) -> Option<std::net::TcpStream> {
    connect_to(cluster, node, "127.0.0.1:6379")
}

/// Connects from a node's network.
pub(crate) fn connect_to(
    cluster: &RealCluster,
    node: usize,
    address: &'static str,
) -> Option<std::net::TcpStream> {
    let name = sh(
        cluster.dir(),
        &format!(
            "'{}' dev --dir . exec {node} -- ip netns identify",
            cluster.program().display()
        ),
    );
    let network =
        fs::File::open(format!("/run/netns/{}", name.trim())).expect("the node has a network");
    let enter = move || {
        nix::sched::setns(network, nix::sched::CloneFlags::CLONE_NEWNET)
            .expect("the test runs as root");
        std::net::TcpStream::connect(address).ok()
    };
    std::thread::spawn(enter).join().expect("it does not panic")
}

/// A client that waits for each reply.
pub(crate) struct Caller(tokio::runtime::Runtime, Client<tokio::net::TcpStream>);

impl Caller {
    fn try_new(cluster: &RealCluster, node: usize) -> Option<Caller> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .ok()?;
        let stream = connect(cluster, node)?;
        stream.set_nonblocking(true).ok()?;
        let stream = runtime
            .block_on(async { tokio::net::TcpStream::from_std(stream) })
            .ok()?;
        Some(Caller(runtime, Client::new(stream)))
    }

    #[track_caller]
    pub(crate) fn new(cluster: &RealCluster, node: usize) -> Caller {
        Caller::try_new(cluster, node).expect("the node listens")
    }

    #[track_caller]
    pub(crate) fn ask(&mut self, commands: &str) -> String {
        let reply = self
            .0
            .block_on(async { tokio::time::timeout(SOON, self.1.ask(commands)).await });
        reply.expect("a reply comes").expect("the connection stays")
    }
}

fn store(cluster: &RealCluster, node: usize) -> Value {
    serde_json::from_str::<Value>(&on(cluster, node, "kv status s --json")).expect("JSON")["items"]
        [0]
    .clone()
}

#[track_caller]
pub(crate) fn refusal(cluster: &RealCluster, line: &str) -> String {
    let output = cluster
        .pulsar(1, &Vec::from_iter(line.split(' ')))
        .expect("pulsar runs");
    assert!(output.code != 0, "{line} succeeds");
    output.errors
}

/// The owners n2 and n3 crash, freeze and restart. The clients of n1 keep their connections.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn transcripts_are_linearizable_through_deaths() {
    let cluster = with_network();
    on(
        &cluster,
        1,
        "kv add s --listen 6379 --no-password --partitions 2 --on n2,n3",
    );

    let transcript = Transcript::default();
    let is_over = AtomicBool::new(false);
    let client = |node: usize, seed: u64| {
        let mut rng = Rng::new(seed);
        while !is_over.load(Ordering::Relaxed) {
            let Some(Caller(runtime, mut client)) = Caller::try_new(&cluster, node) else {
                continue;
            };
            while !is_over.load(Ordering::Relaxed)
                && runtime.block_on(transcript.call(&mut client, &mut rng))
            {
                std::thread::sleep(Duration::from_millis(rng.below(8)));
            }
            assert!(
                node != 1 || is_over.load(Ordering::Relaxed),
                "a client of n1 has lost its connection"
            );
        }
    };

    std::thread::scope(|scope| {
        let clients = [1, 1, 2, 3]
            .into_iter()
            .zip(1..)
            .map(|(node, seed)| scope.spawn(move || client(node, seed)));
        let _clients = Vec::from_iter(clients);
        let faults = scope.spawn(|| {
            let mut probe = Caller::new(&cluster, 1);
            for (fault, cure) in [("crash", "start"), ("pause", "resume")] {
                let owner = store(&cluster, 1)["node"].as_str().expect("an owner")[1..]
                    .parse()
                    .expect("a number");
                cluster.verb(fault, &[owner]);
                probe.ask("dbsize");
                cluster.verb(cure, &[owner]);
                cluster.wait_in_sync();
            }

            for node in 1..=3 {
                on(&cluster, node, "restart");
            }
            probe.ask("dbsize");
        });

        let ended = faults.join();
        is_over.store(true, Ordering::Relaxed);
        ended.expect("the faults work");
    });

    cluster.kill(&[1, 2, 3]);
    cluster.start(&[1, 2, 3]);
    soon("n2 listens", || connect(&cluster, 2).is_some());
    let Caller(runtime, mut client) = Caller::new(&cluster, 2);
    assert!(runtime.block_on(transcript.read_all(&mut client)));
    assert!(transcript.check().unwrap() > 100);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn sessions_outlive_a_restart() {
    let cluster = with_network();
    fs::write(cluster.dir().join("state/password"), "secret\r\n").unwrap();
    on(
        &cluster,
        1,
        &format!(
            "kv add s --listen *:6379 --password-file {}/state/password",
            cluster.dir().display()
        ),
    );

    let mut caller = Caller::new(&cluster, 2);
    let mut blocked = BufReader::new(connect(&cluster, 2).unwrap());
    assert!(caller.ask("get a").starts_with("NOAUTH"));
    assert_eq!(
        caller.ask("auth secret;select 3;set a 1 ex 1000;multi;incr a"),
        "QUEUED"
    );

    blocked
        .get_mut()
        .write_all(b"auth secret\r\nblpop queue 0\r\n")
        .unwrap();
    for node in 1..=3 {
        on(&cluster, node, "restart");
    }

    assert_eq!(caller.ask("exec"), "2");
    assert!((900..=1000).contains(&caller.ask("ttl a").parse().unwrap()));
    caller.ask("select 0;rpush queue item");
    assert_eq!(blocked.lines().nth(5).unwrap().unwrap(), "item");
    assert!(!on(&cluster, 1, "apply --print").contains("secret"));
}

#[test]
#[ignore = "long: a further case"]
fn scripts_run_as_nobody_within_limits() {
    let cluster = with_network();
    on(&cluster, 1, "kv add s --listen 6379 --no-password --on n1");
    let mut caller = Caller::new(&cluster, 2);
    assert_eq!(
        caller.ask("eval return\tredis.call('incr',KEYS[1]) 1 a"),
        "1"
    );

    let threads = cluster
        .daemons()
        .into_iter()
        .flat_map(|pid| fs::read_dir(format!("/proc/{pid}/task")).unwrap())
        .flatten();
    let children: String = threads
        .filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok())
        .collect();
    let states = children
        .split(' ')
        .filter_map(|child| fs::read_to_string(format!("/proc/{child}/status")).ok());
    let script = states
        .into_iter()
        .find(|state| state.contains("pulsar-script"))
        .expect("the script has a process");

    assert!(
        script.contains("Uid:\t65534\t65534\t65534")
            && script.contains("CapEff:\t0000000000000000"),
        "{script}"
    );

    for endless in [
        "while\ttrue\tdo\tend",
        "string.find(string.rep('a',9999),string.rep('a*',99)..'b')",
    ] {
        assert!(
            caller
                .ask(&format!("eval redis.call('incr',KEYS[1])\t{endless} 1 a"))
                .contains("more than 1 s")
        );
    }

    assert_eq!(
        caller.ask("eval return\tredis.call('get',KEYS[1]) 1 a"),
        "1"
    );
}

#[test]
#[ignore = "long: moves much data; alone, because each unoptimised KEYS computes for a second"]
fn slow_reads_and_large_replies_harm_nobody() {
    let cluster = with_network();
    on(&cluster, 1, "kv add s --listen 6379 --no-password --on n1");
    let mut caller = Caller::new(&cluster, 2);
    let mut pipe = connect(&cluster, 3).unwrap();
    let name = "a".repeat(1000);
    for number in 0..1000 {
        caller.ask(&format!("set {name}{number} x"));
    }

    pipe.write_all(
        format!("keys *{}b*\r\n", &name[..20])
            .repeat(150)
            .as_bytes(),
    )
    .unwrap();

    let mut replies = BufReader::new(pipe).lines();
    assert_eq!(replies.next().unwrap().unwrap(), "*0");
    assert_eq!(caller.ask("flushall"), "OK");
    assert!(replies.take(149).all(|line| line.unwrap() == "*0"));
    assert!(!on(&cluster, 2, "events").contains("is down"));

    // The owner remembers this reply, although the store is empty.
    for _ in 0..30 {
        caller.ask(&format!("rpush q {}", "x".repeat(1 << 20)));
    }
    assert!(caller.ask("lpop q 30").len() > 30 << 20);

    let written = || -> u64 {
        let all = cluster
            .daemons()
            .into_iter()
            .map(|pid| fs::read_to_string(format!("/proc/{pid}/io")).unwrap());
        all.filter_map(|text| {
            text.lines()
                .find_map(|line| line.strip_prefix("wchar: ")?.parse::<u64>().ok())
        })
        .sum()
    };
    soon("the compactions end", || {
        let before = written();
        std::thread::sleep(Duration::from_secs(2));
        written() - before < 1 << 20
    });
}

#[test]
#[ignore = "long: moves much data"]
fn answers_wait_for_a_slow_link() {
    let cluster = with_network();
    on(&cluster, 1, "kv add s --listen 6379 --no-password --on n1");
    inside(
        &cluster,
        1,
        "tc qdisc replace dev eth0 root tbf rate 400mbit burst 1mb latency 50ms",
    );
    Caller::new(&cluster, 2).ask(&format!("set k {}", "x".repeat(1_000_000)));

    let peak_kib = || {
        let all = cluster
            .daemons()
            .into_iter()
            .map(|pid| fs::read_to_string(format!("/proc/{pid}/status")).unwrap());
        let peak = |line: &str| {
            line.strip_prefix("VmHWM:")?
                .trim_end_matches("kB")
                .trim()
                .parse::<u64>()
                .ok()
        };
        all.filter_map(|text| text.lines().find_map(peak))
            .sum::<u64>()
    };

    let before = peak_kib();
    let mut clients = Vec::from_iter((0..300).map(|_| connect(&cluster, 2).unwrap()));
    for client in &mut clients {
        client.write_all(b"get k\r\n").unwrap();
    }

    std::thread::scope(|scope| {
        for client in clients {
            scope.spawn(|| {
                assert_eq!(
                    BufReader::new(client)
                        .lines()
                        .nth(1)
                        .unwrap()
                        .unwrap()
                        .len(),
                    1_000_000
                )
            });
        }
    });

    let growth = peak_kib() - before;
    assert!(
        growth < 256 << 10,
        "the daemons have taken {growth} KiB for 300 MB of answers"
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_store_lives_from_add_to_remove() {
    let cluster = with_network();
    assert!(refusal(&cluster, "kv add s --listen 0.0.0.0:6379").contains("needs a password"));
    assert!(refusal(&cluster, "kv add s --listen 6379").contains("--no-password"));
    assert!(refusal(&cluster, "troupe add s --listen 7000 -- cat").contains("--no-password"));
    let open = cluster.dir().join("state/open.toml");
    fs::write(&open, "[kv.s]\nlisten = 6379").unwrap();
    assert!(refusal(&cluster, &format!("apply {}", open.display())).contains("password_file"));
    on(
        &cluster,
        1,
        "kv add s --listen 6379 --no-password --partitions 3 --max-memory 3M",
    );
    assert!(
        refusal(&cluster, "kv add t --listen 6379 --no-password").contains("belongs to store s")
    );
    assert!(refusal(&cluster, "ha remove s").contains("pulsar kv"));
    assert!(refusal(&cluster, "fs delete pulsar.journals --yes").contains("remove them first"));
    assert!(refusal(&cluster, "allow --none").contains("the listener of store s"));
    assert!(connect_to(&cluster, 2, "[::1]:6379").is_some());

    let mut caller = Caller::new(&cluster, 3);
    let value = "x".repeat(600_000);
    caller.ask(&format!(
        "hset h f v;rpush {{a}}l 1 2;set {{a}}1 {value};set {{a}}2 {value}"
    ));
    assert!(caller.ask("set {a}3 x").starts_with("OOM"));

    soon("status tells", || codes(&cluster, 2) == ["kv_full"]);
    let export = on(&cluster, 2, "kv export s");
    let file = cluster.dir().join("state/services.toml");

    fs::write(&file, on(&cluster, 1, "apply --print").replace("3M", "30M")).unwrap();
    assert!(
        on(&cluster, 1, &format!("apply {}", file.display()))
            .contains("change s (max_memory), without a restart")
    );

    soon("the store grows", || caller.ask("set {a}3 x") == "OK");
    fs::write(&file, "[kv.s]\nlisten = 6379").unwrap();
    assert!(refusal(&cluster, &format!("apply {}", file.display())).contains("never changes"));
    fs::write(
        &file,
        "[kv.s]\nlisten = 6379\npartitions = 3\non = 'rack=a'",
    )
    .unwrap();
    assert!(
        refusal(&cluster, &format!("apply {}", file.display()))
            .contains("line 4: store s: rack=a selects no node")
    );

    fs::write(&file, "").unwrap();
    assert!(refusal(&cluster, &format!("apply {} --prune", file.display())).contains("--yes"));
    assert!(refusal(&cluster, "kv remove s").contains("--yes"));
    on(&cluster, 1, "kv remove s --yes");
    soon("the port is closed", || connect(&cluster, 3).is_none());

    on(&cluster, 1, "kv add s --listen 6379 --no-password");
    let mut caller = Caller::new(&cluster, 1);
    let mut pipe = connect(&cluster, 2).unwrap();
    assert_eq!(caller.ask("dbsize"), "0");

    pipe.write_all(format!("{}\r\nquit\r\n", export.trim_end()).as_bytes())
        .unwrap();
    assert!(
        BufReader::new(pipe)
            .lines()
            .all(|line| !line.unwrap().starts_with('-'))
    );
    assert_eq!(
        caller.ask("multi;dbsize;hget h f;lrange {a}l 0 -1;strlen {a}2;exec"),
        "4 v 1 2 600000"
    );
}

#[test]
#[ignore = "long: a further case"]
fn a_full_pool_refuses_only_growth() {
    let cluster = RealCluster::up(&Options {
        netns: true,
        disk_size: "300M",
        ..Options::default()
    });
    on(&cluster, 1, "kv add s --listen 6379 --no-password");

    let mut caller = Caller::new(&cluster, 2);
    let value = "x".repeat(1 << 20);
    for number in 0..20 {
        caller.ask(&format!("set early{number} {value}"));
    }

    inside(
        &cluster,
        1,
        "cat /dev/zero >n1/filler 2>/dev/null || sync n1/filler",
    );

    let mut count = 0;
    // A compaction can take the last space for a moment, and return it when it fails.
    let is_full = (0..3).any(|_| {
        count += (count..200)
            .take_while(|number| caller.ask(&format!("set {number} {value}")) == "OK")
            .count();
        inside(
            &cluster,
            1,
            "cat /dev/zero >>n1/filler 2>/dev/null || sync n1/filler",
        );
        caller
            .ask("set early0 1")
            .contains("disks of the cluster are full")
    });

    assert!(is_full, "after {count} values");
    assert_eq!(
        [caller.ask("del 0"), caller.ask("dbsize")],
        ["1".into(), (20 + count - 1).to_string()]
    );

    soon("status tells", || {
        // A failed compaction returns its space, so the pool can have space again.
        if caller.ask(&format!("set again {value}")) == "OK" {
            inside(
                &cluster,
                1,
                "cat /dev/zero >>n1/filler 2>/dev/null || sync n1/filler",
            );
        }
        codes(&cluster, 3).contains(&"kv_full".into())
    });

    assert_eq!(caller.ask("flushall"), "OK");
    soon("the log has made room", || caller.ask("set a 1") == "OK");
    assert_eq!(store(&cluster, 1)["term"], 1);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn status_names_a_port_in_use() {
    let cluster = with_network();
    on(
        &cluster,
        1,
        "ha add other --on n2 -- python3 -m http.server -b 127.0.0.1 6379",
    );
    soon("the other program listens", || {
        connect(&cluster, 2).is_some()
    });
    assert!(on(&cluster, 1, "kv add s --listen 6379 --no-password").contains("n2 cannot listen"));
    assert!(codes(&cluster, 3).contains(&"not_listening".into()));

    on(&cluster, 1, "ha remove other");
    soon("n2 listens", || codes(&cluster, 3).is_empty());
    assert_eq!(Caller::new(&cluster, 2).ask("ping"), "PONG");
}

/// The survivor has a copy of the catalog, but only a part of the journals.
#[test]
#[ignore = "long: loses two nodes for good"]
fn services_survive_the_loss_of_journals() {
    let cluster = with_network();
    on(&cluster, 1, "ha add web --ip 10.77.0.80");
    on(&cluster, 1, "kv add s --listen 6379 --no-password");
    let status: Value = serde_json::from_str(&on(&cluster, 1, "status --json")).unwrap();
    let mirror = status["mirrors"]
        .as_array()
        .unwrap()
        .iter()
        .find(|mirror| mirror["fs"] == "pulsar.services")
        .unwrap();
    let survivor: usize = mirror["copies"][0]["node"].as_str().unwrap()[1..]
        .parse()
        .unwrap();
    let printed = on(&cluster, 1, "apply --print");

    for node in 1..=3 {
        let settings = fs::read_to_string(cluster.config(node)).unwrap();
        let dir = settings
            .lines()
            .find_map(|line| line.strip_prefix("state_dir = "))
            .unwrap()
            .trim_matches('"');
        let file = cluster
            .config(node)
            .with_file_name(dir)
            .join("services.toml");
        soon("each node has the descriptions", || {
            fs::read_to_string(&file).is_ok_and(|text| text.contains(&printed))
        });
    }

    cluster.kill(&[1, 2, 3]);
    on(&cluster, survivor, "recover --accept-loss");
    cluster.start(&[survivor]);
    soon("the address runs", || {
        let said = cluster
            .pulsar(survivor, &["ha", "status", "web"])
            .unwrap()
            .text;
        said.contains("running") && said.contains(&format!(" n{survivor} "))
    });
    assert_eq!(on(&cluster, survivor, "apply --print"), printed);

    refused(
        &cluster,
        survivor,
        &["fs", "rename", "pulsar.journals", "other"],
        "remove them first",
    );
    on(&cluster, survivor, "fs delete pulsar.journals --yes");
    on(&cluster, survivor, "kv remove s --yes");
    assert!(
        on(&cluster, survivor, "kv add s --listen 6379 --no-password")
            .contains("has only 1 of 2 copies")
    );
}
