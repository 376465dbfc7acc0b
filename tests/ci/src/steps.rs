//! The steps, and the jobs that each of them consists of.
//!
//! The reason of an ignored test says when it runs. It begins with "needs" or "takes" for `ci`,
//! with "quick:" for `ci quick` too, and with "long:" for `ci long` alone. A reason that contains
//! "alone" keeps all other clusters away. No run has a test whose reason begins with "by hand:".
//! Each other reason is an error.

use crate::inputs::{Inputs, SIMULATOR};
use crate::jobs::{Job, Lane};
use crate::journal::Reuse;
use crate::seeds;
use harness::NOT_RUN;
use harness::sys::is_installed;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

pub(crate) const STEPS: [(&str, &str); 13] = [
    ("build", "the programs and the tests"),
    ("fmt", "formatting"),
    ("clippy", "lints"),
    ("doc", "documentation, and its examples"),
    ("deny", "licences and sources of the dependencies"),
    ("fuzz", "the fuzz targets compile"),
    ("unit", "unit tests, tidiness"),
    ("sim", "simulated clusters"),
    ("planted", "planted bugs are found"),
    ("model", "model checks"),
    ("cluster", "real clusters"),
    ("programs", "real programs"),
    (
        PACKAGES,
        "the files of a release; only 'ci long packages' has this step",
    ),
];

/// Its builds take an hour, so it runs only by name.
pub(crate) const PACKAGES: &str = "packages";
/// The program with the tests of real clusters. The script `ci` has built it.
const CLUSTERS: &str = "clusters";
/// The script has also built this program, so that its rules need not wait for the other tests.
const TIDY: &str = "tidy";
/// Real clusters have limits of their own. This one ends a test that cannot even fail.
const CLUSTER_LIMIT: Duration = Duration::from_secs(420);
/// Checks that compute get only the time that the clusters leave.
const LIMIT: Duration = Duration::from_secs(3600);
/// The build lasts as long as all clusters together. In `ci long`, booted machines can also take
/// all time for an hour.
const LONG_LIMIT: Duration = Duration::from_secs(4 * 3600);
const CLIPPY: &str = "clippy -q --workspace --all-targets -- -D warnings";
/// The targets lie outside the workspace. They get its versions of all dependencies.
const FUZZ: &str = r#"cp Cargo.lock tests/fuzz &&
    cargo check -q --manifest-path tests/fuzz/Cargo.toml --target-dir "$PULSAR_PROGRAMS/../fuzz""#;
/// Fails if its arguments fail or print anything.
const SILENT: &str = r#"said=$("$@" 2>&1) && [ -z "$said" ] || { echo "$said"; exit 1; }"#;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Depth {
    Quick,
    Full,
    Long,
}

impl Depth {
    /// The shortest run that has a test with this reason. `None` for a test that no run has.
    fn of_test(reason: Option<&str>) -> Result<Option<Depth>, &'static str> {
        let Some(reason) = reason else {
            return Ok(Some(Depth::Quick));
        };
        match reason.split([' ', ':']).next() {
            Some("quick") => Ok(Some(Depth::Quick)),
            Some("needs" | "takes") => Ok(Some(Depth::Full)),
            Some("long") => Ok(Some(Depth::Long)),
            _ if reason.starts_with("by hand:") => Ok(None),
            _ => Err("begin its reason with 'needs', 'takes', 'quick:', 'long:' or 'by hand:'"),
        }
    }
}

/// The checks that the user has asked for.
pub(crate) struct Plan {
    pub(crate) root: PathBuf,
    pub(crate) depth: Depth,
    /// Empty for all steps.
    pub(crate) steps: Vec<String>,
    /// Parts of the names of checks. Empty for all checks.
    pub(crate) only: Vec<String>,
    /// Whether a test of real clusters runs again after a time limit.
    pub(crate) repeats: bool,
    /// Which results of earlier runs count. Only `ci long` records any.
    pub(crate) reuse: Option<Reuse>,
    /// The options of each build. Other options, or a choice of packages, would compile the
    /// libraries again.
    pub(crate) cargo: Vec<String>,
}

