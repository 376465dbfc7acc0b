//! Leaves the record of a running command for the daemon.
//!
//! A second process, the *recorder*, writes it. The directory of the records may hang, and a
//! process with a thread in such a call cannot even exit.
//!
//! Invariant: no failure here changes the command's result, and the command waits for no daemon
//! and no directory service. It waits only briefly for its recorder.

use super::command_line;
use crate::cli::DaemonChoice;
use clap::{ArgMatches, Command, FromArgMatches};
use daemon::monitoring::history::spool::{Spool, SpoolFile, SpooledCommand};
use daemon::settings::Settings;
use reports::names::show_name;
use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{self, Child, Stdio};
use std::time::Duration;

/// The name under which a command starts its own program as the recorder.
pub(in crate::cli) const RECORDER: &str = "pulsar-history";
/// After this time, a command goes on without its recorder, which finishes by itself.
const REPLY_TIME_MAX: Duration = Duration::from_secs(2);
/// The longest name of a user in the history.
const USER_BYTES_MAX: usize = 64;

/// The record of a command that has begun.
pub(in crate::cli) struct CommandRecord {
    config: PathBuf,
    recorder: io::Result<Recorder>,
}

/// The command sends two lines: its description, and its exit code. The recorder replies to each
/// one with a line that is empty, or says why the history will lack the command.
struct Recorder {
    process: Child,
    socket: BufReader<UnixStream>,
    is_late: bool,
}

impl Recorder {
    fn start(config: &Path, command: &SpooledCommand) -> io::Result<Recorder> {
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_read_timeout(Some(REPLY_TIME_MAX))?;
        ours.set_write_timeout(Some(REPLY_TIME_MAX))?;
        // In a group of its own, it outlives a Ctrl-C that the command handles.
        let process = process::Command::new("/proc/self/exe")
            .arg0(RECORDER)
            .arg(config)
            .stdin(OwnedFd::from(theirs))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()?;

        let mut recorder = Recorder {
            process,
            socket: BufReader::new(ours),
            is_late: false,
        };
        recorder.send(&serde_json::to_string(command)?)?;
        Ok(recorder)
    }

    fn send(&mut self, line: &str) -> io::Result<()> {
        let line = format!("{line}\n");
        self.socket.get_mut().write_all(line.as_bytes())?;
        if self.is_late {
            return Ok(());
        }

        let mut reply = String::new();
        match self.socket.read_line(&mut reply) {
            Ok(0) => return Err(io::Error::other(format!("{RECORDER} has died"))),
            Ok(_) if reply != "\n" => return Err(io::Error::other(reply.trim_end())),
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => self.is_late = true,
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn end(mut self, exit_code: u8) -> io::Result<()> {
        self.send(&exit_code.to_string())?;
        // The first process of a container may never reap an orphan.
        if !self.is_late {
            self.process.wait()?;
        }
        Ok(())
    }
}

impl CommandRecord {
    /// Returns `None` for a command that changes nothing.
    pub(in crate::cli) fn begin(program: &Command, found: &ArgMatches) -> Option<CommandRecord> {
        let line = command_line::for_history(program, found)?;
        let config = DaemonChoice::from_arg_matches(found).ok()?.config_file();
        let command = SpooledCommand {
            time_ms: daemon::host::wall_ns() / 1_000_000,
            user: user(),
            line,
        };

        let recorder = Recorder::start(&config, &command);
        Some(CommandRecord { config, recorder })
    }

    /// Adds the outcome.
    pub(in crate::cli) fn end(self, exit_code: u8) {
        if let Err(error) = self.recorder.and_then(|recorder| recorder.end(exit_code))
            && exit_code == 0
            && Settings::load(&self.config).is_ok()
        {
            tell!("warning: 'pulsar history' will lack this command: {error}");
        }
    }
}

/// Returns `None` if the machine is no node.
fn open(config: &Path, command: &SpooledCommand) -> io::Result<Option<SpoolFile>> {
    match Settings::load(config) {
        Ok(settings) => Spool::of(&settings).begin(command).map(Some),
        Err(_) => Ok(None),
    }
}

/// The program of the recorder. Its standard input is the socket to the command.
pub(in crate::cli) fn run_recorder() -> io::Result<()> {
    let config = PathBuf::from(std::env::args_os().nth(1).unwrap_or_default());
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut lines = BufReader::new(&socket).lines();
    // A command that has not waited for a reply has left its lines behind all the same.
    let reply = |text: &str| drop((&socket).write_all(format!("{text}\n").as_bytes()));

    let command = serde_json::from_str(&lines.next().unwrap_or(Ok(String::new()))?)?;
    // The end tries again, and reports a failure.
    let file = open(&config, &command).ok().flatten();
    reply("");

    // Without a second line, the end of this process marks the command as interrupted.
    let Some(line) = lines.next() else {
        return Ok(());
    };
    let exit_code = serde_json::from_str(&line?)?;
    // `init` and `join` have only now created the settings.
    let file = file.map_or_else(|| open(&config, &command), |file| Ok(Some(file)));
    match file.and_then(|file| file.map_or(Ok(()), |file| file.end(exit_code))) {
        // The daemon refuses the commands of a user who may not write there.
        Err(error) if error.kind() != ErrorKind::PermissionDenied => reply(&error.to_string()),
        _ => reply(""),
    }
    Ok(())
}

/// The person behind this process. `sudo` names its caller, and the kernel remembers the login
/// across `su`.
fn user() -> String {
    let named = std::env::var_os("SUDO_USER").or_else(|| std::env::var_os("DOAS_USER"));
    if let Some(name) = named.filter(|name| (1..=USER_BYTES_MAX).contains(&name.len())) {
        return show_name(name.as_bytes());
    }

    let login = std::fs::read_to_string("/proc/self/loginuid").unwrap_or_default();
    let login = login.trim().parse().ok().filter(|uid| *uid != u32::MAX);
    let uid = login.unwrap_or_else(|| nix::unistd::getuid().as_raw());
    let uid = uid.to_string();

    // `getpwuid` could wait for a server on the network.
    let users = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
    for line in users.lines() {
        if let [name, _, id, ..] = Vec::from_iter(line.split(':'))[..]
            && id == uid
        {
            return show_name(name.as_bytes());
        }
    }
    uid
}
