//! Nodes take turns at the databases of SQLite's WAL mode and of LMDB. `turns.py` uses them.

use crate::common::*;
use crate::failures::blocking::worker;
use crate::mounts::mounting::Tree;
use harness::cluster::{Options, RealCluster, sh};
use harness::locker::{Answer, Worker, ok};
use nix::libc;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// The last one is LMDB with `MDB_NOSUBDIR`.
const LIBRARIES: [&str; 3] = ["sqlite", "lmdb", "lmdb-file"];
const SHARED_FILES: [&str; 3] = ["/sqlite-shm", "/lmdb/lock.mdb", "/lmdb-file-lock"];

/// One process for each library, all on one mount.
struct Users([Worker; 3]);

fn user(library: &str, mount: &Path) -> Worker {
    // Debian installs the module `lmdb` only for its own Python.
    let mut command = Command::new("/usr/bin/python3");
    command
        .args(["-c", include_str!("turns.py"), library])
        .arg(mount);
    Worker::spawn(command)
}

impl Users {
    fn start(mount: &Path) -> Users {
        Users(LIBRARIES.map(|library| user(library, mount)))
    }

    /// Creates the databases with one record, and keeps them open.
    #[track_caller]
    fn first(mount: &Path) -> Users {
        let mut users = Users::start(mount);
        users.commit(1);
        // LMDB syncs no directory.
        sh(mount, "sync -f .");
        users
    }

    /// Starts users whose first commit must wait.
    #[track_caller]
    fn waiting(cluster: &RealCluster, mount: &Path) -> Users {
        let mut users = Users::start(mount);
        users.tell("commit");
        users.see_waiting(cluster);
        users
    }

    fn tell(&mut self, command: &str) {
        for user in &mut self.0 {
            user.tell(command);
        }
    }

    fn answers(&self) -> [Option<Answer>; 3] {
        self.0.each_ref().map(|user| user.due_answer(SOON))
    }

    #[track_caller]
    fn expect(&self, answer: &str) {
        assert_eq!(
            self.answers(),
            LIBRARIES.map(|_| Some(Ok(answer.to_owned())))
        );
    }

    /// Commits, and expects this many records then.
    #[track_caller]
    fn commit(&mut self, records: usize) {
        self.tell("commit");
        self.expect(&records.to_string());
    }

    #[track_caller]
    fn close(&mut self) {
        self.tell("close");
        self.expect("ok");
    }

    #[track_caller]
    fn see_waiting(&self, cluster: &RealCluster) {
        self.see_waiting_for(cluster, Duration::from_millis(300));
    }

    /// Returns when `pulsar locks` has shown each user in a wait of this length.
    #[track_caller]
    fn see_waiting_for(&self, cluster: &RealCluster, time: Duration) {
        let mut unseen = Vec::from_iter(self.0.iter().map(Worker::pid));
        soon("all users wait", || {
            let report = pulsar(cluster, 1, &["locks", "--json"]);
            let report: serde_json::Value = serde_json::from_str(&report).expect("JSON");
            for lock in report["locks"].as_array().expect("locks") {
                let age = Duration::from_millis(lock["age_ms"].as_u64().expect("an age"));
                if lock["waits"] == true && age >= time {
                    unseen.retain(|pid| lock["pid"] != *pid);
                }
            }
            for (user, library) in self.0.iter().zip(LIBRARIES) {
                assert_eq!(user.answer(Duration::ZERO), None, "{library} must wait");
            }
            unseen.is_empty()
        });
    }
}

/// Lets node 1 keep the databases open with two records, while node 2 waits.
fn holders_and_waiters(cluster: &RealCluster) -> (Users, Users) {
    let mut holders = Users::first(&cluster.mount(1));
    let waiters = Users::waiting(cluster, &cluster.mount(2));
    holders.commit(2);
    (holders, waiters)
}

/// semantics.md: "A program on another node waits until all programs on the first node have closed
/// the database, or until that node has died."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn second_node_waits_for_the_database() {
    let cluster = RealCluster::up(&Options::default());
    let (mut first, waiters) = holders_and_waiters(&cluster);
    let mut second = Users::start(&cluster.mount(1));
    second.commit(3);
    first.close();

    let notes = || cluster.status(3).expect("a status")["notes"].to_string();
    for (waiter, file) in waiters.0.iter().zip(SHARED_FILES) {
        let note = format!(
            "python3 (process {}) on n2 waits for {file} in file system dev, because n1 has",
            waiter.pid()
        );
        soon(&note, || notes().contains(&note));
    }
    assert!(pulsar(&cluster, 3, &["status", "-x"]).contains("all is well"));
    waiters.see_waiting(&cluster);

    // The manual's way out for readers and backups.
    pulsar(&cluster, 3, &["snapshot", "create", "dev@now"]);
    let read = "sqlite3 sqlite 'select count(*) from t'
        /usr/bin/python3 -c 'import lmdb; print(lmdb.open(\"lmdb\", readonly=True).stat()[\"entries\"])'";
    assert_eq!(sh(&cluster.mount(3).join(".snapshots/now"), read), "3\n3\n");

    second.commit(4);
    second.close();
    waiters.expect("5");
    assert!(!notes().contains("database_in_use"));
}