/// A program with tests.
struct Suite {
    name: String,
    program: PathBuf,
    /// Tests run in the directory of their crate.
    dir: PathBuf,
    inputs: Inputs,
}

impl Plan {
    fn wants(&self, step: &str) -> bool {
        self.steps.is_empty() && step != PACKAGES || self.steps.iter().any(|wanted| wanted == step)
    }

    pub(crate) fn has_clusters(&self) -> bool {
        ["cluster", "programs", PACKAGES]
            .iter()
            .any(|step| self.wants(step))
    }

    /// Whether it has all checks of `ci`.
    pub(crate) fn is_whole(&self) -> bool {
        self.depth >= Depth::Full && self.steps.is_empty() && self.only.is_empty()
    }

    /// Whether the step `clippy` takes its lints from the build (`compile.sh`). An incremental
    /// build has none.
    fn has_lints_in_build(&self) -> bool {
        self.wants("clippy") && self.depth != Depth::Quick
    }

    /// The targets that the script has not built, as options of cargo.
    fn targets(&self) -> String {
        if self.has_lints_in_build() {
            return " --bins --tests --examples".into();
        }

        let wants = |steps: [&str; 3]| steps.iter().any(|step| self.wants(step));
        let sim = if wants(["build", "sim", "planted"]) {
            " --bin sim"
        } else {
            ""
        };
        format!(
            "{sim}{}",
            if wants(["build", "unit", "model"]) {
                " --tests"
            } else {
                ""
            }
        )
    }

    /// The job that builds all others.
    pub(crate) fn build(&self) -> Job {
        let own = if self.targets().contains("--bins") {
            ""
        } else {
            " --bin pulsar"
        };
        let args = format!("build --workspace{own}{}", self.targets());
        Job {
            limit: LONG_LIMIT,
            ..self.cargo("build", Depth::Quick, &args)
        }
    }

    /// The jobs that can begin at once. One of them builds the others.
    pub(crate) fn first_jobs(&self) -> Result<Vec<Job>, String> {
        let mut jobs = self.early_jobs()?;
        if self.targets().is_empty() {
            jobs.extend(self.later_jobs()?);
        } else {
            jobs.push(self.build());
        }
        Ok(jobs)
    }

    /// The jobs that need only the script's build.
    pub(crate) fn early_jobs(&self) -> Result<Vec<Job>, String> {
        let tool = |step, depth, args| {
            job(
                step,
                depth,
                format!("cargo {args}"),
                command("cargo", args, &self.root),
            )
        };
        let mut deny = tool(
            "deny",
            Depth::Full,
            "deny --locked check bans licenses sources",
        );

        if !is_installed("cargo-deny") {
            deny.command = command(
                "echo",
                &format!("{NOT_RUN}cargo-deny is not installed; './ci long' builds it"),
                &self.root,
            );
        }

        let mut jobs = vec![tool("fmt", Depth::Quick, "fmt --all --check"), deny];
        if self.has_clusters() || self.wants("unit") {
            for suite in self.suites(&format!("--test {CLUSTERS} --test {TIDY}"))? {
                jobs.extend(suite.jobs()?);
            }
        }
        Ok(self.chosen(jobs))
    }

