//! Passes the record of a command to the daemon, without waiting for it.
//!
//! The command leaves a file in a directory beside the control socket, which usually lies in
//! memory. So this works while the daemon is stopped or frozen, and with a sick system disk. The
//! first line describes the command, and the second one has its exit code. The command holds a lock
//! on the file, so a file with neither a lock nor a second line means that it was interrupted.

use crate::settings::Settings;
use linux::look;
use reports::history::CommandOutcome;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The most files that wait for a daemon.
const FILES_MAX: usize = 1000;

/// What a command tells about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpooledCommand {
    /// Its start, in milliseconds since 1970 by this machine's clock.
    pub time_ms: u64,
    /// The person who runs it.
    pub user: String,
    /// The command line without its secrets.
    pub line: String,
}

/// The directory with the commands of one node.
pub struct Spool {
    dir: PathBuf,
}

/// The file of a command that has not ended.
pub struct SpoolFile(File);

impl SpoolFile {
    /// Records the end of the command.
    pub fn end(mut self, exit_code: u8) -> io::Result<()> {
        self.0.write_all(format!("{exit_code}\n").as_bytes())
    }
}

impl Spool {
    /// The spool of the node with these settings.
    pub fn of(settings: &Settings) -> Spool {
        Spool {
            dir: settings.control.with_extension("commands"),
        }
    }

    /// Records the start of a command.
    pub fn begin(&self, command: &SpooledCommand) -> io::Result<SpoolFile> {
        self.create()?;
        if fs::read_dir(&self.dir)?.count() >= FILES_MAX {
            return Err(ErrorKind::QuotaExceeded.into());
        }

        let path = self.dir.join(random_id().to_string());
        let draft = path.with_extension("new");
        let mut options = File::options();
        options.write(true).create_new(true).mode(0o600);
        let mut file = options.open(&draft)?;

        let mut publish = || {
            flock(&file, FlockOperation::NonBlockingLockExclusive)?;
            file.write_all((serde_json::to_string(command)? + "\n").as_bytes())?;
            fs::rename(&draft, &path)
        };
        if let Err(error) = publish() {
            let _ = fs::remove_file(&draft);
            return Err(error);
        }
        Ok(SpoolFile(file))
    }

    fn create(&self) -> io::Result<()> {
        // All users must reach the public socket there, whatever the umask of this command is.
        if let Some(parent) = self.dir.parent()
            && fs::create_dir(parent).is_ok()
        {
            fs::set_permissions(parent, Permissions::from_mode(0o755))?;
        }
        match DirBuilder::new().mode(0o700).create(&self.dir) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
            created => created,
        }
    }

    /// Passes on each command with its id, and removes those that have ended. A file that fails
    /// holds up no other one.
    pub(super) fn take(
        &self,
        mut record: impl FnMut(u64, SpooledCommand, CommandOutcome),
    ) -> io::Result<()> {
        let files = look::list(&self.dir).map_err(|error| failure_at(&self.dir, &error))?;
        let mut result = Ok(());
        for file in files {
            // A draft has an extension.
            let Ok(id) = file.file_name().to_string_lossy().parse() else {
                continue;
            };
            let path = file.path();
            let taken = read(&path).and_then(|(command, outcome)| {
                record(id, command, outcome);
                if outcome == CommandOutcome::Running {
                    return Ok(());
                }
                fs::remove_file(&path)
            });
            if let Err(error) = taken {
                result = Err(failure_at(&path, &error));
            }
        }
        result
    }
}

fn failure_at(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(
        error.kind(),
        format!("cannot use {}: {error}", path.display()),
    )
}

/// Stands for a command whose record is damaged, so that the history shows the gap.
fn unknown_command() -> SpooledCommand {
    SpooledCommand {
        time_ms: crate::host::wall_ns() / 1_000_000,
        user: "?".into(),
        line: "(a command whose record is damaged)".into(),
    }
}

/// The id of a new entry.
pub(super) fn random_id() -> u64 {
    let random: [u8; 16] = consensus::shell::identity::random().unwrap_or_default();
    // The clock keeps ids apart even if the kernel has no random bytes.
    u128::from_le_bytes(random) as u64 ^ crate::host::wall_ns()
}

fn read(path: &Path) -> io::Result<(SpooledCommand, CommandOutcome)> {
    // The lock comes first, because the command may end between the two steps.
    let mut file = File::open(path)?;
    let is_running = match flock(&file, FlockOperation::NonBlockingLockShared) {
        Ok(()) => false,
        Err(Errno::WOULDBLOCK) => true,
        Err(error) => return Err(error.into()),
    };
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;

    let text = String::from_utf8_lossy(&bytes);
    let mut lines = text.lines();
    let command = serde_json::from_str(lines.next().unwrap_or_default());
    let outcome = match lines.next() {
        Some("0") => CommandOutcome::Ok,
        Some(_) => CommandOutcome::Failed,
        None if is_running => CommandOutcome::Running,
        None => CommandOutcome::Interrupted,
    };
    Ok((command.unwrap_or_else(|_| unknown_command()), outcome))
}
