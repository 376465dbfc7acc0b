//! Two file systems fill and empty one pool in turn, so that the regions of each go to the other.
//! Meanwhile disks and nodes die and return, and the power fails during trims and compactions.
//!
//! At most one disk or node is absent at a time, so the two copies cover each fault.
//! `PULSAR_ROUNDS` sets the number of rounds.

mod records;
mod writer;

use super::healing::{has_problem, list, on};
use crate::common::soon;
use cluster::prng::Prng;
use harness::baddisk::BadDisk;
use harness::cluster::{Options, RealCluster, clock, sh};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use records::{BLOCK, Records};
use serde_json::Value;
use std::fs;
use std::io::{BufRead, BufReader, ErrorKind};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use writer::Writer;

const NODES: [usize; 5] = [1, 2, 3, 4, 5];
const FILE_SYSTEMS: [&str; 2] = ["dev", "other"];
/// A mirror then has up to four regions.
const DISK_SIZE: &str = "4700M";
/// Each job must get this much of the pool, which is more than half. So it gets regions that the
/// other file system has had in the round before.
const JOB_MIB_MIN: u64 = 5600;
/// A file of the job. It only reserves most of its blocks, which keeps the drill cheap.
const FILLER_MIB: u64 = 60;
/// Beside so many of those, one small file stays. It keeps its mirror from going back as a whole.
const FILLERS_PER_SURVIVOR: u64 = 5;
const MIB: u64 = (1 << 20) / BLOCK;
/// A node logs these when whole mirrors have gone, and when the maps of the others have changed.
const CUT_SIGNS: [&str; 2] = ["back to the pool", "up are"];
/// The power fails at most this long after such a line.
const CUT_SPREAD_MS: u64 = 100;
/// The power fails at most this long after a compaction has begun to copy.
const COPY_SPREAD_MS: u64 = 3000;

/// What dies while the pool fills, and returns while it empties.
#[derive(Clone, Copy, Debug)]
enum Victim {
    Nothing,
    Disk(usize),
    Node(usize),
}

/// The files with which one file system fills the pool.
struct Job {
    fillers: Records,
    survivors: Records,
}

/// The cluster with its writers. The fields are dropped in this order.
struct Drill {
    writers: Vec<Writer>,
    cluster: RealCluster,
    disks: Vec<BadDisk>,
    random: Prng,
    victim: Victim,
}

fn taken_mib(status: &Value, fs: &str) -> u64 {
    let own = list(&status["mirrors"]).iter().filter(|m| m["fs"] == fs);
    own.filter_map(|m| m["size_bytes"].as_u64()).sum::<u64>() >> 20
}

impl Drill {
    fn new() -> Drill {
        let cluster = RealCluster::up(&Options {
            nodes: NODES.len(),
            disk_size: DISK_SIZE,
            ..Options::default()
        });
        cluster.stop(&NODES);
        let mut drill = Drill {
            writers: Vec::new(),
            disks: Vec::from_iter(NODES.map(|node| BadDisk::below(&cluster, node))),
            cluster,
            random: Prng::new(clock().as_nanos() as u64),
            victim: Victim::Nothing,
        };
        drill.cluster.start(&NODES);
        on(&drill.cluster, 1, "heal --after 5s");
        on(&drill.cluster, 1, "mkfs other");

        for node in NODES {
            let other = drill.mount("other", node);
            fs::create_dir(&other).expect("a mount point");
            let line = format!("mount other {}", other.display());
            on(&drill.cluster, node, &line);

            for fs in FILE_SYSTEMS {
                let seed = drill.random.next_u64();
                let writer = Writer::start(node, fs, drill.mount(fs, node), seed);
                drill.writers.push(writer);
            }
        }
        drill
    }

    fn mount(&self, fs: &str, node: usize) -> PathBuf {
        match fs {
            "dev" => self.cluster.mount(node),
            _ => self.cluster.dir().join(format!("{fs}{node}")),
        }
    }

    fn running(&self) -> Vec<usize> {
        let is_up = |node: &usize| !matches!(self.victim, Victim::Node(dead) if dead == *node);
        Vec::from_iter(NODES.into_iter().filter(is_up))
    }

    fn any_of(&mut self, nodes: &[usize]) -> usize {
        nodes[self.random.below(nodes.len() as u64) as usize]
    }

    fn any_running(&mut self) -> usize {
        self.any_of(&self.running())
    }

    fn writers_on(&self, nodes: &[usize]) -> impl Iterator<Item = &Writer> {
        self.writers.iter().filter(|w| nodes.contains(&w.node))
    }

    /// Cuts the power of some machines. Their disks lose a part of what was not flushed.
    fn switch_off(&mut self, nodes: &[usize]) {
        for writer in self.writers_on(nodes) {
            writer.excuse();
        }
        if nodes.len() > 1 {
            // The command that kills them needs longer to start than a trim takes.
            for daemon in self.cluster.daemons() {
                kill(Pid::from_raw(daemon), Signal::SIGSTOP).expect("the daemon runs");
            }
        }
        self.cluster.kill(nodes);

        for node in nodes {
            let seed = self.random.next_u64();
            self.disks[node - 1].order(&format!("lose {seed}"));
        }
    }

