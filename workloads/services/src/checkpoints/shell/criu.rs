//! Runs CRIU. Its images lie in memory.
//!
//! CRIU calls a hook while the processes stand still. The hook waits for the shim, so the shim can
//! act at that moment.

use super::job::{Job, end_all, open_process, set_next_pid};
use super::{SCRATCH, TICK, inputs, wait_for};
use crate::programs::shell::launch::PATH;
use crate::programs::shell::shim::PLAN;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::stat::Mode;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// Keeps libraries in the images that an upgrade has deleted.
const GHOST_LIMIT: &str = "--ghost-limit=512M";
/// Lets a program continue after a `chmod` of its files, as it would without a failure. CRIU knows
/// this since version 3.18.
const ANY_MODE: &str = "--skip-file-rwx-check";

/// Finds CRIU in the daemon's path, or in the usual places.
pub(super) fn find() -> Option<PathBuf> {
    let own = std::env::var_os("PATH").unwrap_or_default();
    let dirs = std::env::split_paths(&own)
        .chain(std::env::split_paths(PATH))
        .filter(|dir| dir.is_absolute());
    dirs.map(|dir| dir.join("criu")).find(|path| path.is_file())
}

/// Whether this node's CRIU has an option.
fn knows(option: &str) -> bool {
    let help = find().and_then(|criu| {
        Command::new(criu)
            .arg("--help")
            .env_remove(PLAN)
            .output()
            .ok()
    });
    help.is_some_and(|help| String::from_utf8_lossy(&help.stdout).contains(option))
}

/// The name under which CRIU knows a pipe that leaves the program.
pub(crate) fn label(pipe: BorrowedFd<'_>) -> io::Result<String> {
    Ok(
        fs::read_link(format!("/proc/self/fd/{}", pipe.as_raw_fd()))?
            .to_string_lossy()
            .into_owned(),
    )
}

pub(crate) struct Criu {
    dir: PathBuf,
    pub images: PathBuf,
    /// The hook writes to the first pipe, and waits on the second one.
    pipes: [File; 2],
    keeps_connections: bool,
}

/// A run of CRIU that waits in its hook.
pub(crate) struct Halted<'a> {
    criu: &'a Criu,
    child: Child,
}

impl Criu {
    pub(crate) fn new(keeps_connections: bool) -> io::Result<Criu> {
        let dir = Path::new(SCRATCH).join("criu");
        fs::DirBuilder::new().mode(0o700).create(&dir)?;
        let pipe = |name| {
            nix::unistd::mkfifo(&dir.join(name), Mode::S_IRWXU)?;
            File::options().read(true).write(true).open(dir.join(name))
        };
        let hook = format!(
            "#!/bin/sh\ncase $CRTOOLS_SCRIPT_ACTION in post-dump | post-restore) echo \
             >{0}/halted; read -r _ <{0}/go ;; esac\n",
            dir.display()
        );

        File::options()
            .write(true)
            .create_new(true)
            .mode(0o700)
            .open(dir.join("hook"))?
            .write_all(hook.as_bytes())?;
        Ok(Criu {
            images: dir.join("images"),
            pipes: [pipe("halted")?, pipe("go")?],
            dir,
            keeps_connections,
        })
    }

    /// Frees the memory of the images, and makes space for new ones.
    pub(crate) fn clear(&self) -> io::Result<()> {
        let _ = fs::remove_dir_all(&self.images);
        fs::create_dir(&self.images)
    }

    fn command(&self, verb: &str) -> io::Result<Command> {
        let mut command =
            Command::new(find().ok_or_else(|| io::Error::other("this node has no program criu"))?);
        command
            .arg(verb)
            .arg("--images-dir")
            .arg(&self.images)
            .arg("--work-dir")
            .arg(&self.dir)
            .args(["--log-file=log", "-v1"]);
        command.args([
            "--no-default-config",
            "--manage-cgroups=ignore",
            "--file-locks",
            "--network-lock=skip",
            "--action-script",
        ]);
        command.arg(self.dir.join("hook")).args(
            self.keeps_connections
                .then_some(["--tcp-established", "--skip-in-flight"])
                .iter()
                .flatten(),
        );
        command
            .env_remove(PLAN)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let _ = fs::remove_file(self.dir.join("log"));
        Ok(command)
    }

    /// The first complaint in CRIU's log.
    fn complaint(&self) -> io::Error {
        let log = String::from_utf8_lossy(&fs::read(self.dir.join("log")).unwrap_or_default())
            .into_owned();
        let mut errors = log
            .lines()
            .filter_map(|line| Some(line.split_once("Error (")?.1.split_once("): ")?.1));
        // CRIU continues without a higher limit, which a container forbids.
        let first = errors.find(|text| !text.starts_with("rlimit: "));
        io::Error::other(
            first.map_or("CRIU has failed, and does not say why".into(), |text| {
                format!("CRIU says: {text:.300}")
            }),
        )
    }

    fn run_to_hook(&self, mut command: Command) -> io::Result<Halted<'_>> {
        let mut child = command.spawn()?;
        let end = open_process(child.id().cast_signed())?;
        loop {
            wait_for([self.pipes[0].as_fd(), end.as_fd()], TICK);
            if wait_for([self.pipes[0].as_fd()], std::time::Duration::ZERO) {
                (&self.pipes[0]).read_exact(&mut [0])?;
                return Ok(Halted { criu: self, child });
            }
            if child.try_wait()?.is_some() {
                return Err(self.complaint());
            }
        }
    }

    /// Writes the images of a job, which stands still until the result resumes it.
    pub(crate) fn dump(&self, job: &Job) -> io::Result<Halted<'_>> {
        self.clear()?;
        let mut command = self.command("dump")?;
        command.args([
            "--leave-running",
            GHOST_LIMIT,
            "--tree",
            &job.pid.to_string(),
        ]);
        self.run_to_hook(command)
    }

    /// Makes a job from the images. `pipes` replace those with these labels. `meanwhile` runs
    /// before the job's first step.
    pub(crate) fn restore(
        &self,
        pid: i32,
        pipes: &[(&str, BorrowedFd<'_>)],
        meanwhile: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<Job> {
        inputs::admit_growth(&self.images)?;
        let mut command = self.command("restore")?;
        let mut copies = Vec::new();
        command
            .arg("--restore-detached")
            .args(knows(ANY_MODE).then_some(ANY_MODE));

        for (label, pipe) in pipes {
            let copy = pipe.try_clone_to_owned()?;
            fcntl(&copy, FcntlArg::F_SETFD(FdFlag::empty()))?;
            command.arg(format!("--inherit-fd=fd[{}]:{label}", copy.as_raw_fd()));
            copies.push(copy);
        }

        set_next_pid(2)?;
        let restored = self
            .run_to_hook(command)
            .and_then(|halted| meanwhile().and_then(|()| halted.resume()));
        let job = restored
            .and_then(|()| Job::adopt(pid))
            .inspect_err(|_| end_all())?;

        // The program's next children must stay clear of the low ids too.
        set_next_pid(pid.max(super::job::FIRST) + 1)?;
        self.clear().map(|()| job)
    }
}

impl Halted<'_> {
    /// The id of CRIU's own process.
    pub(crate) fn pid(&self) -> i32 {
        self.child.id().cast_signed()
    }

    pub(crate) fn resume(mut self) -> io::Result<()> {
        (&self.criu.pipes[1]).write_all(b"\n")?;
        if self.child.wait()?.success() {
            Ok(())
        } else {
            Err(self.criu.complaint())
        }
    }
}
