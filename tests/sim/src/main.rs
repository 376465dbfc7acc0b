//! Runs simulated clusters. `sim --seed S` replays one run, `sim --seeds A..B` soaks, and
//! `sim --planted` proves that planted bugs are found.

use clap::{Parser, ValueEnum};
use sim::costs::maps::{self, Pool};
use sim::sectors::{Cell, SectorSweep, Tally};
use sim::sweep::Before;
use sim::{Faults, Mode, Plan, Planted, Report, crash_point, run};
use std::process::ExitCode;
use std::time::Duration;

// `Cargo.toml` says why this crate depends on it.
use proptest as _;

/// The allocator of the daemon. A run makes millions of small allocations, and the C library's
/// allocator would take a tenth of the time for them.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Simulates clusters of Pulsar.
#[derive(Parser)]
struct Args {
    /// Run this seed.
    #[arg(long)]
    seed: Option<u64>,
    /// Run the seeds from A up to (not including) B.
    #[arg(long, value_name = "A..B", value_parser = range)]
    seeds: Option<(u64, u64)>,
    /// Number of nodes.
    #[arg(long, default_value_t = 3)]
    nodes: usize,
    /// Number of operations (exact), of absences, or of faults and pauses (concurrent).
    #[arg(long, default_value_t = 120)]
    steps: usize,
    /// The faults to simulate.
    #[arg(long, value_enum, default_value_t = Faults::All)]
    faults: Faults,
    /// The workload. By default, odd seeds are exact, and even ones take turns between lasting and
    /// concurrent.
    #[arg(long, value_enum)]
    mode: Option<Mode>,
    /// Reserve the space of the file system. Otherwise it draws on the pool, as the default one
    /// does.
    #[arg(long)]
    reserved: bool,
    /// Plant a bug.
    #[arg(long, value_enum)]
    plant: Option<Planted>,
    /// Plant every bug in turn. Each must be found within some seeds. `--mode` selects those of one
    /// workload, and `--plant` one bug.
    #[arg(long)]
    planted: bool,
    /// Print the name of each bug that can be planted.
    #[arg(long)]
    list_bugs: bool,
    /// Cut the power after every N-th message, write or flush of a short workload, on 1 to
    /// `--nodes` nodes, in each situation.
    #[arg(long, value_name = "N")]
    sweep: Option<u64>,
    /// In a sweep, use only this situation.
    #[arg(long, value_enum)]
    before: Option<Before>,
    /// In a sweep, cut the power only after this many events.
    #[arg(long)]
    after: Option<u64>,
    /// Let a sector go bad in each of these cells: `all`, `sample`, a name such as
    /// `tags/zeros/before/move/2`, or some of its parts, such as `tags,data/move`.
    #[arg(long, value_name = "CELLS")]
    sectors: Option<String>,
    /// Compare the messages and flushes of file operations on three nodes and on `--nodes` nodes.
    #[arg(long)]
    costs: bool,
    /// Compare the counts of streams, overwrites and `fsync` on whole copies and on scattered ones.
    #[arg(long)]
    costs_of_maps: bool,
    /// Continue after a failure.
    #[arg(long)]
    keep_going: bool,
    /// Log what the nodes do (as RUST_LOG says).
    #[arg(long, short)]
    verbose: bool,
}

fn range(text: &str) -> Result<(u64, u64), String> {
    let (a, b) = text.split_once("..").ok_or("expected A..B")?;
    let number = |t: &str| t.parse().map_err(|e| format!("{t}: {e}"));
    Ok((number(a)?, number(b)?))
}

/// A run that uses more CPU time than this is in an endless loop. Real time would not show that,
/// because the machine may be busy.
const TIME_MAX: Duration = Duration::from_secs(120);

fn clock() -> Duration {
    nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME)
        .map(Duration::from)
        .unwrap_or_default()
}

/// The CPU time that this process has used.
fn used() -> Duration {
    nix::time::clock_gettime(nix::time::ClockId::CLOCK_PROCESS_CPUTIME_ID)
        .map(Duration::from)
        .unwrap_or_default()
}

fn guarded(plan: &Plan) -> Result<Report, String> {
    guard(format!("seed {}", plan.seed), || run(plan))
}