    fn switch_on(&self, nodes: &[usize]) {
        self.cluster.start(nodes);
        for writer in self.writers_on(nodes) {
            writer.wait_for_progress();
        }
    }

    fn kill_victim(&mut self) {
        match self.victim {
            Victim::Nothing => {}
            Victim::Disk(node) => self.disks[node - 1].order("vanish"),
            Victim::Node(node) => self.switch_off(&[node]),
        }
    }

    fn revive_victim(&mut self) {
        match std::mem::replace(&mut self.victim, Victim::Nothing) {
            Victim::Nothing => {}
            Victim::Disk(node) => {
                self.switch_off(&[node]);
                self.disks[node - 1].order("well");
                self.switch_on(&[node]);
            }
            Victim::Node(node) => self.switch_on(&[node]),
        }
    }

    /// Fills the pool from all nodes that stay up. The victim dies on the way.
    fn fill(&mut self, job: &mut Job) {
        let fs = job.fillers.fs();
        let fatal_filler = self.random.below(JOB_MIB_MIN / FILLER_MIB);
        let mut mount = PathBuf::new();
        for filler in 0.. {
            if filler == fatal_filler {
                self.kill_victim();
            }

            let mut result = Ok(());
            if filler % FILLERS_PER_SURVIVOR == 0 {
                let node = self.any_running();
                mount = self.mount(fs, node);
            } else if filler % FILLERS_PER_SURVIVOR == FILLERS_PER_SURVIVOR / 2 {
                result = job.survivors.create(&mount, 0, 0..2 * MIB);
            }
            let reserved = FILLER_MIB * MIB;
            let first = self.random.below(reserved - 4);
            let result =
                result.and_then(|()| job.fillers.create(&mount, reserved, first..first + 4));

            if let Err(error) = result {
                assert_eq!(error.kind(), ErrorKind::StorageFull, "{mount:?}: {error}");
                let got = filler * FILLER_MIB;
                println!("  {fs} is full after {got} MiB");
                assert!(got >= JOB_MIB_MIN, "{fs} has got only {got} MiB");
                return;
            }
        }
    }

    /// Removes each file with this chance.
    fn prune(&mut self, records: &mut Records, percent: u64, node: usize) {
        let mut files = records.files();
        files.retain(|_| self.random.below(100) < percent);
        let mount = self.mount(records.fs(), node);
        records.remove(&mount, &files).expect("the files go");
        sh(&mount, "sync -f .");
    }

    /// Cuts the power of all machines during a trim, or during the zeroing that follows it.
    fn cut_during_trim(&mut self, fs: &'static str, node: usize) {
        soon("the trim waits for no node", || {
            let trial = self.cluster.pulsar(node, &["fs", "trim", fs, "--dry-run"]);
            trial.is_ok_and(|output| output.code == 0)
        });

        let log = self.cluster.config(node).with_file_name("data/pulsard.log");
        let sign = CUT_SIGNS[self.random.below(CUT_SIGNS.len() as u64) as usize];
        let signs = || {
            fs::read_to_string(&log)
                .expect("a log")
                .matches(sign)
                .count()
        };
        let before = signs();
        let mut trim = Command::new(self.cluster.program());
        trim.arg("--config").arg(self.cluster.config(node));
        let mut trim = trim.args(["fs", "trim", fs]).spawn().expect("it starts");
        while signs() == before && trim.try_wait().expect("a child").is_none() {
            std::thread::sleep(Duration::from_millis(10));
        }
        let pause_ms = self.random.below(CUT_SPREAD_MS);
        self.cut_beside(trim, Duration::from_millis(pause_ms));
    }

    /// Cuts the power of all machines while a compaction copies, and then lets another one finish.
    fn compact(&mut self, fs: &'static str) {
        let node = self.any_running();
        let mut command = Command::new(self.cluster.program());
        command.arg("--config").arg(self.cluster.config(node));
        command.args(["fs", "compact", fs]).stderr(Stdio::piped());
        let mut compaction = command.spawn().expect("it starts");

        // It tells its plan just before it copies.
        let mut output = BufReader::new(compaction.stderr.take().expect("a pipe"));
        let mut plan = String::new();
        output.read_line(&mut plan).expect("its output");
        assert!(plan.starts_with("the compaction of"), "{plan}");
        print!("  {plan}");
        let pause_ms = self.random.below(COPY_SPREAD_MS);
        self.cut_beside(compaction, Duration::from_millis(pause_ms));

        self.cluster.wait_healthy();
        print!("  {}", on(&self.cluster, node, &format!("fs compact {fs}")));
    }

    /// Cuts the power of all machines after a pause, and starts them again.
    fn cut_beside(&mut self, mut command: Child, pause: Duration) {
        std::thread::sleep(pause);
        let has_ended = command.try_wait().expect("a child").is_some();
        let running = self.running();
        self.switch_off(&running);
        let moment = if has_ended { "after" } else { "during" };
        println!("  the power has failed {moment} the command");

        let _ = command.kill();
        command.wait().expect("the command ends");
        self.switch_on(&running);
    }

