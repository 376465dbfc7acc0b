//! Runs clients on several mounts at the same time, on one object after the other. There must be an
//! order that explains their results: `linear N1 N2… --clients 3 --seconds 60`. `sim --mode linear`
//! does the same in the simulator, with faults.

use clap::Parser;
use cluster::testing::Rng;
use harness::FOUND;
use harness::cluster::clock;
use harness::driver::MountDriver;
use oracle::driver::{Driver, Stale, block_on};
use oracle::op::{Op, Outcome};
use oracle::transcript::{Client, Decided, Object, Transcript, enough};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Arc, Barrier};
use std::time::Duration;

/// Checks that an order of calls explains the results of concurrent clients.
#[derive(Parser)]
#[command(after_help = harness::ENDS)]
struct Args {
    /// Mounts of one file system, or any directory that is the same on all.
    #[arg(required = true)]
    mounts: Vec<PathBuf>,
    /// Clients on each mount.
    #[arg(long, default_value_t = 2)]
    clients: usize,
    /// Calls of each client on each object.
    #[arg(long, default_value_t = 40)]
    calls: usize,
    /// Duration of the test.
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Decides what the clients do, but not when.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Plant a bug: some reads return the bytes of an earlier read.
    #[arg(long)]
    stale: bool,
}

/// A mount, which can return wrong data on purpose.
enum Mount {
    Honest(MountDriver),
    Stale(Stale<MountDriver>),
}

impl Driver for Mount {
    async fn run(&mut self, node: usize, op: &Op) -> Outcome {
        match self {
            Mount::Honest(driver) => driver.run(node, op).await,
            Mount::Stale(driver) => driver.run(node, op).await,
        }
    }
}

/// Tests one object. The outer error says why it could not be used, the inner one shows a
/// transcript without an order.
fn object(
    args: &Args,
    rng: &mut Rng,
    object: Object,
    dir: &str,
) -> Result<Result<Decided, String>, String> {
    std::fs::create_dir(args.mounts[0].join(dir)).map_err(|e| format!("{dir}: {e}"))?;
    let transcript = Arc::new(Transcript::new(object, dir));
    let driver = |node: usize| {
        let driver = MountDriver::new(vec![args.mounts[node].clone()]);
        if args.stale {
            Mount::Stale(Stale::new(driver, 5))
        } else {
            Mount::Honest(driver)
        }
    };
    block_on(transcript.prepare(&mut driver(0)))
        .map_err(|e| format!("preparing {dir}: errno {e}"))?;

    let clients = args.mounts.len() * args.clients;
    let barrier = Barrier::new(clients);
    std::thread::scope(|scope| {
        for number in 0..clients {
            let node = number % args.mounts.len();
            let mut client = Client::new(number, node, rng.fork());
            let mut driver = driver(node);
            let transcript = &transcript;
            let barrier = &barrier;
            scope.spawn(move || {
                let opened = block_on(transcript.open(&mut driver));
                barrier.wait();
                opened.unwrap_or_else(|e| panic!("opening the file: errno {e}"));
                for _ in 0..args.calls {
                    // Most calls follow at once. Sometimes there is a pause in which no call is
                    // running.
                    if client.rng().percent(10) {
                        std::thread::sleep(Duration::from_micros(client.rng().below(3000)));
                    }
                    block_on(transcript.step(&mut client, &mut driver));
                }
            });
        }
    });

    for node in 0..args.mounts.len() {
        let mut client = Client::new(clients + node, node, rng.fork());
        let mut driver = driver(node);
        block_on(transcript.open(&mut driver))
            .map_err(|e| format!("opening at the end: errno {e}"))?;
        block_on(transcript.look(&mut client, &mut driver));
    }
    Ok(transcript.decide())
}

fn main() -> ExitCode {
    let args = Args::parse();
    let mut rng = Rng::new(args.seed);
    let end = clock() + Duration::from_secs(args.seconds);
    let mut objects = 0;
    let mut calls = 0;
    let mut overlapping = 0;
    let mut configurations = 0;
    let mut undecided = 0;
    let mut stale = 0;
    let mut wrong = 0;

    while clock() < end && wrong < 3 {
        let kind = [Object::Names, Object::Small, Object::Large][objects % 3];
        let dir = format!("linear-{}-{objects}", std::process::id());
        objects += 1;
        match object(&args, &mut rng, kind, &dir) {
            Ok(Ok(decided)) => {
                calls += decided.calls;
                overlapping += decided.overlapping;
                configurations += decided.configurations;
                stale += decided.stale;
                undecided += u64::from(decided.undecided);
            }
            Ok(Err(what)) => {
                println!("{what}");
                wrong += 1;
            }
            Err(why) => {
                eprintln!("linear: {why}");
                return ExitCode::FAILURE;
            }
        }

        let _ = std::fs::remove_dir_all(args.mounts[0].join(&dir));
    }

    println!(
        "{objects} objects, {calls} calls ({overlapping} beside others, {stale} ESTALE), \
         {configurations} configurations, {undecided} undecided, {wrong} without an order"
    );
    if wrong > 0 {
        return ExitCode::from(FOUND);
    }

    let together = args.mounts.len() * args.clients > 1;
    match enough(
        objects as u64,
        undecided,
        if together { overlapping as u64 } else { 1 },
    ) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("linear: {why}");
            ExitCode::FAILURE
        }
    }
}
