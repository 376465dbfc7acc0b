//! Jobs on many files or locks do not pay a wait, a probe or a copy for each of them.

use crate::common::pulsar;
use cluster::shell::tally::REQUEST_ALLOCATIONS;
use harness::cluster::{Options, RealCluster, sh};
use harness::costs::Counts;
use harness::sys::{self, LockKind, LockMode};
use harness::trees::outwait_lifetimes;
use std::fs::{self, File};
use std::path::Path;

const DIRECTORIES: usize = 20;
const FILES_EACH: usize = 20;
const FILES: usize = DIRECTORIES * FILES_EACH;
/// On a busy machine, tokens can come one by one, and lifetimes can end early. That only adds to
/// the counts, so the best attempt counts.
const ATTEMPTS: usize = 3;

fn make_tree(top: &Path) {
    for dir in 0..DIRECTORIES {
        let dir = top.join(format!("d{dir}"));
        fs::create_dir_all(&dir).expect("a directory");
        for file in 0..FILES_EACH {
            fs::write(dir.join(format!("f{file}")), "text").expect("a file");
        }
    }
    sh(top, "sync -f .");
}

fn spent_on<T>(cluster: &RealCluster, job: impl FnOnce() -> T) -> Counts {
    let before = Counts::read(cluster);
    job();
    Counts::read(cluster).since(&before)
}

/// Fails unless an attempt keeps a limit for each file. It gets its number, and returns its count.
#[track_caller]
fn limit(what: &str, most: f64, attempt: impl Fn(usize) -> u64) {
    for number in 0..ATTEMPTS {
        let each = attempt(number) as f64 / FILES as f64;
        println!("{what}: {each:.2} of {most} for each file");
        if each <= most {
            return;
        }
    }
    panic!("too many {what}");
}

/// Each command finds all tokens on the other node.
fn check_quota(cluster: &RealCluster) {
    let waits = |node: usize, verb: &str, options: &[&str]| {
        let dir = cluster.mount(node).join("tree").display().to_string();
        let args = [&["quota", verb, &dir], options].concat();
        let spent = spent_on(cluster, || pulsar(cluster, node, &args));
        spent.meter("tokens", "wait for a token")
    };
    limit("waits of quota set and quota remove", 0.33, |_| {
        let set = waits(2, "set", &["--size", "1G"]);
        set.max(waits(1, "remove", &[]))
    });
}

fn check_clone(cluster: &RealCluster) {
    pulsar(cluster, 1, &["volume", "create", "source"]);
    let source = pulsar(cluster, 1, &["volume", "path", "source"]);
    make_tree(Path::new(source.trim()));
    limit("flushes of a clone", 0.2, |attempt| {
        let args = ["volume", "clone", "source", &format!("copy{attempt}")];
        let spent = spent_on(cluster, || pulsar(cluster, 1, &args));
        spent.meter("cache", "wait for a flush")
    });
}

/// `cp -a` gives each file its mode through an access list.
fn check_walk(cluster: &RealCluster) {
    let mount = cluster.mount(1);
    limit("requests of du after cp -a", 1.0, |attempt| {
        sh(&mount, &format!("cp -a tree copy{attempt}"));
        outwait_lifetimes();
        let spent = spent_on(cluster, || sh(&mount, &format!("du -s copy{attempt}")));
        spent.requests().map(|(_, count)| count).sum()
    });
}

/// A copy of the earlier locks would grow step by step, with an allocation for each.
fn check_locks(cluster: &RealCluster) {
    const BATCH: u64 = 100;
    const EARLIER: u64 = 1000;
    let file = File::create_new(cluster.mount(1).join("locked")).expect("a file");
    let allocations = |numbers: std::ops::Range<u64>, is_released: bool| {
        let set = |mode, number: u64| {
            sys::lock(&file, LockKind::Process, mode, 1000 + 2 * number, 1, false).expect("a lock");
        };
        let spent = spent_on(cluster, || {
            for number in numbers {
                set(LockMode::Write, number);
                if is_released {
                    set(LockMode::Unlock, number);
                }
            }
        });
        spent.tally(&REQUEST_ALLOCATIONS)
    };

    // The node borrows the file's locks meanwhile, so no later request leaves its thread.
    allocations(0..BATCH, true);
    allocations(0..1, false);
    let beside_one = allocations(1..1 + BATCH, true);
    allocations(1..EARLIER, false);
    let beside_many = allocations(EARLIER..EARLIER + BATCH, true);
    println!("allocations of {BATCH} locks: {beside_one} beside one, {beside_many} beside many");
    assert!(beside_many <= beside_one + 6 * BATCH);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn large_jobs_work_in_batches() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        timings: "patient",
        ..Options::default()
    });
    make_tree(&cluster.mount(1).join("tree"));
    check_quota(&cluster);
    check_walk(&cluster);
    check_locks(&cluster);
    check_clone(&cluster);
}
