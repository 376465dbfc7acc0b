//! Everyday jobs on one node stay cheap. The limits are counts, so they hold on each machine.
//!
//! Each job begins when the kernel's names have expired. `requests` has the jobs with warm names.

use crate::common::soon;
use crate::costs::requests::linux_is_at_least;
use cluster::shell::tally::REPORT_STEPS;
use harness::callgrind::ProfiledDaemon;
use harness::cluster::{Options, RealCluster, clock, sh};
use harness::costs::{Costs, Counts};
use harness::trees::{SourceTree, outwait_lifetimes};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

/// Enough for a directory with a tree of leaves. The first five parts of a `SourceTree` have as
/// many.
const FILES: usize = 480;
const CONTENTS: [u8; 4096] = [1; 4096];

/// What time alone costs in a second: the heartbeats, the timers of write-behind, and the renewal
/// of the directories above the files.
const EACH_SECOND: Costs = costs([10.0, 200.0, 10_000.0, 10.0, 20.0, 60.0, 10.0]);
/// Each daemon makes a report for its alerts every few seconds. A job can meet only its beginning
/// or its end, so each of the two gets this allowance.
const REPORT_STEP: Costs = costs([0.0, 0.0, 4_000.0, 0.0, 0.0, 0.0, 0.0]);
/// Older kernels forget a directory's mode at each change of a name in it, and send a GETATTR.
const GETATTR: Costs = costs([1.0, 8.0, 0.0, 0.0, 1.0, 0.0, 0.0]);

/// Takes the costs in the order of their fields.
const fn costs(row: [f64; 7]) -> Costs {
    let [
        requests,
        allocations,
        other_allocations,
        decoded_inodes,
        token_uses,
        messages,
        groups,
    ] = row;
    Costs {
        requests,
        allocations,
        other_allocations,
        decoded_inodes,
        token_uses,
        messages,
        groups,
    }
}

/// A job that makes the same system calls for each of its files.
struct Job {
    name: &'static str,
    calls: fn(&Path, usize) -> io::Result<()>,
    limits: Costs,
    /// The limit for the threads that read requests, in the build of `./ci` on x86-64.
    instructions: u64,
}

/// Each job needs the files of those before it. The limits allow each request the two allocations
/// of a new context, because the scheduler decides whether it can reuse the last one.
const JOBS: [Job; 7] = [
    Job {
        name: "create",
        calls: |dir, i| File::create_new(dir.join(format!("a{i}"))).map(drop),
        limits: costs([4.0, 72.0, 20.0, 1.0, 2.0, 0.1, 0.02]),
        instructions: 150_000,
    },
    Job {
        name: "stat",
        calls: |dir, i| Ok(nix::sys::stat::stat(&dir.join(format!("a{i}"))).map(drop)?),
        limits: costs([1.0, 10.0, 2.0, 0.0, 2.0, 0.0, 0.0]),
        instructions: 20_000,
    },
    Job {
        name: "rename",
        calls: |dir, i| fs::rename(dir.join(format!("a{i}")), dir.join(format!("b{i}"))),
        limits: costs([3.0, 101.0, 20.0, 2.0, 5.0, 0.1, 0.02]),
        instructions: 225_000,
    },
    Job {
        name: "unlink",
        calls: |dir, i| fs::remove_file(dir.join(format!("b{i}"))),
        limits: costs([2.0, 58.0, 20.0, 2.0, 4.0, 0.1, 0.02]),
        instructions: 119_000,
    },
    Job {
        name: "create with 4 KiB",
        calls: |dir, i| File::create_new(dir.join(format!("c{i}")))?.write_all(&CONTENTS),
        limits: costs([5.0, 123.0, 60.0, 2.0, 4.0, 0.3, 0.08]),
        instructions: 238_000,
    },
    Job {
        name: "open and read",
        calls: read,
        limits: costs([5.0, 54.0, 20.0, 2.0, 6.0, 0.1, 0.02]),
        instructions: 94_000,
    },
    Job {
        name: "open and read again",
        calls: read,
        limits: costs([4.0, 24.0, 2.0, 0.0, 3.0, 0.0, 0.0]),
        instructions: 43_000,
    },
];

/// The limits for a rename and a removal in `remove_after_renames`. A slow run looks the new
/// names up again.
const RENAME_AND_REMOVAL: Costs = costs([5.0, 157.0, 40.0, 4.0, 9.0, 0.2, 0.04]);

/// Programs on a source tree, with their limits for each of its files.
const PROGRAMS: [(&str, Costs); 5] = [
    (
        "tar xf ../../tree.tar --wildcards 'src/part[0-4]'",
        costs([10.0, 208.0, 70.0, 5.8, 9.0, 0.4, 0.1]),
    ),
    (
        "grep -rc value_ src",
        costs([4.5, 53.0, 30.0, 2.6, 6.1, 0.1, 0.03]),
    ),
    (
        "git init -q; git add src",
        costs([17.6, 320.0, 130.0, 7.4, 19.8, 0.8, 0.2]),
    ),
    (
        "git status --porcelain",
        costs([1.8, 23.0, 10.0, 0.5, 4.5, 0.1, 0.02]),
    ),
    // A removal that meets a busy token wakes the prefetch, which then tries the tokens of the
    // tree. Without that, a file costs 2.9 inodes and 6 uses.
    ("rm -r src", costs([2.1, 82.0, 30.0, 3.6, 10.0, 0.1, 0.03])),
];

