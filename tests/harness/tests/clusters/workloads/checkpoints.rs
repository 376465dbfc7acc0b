//! `pulsar ha add --keep` and `--hold`, with real CRIU.

use crate::common::*;
use crate::workloads::services::{add, codes, inside, on, owner_after, service, with_network};
use crate::workloads::stores::{connect_to, refusal};
use cluster::testing::Rng;
use harness::cluster::{Options, RealCluster, clock, sh};
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::time::Duration;

/// Appends, overwrites, renames, stores into a mapping, and holds a lock. Each step depends on all
/// earlier ones. It runs until its last argument names a file that exists, and then up to a
/// multiple of 100 steps; or for this many steps.
const JOB: &str = "
import fcntl, hashlib, mmap, os, sys, time
log, data = open('log', 'a', buffering=1), os.open('data', os.O_RDWR | os.O_CREAT)
fcntl.flock(data, fcntl.LOCK_EX); os.ftruncate(data, 65536)
page, state, step, end = mmap.mmap(data, 4096), open('input', 'rb').read(), 0, sys.argv[1]
print('begun', flush=True)
while step % 100 or not (step >= int(end) if end.isdigit() else os.path.exists(end)):
    at = 4096 + step * 7919 % 60000
    state = hashlib.sha256(state + os.pread(data, 32, at) + page[:32] + str(sorted(os.listdir())).encode()).digest()
    os.pwrite(data, state, at); page[:32] = state; log.write(f'{step} {state.hex()}\\n')
    if step % 7 == 0: os.rename(next(n for n in os.listdir() if n.startswith('in')), f'in{step}')
    step += 1; time.sleep(0 if end.isdigit() else 0.01)
page.flush()
";
/// Copies the lines of a file into a database, up to the line "3".
const COPIER: &str = "
import sqlite3, time
db, lines, line = sqlite3.connect('db', isolation_level=None), open('../input'), ''
db.execute('create table lines (line)')
while line != '3':
    line = lines.readline().strip(); time.sleep(0.05)
    if line: db.execute('insert into lines values (?)', line); open(line, 'w').close()
";
/// Counts the lines of all clients.
const COUNTER: &str = "
import socket
server, count = socket.create_server(('', 7000)), 0
while True:
    client = server.accept()[0]
    for _ in client.makefile(): count += 1; client.sendall(b'%d\\n' % count)
";

/// Whether this machine has the CRIU of `tests/fetch.sh`. `ci` says so if it has not.
pub(crate) fn has_criu() -> bool {
    harness::sys::is_installed("criu") || {
        harness::skip("criu is not installed, and tests/fetch.sh could not get it");
        false
    }
}

fn make_job(cluster: &RealCluster) -> String {
    sh(
        cluster.dir(),
        "mkdir n1/job plain; echo seed | tee plain/input >n1/job/input",
    );
    fs::write(cluster.dir().join("state/job.py"), JOB).expect("a file");
    format!(
        "ha add job --dir {0}/n1/job --keep 0.3s -- /usr/bin/python3 {0}/state/job.py \
         {0}/state/end",
        cluster.dir().display()
    )
}

/// Ends the job, and compares its files with those of an undisturbed run.
fn assert_undisturbed(cluster: &RealCluster) {
    fs::write(cluster.dir().join("state/end"), "").expect("a file");
    soon("the job is done", || {
        service(cluster, 1, "job")["state"] == "done"
    });
    assert_eq!(
        sh(cluster.dir(), "cat state/n?/data/job.log | grep -cx begun").trim(),
        "1",
        "the job has continued each time"
    );

    sh(
        cluster.dir(),
        "(cd plain; /usr/bin/python3 ../state/job.py $(wc -l <../n2/job/log)); diff -r plain \
         n2/job >&2",
    );
}

/// The kills come at random moments after the job has got a node, so some hit a restore, and some a
/// checkpoint.
fn survive_kills(count: usize) {
    let cluster = with_network();
    let mut rng = Rng::new(clock().as_nanos() as u64);
    on(&cluster, 1, &make_job(&cluster));
    let mut last = 0;
    for _ in 0..count {
        let mut owner = 0;
        soon("the job has a new owner", || {
            let job = service(&cluster, 1, "job");
            owner = job["node"]
                .as_str()
                .map_or(0, |name| name[1..].parse().expect("a number"));
            owner > 0
                && job["term"].as_u64() > Some(last)
                && job["reason"] != "waits for its next owner"
        });

        last = service(&cluster, 1, "job")["term"]
            .as_u64()
            .expect("a term");
        std::thread::sleep(Duration::from_millis(rng.below(1500)));
        cluster.kill(&[owner]);
        std::thread::sleep(Duration::from_millis(rng.below(500)));
        cluster.start(&[owner]);
        cluster.wait_in_sync();
    }

    owner_after(&cluster, 1, "job", last);
    assert_eq!(
        sh(cluster.dir(), "flock -n n3/job/data echo free || echo held").trim(),
        "held"
    );
    assert_undisturbed(&cluster);
}