/// Turns a panic of a run into its error, and ends the program if the run never ends.
fn guard<T>(name: String, run: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    let (sender, receiver) = std::sync::mpsc::channel::<()>();
    let until = used() + TIME_MAX;
    let watch = std::thread::spawn(move || {
        while receiver.recv_timeout(Duration::from_secs(1))
            == Err(std::sync::mpsc::RecvTimeoutError::Timeout)
        {
            if used() > until {
                println!("{name} FAILED: still running after {TIME_MAX:?} of CPU time");
                std::process::exit(1);
            }
        }
    });

    // A failed assertion in the product is a finding like any other.
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(run));
    drop(sender);
    let _ = watch.join();
    result.unwrap_or_else(|panic| {
        let text = panic
            .downcast_ref::<String>()
            .cloned()
            .or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned()));
        Err(format!("panic: {}", text.unwrap_or_default()))
    })
}

fn soak(args: &Args, from: u64, to: u64) -> bool {
    let begun = clock();
    let mut coverage = std::collections::BTreeMap::<String, u64>::new();
    let mut failed = Vec::new();
    let mut virtual_time = Duration::ZERO;
    for seed in from..to {
        let plan = Plan {
            seed,
            nodes: args.nodes,
            steps: args.steps,
            faults: args.faults,
            mode: args.mode.unwrap_or(
                [Mode::Lasting, Mode::Exact, Mode::Concurrent, Mode::Exact][seed as usize % 4],
            ),
            planted: args.plant,
            pooled: !args.reserved,
        };
        match guarded(&plan) {
            Ok(report) => {
                virtual_time += report.time;
                for (what, count) in report.coverage {
                    *coverage.entry(what.to_owned()).or_default() += count;
                }
                if from + 1 == to {
                    println!(
                        "trace {:016x}, {:?} of virtual time",
                        report.trace, report.time
                    );
                }
            }
            Err(what) => {
                println!("seed {seed} FAILED ({:?}): {what}", plan.mode);
                let mode = plan.mode.to_possible_value().expect("each mode has a name");
                let mode = mode.get_name();
                let nodes = args.nodes;
                let steps = args.steps;
                let faults = args.faults;
                let reserved = if args.reserved { " --reserved" } else { "" };
                println!(
                    "replay: sim --seed {seed} --nodes {nodes} --steps {steps} --faults {faults} \
                     --mode {mode}{reserved}"
                );
                failed.push(seed);
                if !args.keep_going {
                    break;
                }
            }
        }
    }

    let took = clock().saturating_sub(begun).as_secs_f64().max(0.001);
    let seeds = to.saturating_sub(from);
    println!(
        "{seeds} seeds in {took:.1} s ({:.2} seeds/s, {:.0} s of virtual time), {} failed \
         {failed:?}",
        seeds as f64 / took,
        virtual_time.as_secs_f64(),
        failed.len()
    );

    let shown: Vec<String> = coverage
        .iter()
        .map(|(what, count)| format!("{what} {count}"))
        .collect();
    println!("covered: {}", shown.join(", "));

    let count = |what| coverage.get(what).copied().unwrap_or_default();
    let objects = count("object");
    let undecided = count("undecided");
    let overlapping = count("overlapping call");
    if objects > 0
        && let Err(why) = oracle::transcript::enough(objects, undecided, overlapping)
    {
        println!("FAILED: {why}");
        return false;
    }

    if seeds > 1 && count("busy run on flash") > 0 && count("overlapping append") == 0 {
        println!("FAILED: the disks of the class ssd must have overlapped some appends");
        return false;
    }

    // A node that always drops everything breaks no rule of safety.
    if args.mode == Some(Mode::Absences)
        && seeds > 1
        && (count("changed file kept") == 0 || count("changed file dropped") == 0)
    {
        println!("FAILED: the nodes that returned must have kept some changes, and dropped others");
        return false;
    }
    failed.is_empty()
}

/// Each planted bug must be found within this many seeds.
const PLANTED_SEEDS: u64 = 100;

fn planted(args: &Args) -> bool {
    let mut all = true;
    for bug in Planted::all().iter().copied().filter(|bug| {
        args.mode
            .is_none_or(|mode| bug.plan(1, args.nodes).mode == mode)
            && args.plant.is_none_or(|chosen| chosen == *bug)
    }) {
        if let Err(why) = bug.require_built_in() {
            println!("{bug:18} NOT PLANTED: {why}");
            all = false;
            continue;
        }

        let begun = clock();
        let found = (1..=PLANTED_SEEDS).find_map(|seed| {
            let plan = Plan {
                planted: Some(bug),
                ..bug.plan(seed, args.nodes)
            };
            // The failure proves something only if the same run without the bug succeeds.
            let found = guarded(&plan).err().map(|what| (plan.seed, what))?;
            guarded(&Plan {
                planted: None,
                ..plan
            })
            .is_ok()
            .then_some(found)
        });

        let took = clock().saturating_sub(begun).as_secs_f64();
        match found {
            Some((seed, what)) => {
                let what = what
                    .lines()
                    .next()
                    .unwrap_or_default()
                    .chars()
                    .take(140)
                    .collect::<String>();
                println!("{bug:18} found by seed {seed} ({took:.1} s): {what}");
            }
            None => {
                println!("{bug:18} NOT FOUND in {PLANTED_SEEDS} seeds ({took:.1} s)");
                all = false;
            }
        }
    }

    all
}

