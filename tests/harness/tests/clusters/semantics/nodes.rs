//! Several nodes as programs see them: changes that are visible at once, locks, and one file or
//! directory that all nodes use. The programs in `tests/harness/src/bin` do the checks. They run
//! briefly here, and can run longer by hand. The tests need root and /dev/fuse. `ci` runs them.

use harness::cluster::{Options, RealCluster, clock, run, sh, within};
use harness::locker::{Worker, ok};
use nix::libc;
use std::fs::File;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const LONG: Duration = Duration::from_secs(240);
/// The time limit until the other nodes notice that a node is dead or cut off, and its locks are
/// free.
const SOON: Duration = Duration::from_secs(15);
/// How long to wait for a reply that must not come.
const NEVER: Duration = Duration::from_millis(500);

/// Runs one of the programs, which must exit with this code.
#[track_caller]
fn program(cluster: &RealCluster, path: &str, dirs: &[PathBuf], args: &[&str], end: u8) {
    let mut command = Command::new(path);
    let (verb, rest) = args.split_at(usize::from(
        args.first().is_some_and(|a| !a.starts_with('-')),
    ));
    command.args(verb).args(dirs).args(rest);

    let output = run(command, LONG).unwrap_or_else(|e| panic!("{e}"));
    let text = format!("{}{}", output.text, output.errors);
    eprintln!("{text}");
    assert_eq!(
        output.code,
        i32::from(end),
        "{args:?}: {text}\n{}",
        cluster.logs()
    );
}

/// Runs a program that must find no difference.
#[track_caller]
pub(super) fn good(cluster: &RealCluster, path: &str, dirs: &[PathBuf], args: &[&str]) {
    program(cluster, path, dirs, args, 0);
}

/// Runs a program with a planted bug. It must find a difference, and not end for any other reason.
#[track_caller]
fn finds(cluster: &RealCluster, path: &str, dirs: &[PathBuf], args: &[&str]) {
    program(cluster, path, dirs, args, harness::FOUND);
}

/// semantics.md: "What `write()` returned, every node reads."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn nothing_is_stale_on_another_node() {
    look_for_stale_results("1", "12");
}

#[test]
#[ignore = "long: repeats each cell with other roles"]
fn nothing_is_stale_in_further_rounds() {
    look_for_stale_results("2", "40");
}

fn look_for_stale_results(rounds: &str, fragile_rounds: &str) {
    let cluster = RealCluster::up(&Options::default());
    let matrix = env!("CARGO_BIN_EXE_coherence");
    good(&cluster, matrix, &cluster.mounts(), &["--rounds", rounds]);

    // Test the most fragile case longer: a file that grows, seen through an open descriptor.
    good(
        &cluster,
        matrix,
        &cluster.mounts()[1..],
        &["--rounds", fragile_rounds, "--only", "read-end:held"],
    );

    // Prove that the matrix can fail: all looks that return results from before the change must be
    // found stale.
    finds(
        &cluster,
        matrix,
        &cluster.mounts()[..2],
        &["--rounds", rounds, "--only", "append:", "--deaf"],
    );
}

/// semantics.md: "`O_DIRECT` works at any offset and length, and sees the same data as all other
/// calls."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn three_mounts_change_one_file_coherently() {
    change_one_file("1500");
}

#[test]
#[ignore = "long: continues the same seed"]
fn three_mounts_stay_coherent_for_long() {
    change_one_file("4000");
}

fn change_one_file(operations: &str) {
    let cluster = RealCluster::up(&Options::default());
    let fsx = env!("CARGO_BIN_EXE_fsx2");
    good(
        &cluster,
        fsx,
        &cluster.mounts(),
        &["--seed", "2", "--ops", operations],
    );
    finds(
        &cluster,
        fsx,
        &cluster.mounts()[..2],
        &["--seed", "1", "--ops", "4000", "--forget"],
    );
    cluster.fsck(3);
}

#[test]
#[ignore = "long: repeats the test of three mounts"]
fn two_mounts_change_one_file_coherently() {
    let cluster = RealCluster::up(&Options::default());
    good(
        &cluster,
        env!("CARGO_BIN_EXE_fsx2"),
        &cluster.mounts()[..2],
        &["--seed", "1", "--ops", "4000"],
    );
    cluster.fsck(3);
}

/// Runs all operations that the oracle knows, including `O_DIRECT`, in turn on 1 to 4 nodes.
/// semantics.md: "Pulsar behaves as one local POSIX file system that all nodes share."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn mounts_match_the_oracle() {
    let cluster = ask_the_oracle(
        &[(1, "30..31"), (2, "31..32"), (3, "32..33"), (4, "30..31")],
        &[],
    );
    let stale = [
        "--seeds", "10..12", "--ops", "200", "--data", "80", "--stale",
    ];
    finds(
        &cluster,
        env!("CARGO_BIN_EXE_oracle"),
        &cluster.mounts()[..2],
        &stale,
    );
    cluster.fsck(1);
}