#[test]
#[ignore = "long: takes much processor time"]
fn a_killed_job_leaves_the_same_files() {
    if has_criu() {
        survive_kills(2);
    }
}

#[test]
#[ignore = "long: twenty kills"]
fn a_job_survives_twenty_kills() {
    if has_criu() {
        survive_kills(20);
    }
}

#[test]
#[ignore = "long: a further case"]
fn moves_and_restarts_lose_no_step() {
    if !has_criu() {
        return;
    }

    let cluster = with_network();
    let journal = cluster.dir().join("state/steps");
    let script = format!(
        "i=0; while [ ! -e {0}.end ]; do i=$((i + 1)); echo $i; sleep 0.02; done",
        journal.display()
    );
    add(&cluster, "count --keep 1h --on n1,n2", "sh", &script);

    for line in &[
        "restart",
        "ha move count",
        "ha stop count",
        "ha start count",
    ] {
        on(&cluster, 1, line);
    }

    // Only a change that costs the checkpoint needs consent.
    let printed = on(&cluster, 1, "apply --print");
    let changed = format!("{printed}env.A = '1'\n");
    fs::write(cluster.dir().join("same.toml"), printed).unwrap();
    fs::write(cluster.dir().join("changed.toml"), changed).unwrap();
    for (line, answer) in [
        ("ha set count env=A=1", "deletes its checkpoint"),
        ("apply changed.toml", "deletes its checkpoint"),
        ("apply same.toml", "nothing to change"),
        ("ha set count stop_time=3min", "without a restart"),
    ] {
        let said = on_terminal(&cluster, 1, line, "n");
        assert!(said.contains(answer), "{line}: {said}");
    }

    fs::write(journal.with_extension("end"), "").unwrap();
    soon("it is done", || {
        service(&cluster, 3, "count")["state"] == "done"
    });

    let steps = sh(
        cluster.dir(),
        "cat state/n?/data/count.log | grep -x '[0-9]*' | sort -n",
    );
    assert!(
        steps
            .lines()
            .map(str::parse)
            .zip(1..)
            .all(|(step, expected)| step == Ok(expected))
            && steps.len() > 99,
        "{steps}"
    );

    cluster.kill(&[1, 2, 3]);
    cluster.start(&[1, 2, 3]);
    soon("it stays done", || {
        service(&cluster, 3, "count")["state"] == "done"
    });
    assert!(
        on(&cluster, 2, "ha start count").contains("is done")
            && on(&cluster, 2, "ha start count --anew").contains("is done")
    );
    assert_eq!(
        steps,
        sh(
            cluster.dir(),
            "cat state/n?/data/count.log | grep -x '[0-9]*' | sort -n"
        )
    );
}

#[test]
#[ignore = "long: starts many services"]
fn obstacles_are_named() {
    if !has_criu() {
        return;
    }

    let cluster = with_network();
    let outside = cluster.dir().join("state/outside");
    let library = cluster.dir().join("state/sleep");
    assert!(
        add(
            &cluster,
            "a --keep 1s",
            "sh",
            &format!("exec sleep 999 3>{}", outside.display())
        )
        .contains("for writing, outside --dir")
    );

    assert_eq!(codes(&cluster, 2), ["checkpoint_failing"]);
    assert!(service(&cluster, 2, "a")["checkpoint_at"].is_null());
    assert!(
        (1..=3)
            .any(|node| on(&cluster, node, "events").contains("the checkpoints of service a fail"))
    );
    assert!(refusal(&cluster, "ha move a").contains("would lose its work"));
    assert!(
        add(
            &cluster,
            "b --keep 1s",
            "sh",
            "(sleep 999 &); exec sleep 999"
        )
        .contains("has lost its parent")
    );

    let connects = "import socket, time; s = socket.create_server(('127.0.0.1', 0)); c = \
                    socket.create_connection(s.getsockname()); time.sleep(999)";
    assert!(add(&cluster, "c --keep 1s", "/usr/bin/python3", connects).contains("needs --hold"));
    for name in &["a", "b", "c"] {
        on(&cluster, 1, &format!("ha remove {name}"));
    }

    fs::copy("/bin/sleep", &library).unwrap();
    on(
        &cluster,
        1,
        &format!("ha add d --keep 1s -- {} 999", library.display()),
    );
    on(&cluster, 1, "ha stop d");
    sh(cluster.dir(), "echo upgrade >>state/sleep");
    assert!(refusal(&cluster, "ha start d").contains(&format!("another version of {library:?}")));

    soon("it is stuck", || {
        service(&cluster, 2, "d")["state"] == "stuck"
    });
    on(&cluster, 1, "ha start d --anew");
}

