//! Runs checks side by side, each as a process with a time limit and a log.
//!
//! Tests of real clusters mostly wait, so several run at once. Checks that only compute use the time that these leave.

use harness::cluster::clock;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::fmt;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// The number of real clusters that run at once.
const CLUSTERS: usize = 3;
/// The number of lines that a failure prints from the end of its log.
const LINES_SHOWN: usize = 60;
/// The start of the name of a job's directory. It is short, because the paths of sockets are limited.
const SCRATCH: &str = "job.";

/// Decides which other checks may run beside one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    /// It only computes.
    Compute,
    /// It starts real clusters.
    Cluster,
    /// It starts a cluster in namespaces. These keep all mounts of the machine alive, which only tests of this lane can bear.
    Apart,
    /// It starts real clusters, and must meet no others. A plain `sync`, for example, waits for every frozen mount.
    Alone,
}

pub(crate) struct Job {
    pub(crate) step: &'static str,
    pub(crate) name: String,
    pub(crate) lane: Lane,
    pub(crate) limit: Duration,
    pub(crate) command: Box<dyn Fn() -> Command + Send + Sync>,
    /// Whether a failure is only a finding, because the check differs with each commit.
    pub(crate) explores: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Passed,
    /// A test of real clusters failed, and then passed alone.
    Flaky,
    Finding,
    Failed,
}

pub(crate) struct Outcome {
    pub(crate) step: &'static str,
    name: String,
    pub(crate) verdict: Verdict,
    pub(crate) took: Duration,
    /// The processor time of the check's own processes. Daemons leave their parents, so theirs is missing.
    pub(crate) worked: Duration,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = match self.verdict {
            Verdict::Passed => "ok",
            Verdict::Flaky => "FLAKY",
            Verdict::Finding => "FINDING",
            Verdict::Failed => "FAILED",
        };
        write!(f, "{verdict:7} {:6.1} s  {:8} {}", self.took.as_secs_f64(), self.step, self.name)
    }
}

/// Runs all jobs, and prints a line for each. Only the jobs that did not pass leave their logs in `logs`.
pub(crate) fn run(jobs: Vec<Job>, logs: &Path) -> Result<Vec<Outcome>, String> {
    let _ = fs::remove_dir_all(logs);
    fs::create_dir_all(logs).map_err(|error| format!("cannot create {}: {error}", logs.display()))?;
    let queue = |lane| Mutex::new(jobs.iter().filter(|job| job.lane == lane).collect::<VecDeque<_>>());
    let [compute, clusters, apart, alone] = [Lane::Compute, Lane::Cluster, Lane::Apart, Lane::Alone].map(queue);
    let done = Mutex::new(Vec::new());
    let next = |queue: &Mutex<VecDeque<_>>| queue.lock().pop_front();
    let work = |queue| {
        while let Some(job) = next(queue) {
            let outcome = attempt(job, &logs.join(file_name(job)));
            done.lock().push((job, outcome));
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(2, usize::from) {
            scope.spawn(|| work(&compute));
        }
        for lane in [&clusters, &apart] {
            std::thread::scope(|scope| (0..CLUSTERS).for_each(|_| drop(scope.spawn(|| work(lane)))));
        }
        work(&alone);
    });
    let repeat = |(job, outcome): (&Job, Outcome)| {
        let may_be_rare = outcome.verdict == Verdict::Failed && job.lane != Lane::Compute;
        let is_flaky = may_be_rare && attempt(job, &logs.join(file_name(job) + ".again")).verdict == Verdict::Passed;
        if is_flaky { Outcome { verdict: Verdict::Flaky, ..outcome } } else { outcome }
    };
    Ok(done.into_inner().into_iter().map(repeat).collect())
}

/// Ends what the jobs of an interrupted run have left in `$PULSAR_TEST_DIR`.
pub(crate) fn clean_up() {
    let Some(dir) = std::env::var_os("PULSAR_TEST_DIR") else { return };
    let is_scratch = |entry: &fs::DirEntry| entry.file_name().to_string_lossy().starts_with(SCRATCH);
    for scratch in fs::read_dir(dir).into_iter().flatten().flatten().filter(is_scratch) {
        harness::leftovers::end_all_in(&scratch.path(), &scratch.path());
    }
}

