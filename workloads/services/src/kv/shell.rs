//! `pulsar-script`: the process that runs the Lua of one partition, as `nobody`.
//!
//! Invariant: before it reads a script, the process loses its privileges, and the ability to open
//! files and sockets or to fork.

use crate::programs::shell::launch::OWN_PROGRAM;
use crate::programs::shell::wire::{frame, read_frame, receive_frame};
use crate::spec::NOBODY;
use cluster::BoxFuture;
use kv::script::{Input, Interpreter, Output};
use nix::sys::prctl;
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::signal::{SigEvent, SigevNotify, Signal};
use nix::sys::timer::{Expiration, Timer, TimerSetTimeFlags};
use nix::time::ClockId;
use nix::unistd::{User, chroot, geteuid, setgid, setgroups, setuid};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::{Instant, timeout_at};

/// The first argument of this program.
pub(crate) const NAME: &str = "pulsar-script";
/// The processor time of one script. A busy machine must not end a short one.
const TIME_MAX: Duration = Duration::from_secs(1);
/// The limit of the whole time, which includes its commands.
const WALL_TIME_MAX: Duration = Duration::from_secs(5);
/// The limit of the process's memory. Lua has a lower one of its own.
const MEMORY_BYTES_MAX: u64 = 4 << 30;

pub(crate) fn main() -> io::Result<()> {
    let mut daemon =
        io::BufReader::new(UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?));
    let kill = SigEvent::new(SigevNotify::SigevSignal {
        signal: Signal::SIGKILL,
        si_value: 0,
    });
    let mut timer = Timer::new(ClockId::CLOCK_PROCESS_CPUTIME_ID, kill)?;
    confine()?;

    let mut exchange = move |output: Output| {
        daemon.get_mut().write_all(&frame(&output)?)?;
        let input = read_frame(&mut daemon)?;
        if !matches!(input, Input::Reply(_)) {
            timer.set(
                Expiration::OneShot(TIME_MAX.into()),
                TimerSetTimeFlags::empty(),
            )?;
        }
        io::Result::Ok(input)
    };
    kv::script::serve(move |output| exchange(output).ok()).map_err(io::Error::other)
}

fn confine() -> io::Result<()> {
    prctl::set_name(c"pulsar-script")?;
    let _ = rustix::process::configure_io_flusher_behavior(false);
    let _ = std::fs::write("/proc/self/oom_score_adj", "500");
    if geteuid().is_root() {
        let user = User::from_name(NOBODY)?
            .ok_or_else(|| io::Error::other("this node has no user nobody"))?;
        // Nobody can create anything in this directory. A container may forbid the step.
        let _ = chroot("/proc/self/fdinfo").map(|()| std::env::set_current_dir("/"));
        setgroups(&[])?;
        setgid(user.gid)?;
        setuid(user.uid)?;
    }

    prctl::set_no_new_privs()?;
    let none = [
        Resource::RLIMIT_NOFILE,
        Resource::RLIMIT_NPROC,
        Resource::RLIMIT_CORE,
    ]
    .map(|resource| (resource, 0));
    let limits = none
        .into_iter()
        .chain([(Resource::RLIMIT_DATA, MEMORY_BYTES_MAX)]);
    for (resource, limit) in limits {
        setrlimit(resource, limit, limit)?;
    }
    Ok(())
}

/// The daemon's end. It starts the process for the first script, and again after a script has been
/// ended.
#[derive(Default)]
pub(crate) struct Process {
    child: Option<(Child, BufReader<tokio::net::UnixStream>)>,
    /// The start of the present script.
    began: Option<Instant>,
}

async fn start() -> io::Result<(Child, BufReader<tokio::net::UnixStream>)> {
    let (own, other) = UnixStream::pair()?;
    own.set_nonblocking(true)?;
    let mut command = Command::new(OWN_PROGRAM);
    command
        .arg0(NAME)
        .arg(NAME)
        .env_clear()
        .stdin(OwnedFd::from(other))
        .stdout(Stdio::null())
        .stderr(Stdio::null());

    let child = command.kill_on_drop(true).spawn()?;
    let mut socket = BufReader::new(tokio::net::UnixStream::from_std(own)?);
    drop(command);
    timeout_at(
        Instant::now() + WALL_TIME_MAX,
        receive_frame::<Output>(&mut socket),
    )
    .await??;
    Ok((child, socket))
}

impl Interpreter for Process {
    fn exchange(&mut self, input: Input) -> BoxFuture<'_, Result<Output, String>> {
        Box::pin(async move {
            let mut running = self.child.take();
            if self.began.is_none() {
                running.take_if(|(child, _)| !matches!(child.try_wait(), Ok(None)));
            }

            let (child, mut socket) = match running {
                Some(running) => running,
                None => start()
                    .await
                    .map_err(|error| format!("cannot start the process for scripts: {error}"))?,
            };
            let began = self.began.take().unwrap_or_else(Instant::now);
            let exchange = async {
                socket.write_all(&frame(&input)?).await?;
                receive_frame::<Output>(&mut socket).await
            };
            let output = timeout_at(began + WALL_TIME_MAX, exchange)
                .await
                .ok()
                .and_then(Result::ok);

            match output.filter(|_| began.elapsed() < WALL_TIME_MAX) {
                Some(output) => {
                    self.began = matches!(output, Output::Command(_)).then_some(began);
                    self.child = Some((child, socket));
                    Ok(output)
                }
                None => Err(
                    "the script was ended, because it took more than 1 s or too much memory; it \
                     has changed nothing"
                        .into(),
                ),
            }
        })
    }
}
