//! Measures file systems side by side: `bench [LABEL=]DIR[,DIR[,DIR]]… [--json FILE] [--plot
//! FILE]`.
//!
//! Each DIR is a directory on one file system. The jobs run in turns on all of them, so that other
//! work on the machine slows all alike. The first one is the base of the ratios, unless `--base`
//! names another. A second directory after a comma is the same directory on another node. It adds
//! the jobs that work on files that the other node has made. A third one adds the jobs in which
//! three nodes share files.
//!
//! `bench ext4=/var/tmp/x pulsar=/mnt/n1/x,/mnt/n2/x` compares a mount with the local disk.

mod awake;
mod calls;
mod deployments;
mod jobs;
mod meters;
mod nodes;
mod null;
mod programs;
mod report;
mod sharing;
mod user;

use clap::Parser;
use harness::trees::SourceTree;
use jobs::{Jobs, Suite, Work};
use meters::Meters;
use std::path::PathBuf;
use std::process::ExitCode;
use std::str::FromStr;
use std::time::Duration;
use user::User;

/// Measures file systems side by side.
#[derive(Debug, Parser)]
struct Args {
    /// Directories on the file systems; the second and third DIR are the same one on other nodes
    #[arg(required_unless_present_any = ["null", "serve_null", "spin"], value_name = "[LABEL=]DIR[,DIR[,DIR]]")]
    places: Vec<BenchTarget>,
    /// Number of turns; the report has the median
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Seconds that each job with a rate takes
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,
    /// Size of the large file, in MiB
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u64).range(8..=1 << 20))]
    mib: u64,
    /// Only the suites whose names contain one of these words, such as `blocks,sharing`; a wrong
    /// word lists all suites
    #[arg(long, value_delimiter = ',')]
    jobs: Vec<String>,
    /// Only the jobs on names, small files and trees
    #[arg(long)]
    everyday: bool,
    /// Seconds until the jobs return to a tree; all file systems share one pause in each turn
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(..=3600))]
    pause: u64,
    /// Run the jobs as this user, who must be able to reach the directories; needs root
    #[arg(long, value_name = "NAME|UID")]
    user: Option<User>,
    /// Also measure a FUSE server that does the least possible, with the label "null"; needs root
    #[arg(long)]
    null: bool,
    /// Be that server, in this directory
    #[arg(long, hide = true)]
    serve_null: Option<PathBuf>,
    /// Let idle cores sleep; otherwise root keeps them awake, because the time to wake one differs
    /// between machines
    #[arg(long)]
    let_cores_sleep: bool,
    /// Be the process that keeps them awake
    #[arg(long, hide = true)]
    spin: bool,
    /// Add this many milliseconds to each round trip between the nodes; needs root and `--switch`
    #[arg(long, value_name = "MS", requires = "switch")]
    delay: Option<f64>,
    /// The network namespace that joins the nodes, such as /run/netns/pulsar-1a2b3c4d-switch of
    /// 'pulsar dev up --netns'
    #[arg(long, value_name = "FILE", requires = "delay")]
    switch: Option<PathBuf>,
    /// The file system that the ratios compare with [default: the first]
    #[arg(long, value_name = "LABEL")]
    base: Option<String>,
    /// End with the status 3 if this file system gives a wrong result; those of the others are only
    /// listed
    #[arg(long, value_name = "LABEL")]
    coherent: Vec<String>,
    /// Also count hand-overs and disk reads of this file system, whose cluster 'pulsar dev up' has
    /// started in DIR
    #[arg(long, value_name = "LABEL=DIR", conflicts_with = "user")]
    meters: Vec<Meters>,
    /// Write all figures to this file, as JSON
    #[arg(long)]
    json: Option<PathBuf>,
    /// Draw the ratios into this SVG file
    #[arg(long)]
    plot: Option<PathBuf>,
}

/// A file system under test.
#[derive(Clone, Debug)]
struct BenchTarget {
    label: String,
    /// One directory, on up to three nodes.
    dirs: Vec<PathBuf>,
    meters: Option<Meters>,
}

impl FromStr for BenchTarget {
    type Err = String;

    fn from_str(text: &str) -> Result<BenchTarget, String> {
        let (label, dirs) = text
            .split_once('=')
            .map_or((None, text), |(label, dirs)| (Some(label), dirs));
        let dirs: Vec<&str> = dirs.split(',').collect();
        if dirs.len() > 3 {
            return Err("the jobs use at most three nodes".into());
        }

        // Absolute paths lead through the root of a mount, which can cost an ordinary user a
        // request.
        let absolute = |dir: &str| {
            std::fs::canonicalize(dir)
                .ok()
                .filter(|path| path.is_dir())
                .ok_or_else(|| format!("{dir:?} is not a directory"))
        };
        let label = label.unwrap_or(dirs[0]).into();
        Ok(BenchTarget {
            label,
            dirs: dirs.into_iter().map(absolute).collect::<Result<_, _>>()?,
            meters: None,
        })
    }
}

/// How much each job does.
#[derive(Clone, Copy, Debug)]
struct Effort {
    time: Duration,
    bytes: u64,
}

fn main() -> ExitCode {
    let args = Args::parse();
    if args.spin {
        awake::spin();
        return ExitCode::SUCCESS;
    }

    match args.serve_null.as_deref().map_or_else(
        || run(&args),
        |dir| null::serve(dir).map(|()| ExitCode::SUCCESS),
    ) {
        Ok(code) => code,
        Err(e) => {
            eprintln!("bench: {e}");
            ExitCode::FAILURE
        }
    }
}

