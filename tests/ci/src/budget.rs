//! The processor time of a run, and its comparison with the run that `tests/ci/budget.txt` records.
//!
//! Machines differ by a factor of two. Most checks stay the same from commit to commit, so the
//! median of their ratios measures the machine. What exceeds that ratio is growth.
//!
//! A median cannot tell a slow machine from a change that makes all checks of one kind dearer. So
//! it counts only as far as another measure of the machine confirms it.

use std::collections::BTreeMap;
use std::fmt;

/// A run may cost this much more than the budget.
pub(crate) const GROWTH_MAX: f64 = 0.1;
/// Cheaper rows are too noisy to measure a machine, and too many to list.
const SMALL_S: f64 = 0.5;
/// The row that sums up the small ones of a step. In the build, it also has the C compiler.
const REST: &str = "(the rest)";
/// A median needs this many rows.
const ROWS_MIN: usize = 5;
/// A kind of work whose ratio exceeds its reference by more than this factor has become dearer as a
/// whole.
const RATIOS_APART_MAX: f64 = 1.5;
/// The reference for clusters: a test that runs only the last release. Other work is no guide,
/// because a cluster can cost twice as much on a machine that computes just as fast.
const REFERENCE_CLUSTER: &str = "costs::idle::the_last_release_measures_the_machine";

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Cost {
    pub(crate) processor_s: f64,
    pub(crate) wall_s: f64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    Compiling,
    Computing,
    Clusters,
}

impl Work {
    fn of(step: &str) -> Work {
        match step {
            "build" | "clippy" => Work::Compiling,
            "cluster" | "programs" | "packages" => Work::Clusters,
            _ => Work::Computing,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Work::Compiling => "Compiling",
            Work::Computing => "Computing",
            Work::Clusters => "A cluster",
        }
    }
}

/// How many times as dear one kind of work is as in the budget.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ratio {
    work: Work,
    /// The median of its rows.
    median: f64,
    /// The part that the machine explains. The rest is growth.
    machine: f64,
}

impl fmt::Display for Ratio {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let work = self.work.name();
        write!(
            f,
            "{work} takes {:.2} times the processor time of the budget",
            self.median
        )?;
        if self.machine < self.median {
            write!(f, ", but the machine explains at most {:.2}", self.machine)?;
        }
        write!(f, ".")
    }
}

/// The cost of each check, and of each crate in the steps that compile, by step and name.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Times(BTreeMap<(String, String), Cost>);

/// How a run compares with the budget.
#[derive(Debug)]
pub(crate) struct Growth {
    /// The share by which the sum has grown.
    pub(crate) share: f64,
    pub(crate) ratios: Vec<Ratio>,
    /// The rows that have grown, the worst first, with the processor seconds that they add on the
    /// budget's machine.
    pub(crate) rows: Vec<(f64, String)>,
}

impl Times {
    /// Reads what `Display` writes.
    pub(crate) fn parse(text: &str) -> Times {
        let row = |line: &str| {
            let mut words = line.split_whitespace();
            let cost = Cost {
                processor_s: words.next()?.parse().ok()?,
                wall_s: words.next()?.parse().ok()?,
            };
            Some((
                (words.next()?.into(), Vec::from_iter(words).join(" ")),
                cost,
            ))
        };
        Times(text.lines().filter_map(row).collect())
    }

    /// The rows that `other` lacks.
    pub(crate) fn without(mut self, other: &Times) -> Times {
        self.0.retain(|row, _| !other.0.contains_key(row));
        self
    }

