//! Applies faults to a real cluster under a load that verifies everything:
//! `rounds --faults kill,freeze,cut,power --rounds 20`.
//!
//! Each round applies one fault to one node, in turn, and waits until the cluster is healthy again:
//!
//! | fault | effect |
//! |---|---|
//! | `kill` | the daemon gets `kill -9`, and restarts: at once, or in every other round after the others have declared it dead |
//! | `freeze` | the daemon gets SIGSTOP, and SIGCONT after `--silence` seconds |
//! | `cut` | the node's network is cut, and restored after `--silence` seconds |
//! | `pair` | the node and the next one lose each other for `--silence` seconds: both ways, or in every other round one way |
//! | `slow` | the networks of all nodes carry 100 Mbit/s for `--silence` seconds. No call may fail |
//! | `crash` | only the daemon gets `kill -9`, and restarts as after `kill`. The load keeps its open files |
//! | `restart` | the daemon hands its mounts to a new one. No call may fail |
//! | `rollback` | the node is killed, and starts from an image of its disks and its state that is `--silence` seconds old |
//! | `class` | in a soak, the structures move to the rotating disks, and return after `--silence` seconds. No call may fail |
//! | `vanish` | the node's first disk vanishes. After `--silence` seconds the node is killed, and starts with that disk |
//! | `power` | all daemons are killed, and their disks lose a part of the data that was not flushed |
//!
//! After each round, another node reads back all data that was acknowledged. At the end, every node
//! does. The program measures how long calls on the *other* nodes took, and for how long none of
//! them ended after the start of each epoch. It needs root and /dev/fuse.
//!
//! Every call must end, and `status` must not be content beside a call that has made no progress
//! for 15 s. A fault may undo calls that no `fsync` has followed. The program acknowledges such
//! losses, so that the load can write again.
//!
//! The module `soak` has the long run with all features.

mod jobs;
mod machines;
mod soak;
mod watcher;

use clap::{Parser, ValueEnum};
use harness::baddisk::BadDisk;
use harness::cluster::{HEAL_TIME, Options, RealCluster, clock};
use harness::load::watch::Watch;
use harness::load::{Call, Kind, Load, Pace, standstill};
use harness::{FOUND, LATE, WRONG};
use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// How long the load may take to continue after the cluster is healthy again.
const SETTLE_TIME: Duration = Duration::from_secs(120);
/// A call that outlasts the fault by this time counts as one that never ends.
const CALL_TIME: Duration = Duration::from_secs(100);
/// From this age of a call on, the program reads the status of its node.
const SUSPECT_TIME: Duration = Duration::from_secs(5);
/// The pause of the threads that work beside the rounds.
const PAUSE: Duration = Duration::from_secs(1);
/// The epoch reaches all nodes within this time, so a later stall has another cause.
const EPOCH_TIME: Duration = Duration::from_millis(100);
/// In a soak, a step that writes many MiB is followed by this many pauses.
const LARGE_PAUSES: u32 = 100;
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Applies faults to a real cluster, and looks for lost files, wrong bytes and long pauses.
#[derive(Parser)]
#[command(after_help = harness::ENDS)]
struct Args {
    /// The faults to apply in turn [default: kill,freeze,cut,power; in a soak, all but power].
    #[arg(long, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// Total number of rounds.
    #[arg(long, default_value_t = 20)]
    rounds: usize,
    /// Begin rounds for this many seconds, instead of counting them.
    #[arg(long, conflicts_with = "rounds")]
    seconds: Option<u64>,
    /// The kinds of load, which run together.
    #[arg(long, value_delimiter = ',', default_value = "small")]
    load: Vec<Kind>,
    /// The size of each large file, and of all files that fill the pool, in MiB.
    #[arg(long, default_value_t = 512, default_value_if("soak", "true", "96"), value_parser = clap::value_parser!(u64).range(1..=2048))]
    mib: u64,
    /// Number of nodes.
    #[arg(long, default_value_t = 3)]
    nodes: usize,
    /// Seconds for which a freeze or a fault of the network lasts.
    #[arg(long, default_value_t = 30)]
    silence: u64,
    /// Where to keep the daemons' logs.
    #[arg(long)]
    logs: Option<PathBuf>,
    /// Run all loads and all features for --seconds, and also fail if memory, descriptors, threads
    /// or space keep growing.
    #[arg(long, requires = "seconds", conflicts_with = "load")]
    soak: bool,
    /// The pause between two steps of a load, in milliseconds. In a soak, all other pauses follow
    /// it [default in a soak: 250].
    #[arg(long, default_value_t = 20, default_value_if("soak", "true", "250"), value_parser = clap::value_parser!(u64).range(1..=500))]
    pace: u64,
    /// Where a soak writes its samples.
    #[arg(long, default_value = "soak.csv")]
    csv: PathBuf,
}