/// Sweeps the points at which the power fails. The seed decides the workload, and which unflushed
/// data the disks keep.
fn sweep(args: &Args, every: u64) -> bool {
    let begun = clock();
    let mut points = 0;
    let mut failed = 0;
    let seed = args.seed.unwrap_or(1);
    for nodes in if args.after.is_some() { args.nodes } else { 1 }..=args.nodes {
        for before in args
            .before
            .map_or_else(|| Before::value_variants().to_vec(), |b| vec![b])
        {
            // With fewer than three nodes, the cluster has no majority while one is down.
            if nodes < 3 && matches!(before, Before::Down | Before::Resync | Before::Return) {
                continue;
            }

            let mut try_one =
                |after: Option<u64>| match crash_guarded(args, seed, nodes, before, after) {
                    Ok(events) => Some(events),
                    Err(what) => {
                        let name = before
                            .to_possible_value()
                            .map(|v| v.get_name().to_owned())
                            .unwrap_or_default();
                        let point = after.map_or_else(String::new, |a| format!(" --after {a}"));
                        println!(
                            "{nodes} nodes, {before:?}, power lost after {after:?} events: {what}"
                        );
                        println!(
                            "replay: sim --sweep 1 --seed {seed} --nodes {nodes} --before \
                             {name}{point}"
                        );
                        failed += 1;
                        None
                    }
                };

            if args.after.is_some() {
                points += 1;
                try_one(args.after);
                continue;
            }
            let Some(events) = try_one(None) else {
                continue;
            };

            for after in (seed % every..events).step_by(every as usize) {
                points += 1;
                if try_one(Some(after)).is_none() && !args.keep_going {
                    break;
                }
            }

            println!(
                "{nodes} nodes, {before:?}: {events} events, {:.1} s so far",
                clock().saturating_sub(begun).as_secs_f64()
            );
        }
    }

    println!("{points} power losses, {failed} failed");
    failed == 0
}

fn crash_guarded(
    args: &Args,
    seed: u64,
    nodes: usize,
    before: Before,
    after: Option<u64>,
) -> Result<u64, String> {
    let result = std::panic::catch_unwind(|| crash_point(seed, nodes, before, after, args.plant));
    result.unwrap_or_else(|panic| {
        let text = panic
            .downcast_ref::<String>()
            .cloned()
            .or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned()));
        Err(format!("panic: {}", text.unwrap_or_default()))
    })
}

/// Runs cells of the sweep of bad sectors, each with each seed.
fn sectors(args: &Args, cells: &[Cell]) -> bool {
    let seed = args.seed.unwrap_or(1);
    let (from, to) = args.seeds.unwrap_or((seed, seed + 1));
    let mut tally = Tally::default();
    let mut runs = 0;
    let mut failed = 0;
    'seeds: for seed in from..to {
        let mut sweep = SectorSweep::new(seed, args.plant);
        for &cell in cells {
            runs += 1;
            match guard(cell.to_string(), || sweep.run(cell)) {
                Ok(outcome) => tally.add(cell, &outcome),
                Err(what) => {
                    println!("{cell} FAILED: {}", what.trim_end());
                    println!("replay: sim --sectors {cell} --seed {seed}");
                    failed += 1;
                    if !args.keep_going {
                        break 'seeds;
                    }
                }
            }
        }
    }

    println!(
        "{runs} cells in {:.1?} of CPU time, {failed} failed\n{tally}",
        used()
    );
    if let Err(why) = tally.require_encounters() {
        println!("FAILED: {why}");
        return false;
    }
    failed == 0
}

fn costs(nodes: usize) -> Result<(), String> {
    let small = sim::costs::run(3)?;
    let large = sim::costs::run(nodes)?;
    let mut has_grown = false;
    for (small, large) in small.into_iter().zip(large) {
        println!("3 nodes: {small:.1?}; {nodes} nodes: {large:.1?}");
        // With three nodes, a copy or a token's master is often local, which saves its messages.
        // A read then needs almost none. A remote copy adds a request and its reply to it.
        let messages_max = (3.0 * small.messages).max(small.messages + 2.5);
        has_grown |= large.messages > messages_max || large.flushes > 1.2 * small.flushes + 0.5;
    }

    if has_grown {
        Err("operations cost more in the large cluster".into())
    } else {
        Ok(())
    }
}