    /// Joins the costs of checks with the log of `timed-rustc.sh`, which divides the steps that
    /// compile by crate. A line of that log without a crate has the cost of a whole run of cargo.
    pub(crate) fn of_run<'a>(
        checks: impl Iterator<Item = (&'a str, &'a str, Cost)>,
        compilers: &str,
    ) -> Times {
        let mut all = Times::default();
        for (step, name, cost) in checks {
            all.add(
                step,
                if Work::of(step) == Work::Compiling {
                    REST
                } else {
                    name
                },
                cost,
            )
        }

        for line in compilers.lines() {
            // The shell writes the decimal point of the user's language.
            let line = line.replace(',', ".");
            let [user, system, step, name @ ..] = &Vec::from_iter(line.split_whitespace())[..]
            else {
                continue;
            };

            let processor_s = [user, system]
                .iter()
                .flat_map(|seconds| seconds.parse::<f64>())
                .sum();
            let only = |processor_s| Cost {
                processor_s,
                wall_s: 0.0,
            };
            if name.is_empty() {
                all.add(step, REST, only(processor_s));
            } else {
                all.add(step, &name.join(" "), only(processor_s));
                all.add(step, REST, only(-processor_s));
            }
        }

        let mut listed = Times::default();
        for ((step, name), cost) in &all.0 {
            let is_small = cost.processor_s < SMALL_S && Work::of(step) != Work::Clusters;
            listed.add(step, if is_small { REST } else { name }, *cost);
        }
        listed
    }

    fn add(&mut self, step: &str, name: &str, cost: Cost) {
        let sum = self.0.entry((step.into(), name.into())).or_default();
        *sum = Cost {
            processor_s: sum.processor_s + cost.processor_s,
            wall_s: sum.wall_s + cost.wall_s,
        };
    }

    pub(crate) fn get(&self, step: &str, name: &str) -> Option<Cost> {
        self.0.get(&(step.into(), name.into())).copied()
    }

    /// The step, the name and the processor seconds of each row.
    pub(crate) fn rows(&self) -> impl Iterator<Item = (&str, &str, f64)> {
        self.0
            .iter()
            .map(|((step, name), cost)| (step.as_str(), name.as_str(), cost.processor_s))
    }

    pub(crate) fn sum(&self) -> f64 {
        self.rows().map(|(.., seconds)| seconds).sum()
    }

    /// How many times as dear a row is as in the budget, if the budget has enough of it to tell.
    fn ratio_of_row(&self, budget: &Times, step: &str, name: &str) -> Option<f64> {
        let now = self.get(step, name)?.processor_s;
        let before = budget.get(step, name)?.processor_s;
        (before >= 2.0 * SMALL_S).then(|| now / before)
    }

    /// The median ratio of each kind of work that has enough rows in common with the budget.
    fn medians(&self, budget: &Times) -> BTreeMap<Work, f64> {
        let mut ratios = BTreeMap::<Work, Vec<f64>>::new();
        for (step, name, _) in self.rows().filter(|(_, name, _)| *name != REST) {
            ratios
                .entry(Work::of(step))
                .or_default()
                .extend(self.ratio_of_row(budget, step, name));
        }

        let median = |(work, mut ratios): (Work, Vec<f64>)| {
            ratios.sort_by(f64::total_cmp);
            (ratios.len() >= ROWS_MIN).then(|| (work, ratios[ratios.len() / 2]))
        };
        ratios.into_iter().filter_map(median).collect()
    }

    /// Divides each median between the machine and growth. The kinds of work that have no reference
    /// of their own are measured by the least median among them.
    fn ratios(&self, budget: &Times) -> Vec<Ratio> {
        // A checkout without the history skips that test.
        let has_run = self
            .get("cluster", REFERENCE_CLUSTER)
            .is_some_and(|cost| cost.processor_s >= SMALL_S);
        let own_reference = |work| {
            self.ratio_of_row(budget, "cluster", REFERENCE_CLUSTER)
                .filter(|_| has_run && work == Work::Clusters)
        };

        let medians = self.medians(budget);
        let least = medians
            .iter()
            .filter(|(work, _)| own_reference(**work).is_none())
            .map(|(_, median)| *median)
            .fold(f64::INFINITY, f64::min);

        let divide = |(work, median): (Work, f64)| {
            let reference = own_reference(work).unwrap_or(least);
            Ratio {
                work,
                median,
                machine: median.min(reference * RATIOS_APART_MAX),
            }
        };
        medians.into_iter().map(divide).collect()
    }

    /// Compares a whole run with the budget. `None` if the two have too little in common.
    pub(crate) fn growth(&self, budget: &Times) -> Option<Growth> {
        let ratios = self.ratios(budget);
        let least = ratios.iter().map(|ratio| ratio.machine).reduce(f64::min)?;
        let mut added = Times::default();
        for (step, name, seconds) in self.rows() {
            let ratio = ratios
                .iter()
                .find(|ratio| ratio.work == Work::of(step))
                .map_or(least, |ratio| ratio.machine);
            added.add(
                step,
                name,
                Cost {
                    processor_s: seconds / ratio,
                    wall_s: 0.0,
                },
            );
        }

        for (step, name, seconds) in budget.rows() {
            added.add(
                step,
                name,
                Cost {
                    processor_s: -seconds,
                    wall_s: 0.0,
                },
            )
        }

        // Cargo skips the crates that it has built before. That must not pay for growth elsewhere.
        added
            .0
            .retain(|(step, _), cost| Work::of(step) != Work::Compiling || cost.processor_s > 0.0);
        let grown = added.rows().filter(|(.., seconds)| *seconds >= SMALL_S);
        let mut rows =
            Vec::from_iter(grown.map(|(step, name, seconds)| (seconds, format!("{step} {name}"))));
        rows.sort_by(|a, b| b.0.total_cmp(&a.0));
        Some(Growth {
            share: added.sum() / budget.sum(),
            ratios,
            rows,
        })
    }
}