#[test]
#[ignore = "long: a further case"]
fn other_users_match_the_oracle() {
    ask_as_users(&[(1, "30..31"), (4, "33..34")]);
}

#[test]
#[ignore = "long: has each seed on each number of nodes"]
fn more_seeds_match_the_oracle() {
    ask_the_oracle(&[1, 2, 3, 4].map(|nodes| (nodes, "30..33")), &[]).fsck(1);
}

#[test]
#[ignore = "long: has each seed on each number of nodes"]
fn more_users_match_the_oracle() {
    ask_as_users(&[1, 2, 3, 4].map(|nodes| (nodes, "30..34")));
}

/// Each run has a number of nodes, and a range of seeds.
fn ask_the_oracle(runs: &[(usize, &str)], options: &[&str]) -> RealCluster {
    let cluster = RealCluster::up(&Options {
        nodes: 4,
        ..Options::default()
    });
    for (nodes, seeds) in runs {
        let args = [&["--seeds", seeds, "--ops", "300"], options].concat();
        good(
            &cluster,
            env!("CARGO_BIN_EXE_oracle"),
            &cluster.mounts()[..*nodes],
            &args,
        );
    }

    cluster
}

fn ask_as_users(runs: &[(usize, &str)]) {
    match &harness::sys::protections()[..] {
        [] => ask_the_oracle(runs, &["--users"]).fsck(1),
        set => harness::skip(&format!("the oracle needs 0 in {}", set.join(", "))),
    }
}

/// The kernel has a directory in one place only, and cannot move it while it holds the lock for
/// renames between directories.
/// semantics.md: "A directory that another node has moved can move on, even while programs use it."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn moved_directories_can_move_on() {
    type Do<'a> = &'a dyn Fn(&Path) -> std::io::Result<()>;
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    let one = cluster.mount(1);
    let two = cluster.mount(2);
    let rename =
        |root: &Path, from: &str, to: &str| std::fs::rename(root.join(from), root.join(to));
    let moves: Do = &|dir| rename(dir, "A/x", "B/x");

    // The action of node 1, and the action of node 2.
    let cases: &[(&str, Do, Do)] = &[
        ("moved on", moves, &|dir| rename(dir, "B/x", "C/x")),
        ("moved back", moves, &|dir| rename(dir, "B/x", "A/x")),
        ("replaced", moves, &|dir| rename(dir, "C/y", "B/x")),
        ("renamed where it was moved to", moves, &|dir| {
            rename(dir, "B/x", "B/z")
        }),
        (
            "renamed where it was",
            &|dir| rename(dir, "A/x", "A/z"),
            &|dir| rename(dir, "A/z", "C/x"),
        ),
        (
            "back by the time",
            &|dir| moves(dir).and_then(|()| rename(dir, "B/x", "A/x")),
            moves,
        ),
        ("walked through", moves, &|dir| {
            File::create(dir.join("B/x/f")).and_then(|_| rename(dir, "B/x", "C/x"))
        }),
        ("a file", &|dir| rename(dir, "A/f", "B/f"), &|dir| {
            rename(dir, "B/f", "C/f")
        }),
    ];

    for in_use in [false, true] {
        for (number, (what, elsewhere, act)) in cases.iter().enumerate() {
            let name = format!("{number}-{in_use}");
            for dir in ["A/x", "B", "C/y"] {
                std::fs::create_dir_all(one.join(&name).join(dir)).expect("directories");
            }
            File::create(one.join(&name).join("A/f")).expect("a file");

            let here = two.join(&name);
            let there = one.join(&name);

            // Node 2 knows the moved objects, and in some cases keeps them open.
            let known =
                ["A/x", "A/f"].map(|path| File::open(here.join(path)).expect("the file exists"));
            let _used = in_use.then_some(known);
            elsewhere(&there).expect("what node 1 does");
            act(&here).unwrap_or_else(|e| panic!("{what}, in use: {in_use}: {e}"));
        }
    }
}

/// Runs clients on one, two and three nodes, which use a file or the names of a directory at the
/// same time. One order must explain all results. Clients that sometimes return earlier bytes must
/// be found, even on one node.
/// semantics.md: "All nodes see one order of the operations on a file, and one order of the changes
/// to the names in a directory."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn concurrent_calls_have_one_order() {
    check_order(["2", "4", "4"]);
}

#[test]
#[ignore = "long: keeps all processors busy for half a minute"]
fn many_concurrent_calls_have_one_order() {
    check_order(["6", "12", "12"]);
}

