//! The daemons give back the memory that they no longer need.

use crate::common::{SOON, pulsar};
use harness::baddisk::BadDisk;
use harness::cluster::{Options, RealCluster, sh};
use serde_json::Value;
use std::fs;
use std::os::unix::fs::chown;
use std::path::PathBuf;

const MIB: u64 = 1 << 20;
const DELETIONS: usize = 10;
/// The size of the files in each file system.
const FILLED_BYTES: u64 = 4 * MIB;
/// The logs of the events and of the configuration grow, and hash tables keep their size.
const GROWTH_BYTES_MAX: u64 = 3 * MIB;

/// The live heap without the tag caches, which belong to the disks.
fn heap_bytes(status: &Value) -> u64 {
    let bytes = |key: &str| status[key].as_u64().expect(key);
    bytes("heap_bytes") - bytes("cached_tag_bytes")
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn deleted_file_systems_free_their_memory() {
    let cluster = RealCluster::up(&Options::default());
    let heap_of = |node| heap_bytes(&cluster.status(node).expect("a status"));
    let before = [1, 2, 3].map(heap_of);
    sh(cluster.dir(), "mkdir writer reader");

    for _ in 0..DELETIONS {
        pulsar(&cluster, 1, &["mkfs", "scratch"]);
        pulsar(&cluster, 1, &["fs", "set", "scratch", "events=on"]);
        for (node, name) in [(1, "writer"), (2, "reader")] {
            let dir = cluster.dir().join(name).display().to_string();
            pulsar(&cluster, node, &["mount", "scratch", &dir]);
        }
        let fill = format!("head -c {FILLED_BYTES} /dev/urandom | split -b 128K - writer/");
        sh(cluster.dir(), &fill);
        sh(
            cluster.dir(),
            "cat reader/* >/dev/null; umount writer reader",
        );
        assert!(
            heap_of(1) > before[0] + FILLED_BYTES / 2,
            "the heap lacks the cache"
        );
        pulsar(&cluster, 1, &["fs", "delete", "scratch", "--yes"]);
    }

    for (node, bytes) in (1..).zip(before) {
        let what = format!("the heap is back at {bytes} bytes");
        cluster.wait_status(node, &what, SOON, |status| {
            heap_bytes(status) <= bytes + GROWTH_BYTES_MAX
        });
        println!("n{node}: from {bytes} to {} bytes", heap_of(node));
    }
}

/// The limit of the control group. With it, the memory counts as short below 100 MiB.
const GROUP_BYTES: u64 = 400 * MIB;
const DATABASE_BYTES: u64 = 192 * MIB;
/// The program would not fit into the group beside the whole cache.
const PROGRAM_MIB: u64 = 280;
/// Of the bytes that the cache gives up, the kernel gets at least this share.
const RETURNED_PERCENT_MIN: u64 = 85;

/// Writes a database, and reads it twice in random order, so that the daemon caches all of it.
const READER: &str = "import os, random, sys
size, piece = int(sys.argv[1]), int(sys.argv[2])
fd = os.open('n1/database', os.O_RDWR | os.O_CREAT)
for _ in range(size >> 17): os.write(fd, bytes(1 << 17))
os.fsync(fd)
places = list(range(0, size, piece))
for seed in range(2):
    random.Random(seed).shuffle(places)
    for at in places: os.pread(fd, piece, at)";

/// Takes its memory step by step, and waits for the daemon while the group is nearly full. So a
/// busy machine only prolongs the test, but a daemon that keeps its memory stops the program.
const HOG: &str = "import sys, time
limit, mib, usage = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3]
held, until = [], time.monotonic() + 60
while len(held) < mib:
    if limit - int(open(usage).read()) > 16 << 20: held.append(bytearray(b'x') * (1 << 20))
    elif time.monotonic() > until: sys.exit(f'TIME LIMIT: only {len(held)} MiB are free')
    time.sleep(0.01)";

/// The memory that the kernel can take from a process only by swapping it out.
fn anonymous_bytes(process: i32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{process}/status")).expect("a process");
    let line = status.lines().find(|line| line.starts_with("RssAnon:"));
    let kib = line.and_then(|line| line.split_whitespace().nth(1)?.parse::<u64>().ok());
    kib.expect("a size") << 10
}

/// A control group with a limit for its memory.
struct MemoryGroup {
    dir: PathBuf,
    /// The name of the file with its usage.
    usage: &'static str,
}

impl MemoryGroup {
    /// Returns `None` if this machine does not allow it.
    fn new() -> Option<MemoryGroup> {
        let own = fs::read_to_string("/proc/self/cgroup").expect("the groups");
        let first_version = own.lines().find_map(|line| line.split_once(":memory:"));
        let (parent, limit, usage) = match first_version {
            Some((_, path)) => (
                format!("/sys/fs/cgroup/memory{path}"),
                "memory.limit_in_bytes",
                "memory.usage_in_bytes",
            ),
            None => ("/sys/fs/cgroup".into(), "memory.max", "memory.current"),
        };

        let dir = tempfile::Builder::new()
            .prefix("pulsar-test-")
            .tempdir_in(parent);
        let dir = dir.ok()?.keep();
        let group = MemoryGroup { dir, usage };
        fs::write(group.dir.join(limit), GROUP_BYTES.to_string()).ok()?;
        Some(group)
    }
}