#[test]
#[ignore = "long: takes many checkpoints"]
fn first_mistakes_and_late_obstacles_lose_nothing() {
    if !has_criu() {
        return;
    }

    let cluster = with_network();
    let dir = cluster.dir().join("n1/job");
    let state = cluster.dir().join("state");
    let script = "cat input || exit 1; while [ ! -e $1/go ]; do sleep 0.1; done; exec sleep 999 \
                  3>$1/outside";
    fs::create_dir(&dir).unwrap();
    fs::write(state.join("job.sh"), script).unwrap();
    on(&cluster, 1, "ha add base -- sleep 999");

    let line = format!(
        "ha add job --with base --dir {} --keep 1h -- sh {1}/job.sh {1}",
        dir.display(),
        state.display()
    );
    assert!(refusal(&cluster, &line).contains("input"));

    fs::write(dir.join("input"), "the correction").unwrap();
    on(&cluster, 1, "ha start job");
    fs::write(state.join("go"), "").unwrap();
    soon("status knows the obstacle", || {
        codes(&cluster, 2) == ["checkpoint_failing"]
    });
    assert!(refusal(&cluster, "ha move job").contains("would lose its work"));

    fs::write(
        state.join("all.toml"),
        on(&cluster, 1, "apply --print").replace("\"1h\"", "\"2h\""),
    )
    .unwrap();
    assert!(
        refusal(&cluster, &format!("apply {}/all.toml", state.display()))
            .contains("would lose its work")
    );

    // Only CRIU sees this obstacle.
    let script = "import os, socket, sys, time\nbase = os.path.dirname(sys.argv[0])\nwhile not os.path.exists(base + '/late'): time.sleep(0.1)\n\
                  s = socket.socket(socket.AF_UNIX); s.connect(base + '/socket'); s.recv(1); sys.exit(1)";
    let listener = std::os::unix::net::UnixListener::bind(state.join("socket")).unwrap();
    fs::write(state.join("late.py"), script).unwrap();
    on(
        &cluster,
        1,
        &format!(
            "ha add late --keep 1h -- /usr/bin/python3 {}/late.py",
            state.display()
        ),
    );

    fs::write(state.join("late"), "").unwrap();
    let connection = listener.accept().unwrap();
    assert!(refusal(&cluster, "ha move late").contains("would lose its work"));

    // The restored program has no obstacle. Then it gets one that no checkpoint has met yet.
    fs::remove_file(state.join("late")).unwrap();
    drop(connection);
    soon("the restore ends the trouble", || {
        let late = service(&cluster, 1, "late");
        late["starts"] == 2 && late["state"] == "running" && late["reason"] == ""
    });
    fs::write(state.join("late"), "").unwrap();

    let _connection = listener.accept().unwrap();
    assert!(
        on(&cluster, 1, "ha stop late").contains("warning: the checkpoints of late have failed")
    );
    assert!(on(&cluster, 1, "ha stop job").contains("warning: the checkpoints of job have failed"));

    on(&cluster, 1, "ha start job");
    soon("the obstacle is back", || {
        service(&cluster, 1, "job")["reason"]
            .as_str()
            .is_some_and(|why| why.contains("outside"))
    });
    assert!(
        on(&cluster, 1, "ha stop base").contains("warning: the checkpoints of job have failed")
    );

    fs::write(state.join("daemon.sh"), "sleep 999 &").unwrap();
    let line = format!(
        "ha add daemon --keep 1h --on n1 -- sh {}/daemon.sh",
        state.display()
    );
    assert!(refusal(&cluster, &line).contains("must stay in the foreground"));

    fs::write(
        state.join("helped.sh"),
        "sleep 999 & until [ -e $1/end ]; do sleep 0.1; done",
    )
    .unwrap();
    on(
        &cluster,
        1,
        &format!(
            "ha add helped --keep 1h -- sh {0}/helped.sh {0}",
            state.display()
        ),
    );

    fs::write(state.join("end"), "").unwrap();
    soon("a job with a helper is done", || {
        service(&cluster, 1, "helped")["state"] == "done"
    });
    on(
        &cluster,
        1,
        "ha add checked --keep 1h --check false -- true",
    );
    assert_eq!(service(&cluster, 1, "checked")["state"], "done");
}

