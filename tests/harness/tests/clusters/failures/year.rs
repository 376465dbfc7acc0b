//! A year in an hour: five nodes carry the soak's load and some services through the troubles of a
//! year, and no command helps them. `tests/year.sh` runs it.
//!
//! Between the set-up and the last checks, the test only asks for reports. A wrong result does not
//! end the run, so that one run shows all of them.

mod alerts;
mod clients;
mod journal;
mod machines;
mod monitor;
mod phases;
mod sectors;
mod snapshots;

use crate::common::pulsar;
use crate::disks::healing::{list, on};
use alerts::Inbox;
use clap::ValueEnum;
use clients::Client;
use harness::LATE;
use harness::cluster::{Options, RealCluster, clock, logs, sh};
use harness::load::{Kind, Load, Pace};
use journal::Journal;
use machines::Machines;
use parking_lot::Mutex;
use phases::Phase;
use sectors::Decay;
use serde_json::Value;
use snapshots::Schedule;
use std::collections::BTreeSet;
use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const NODES: [usize; 5] = [1, 2, 3, 4, 5];
/// The full file system takes all five disks. In the end, each of the last two must hold all that
/// it has not given back. The load of five nodes keeps at least 45 regions in use.
const DISK_SIZE: &str = "8G";
/// The size of each large file of the load.
const LARGE_MIB: u64 = 32;
const PACE: Pace = Pace {
    small: Duration::from_millis(250),
    large: Duration::from_secs(15),
};
/// The limit of each wait. The longest is for the healing, which may copy most of the files.
const PATIENCE: Duration = Duration::from_secs(400);
/// Between two phases, sectors go bad at this interval.
const DECAY_PAUSE: Duration = Duration::from_secs(120);
const LOOK_PAUSE: Duration = Duration::from_secs(1);
/// The second site, in the cluster's directory.
const SECOND_SITE: &str = "state/copy";
/// The files that the run adds to the logs of its daemons.
const RECORDS: [&str; 2] = [alerts::MAILS, monitor::SAMPLES];

/// The order of the fields matters: the cluster must be dropped before its machines.
struct Year {
    load: Load,
    clients: Vec<Client>,
    cluster: RealCluster,
    machines: Machines,
    journal: Journal,
    inbox: Mutex<Inbox>,
    schedule: Mutex<Schedule>,
    decay: Mutex<Decay>,
    /// The nodes that run, and of these the ones whose disks work.
    nodes: Mutex<BTreeSet<usize>>,
    disks: Mutex<BTreeSet<usize>>,
    /// Whether the reboots have begun. They would hide a leak, so they end the samples.
    has_rebooted: AtomicBool,
}

fn now_s() -> i64 {
    let now = nix::time::clock_gettime(nix::time::ClockId::CLOCK_REALTIME);
    now.expect("the date").tv_sec()
}

/// Whether each mirror has current copies on two nodes, and exactly these disks serve.
fn is_healed(status: &Value, disks: &BTreeSet<usize>) -> bool {
    let has_two_nodes = |mirror: &Value| {
        let mut nodes = BTreeSet::new();
        for copy in list(&mirror["copies"]) {
            let works = disks.iter().any(|disk| copy["disk"] == *disk);
            let is_current = copy["state"] == "in_sync" && copy["reachable"] == true;
            if works != is_current {
                return false;
            }
            nodes.extend(copy["node"].as_str().filter(|_| is_current));
        }
        nodes.len() >= 2
    };

    let mirrors = list(&status["mirrors"]);
    status["current"] == true && !mirrors.is_empty() && mirrors.iter().all(has_two_nodes)
}