impl Drop for MemoryGroup {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir(&self.dir) {
            eprintln!("cannot remove {}: {error}", self.dir.display());
        }
    }
}

#[test]
#[ignore = "long: a further case"]
fn the_cache_gives_way_to_a_program() {
    give_way_after_reads_of(128 << 10);
}

/// The cache keeps such pieces as single blocks, and those that stay lie all over its memory.
#[test]
#[ignore = "needs root and /dev/fuse; alone, because its many small reads need the disk"]
fn small_pages_give_their_memory_back() {
    give_way_after_reads_of(16 << 10);
}

fn give_way_after_reads_of(piece_bytes: u64) {
    let Some(group) = MemoryGroup::new() else {
        return harness::skip("cannot make a control group with a limit for memory");
    };
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        copies: 1,
        ..Options::default()
    });
    let daemons = cluster.daemons();
    let members = group.dir.join("cgroup.procs");
    fs::write(&members, daemons[0].to_string()).expect("a move into the group");
    fs::write(cluster.dir().join("reader.py"), READER).expect("a script");
    fs::write(cluster.dir().join("hog.py"), HOG).expect("a script");
    let bytes_of = |status: &Value, key: &str| status[key].as_u64().expect(key);

    sh(
        cluster.dir(),
        &format!("python3 reader.py {DATABASE_BYTES} {piece_bytes}"),
    );
    let status = cluster.status(1).expect("a status");
    let cached = bytes_of(&status, "cached_bytes");
    assert!(cached + PROGRAM_MIB * MIB > GROUP_BYTES, "{cached}");
    let resident = anonymous_bytes(daemons[0]);

    let hog = format!(
        "echo $$ >{}; exec python3 hog.py {GROUP_BYTES} {PROGRAM_MIB} {}",
        members.display(),
        group.dir.join(group.usage).display()
    );
    sh(cluster.dir(), &hog);
    assert_eq!(cluster.daemons(), daemons);

    let status = cluster.status(1).expect("a status");
    let dropped = cached - bytes_of(&status, "cached_bytes");
    let returned = resident.saturating_sub(anonymous_bytes(daemons[0]));
    println!("the cache has dropped {dropped} bytes, and the kernel has got {returned}");
    assert!(returned * 100 >= dropped * RETURNED_PERCENT_MIN);
    cluster.wait_status(1, "the cache may grow again", SOON, |status| {
        bytes_of(status, "cache_limit_bytes") > GROUP_BYTES - PROGRAM_MIB * MIB
    });
}

/// Each change of a directory's owner can begin a flush that no call waits for.
#[test]
#[ignore = "long: a further case"]
fn new_owners_pile_up_no_flushes() {
    const CHANGES: u32 = 5000;
    const GROWTH_BYTES_MAX: u64 = 32 * MIB;

    // This disk must outlive the cluster.
    let disk;
    let cluster = RealCluster::up(&Options {
        copies: 3,
        ..Options::default()
    });
    sh(&cluster.mount(1), "mkdir dir && sync -f .");

    // The new daemon of n1 cannot tell that no other node knows the directory, so it sends notices.
    cluster.stop(&[1, 2]);
    disk = BadDisk::below(&cluster, 2);
    cluster.start(&[1, 2]);
    cluster.wait_healthy();
    let dir = cluster.mount(1).join("dir");
    let give = |user| chown(&dir, Some(user), None).expect("a new owner");
    give(CHANGES);

    let daemons = cluster.daemons();
    let resident = || -> u64 { daemons.iter().copied().map(anonymous_bytes).sum() };
    let before = resident();
    disk.order("hang");
    for user in 0..CHANGES {
        give(user);
    }
    let growth = resident().saturating_sub(before);
    disk.order("well");
    assert!(growth <= GROWTH_BYTES_MAX, "{growth} bytes");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_cache_beyond_its_group_gets_reported() {
    let Some(group) = MemoryGroup::new() else {
        return harness::skip("cannot make a control group with a limit for memory");
    };
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        copies: 1,
        ..Options::default()
    });
    cluster.stop(&[1]);

    let start = format!(
        "sed -i '/^cache_mib/d' {config}; sed -i '1i cache_mib = 512' {config}
        echo $$ >{members}; exec {program} dev --dir {dir} start 1",
        config = cluster.config(1).display(),
        members = group.dir.join("cgroup.procs").display(),
        program = cluster.program().display(),
        dir = cluster.dir().display(),
    );
    sh(cluster.dir(), &start);
    let events = pulsar(&cluster, 1, &["events"]);
    assert!(events.contains("daemon's control group"), "{events}");
}