    /// The jobs that wait for the build.
    pub(crate) fn later_jobs(&self) -> Result<Vec<Job>, String> {
        // `ci doc`, `ci fuzz` and `ci planted` run these steps, although `ci` does not.
        let rare = |step: &str| {
            if self.steps.iter().any(|wanted| wanted == step) {
                Depth::Quick
            } else {
                Depth::Long
            }
        };
        let sim = PathBuf::from(
            std::env::var_os("PULSAR_PROGRAMS").ok_or("start this program with './ci'")?,
        )
        .join("sim");
        let simulation = |step, depth, name, args: &str| Job {
            inputs: Inputs::Crate(SIMULATOR.into()),
            ..job(step, depth, name, command(&sim, args, &self.root))
        };
        let mut fuzz = command("sh", "-c", &self.root);
        fuzz.arg(FUZZ);

        let mut jobs = vec![
            // It also sees the libraries as they are without their tests.
            self.cargo(
                "clippy",
                if self.has_lints_in_build() {
                    Depth::Long
                } else {
                    Depth::Quick
                },
                CLIPPY,
            ),
            // The workspace unites the features of all crates, but `cargo install` does not.
            self.cargo("clippy", Depth::Long, "check -q --package pulsar-tools"),
            self.cargo("doc", rare("doc"), "doc -q --workspace --no-deps"),
            self.cargo("doc", rare("doc"), "test -q --workspace --doc"),
            job("fuzz", rare("fuzz"), "the targets compile".into(), fuzz),
        ];

        jobs.extend(self.has_lints_in_build().then(|| self.warnings()));
        for run in seeds::runs(&self.root, self.depth) {
            jobs.push(Job {
                explores: run.explores,
                ..simulation("sim", run.depth, run.name, &run.args)
            });
        }

        if self.wants("planted") && rare("planted") <= self.depth {
            for bug in output_of(command(&sim, "--list-bugs", &self.root))?.lines() {
                let args = format!("--planted --plant {bug}");
                jobs.push(simulation(
                    "planted",
                    rare("planted"),
                    format!("sim {args}"),
                    &args,
                ));
            }
        }

        if self.wants("unit") || self.wants("model") {
            for suite in self
                .suites("--tests")?
                .iter()
                .filter(|suite| ![CLUSTERS, TIDY].contains(&&*suite.name))
            {
                jobs.extend(suite.jobs()?);
            }
        }

        Ok(self.chosen(jobs))
    }

    /// Cargo remembers the warnings of a build, and repeats them.
    fn warnings(&self) -> Job {
        let build = self.cargo(
            "clippy",
            Depth::Full,
            &format!("build -q --workspace{}", self.targets()),
        );
        let mut silent = command("sh", "-c", &self.root);
        silent
            .args([SILENT, "-", "cargo"])
            .args(build.command.get_args());
        silent.envs(
            build
                .command
                .get_envs()
                .filter_map(|(name, value)| Some((name, value?))),
        );
        Job {
            name: "the build has no warnings".into(),
            command: silent,
            ..build
        }
    }

    fn chosen(&self, mut jobs: Vec<Job>) -> Vec<Job> {
        let is_named = |job: &Job| {
            self.only.is_empty() || self.only.iter().any(|text| job.name.contains(text))
        };
        jobs.retain(|job| job.depth <= self.depth && self.wants(job.step) && is_named(job));
        for job in jobs
            .iter_mut()
            .filter(|job| self.reuse.is_some() && matches!(job.lane, Lane::Cargo | Lane::Compute))
        {
            job.limit = LONG_LIMIT;
        }
        jobs
    }

    fn cargo(&self, step: &'static str, depth: Depth, args: &str) -> Job {
        let (verb, rest) = args.split_once(' ').unwrap_or((args, ""));
        let mut cargo = command("cargo", verb, &self.root);
        cargo
            .args(&self.cargo)
            .args(rest.split_whitespace())
            .env("RUSTDOCFLAGS", "-D warnings")
            .env("PULSAR_STEP", step);
        if depth == Depth::Long || step == "doc" {
            cargo.env("PULSAR_TIMES", "/dev/null");
        }

        Job {
            lane: Lane::Cargo,
            ..job(step, depth, format!("cargo {args}"), cargo)
        }
    }

    /// Asks cargo for the programs with tests among these targets, which are built already.
    fn suites(&self, targets: &str) -> Result<Vec<Suite>, String> {
        let args =
            format!("build -q --workspace {targets} --message-format json-render-diagnostics");
        let output = self
            .cargo("build", Depth::Long, &args)
            .command
            .stderr(Stdio::inherit())
            .output();
        let output = output
            .ok()
            .filter(|output| output.status.success())
            .ok_or("the build failed")?;
        let suite = |message: serde_json::Value| {
            let texts = [
                &message["executable"],
                &message["target"]["name"],
                &message["manifest_path"],
            ]
            .map(|text| text.as_str());
            let [Some(program), Some(name), Some(manifest)] = texts else {
                return None;
            };

            let dir = Path::new(manifest).with_file_name("");
            (message["profile"]["test"] == true).then(|| Suite {
                name: name.into(),
                program: program.into(),
                inputs: dir
                    .strip_prefix(&self.root)
                    .map_or(Inputs::All, Inputs::of_unit_test),
                dir,
            })
        };

        Ok(output
            .stdout
            .split(|byte| *byte == b'\n')
            .flat_map(serde_json::from_slice)
            .filter_map(suite)
            .collect())
    }
}