/// Runs clients on one, two and three nodes for these numbers of seconds.
fn check_order([one, two, three]: [&str; 3]) {
    let cluster = RealCluster::up(&Options::default());
    let linear = env!("CARGO_BIN_EXE_linear");
    // Even on a busy machine, four clients with ten calls each, or three with fifteen, can be put
    // in order. Six clients cannot.
    for (nodes, seconds, clients, calls) in [
        (1, one, "2", "15"),
        (2, two, "2", "10"),
        (3, three, "1", "15"),
    ] {
        let seed = nodes.to_string();
        let args = [
            "--seconds",
            seconds,
            "--clients",
            clients,
            "--calls",
            calls,
            "--seed",
            &seed,
        ];
        good(&cluster, linear, &cluster.mounts()[..nodes], &args);
    }

    finds(
        &cluster,
        linear,
        &cluster.mounts()[..1],
        &["--seconds", "6", "--stale"],
    );
    cluster.fsck(2);
}

/// semantics.md: "While other nodes change a directory, `readdir` returns every name that stays,
/// and each name at most once."
#[test]
#[ignore = "long: lists 20,000 names many times"]
fn big_directories_are_listed_without_gaps() {
    let cluster = RealCluster::up(&Options::default());
    let daemons: Vec<String> = cluster.daemons().iter().map(ToString::to_string).collect();
    assert_eq!(daemons.len(), 3);
    let mut args = vec![
        "--count",
        "20000",
        "--listings",
        "10",
        "--memory-max",
        "400",
    ];
    args.extend(daemons.iter().flat_map(|pid| ["--daemon", pid]));
    good(
        &cluster,
        env!("CARGO_BIN_EXE_bigdir"),
        &cluster.mounts()[..2],
        &args,
    );
    cluster.fsck(3);
}

const LOCKS: &str = env!("CARGO_BIN_EXE_locks");

fn locker(file: &Path) -> Worker {
    Worker::start(Path::new(LOCKS), &[file])
}

/// semantics.md: "`flock` and `fcntl` locks exclude programs on all nodes, and end with their
/// process or their node."
/// semantics.md: "`F_SETLKW` returns `EDEADLK` to one process in a deadlock, even across nodes."
/// semantics.md: "A signal ends a wait with `EINTR`, or restarts it with `SA_RESTART`."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn locks_hold_between_nodes() {
    let cluster = RealCluster::up(&Options::default());
    good(
        &cluster,
        LOCKS,
        &cluster.mounts(),
        &["check", "--counts", "100"],
    );

    // A signal must end a wait, and leave nothing behind.
    let files = file(&cluster, "waited-for");
    let mut holder = locker(&files[0]);
    assert_eq!(holder.ask("flock 0 ex"), ok());
    sh(
        &cluster.mount(2),
        "flock -w 1 -E 7 waited-for true || test $? = 7",
    );
    assert_eq!(holder.ask("flock 0 un"), ok());
    sh(&cluster.mount(3), "flock -n waited-for true");
}

/// Creates a file, and returns its path on each node.
fn file(cluster: &RealCluster, name: &str) -> Vec<PathBuf> {
    File::create(cluster.mount(1).join(name)).expect("the file can be created");
    cluster.mounts().iter().map(|m| m.join(name)).collect()
}

/// semantics.md: "`flock` and `fcntl` locks exclude programs on all nodes, and end with their
/// process or their node."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_dead_node_loses_only_its_locks() {
    kill_holders(&[("flock", &[3]), ("fcntl", &[1]), ("ofd", &[3])]);
}

#[test]
#[ignore = "long: kills both nodes under each kind of lock"]
fn all_locks_meet_both_deaths() {
    kill_holders(&[("flock", &[3, 1]), ("fcntl", &[3, 1]), ("ofd", &[3, 1])]);
}

