//! Proves this machine's CRIU with a real checkpoint. `criu check` passes on versions that fail
//! with a TCP socket.

use super::criu::{self, Criu};
use super::job::Job;
use super::{furnish, last_words};
use crate::programs::shell::launch::Plan;
use crate::programs::shell::shim::{NAME, Role, command};
use crate::spec::ROOT;
use parking_lot::Mutex;
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, SystemTime};
use tokio::time::Instant;

const PASSED: &str = "passed";
/// A failed trial is repeated after this time.
const AGAIN: Duration = Duration::from_secs(60);
/// A trial that takes this long has failed.
const TIME_MAX: Duration = Duration::from_secs(60);

/// A version of the program, the start of its trial, and the result.
type Last = (
    (PathBuf, Option<SystemTime>),
    Instant,
    Option<Result<(), String>>,
);

static LAST: Mutex<Option<Last>> = Mutex::new(None);

/// Whether CRIU works here. The error ends a sentence about the node. `None` while the first trial
/// runs.
pub(crate) fn verdict() -> Option<Result<(), String>> {
    let Some(path) = criu::find() else {
        return Some(Err("has no CRIU (install the package criu)".into()));
    };

    let version = (
        path.clone(),
        path.metadata().and_then(|file| file.modified()).ok(),
    );
    let mut last = LAST.lock();
    let known = match last.take().filter(|(tried, ..)| *tried == version) {
        Some((_, began, result)) if began.elapsed() < AGAIN || result == Some(Ok(())) => {
            return last.insert((version, began, result)).2.clone();
        }
        Some((.., result)) => result.or(Some(Err("has a CRIU whose trial does not end".into()))),
        None => None,
    };
    *last = Some((version.clone(), Instant::now(), known.clone()));
    drop(last);

    let trial = std::thread::Builder::new().spawn(move || {
        let result =
            try_once().map_err(|error| format!("has a CRIU that fails its trial: {error}"));
        for (.., known) in LAST
            .lock()
            .iter_mut()
            .filter(|(tried, ..)| *tried == version)
        {
            *known = Some(result.clone());
        }
    });
    if trial.is_err() {
        // The next question starts the trial again.
        *LAST.lock() = None;
    }
    known
}

fn try_once() -> io::Result<()> {
    let command_line = ["sleep".into(), TIME_MAX.as_secs().to_string()].into();
    let plan = Plan {
        command: command_line,
        user: ROOT.into(),
        shim: Some(Role::Trial),
        ..Plan::default()
    };
    let words = command(NAME, &plan)?
        .env_remove("NOTIFY_SOCKET")
        .stderr(Stdio::null())
        .output()?
        .stdout;

    if words == PASSED.as_bytes() {
        Ok(())
    } else {
        Err(io::Error::other(String::from_utf8_lossy(&words)))
    }
}

pub(crate) fn run(plan: Plan) -> io::Result<()> {
    // CRIU would give the program the daemon's own settings for memory pressure.
    let _ = rustix::process::configure_io_flusher_behavior(false);
    furnish()?;

    // CRIU knows no file that was opened among other mounts.
    nix::unistd::dup2_stderr(std::fs::File::create("/dev/null")?)?;
    let criu = Criu::new(true)?;
    let socket = OwnedFd::from(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?);
    let job = Job::start(&plan, socket.into(), Stdio::null())?;
    let pid = job.pid;
    while std::fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name != b"sleep\n")
        && !super::wait_for([job.fd()], Duration::from_millis(5))
    {}

    criu.dump(&job)?.resume()?;
    drop(job);
    criu.restore(pid, &[], || Ok(()))?;
    last_words(PASSED)
}
