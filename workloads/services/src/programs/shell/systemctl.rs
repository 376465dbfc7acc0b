//! Talks to systemd, through the program `systemctl`.
//!
//! Invariant: each question has a time limit. Its error `TimedOut` means "unknown", and proves
//! nothing about a unit. An order has only systemd's own limits, because a database may need an
//! hour for its start.

use super::errors::{failed, printed_by};
use std::io::{self, ErrorKind, Read};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

/// How long systemd may take for an answer. It gives none while it reloads itself.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(10);

fn command(args: &[&str]) -> Command {
    let mut command = Command::new("systemctl");
    // systemd would log each report that systemctl sends in the daemon's name.
    command.args(args).env_remove("NOTIFY_SOCKET");
    command
}

fn text_of(output: Output) -> io::Result<String> {
    let printed = printed_by("systemctl", output)?;
    Ok(String::from_utf8_lossy(&printed).into_owned())
}

/// Gives systemd an order, and returns the output.
pub fn systemctl(args: &[&str]) -> io::Result<String> {
    let output = command(args).stdin(Stdio::null()).output();
    text_of(output.map_err(failed("cannot run systemctl"))?)
}

/// Asks systemd a question, and returns the answer.
pub fn ask_systemd(args: &[&str]) -> io::Result<String> {
    text_of(run_question(command(args))?)
}

/// Runs a `systemctl` that only asks, whatever its exit code.
pub fn run_question(command: Command) -> io::Result<Output> {
    run_within(command, ANSWER_TIME_MAX)
}

/// Kills the command if it prints nothing for the time `limit`.
fn run_within(mut command: Command, limit: Duration) -> io::Result<Output> {
    // A pipe has no time limit for its reads.
    let (mut answer, theirs) = UnixStream::pair()?;
    answer.set_read_timeout(Some(limit))?;
    command
        .stdin(Stdio::null())
        .stdout(OwnedFd::from(theirs))
        .stderr(Stdio::piped());
    let mut child = command.spawn().map_err(failed("cannot run systemctl"))?;
    // The command holds a copy of the child's end, so the answer would never end.
    drop(command);

    let mut stdout = Vec::new();
    if let Err(error) = answer.read_to_end(&mut stdout) {
        child.kill()?;
        child.wait()?;
        if error.kind() != ErrorKind::WouldBlock {
            return Err(error);
        }
        let text = format!("systemd has not answered within {} s", limit.as_secs());
        return Err(io::Error::new(ErrorKind::TimedOut, text));
    }

    let output = child.wait_with_output()?;
    Ok(Output { stdout, ..output })
}

/// Whether systemd has given no answer.
pub fn is_unanswered<T>(result: &io::Result<T>) -> bool {
    result
        .as_ref()
        .is_err_and(|error| error.kind() == ErrorKind::TimedOut)
}

/// Whether systemd says that the machine shuts down. It then stops the units before their
/// supervisor.
pub fn is_shutting_down() -> bool {
    run_question(command(&["is-system-running"])).is_ok_and(|output| output.stdout == b"stopping\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    #[test]
    fn silence_differs_from_a_refusal() {
        let silent = run_within(shell("exec sleep 999"), Duration::from_millis(50));
        assert!(is_unanswered(&silent), "{silent:?}");

        let refused = run_question(shell("echo no unit >&2; exit 1")).and_then(text_of);
        assert!(!is_unanswered(&refused));
        assert_eq!(refused.unwrap_err().to_string(), "systemctl says: no unit");
    }

    #[test]
    fn a_long_answer_arrives_whole() {
        let output = run_question(shell("head -c 1000000 /dev/zero")).unwrap();
        assert_eq!(output.stdout.len(), 1_000_000);
    }
}
