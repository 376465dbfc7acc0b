//! `chown -R` sends its notices ahead. That must save the waits, and keep the promise about new
//! owners. The simulator has no kernels, so it cannot count this job.

use harness::cluster::{Options, RealCluster, clock, sh};
use harness::costs::Counts;
use harness::delay::Switch;
use harness::sys::as_user;
use harness::trees::outwait_lifetimes;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};

const DIRECTORIES: usize = 30;
const FILES_EACH: usize = 20;
/// Waits for notices, for each file.
const WAITS_MAX: f64 = 0.33;
/// So long that the processors add no whole round trip to a call.
const ROUND_TRIP_MS: u32 = 100;
/// The first file waits for the tokens and for the notices of all files. The directory's notice
/// takes two more, because its token travels to the node that has made it.
const TRIPS_EACH_MAX: u128 = 4;
/// On a busy machine, the tokens of a directory can come one by one. That only adds waits, so the
/// best attempt counts.
const ATTEMPTS: usize = 3;
const USER: u32 = 4711;

fn file_path(top: &str, dir: usize, file: usize) -> String {
    format!("{top}/d{dir:02}/f{file:02}")
}

fn make_tree(cluster: &RealCluster, top: &str, directories: usize) {
    let mount = cluster.mount(1);
    for dir in 0..directories {
        fs::create_dir_all(mount.join(format!("{top}/d{dir:02}"))).expect("a directory");
        for file in 0..FILES_EACH {
            File::create_new(mount.join(file_path(top, dir, file))).expect("a file");
        }
    }
    sh(&mount, "sync -f .");
    outwait_lifetimes();
}

/// The waits for notices, for each file.
fn waits_of_chown(cluster: &RealCluster, top: &str) -> f64 {
    make_tree(cluster, top, DIRECTORIES);
    let before = Counts::read(cluster);
    sh(&cluster.mount(2), &format!("chown -R {USER}:{USER} {top}"));
    let spent = Counts::read(cluster).since(&before);

    let notices = spent.meter("tokens", "wait for a notice");
    println!("{top}: {notices} waits for notices");
    assert!(notices >= DIRECTORIES as u64, "each directory needs one");
    notices as f64 / (DIRECTORIES * FILES_EACH) as f64
}

fn delay_links(cluster: &RealCluster) -> Switch {
    let identify = format!("ip netns identify {}", cluster.daemons()[0]);
    let of_node = sh(cluster.dir(), &identify);
    let (prefix, _) = of_node.rsplit_once('-').expect("a namespace");
    let namespace = PathBuf::from(format!("/run/netns/{prefix}-switch"));
    Switch::start(&namespace, ROUND_TRIP_MS.into()).expect("a switch")
}

/// The round trips in series that the calls of `chown -R` take in a typical directory.
fn trips_of_chown(cluster: &RealCluster, top: &str) -> u128 {
    const LEARNING: usize = 2;
    const COUNTED: usize = 5;
    make_tree(cluster, top, LEARNING + COUNTED);
    let mount = cluster.mount(2);
    sh(&mount, &format!("ls -lR {top}"));
    let _switch = delay_links(cluster);

    let trips_of = |path: &Path| {
        let begun = clock();
        chown(path, Some(USER), None).expect("a new owner");
        clock().saturating_sub(begun).as_millis() / u128::from(ROUND_TRIP_MS)
    };
    let mut trips = Vec::new();
    for dir in 0..LEARNING + COUNTED {
        let dir = mount.join(format!("{top}/d{dir:02}"));
        let entries = fs::read_dir(&dir).expect("a directory");
        let mut paths = Vec::from_iter(entries.map(|entry| entry.expect("a name").path()));
        paths.push(dir);
        trips.push(paths.iter().map(|path| trips_of(path)).sum::<u128>());
    }
    println!("{top}: round trips in each directory: {trips:?}");

    let counted = &mut trips[LEARNING..];
    counted.sort_unstable();
    assert!(counted[0] > 0, "the links have no delay");
    counted[COUNTED / 2]
}

/// Node 3 opens one file before its early notice, and one between that notice and the change. Its
/// kernel checks `fchmod` against the owner that it has cached.
fn check_open_descriptors(cluster: &RealCluster) {
    const LAST: usize = 3;
    let top = "opened";
    make_tree(cluster, top, LAST + 1);
    let open =
        |file| File::open(cluster.mount(3).join(file_path(top, LAST, file))).expect("a file");
    let give = |dir, files: std::ops::Range<usize>| {
        for file in files {
            let path = cluster.mount(2).join(file_path(top, dir, file));
            chown(path, Some(USER), None).expect("a new owner");
        }
    };

    let early = open(12);
    for dir in 0..LAST {
        give(dir, 0..FILES_EACH);
    }
    give(LAST, 0..10);
    let late = open(11);

    for (number, file) in [(11, late), (12, early)] {
        give(LAST, number..number + 1);
        let changed = as_user(USER, || file.set_permissions(Permissions::from_mode(0o600)));
        changed.unwrap_or_else(|error| panic!("file {number} has its old owner: {error}"));
    }
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn chown_of_a_tree_shares_its_notices() {
    let cluster = RealCluster::up(&Options {
        netns: true,
        ..Options::default()
    });
    let is_cheap = |attempt| waits_of_chown(&cluster, &format!("tree{attempt}")) <= WAITS_MAX;
    assert!((0..ATTEMPTS).any(is_cheap), "chown -R waits too often");
    check_open_descriptors(&cluster);

    let is_fast = |attempt| trips_of_chown(&cluster, &format!("far{attempt}")) <= TRIPS_EACH_MAX;
    assert!((0..ATTEMPTS).any(is_fast), "too many round trips");
}