/// Each case has a kind of lock, and the nodes that die with it in turn.
fn kill_holders(cases: &[(&str, &[usize])]) {
    let cluster = RealCluster::up(&Options::default());
    cluster.wait_healthy();
    let files = file(&cluster, "locked");
    for &(kind, victims) in cases {
        for &victim in victims {
            let dying = files[victim - 1].clone();
            let living = files[1].clone();
            let third = files[3 - victim].clone();

            // Lock one range on the node that will die, and one on a living node. `flock` locks
            // whole files only.
            let mut holder = locker(&dying);
            assert_eq!(holder.ask(&format!("{kind} 0 ex 0 10")), ok());
            let mut waiter = locker(&living);
            waiter.tell(&format!("{kind} 0 ex 0 10 wait"));
            assert_eq!(waiter.answer(NEVER), None);

            let mut other = locker(&living);
            if kind != "flock" {
                assert_eq!(other.ask(&format!("{kind} 0 ex 20 10")), ok());
            }

            // Also lock the whole file with the other kind of lock, which is independent of these.
            let apart = if kind == "flock" { "fcntl" } else { "flock" };
            assert_eq!(other.ask(&format!("{apart} 0 ex")), ok());
            cluster.kill(&[victim]);
            let begun = clock();
            assert_eq!(
                waiter.due_answer(SOON),
                Some(ok()),
                "{kind}: the lock of n{victim}, which died\n{}",
                cluster.logs()
            );

            eprintln!(
                "{kind}: n{victim}'s lock was free after {:?}",
                clock().saturating_sub(begun)
            );

            // Whichever node was the master of the locks, those of living nodes must still be held.
            let mut late = locker(&third);
            let place = if kind == "flock" { "0 0" } else { "20 10" };
            assert_eq!(
                late.ask(&format!("{kind} 0 ex {place}")),
                Err(libc::EAGAIN),
                "{kind}: a lock of n2 is gone"
            );
            assert_eq!(
                late.ask(&format!("{apart} 0 ex")),
                Err(libc::EAGAIN),
                "{apart}: a lock of n2 is gone"
            );
            assert_eq!(
                (
                    waiter.ask(&format!("{kind} 0 un")),
                    other.ask(&format!("{kind} 0 un"))
                ),
                (ok(), ok())
            );

            drop((holder, waiter, other));
            late.tell(&format!("{kind} 0 ex 0 0 wait"));
            assert_eq!(
                late.due_answer(SOON),
                Some(ok()),
                "{kind}: after all holders ended"
            );
            assert_eq!(late.ask(&format!("{kind} 0 un")), ok());

            cluster.start(&[victim]);
            cluster.wait_healthy();
            let mut back = locker(&dying);
            assert_eq!(
                back.ask(&format!("{kind} 0 ex 0 0")),
                ok(),
                "{kind}: on the node that came back"
            );
            assert_eq!(back.ask(&format!("{kind} 0 un")), ok());
        }
    }
}

/// semantics.md: "All descriptors of that file on this node return `EIO`."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_cut_off_node_loses_its_locks() {
    const LATE: Duration = Duration::from_secs(60);
    let cluster = RealCluster::up(&Options {
        netns: true,
        ..Options::default()
    });
    cluster.wait_healthy();

    // Use one file for each kind of lock.
    let mut all = ["fcntl", "flock", "ofd"].map(|kind| {
        let files = file(&cluster, kind);
        let mut holder = locker(&files[1]);
        let mut waiter = locker(&files[0]);
        assert_eq!(holder.ask(&format!("{kind} 0 ex 0 10")), ok());
        assert_eq!(holder.ask("write 0 mine"), ok());
        waiter.tell(&format!("{kind} 0 ex 0 10 wait"));
        assert_eq!(waiter.answer(NEVER), None, "{kind}");
        (kind, files, holder, waiter)
    });

    // This process only reads, and the kernel may answer it from its cache.
    let shared = cluster.mount(2).join("shared");
    std::fs::write(&shared, "bytes").expect("a file");
    File::open(&shared)
        .and_then(|file| file.sync_all())
        .expect("the sync succeeds");

    let mut reader = locker(&shared);
    assert_eq!(
        [reader.ask("reopen 0 reading"), reader.ask("flock 0 sh")],
        [ok(), ok()]
    );

    // Other processes on that node also have one of the files open.
    let source = cluster.mount(2).join("source");
    std::fs::write(&source, "bytes").expect("a file");
    let others = ["truncate 0 0", "allocate 0 100000", "copy 1 0 3"];
    let mut others = others.map(|what| {
        (
            what,
            Worker::start(Path::new(LOCKS), &[&all[0].1[1], &source]),
        )
    });

    // A loss of data would block these processes, and hide what the loss of locks does.
    crate::common::pulsar(&cluster, 2, &["sync"]);
    cluster.verb("cut", &[2]);
    for (kind, _, _, waiter) in &mut all {
        assert_eq!(
            waiter.due_answer(SOON),
            Some(ok()),
            "{kind}: the lock of a node that is cut off\n{}",
            cluster.logs()
        );
        assert_eq!(waiter.ask("write 0 yours"), ok());
    }

    sh(&cluster.mount(1), "flock -w 60 shared true");
    // The former holder still relies on its lock. Its writes must not arrive now, and must return
    // an error.
    for (kind, _, holder, _) in &mut all {
        holder.tell("write 0 mine-again");
        assert_eq!(
            holder.answer(NEVER),
            None,
            "{kind}: a node that is cut off wrote"
        );
    }

    for (what, other) in &mut others {
        other.tell(what);
    }
    cluster.verb("heal", &[2]);
    for (kind, _, holder, _) in &mut all {
        assert_eq!(
            holder.due_answer(LATE),
            Some(Err(libc::EIO)),
            "{kind}\n{}",
            cluster.logs()
        );

        let lock = format!("{kind} 0 ex 0 10");
        for what in ["read 0", "write 0 more", "truncate 0 3", &lock] {
            assert_eq!(
                holder.ask(what),
                Err(libc::EIO),
                "{kind}: {what}: the handle stays as it is"
            );
        }

        // The kernel requests the attributes of the inode, and does not say for which descriptor.
        assert_eq!(holder.ask("stat 0"), ok(), "{kind}");
    }

    for _ in 0..3 {
        assert_eq!(
            std::fs::read(&shared).expect("a new descriptor can read"),
            b"bytes"
        );
        assert_eq!(
            reader.ask("read 0"),
            Err(libc::EIO),
            "through a descriptor that had a shared lock"
        );
    }

    for (what, mut other) in others {
        assert_eq!(
            other.due_answer(LATE),
            Some(Err(libc::EIO)),
            "{what}, in flight when the lock was lost"
        );
        assert_eq!(other.ask(what), Err(libc::EIO), "{what}, later");
    }

    for (kind, files, mut holder, mut waiter) in all {
        assert_eq!(
            waiter.ask("read 0").map(|t| t.starts_with("read yours")),
            Ok(true),
            "{kind}"
        );

        // A new descriptor works normally, and the lock belongs to the other process.
        assert_eq!(holder.ask("reopen 0"), ok());
        assert_eq!(
            holder.ask("read 0").map(|t| t.starts_with("read yours")),
            Ok(true),
            "{kind}"
        );
        assert_eq!(holder.ask(&format!("{kind} 0 ex 0 10")), Err(libc::EAGAIN));

        drop(waiter);
        holder.tell(&format!("{kind} 0 ex 0 10 wait"));
        assert_eq!(holder.due_answer(SOON), Some(ok()), "{kind}");
        assert_eq!(holder.ask("write 0 mine-at-last"), ok());

        let path = files[2].clone();
        let text = within(LONG, "reading", move || {
            std::fs::read_to_string(path).expect("the read succeeds")
        });
        assert!(text.starts_with("mine-at-last"), "{kind}: {text}");
    }
}

