//! The steps, and the jobs that each of them consists of.
//!
//! The reason of an ignored test says when it runs. It begins with "needs" or "takes" for `ci`, with "quick:" for `ci quick`
//! too, and with "long:" for `ci long` alone. A reason that contains "alone" keeps all other clusters away, and "apart" those
//! without that word. Tests with other reasons run only by hand.

use crate::jobs::{Job, Lane};
use crate::seeds;
use harness::sys::is_installed;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

pub(crate) const STEPS: [(&str, &str); 11] = [
    ("build", "the programs and the tests"),
    ("fmt", "formatting"),
    ("clippy", "lints"),
    ("doc", "documentation"),
    ("deny", "licences and sources of the dependencies"),
    ("unit", "unit tests, tidiness"),
    ("sim", "simulated clusters"),
    ("planted", "planted bugs are found"),
    ("model", "model checks"),
    ("cluster", "real clusters"),
    ("programs", "real programs"),
];

/// Real clusters have limits of their own. This one ends a test that cannot even fail.
const CLUSTER_LIMIT: Duration = Duration::from_secs(420);
/// Checks that compute get only the time that the clusters leave.
const LIMIT: Duration = Duration::from_secs(3600);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Depth {
    Quick,
    Full,
    Long,
}

/// The checks that the user has asked for.
pub(crate) struct Plan {
    pub(crate) root: PathBuf,
    pub(crate) depth: Depth,
    /// Empty for all steps.
    pub(crate) steps: Vec<String>,
    pub(crate) only: String,
}

/// A program with tests.
struct Suite {
    name: String,
    program: PathBuf,
    /// Tests run in the directory of their crate.
    dir: PathBuf,
}

impl Plan {
    fn wants(&self, step: &str) -> bool {
        self.steps.is_empty() || self.steps.iter().any(|wanted| wanted == step)
    }

    pub(crate) fn has_clusters(&self) -> bool {
        self.wants("cluster") || self.wants("programs")
    }