/// The maps may raise a count by this much.
const MAPS_PERCENT_MAX: f64 = 3.0;
/// The epoch of a refill may add so much to each of `JobCost::counts`.
const REFILL_COSTS_MAX: [u64; 4] = [60, 10, 0, 0];
/// On disks of 4 GiB, the stream meets a refill halfway.
const TINY_DISK_REGIONS: u64 = 68;
/// Disks of 272 GiB.
const USUAL_DISK_REGIONS: u64 = 4352;

/// Prints the counts of the jobs with and without maps. Returns the names of those that have grown.
fn grown_counts(is_aged: bool, disk_regions: u64) -> Result<Vec<&'static str>, String> {
    let [plain, mapped] = [false, true].map(|has_maps| {
        maps::run(Pool {
            is_aged,
            has_maps,
            disk_regions,
        })
    });
    let age = if is_aged { "aged" } else { "new" };
    println!("{age} pool on disks of {disk_regions} regions:");

    let mut grown = Vec::new();
    for (plain, mapped) in plain?.into_iter().zip(mapped?) {
        let pairs = plain.counts().into_iter().zip(mapped.counts());
        for (((what, before), (_, after)), refill) in pairs.zip(REFILL_COSTS_MAX) {
            let percent =
                |count: u64| 100.0 * (count as f64 - before as f64) / before.max(1) as f64;
            let job = plain.job;
            println!(
                "  {job}: {after} {what} for {before} ({:+.1} %)",
                percent(after)
            );
            if percent(after.saturating_sub(mapped.epochs * refill)) > MAPS_PERCENT_MAX {
                grown.push(what);
            }
        }
    }
    Ok(grown)
}

fn costs_of_maps() -> Result<(), String> {
    let mut grown = grown_counts(true, USUAL_DISK_REGIONS)?;

    // A file spans several of these tiny mirrors, which costs messages and seeks. But no block may
    // be written twice.
    for is_aged in [false, true] {
        let on_tiny_disks = grown_counts(is_aged, TINY_DISK_REGIONS)?;
        grown.extend(on_tiny_disks.into_iter().filter(|what| *what == "KiB"));
    }

    if grown.is_empty() {
        Ok(())
    } else {
        Err(format!("the maps cost too many {}", grown.join(", ")))
    }
}

/// Shows the virtual time of the run.
struct VirtualTime;

impl tracing_subscriber::fmt::time::FormatTime for VirtualTime {
    fn format_time(&self, w: &mut tracing_subscriber::fmt::format::Writer<'_>) -> std::fmt::Result {
        write!(w, "{:9.3}", sim::elapsed().as_secs_f64())
    }
}

/// The exit code for a wrong argument. A failure would claim that the run has found the bug.
const EXIT_USAGE: u8 = 2;

fn main() -> ExitCode {
    let args = Args::parse();
    if let Some(bug) = args.plant
        && let Err(why) = bug.require_built_in()
    {
        println!("cannot plant {bug}: {why}");
        return ExitCode::from(EXIT_USAGE);
    }

    if args.list_bugs {
        for bug in Planted::all() {
            println!("{bug}");
        }
        return ExitCode::SUCCESS;
    }

    if args.verbose {
        let filter =
            tracing_subscriber::EnvFilter::try_from_default_env().unwrap_or_else(|_| "info".into());
        tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_writer(std::io::stderr)
            .with_ansi(false)
            .with_timer(VirtualTime)
            .init();
    }

    if !args.verbose || args.planted {
        std::panic::set_hook(Box::new(|_| {}));
    }

    let good = if args.planted {
        planted(&args)
    } else if args.costs {
        costs(args.nodes.max(3))
            .inspect_err(|what| println!("FAILED: {what}"))
            .is_ok()
    } else if args.costs_of_maps {
        guard("the jobs".into(), costs_of_maps)
            .inspect_err(|what| println!("FAILED: {what}"))
            .is_ok()
    } else if let Some(filter) = &args.sectors {
        match Cell::select(filter) {
            Ok(cells) => sectors(&args, &cells),
            Err(why) => {
                println!("{why}");
                return ExitCode::from(EXIT_USAGE);
            }
        }
    } else if let Some(every) = args.sweep {
        sweep(&args, every.max(1))
    } else {
        let (from, to) = args
            .seeds
            .or(args.seed.map(|s| (s, s + 1)))
            .unwrap_or((1, 21));
        soak(&args, from, to)
    };

    if good {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