impl Year {
    /// Does all that the administrator ever does.
    fn set_up(length: Duration) -> Year {
        let journal = Journal::new();
        journal.say("phase: set-up");
        // If the set-up fails, this too must be dropped after the cluster.
        let mut machines = Machines::default();
        let cluster = RealCluster::up(&Options {
            nodes: NODES.len(),
            disk_size: DISK_SIZE,
            netns: true,
            ..Options::default()
        });
        journal.say(&format!("the cluster is in {}", cluster.dir().display()));

        sectors::write_old_files(&cluster);
        let schedule = Schedule::with_past(&cluster, length);
        cluster.stop(&NODES);
        machines.install(&cluster);
        machines::boot(&cluster, &NODES, None);
        cluster.wait_healthy_within(PATIENCE);

        let clients = vec![Client::of_database(&cluster), Client::of_share(&cluster)];
        let load = Load::start(cluster.mounts(), Kind::value_variants(), LARGE_MIB, PACE);
        let load = load.expect("the load starts");
        on(&cluster, 1, "heal --after 30s");
        on(&cluster, 1, "alert add mailto:root");
        let target = cluster.dir().join(SECOND_SITE).display().to_string();
        let options = "--every 1m --dir /load --exclude large --exclude pool-*";
        let mut replicate = vec!["replicate", "add", "dev", &target];
        replicate.extend(options.split(' '));
        pulsar(&cluster, 1, &replicate);

        Year {
            load,
            clients,
            cluster,
            machines,
            journal,
            inbox: Mutex::default(),
            schedule: Mutex::new(schedule),
            decay: Mutex::default(),
            nodes: Mutex::new(NODES.into()),
            disks: Mutex::new(NODES.into()),
            has_rebooted: AtomicBool::new(false),
        }
    }

    /// Waits for a condition. If it never holds, that is a finding, and the run continues.
    fn await_that(&self, what: &str, mut holds: impl FnMut() -> bool) {
        let end = clock() + PATIENCE / 2;
        while !holds() {
            if clock() > end {
                return self.journal.find(&format!("{LATE}never: {what}"));
            }
            std::thread::sleep(LOOK_PAUSE);
        }
    }

    fn wait_healed(&self) {
        let disks = self.disks.lock().clone();
        let what = format!("each block is on two of the disks {disks:?}");
        self.cluster
            .wait_status(1, &what, PATIENCE, |status| is_healed(status, &disks));
    }

    /// Waits until each thread of the load has made progress. That ends all excuses for errors.
    fn settle(&self) {
        if let Err(why) = self.load.settle(PATIENCE) {
            panic!("{why}");
        }
    }

    /// The report of a command. `None` if the node gives none.
    fn report(&self, node: usize, line: &str) -> Option<Value> {
        let args = Vec::from_iter(line.split(' ').chain(["--json"]));
        serde_json::from_str(&self.cluster.pulsar(node, &args).ok()?.text).ok()
    }

    /// Spreads the phases evenly, so that the last one begins when `length` has passed.
    fn pass(&self, phases: &[Phase], length: Duration) {
        let begun = clock();
        let gaps = u32::try_from(phases.len().max(2) - 1).expect("a few phases");
        self.settle();
        for (at, phase) in (0..).zip(phases) {
            self.rest_until(begun + length * at / gaps);
            let number = at + 1;
            let count = phases.len();
            self.journal
                .say(&format!("phase {number} of {count}: {}", phase.name()));
            self.play(*phase);
            self.wait_healed();
            self.await_clients();
            self.inbox.lock().end_phase();
        }

        self.journal.say("phase: the last checks");
        self.settle();
        self.check_files();
        self.check_clients();
        self.check_alerts();
        self.check_snapshots();
        self.check_copies();
    }

    fn rest_until(&self, end: Duration) {
        while clock() + 2 * DECAY_PAUSE < end {
            std::thread::sleep(DECAY_PAUSE);
            self.spoil_next_disk();
        }
        std::thread::sleep(end.saturating_sub(clock()));
    }

    /// Reads all acknowledged files, and compares the second site.
    fn check_files(&self) {
        let files = self.load.check_all();
        self.journal
            .say(&format!("{files} acknowledged files were read"));
        let compared = self.load.rest(PATIENCE, || self.check_second_site());
        compared.expect("the load pauses");
        sectors::check_old_files(&self.cluster, "old");

        let (losses, failures) = self.load.complaints();
        if losses + failures > 0 {
            self.journal.find(&format!(
                "the load has met {losses} lost or wrong files, and {failures} errors"
            ));
        }
    }

