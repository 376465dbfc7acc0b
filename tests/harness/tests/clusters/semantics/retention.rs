//! A descriptor with a gate that maps the pages from before its open. The tests need root and
//! /dev/fuse. `ci` runs them.

use super::gates::{PAGE, PAGES, always_cached, filled};
use crate::common::soon;
use crate::failures::blocking::worker;
use harness::cluster::{Options, RealCluster, sh};
use harness::costs::Counts;
use harness::locker::ok;
use harness::sys::{self, Mapping};
use nix::libc;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::thread::{scope, sleep};
use std::time::Duration;

#[test]
#[ignore = "needs root and /dev/fuse"]
fn pages_outlast_their_descriptor() {
    let cluster = always_cached(&Options::default());
    let [near, far] = [1, 2].map(|node| cluster.mount(node).join("file"));
    drop(filled(&near));

    // In the second round, a descriptor that only reads has brought the pages, without twins.
    for (round, byte) in [(0, 7), (1, 8)] {
        await_kept_pages(&cluster, &near);
        if round == 1 {
            let reader = File::open(&near).expect("it opens");
            rustix::fs::fadvise(&reader, 0, None, rustix::fs::Advice::DontNeed).expect("advice");
            assert!(asks_daemon(&cluster, &reader));
        }

        let file = sys::open(&near, true, 0).expect("it opens");
        let writer = File::options().write(true).open(&far).expect("it opens");
        let mut mapping = Mapping::new(&file, PAGE, true).expect("a mapping");
        let at = round * PAGE / 2;
        mapping.store(at, &[byte]).expect("a store");
        writer.write_all_at(&[9], at as u64 + 1).expect("a write");
        mapping.sync().expect("msync");
        assert_eq!(fs::read(&far).expect("a read")[at..at + 3], [byte, 9, 1]);
    }
}

fn asks_daemon(cluster: &RealCluster, file: &File) -> bool {
    let before = Counts::read(cluster);
    file.read_exact_at(&mut vec![0; PAGES * PAGE], 0)
        .expect("a read");
    let counts = Counts::read(cluster).since(&before);
    let mut requests = counts.requests();
    requests.any(|(name, count)| name == "read" && count > 0)
}

fn await_kept_pages(cluster: &RealCluster, path: &Path) {
    soon("a new descriptor finds the pages", || {
        await_releases();
        !asks_daemon(cluster, &sys::open(path, true, 0).expect("it opens"))
    });
    await_releases();
}

/// The kernel sends RELEASE in the background.
fn await_releases() {
    sleep(Duration::from_millis(200));
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn racing_direct_opens_lose_no_write() {
    let cluster = always_cached(&Options::default());
    for round in 0..60 {
        let [near, far, third] = [1, 2, 3].map(|node| cluster.mount(node).join(round.to_string()));
        fs::write(&near, [b'.'; PAGE]).expect("a file");
        for _ in 0..2 {
            fs::read(&near).expect("a read");
        }

        // The open with a gate has to wait for the exclusive token.
        fs::metadata(&third).expect("its attributes");
        fs::metadata(&near).expect("its attributes");
        let file = scope(|scope| {
            let gated = scope.spawn(|| sys::open(&near, true, 0).expect("it opens"));
            sleep(Duration::from_micros(round * 15));
            let _direct = sys::open(&near, true, libc::O_APPEND).expect("it opens");
            gated.join().expect("it ends")
        });
        sleep(Duration::from_millis(50));

        let writer = File::options().write(true).open(&far).expect("it opens");
        let mut mapping = Mapping::new(&file, PAGE, true).expect("a mapping");
        mapping.store(0, b"a").expect("a store");
        writer.write_all_at(b"B", 2).expect("a write");
        mapping.sync().expect("msync");
        assert_eq!(&fs::read(&third).expect("a read")[..3], b"a.B");
    }
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn killed_second_openers_overwrite_nothing() {
    let cluster = always_cached(&Options::default());
    let [near, far] = [1, 2].map(|node| cluster.mount(node).join("file"));
    drop(filled(&near));
    await_kept_pages(&cluster, &near);

    let mut first = worker(&near);
    assert_eq!(first.ask("sync 0"), ok());
    let mut second = worker(&near);
    assert_eq!(second.ask("sync 0"), ok());
    assert!(first.kill().is_ok());
    await_releases();
    assert_eq!(second.ask("store 0 bad"), ok());

    cluster.verb("pause", &[1]);
    kill(Pid::from_raw(second.pid().cast_signed()), Signal::SIGKILL).expect("it runs");
    let writer = sys::open(&far, true, 0).expect("it opens");
    writer.write_all_at(b"new", 8).expect("a write");
    writer.sync_all().expect("a sync");
    drop(writer);

    cluster.verb("resume", &[1]);
    cluster.wait_healthy();
    assert!(second.kill().is_ok());
    // The loss has blocked this session.
    sh(&cluster.mount(1), "setsid -w cat file >/dev/null");
    let contents = fs::read(&far).expect("a read");
    assert_eq!([&contents[..3], &contents[8..11]], [&[1; 3], b"new"]);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn closed_files_leave_live_twins_alone() {
    let cluster = always_cached(&Options::default());
    let [near, far] = [1, 2].map(|node| cluster.mount(node).join("file"));
    let file = filled(&near);
    let writer = File::options().write(true).open(&far).expect("it opens");
    let mut mapping = Mapping::new(&file, PAGE, true).expect("a mapping");
    mapping.load(0, 1).expect("a load");

    // These files have more pages than there are twins.
    let churn = "for i in $(seq 140); do dd if=/dev/zero bs=1M count=1 status=none 1<>$i; done";
    sh(&cluster.mount(1), churn);

    for offset in [0, 2, 4] {
        mapping.store(offset, b"A").expect("a store");
    }
    writer.write_all_at(b"B\x01B", 1).expect("a write");
    mapping.sync().expect("msync");
    assert_eq!(&fs::read(&far).expect("a read")[..5], b"ABABA");
}