    /// Reads all files, each on any node.
    fn check(&mut self, jobs: &[Job]) {
        for records in jobs.iter().flat_map(|job| [&job.fillers, &job.survivors]) {
            let node = self.any_running();
            records.check(&self.mount(records.fs(), node));
        }
        for index in 0..self.writers.len() {
            let node = self.any_running();
            let writer = &self.writers[index];
            writer.check(self.mount(writer.fs, node));
        }
        self.assert_no_repairs(self.running()[0]);
    }

    /// Reads every copy. The mounts would hide a block that is overwritten on only one of them.
    fn scrub(&self) {
        on(&self.cluster, 1, "scrub start");
        let mut report = Value::Null;
        soon("the scrub ends", || {
            let text = on(&self.cluster, 1, "scrub status --json");
            report = serde_json::from_str(&text).expect("a report");
            report["state"] == "done"
        });
        assert!(report["found"] == 0 && report["repaired"] == 0, "{report}");
    }

    /// Panics if a read has met a damaged copy since the daemons' start.
    fn assert_no_repairs(&self, node: usize) {
        let status = self.cluster.status(node).expect("a status");
        for disk in list(&status["disks"]) {
            let damaged = disk["errors"]["damaged"].as_u64();
            assert!(matches!(damaged, None | Some(0)), "{disk}");
        }
    }

    fn round(&mut self, number: usize, jobs: &mut [Job]) {
        let own = number % jobs.len();
        let fs = FILE_SYSTEMS[own];
        let node = self.any_of(&NODES);
        self.victim = [Victim::Disk(node), Victim::Node(node), Victim::Nothing][number % 3];
        println!(
            "round {number}: {fs} fills the pool, and {:?} dies",
            self.victim
        );

        self.fill(&mut jobs[own]);
        self.check(jobs);

        // A trim waits only for the removals of its own node.
        let node = self.any_running();
        self.prune(&mut jobs[own].fillers, 60, node);
        self.prune(&mut jobs[own].survivors, 60, node);
        self.cut_during_trim(fs, node);
        self.check(jobs);

        // This trim meets the resync.
        self.revive_victim();
        self.prune(&mut jobs[own].fillers, 100, node);
        self.cut_during_trim(fs, node);
        self.cluster.wait_healthy();
        let status = self.cluster.status(1).expect("a status");
        assert!(!has_problem(&status, "data_lost"), "{status:#}");

        on(&self.cluster, 1, &format!("gc start {fs}"));
        print!("  {}", on(&self.cluster, 1, &format!("fs trim {fs}")));
        self.compact(fs);
        let status = self.cluster.status(1).expect("a status");
        println!(
            "  taken: {:?} MiB",
            FILE_SYSTEMS.map(|fs| taken_mib(&status, fs))
        );
        self.check(jobs);
        self.scrub();
    }

    /// Stops the cluster, and compares what `salvage` finds with the mounted files.
    fn compare_with_salvage(&mut self, jobs: &[Job]) {
        for writer in &self.writers {
            writer.stop();
        }
        self.check(jobs);
        for node in NODES {
            sh(self.cluster.dir(), &format!("sync -f n{node} other{node}"));
        }
        for fs in FILE_SYSTEMS {
            on(&self.cluster, 1, &format!("gc start {fs}"));
            on(&self.cluster, 1, &format!("fsck {fs}"));
            let mount = self.mount(fs, 1);
            let copy = format!("mkdir -p mounted; cp -r {} mounted/{fs}", mount.display());
            sh(self.cluster.dir(), &copy);
        }
        self.switch_off(&NODES);
        self.cluster.fsck_stopped();

        // Any four disks have each block.
        let omitted = self.any_of(&NODES);
        let program = self.cluster.program().display();
        for omitted in [None, Some(omitted)] {
            let nodes = NODES.into_iter().filter(|node| Some(*node) != omitted);
            let disks = String::from_iter(nodes.map(|node| format!(" state/n{node}/disk.img")));
            let salvage = format!("rm -rf saved; '{program}' salvage{disks} --to saved");
            sh(self.cluster.dir(), &salvage);
            sh(self.cluster.dir(), "diff -r mounted saved");
        }
    }
}

#[test]
#[ignore = "long: needs root and /dev/fuse"]
fn tides_and_faults_lose_nothing() {
    let mut drill = Drill::new();
    let mut jobs = FILE_SYSTEMS.map(|fs| Job {
        fillers: Records::new(fs, "fillers".into(), &drill.mount(fs, 1)),
        survivors: Records::new(fs, "survivors".into(), &drill.mount(fs, 1)),
    });
    for number in 0..harness::size("PULSAR_ROUNDS", 6) {
        drill.round(number as usize, &mut jobs);
    }

    drill.compare_with_salvage(&jobs);
    let changes: u64 = drill.writers.iter().map(Writer::confirmed).sum();
    println!("the writers have synced {changes} changes");
}