/// If Pulsar made the kernel drop all names (FUSE_NOTIFY_INC_EPOCH), the kernel would drop
/// directories until their next lookup. A process's working directory would count as removed
/// meanwhile.
#[test]
#[ignore = "long: takes much processor time"]
fn a_working_directory_survives_changes_by_others() {
    let cluster = RealCluster::up(&Options::default());
    let here = cluster.mount(1).join("a/b/c");
    let there = cluster.mount(3).join("a/b/c");
    std::fs::create_dir_all(&here).expect("a directory");
    File::create(here.join("file")).expect("a file");
    std::env::set_current_dir(&here).expect("a working directory");

    let done = AtomicBool::new(false);
    let lost = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                File::create(there.join("guest")).expect("a file");
                std::fs::remove_file(there.join("guest")).expect("the removal succeeds");
            }
        });
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                std::fs::metadata(here.join("file")).expect("the file exists");
            }
        });

        let end = clock() + Duration::from_secs(8);
        let mut lost = 0;
        while clock() < end {
            lost += u64::from(std::env::current_dir().is_err());
        }

        done.store(true, Ordering::Relaxed);
        lost
    });
    std::env::set_current_dir("/").expect("a working directory");
    assert_eq!(lost, 0, "times that the working directory was not found");
}

/// Node 2 writes a counter into the first bytes of a file. Node 1 reads it through the page cache,
/// while another descriptor there changes the file. A read must never return less than the count
/// that was written before it began.
fn count_beside(cluster: &RealCluster, name: &str, change: impl Fn(&File, u64) + Sync) {
    use std::os::unix::fs::FileExt;
    use std::sync::atomic::AtomicU64;
    let here = cluster.mount(1).join(name);
    let there = cluster.mount(2).join(name);
    std::fs::write(&here, [0; 8192]).expect("a file");

    let written = AtomicU64::new(0);
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let file = File::options()
                .write(true)
                .open(&there)
                .expect("the file exists");
            for count in 1.. {
                file.write_all_at(&u64::to_le_bytes(count), 0)
                    .expect("the counter is written");
                written.store(count, Ordering::SeqCst);
                if done.load(Ordering::SeqCst) {
                    break;
                }
            }
        });

        scope.spawn(|| {
            let file = File::options()
                .read(true)
                .append(true)
                .open(&here)
                .expect("the file exists");
            for n in (0..).take_while(|_| !done.load(Ordering::SeqCst)) {
                change(&file, n);
            }
        });

        let file = File::open(&here).expect("the file exists");
        let mut bytes = [0; 8];
        let mut old = 0;
        for _ in 0..1000 {
            let before = written.load(Ordering::SeqCst);
            file.read_exact_at(&mut bytes, 0)
                .expect("the read succeeds");
            old += u32::from(u64::from_le_bytes(bytes) < before);
        }

        done.store(true, Ordering::SeqCst);
        assert_eq!(old, 0, "{name}: reads that found an older count");
    });
}

