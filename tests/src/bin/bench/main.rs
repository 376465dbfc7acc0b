//! Measures file systems side by side: `bench [LABEL=]DIR[,DIR]… [--json FILE] [--plot FILE]`.
//!
//! Each DIR is a directory on one file system. The jobs run in turns on all of them, so that other work on the machine slows all
//! alike. The first one is the base of the ratios. A second directory after a comma is the same directory on another node. It
//! adds the jobs that work on files that the other node has made.
//!
//! `bench ext4=/var/tmp/x pulsar=/mnt/n1/x,/mnt/n2/x` compares a mount with the local disk.

mod jobs;
mod programs;
mod report;

use clap::Parser;
use std::path::PathBuf;
use std::process::ExitCode;
use std::str::FromStr;
use std::time::Duration;

/// Measures file systems side by side.
#[derive(Debug, Parser)]
struct Args {
    /// Directories on the file systems; the second DIR is the same one on another node
    #[arg(required = true, value_name = "[LABEL=]DIR[,DIR]")]
    places: Vec<Place>,
    /// Number of turns; the report has the median
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Seconds that each job with a rate takes
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,
    /// Size of the large file, in MiB
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u64).range(8..=1 << 20))]
    mib: u64,
    /// Only jobs whose name contains one of these words
    #[arg(long, value_delimiter = ',')]
    jobs: Vec<String>,
    /// Write all figures to this file, as JSON
    #[arg(long)]
    json: Option<PathBuf>,
    /// Draw the ratios to the first file system into this SVG file
    #[arg(long)]
    plot: Option<PathBuf>,
}

/// A file system under test.
#[derive(Clone, Debug)]
struct Place {
    label: String,
    dir: PathBuf,
    other: Option<PathBuf>,
}

impl FromStr for Place {
    type Err = String;

    fn from_str(text: &str) -> Result<Place, String> {
        let (label, dirs) = text.split_once('=').map_or((None, text), |(label, dirs)| (Some(label), dirs));
        let (dir, other) = dirs.split_once(',').map_or((dirs, None), |(dir, other)| (dir, Some(other)));
        for dir in [Some(dir), other].into_iter().flatten() {
            if !std::path::Path::new(dir).is_dir() {
                return Err(format!("{dir:?} is not a directory"));
            }
        }
        Ok(Place { label: label.unwrap_or(dir).into(), dir: dir.into(), other: other.map(PathBuf::from) })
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
    match run(&args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("bench: {e}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: &Args) -> Result<(), String> {
    if args.plot.is_some() && args.places.len() < 2 {
        return Err("--plot compares file systems; name at least two directories".into());
    }
    if !(0.01..=3600.0).contains(&args.seconds) {
        return Err("--seconds takes a number from 0.01 to 3600".into());
    }
    let effort = Effort { time: Duration::from_secs_f64(args.seconds), bytes: args.mib << 20 };
    let tree = programs::SourceTree::new()?;
    let mut figures = report::Figures::default();
    for turn in 1..=args.runs {
        for suite in jobs::SUITES.iter().chain(programs::SUITES) {
            if !args.jobs.is_empty() && !args.jobs.iter().any(|word| suite.name.contains(word.as_str())) {
                continue;
            }
            for place in &args.places {
                eprintln!("turn {turn} of {}: {} on {}", args.runs, suite.name, place.label);
                let work = jobs::Work::new(place, effort, &tree)?;
                let measured = (suite.run)(&work).map_err(|e| format!("{} on {}: {e}", suite.name, place.label))?;
                figures.add(&place.label, measured);
            }
        }
    }
    let labels: Vec<&str> = args.places.iter().map(|place| place.label.as_str()).collect();
    println!("{}", figures.table(&labels));
    if let Some(path) = &args.json {
        std::fs::write(path, figures.json(&labels)).map_err(|e| format!("cannot write {}: {e}", path.display()))?;
    }
    if let Some(path) = &args.plot {
        std::fs::write(path, figures.plot(&labels)).map_err(|e| format!("cannot write {}: {e}", path.display()))?;
    }
    Ok(())
}