fn position(places: &[BenchTarget], label: &str) -> Result<usize, String> {
    places
        .iter()
        .position(|place| place.label == label)
        .ok_or_else(|| format!("no file system has the label {label:?}"))
}

fn run(args: &Args) -> Result<ExitCode, String> {
    if args.plot.is_some() && args.places.len() + usize::from(args.null) < 2 {
        return Err("--plot compares file systems; name at least two directories".into());
    }
    if !(0.01..=3600.0).contains(&args.seconds) {
        return Err("--seconds takes a number from 0.01 to 3600".into());
    }

    let effort = Effort {
        time: Duration::from_secs_f64(args.seconds),
        bytes: args.mib << 20,
    };
    let is_named = |suite: &Suite| {
        args.jobs.is_empty()
            || args
                .jobs
                .iter()
                .any(|word| suite.name.contains(word.as_str()))
    };
    let all = || {
        jobs::SUITES
            .iter()
            .chain(nodes::SUITES)
            .chain(deployments::SUITES)
            .chain(programs::SUITES)
            .chain(sharing::SUITES)
    };
    let mut suites: Vec<&Suite> = all()
        .filter(|suite| is_named(suite) && (suite.is_everyday || !args.everyday))
        .collect();

    if suites.is_empty() {
        return Err(format!(
            "--jobs selects nothing out of: {}",
            all().map(|suite| suite.name).collect::<Vec<_>>().join(", ")
        ));
    }

    // No other job may run before the pause has ended, because it could empty the caches.
    suites.sort_by_key(|suite| suite.later.is_some());

    let _delay = args
        .switch
        .as_deref()
        .zip(args.delay)
        .map(|(switch, ms)| harness::delay::Switch::start(switch, ms))
        .transpose()?;
    let null = args.null.then(null::Server::start).transpose()?;
    let mut places = args.places.clone();
    places.extend(null.as_ref().map(|null| BenchTarget {
        label: "null".into(),
        dirs: vec![null.dir().into()],
        meters: None,
    }));
    if let Some(base) = &args.base {
        let at = position(&places, base)?;
        places[..=at].rotate_right(1);
    }

    for meters in &args.meters {
        let at = position(&places, &meters.label)?;
        places[at].meters = Some(meters.clone());
    }
    args.coherent
        .iter()
        .try_for_each(|label| position(&places, label).map(drop))?;

    let tree =
        SourceTree::new().map_err(|e| format!("cannot make a source tree for the tests: {e}"))?;
    let mut figures = report::Figures::default();
    let mut keeps_awake = !args.let_cores_sleep;
    let mut keep_awake = || {
        let started = keeps_awake.then(awake::Spinners::start)?;
        keeps_awake = started.is_ok();
        started
            .inspect_err(|e| {
                eprintln!("idle cores will sleep, which favours servers that poll: {e}")
            })
            .ok()
    };

    for turn in 1..=args.runs {
        let mut measure =
            |jobs: Jobs, suite: &Suite, place: &BenchTarget, work: &Work| -> Result<(), String> {
                eprintln!(
                    "turn {turn} of {}: {} on {}",
                    args.runs, suite.name, place.label
                );

                let measured = match args.user {
                    Some(user) => user.act(|| jobs(work)),
                    None => jobs(work),
                };
                figures.add(
                    &place.label,
                    measured.map_err(|e| format!("{} on {}: {e}", suite.name, place.label))?,
                );
                figures.add_wrong(
                    &place.label,
                    suite.name,
                    std::mem::take(&mut work.wrong.lock()),
                );
                Ok(())
            };

        let mut waiting = Vec::new();
        let mut _awake = keep_awake();
        for suite in &suites {
            for place in &places {
                // The dirty data of the last job must not slow this one.
                nix::unistd::sync();
                let work = Work::new(place, turn, effort, &tree)?;
                args.user.map_or(Ok(()), |user| user.take(&work.dir))?;
                measure(suite.run, suite, place, &work)?;
                if let Some(later) = suite.later {
                    waiting.push((later, suite, place, work));
                }
            }
        }

        if !waiting.is_empty() {
            nix::unistd::sync();
            eprintln!("turn {turn} of {}: a pause of {} s", args.runs, args.pause);
            _awake = None;
            std::thread::sleep(Duration::from_secs(args.pause));
            _awake = keep_awake();
        }

        waiting
            .iter()
            .try_for_each(|(later, suite, place, work)| measure(*later, suite, place, work))?;
    }

    figures.were_cores_awake = keeps_awake;
    if figures.is_empty() {
        eprintln!(
            "these jobs have measured nothing; those on several nodes need DIR,DIR or DIR,DIR,DIR"
        );
    }

    let labels: Vec<&str> = places.iter().map(|place| place.label.as_str()).collect();
    println!("{}", figures.table(&labels));
    if let Some(path) = &args.json {
        std::fs::write(path, figures.json(&labels))
            .map_err(|e| format!("cannot write {}: {e}", path.display()))?;
    }

    if let Some(path) = &args.plot {
        std::fs::write(path, figures.plot(&labels))
            .map_err(|e| format!("cannot write {}: {e}", path.display()))?;
    }
    Ok(
        if args.coherent.iter().any(|label| figures.is_wrong(label)) {
            ExitCode::from(harness::FOUND)
        } else {
            ExitCode::SUCCESS
        },
    )
}
