//! The kernel caches names, also missing ones. No node may see an old one.

use crate::common::pulsar;
use harness::cluster::{Options, RealCluster, clock, sh};
use nix::errno::Errno;
use nix::sys::stat::stat;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread::scope;
use std::time::Duration;

/// The inode number and the size behind a name.
fn look(path: &Path) -> Option<(u64, i64)> {
    match stat(path) {
        Ok(found) => Some((found.st_ino, found.st_size)),
        Err(Errno::ENOENT | Errno::ENOTDIR) => None,
        Err(error) => panic!("stat {}: {error}", path.display()),
    }
}

const CHANGES: [&str; 9] = [
    "rm x",
    "mv x new",
    "mv y x",
    "mkdir new",
    "mv sub new",
    "rm -r sub; mkdir sub",
    "mv x sub/z",
    "echo longer >x",
    "ln y new; rm y",
];
const NAMES: [&str; 6] = ["x", "y", "sub", "sub/z", "new", "new/z"];

fn look_at_all(dir: &Path) -> [Option<(u64, i64)>; NAMES.len()] {
    NAMES.map(|name| look(&dir.join(name)))
}

/// Node 1 caches all names of one directory for each change. `pause` runs, and node 2 changes them.
fn changes_are_seen(
    cluster: &RealCluster,
    round: &str,
    pause: impl FnOnce(),
    resume: impl FnOnce(),
) {
    let dir = |node: usize, change: usize| cluster.mount(node).join(format!("{round}-{change}"));
    for change in 0..CHANGES.len() {
        fs::create_dir(dir(3, change)).expect("a directory");
        sh(&dir(3, change), "mkdir sub; touch x y sub/z; sync . sub");
    }

    for change in 0..CHANGES.len() {
        let _ = [0, 1].map(|_| look_at_all(&dir(1, change)));
    }
    pause();
    for (change, line) in CHANGES.iter().enumerate() {
        sh(&dir(2, change), line);
    }

    resume();
    for (change, line) in CHANGES.iter().enumerate() {
        assert_eq!(
            look_at_all(&dir(1, change)),
            look_at_all(&dir(2, change)),
            "after '{line}' ({round})"
        );
    }
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn cached_names_follow_other_nodes() {
    let cluster = RealCluster::up(&Options::default());
    changes_are_seen(&cluster, "fresh", || {}, || {});
}

#[test]
#[ignore = "long: a further case"]
fn names_follow_changes_across_faults() {
    let cluster = RealCluster::up(&Options::default());
    changes_are_seen(
        &cluster,
        "restart",
        || _ = pulsar(&cluster, 1, &["restart"]),
        || {},
    );

    for (fault, remedy) in [("crash", "start"), ("pause", "resume")] {
        cluster.wait_healthy();
        changes_are_seen(
            &cluster,
            fault,
            || cluster.verb(fault, &[1]),
            || cluster.verb(remedy, &[1]),
        );
    }
}

/// semantics.md: "A node that is cut off waits instead of reading old data."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn frozen_daemons_serve_no_old_size() {
    let cluster = RealCluster::up(&Options::default());
    sh(&cluster.mount(3), "touch x y; sync .");
    let line = format!(
        "dev() {{ '{}' dev --dir . $1 1 >/dev/null; }}
        mkfifo ready go
        python3 -c \"import os, threading
def walk(): [os.stat('n1/' + name) for name in 'xy']
walk(); opened = os.open('n1/y', os.O_RDONLY); walk(); open('ready', 'w').close(); open('go').close()
threading.Thread(target=lambda: os.write(1, b'%d' % os.stat('n1/x').st_size)).start()
os.write(1, b'%d' % os.fstat(opened).st_size)\" &
        : <ready; dev pause; echo longer | tee n2/x >n2/y; : >go; sleep 0.3; dev resume; wait $!",
        cluster.program().display()
    );
    assert_eq!(sh(cluster.dir(), &line), "77");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn changes_leave_paths_and_inner_mounts_alone() {
    let cluster = RealCluster::up(&Options::default());
    let line = "top=$PWD; cd n1; mkdir cwd over; touch open x; mount -t tmpfs none over; touch over/mark; exec 7<open; cd cwd
        stat ../x ../open ../over >/dev/null; chmod 700 $top/n2/cwd $top/n2/over $top/n2/open; rm $top/n2/x
        [ ! -e ../x ]; [ -e ../over/mark ]; readlink /proc/self/cwd /proc/self/fd/7
        mv $top/n2/cwd $top/n2/moved; [ -e $top/n1/open ]; readlink /proc/self/cwd";
    let seen = sh(
        cluster.dir(),
        &format!("unshare -m --propagation slave sh -ec '{line}'"),
    );
    let top = cluster.mount(1);

    assert_eq!(
        seen.lines().map(PathBuf::from).collect::<Vec<_>>(),
        ["cwd", "open", "moved"].map(|name| top.join(name))
    );
}

/// The record that the name was missing has expired, but may still be in the mount state.
#[test]
#[ignore = "long: a further case"]
fn restarts_leave_new_inner_mounts_alone() {
    let cluster = RealCluster::up(&Options::default());
    let line = format!(
        "for i in $(seq 30); do [ ! -e n1/trial$i ]; sleep 0.01; done; all=$(seq 12)
        for i in $all; do mkdir n1/$i; [ ! -e n1/$i/early ]; sleep 0.08; done
        for i in $all; do [ ! -e n1/$i/new ]; done; sleep 1.25
        for i in $all; do mkdir n2/$i/new; mount -t tmpfs none n1/$i/new; done
        while sleep 0.02; do for i in $all; do [ -d n1/$i/. ]; done; done >/dev/null 2>&1 & trap 'kill $!' EXIT
        \"{}\" dev --dir . on 1 restart >/dev/null
        for i in $all; do umount n1/$i/new; done",
        cluster.program().display()
    );
    sh(cluster.dir(), &line);
}

/// Runs each job again and again in a thread of its own, until `main` returns.
fn beside<T>(jobs: &[&(dyn Fn(u64) + Sync)], main: impl FnOnce() -> T) -> T {
    struct Stop<'a>(&'a AtomicBool);
    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, SeqCst);
        }
    }

    let is_over = &AtomicBool::new(false);
    scope(|scope| {
        let _stop = Stop(is_over);
        for job in jobs {
            scope.spawn(move || {
                for round in (0..).take_while(|_| !is_over.load(SeqCst)) {
                    job(round);
                }
            });
        }
        main()
    })
}

