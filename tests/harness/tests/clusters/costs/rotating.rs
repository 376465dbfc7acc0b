//! Holds the targets of `docs/internals/hdds.md`. The program `rotating` has the jobs and their
//! limits.

use harness::cluster::{Options, RealCluster, clock, pulsar, run, sh};
use harness::rotating::{Disk, Launcher};
use mirror::testing::rotating::{ROTATION, SEEK};
use std::process::Command;
use std::time::Duration;

const TIME_MAX: Duration = Duration::from_secs(1800);

#[track_caller]
fn rotating(arguments: &str) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_rotating"));
    command.args(arguments.split(' '));
    let output = run(command, TIME_MAX).expect("it ends");
    println!("{}", output.text);
    assert_eq!(output.code, 0, "{}", output.errors);
}

/// A call that the model missed would flatter each figure.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_model_counts_and_delays_a_daemon() {
    let launcher = Launcher::new(&pulsar()).expect("a launcher");
    let options = Options {
        nodes: 2,
        ..Options::default()
    };
    let cluster = RealCluster::up_with(launcher.path(), &options);
    let slow = Disk::rotating(&cluster.disk(1)).expect("a model");
    let fast = Disk::flash(&cluster.disk(2)).expect("a model");

    slow.delay(5);
    let begun = clock();
    sh(
        &cluster.mount(2),
        "dd if=/dev/urandom of=file bs=1M count=8 oflag=sync",
    );
    assert!(clock() - begun >= 5 * 8 * ROTATION);
    for counts in [slow.counts(), fast.counts()] {
        assert!(
            counts.bytes_written >= 8 << 20 && counts.flushes >= 8,
            "{counts}"
        );
    }

    slow.delay(0);
    cluster.stop(&[1, 2]);
    cluster.start(&[1, 2]);
    let bytes_read = || slow.counts().bytes_read + fast.counts().bytes_read;
    let before = bytes_read();
    sh(&cluster.mount(1), "cat file >/dev/null");
    assert!(bytes_read() - before >= 8 << 20);

    let counts = slow.counts();
    assert!(counts.seeks > 0 && counts.booked() > SEEK * counts.seeks as u32);
    assert_eq!(fast.counts().booked(), Duration::ZERO);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn init_is_quick_on_large_disks() {
    rotating("targets init");
}

#[test]
#[ignore = "long: takes much processor time"]
fn a_reboot_reads_only_missed_changes() {
    rotating("targets reboot");
}

#[test]
#[ignore = "long: takes much processor time"]
fn a_restart_keeps_replication_cheap() {
    rotating("targets replication");
}

#[test]
#[ignore = "long: takes much processor time"]
fn old_snapshots_keep_sending_cheap() {
    rotating("targets history");
}

#[test]
#[ignore = "long: takes much processor time"]
fn large_listings_seldom_seek() {
    rotating("targets listing");
}

#[test]
#[ignore = "long: alone, because the processors must keep up with the disks"]
fn streams_run_at_the_disks_speed() {
    rotating("targets stream");
}

#[test]
#[ignore = "long: alone, because the processors must keep up with the disks"]
fn aged_file_systems_keep_streams_fast() {
    rotating("targets aged");
}

#[test]
#[ignore = "long: alone, because the processors must keep up with the disks"]
fn fronts_keep_streams_fast() {
    rotating("targets front-stream --slowdown 4");
}

#[test]
#[ignore = "long: alone, because the processors must keep up with the disks"]
fn scattered_writes_stall_no_neighbour() {
    rotating("targets fsync");
}

#[test]
#[ignore = "long: alone, because the processors must keep up with the disks"]
fn scrub_and_rebuild_use_all_disks() {
    // Two cores cannot feed twelve disks. With less data, the fixed cost of epochs hides the rate.
    rotating("targets idle --gib 8 --slowdown 3");
}

#[test]
#[ignore = "long: alone, because the processors must keep up with the disks"]
fn scrub_and_rebuild_yield_to_programs() {
    rotating("targets busy");
}

#[test]
#[ignore = "long: alone, because the processors must keep up with the disks"]
fn a_rebuild_keeps_a_third() {
    rotating("targets floor --gib 2 --slowdown 4");
}

#[test]
#[ignore = "long: alone, because the processors must keep up with the disks"]
fn a_balance_fills_all_disks() {
    rotating("targets balance --slowdown 4");
}

#[test]
#[ignore = "long: takes much processor time"]
fn costs_grow_no_faster_than_jobs() {
    // A search for changes reads the tags of each changed region. These files fill only seven
    // regions, so changes all over them would cost as much as a search of the whole tree.
    rotating("growth --files 100000 --same-changes");
}

#[test]
#[ignore = "long: measures a placement that unit tests check"]
fn walks_read_no_rotating_disk() {
    rotating("targets structures");
}

#[test]
#[ignore = "long: alone, because the processors must keep up with the disks"]
fn fronts_save_seeks_and_rotations() {
    rotating("targets front");
}

#[test]
#[ignore = "long: takes much processor time"]
fn databases_wait_for_no_rotating_disk() {
    rotating("targets database");
}