#[test]
#[ignore = "long: takes much processor time"]
fn sqlite_and_a_growing_input_continue() {
    if !has_criu() {
        return;
    }

    let cluster = with_network();
    sh(cluster.dir(), "mkdir n1/job; echo 1 >n1/input");
    fs::write(cluster.dir().join("state/copy.py"), COPIER).unwrap();
    let root = cluster.dir().display();
    on(
        &cluster,
        1,
        &format!(
            "ha add copy --dir {root}/n1/job --keep 1h --on n1,n2 -- /usr/bin/python3 \
             {root}/state/copy.py"
        ),
    );

    on(&cluster, 1, "ha stop copy");
    sh(
        cluster.dir(),
        "chmod 750 n3/job; mv n3/input n3/old; cp n3/old n3/input",
    );
    assert!(refusal(&cluster, "ha start copy").contains("another file has replaced its input"));

    sh(cluster.dir(), "mv n3/old n3/input");
    on(&cluster, 1, "ha start copy");
    let owner = owner_after(&cluster, 3, "copy", 0).0;
    sh(cluster.dir(), "echo 2 >>n3/input");
    soon("the job has gone beyond its checkpoint", || {
        sh(cluster.dir(), "ls n3/job").contains('2')
    });
    cluster.kill(&[owner]);
    sh(cluster.dir(), "echo 3 >>n3/input");
    soon("the job is done", || {
        service(&cluster, 3, "copy")["state"] == "done"
    });
    assert_eq!(
        sh(
            cluster.dir(),
            "sqlite3 n3/job/db 'select group_concat(line) from lines'"
        )
        .trim(),
        "1,2,3"
    );
}

#[test]
#[ignore = "long: fills a file system"]
fn an_oversized_checkpoint_frees_its_space() {
    if !has_criu() {
        return;
    }

    let cluster = RealCluster::up(&Options {
        netns: true,
        disk_size: "300M",
        ..Options::default()
    });
    let script = "import os, time\nwhile not os.path.exists('go'): time.sleep(0.1)\n\
                  all = os.urandom(400 << 20); open('full', 'w').close(); time.sleep(999)";
    let dir = cluster.dir().join("n1/job");
    fs::create_dir(&dir).unwrap();
    add(
        &cluster,
        &format!("big --keep 1h --dir {}", dir.display()),
        "/usr/bin/python3",
        script,
    );
    fs::write(dir.join("go"), "").unwrap();
    soon("the job has grown", || dir.join("full").exists());
    assert!(refusal(&cluster, "ha restart big").contains("no space left"));

    let is_small = |_| {
        std::thread::sleep(Duration::from_millis(500));
        let list: serde_json::Value =
            serde_json::from_str(&on(&cluster, 2, "fs list --json")).unwrap();
        list["items"]
            .as_array()
            .unwrap()
            .iter()
            .all(|fs| fs["used_bytes"].as_u64().unwrap() < 32 << 20)
    };
    soon("the space stays free for 5 s", || (0..10).all(is_small));
    on(&cluster, 1, "ha stop big");
    on(&cluster, 1, "ha start big");
    assert!(
        !dir.join("full").exists(),
        "the job continues from its last good checkpoint"
    );
}