/// Keeps taking the kernel's lock of a directory.
fn churn(dir: &Path) {
    let path = dir.join(format!("by-{}", nix::unistd::gettid()));
    File::create_new(&path)
        .and_then(|_| fs::remove_file(&path))
        .expect("no program sees ESTALE");
}

/// The notification about a name needs the directory's lock, and its holder may wait at the name
/// barrier.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn lock_holders_pass_a_name_barrier() {
    let cluster = RealCluster::up(&Options::default());
    for trial in 0..20 {
        let [here, there] = [1, 2].map(|node| cluster.mount(node).join(trial.to_string()));
        fs::create_dir(&here).expect("a directory");
        let _in_use = File::create_new(here.join("x")).expect("a file");
        beside(
            &[
                &|_| churn(&here),
                &|_| churn(&here),
                &|_| churn(&here),
                &|_| churn(&here),
            ],
            || {
                assert!(look(&here.join("x")).is_some());
                fs::rename(there.join("x"), there.join("y")).expect("a rename");
                assert_eq!(look(&here.join("x")), None);
            },
        );
    }
}

/// The kernel cannot forget a file that is in use, and this holder of the lock blocks the
/// notification.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn blocked_barriers_leak_no_old_name() {
    let cluster = RealCluster::up(&Options::default());
    let [here, there] = [1, 2].map(|node| cluster.mount(node));
    sh(&cluster.mount(3), "touch x y; sync .");
    look_at_all(&here);

    let _in_use = File::open(here.join("x")).expect("a file");
    let dir = File::open(&here).expect("the root");
    fs::rename(there.join("y"), there.join("x")).expect("a rename");
    scope(|scope| {
        scope.spawn(|| {
            harness::sys::set_xattr_of(&dir, "user.any", b"1").expect("no program sees ESTALE")
        });
        std::thread::sleep(Duration::from_millis(50));
        fs::set_permissions(here.join("x"), PermissionsExt::from_mode(0o604)).expect("a mode");
    });
    assert_eq!(sh(&there, "stat -c %a x"), "604\n");
}

/// This call takes the directory's lock before it meets the name barrier.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn lock_holders_wait_for_no_expiry() {
    let cluster = RealCluster::up(&Options::default());
    let wait = |trial: u32| {
        let [here, there] = [1, 2].map(|node| cluster.mount(node).join(trial.to_string()));
        let _in_use = fs::create_dir(&here)
            .and_then(|()| File::create_new(here.join("x")))
            .expect("a file");
        fs::remove_file(there.join("x")).expect("a removal");
        let begun = clock();
        harness::sys::set_xattr(&here, "user.any", b"1").expect("an attribute");
        let waited = clock().saturating_sub(begun);
        assert_eq!(look(&here.join("x")), None);
        waited
    };

    // A busy machine can delay single trials.
    assert!(
        (0..5)
            .map(wait)
            .filter(|waited| *waited > Duration::from_millis(700))
            .count()
            < 3
    );
}