/// A read-only reader that has once had the database to itself locks a read mark before each later
/// turn. The holder's log would grow for as long as the reader waited with that mark.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_waiting_reader_stops_no_checkpoint() {
    let cluster = RealCluster::up(&Options::default());
    let [mut server, mut reader] = [1, 2].map(|node| user("sqlite", &cluster.mount(node)));
    let see_waiting = |reader: &Worker| {
        soon("the reader waits", || {
            let report = pulsar(&cluster, 1, &["locks", "--json"]);
            let report: serde_json::Value = serde_json::from_str(&report).expect("JSON");
            let mut locks = report["locks"].as_array().expect("locks").iter();
            locks.any(|lock| lock["waits"] == true && lock["pid"] == reader.pid())
        });
    };

    for records in ["1", "2"] {
        assert_eq!(server.ask("commit"), Ok(records.into()));
        reader.tell("read");
        see_waiting(&reader);
        assert_eq!(server.ask("checkpoint"), Ok("0".into()));
        assert_eq!(server.ask("close"), ok());
        assert_eq!(reader.due_answer(SOON), Some(Ok(records.into())));
    }
}

#[test]
#[ignore = "long: a further case"]
fn short_jobs_on_all_nodes_succeed() {
    const ROUNDS: usize = 8;
    let cluster = RealCluster::up(&Options::default());
    // SQLite cannot change its mode beside other users. LMDB's users race to create their files.
    sh(
        &cluster.mount(1),
        "mkdir lmdb; sqlite3 sqlite 'pragma journal_mode=wal; create table t(n)'",
    );
    let mut jobs = [1, 1, 2, 3].map(|node| Users::start(&cluster.mount(node)));
    for job in &mut jobs {
        for _ in 0..ROUNDS {
            job.tell("commit\nclose");
        }
    }

    for job in &jobs {
        for _ in 0..ROUNDS {
            let answers = job.answers();
            assert!(
                answers.iter().all(|answer| matches!(answer, Some(Ok(_)))),
                "{answers:?}"
            );
            job.expect("ok");
        }
    }
    let records = jobs.len() * ROUNDS;
    jobs[0].commit(records + 1);
}

