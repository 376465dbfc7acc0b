//! Starts daemons detached from the terminal, and stops them.

use daemon::control::Request;
use daemon::control::client::{Client, NoAnswer, QUICK};
use daemon::mounts::keep::fd_keeper::FdKeepers;
use daemon::mounts::keep::killed;
use daemon::process::{daemon_of, log_file, signs_of_life};
use daemon::settings::Settings;
use failure::{Context, Failure, Outcome, bail};
use nix::sys::signal::Signal;
use services::shell::Supervisors;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

/// How long a daemon may take until it answers. Replaying the logs of hard disks can take minutes.
/// A daemon that cannot start exits by itself.
const START_TIME_MAX: Duration = Duration::from_secs(300);
/// How often the command polls a starting daemon.
const STEP: Duration = Duration::from_millis(30);
/// The result of starting a daemon.
enum Start {
    Answers,
    Ended,
    Late,
}

/// Waits until a daemon answers, exits or times out.
fn follow_start(client: &Client, mut ended: impl FnMut() -> bool) -> Start {
    let mut waited = Duration::ZERO;
    while waited < START_TIME_MAX {
        match client.try_call(Request::Ping, QUICK) {
            Ok(_) => return Start::Answers,
            Err(NoAnswer::TimedOut(_)) => waited += QUICK,
            Err(_) => {}
        }
        if ended() {
            return Start::Ended;
        }
        std::thread::sleep(STEP);
        waited += STEP;
    }

    Start::Late
}

/// Whether a daemon is running. Waits if one is starting or stopping.
///
/// # Errors
/// If it runs and does not answer.
pub(crate) fn runs(settings: &Settings) -> Outcome<bool> {
    let Some(process) = daemon_of(settings)? else {
        return Ok(false);
    };

    let client = Client::new(&settings.control);
    if !process.paused() {
        if client.try_call(Request::Ping, QUICK).is_ok() {
            return Ok(true);
        }
        say!(
            "waiting for pulsard (process {}), which is starting or ending",
            process.pid
        );
        let mut released = Ok(());
        let start = follow_start(&client, || {
            released = killed::release(settings, process);
            released.is_err() || process.has_ended()
        });
        released?;
        match start {
            Start::Answers => return Ok(true),
            Start::Ended => return Ok(false),
            Start::Late => {}
        }
    }

    let pid = process.pid;
    let log = log_file(settings).display().to_string();
    Err(Failure::new(format!(
        "pulsard is running (process {pid}) but does not answer; see 'journalctl -u pulsard' or \
         {log}"
    )))
}

/// Starts a daemon detached from the terminal, and waits until it answers. No daemon may be running
/// (see [`runs`]).
///
/// # Errors
/// If the daemon exits, or does not answer in time. The error contains the end of its log.
pub(crate) fn start_daemon(exe: &Path, config: &Path, netns: Option<&Path>) -> Outcome<()> {
    let settings = Settings::load(config)?;
    // The path must be absolute, because the daemon starts in the root directory.
    let config = std::path::absolute(config)
        .context(|| format!("cannot resolve the path {}", config.display()))?;
    let client = Client::new(&settings.control);
    let log = log_file(&settings);
    let open = || {
        std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(&log)
    };
    let before = std::fs::metadata(&log).map_or(0, |m| m.len());
    let output = open().context(|| format!("cannot write the log {}", log.display()))?;
    let errors = output
        .try_clone()
        .context(|| format!("cannot write the log {}", log.display()))?;
    let mut command = Command::new(exe);

    command
        .arg("daemon")
        .arg("--config")
        .arg(config)
        .arg("--detached");
    if let Some(netns) = netns {
        command.arg("--in-netns").arg(netns);
    }

    // systemd meant this variable for the calling process, not for the daemon.
    command
        .env_remove("NOTIFY_SOCKET")
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(output)
        .stderr(errors);

    let mut child = command
        .spawn()
        .context(|| format!("cannot start {}", exe.display()))?;
    let failed = |why: &str| {
        let text = std::fs::read(&log).unwrap_or_default();
        let text = String::from_utf8_lossy(
            text.get(usize::try_from(before).unwrap_or(0)..)
                .unwrap_or_default(),
        )
        .into_owned();
        let lines: Vec<&str> = text.lines().collect();
        let tail = lines
            .get(lines.len().saturating_sub(12)..)
            .unwrap_or_default()
            .join("\n  ");

        Failure::new(format!(
            "pulsard {why}; its log, {}, ends:\n  {tail}",
            log.display()
        ))
    };

    let mut status = None;
    let start = follow_start(&client, || {
        status = child.try_wait().ok().flatten();
        status.is_some()
    });
    match start {
        Start::Answers => Ok(()),
        Start::Ended => Err(failed(&format!(
            "exited at once ({})",
            status.unwrap_or_default()
        ))),
        Start::Late => {
            let _ = child.kill();
            let _ = child.wait();
            Err(failed("did not answer in time and was stopped"))
        }
    }
}

/// Stops a daemon cleanly, or kills it after a timeout. Also ends its supervisors, and the
/// wait of the programs in its mounts. Returns false if none was running.
///
/// # Errors
/// If the daemon cannot be killed, or the state directory takes no note of a loss.
pub(crate) fn stop_daemon(settings: &Settings, limit: Duration) -> Outcome<bool> {
    let stopped = end_daemon(settings, limit);
    let noted = FdKeepers::of(settings).give_up();

    // A killed program can wait for its mount until the descriptor keeper has given up.
    if !Supervisors::beside(&settings.control).clear_all() {
        tell!("warning: a process of a service survives SIGKILL; see 'dmesg'");
    }

    let stopped = stopped?;
    noted.map(|()| stopped).context(|| {
        format!(
            "a crash has lost data, and {} takes no note of it",
            settings.state_dir.display()
        )
    })
}

fn end_daemon(settings: &Settings, limit: Duration) -> Outcome<bool> {
    let Some(process) = daemon_of(settings)? else {
        return Ok(false);
    };

    process.signal(Signal::SIGTERM)?;
    process.signal(Signal::SIGCONT)?;
    let wait_gone = |time| killed::wait_gone(settings, process, time);
    let usual = limit.min(Duration::from_secs(20));
    if !wait_gone(usual)? && usual < limit {
        tell!("pulsard is still writing its data; this command waits while that advances");
    }

    let mut signs = signs_of_life(settings);
    while !wait_gone(limit - usual)? {
        let earlier = std::mem::replace(&mut signs, signs_of_life(settings));
        if signs != earlier {
            continue;
        }

        process.signal(Signal::SIGKILL)?;
        if !wait_gone(Duration::from_secs(10))? {
            bail!(
                "process {} does not exit, even after SIGKILL; see 'dmesg'",
                process.pid
            );
        }
    }

    Ok(true)
}