impl fmt::Display for Times {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "# './ci' writes this file. The columns: processor seconds, seconds by the clock, \
             step, and check or crate."
        )?;
        writeln!(f, "# The sum is {:.0} processor seconds.", self.sum())?;
        self.0.iter().try_for_each(|((step, name), cost)| {
            writeln!(
                f,
                "{:6.1} {:6.1} {step} {name}",
                cost.processor_s, cost.wall_s
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ten rows of each of three steps, with these processor seconds.
    fn run([build, sim, cluster]: [f64; 3], more: &str) -> Times {
        let rows = (0..10).map(|n| {
            format!(
                "{build} 0 build crate{n}\n{sim} 9 sim --seed {n}\n{cluster} 9 cluster test{n}\n"
            )
        });
        Times::parse(&(rows.collect::<String>() + more))
    }

    fn percent(now: &Times) -> f64 {
        (100.0 * now.growth(&run([10.0; 3], "")).unwrap().share).round()
    }

    #[test]
    fn a_slower_machine_is_no_growth() {
        assert_eq!(
            [[20.0; 3], [5.0; 3], [20.0, 20.0, 28.0]].map(|seconds| percent(&run(seconds, ""))),
            [0.0; 3]
        );
    }

    #[test]
    fn new_and_dearer_checks_are_growth() {
        let now = run([20.0; 3], "60 99 cluster new\n50 0 build crate3");
        assert_eq!(percent(&now), 15.0);
        assert_eq!(
            now.growth(&run([10.0; 3], "")).unwrap().rows,
            [(30.0, "cluster new".into()), (15.0, "build crate3".into())]
        );
        assert_eq!(
            percent(&run([10.0, 10.0, 30.0], "")),
            33.0,
            "all clusters cost three times as much"
        );
    }

    /// Like `percent`, for runs in which the last release takes 10 and `reference_s` seconds.
    fn percent_with_reference(seconds: [f64; 3], reference_s: f64) -> f64 {
        let reference = |seconds| format!("{seconds} 9 cluster {REFERENCE_CLUSTER}");
        let budget = run([10.0; 3], &reference(10.0));
        let now = run(seconds, &reference(reference_s));
        (100.0 * now.growth(&budget).unwrap().share).round()
    }

    #[test]
    fn another_kernel_is_no_growth() {
        assert_eq!(percent_with_reference([10.0, 10.0, 30.0], 30.0), 0.0);
        assert_eq!(percent_with_reference([10.0, 10.0, 4.0], 4.0), 0.0);
    }

    #[test]
    fn the_last_release_reveals_dearer_clusters() {
        assert_eq!(percent_with_reference([10.0, 10.0, 30.0], 10.0), 31.0);
        assert_eq!(
            percent_with_reference([30.0; 3], 10.0),
            31.0,
            "a slow processor is no excuse"
        );
        assert_eq!(
            percent_with_reference([10.0, 30.0, 10.0], 10.0),
            32.0,
            "the compiler still measures the simulator"
        );
    }

    #[test]
    fn a_skipped_reference_measures_nothing() {
        assert_eq!(percent_with_reference([10.0; 3], 0.1), -3.0);
    }

    #[test]
    fn a_warm_build_hides_no_growth() {
        let mut now = run([10.0; 3], "45 99 cluster new");
        now.0.retain(|(step, _), _| step != "build");
        assert_eq!(percent(&now), 15.0);
    }

    #[test]
    fn the_build_is_divided_by_crate() {
        let cost = |processor_s| Cost {
            processor_s,
            wall_s: 0.0,
        };
        let checks = [
            ("build", "the tests", cost(9.0)),
            ("unit", "a", cost(0.25)),
            ("unit", "b", cost(0.25)),
            ("unit", "c", cost(2.0)),
        ];
        let times = Times::of_run(
            checks.into_iter(),
            "3,0 1,0 build fs\n0.25 0 build itoa\n5.0 1.0 build\n7.0 1.0 build fs tests\n",
        );
        let rows = [
            ("build", REST, 3.0),
            ("build", "fs", 4.0),
            ("build", "fs tests", 8.0),
            ("unit", REST, 0.5),
            ("unit", "c", 2.0),
        ];
        assert_eq!(Vec::from_iter(times.rows()), rows);
        assert_eq!(Times::parse(&times.to_string()), times);
    }
}