/// semantics.md: "A read that begins later finds it, on any node and whatever the clocks say."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn reads_stay_current_during_local_changes() {
    let cluster = RealCluster::up(&Options::default());
    count_beside(&cluster, "truncated", |file, n| {
        file.set_len(8192 + n % 5000).expect("truncate succeeds")
    });
    count_beside(&cluster, "appended", |mut file, _| {
        std::io::Write::write_all(&mut file, b"more").expect("it can grow")
    });
}

/// A thread that calls the kernel for a mount of its own process waits for that process, and cannot
/// be killed. If it shared the descriptors of the process, the process could never end.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn querying_threads_share_no_kernel_descriptor() {
    let cluster = RealCluster::up(&Options::default());
    std::fs::write(cluster.mount(1).join("f"), "here").expect("a file");
    for daemon in cluster.daemons() {
        let threads = std::fs::read_dir(format!("/proc/{daemon}/task"))
            .expect("it runs")
            .flatten();
        let devices = |thread: &Path| -> usize {
            let links = std::fs::read_dir(thread.join("fd"))
                .expect("its descriptors")
                .flatten();
            links
                .filter(|fd| {
                    std::fs::read_link(fd.path()).is_ok_and(|to| to == Path::new("/dev/fuse"))
                })
                .count()
        };

        let mut asking = 0;
        for thread in threads {
            let name =
                std::fs::read_to_string(thread.path().join("comm")).expect("a thread's name");
            if name.starts_with("pulsar-purge") || name.starts_with("pulsar-refresh") {
                asking += 1;
                assert_eq!(devices(&thread.path()), 1, "{name}");
            }
        }

        let main = PathBuf::from(format!("/proc/{daemon}/task/{daemon}"));
        assert!(
            asking > 1 && devices(&main) > 1,
            "{asking} threads, {} descriptors",
            devices(&main)
        );
    }
}

/// Each write makes the kernel drop the attributes that it is just receiving.
/// semantics.md: "The same holds for names and attributes."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn open_checks_the_current_mode_during_writes() {
    use std::os::unix::fs::{FileExt, PermissionsExt};
    use std::os::unix::process::CommandExt;
    const NOBODY: u32 = 65_534;
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    let here = cluster.mount(1).join("f");
    let there = cluster.mount(2).join("f");

    std::fs::write(&here, [7; 4096]).expect("a file");
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let file = File::options()
                .write(true)
                .open(&here)
                .expect("the file exists");
            while !done.load(Ordering::SeqCst) {
                file.write_all_at(&[8; 100], 50).expect("it is written");
            }
        });

        let wrong = (0..60).filter(|n| {
            let may = n % 2 == 0;
            let mode = if may { 0o644 } else { 0o600 };
            std::fs::set_permissions(&there, std::fs::Permissions::from_mode(mode))
                .expect("the mode is set");
            let read = Command::new("cat")
                .arg(&here)
                .uid(NOBODY)
                .gid(NOBODY)
                .output()
                .expect("cat runs");
            read.status.success() != may
        });

        let wrong = wrong.count();
        done.store(true, Ordering::SeqCst);
        assert_eq!(wrong, 0, "open used a stale mode");
    });
}

/// The kernel uses its cached owner to check who can set attributes, and who can remove files from
/// a sticky directory.
/// semantics.md: "When `chown` or `chmod` returns, every node applies the new owner, group, set-id
/// and sticky bits, also to open descriptors."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn every_node_applies_a_new_owner() {
    const USER: u32 = 4711;
    let cluster = RealCluster::up(&Options::default());
    let give = |path: &Path, uid| {
        std::os::unix::fs::chown(path, Some(uid), Some(uid)).expect("chown succeeds")
    };
    let set_mode = |path: &Path, mode| {
        std::fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(mode))
            .expect("its mode can be set")
    };

    // Use a new directory in every round, so that the kernels cache its names.
    for round in 0..12 {
        let dir = cluster.mount(1).join(format!("sticky-{round}"));
        std::fs::create_dir(&dir).expect("a directory");
        set_mode(&dir, 0o1777);
        for name in ["mine", "removed", "lost"] {
            std::fs::write(dir.join(name), "bytes").expect("a file");
            set_mode(&dir.join(name), 0o666);
        }

        let there = |name: &str| {
            cluster
                .mount(2 + round % 2)
                .join(format!("sticky-{round}"))
                .join(name)
        };
        let mine = there("mine");
        let removed = there("removed");
        let lost = there("lost");
        let mut user = Worker::start_as(
            Some(USER),
            Path::new(env!("CARGO_BIN_EXE_locks")),
            &[&mine, &removed, &lost],
        );

        assert_eq!(user.ask("chmod 0 600"), Err(libc::EPERM));
        give(&dir.join("mine"), USER);
        assert_eq!(
            user.ask("chmod 0 600"),
            ok(),
            "round {round}: the user owns the file\n{}",
            cluster.logs()
        );
        assert_eq!(user.ask("times 0 5"), ok());
        assert_eq!(user.ask("reopen 1"), ok());

        give(&dir.join("removed"), USER);
        assert_eq!(
            user.ask("remove 1"),
            ok(),
            "round {round}: the user owns the file\n{}",
            cluster.logs()
        );

        give(&dir.join("lost"), USER);
        assert_eq!(user.ask("reopen 2"), ok());
        give(&dir.join("lost"), 0);
        assert_eq!(
            user.ask("remove 2"),
            Err(libc::EPERM),
            "round {round}: the user no longer owns the file\n{}",
            cluster.logs()
        );
    }
}