fn file_name(job: &Job) -> String {
    format!("{}-{}", job.step, job.name).replace(|c: char| !c.is_ascii_alphanumeric() && c != '_', "-")
}

fn attempt(job: &Job, logs: &Path) -> Outcome {
    let (begun, output) = (clock(), logs.join("output"));
    let ended = execute(job, logs, &output);
    let verdict = match (&ended, job.explores) {
        (Ok((true, _)), _) => Verdict::Passed,
        (_, true) => Verdict::Finding,
        (_, false) => Verdict::Failed,
    };
    let worked = ended.as_ref().map_or(Duration::ZERO, |(_, worked)| *worked);
    let outcome = Outcome { step: job.step, name: job.name.clone(), verdict, took: clock().saturating_sub(begun), worked };
    if verdict == Verdict::Passed {
        let _ = fs::remove_dir_all(logs);
        println!("{outcome}");
    } else {
        let text = fs::read(&output).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<&str> = text.lines().collect();
        let why = ended.err().map(|error| format!("{error}; ")).unwrap_or_default();
        let end = lines[lines.len().saturating_sub(LINES_SHOWN)..].join("\n    ");
        println!("{outcome}\n    {end}\n    {why}all logs are in {}", logs.display());
    }
    outcome
}

/// Returns whether the job passed, and its processor time.
fn execute(job: &Job, logs: &Path, output: &Path) -> std::io::Result<(bool, Duration)> {
    fs::create_dir_all(logs)?;
    let (mut command, output) = ((job.command)(), File::create(output)?);
    command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
    let scratch = (job.lane != Lane::Compute).then(scratch).transpose()?;
    if let Some(scratch) = &scratch {
        command.env("PULSAR_TEST_DIR", scratch).env("PULSAR_TEST_LOGS", logs);
    }
    let yields = job.lane == Lane::Compute;
    // SAFETY: the closure makes only system calls, and allocates nothing.
    unsafe { command.pre_exec(move || begin_session(yields)) };
    let ended = wait(command.spawn()?.id().cast_signed(), job.limit);
    if let Some(scratch) = scratch {
        harness::leftovers::end_all_in(&scratch, logs);
    }
    ended
}

/// A directory for the clusters of one test. Some programs run as users of their own, so all may enter it.
fn scratch() -> std::io::Result<PathBuf> {
    let mode = fs::Permissions::from_mode(0o755);
    Ok(tempfile::Builder::new().prefix(SCRATCH).rand_bytes(4).permissions(mode).tempdir_in(harness::cluster::base())?.keep())
}

/// Gives a job a session of its own, as a user's program has. Linux shares the processors between sessions, so a job that
/// `yields` lowers the priority of its session too.
fn begin_session(yields: bool) -> std::io::Result<()> {
    nix::unistd::setsid()?;
    nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGKILL)?;
    if yields {
        let _ = rustix::process::nice(19);
        if let Ok(group) = rustix::fs::open(c"/proc/self/autogroup", rustix::fs::OFlags::WRONLY, rustix::fs::Mode::empty()) {
            let _ = rustix::io::write(group, b"19");
        }
    }
    Ok(())
}

/// Waits for a child, and kills its process group at the limit.
fn wait(pid: i32, limit: Duration) -> std::io::Result<(bool, Duration)> {
    let end = clock() + limit;
    loop {
        // SAFETY: `rusage` consists of numbers, for which zeros are valid.
        let (mut status, mut usage) = (0, unsafe { std::mem::zeroed::<nix::libc::rusage>() });
        // SAFETY: both pointers lead to local variables.
        if nix::errno::Errno::result(unsafe { nix::libc::wait4(pid, &mut status, nix::libc::WNOHANG, &mut usage) })? == pid {
            let time = |time: nix::libc::timeval| Duration::from_micros((time.tv_sec * 1_000_000 + time.tv_usec).unsigned_abs());
            return Ok((status == 0, time(usage.ru_utime) + time(usage.ru_stime)));
        }
        if clock() > end {
            // A process that waits for a hung mount may not die, so nothing waits for it.
            let _ = nix::sys::signal::killpg(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL);
            return Err(std::io::Error::other(format!("it took longer than {} s", limit.as_secs())));
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}