    /// The writers pause, so the next run that comes by itself must bring all their files.
    fn check_second_site(&self) {
        let paused_s = now_s();
        self.await_that("the second site is current", || {
            let status = self.report(2, "replicate status").unwrap_or_default();
            let replica = &status["replicas"][0];
            replica["state"] == "whole" && replica["as_of"].as_i64() > Some(paused_s)
        });
        self.journal
            .say(on(&self.cluster, 1, "replicate verify dev").trim());

        let excluded = "-x large -x 'pool-*' -x .pulsar-receive";
        let compare = format!("diff -rq {excluded} n2/load {SECOND_SITE}");
        sh(self.cluster.dir(), &compare);
    }

    /// The scrub reads each current copy, so it shows that both nodes really have each block.
    fn check_copies(&self) {
        self.wait_healed();
        let status = self.cluster.status(1).expect("a status");
        if status["data_safe"]["level"] != "ok" {
            let answer = &status["data_safe"]["text"];
            self.journal.find(&format!("is the data safe? {answer}"));
        }

        on(&self.cluster, 1, "scrub start");
        let mut scrub = Value::Null;
        self.await_that("the scrub ends", || {
            scrub = self.report(1, "scrub").unwrap_or_default();
            // The whole scrub stays incomplete, because the lost node does not answer.
            let lines = scrub["lines"].to_string();
            let is_done = |node: &usize| lines.contains(&format!("n{node}: done"));
            self.disks.lock().iter().all(is_done)
        });
        if scrub["found"] != 0 || scrub["repaired"] != 0 || scrub["total"] == 0 {
            self.journal.find(&format!("the scrub says {scrub:#}"));
        }
        let checked = self.load.rest(PATIENCE, || self.cluster.fsck(1));
        checked.expect("the load pauses");
    }
}

impl Drop for Year {
    fn drop(&mut self) {
        self.load.give_up();
        if !std::thread::panicking() {
            return;
        }

        let dir = self.cluster.dir();
        let kept = logs().join(dir.file_name().unwrap_or_default());
        drop(fs::create_dir_all(&kept));
        for name in RECORDS {
            drop(fs::copy(dir.join(name), kept.join(name)));
        }
    }
}

/// The phases that `PULSAR_YEAR_PHASES` names, or all.
fn chosen_phases() -> Vec<Phase> {
    let mut phases = Phase::value_variants().to_vec();
    let names = std::env::var("PULSAR_YEAR_PHASES").unwrap_or_default();
    let names = Vec::from_iter(names.split_terminator(','));
    let known = Vec::from_iter(phases.iter().map(|phase| phase.name()));
    for name in &names {
        let is_known = known.iter().any(|known| known == name);
        assert!(is_known, "there is no phase {name}; choose from {known:?}");
    }

    phases.retain(|phase| names.is_empty() || names.contains(&&*phase.name()));
    phases
}

#[test]
#[ignore = "long: takes ten minutes; alone, because it needs all processors"]
fn a_year_passes_without_an_administrator() {
    let length = Duration::from_secs(60) * harness::size("PULSAR_YEAR_MINUTES", 0);
    let phases = chosen_phases();
    let year = Year::set_up(length);

    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for client in &year.clients {
            scope.spawn(|| client.work(year.cluster.dir(), || is_over.load(Ordering::SeqCst)));
        }
        let course = scope.spawn(|| year.pass(&phases, length));
        year.monitor(length, || course.is_finished());
        is_over.store(true, Ordering::SeqCst);
        if course.join().is_err() {
            year.journal.find("the run has ended early, as shown above");
        }
    });

    if phases.len() == Phase::value_variants().len() {
        year.decay.lock().judge(&year.journal);
    }
    let findings = year.journal.findings();
    assert!(findings.is_empty(), "\n{}", findings.join("\n"));
    year.journal
        .say("the year has passed, and all is as it should be");
}