/// The sticky bit decides who can set attributes of a directory. The kernel does not ask for it
/// again.
/// semantics.md: "When `chown` or `chmod` returns, every node applies the new owner, group, set-id
/// and sticky bits, also to open descriptors."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn every_node_applies_a_sticky_bit() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    let dir = cluster.mount(1).join("dir");
    std::fs::create_dir(&dir).expect("a directory");

    let set_mode = |mode| {
        std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(mode)).expect("it is root's")
    };
    set_mode(0o777);

    let held = File::open(cluster.mount(2).join("dir")).expect("the file exists");
    let set_attribute =
        || harness::sys::as_user(1000, || harness::sys::set_xattr_of(&held, "user.a", b"1"));
    for round in 0..20 {
        set_mode(0o1777);
        let refused = set_attribute().expect_err("only the owner has permission");
        assert_eq!(refused.raw_os_error(), Some(libc::EPERM), "round {round}");
        set_mode(0o777);
        set_attribute().unwrap_or_else(|e| panic!("round {round}: every user has permission: {e}"));
    }
}

/// Node 1 creates a directory and moves it to another one. Node 2 must find it there, although it
/// is busy in the first one. (Its kernel cannot move the directory by itself while files are
/// created or removed there.)
/// semantics.md: "From Linux 6.18 on, both calls always find directories that nobody uses."
#[test]
#[ignore = "long: has a heavy load"]
fn busy_nodes_find_moved_directories() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    let one = cluster.mount(1);
    let two = cluster.mount(2);
    for dir in ["tmp", "done"] {
        std::fs::create_dir(one.join(dir)).expect("a directory");
    }

    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for worker in 0..4 {
            let stop = &stop;
            let name = two.join("tmp").join(format!("busy-{worker}"));
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    File::create(&name)
                        .and_then(|_| std::fs::remove_file(&name))
                        .expect("it comes and goes");
                }
            });
        }

        let failed: Vec<_> = (0..40)
            .filter_map(|round| {
                let from = format!("tmp/{round}");
                let to = format!("done/{round}");
                std::fs::create_dir_all(one.join(&from).join("a/b")).expect("directories");
                std::fs::metadata(two.join(&from).join("a/b")).expect("the file exists");
                std::fs::rename(one.join(&from), one.join(&to)).expect("it is moved");
                std::fs::read_dir(two.join(&to)).err()
            })
            .collect();
        stop.store(true, Ordering::Relaxed);
        assert!(failed.is_empty(), "{failed:?}");
    });
}

/// The kernel retries a rename only once. So a path through several moved directories must not need
/// one retry for each.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn renames_pass_through_moved_directories() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    let one = cluster.mount(1);
    let two = cluster.mount(2);
    for round in 0..20 {
        let at = |mount: &Path, path: &str| mount.join(round.to_string()).join(path);
        for dir in ["p/a", "p/b", "p/c", "q", "r"] {
            std::fs::create_dir_all(at(&one, dir)).expect("directories");
        }
        File::create(at(&one, "p/c/f")).expect("a file");
        for known in ["p/a", "p/b", "p/c/f", "q", "r"] {
            std::fs::metadata(at(&two, known)).expect("the file exists");
        }

        for (from, to) in [("p/a", "q/a"), ("p/b", "q/a/b"), ("p/c", "q/a/b/c")] {
            std::fs::rename(at(&one, from), at(&one, to)).expect("it is moved");
        }
        std::fs::rename(at(&two, "q/a/b/c/f"), at(&two, "r/f"))
            .unwrap_or_else(|e| panic!("round {round}: {e}"));
    }
}

