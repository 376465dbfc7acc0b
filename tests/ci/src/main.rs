//! Runs the checks of the project. The script `ci` at the top of the checkout installs what they need, and starts this program.
//!
//! The last line is `N passed, N failed`. The program fails if any check did. It installs nothing. Before it runs anything,
//! it reports what is missing. With PULSAR_TEST_ALL set, a program that is not installed is a failure.

mod jobs;
mod machine;
mod seeds;
mod steps;

use harness::cluster::clock;
use jobs::{Outcome, Verdict};
use std::path::Path;
use std::process::ExitCode;
use steps::{Depth, Plan, STEPS};

const USAGE: &str = "\
usage: ci [quick | long] [STEP…] [--only TEXT]

  ci           all checks that a change must pass
  ci quick     formatting, lints, unit tests, a few seeds and a few real clusters
  ci long      all of 'ci', and the checks that take long and rarely find anything
  --only TEXT  only the checks whose names contain the text

The steps:";

fn usage() -> String {
    STEPS.iter().fold(USAGE.into(), |text, (name, what)| format!("{text}\n  {name:10} {what}"))
}

fn parse(mut args: impl Iterator<Item = String>) -> Result<Plan, String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap_or(Path::new(".")).to_owned();
    let mut plan = Plan { root, depth: Depth::Full, steps: Vec::new(), only: String::new() };
    while let Some(arg) = args.next() {
        match &*arg {
            "quick" => plan.depth = Depth::Quick,
            "long" => plan.depth = Depth::Long,
            "--only" => plan.only = args.next().ok_or("--only needs a part of a name")?,
            step if STEPS.iter().any(|(name, _)| *name == step) => plan.steps.push(arg),
            _ => return Err(format!("there is no step {arg}")),
        }
    }
    Ok(plan)
}

fn main() -> ExitCode {
    if std::env::args().any(|arg| ["--list", "--help", "-h"].contains(&&*arg)) {
        println!("{}", usage());
        return ExitCode::SUCCESS;
    }
    if std::env::args().any(|arg| arg == "--clean-up") {
        jobs::clean_up();
        return ExitCode::SUCCESS;
    }
    let plan = match parse(std::env::args().skip(1)) {
        Ok(plan) => plan,
        Err(why) => {
            eprintln!("ci: {why}\n{}", usage());
            return ExitCode::from(2);
        }
    };
    machine::extend_path(&plan.root);
    let begun = clock();
    let left_out = machine::left_out(&plan);
    left_out.iter().for_each(|what| println!("NOT RUN: {what}"));
    let outcomes = machine::check(&plan).and_then(|()| jobs::run(plan.jobs()?, &plan.logs()));
    let outcomes = outcomes.unwrap_or_else(|why| {
        println!("ci: {why}\n0 passed, 1 failed");
        std::process::exit(1);
    });
    summarise(&outcomes);
    left_out.iter().for_each(|what| println!("NOT RUN: {what}"));
    println!("logs: {}; {} s in all", plan.logs().display(), clock().saturating_sub(begun).as_secs());
    // A test that fails now and then is a bug. It must not block other work, but it must not stay either.
    let is_failure = |outcome: &&Outcome| match outcome.verdict {
        Verdict::Passed | Verdict::Finding => false,
        Verdict::Flaky => plan.depth == Depth::Long,
        Verdict::Failed => true,
    };
    let failed = outcomes.iter().filter(is_failure).count();
    println!("{} passed, {failed} failed", outcomes.len() - failed);
    let only_builds = plan.steps == ["build"];
    if failed == 0 && (only_builds || !outcomes.is_empty()) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn summarise(outcomes: &[Outcome]) {
    println!("\nThe slowest checks:");
    let mut slowest: Vec<&Outcome> = outcomes.iter().collect();
    slowest.sort_by_key(|outcome| std::cmp::Reverse(outcome.took));
    slowest.iter().take(10).for_each(|outcome| println!("{outcome}"));
    println!("\n{:10} {:>6} {:>8} {:>12}", "step", "checks", "seconds", "processor s");
    for (step, _) in STEPS {
        let own: Vec<&Outcome> = outcomes.iter().filter(|outcome| outcome.step == step).collect();
        let (took, worked) = own.iter().fold((0.0, 0.0), |sum, o| (sum.0 + o.took.as_secs_f64(), sum.1 + o.worked.as_secs_f64()));
        if !own.is_empty() {
            println!("{step:10} {:6} {took:8.0} {worked:12.0}", own.len());
        }
    }
    outcomes.iter().filter(|outcome| outcome.verdict != Verdict::Passed).for_each(|outcome| println!("{outcome}"));
}
