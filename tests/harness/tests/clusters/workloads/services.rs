//! `pulsar ha`, `apply`, `allow` and `node standby`, with real programs, control groups and
//! addresses.

use crate::common::*;
use harness::cluster::{Options, RealCluster, sh};
use serde_json::Value;
use std::fs;
use std::process::{Child, Command};

/// Answers each line with its node and its process id, on all addresses.
const ECHO: &str = "
import os, socket, threading
def serve(client):
    for _ in client.makefile():
        client.sendall(f\"{os.environ['PULSAR_NODE']} {os.getpid()}\\n\".encode())
server = socket.create_server(('::', 7000), family=socket.AF_INET6, dualstack_ipv6=True)
while True:
    threading.Thread(target=serve, args=(server.accept()[0],)).start()
";
/// Changes three files in three ways, as long as it runs. Its first change of each is durable.
const WRITER: &str = "
import mmap, os, time
term = b'%9s' % os.environ['PULSAR_TERM'].encode()
files = [os.open(name, os.O_RDWR | os.O_CREAT) for name in ('written', 'mapped')]
for file in files: os.pwrite(file, term, 0); os.fsync(file)
page = mmap.mmap(files[1], 9)
while True:
    os.pwrite(files[0], term, 0); page[:] = term
    with open('new', 'wb') as new: new.write(term)
    os.rename('new', 'renamed')
    time.sleep(9999 if os.path.exists('rest') else 0.01)
";
/// Sends each request with the lock of its directory held. A call with a path could wait for its
/// look-up instead, without the lock.
const LOCKER: &str = "
import os, time
directory = os.open('.', os.O_RDONLY)
while True:
    os.fchmod(directory, 0o755); time.sleep(0.01)
";

/// Moves one job into a scope of its own, and one into a group that it shares with a stranger. The
/// first leaves an orphan in a new session there. Each process notes its id.
const JOBS: &str = r#"
job() { sh -c 'echo $$ >"$GROUPS_DIR/$0/cgroup.procs"; eval "$1"; echo $$ >>jobs; exec sleep 999' "$@" & }
job job.scope '(setsid sleep 999 & echo $! >>jobs)'
job shared :
echo $$ >server
exec sleep 999
"#;

pub(crate) fn with_network() -> RealCluster {
    RealCluster::up(&Options {
        netns: true,
        ..Options::default()
    })
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[track_caller]
pub(crate) fn on(cluster: &RealCluster, node: usize, line: &str) -> String {
    pulsar(cluster, node, &words(line))
}

/// Adds a service that runs a script.
#[track_caller]
pub(crate) fn add(cluster: &RealCluster, options: &str, program: &str, script: &str) -> String {
    pulsar(
        cluster,
        1,
        &[
            words(&format!("ha add {options}")),
            vec!["--", program, "-c", script],
        ]
        .concat(),
    )
}

#[track_caller]
pub(crate) fn service(cluster: &RealCluster, node: usize, name: &str) -> Value {
    serde_json::from_str::<Value>(&on(cluster, node, &format!("ha status {name} --json")))
        .expect("JSON")["items"][0]
        .clone()
}

/// Waits until a node sees a service run in a later term than this one. Returns its node and its
/// term.
#[track_caller]
pub(crate) fn owner_after(
    cluster: &RealCluster,
    node: usize,
    name: &str,
    term: u64,
) -> (usize, u64) {
    let found = std::cell::Cell::new(None);
    cluster.wait_status(
        node,
        &format!("{name} runs after term {term}"),
        SOON,
        |status| {
            let mut all = status["services"].as_array().into_iter().flatten();
            let running = all.find(|s| {
                s["name"] == name && s["state"] == "running" && s["term"].as_u64() > Some(term)
            });
            found.set(
                running.and_then(|s| {
                    Some((s["node"].as_str()?[1..].parse().ok()?, s["term"].as_u64()?))
                }),
            );
            found.get().is_some()
        },
    );
    found.get().expect("it runs")
}

pub(crate) fn codes(cluster: &RealCluster, node: usize) -> Vec<String> {
    let problems = cluster.status(node).expect("a status")["problems"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    problems
        .iter()
        .filter_map(|problem| Some(problem["code"].as_str()?.to_owned()))
        .collect()
}

/// Runs a line for the shell in a node's network.
#[track_caller]
pub(crate) fn inside(cluster: &RealCluster, node: usize, line: &str) -> String {
    fs::write(cluster.dir().join(format!("state/line-{node}")), line).expect("a file");
    sh(
        cluster.dir(),
        &format!(
            "'{}' dev --dir . exec {node} -- sh -eu state/line-{node}",
            cluster.program().display()
        ),
    )
}

fn ask(cluster: &RealCluster, node: usize, address: &str) -> String {
    let script = format!(
        "import socket; s = socket.create_connection(('{address}', 7000), 20); s.send(b'\\n'); \
         print(s.recv(99).decode())"
    );
    inside(cluster, node, &format!("python3 -c \"{script}\""))
        .trim()
        .to_owned()
}

fn addresses(cluster: &RealCluster, node: usize) -> usize {
    inside(cluster, node, "ip -o address")
        .lines()
        .filter(|line| line.contains("10.77.0.80/") || line.contains("fd00::80/"))
        .count()
}

fn is_alive(pid: &str) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn addresses_follow_their_service() {
    let cluster = with_network();
    add(
        &cluster,
        "echo --ip 10.77.0.80 --ip fd00::80",
        "python3",
        ECHO,
    );

    let (mut owner, mut term) = owner_after(&cluster, 1, "echo", 0);
    for (fault, remedy) in [
        ("cut", "heal"),
        ("pause", "resume"),
        ("crash", "start"),
        ("kill", "start"),
        ("stop", "start"),
    ] {
        let old = owner;
        let client = owner % 3 + 1;
        let pid = ask(&cluster, client, "10.77.0.80").split_off(3);
        cluster.verb(fault, &[old]);
        (owner, term) = owner_after(&cluster, client, "echo", term);
        assert_eq!(
            [old, owner].map(|node| addresses(&cluster, node)),
            [0, 2],
            "after {fault}"
        );

        for address in ["10.77.0.80", "fd00::80"] {
            assert!(
                ask(&cluster, 6 - old - owner, address).starts_with(&format!("n{owner} ")),
                "{address} after {fault}"
            );
        }

        cluster.verb(remedy, &[old]);
        cluster.wait_healthy();
        soon("the old program has ended", || !is_alive(&pid));
        assert_eq!(
            owner_after(&cluster, old, "echo", 0),
            (owner, term),
            "a service never moves back"
        );
    }

    // A client on the owner has the service's address at both ends of its connection.
    let script = format!(
        "import socket, subprocess
server = socket.create_server(('::', 7001), family=socket.AF_INET6, dualstack_ipv6=True)
clients = [socket.create_connection((ip, 7001), 5) for ip in ('10.77.0.80', '::ffff:10.77.0.80', 'fd00::80', '::1')]
accepted = [server.accept()[0] for _ in clients]
subprocess.run(['{}', 'dev', '--dir', '.', 'on', '1', 'ha', 'move', 'echo'], check=True, stdout=subprocess.DEVNULL)
print(*(client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) != 0 for client in clients))",
        cluster.program().display()
    );
    assert_eq!(
        inside(&cluster, owner, &format!("python3 -c \"{script}\"")),
        "True True True False\n"
    );

    (owner, _) = owner_after(&cluster, 1, "echo", term);
    on(&cluster, 1, "ha remove echo");
    assert_eq!(addresses(&cluster, owner), 0);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn an_old_owner_changes_no_file() {
    let cluster = with_network();
    add(
        &cluster,
        &format!("writer --dir {}", cluster.mount(1).display()),
        "python3",
        WRITER,
    );

    let (mut owner, mut term) = owner_after(&cluster, 1, "writer", 0);
    for (fault, remedy) in [("pause", "resume"), ("cut", "heal"), ("crash", "start")] {
        let old = owner;
        let other = owner % 3 + 1;
        cluster.verb(fault, &[old]);

        // The successor changes each file once, so it would not hide a late change.
        sh(&cluster.mount(other), "touch rest; sync rest");
        (owner, term) = owner_after(&cluster, other, "writer", term);
        cluster.verb(remedy, &[old]);
        cluster.wait_healthy();
        sh(&cluster.mount(old), "sync -f . || echo it reports the loss");
        assert_eq!(
            sh(&cluster.mount(old), "cat written mapped renamed; rm rest"),
            format!("{term:9}").repeat(3),
            "after {fault}"
        );
        on(&cluster, other, "ha restart writer");
    }
}

/// Control groups outside those of the services, with a process that belongs to no service.
struct OtherGroups {
    dir: String,
    stranger: Child,
}

impl OtherGroups {
    fn new(cluster: &RealCluster) -> OtherGroups {
        let top = sh(cluster.dir(), "findmnt -nt cgroup2 -o TARGET | head -n 1");
        let stranger = Command::new("sleep").arg("999").spawn().expect("sleep");
        let pid = stranger.id();
        let dir = format!("{}/pulsar-jobs-{pid}", top.trim());
        let prepare =
            format!("mkdir -p {dir}/job.scope {dir}/shared; echo {pid} >{dir}/shared/cgroup.procs");
        sh(cluster.dir(), &prepare);
        OtherGroups { dir, stranger }
    }
}

impl Drop for OtherGroups {
    fn drop(&mut self) {
        let _ = fs::write(format!("{}/cgroup.kill", self.dir), "1");
        let _ = self.stranger.kill();
        let _ = self.stranger.wait();
        for group in ["job.scope", "run-1.scope", "shared", ""] {
            let _ = fs::remove_dir(format!("{}/{group}", self.dir));
        }
    }
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn escaped_jobs_end_only_with_their_service() {
    let cluster = RealCluster::up(&Options::default());
    let groups = OtherGroups::new(&cluster);
    let stranger = groups.stranger.id().to_string();
    let notes = cluster.dir().join("state");
    let read = |name: &str| fs::read_to_string(notes.join(name)).unwrap_or_default();
    let dir = notes.display();
    let script = format!("cd {dir}; {JOBS}");
    let check = format!("[ $(wc -l <{dir}/jobs) = 3 ] && [ -s {dir}/server ]");
    let place = format!("GROUPS_DIR={}", groups.dir);
    let options = [
        "--env", &place, "--check", &check, "--", "sh", "-c", &script,
    ];
    pulsar(
        &cluster,
        1,
        &[&words("ha add app --on n1"), &options[..]].concat(),
    );

    for has_crashed in [false, true] {
        let jobs = read("jobs");
        let server = read("server");
        assert!(jobs.lines().chain(server.lines()).all(is_alive));

        if has_crashed {
            cluster.verb("crash", &[1]);
            soon("the jobs end", || !jobs.lines().any(is_alive));
        } else {
            // The stranger copies what it can read of the server.
            let slack = format!(
                "cat /proc/{}/timerslack_ns >/proc/{stranger}/timerslack_ns",
                server.trim()
            );
            sh(cluster.dir(), &slack);
            assert_eq!(service(&cluster, 1, "app")["starts"], 1);
            on(&cluster, 1, "ha stop app");
            assert!(!jobs.lines().any(is_alive));
            sh(&notes, "rm jobs server");
            on(&cluster, 1, "ha start app");
        }
        assert!(is_alive(&stranger));
    }

    // A server that leaves is another matter.
    let leave = format!(
        "echo $$ >{}/shared/cgroup.procs; exec sleep 999",
        groups.dir
    );
    let line = words("ha add leaver --on n2 --check false -- sh -c");
    let line = [line, vec![&leave]].concat();
    refused(&cluster, 2, &line, "has left its control group");
}

/// Acts like `su -c 'server &'` whenever the pipe `go` has a line. The server notes its id.
const LATE_ESCAPE: &str = r#"
while read -r _ <go; do
    setsid sh -c 'echo $$ >"$GROUPS_DIR/shared/cgroup.procs"; sleep 999 & echo $! >born'
done
"#;

#[test]
#[ignore = "long: a further case"]
fn late_orphans_end_with_their_service() {
    let cluster = RealCluster::up(&Options::default());
    let groups = OtherGroups::new(&cluster);
    let notes = cluster.dir().join("state");
    sh(&notes, "mkfifo go born");
    let script = format!("cd {}; {LATE_ESCAPE}", notes.display());
    let line = format!(
        "ha add app --on n1,n2 --env GROUPS_DIR={} -- sh -c",
        groups.dir
    );
    pulsar(&cluster, 1, &[words(&line), vec![&script]].concat());

    // One look can find an orphan by chance, but not all of them.
    let escape = || sh(&notes, "for _ in 1 2 3 4 5; do echo >go; cat born; done");
    for command in ["ha move app n2", "ha stop app"] {
        let servers = escape();
        assert!(servers.lines().all(is_alive));
        on(&cluster, 1, command);
        assert!(!servers.lines().any(is_alive), "{command}");
    }

    on(&cluster, 1, "ha start app");
    let servers = escape();
    cluster.verb("crash", &[1, 2]);
    soon("the servers end", || !servers.lines().any(is_alive));
    assert!(is_alive(&groups.stranger.id().to_string()));
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn status_names_an_outside_writer() {
    let cluster = RealCluster::up(&Options::default());
    let groups = OtherGroups::new(&cluster);
    let start_in = |group: &str| {
        let group = format!("{}/{group}", groups.dir);
        let line = format!(
            "mkdir -p app {group}; echo $$ >{group}/cgroup.procs; sleep 999 >>app/log 2>&1 & echo $!"
        );
        sh(&cluster.mount(2), &line).trim().to_owned()
    };
    let neighbour = start_in("shared");
    let server = start_in("run-1.scope");
    let dir = cluster.mount(1).join("app");
    on(
        &cluster,
        1,
        &format!("ha add app --on n1,n3 --dir {} -- sleep 999", dir.display()),
    );

    let problems = || service(&cluster, 1, "app")["problems"].to_string();
    soon("the status names the writer", || {
        problems().contains(&format!("process {server} "))
    });
    assert!(is_alive(&server) && is_alive(&neighbour));

    sh(cluster.dir(), &format!("kill {server}"));
    soon("the problem ends", || {
        !problems().contains("service_outside_writer")
    });
}

#[test]
#[ignore = "long: a further case"]
fn services_start_beside_a_frozen_mount() {
    let cluster = RealCluster::up(&Options::default());
    add(
        &cluster,
        &format!("locker --on n1,n2 --dir {}", cluster.mount(1).display()),
        "python3",
        LOCKER,
    );
    assert_eq!(owner_after(&cluster, 2, "locker", 0), (1, 1));
    cluster.verb("pause", &[1]);
    assert_eq!(owner_after(&cluster, 2, "locker", 1), (2, 2));
    cluster.verb("resume", &[1]);
}

#[test]
#[ignore = "long: a further case"]
fn restarts_of_daemons_disturb_no_service() {
    let cluster = with_network();
    add(
        &cluster,
        &format!(
            "echo --on n2,n3 --ip 10.77.0.80 --dir {}",
            cluster.mount(1).display()
        ),
        "python3",
        ECHO,
    );

    let count: usize =
        std::env::var("RESTARTS").map_or(6, |count| count.parse().expect("a number"));
    let client = format!(
        "import socket, subprocess
s = socket.create_connection(('10.77.0.80', 7000), 20)
answers = set()
for node in ([2, 2, 1, 2, 3] * {count})[:{count}]:
    subprocess.run(['{}', 'dev', '--dir', '.', 'on', str(node), 'restart'], check=True, stdout=subprocess.DEVNULL)
    s.send(b'\\n'); answers.add(s.recv(99).decode())
print(*answers, end='')",
        cluster.program().display()
    );

    let before = ask(&cluster, 1, "10.77.0.80");
    assert_eq!(
        inside(&cluster, 1, &format!("python3 -c \"{client}\"")).trim(),
        before
    );
    assert_eq!(
        (
            owner_after(&cluster, 1, "echo", 0),
            service(&cluster, 1, "echo")["starts"].as_u64()
        ),
        ((2, 1), Some(1))
    );
    assert_eq!(
        on(&cluster, 1, "ha move echo"),
        "echo runs on n3\n",
        "the new daemon has the old keeper"
    );
}

#[test]
#[ignore = "long: a further case"]
fn nodes_run_only_what_they_allow() {
    let cluster = RealCluster::up(&Options::default());
    for node in 1..=3 {
        on(&cluster, node, "allow --none");
    }
    assert_eq!(
        on(&cluster, 1, "ha status"),
        "no services; 'pulsar ha add' makes one\n"
    );
    assert!(!on(&cluster, 1, "fs list").contains("pulsar.services"));

    let add = [
        words("ha add job --user nobody -- sh -c"),
        vec!["id -un; grep NoNewPrivs /proc/self/status; exec sleep 999"],
    ]
    .concat();
    refused(&cluster, 1, &add, "n2 does not allow nobody");
    assert_eq!(
        (
            codes(&cluster, 2),
            service(&cluster, 3, "job")["starts"].as_u64()
        ),
        (vec!["service_down".into()], Some(0))
    );

    on(&cluster, 3, "allow nobody");
    assert_eq!(owner_after(&cluster, 1, "job", 0), (3, 1));
    assert!(on(&cluster, 1, "ha logs job").ends_with("nobody\nNoNewPrivs:\t1\n"));
    assert_eq!(codes(&cluster, 1), ["no_standby_node"]);

    refused(
        &cluster,
        1,
        &words("ha add boss -- sleep 999"),
        "n3 does not allow root",
    );
    refused(
        &cluster,
        1,
        &words("node standby n3"),
        "must keep service job",
    );

    for command in ["allow --none", "allow --remove nobody", "allow daemon"] {
        refused(
            &cluster,
            3,
            &words(command),
            "would stop on n3: service job",
        );
    }

    assert_eq!(
        on(&cluster, 3, "allow --add daemon"),
        "n3 runs services as: nobody, daemon\n"
    );
    assert!(on(&cluster, 3, "allow --remove daemon").ends_with("as: nobody\n"));
    assert_eq!(service(&cluster, 1, "job")["starts"], 1);
    assert!(on(&cluster, 3, "allow --none --yes").contains("service job"));

    soon("the job ends", || {
        service(&cluster, 1, "job")["node"].is_null()
    });

    let dir = cluster.dir().join("state/seen");
    fs::create_dir(&dir).unwrap();
    refused(
        &cluster,
        1,
        &["mount", "pulsar.services", dir.to_str().unwrap()],
        "-o ro",
    );
    pulsar(
        &cluster,
        1,
        &[
            "mount",
            "-o",
            "ro",
            "pulsar.services",
            dir.to_str().unwrap(),
        ],
    );

    nix::mount::mount(
        None::<&str>,
        &dir,
        None::<&str>,
        nix::mount::MsFlags::MS_REMOUNT,
        None::<&str>,
    )
    .unwrap();

    let written = ["new", "catalog.a"]
        .map(|name| fs::write(dir.join(name), "x").map_err(|error| error.kind()));
    nix::mount::umount(&dir).unwrap();
    assert_eq!(written, [Err(std::io::ErrorKind::ReadOnlyFilesystem); 2]);

    for command in [
        "fs delete pulsar.services --yes",
        "fs rename pulsar.services other",
    ] {
        refused(&cluster, 1, &words(command), "remove them first");
    }

    refused(
        &cluster,
        1,
        &words("fs rename dev pulsar.services"),
        "choose another one",
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn failures_restart_a_service_then_move_it() {
    let cluster = RealCluster::up(&Options::default());
    let hooks = cluster.config(1).with_file_name("hooks.d");
    sh(
        cluster.dir(),
        &format!(
            "mkdir {0}; cd {0}; printf '#!/bin/sh\\necho $PULSAR_KIND $PULSAR_SERVICE >>$0.seen' \
             >a; chmod 755 a",
            hooks.display()
        ),
    );

    let dir = cluster.mount(1);
    let sick = "test -e sick-$PULSAR_NODE && exit 3; echo $$ >pid; exec sleep 999";
    pulsar(
        &cluster,
        1,
        &[
            "ha",
            "add",
            "job",
            "--dir",
            dir.to_str().unwrap(),
            "--check",
            "! test -e sick-$PULSAR_NODE",
            "--",
            "sh",
            "-c",
            sick,
        ],
    );

    sh(
        &dir,
        "until test -s pid; do sleep 0.1; done; kill -9 $(cat pid)",
    );
    soon("a restart in place", || {
        service(&cluster, 2, "job")["starts"] == 2
    });
    assert_eq!(owner_after(&cluster, 2, "job", 0), (1, 1));

    sh(&dir, "touch sick-n1");
    assert_eq!(owner_after(&cluster, 2, "job", 1), (2, 2));
    assert!(codes(&cluster, 1).is_empty());
    assert!(
        fs::read_to_string(hooks.join("a.seen"))
            .unwrap()
            .contains("service_started job\nservice_stopped job\n")
    );

    let pid = sh(
        &dir,
        "until test -e /proc/$(cat pid)/stat; do sleep 0.1; done; cat pid",
    );
    sh(&dir, "kill -9 $(cut -d' ' -f4 /proc/$(cat pid)/stat)");
    assert_eq!(
        owner_after(&cluster, 2, "job", 2),
        (3, 3),
        "its keeper has died"
    );
    assert!(!is_alive(pid.trim()));

    refused(
        &cluster,
        2,
        &[
            words("ha add bad -- sh -c"),
            vec!["printf 'no \\033[2Jluck\\n'; exit 7"],
        ]
        .concat(),
        "  no \\u{1b}[2Jluck\n",
    );

    let bad = service(&cluster, 3, "bad");
    assert_eq!(
        (bad["state"].as_str(), bad["reason"].as_str()),
        (Some("failing"), Some("has exited with code 7"))
    );
    assert!(codes(&cluster, 1).contains(&"service_failing".into()));

    refused(
        &cluster,
        2,
        &words("ha add odd --on n2 --user no-such-user -- true"),
        "n2 has no user no-such-user",
    );
}

#[test]
#[ignore = "long: waits for several failures"]
fn services_leave_a_node_that_decays() {
    let cluster = with_network();
    for node in 1..=3 {
        inside(
            &cluster,
            node,
            "ip link add public up type veth peer name far; ip link set far up",
        );
    }

    add(
        &cluster,
        &format!(
            "job --ip 10.99.0.1%public --dir {}",
            cluster.mount(1).display()
        ),
        "sh",
        "exec sleep 999",
    );

    pulsar(&cluster, 1, &words("ha add job2 --with job -- sleep 999"));
    inside(&cluster, 1, "ip link set far down");
    assert_eq!(
        owner_after(&cluster, 3, "job2", 1),
        (2, 2),
        "n1 has lost its carrier"
    );

    sh(cluster.dir(), "umount -l n2");
    assert_eq!(
        owner_after(&cluster, 3, "job2", 2),
        (3, 3),
        "n2 has lost its mount"
    );

    inside(&cluster, 1, "ip link set far up");
    refused(
        &cluster,
        1,
        &[
            "ha",
            "add",
            "typo",
            "--with",
            "job",
            "--",
            "no-such-program secret",
        ],
        "cannot run its program \"no-such-program ...\"",
    );

    let settled = owner_after(&cluster, 3, "job2", 0);
    let starts = service(&cluster, 3, "typo")["starts"].as_u64();
    soon("another attempt", || {
        service(&cluster, 3, "typo")["starts"].as_u64() > starts.map(|starts| starts + 1)
    });
    assert_eq!(
        owner_after(&cluster, 3, "job2", 0),
        settled,
        "a follower that fails everywhere leaves its group alone"
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_link_may_replace_the_mount_point() {
    let cluster = RealCluster::up(&Options::default());
    let place = cluster.dir().join("state/place");
    fs::create_dir(&place).unwrap();
    on(&cluster, 1, &format!("mount dev {}", place.display()));
    add(
        &cluster,
        &format!("job --on n2 --dir {}", place.display()),
        "sh",
        "echo start >>diary; exec sleep 999",
    );
    on(&cluster, 1, "ha stop job");
    sh(
        cluster.dir(),
        "umount -l state/place; rmdir state/place; ln -s ../n2 state/place",
    );
    on(&cluster, 1, "ha start job");
    assert_eq!(sh(&cluster.mount(3), "cat diary"), "start\nstart\n");
}

#[test]
#[ignore = "long: a further case"]
fn services_end_in_order_with_their_cluster() {
    let cluster = RealCluster::up(&Options::default());
    let slow = "trap 'sleep 6; echo ended >last; sync last; exit' TERM; sleep 999 & wait";
    add(
        &cluster,
        &format!("slow --dir {}", cluster.mount(1).display()),
        "sh",
        slow,
    );
    cluster.dev(&["down", "--keep"]);
    cluster.dev(&["up"]);
    assert_eq!(sh(&cluster.mount(2), "cat last"), "ended\n");
    owner_after(&cluster, 2, "slow", 1);
}

#[test]
#[ignore = "long: takes much processor time"]
fn apply_changes_only_what_differs() {
    let cluster = RealCluster::up(&Options::default());
    let dir = cluster.mount(1);
    let file = cluster.dir().join("state/services.toml");
    let section = |name: &str, rest: &str| {
        let command = "trap 'echo -$PULSAR_SERVICE >>diary; exit' TERM; echo +$PULSAR_SERVICE \
                       >>diary; sleep 999 & wait";
        format!("[service.{name}]\r\ncommand = \"{command}\"\r\ndir = {dir:?}\r\n{rest}\r\n")
    };
    let apply = |sections: &[String], options: &str| {
        fs::write(&file, format!("\u{feff}{}", sections.concat())).unwrap();
        let output = cluster
            .pulsar(
                2,
                &words(format!("apply {} {options}", file.display()).trim()),
            )
            .unwrap();
        (output.code, output.text + &output.errors)
    };

    let diary = || sh(&dir, "touch diary; cat diary; rm diary").replace('\n', " ");
    let mut sections = vec![
        section("c", "after = 'b'"),
        section("b", "with = 'a'"),
        section("a", ""),
    ];
    assert_eq!(
        apply(&sections, "--dry-run"),
        (0, "add a\nadd b\nadd c\nnothing was changed\n".into())
    );
    assert!(!on(&cluster, 1, "fs list").contains("pulsar.services"));
    assert_eq!((apply(&sections, "").0, diary()), (0, "+a +b +c ".into()));
    assert_eq!(
        apply(&[on(&cluster, 3, "apply --print")], "--prune"),
        (0, "nothing to change\n".into())
    );

    let (code, said) = apply(
        &[section("a", "env = 'A=1'"), section("d", "on = 'n7'")],
        "",
    );
    assert!(
        code == 1 && said.contains("services.toml, line 8: service d: there is no node n7"),
        "{said}"
    );

    sections[0] = section("c", "check = 'true'");
    sections[2] = section("a", "env = 'A=1'");
    assert_eq!(
        (apply(&sections, "").0, diary()),
        (0, "-b -a +a +b ".into())
    );

    let first = service(&cluster, 1, "a")["node"]
        .as_str()
        .unwrap()
        .to_owned();
    assert_eq!(
        (
            on(&cluster, 1, &format!("node standby {first}"))
                .lines()
                .count(),
            diary()
        ),
        (3, "-b -a +a +b ".into())
    );

    refused(&cluster, 1, &["ha", "move", "b", &first], "is on standby");
    refused(&cluster, 1, &words("ha remove a"), "b needs a");
    on(&cluster, 1, "ha stop a");
    assert_eq!(
        (diary(), service(&cluster, 1, "b")["state"].as_str()),
        ("-b -a ".into(), Some("stopped"))
    );

    on(&cluster, 1, "ha start a");
    // `script` gives the command a terminal.
    let prune = format!(
        "{} --config state/n1/pulsar.toml apply /dev/null --prune",
        cluster.program().display()
    );
    assert!(
        sh(
            cluster.dir(),
            &format!("! echo n | script -qec '{prune}' /dev/null")
        )
        .contains("Continue? [y/N]")
    );
    assert_eq!(
        (apply(&sections[2..], "--prune").0, diary().len()),
        (0, "+a +b -b -c ".len())
    );
    assert_eq!(on(&cluster, 1, "ha status").lines().count(), 2);
}

#[test]
#[ignore = "long: a further case"]
fn moves_need_a_node_that_could_start() {
    let cluster = with_network();
    let card = "ip link add public up type veth peer name far; ip link set far up";
    inside(&cluster, 1, card);
    inside(&cluster, 2, "ip address add 10.77.0.80/32 dev lo");
    refused(
        &cluster,
        1,
        &words("ha add web --ip 10.77.0.80"),
        "n2 has the address 10.77.0.80 already",
    );

    let said = add(
        &cluster,
        "job --on n1,n2,n3 --ip 10.99.0.1%public",
        "sh",
        "test $PULSAR_NODE != n3 && exec sleep 999",
    );
    assert!(
        said.contains("warning: n3 could not take over job"),
        "{said}"
    );
    assert_eq!(codes(&cluster, 2), ["no_standby_node"]);

    refused(&cluster, 2, &words("node standby n1"), "no such interface");
    let file = cluster.dir().join("state/typo.toml");
    fs::write(&file, "[service.job]\ncommand = ['slep']").unwrap();
    refused(
        &cluster,
        2,
        &["apply", file.to_str().unwrap()],
        "n1 has no program \"slep\"",
    );
    assert_eq!(service(&cluster, 2, "job")["starts"], 1);

    inside(&cluster, 3, card);
    refused(
        &cluster,
        2,
        &words("node standby n1"),
        "n1 takes services again, and job runs on n1",
    );
    refused(
        &cluster,
        2,
        &words("node standby n1"),
        "n3 has failed its last start",
    );
    refused(
        &cluster,
        2,
        &words("ha set job check=pg_isredy"),
        "has no program \"pg_isredy\"",
    );
    inside(&cluster, 2, card);
    on(&cluster, 2, "ha move job n2");
    refused(
        &cluster,
        2,
        &words("ha move job n3"),
        "n3 has not taken it, so job runs on n2",
    );
}

#[test]
#[ignore = "long: a further case"]
fn addresses_change_without_a_restart() {
    let cluster = with_network();
    add(&cluster, "echo --on n1 --ip 10.77.0.80", "python3", ECHO);
    let first = ask(&cluster, 2, "10.77.0.80");
    assert!(on(&cluster, 2, "ha set echo ip=10.77.0.80,fd00::80").contains("without a restart"));
    assert_eq!(
        (addresses(&cluster, 1), ask(&cluster, 2, "fd00::80")),
        (2, first.clone())
    );

    on(&cluster, 2, "ha set echo ip=10.77.0.82");
    assert_eq!(
        (addresses(&cluster, 1), ask(&cluster, 2, "10.77.0.82")),
        (0, first)
    );

    // A node that is down is a machine like any other.
    cluster.verb("stop", &[3]);
    inside(
        &cluster,
        3,
        "ip address add 10.77.0.81/24 dev eth0; ip address add fd00::81/64 dev eth0 nodad",
    );

    for ip in ["10.77.0.81", "fd00::81"] {
        refused(
            &cluster,
            1,
            &["ha", "add", "web", "--ip", ip],
            &format!("has the address {ip} already; remove it there"),
        );
    }
}

#[test]
#[ignore = "long: a further case"]
fn the_administrator_tunes_and_repairs_a_service() {
    let cluster = RealCluster::up(&Options::default());
    let dir = cluster.mount(1);
    let code = |line: &str| cluster.pulsar(2, &words(line)).unwrap().code;
    let diary = || sh(&dir, "touch diary; cat diary; rm diary").replace('\n', " ");
    let script = "trap 'echo reload >>diary' HUP; trap 'echo int >>diary; exit' USR1; echo $$ \
                  >pid; while :; do sleep 999 & wait; done";
    sh(&dir, "mkdir log");
    add(
        &cluster,
        &format!("job --on n1,n2 --dir {0} --dir {0}/log", dir.display()),
        "sh",
        script,
    );
    refused(
        &cluster,
        2,
        &words("ha reload job"),
        "no command for a reload",
    );

    let lines = [
        "reload=kill -HUP $MAINPID",
        "stop=kill -USR1 $MAINPID",
        "before_start=echo $PULSAR_NODE >>diary",
    ];
    assert!(
        pulsar(&cluster, 2, &[&["ha", "set", "job"], &lines[..]].concat())
            .contains("without a restart")
    );

    on(&cluster, 3, "ha reload job");
    on(&cluster, 3, "ha move job");
    assert_eq!(
        (diary(), code("ha status -x")),
        ("reload int n2 ".into(), 0)
    );

    on(&cluster, 1, "ha maintenance job");
    refused(&cluster, 1, &words("ha move job"), "maintenance");
    sh(&dir, "kill -9 $(cat pid)");
    soon("it has ended", || {
        service(&cluster, 1, "job")["state"] == "waiting"
    });
    assert_eq!((diary(), code("ha status -x job")), (String::new(), 1));

    refused(
        &cluster,
        1,
        &words("ha set job env=A=1"),
        "is in maintenance",
    );

    let server = fs::File::create(cluster.mount(2).join("log/server")).unwrap();
    refused(
        &cluster,
        1,
        &words("ha maintenance job --cancel"),
        "on n2 works in its directory",
    );
    drop(server);
    on(&cluster, 1, "ha maintenance job --cancel");
    assert_eq!(diary(), "n2 ");

    on(&cluster, 1, "ha add other --on n2,n3 -- sleep 999");
    assert!(on(&cluster, 1, "ha set other apart=job").ends_with("other runs on n3\n"));
    on(&cluster, 1, "ha stop job");
    assert_eq!(code("ha status -x job"), 3);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn only_services_get_huge_pages() {
    let cluster = RealCluster::up(&Options::default());
    let setting_of = |process: &str| {
        sh(
            cluster.dir(),
            &format!("grep THP_enabled /proc/{process}/status"),
        )
    };
    let daemon = "$(cut -d' ' -f1 state/n1/data/pulsard.pid)";
    assert_eq!(setting_of(daemon), "THP_enabled:\t0\n");

    let file = cluster.dir().join("state/service-process");
    let script = format!("echo $$ >'{}'; exec sleep 999", file.display());
    add(&cluster, "sleeper", "sh", &script);
    sh(
        cluster.dir(),
        "until test -s state/service-process; do sleep 0.1; done",
    );
    assert_eq!(
        setting_of("$(cat state/service-process)"),
        setting_of("self")
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn no_dead_owner_is_called_running() {
    let cluster = RealCluster::up(&Options::default());
    let starts = cluster.dir().join("state/starts");
    let script = format!(
        "echo $PULSAR_NODE $PULSAR_TERM >{}; exec sleep 999",
        starts.display()
    );
    add(&cluster, "a --on n3,n2", "sh", &script);
    let (dead, term) = owner_after(&cluster, 1, "a", 0);
    // The first report after the death then comes from the cache.
    service(&cluster, 1, "a");
    crate::failures::blocking::crash_at_once(&cluster, dead);

    soon("the next node runs it", || {
        let seen = service(&cluster, 1, "a");
        let Some(node) = seen["node"].as_str() else {
            return false;
        };
        assert!(seen["term"].as_u64() > Some(term), "{seen}");
        if seen["state"] != "running" {
            return false;
        }

        let started = std::fs::read_to_string(&starts).expect("a start");
        assert_eq!(started, format!("{node} {}\n", seen["term"]));
        true
    });
}