/// Runs an action on two nodes at the same moment, once per round. Returns the error of each node,
/// or `None` if it succeeded.
fn at_once(
    rounds: usize,
    act: impl Fn(usize, usize) -> std::io::Result<()> + Sync,
) -> Vec<[Option<i32>; 2]> {
    let barrier = std::sync::Barrier::new(2);
    let errors = |node: usize| {
        let act = |round| {
            barrier.wait();
            act(node, round)
                .err()
                .map(|e| e.raw_os_error().unwrap_or(-1))
        };
        (0..rounds).map(act).collect::<Vec<_>>()
    };
    std::thread::scope(|scope| {
        let second = scope.spawn(|| errors(2));
        let first = errors(1);
        first
            .into_iter()
            .zip(second.join().expect("the thread succeeds"))
            .map(|(a, b)| [a, b])
            .collect()
    })
}

/// If two nodes move the same file to the same place, one succeeds, and the other finds no file.
/// Programs distribute work in this way. (The kernel skips a rename if it finds the same inode
/// under both names.)
/// semantics.md: "When several nodes `rename` a file to claim it, one succeeds."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn one_of_two_concurrent_renames_succeeds() {
    race_renames(60);
}

#[test]
#[ignore = "long: repeats the races"]
fn many_concurrent_renames_have_one_winner() {
    race_renames(120);
}

fn race_renames(rounds: usize) {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    let done = None;
    let gone = Some(libc::ENOENT);
    for (what, from, to) in [
        ("another directory", "q", "done"),
        ("a directory", "q", "q"),
        ("a directory elsewhere", "q", "done"),
        ("a file, over another one", "q", "full"),
    ] {
        let first = cluster.mount(1).join(what.replace(' ', "-"));
        for dir in ["q", "done", "full"] {
            std::fs::create_dir_all(first.join(dir)).expect("a directory");
        }
        for n in 0..rounds {
            let path = first.join("q").join(n.to_string());
            if what.starts_with("a directory") {
                std::fs::create_dir(path)
            } else {
                File::create(path).map(drop)
            }
            .expect("it is made");
            File::create(first.join("full").join(n.to_string())).expect("a file");
        }

        let target = |n: usize| {
            if from == to {
                format!("{n}.done")
            } else {
                n.to_string()
            }
        };
        let outcomes = at_once(rounds, |node, n| {
            let dir = cluster
                .mount(node)
                .join(first.file_name().expect("it has a name"));
            std::fs::rename(
                dir.join(from).join(n.to_string()),
                dir.join(to).join(target(n)),
            )
        });

        for (n, outcome) in outcomes.iter().enumerate() {
            assert!(
                [[done, gone], [gone, done]].contains(outcome),
                "{what}, {n}: {outcome:?}\n{}",
                cluster.logs()
            );
            assert!(first.join(to).join(target(n)).exists());
        }
    }

    // If both nodes exchange the names, the result is the original state.
    let dir = |node| cluster.mount(node);
    std::fs::write(dir(1).join("x"), "x").expect("a file");
    std::fs::write(dir(1).join("y"), "y").expect("a file");
    let mut exchanged = false;
    let mut both = 0;
    for round in 0..rounds {
        let outcome = at_once(1, |node, _| {
            harness::sys::rename(
                &dir(node).join("x"),
                &dir(node).join("y"),
                libc::RENAME_EXCHANGE,
            )
        })[0];
        assert!(
            outcome
                .iter()
                .all(|o| [done, Some(libc::ESTALE)].contains(o)),
            "{outcome:?}"
        );

        exchanged ^= outcome.iter().filter(|o| **o == done).count() == 1;
        both += usize::from(outcome == [done, done]);
        let x = std::fs::read_to_string(dir(1 + round % 2).join("x")).expect("the file exists");
        assert_eq!(
            x == "y",
            exchanged,
            "round {round}: {outcome:?}\n{}",
            cluster.logs()
        );
    }

    assert!(both > rounds / 2, "{both} of {rounds}");
    cluster.fsck(2);
}

/// Deployments swap a link in this way.
#[test]
#[ignore = "long: takes much processor time"]
fn swapped_links_never_vanish() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    let here = cluster.mount(1);
    let there = cluster.mount(2);
    sh(&here, "mkdir release; ln -s release current");

    let swaps = std::thread::spawn(move || {
        sh(
            &here,
            "for i in $(seq 300); do ln -s release new; mv -T new current; done",
        )
    });
    while !swaps.is_finished() {
        assert!(
            std::fs::symlink_metadata(there.join("current"))
                .expect("the link")
                .is_symlink()
        );
        assert!(
            std::fs::metadata(there.join("current"))
                .expect("its target")
                .is_dir()
        );
    }

    swaps.join().expect("all swaps succeed");
}