    pub(crate) fn logs(&self) -> PathBuf {
        std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| self.root.join("target"), PathBuf::from).join("ci-logs")
    }

    /// The script `ci` has built this profile.
    fn profile(&self) -> &'static str {
        if self.depth == Depth::Quick { "quick" } else { "ci" }
    }

    /// Builds everything, and lists the jobs.
    pub(crate) fn jobs(&self) -> Result<Vec<Job>, String> {
        let (suites, sim) = self.build()?;
        let cargo = |step, args: &str| {
            let (root, args) = (self.root.clone(), args.to_owned());
            job(step, format!("cargo {args}"), move || cargo(&root, &args))
        };
        let simulate = |step, args: String| {
            let sim = sim.clone();
            job(step, format!("sim {args}"), move || command(&sim, &args))
        };
        let mut jobs = vec![
            cargo("fmt", "fmt --all --check"),
            cargo("clippy", &format!("clippy -q --profile {} --workspace --all-targets -- -D warnings", self.profile())),
        ];
        jobs.extend(
            seeds::runs(&self.root, self.depth).into_iter().map(|(args, explores)| Job { explores, ..simulate("sim", args) }),
        );
        for suite in &suites {
            jobs.extend(self.tests_of(suite)?);
        }
        if self.depth >= Depth::Full {
            jobs.push(cargo("doc", "doc -q --profile ci --workspace --no-deps"));
            jobs.push(cargo("unit", "test -q --profile ci --workspace --doc"));
            jobs.extend(is_installed("cargo-deny").then(|| cargo("deny", "deny --locked check bans licenses sources")));
        }
        if self.depth == Depth::Long {
            // The workspace unites the features of all crates, but `cargo install` does not.
            jobs.push(cargo("clippy", "check -q --profile ci --package pulsar-tools"));
        }
        if self.depth == Depth::Long || self.steps.iter().any(|step| step == "planted") {
            jobs.push(simulate("planted", "--planted".into()));
        }
        jobs.retain(|job| self.wants(job.step) && job.name.contains(&self.only));
        Ok(jobs)
    }

    /// Returns the programs with tests, and the simulator.
    fn build(&self) -> Result<(Vec<Suite>, PathBuf), String> {
        let mut build = cargo(&self.root, "build --workspace --bins --tests --message-format json-render-diagnostics");
        build.args(["--profile", self.profile()]);
        let output = build.stderr(Stdio::inherit()).output().map_err(|error| format!("cannot start cargo: {error}"))?;
        if !output.status.success() {
            return Err("the build failed".into());
        }
        let (mut suites, mut sim) = (Vec::new(), None);
        for message in output.stdout.split(|byte| *byte == b'\n').flat_map(serde_json::from_slice::<serde_json::Value>) {
            let texts = [&message["executable"], &message["target"]["name"], &message["manifest_path"]].map(|text| text.as_str());
            let [Some(program), Some(name), Some(manifest)] = texts else { continue };
            if message["profile"]["test"] == true {
                suites.push(Suite { name: name.into(), program: program.into(), dir: Path::new(manifest).with_file_name("") });
            } else if name == "sim" {
                sim = Some(program.into());
            }
        }
        suites.sort_by(|a, b| a.name.cmp(&b.name));
        Ok((suites, sim.ok_or("cargo has not built the simulator")?))
    }

    fn tests_of(&self, suite: &Suite) -> Result<Vec<Job>, String> {
        let mut jobs = Vec::new();
        for (test, reason) in suite.tests()? {
            let depth = match reason.as_deref().map(|reason| reason.split([' ', ':']).next()) {
                None | Some(Some("quick")) => Depth::Quick,
                Some(Some("needs" | "takes")) => Depth::Full,
                Some(Some("long")) => Depth::Long,
                Some(_) => continue,
            };
            let (step, lane) = match &reason {
                Some(reason) if suite.name == "clusters" => (
                    if test.starts_with("programs::") { "programs" } else { "cluster" },
                    match reason {
                        _ if reason.contains("alone") => Lane::Alone,
                        _ if reason.contains("apart") => Lane::Apart,
                        _ => Lane::Cluster,
                    },
                ),
                _ => (if test.starts_with("model::") { "model" } else { "unit" }, Lane::Compute),
            };
            let name = if lane == Lane::Compute { format!("{} {test}", suite.name) } else { test.clone() };
            let limit = if lane == Lane::Compute || depth == Depth::Long { LIMIT } else { CLUSTER_LIMIT };
            let (program, dir) = (suite.program.clone(), suite.dir.clone());
            let run = move || {
                let mut command = command(&program, &format!("--include-ignored --nocapture --exact {test}"));
                command.current_dir(&dir);
                command
            };
            jobs.extend((depth <= self.depth).then(|| Job { lane, limit, ..job(step, name, run) }));
        }
        Ok(jobs)
    }
}

impl Suite {
    /// The name of each test, with the reason why it is ignored.
    fn tests(&self) -> Result<Vec<(String, Option<String>)>, String> {
        let ask = |args: &str| {
            let output = command(&self.program, args).output().ok().filter(|output| output.status.success());
            output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).ok_or(format!("cannot list {}", self.name))
        };
        let names =
            |list: String| list.lines().filter_map(|line| line.strip_suffix(": test").map(str::to_owned)).collect::<Vec<_>>();
        let ignored = names(ask("--list --ignored")?);
        // Only a run prints the reasons.
        let skipped = if ignored.is_empty() { String::new() } else { ask(&format!("--exact {}", ignored.join(" ")))? };
        let reason = |test: &str| {
            let start = format!("test {test} ... ignored");
            skipped.lines().find_map(|line| Some(line.strip_prefix(&start)?.trim_start_matches([',', ' ']).to_owned()))
        };
        Ok(names(ask("--list")?).into_iter().map(|test| (test.clone(), reason(&test))).collect())
    }
}

fn job(step: &'static str, name: String, command: impl Fn() -> Command + Send + Sync + 'static) -> Job {
    Job { step, name, lane: Lane::Compute, limit: LIMIT, command: Box::new(command), explores: false }
}

fn command(program: &Path, args: &str) -> Command {
    let mut command = Command::new(program);
    command.args(args.split_whitespace());
    // `cargo run` has set these. A build script watches them, and would cause a second build.
    for (name, _) in std::env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    command
}

fn cargo(root: &Path, args: &str) -> Command {
    let mut command = command(Path::new("cargo"), args);
    command.current_dir(root).env("RUSTDOCFLAGS", "-D warnings");
    command
}
