//! Runs the checks of the project. The script `ci` at the top of the checkout installs what they
//! need, builds what real clusters need, and starts this program. It passes its options for cargo
//! after `--`.
//!
//! The last line is `N passed, N failed`. The program fails if any check did. A check that cannot
//! run on this machine counts as neither, and the lines above name it. With PULSAR_TEST_ALL set, a
//! missing program that the script installs is a failure.

mod budget;
mod excuse;
mod inputs;
mod jobs;
mod journal;
mod long;
mod machine;
mod problem_codes;
mod progress;
mod seeds;
mod source;
mod steps;
mod supervisor;

use budget::{GROWTH_MAX, Times};
use harness::cluster::{clock, logs};
use jobs::{Outcome, Verdict};
use journal::Reuse;
use long::Long;
use std::fs;
use std::path::Path;
use std::process::{Command, ExitCode};
use steps::{Depth, PACKAGES, Plan, STEPS};

const BUDGET: &str = "tests/ci/budget.txt";
/// The costs of the checks that only `ci long` has. They decide the order, and how many clusters
/// run at once.
const LONG_COSTS: &str = "tests/ci/long.txt";
const USAGE: &str = "\
usage: ci [quick | long [--afresh | --after-mend]] [STEP…] [--only TEXT]…

  ci            all checks that a change must pass
  ci test TEXT  the tests of real clusters whose names contain the text, after an incremental build
  ci quick      formatting, lints, unit tests, a few seeds and a few real clusters, after an incremental build
  ci long       all of 'ci', and the checks that take long and rarely find anything. It skips those that have passed,
                unless their sources have changed. So it continues after an interruption
  --afresh      skip no check
  --after-mend  also skip the checks that have passed on an earlier source
  ci renew      all of 'ci' with a new build, whose times become the budget
  --only TEXT   only the checks whose names contain one of the texts

The steps:";

fn usage() -> String {
    STEPS.iter().fold(USAGE.into(), |text, (name, what)| {
        format!("{text}\n  {name:10} {what}")
    })
}

fn parse(mut args: impl Iterator<Item = String>) -> Result<Plan, String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .unwrap_or(Path::new("."))
        .to_owned();
    let mut plan = Plan {
        root,
        depth: Depth::Full,
        steps: Vec::new(),
        only: Vec::new(),
        repeats: true,
        reuse: None,
        cargo: Vec::new(),
    };

    let mut reuse = None;
    while let Some(arg) = args.next() {
        match &*arg {
            "quick" => plan.depth = Depth::Quick,
            "long" => {
                plan = Plan {
                    depth: Depth::Long,
                    reuse: Some(Reuse::SameSource),
                    ..plan
                }
            }
            "--afresh" | "--after-mend" => {
                if reuse
                    .replace(if arg == "--afresh" {
                        Reuse::Nothing
                    } else {
                        Reuse::AnySource
                    })
                    .is_some()
                {
                    return Err("give only one of --afresh and --after-mend".into());
                }
            }
            "test" | "--only" => {
                plan.only.push(
                    args.next()
                        .filter(|text| text != "--")
                        .ok_or(format!("{arg} needs a part of a name"))?,
                );
                if arg == "test" {
                    plan = Plan {
                        depth: Depth::Long,
                        steps: ["cluster", "programs", PACKAGES].map(String::from).into(),
                        repeats: false,
                        ..plan
                    };
                }
            }
            "--" => plan.cargo.extend(&mut args),
            step if STEPS.iter().any(|(name, _)| *name == step) => plan.steps.push(arg),
            _ => return Err(format!("there is no step {arg}")),
        }
    }

    if reuse.is_some() && plan.reuse.is_none() {
        return Err("only 'ci long' has --afresh and --after-mend".into());
    }

    Ok(Plan {
        reuse: reuse.or(plan.reuse),
        ..plan
    })
}

fn main() -> ExitCode {
    let args = Vec::from_iter(std::env::args().skip(1));
    if let [verb, limit_s, program, rest @ ..] = &args[..]
        && verb == "--supervise"
        && let Ok(limit_s) = limit_s.parse()
    {
        let mut check = Command::new(program);
        check.args(rest);
        let has_passed = supervisor::supervise(limit_s, check)
            .inspect_err(|error| println!("ci: {error}"))
            .unwrap_or(false);
        return ExitCode::from(u8::from(!has_passed));
    }

    if args
        .iter()
        .any(|arg| ["--list", "--help", "-h"].contains(&&**arg))
    {
        println!("{}", usage());
        return ExitCode::SUCCESS;
    }

    match parse(args.into_iter()).map(|plan| check(&plan)) {
        Ok(Ok(has_passed)) => ExitCode::from(u8::from(!has_passed)),
        Ok(Err(why)) => {
            println!("ci: {why}\n0 passed, 1 failed");
            ExitCode::FAILURE
        }
        Err(why) => {
            eprintln!("ci: {why}\n{}", usage());
            ExitCode::from(2)
        }
    }
}