#[test]
#[ignore = "long: a further case"]
fn signals_give_waiters_no_error() {
    // SQLite would have used up its attempts by then.
    const LONG: Duration = Duration::from_secs(18);
    let cluster = RealCluster::up(&Options::default());
    let mut holders = Users::first(&cluster.mount(1));
    let [mut waiters, doomed] = [2, 3].map(|node| {
        let mut users = Users::start(&cluster.mount(node));
        users.tell("tick\ncommit");
        users.expect("ok");
        users
    });
    waiters.see_waiting_for(&cluster, LONG);

    for user in &doomed.0 {
        kill(Pid::from_raw(user.pid().cast_signed()), Signal::SIGTERM).expect("a signal");
        soon("the waiter's end", || {
            let status = std::fs::read_to_string(format!("/proc/{}/status", user.pid()));
            status.expect("a child").contains("zombie")
        });
    }

    holders.commit(2);
    holders.close();
    waiters.expect("3");
    waiters.tell("ticked");
    waiters.expect("True");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_frozen_holder_returns_without_harm() {
    let cluster = RealCluster::up(&Options::default());
    let (mut holders, mut waiters) = holders_and_waiters(&cluster);
    cluster.verb("pause", &[1]);
    waiters.expect("3");
    waiters.commit(4);

    holders.tell("commit");
    cluster.verb("resume", &[1]);
    for answer in holders.answers() {
        assert!(!matches!(answer, Some(Ok(_))), "{answer:?}");
    }
    waiters.commit(5);

    // The loss guard keeps new programs from the old holders' mappings, until those end.
    drop(holders);
    let mut successors = Users::waiting(&cluster, &cluster.mount(1));
    waiters.commit(6);
    waiters.close();
    successors.expect("7");
    successors.close();
    waiters.commit(8);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn holders_and_waiters_outlive_restarts() {
    let cluster = RealCluster::up(&Options::default());
    let (mut holders, waiters) = holders_and_waiters(&cluster);
    for node in [2, 1] {
        pulsar(&cluster, node, &["restart"]);
        waiters.see_waiting(&cluster);
    }

    let mut neighbours = Users::start(&cluster.mount(1));
    neighbours.commit(3);
    holders.commit(4);
    holders.close();
    neighbours.close();
    waiters.expect("5");
}

#[test]
#[ignore = "long: a further case"]
fn waiters_outlive_crashes_of_both_daemons() {
    let Some(cluster) = crate::mounts::handover::cluster() else {
        return harness::skip("open files survive a crash from Linux 6.9 on");
    };
    let (mut holders, mut waiters) = holders_and_waiters(&cluster);
    // The descriptor keeper fails most requests that were in flight in two crashes.
    for _ in 0..2 {
        pulsar(&cluster, 2, &["sync"]);
        cluster.verb("crash", &[2]);
        cluster.start(&[2]);
        waiters.see_waiting(&cluster);
        cluster.wait_in_sync();
    }
    holders.commit(3);

    cluster.verb("crash", &[1]);
    waiters.expect("4");
    cluster.start(&[1]);
    holders.tell("commit");
    for answer in holders.answers() {
        assert!(!matches!(answer, Some(Ok(_))), "{answer:?}");
    }
    drop(holders);
    waiters.commit(5);
    waiters.close();
    Users::start(&cluster.mount(1)).commit(6);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn separate_mounts_take_turns_too() {
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        ..Options::default()
    });
    let second = Tree(cluster.dir().join("second"));
    sh(cluster.dir(), "mkdir second");
    mount_separately(&cluster);

    let mut holders = Users::first(&cluster.mount(1));
    let waiters = [(); 2].map(|()| Users::waiting(&cluster, &second.0));
    holders.commit(2);
    holders.close();

    // All waiters of a mount get their turn together.
    for answer in waiters.iter().flat_map(Users::answers) {
        assert!(matches!(answer, Some(Ok(_))), "{answer:?}");
    }
    drop(waiters);
    holders.commit(5);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn similar_locks_stay_ordinary() {
    let cluster = RealCluster::up(&Options::default());
    sh(&cluster.mount(1), "echo text >job");
    for (name, byte) in [
        ("job-lock", 0),
        ("alone-lock", 0),
        ("image", 128),
        ("base-shm", 0),
    ] {
        sh(&cluster.mount(1), &format!("touch {name}"));
        let [mut one, mut two] = [1, 2].map(|node| worker(&cluster.mount(node).join(name)));
        assert_eq!(one.ask(&format!("fcntl 0 sh {byte} 1")), ok(), "{name}");
        assert_eq!(
            two.ask(&format!("fcntl 0 ex {byte} 1")),
            Err(libc::EAGAIN),
            "{name}"
        );
        assert_eq!(
            two.ask(&format!("fcntl 0 sh {byte} 1 wait")),
            ok(),
            "{name}"
        );
    }
}

/// LMDB's reader locks the byte at its process id, and that lock can merge with the switch byte's.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn process_one_can_open_lmdb_twice() {
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        ..Options::default()
    });
    let program = "import lmdb
first = lmdb.open(\".\")
first.begin().abort()
print(lmdb.open(\".\").stat()[\"entries\"])";
    let in_container = format!("unshare --pid --fork /usr/bin/python3 -c '{program}'");
    assert_eq!(sh(&cluster.mount(1), &in_container), "0\n");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn lockers_can_be_killed_without_majority() {
    let cluster = RealCluster::up(&Options::default());
    sh(&cluster.mount(1), "touch plain; sync plain");
    let mut locker = worker(&cluster.mount(1).join("plain"));
    cluster.kill(&[2, 3]);
    cluster.wait_status(1, "this node is cut off", SOON, |status| {
        status["current"] == false
    });

    locker.tell("fcntl 0 sh 0 1");
    assert_eq!(locker.answer(Duration::from_secs(1)), None);
    locker.kill().expect("it ends");
}

/// Another node takes the database just after SQLite's wait, and recovers it for a long time.
/// SQLite would use up its 100 attempts within 10 s.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn an_overtaken_sqlite_waits_again() {
    let cluster = RealCluster::up(&Options::default());
    let mut first = Users::first(&cluster.mount(1));
    let mut rival = worker(&cluster.mount(3).join("sqlite-shm"));
    let waiters = Users::waiting(&cluster, &cluster.mount(2));
    rival.tell("fcntl 0 ex 128 1 wait");
    assert_eq!(rival.answer(Duration::from_millis(300)), None);

    first.close();
    assert_eq!(rival.due_answer(SOON), Some(ok()));
    let [sqlite, ..] = &waiters.0;
    assert_eq!(sqlite.answer(Duration::from_secs(15)), None);

    drop(rival);
    waiters.expect("2");
}
