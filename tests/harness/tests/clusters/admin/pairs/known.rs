//! Pairs that once had no order. A seed meets each of them only now and then.

use super::cluster_of;
use super::command::{Command, Order, ReplicationChange, ScheduleChange, Scope};
use super::draw::{Meeting, Round, Stop};
use super::driver::Driver;
use crate::common::{SOON, pulsar, refused};
use harness::baddisk::BadDisk;
use harness::cluster::sh;

/// Lets two commands meet, each before its last step. The driver learns those steps from earlier
/// rounds, so a test repeats its pair.
fn meet(driver: &mut Driver<'_>, meeting: Meeting, one: Command, other: Command) {
    let round = Round {
        orders: [(1, one), (2, other)].map(|(node, command)| Order { node, command }),
        meeting,
        stops: [Stop { percent: 99 }; 2],
    };
    if let Err(why) = driver.play(round) {
        panic!("{}{why}", harness::WRONG);
    }
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn no_schedule_loses_a_change() {
    let cluster = cluster_of(2);
    let driver = &mut Driver::new(&cluster);
    for scope in [Scope::Whole, Scope::Wiki] {
        for count in [2, 3] {
            let hourly = Command::Schedule(scope, ScheduleChange::Hourly(count));
            let daily = Command::Schedule(scope, ScheduleChange::Daily(count));
            meet(driver, Meeting::Within, hourly, daily);
        }
    }
}

#[test]
#[ignore = "long: a further case"]
fn no_new_schedule_loses_its_quota() {
    let cluster = cluster_of(2);
    let driver = &mut Driver::new(&cluster);
    let schedule = Command::Schedule(Scope::Wiki, ScheduleChange::Daily(7));
    for _ in 0..5 {
        meet(driver, Meeting::Together, Command::RemoveQuota, schedule);
    }
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn no_replication_loses_a_change() {
    let cluster = cluster_of(2);
    let driver = &mut Driver::new(&cluster);
    for number in 2..5 {
        let every = Command::Replicate(ReplicationChange::EveryHours(number));
        let rate = Command::Replicate(ReplicationChange::RateMib(number));
        meet(driver, Meeting::Together, every, rate);
    }
}

#[test]
#[ignore = "long: a further case"]
fn a_removal_fails_no_finished_creation() {
    let cluster = cluster_of(2);
    let driver = &mut Driver::new(&cluster);
    let create = Command::CreateVolume {
        name: "db",
        size_mib: 20,
    };
    for _ in 0..3 {
        meet(driver, Meeting::Within, create, Command::RemoveVolume("db"));
    }
}

#[test]
#[ignore = "long: a further case"]
fn an_undone_setting_fails_its_command() {
    let cluster = cluster_of(3);
    sh(
        &cluster.mount(1),
        "head -c 64M /dev/urandom >file; sync file",
    );
    cluster.stop(&[3]);
    let disk = BadDisk::below(&cluster, 3);
    cluster.start(&[3]);
    cluster.wait_healthy();

    disk.order("slow 300");
    std::thread::scope(|scope| {
        let raise = ["fs", "set", "dev", "copies=3"];
        let cluster = &cluster;
        scope.spawn(move || refused(cluster, 1, &raise, "another command has changed"));
        cluster.wait_status(2, "the copying has begun", SOON, |status| {
            status["filesystems"][0]["copies"] == 3
        });
        pulsar(cluster, 2, &["fs", "set", "dev", "copies=2", "--yes"]);
    });
    drop(cluster);
}