impl Suite {
    fn jobs(&self) -> Result<Vec<Job>, String> {
        let mut jobs = Vec::new();
        for (test, reason) in self.tests()? {
            let depth = Depth::of_test(reason.as_deref())
                .map_err(|advice| format!("no run selects the ignored test {test}; {advice}"))?;
            if let Some(depth) = depth {
                jobs.push(self.job(test, depth, &reason.unwrap_or_default()));
            }
        }
        Ok(jobs)
    }

    fn job(&self, test: String, depth: Depth, reason: &str) -> Job {
        let args = format!("--include-ignored --nocapture --exact {test}");
        let command = command(&self.program, &args, &self.dir);
        if self.name != CLUSTERS {
            let step = if test.starts_with("model::") {
                "model"
            } else {
                "unit"
            };
            return Job {
                inputs: self.inputs.clone(),
                ..job(step, depth, format!("{} {test}", self.name), command)
            };
        }

        // A name begins with the test's folder and its file.
        let step = match test.split("::").nth(1) {
            Some("programs") => "programs",
            Some(PACKAGES) if depth == Depth::Long => PACKAGES,
            _ => "cluster",
        };
        let lane = if reason.contains("alone") {
            Lane::Alone
        } else {
            Lane::Cluster
        };
        let limit = if depth == Depth::Long {
            LIMIT
        } else {
            CLUSTER_LIMIT
        };
        Job {
            lane,
            limit,
            inputs: Inputs::of_cluster_test(&test),
            ..job(step, depth, test, command)
        }
    }

    /// The name of each test, with the reason why it is ignored.
    fn tests(&self) -> Result<Vec<(String, Option<String>)>, String> {
        let ask = |args: &str| output_of(command(&self.program, args, &self.dir));
        let names = |list: String| {
            list.lines()
                .filter_map(|line| line.strip_suffix(": test").map(str::to_owned))
                .collect::<Vec<_>>()
        };
        let ignored = names(ask("--list --ignored")?);

        // Only a run prints the reasons.
        let skipped = if ignored.is_empty() {
            String::new()
        } else {
            ask(&format!("--exact {}", ignored.join(" ")))?
        };
        let reason = |test: &str| {
            let start = format!("test {test} ... ignored");
            skipped.lines().find_map(|line| {
                Some(
                    line.strip_prefix(&start)?
                        .trim_start_matches([',', ' '])
                        .to_owned(),
                )
            })
        };

        Ok(names(ask("--list")?)
            .into_iter()
            .map(|test| (test.clone(), reason(&test)))
            .collect())
    }
}

fn job(step: &'static str, depth: Depth, name: String, command: Command) -> Job {
    Job {
        step,
        name,
        lane: Lane::Compute,
        depth,
        limit: LIMIT,
        command,
        explores: false,
        inputs: Inputs::All,
    }
}

fn command(program: impl AsRef<Path>, args: &str, dir: &Path) -> Command {
    let mut command = Command::new(program.as_ref());
    command.args(args.split_whitespace()).current_dir(dir);
    command
}

fn output_of(mut command: Command) -> Result<String, String> {
    match command.output() {
        Ok(output) if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into()),
        _ => Err(format!(
            "cannot list the checks of {}",
            command.get_program().display()
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_reason_is_an_error() {
        for reason in ["", "slow", "need root", "by chance"] {
            assert!(Depth::of_test(Some(reason)).is_err(), "{reason}");
        }
        assert_eq!(Depth::of_test(Some("by hand: measures")), Ok(None));
        assert_eq!(Depth::of_test(Some("needs root")), Ok(Some(Depth::Full)));
    }
}