/// Returns the longest wait for an answer.
fn count_through(faults: &[&str]) -> Duration {
    let cluster = with_network();
    add(
        &cluster,
        "count --ip 10.77.0.80 --hold --on n2,n3",
        "/usr/bin/python3",
        COUNTER,
    );

    let mut client =
        BufReader::new(connect_to(&cluster, 1, "10.77.0.80:7000").expect("the server listens"));
    client
        .get_ref()
        .set_read_timeout(Some(SOON))
        .expect("a socket");

    let is_over = std::sync::atomic::AtomicBool::new(false);
    let mut term = 0;
    let count = || {
        let mut longest = Duration::ZERO;
        for expected in (1..).take_while(|_| !is_over.load(std::sync::atomic::Ordering::Relaxed)) {
            let began = clock();
            let mut line = String::new();
            client
                .get_mut()
                .write_all(b"\n")
                .and_then(|()| client.read_line(&mut line))
                .expect("the connection continues");
            assert_eq!(line, format!("{expected}\n"));
            longest = longest.max(clock() - began);
        }

        longest
    };

    std::thread::scope(|scope| {
        let counting = scope.spawn(count);
        let disturbing = scope.spawn(|| {
            for fault in faults {
                let owner;
                (owner, term) = owner_after(&cluster, 1, "count", term);
                std::thread::sleep(Duration::from_secs(2));
                match *fault {
                    "move" => _ = on(&cluster, 1, "ha move count"),
                    "kill" => cluster.kill(&[owner]),
                    _ => cluster.verb("cut", &[owner]),
                }

                owner_after(&cluster, 1, "count", term);
                match *fault {
                    "kill" => cluster.start(&[owner]),
                    _ => cluster.verb("heal", &[owner]),
                }
                cluster.wait_in_sync();
            }
            std::thread::sleep(Duration::from_secs(2));
        });

        let disturbed = disturbing.join();
        is_over.store(true, std::sync::atomic::Ordering::Relaxed);
        let longest = counting
            .join()
            .unwrap_or_else(|_| panic!("{}", cluster.logs()));
        disturbed.expect("the faults work");
        on(&cluster, 1, "ha remove count");

        for node in 2..=3 {
            soon("the rules are gone", || {
                !inside(&cluster, node, "iptables -t mangle -S").contains("NFQUEUE")
            })
        }
        longest
    })
}

#[test]
#[ignore = "long: takes many checkpoints"]
fn a_connection_outlives_its_node() {
    if has_criu() {
        count_through(&["kill", "move"]);
    }
}

#[test]
#[ignore = "long: ten deaths"]
fn a_connection_survives_ten_deaths() {
    if has_criu() {
        println!(
            "the longest wait took {:?}",
            count_through(&["kill", "cut"].repeat(5))
        );
    }
}

/// The restored program would go on writing, while another one could take its lock.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn checkpoints_drop_no_fcntl_lock() {
    if !has_criu() {
        return;
    }

    let cluster = with_network();
    sh(cluster.dir(), "mkdir n1/job");
    let program = "import fcntl, time; file = open('data', 'w'); fcntl.lockf(file, fcntl.LOCK_EX); \
                   time.sleep(999)";
    let options = format!("job --dir {}/n1/job --keep 1s", cluster.dir().display());
    let said = add(&cluster, &options, "/usr/bin/python3", program);

    assert!(said.contains("it has a lock of fcntl on"), "{said}");
    assert!(service(&cluster, 2, "job")["checkpoint_at"].is_null());
}

/// The locks of other programs on these files are no obstacle.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn checkpoints_drop_no_lock_on_inputs() {
    if !has_criu() {
        return;
    }

    let cluster = with_network();
    sh(
        cluster.dir(),
        "mkdir n1/ranged n1/job; echo | tee n1/input >n1/flag",
    );
    let mount = cluster.mount(1).display().to_string();
    let add_with = |name: &str, lock: &str| {
        let program = format!(
            "import fcntl, time; data = open('{mount}/input'); flag = open('{mount}/flag'); \
             {lock}; time.sleep(999)"
        );
        let options = format!("{name} --dir {mount}/{name} --keep 1s");
        add(&cluster, &options, "/usr/bin/python3", &program)
    };

    let said = add_with("ranged", "fcntl.lockf(data, fcntl.LOCK_SH)");
    assert!(said.contains("it has a lock of fcntl on"), "{said}");
    let said = add_with("job", "fcntl.flock(flag, fcntl.LOCK_EX)");
    assert!(!said.contains("lock"), "{said}");
    soon("the job has a checkpoint", || {
        !service(&cluster, 2, "job")["checkpoint_at"].is_null()
    });

    let (owner, term) = owner_after(&cluster, 1, "job", 0);
    let survivor = owner % 3 + 1;
    cluster.kill(&[owner]);
    owner_after(&cluster, survivor, "job", term);
    let probe = "flock -n flag echo free || echo held";
    soon("the job has its lock again", || {
        sh(&cluster.mount(survivor), probe).trim() == "held"
    });
}