impl Args {
    fn faults(&self) -> Vec<Fault> {
        match (self.faults.is_empty(), self.soak) {
            (false, _) => self.faults.clone(),
            (true, false) => vec![Fault::Kill, Fault::Freeze, Fault::Cut, Fault::Power],
            (true, true) => soak::FAULTS.into(),
        }
    }

    /// Refuses a soak that cannot work.
    fn check_soak(&self) -> Result<(), String> {
        if self.faults.contains(&Fault::Power) {
            return Err(
                "a soak needs daemons that live through it: leave out the fault 'power'".into(),
            );
        }
        if self.nodes < 3 || self.seconds < Some(60) {
            return Err("a soak needs at least 3 nodes and 60 seconds".into());
        }

        let missing = soak::PROGRAMS
            .into_iter()
            .find(|program| !harness::sys::is_installed(program));
        missing.map_or(Ok(()), |program| {
            Err(format!("a soak needs the program '{program}': install it"))
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Fault {
    Kill,
    Freeze,
    Cut,
    Pair,
    Slow,
    Crash,
    Restart,
    Rollback,
    Class,
    Vanish,
    Power,
}

impl Fault {
    fn ends_daemon(self) -> bool {
        matches!(
            self,
            Fault::Kill
                | Fault::Crash
                | Fault::Restart
                | Fault::Rollback
                | Fault::Vanish
                | Fault::Power
        )
    }
}

/// The results of all rounds with one fault.
#[derive(Default)]
struct Tally {
    rounds: u64,
    files: u64,
    losses: u64,
    /// The longest call of each round.
    stalls: Vec<Duration>,
    /// How long each epoch held up the other nodes.
    epochs: Vec<Duration>,
}

/// The order of the fields matters: the cluster must be dropped before its disks.
struct Rounds {
    load: Load,
    cluster: RealCluster,
    disks: Vec<BadDisk>,
    nodes: Vec<usize>,
    silence: Duration,
    /// How long the copies may take to catch up after a fault.
    heal_time: Duration,
    /// Whether a fault that may undo calls has just ended.
    forgives: AtomicBool,
    is_over: AtomicBool,
}

impl Rounds {
    fn start(args: &Args) -> Result<Rounds, String> {
        let netns = args.soak
            || args
                .faults()
                .iter()
                .any(|fault| matches!(fault, Fault::Cut | Fault::Pair | Fault::Slow));
        let small = Duration::from_millis(args.pace);
        let (kinds, large, disk_size) = match &args.load[..] {
            _ if args.soak => (
                Kind::value_variants(),
                small * LARGE_PAUSES,
                if args.mib <= 96 { "3500M" } else { "32G" },
            ),
            kinds @ [Kind::Small] => (kinds, small, "1G"),
            kinds => (kinds, small, "8G"),
        };

        let cluster = RealCluster::up(&Options {
            nodes: args.nodes,
            netns,
            disk_size,
            copies: 2,
            ..Options::default()
        });
        let nodes: Vec<usize> = (1..=args.nodes).collect();
        let mut disks = Vec::new();
        if args.faults().contains(&Fault::Power) {
            cluster.stop(&nodes);
            disks.extend(nodes.iter().map(|node| BadDisk::below(&cluster, *node)));
            cluster.start(&nodes);
        }

        cluster.wait_healthy();
        if args.soak {
            machines::add_flash(&cluster, &nodes)?;
        }
        let load = Load::start(cluster.mounts(), kinds, args.mib, Pace { small, large })
            .map_err(|e| format!("the load does not start: {e}"))?;
        let heal_time = if args.soak {
            soak::HEAL_TIME
        } else {
            HEAL_TIME
        };
        let (forgives, is_over) = Default::default();

        Ok(Rounds {
            load,
            cluster,
            disks,
            nodes,
            silence: Duration::from_secs(args.silence),
            heal_time,
            forgives,
            is_over,
        })
    }

    /// The nodes whose calls may fail.
    fn victims(&self, fault: Fault, victim: usize) -> Vec<usize> {
        match fault {
            Fault::Power => self.nodes.clone(),
            Fault::Pair => vec![victim, victim % self.nodes.len() + 1],
            Fault::Slow | Fault::Restart | Fault::Class => Vec::new(),
            Fault::Kill
            | Fault::Crash
            | Fault::Freeze
            | Fault::Cut
            | Fault::Rollback
            | Fault::Vanish => {
                vec![victim]
            }
        }
    }

    /// Repeats a chore beside the rounds.
    fn meanwhile(&self, mut chore: impl FnMut()) {
        while !self.is_over.load(Ordering::SeqCst) {
            chore();
            std::thread::sleep(PAUSE);
        }
    }

    /// Acknowledges the losses of all nodes. That fails while a node is still away, so the caller
    /// repeats it.
    fn forgive(&self) {
        drop(self.cluster.pulsar(1, &["losses", "ack", "--yes"]));
    }

    /// Watches the calls that take long. Returns how many of them broke a rule.
    fn watch(&self) -> u64 {
        let mut watch = Watch::default();
        let mut found = 0;
        self.meanwhile(|| {
            let older_than = |age| {
                self.load
                    .open_calls()
                    .into_iter()
                    .filter(move |call| call.ended - call.begun >= age)
            };
            for node in self
                .nodes
                .iter()
                .filter(|node| older_than(SUSPECT_TIME).any(|call| call.node == **node))
            {
                if let Some(what) = watch.judge(
                    *node,
                    self.cluster.status(*node).as_ref(),
                    &self.load.open_calls(),
                ) {
                    eprintln!("{what}");
                    found += 1;
                }
            }

            if let Some(Call { node, what, .. }) = older_than(self.silence + CALL_TIME).next() {
                let status = self
                    .cluster
                    .pulsar(node, &["status", "-x"])
                    .map(|output| output.text)
                    .unwrap_or_default();
                eprintln!("{LATE}n{node}: {what} never ends, and status says:\n{status}");
                found += 1;
                self.abort();
            }
        });
        found
    }

    /// Ends the run because a call is stuck. Only the end of its daemon frees the call.
    fn abort(&self) {
        self.is_over.store(true, Ordering::SeqCst);
        self.load.give_up();
        self.cluster.kill(&self.nodes);
    }

    /// Gives the empty space back to the pool, again and again. Prints how often the file system
    /// has grown and shrunk.
    fn trim(&self) {
        let mut last = None;
        let mut grown = 0;
        let mut shrunk = 0;
        self.meanwhile(|| {
            // A trim fails while a node is away.
            drop(self.cluster.pulsar(1, &["fs", "trim", "dev"]));
            if let Some(mirrors) = self
                .cluster
                .status(1)
                .and_then(|status| Some(status["mirrors"].as_array()?.len()))
            {
                let before = last.replace(mirrors).unwrap_or(mirrors);
                grown += u32::from(mirrors > before);
                shrunk += u32::from(mirrors < before);
            }
            std::thread::sleep(PAUSE * 2);
        });
        println!("the file system grew {grown} times, and shrank {shrunk} times");
    }

    /// Applies a fault, and ends it.
    fn apply(&self, fault: Fault, victim: usize, turn: usize) -> Result<(), String> {
        let cluster = &self.cluster;
        match fault {
            Fault::Kill | Fault::Crash => {
                cluster.verb(
                    if fault == Fault::Kill {
                        "kill"
                    } else {
                        "crash"
                    },
                    &[victim],
                );

                if let Some(other) = self
                    .nodes
                    .iter()
                    .find(|node| **node != victim && turn % 2 == 1)
                {
                    cluster.wait_status(*other, "the node is down", SETTLE_TIME, |status| {
                        status["nodes"][victim - 1]["up"] == false
                    });
                }

                cluster.start(&[victim]);
            }
            Fault::Freeze | Fault::Cut => {
                let (begin, end) = if fault == Fault::Freeze {
                    ("pause", "resume")
                } else {
                    ("cut", "heal")
                };
                cluster.verb(begin, &[victim]);
                std::thread::sleep(self.silence);
                cluster.verb(end, &[victim]);
            }
            Fault::Pair => {
                let one = victim.to_string();
                let other = (victim % self.nodes.len() + 1).to_string();
                let cut = ["cut", &one, "--from", &other];
                cluster.dev(
                    &cut.into_iter()
                        .chain((turn % 2 == 1).then_some("--one-way"))
                        .collect::<Vec<_>>(),
                );
                std::thread::sleep(self.silence);
                cluster.verb("heal", &[victim]);
            }
            Fault::Slow => {
                cluster.verb("slow", &self.nodes);
                std::thread::sleep(self.silence);
                cluster.verb("heal", &self.nodes);
            }
            Fault::Restart => {
                let output = cluster
                    .pulsar(victim, &["restart"])
                    .map_err(|e| e.to_string())?;
                if output.code != 0 {
                    return Err(format!("n{victim} does not restart: {}", output.errors));
                }
            }
            Fault::Rollback => {
                machines::back_up(cluster, victim);
                std::thread::sleep(self.silence);
                cluster.wait_healthy_within(self.heal_time);
                machines::roll_back(cluster, victim);
            }
            Fault::Class => {
                machines::move_structures(cluster, "hdd")?;
                std::thread::sleep(self.silence);
                machines::move_structures(cluster, "ssd")?;
            }
            Fault::Vanish => machines::pull_disk(cluster, victim, self.silence)?,
            Fault::Power => {
                cluster.kill(&self.nodes);
                for (disk, at) in self.disks.iter().zip(1..) {
                    disk.order(&format!("lose {}", turn * 16 + at));
                }
                cluster.start(&self.nodes);
            }
        }
        Ok(())
    }

    /// Applies a fault, and waits until the cluster is healthy and the load continues.
    fn fault(&self, fault: Fault, victim: usize, turn: usize) -> Result<(), String> {
        let cluster = &self.cluster;
        self.apply(fault, victim, turn)?;

        self.forgives
            .store(!self.victims(fault, victim).is_empty(), Ordering::SeqCst);
        cluster.wait_healthy_within(self.heal_time);
        self.load.settle(SETTLE_TIME)?;
        if self.forgives.swap(false, Ordering::SeqCst) {
            self.forgive();
        }

        // From now on, a content status means something again.
        cluster.wait_status(victim, "no loss", SETTLE_TIME, |status| {
            status["problems"].as_array().is_some_and(|problems| {
                problems
                    .iter()
                    .all(|problem| problem["code"] != "data_lost")
            })
        });
        Ok(())
    }

    fn round(
        &self,
        fault: Fault,
        victim: usize,
        turn: usize,
        tally: &mut Tally,
    ) -> Result<(), String> {
        let victims = self.victims(fault, victim);
        let leader = self
            .cluster
            .status(victim)
            .and_then(|status| Some(status["leader"].as_str()? == format!("n{victim}")));
        let lost = self.load.complaints().0;
        for node in &victims {
            self.load.excuse(*node);
        }

        drop(self.load.take_calls());
        let begun = clock();
        self.fault(fault, victim, turn)?;
        let mut calls = self.load.take_calls();
        calls.retain(|call| !victims.contains(&call.node));

        let whom = if matches!(fault, Fault::Power | Fault::Slow | Fault::Class) {
            "all".into()
        } else {
            format!("n{victim}")
        };
        let led = if leader == Some(true) { " (led)" } else { "" };
        println!(
            "{fault:?} {whom}{led}: healthy again after {:.1?}",
            clock() - begun
        );

        if fault != Fault::Power {
            let longest = calls.iter().max_by_key(|call| call.ended - call.begun);
            if let Some(Call {
                node,
                what,
                begun: from,
                ended,
            }) = longest
            {
                println!(
                    "  longest: {:.2?} for {what} on n{node}, {:.1?} after the fault",
                    *ended - *from,
                    from.saturating_sub(begun)
                );
            }

            tally
                .stalls
                .push(longest.map_or(Duration::ZERO, |call| call.ended - call.begun));
            for (epoch, at) in self.epochs().into_iter().filter(|(_, at)| *at > begun) {
                let held = standstill(&calls, at, EPOCH_TIME);
                println!(
                    "  epoch {epoch}: {:.1?} after the fault, held others up for {held:.2?}",
                    at - begun
                );
                tally.epochs.push(held);
            }
        }

        let files = self.load.check_new();
        if fault == Fault::Power {
            // Stop the load, because a file system that changes during a check may look damaged.
            let output = self
                .load
                .rest(SETTLE_TIME, || self.cluster.pulsar(1, &["fsck", "dev"]))?
                .map_err(|e| e.to_string())?;
            if output.code != 0 {
                return Err(format!("fsck finds:\n{}{}", output.text, output.errors));
            }
        }

        tally.rounds += 1;
        tally.files += files;
        tally.losses += self.load.complaints().0 - lost;
        Ok(())
    }

    /// Runs all rounds, and then reads all acknowledged data.
    fn play(&self, args: &Args, tallies: &mut BTreeMap<Fault, Tally>) -> Result<(), String> {
        self.load.settle(SETTLE_TIME)?;
        let end = args
            .seconds
            .map(|seconds| clock() + Duration::from_secs(seconds));
        let mut rounds =
            (0..).take_while(|round| end.map_or(*round < args.rounds, |end| clock() < end));
        let faults = args.faults();
        let result = rounds.try_for_each(|round| {
            let fault = faults[round % faults.len()];
            let turn = round / faults.len();
            self.round(
                fault,
                turn % self.nodes.len() + 1,
                turn,
                tallies.entry(fault).or_default(),
            )
        });

        println!(
            "{} acknowledged files read at the end",
            self.load.check_all()
        );
        result
    }

    /// Finds in the daemons' logs when each epoch started on the first node that adopted it.
    fn epochs(&self) -> BTreeMap<u64, Duration> {
        let of_day =
            |time: Duration| Duration::from_nanos((time.as_nanos() % DAY.as_nanos()) as u64);
        let real = nix::time::clock_gettime(nix::time::ClockId::CLOCK_REALTIME)
            .map(Duration::from)
            .unwrap_or_default();
        let real = of_day(real);
        let now = clock();
        let mut epochs = BTreeMap::new();
        for node in &self.nodes {
            let log = std::fs::read(self.log(*node)).unwrap_or_default();
            for line in String::from_utf8_lossy(&log).lines() {
                let epoch = line
                    .split_once(" epoch e")
                    .and_then(|(_, rest)| rest.split_once(": up are")?.0.parse().ok());
                if let (Some(epoch), Some(time)) = (epoch, time_of_day(line)) {
                    let at = now.saturating_sub(of_day(real + DAY - time));
                    epochs
                        .entry(epoch)
                        .and_modify(|first: &mut Duration| *first = at.min(*first))
                        .or_insert(at);
                }
            }
        }

        epochs
    }

    fn log(&self, node: usize) -> PathBuf {
        self.cluster
            .dir()
            .join(format!("state/n{node}/data/pulsard.log"))
    }
}

/// Reads the time of day from a log line that starts like `2030-01-31T23:59:59.123456Z`.
fn time_of_day(line: &str) -> Option<Duration> {
    let mut parts = line.split_once('T')?.1.split_once('Z')?.0.split(':');
    let hours = parts.next()?;
    let minutes = parts.next()?;
    let seconds = parts.next()?;
    let whole = hours.parse::<u64>().ok()? * 3600 + minutes.parse::<u64>().ok()? * 60;
    Duration::try_from_secs_f64(seconds.parse().ok()?)
        .ok()
        .map(|seconds| seconds + Duration::from_secs(whole))
}

/// The median and the maximum.
fn summary(mut times: Vec<Duration>) -> String {
    times.sort();
    match (times.get(times.len() / 2), times.last()) {
        (Some(median), Some(longest)) => format!("{median:.2?} / {longest:.2?}"),
        _ => "-".into(),
    }
}

fn run(args: &Args) -> Result<u64, String> {
    if let Some(dir) = &args.logs {
        std::fs::create_dir_all(dir)
            .map_err(|e| format!("cannot create {}: {e}", dir.display()))?;
    }
    if args.soak {
        args.check_soak()?;
    } else if args.faults.contains(&Fault::Class) {
        return Err("only a soak has disks of two classes: add --soak".into());
    }
    if args.faults.contains(&Fault::Rollback) && args.faults.contains(&Fault::Power) {
        return Err("the disks of the fault 'power' have no images: leave out 'rollback'".into());
    }

    let rounds = Rounds::start(args)?;
    let found = AtomicU64::new(0);
    let mut tallies: BTreeMap<Fault, Tally> = BTreeMap::new();
    let (mut result, stuck) = std::thread::scope(|scope| {
        let watch = scope.spawn(|| rounds.watch());
        scope.spawn(|| {
            rounds.meanwhile(|| {
                _ = rounds
                    .forgives
                    .load(Ordering::SeqCst)
                    .then(|| rounds.forgive())
            })
        });
        if args.load.contains(&Kind::Pool) {
            scope.spawn(|| rounds.trim());
        }

        // The harness panics if the cluster does not recover. The logs matter most then.
        let play = || {
            if args.soak {
                soak::play(&rounds, args, &mut tallies, &found)
            } else {
                rounds.play(args, &mut tallies)
            }
        };
        let result = std::panic::catch_unwind(AssertUnwindSafe(play));
        rounds.is_over.store(true, Ordering::SeqCst);
        (
            result.unwrap_or_else(|_| Err("the cluster does not recover".into())),
            watch.join().unwrap_or(1),
        )
    });

    println!(
        "{:8} {:>6} {:>8} {:>6} {:>20} {:>7} {:>20}",
        "fault", "rounds", "files", "lost", "stall (median/max)", "epochs", "held up by epoch"
    );
    for (fault, tally) in tallies {
        let Tally {
            rounds,
            files,
            losses,
            stalls,
            epochs,
        } = tally;
        let fault = format!("{fault:?}").to_lowercase();
        let count = epochs.len();
        println!(
            "{fault:8} {rounds:6} {files:8} {losses:6} {:>20} {count:7} {:>20}",
            summary(stalls),
            summary(epochs)
        );
    }

    if let Some(dir) = &args.logs {
        for node in &rounds.nodes {
            let copied = std::fs::copy(rounds.log(*node), dir.join(format!("n{node}.log")));
            copied.map_err(|e| format!("cannot keep the log of n{node}: {e}"))?;
        }
    }

    let (losses, failures) = rounds.load.complaints();
    let mut found = losses + stuck + found.into_inner();
    if losses > 0 {
        eprintln!("{WRONG}{losses} cases");
    }
    if result.is_ok() {
        rounds.load.stop();
    } else {
        rounds.load.give_up();
    }

    if args.soak
        && let Err(why) = soak::check_disks(&rounds.cluster, &rounds.nodes)
    {
        eprintln!("rounds: {why}");
        found += 1;
    }

    if failures > 0 {
        result = result.and(Err(format!(
            "{failures} calls failed on nodes that had no fault"
        )));
    }

    if result.is_err() || found > 0 {
        let kept = harness::cluster::keep_logs(rounds.cluster.dir());
        eprintln!("rounds: the logs of the cluster are in {}", kept.display());
    }

    match result {
        Err(why) if found == 0 => Err(why),
        result => {
            if let Some(why) = &result.err() {
                eprintln!("rounds: {why}");
            }
            Ok(found)
        }
    }
}

fn main() -> ExitCode {
    let args = Args::parse();
    match run(&args) {
        Ok(0) => ExitCode::SUCCESS,
        Ok(found) => {
            println!(
                "{found} cases of lost or wrong acknowledged data, of stuck calls, or of leaks"
            );
            ExitCode::from(FOUND)
        }
        Err(why) => {
            eprintln!("rounds: {why}");
            ExitCode::FAILURE
        }
    }
}