/// Each of them holds the directory's lock in turn.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn hundreds_of_threads_pass_one_barrier() {
    let cluster = RealCluster::up(&Options::default());
    let [here, there] = [1, 2].map(|node| cluster.mount(node));
    let start = std::sync::Barrier::new(601);
    scope(|scope| {
        for thread in 0..600 {
            let start = &start;
            let path = here.join(thread.to_string());
            scope.spawn(move || {
                (
                    start.wait(),
                    File::create(path).expect("no program sees ESTALE"),
                )
                    .0
            });
        }

        let _in_use = fs::create_dir(here.join("old")).and_then(|()| File::open(here.join("old")));
        let moved = fs::rename(there.join("old"), there.join("new"));
        start.wait();
        moved.expect("a rename");
    });
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn removed_directories_keep_no_names() {
    let cluster = RealCluster::up(&Options::default());
    sh(cluster.dir(), "mkdir second n1/dir; touch n1/dir/file");
    crate::common::mount_separately(&cluster);

    let line = "top=$PWD; trap 'cd /; umount $top/second' EXIT; cd n1/dir; [ -e file ]; exec 7<file
        mv $top/second/dir/file $top/second/; rmdir $top/second/dir; [ ! -e file ]";
    sh(cluster.dir(), line);
}

#[test]
#[ignore = "long: a further case"]
fn busy_directories_show_no_old_name() {
    let cluster = RealCluster::up(&Options::default());
    let path = |node: usize, step: u64| cluster.mount(node).join(format!("step{step}"));
    File::create_new(path(1, 0)).expect("a file");
    let reached = AtomicU64::new(0);
    let check = |node: usize| {
        let step = reached.load(SeqCst);
        let is_there = (step..step + 3)
            .map(|step| look(&path(node, step)))
            .filter(Option::is_some)
            .count()
            > 0;
        assert!(
            is_there || reached.load(SeqCst) > step,
            "node {node} misses step {step}"
        );
        assert!(
            step == 0 || look(&path(node, step - 1)).is_none(),
            "node {node} sees the name before step {step}"
        );
    };

    beside(
        &[&|_| check(1), &|_| check(2), &|_| check(3), &|_| {
            churn(&cluster.mount(1))
        }],
        || {
            let begun = clock();
            for step in (1..).take_while(|_| clock().saturating_sub(begun) < Duration::from_secs(5))
            {
                let node = 1 + step as usize / 7 % 2;
                fs::rename(path(node, step - 1), path(node, step)).expect("a rename");
                reached.store(step, SeqCst);
            }
        },
    );
}

/// A rename passes the name barriers, and then waits for the kernel's lock for renames between
/// directories.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_waiting_rename_wins_no_claim() {
    let cluster = RealCluster::up(&Options::default());
    let [here, there] = [1, 2].map(|node| cluster.mount(node));
    sh(
        &there,
        "mkdir jobs taken from to; touch jobs/x from/slow; sync . jobs from",
    );
    sh(cluster.dir(), "ls n1/from n1/to; echo token >n3/from/slow");
    look(&here.join("jobs/x"));

    let pause = || std::thread::sleep(Duration::from_millis(30));
    let claim = |mount: &Path| fs::rename(mount.join("jobs/x"), mount.join("taken/x")).is_ok();
    cluster.verb("pause", &[3]);
    let wins = scope(|scope| {
        scope.spawn(|| fs::rename(here.join("from/slow"), here.join("to/slow")));
        pause();
        let first = scope.spawn(|| claim(&here));
        pause();
        let second = scope.spawn(|| (claim(&there), look(&here.join("taken/x"))).0);
        std::thread::sleep(Duration::from_millis(150));
        cluster.verb("resume", &[3]);
        [first, second].map(|thread| thread.join().expect("a claim"))
    });
    assert_ne!(wins[0], wins[1]);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn saving_by_rename_never_fails() {
    save_by_rename(100);
}

#[test]
#[ignore = "long: repeats the saves"]
fn many_saves_by_rename_never_fail() {
    save_by_rename(300);
}

fn save_by_rename(saves: u32) {
    let cluster = RealCluster::up(&Options::default());
    let save = |node: usize| {
        let dir = cluster.mount(node);
        let own = dir.join(format!("new-{node}"));
        fs::write(&own, "text")
            .and_then(|()| fs::rename(&own, dir.join("saved")))
            .expect("a save");
        for entry in fs::read_dir(&dir).expect("a listing") {
            drop(entry);
        }
    };
    beside(&[&|_| save(2), &|_| save(3)], || {
        for _ in 0..saves {
            save(1);
        }
    });
}