fn read(dir: &Path, i: usize) -> io::Result<()> {
    let mut contents = [0; CONTENTS.len()];
    File::open(dir.join(format!("c{i}")))?.read_exact(&mut contents)
}

/// With such names, a directory has as many blocks as with 2,000 short ones.
fn long_name(dir: &Path, prefix: char, i: usize) -> PathBuf {
    dir.join(format!("{prefix}{i:0>200}"))
}

/// No sync comes between the two passes, so each removal must come after the renames in all blocks
/// of the directory.
fn remove_after_renames(dir: &Path) {
    for i in 0..FILES {
        fs::rename(long_name(dir, 'a', i), long_name(dir, 'b', i)).expect("a rename");
    }
    for i in 0..FILES {
        fs::remove_file(long_name(dir, 'b', i)).expect("a removal");
    }
}

impl Job {
    fn run(&self, dir: &Path) {
        for i in 0..FILES {
            (self.calls)(dir, i).expect(self.name);
        }
    }
}

/// Runs a job and its write-behind. Returns whether each of its files has kept the limits.
fn is_cheap(cluster: &RealCluster, name: &str, limits: Costs, job: impl FnOnce()) -> bool {
    outwait_lifetimes();
    let begun = clock();
    let before = Counts::read(cluster);
    job();
    sh(&cluster.mount(1), "sync -f .");
    let counts = Counts::read(cluster).since(&before);
    let seconds = clock().saturating_sub(begun).as_secs_f64();

    let mut limits = limits.plus((1.0 + seconds) / FILES as f64, &EACH_SECOND);
    let report_steps = counts.tally(&REPORT_STEPS);
    limits = limits.plus(report_steps as f64 / FILES as f64, &REPORT_STEP);
    if !linux_is_at_least([7, 3]) {
        let changes = ["create", "mkdir", "link", "rename", "unlink", "rmdir"];
        let changes: u64 = changes.iter().map(|kind| counts.meter("files", kind)).sum();
        limits = limits.plus(changes as f64 / FILES as f64, &GETATTR);
    }

    let spent = counts.per(FILES);
    println!("{name}, in {seconds:.1} s: {spent}");
    assert!(
        spent.allocations > 0.0 && spent.token_uses > 0.0,
        "the daemons have not counted"
    );
    let excesses = spent.beyond(&limits);
    for excess in &excesses {
        println!("    TOO DEAR: {excess}");
    }
    excesses.is_empty()
}

#[test]
#[ignore = "needs root and /dev/fuse; alone, because the daemons read the mounts of other tests"]
fn everyday_jobs_stay_cheap() {
    let cluster = RealCluster::up(&Options::default());
    if !Counts::read(&cluster).has_tallies() {
        return harness::skip("only a build with debug assertions counts its steps");
    }
    let source = SourceTree::new().expect("a source tree");
    fs::copy(source.archive(), cluster.dir().join("tree.tar")).expect("the archive");
    sh(&cluster.mount(1), "mkdir calls renamed programs");

    let mut are_cheap = true;
    let dir = cluster.mount(1).join("calls");
    for job in &JOBS {
        are_cheap &= is_cheap(&cluster, job.name, job.limits, || job.run(&dir));
    }

    let dir = cluster.mount(1).join("renamed");
    for i in 0..FILES {
        File::create_new(long_name(&dir, 'a', i)).expect("a file");
    }
    sh(&dir, "sync -f .");
    let job = || remove_after_renames(&dir);
    are_cheap &= is_cheap(&cluster, "removal after renames", RENAME_AND_REMOVAL, job);

    let dir = cluster.mount(1).join("programs");
    for (line, limits) in PROGRAMS {
        are_cheap &= is_cheap(&cluster, line, limits, || drop(sh(&dir, line)));
    }
    assert!(are_cheap, "some jobs exceed their limits for each file");
}

#[test]
#[ignore = "long: alone, because a daemon under valgrind needs a processor of its own"]
fn everyday_jobs_take_few_instructions() {
    if let Some(why) = ProfiledDaemon::obstacle() {
        return harness::skip(why);
    }
    // Other nodes would declare so slow a daemon dead.
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        timings: "patient",
        ..Options::default()
    });
    sh(cluster.dir(), "mkdir n1/calls; umount n1");
    cluster.stop(&[1]);
    let mut daemon = ProfiledDaemon::start(&cluster, 1);
    let mount = cluster.mount(1);
    let dir = mount.join("calls");
    soon("the daemon serves the mount", || {
        let _ = cluster.pulsar(1, &["mount", "dev", mount.to_str().expect("a path")]);
        dir.exists()
    });

    let mut are_few = true;
    for job in &JOBS {
        sh(&dir, "sync -f .");
        outwait_lifetimes();
        let each = daemon.instructions_of(|| job.run(&dir)) / FILES as u64;
        println!("{}: {each} of {} instructions", job.name, job.instructions);
        are_few &= each <= job.instructions;
    }
    sh(cluster.dir(), "umount n1");
    assert!(are_few, "some jobs take too many instructions");
}