/// Runs the checks, and returns whether all have passed.
fn check(plan: &Plan) -> Result<bool, String> {
    let begun = clock();
    machine::check(plan)?;
    let read = |file| fs::read_to_string(plan.root.join(file)).unwrap_or_default();
    let budget = Times::parse(&read(BUDGET));
    let known = Times::parse(&(read(LONG_COSTS) + &read(BUDGET)));
    let dir = logs().with_file_name("ci-long");
    let long = plan
        .reuse
        .map(|reuse| Long::open(plan, reuse, &known, &dir))
        .transpose();
    let mut long = long.map_err(|error| format!("{}: {error}", dir.display()))?;
    let logs = long.as_ref().map_or_else(logs, |long| long.logs.clone());
    let _ = fs::remove_dir_all(&logs);

    fs::create_dir_all(&logs)
        .map_err(|error| format!("cannot create {}: {error}", logs.display()))?;
    let outcomes = match &mut long {
        Some(long) => long.run()?,
        None => {
            let outcomes = jobs::run(
                plan.first_jobs()?,
                || plan.later_jobs(),
                &known,
                &logs,
                &mut jobs::Plain,
            )?;
            outcomes
                .into_iter()
                .map(|outcome| {
                    if plan.repeats {
                        jobs::repeat(outcome, &logs)
                    } else {
                        outcome
                    }
                })
                .collect()
        }
    };

    if outcomes
        .iter()
        .all(|outcome| outcome.job.step == "build" && outcome.verdict == Verdict::Passed)
        && plan.steps != ["build"]
    {
        return Err(format!(
            "no check has '{}' in its name",
            plan.only.join("' or '")
        ));
    }

    let has_grown = !account(plan, &outcomes, &budget, &logs)?;
    let is_notable =
        |outcome: &&Outcome| !matches!(outcome.verdict, Verdict::Passed | Verdict::Earlier);
    for outcome in outcomes.iter().filter(is_notable) {
        println!("{outcome}");
    }

    let has_changed = long.is_some_and(|mut long| !long.summarise(&outcomes));
    println!(
        "logs: {}; the checks took {} s",
        logs.display(),
        clock().saturating_sub(begun).as_secs()
    );

    let verdicts = || outcomes.iter().map(|outcome| outcome.verdict);
    let failed = verdicts()
        .filter(|verdict| verdict.fails(plan.depth))
        .count();
    let skipped = verdicts()
        .filter(|verdict| *verdict == Verdict::Skipped)
        .count();
    let passed = outcomes.len() - failed - skipped;

    // A broken budget must not block other work, but it must not stay either.
    let breaks_budget = has_grown && plan.depth == Depth::Long;
    let failed = failed + usize::from(breaks_budget) + usize::from(has_changed);
    println!("{passed} passed, {failed} failed");
    Ok(failed == 0)
}

/// Prints the costs, and writes those of a whole run into `logs`. Returns whether they keep the
/// budget.
fn account(plan: &Plan, outcomes: &[Outcome], budget: &Times, logs: &Path) -> Result<bool, String> {
    let compilers = std::env::var_os("PULSAR_TIMES")
        .and_then(|log| fs::read_to_string(log).ok())
        .unwrap_or_default();
    let times = |depth| {
        let checks = outcomes.iter().filter(|outcome| outcome.job.depth <= depth);
        Times::of_run(
            checks.map(|outcome| (outcome.job.step, &*outcome.job.name, outcome.cost)),
            &compilers,
        )
    };
    summarise(outcomes, &times(Depth::Long));
    if !plan.is_whole() {
        return Ok(true);
    }
    problem_codes::report(&plan.root, outcomes)?;

    let write = |name, times: &Times| {
        let file = logs.join(name);
        fs::write(&file, times.to_string())
            .map_err(|error| format!("cannot write {}: {error}", file.display()))
    };
    let usual = times(Depth::Full);
    write("times.txt", &usual)?;
    if plan.depth == Depth::Long {
        write("long.txt", &times(Depth::Long).without(&usual))?;
    }
    Ok(keeps_budget(&usual, budget))
}

fn summarise(outcomes: &[Outcome], times: &Times) {
    println!("\nThe dearest, in processor seconds:");
    let mut dearest = Vec::from_iter(times.rows());
    dearest.sort_by(|a, b| b.2.total_cmp(&a.2));
    for (step, name, seconds) in dearest.iter().take(10) {
        println!("{seconds:7.1}  {step:8} {name}");
    }

    println!(
        "\n{:10} {:>6} {:>8} {:>12}",
        "step", "checks", "seconds", "processor s"
    );
    for (step, _) in STEPS
        .iter()
        .filter(|(step, _)| times.rows().any(|row| row.0 == *step))
    {
        let own = Vec::from_iter(outcomes.iter().filter(|outcome| outcome.job.step == *step));
        let took = own
            .iter()
            .fold(0.0, |sum, outcome| sum + outcome.cost.wall_s);
        let worked: f64 = times
            .rows()
            .filter(|row| row.0 == *step)
            .map(|row| row.2)
            .sum();
        println!("{step:10} {:6} {took:8.0} {worked:12.0}", own.len());
    }

    println!(
        "{:10} {:6} {:8} {:12.0}\n",
        "all",
        outcomes.len(),
        "",
        times.sum()
    );
}

fn keeps_budget(times: &Times, budget: &Times) -> bool {
    let Some(growth) = times.growth(budget) else {
        println!("WARNING: {BUDGET} lacks the times of these checks; './ci renew' records them");
        return false;
    };

    for ratio in &growth.ratios {
        println!("{ratio}");
    }
    println!(
        "The processor time differs from the budget by {:+.0} %, apart from this machine's speed.",
        100.0 * growth.share
    );
    if growth.share > GROWTH_MAX {
        println!(
            "WARNING: that is too much. Make checks cheaper, move some to 'ci long', or accept \
             the cost with './ci renew'."
        );
        for (seconds, name) in growth.rows.iter().take(10) {
            println!("{seconds:+7.1}  {name}");
        }
    }

    growth.share <= GROWTH_MAX
}
