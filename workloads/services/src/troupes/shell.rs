//! The shim of a troupe's member. The program reads calls from one pipe, and writes replies to
//! another one.
//!
//! `pulsar troupe call` finds a socket of the shim in `PULSAR_TROUPE`, and makes its call through
//! that.

use super::LINE_BYTES_MAX;
use super::member::{Heard, Member, Nested, NestedAnswer, Program, Said};
use crate::checkpoints::shell::criu::{self, Criu};
use crate::checkpoints::shell::inspect::{Bounds, is_idle};
use crate::checkpoints::shell::job::Job;
use crate::checkpoints::shell::{Daemon, SCRATCH, TICK, furnish, must_end, wait_for};
use crate::messages::shim::{FromShim, ToShim};
use crate::programs::shell::launch::{Plan, lend_stderr};
use crate::programs::shell::program::describe;
use crate::programs::shell::shim::Address;
use crate::programs::shell::{log, wire};
use bytes::Bytes;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::Duration;
use tokio::time::Instant;

const VARIABLE: &str = "PULSAR_TROUPE";
/// The pause between two looks at a program that starts.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The number of looks at which that program must be idle.
const IDLE_POLLS_MIN: u32 = 5;

/// Makes a call from inside a member. `None` anywhere else.
///
/// # Errors
/// The inner error is a sentence.
pub fn call_from_member(nested: &Nested) -> Option<io::Result<NestedAnswer>> {
    let call = |mut shim: UnixStream| {
        shim.write_all(&wire::frame(nested)?)
            .and_then(|()| wire::read_frame(&mut shim))
    };
    Some(UnixStream::connect(std::env::var_os(VARIABLE)?).and_then(call))
}

#[derive(Serialize, Deserialize)]
struct Image {
    files: BTreeMap<String, Bytes>,
    pid: i32,
    /// The labels of the program's three pipes.
    labels: [String; 3],
    unread: Bytes,
}

struct Running {
    job: Job,
    input: PipeWriter,
    output: PipeReader,
    /// The output after the last reply.
    unread: Vec<u8>,
    /// The nested call that waits for its answer.
    caller: Option<UnixStream>,
}

struct Lines {
    plan: Plan,
    criu: Criu,
    callers: UnixListener,
    running: Option<Running>,
    /// The real program during a trial.
    resting: Option<Running>,
    busy: Duration,
}

pub(crate) fn run(address: &Address, mut plan: Plan) -> io::Result<()> {
    let mut daemon = Daemon::listen(address)?;
    furnish()?;
    let path = format!("{SCRATCH}/troupe");
    let callers = UnixListener::bind(&path)?;
    callers.set_nonblocking(true)?;
    fs::set_permissions(&path, Permissions::from_mode(0o666))?;
    plan.env.insert(VARIABLE.into(), path);

    let mut member = Member::new(Lines {
        plan,
        criu: Criu::new(false)?,
        callers,
        running: None,
        resting: None,
        busy: Duration::ZERO,
    });
    while !must_end() {
        wait_for(daemon.fds().chain([io::stdout().as_fd()]), 10 * TICK);
        if daemon.accept() {
            daemon.send(&FromShim::Hello(address.born, None));
        } else if daemon.has_message()
            && let Some(ToShim::Order(order, may_copy)) = daemon.receive()
        {
            let report = member
                .obey(&order, may_copy)
                .ok_or_else(|| io::Error::other("has failed too often on this node"))?;
            daemon.send(&FromShim::Member(report));
        }
    }

    Ok(())
}

/// Counts time in slices, so that a freeze of the whole shim does not count.
struct Watch {
    last: Instant,
    passed: Duration,
}

impl Watch {
    fn new() -> Watch {
        Watch {
            last: Instant::now(),
            passed: Duration::ZERO,
        }
    }

    fn passed(&mut self) -> Duration {
        self.passed += std::mem::replace(&mut self.last, Instant::now())
            .elapsed()
            .min(2 * TICK);
        self.passed
    }
}

impl Running {
    /// Makes a program on two new pipes.
    fn new(make: impl FnOnce(PipeReader, PipeWriter) -> io::Result<Job>) -> io::Result<Running> {
        let (its_input, input) = io::pipe()?;
        let (output, its_output) = io::pipe()?;
        for end in [input.as_fd(), output.as_fd()] {
            fcntl(end, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        }

        Ok(Running {
            job: make(its_input, its_output)?,
            input,
            output,
            unread: Vec::new(),
            caller: None,
        })
    }

    /// Writes to the program until it replies, or makes a call.
    fn converse(
        &mut self,
        mut unsent: &[u8],
        callers: &UnixListener,
        watch: &mut Watch,
        limit: Duration,
    ) -> Result<Said, String> {
        let mut searched = 0;
        let mut buffer = [0; 16 << 10];
        loop {
            if let Some(end) = self.unread[searched..]
                .iter()
                .position(|byte| *byte == b'\n')
                .filter(|_| unsent.is_empty())
            {
                let rest = self.unread.split_off(searched + end + 1);
                return Ok(Said::Reply(
                    Bytes::from(std::mem::replace(&mut self.unread, rest)).slice(..searched + end),
                ));
            }

            searched = if unsent.is_empty() {
                self.unread.len()
            } else {
                0
            };
            if self.unread.len() > LINE_BYTES_MAX {
                return Err("has written a line of more than 1 MiB".into());
            }

            if watch.passed() >= limit {
                return Err(format!(
                    "has not replied within {}; it must flush each line",
                    humantime::format_duration(limit)
                ));
            }

            unsent = &unsent[(!unsent.is_empty())
                .then(|| self.input.write(unsent).ok())
                .flatten()
                .unwrap_or(0)..];

            let mut fds = Vec::from(
                [self.output.as_fd(), callers.as_fd(), self.job.fd()]
                    .map(|fd| PollFd::new(fd, PollFlags::POLLIN)),
            );
            fds.extend(
                (!unsent.is_empty()).then(|| PollFd::new(self.input.as_fd(), PollFlags::POLLOUT)),
            );

            let _ = poll(
                &mut fds,
                PollTimeout::try_from(TICK).unwrap_or(PollTimeout::MAX),
            );
            match self.output.read(&mut buffer) {
                Ok(count @ 1..) => self.unread.extend_from_slice(&buffer[..count]),
                Ok(0) => {
                    return Err(self
                        .job
                        .status_soon()
                        .map_or("has closed its output".into(), describe));
                }
                Err(_) => {
                    if let Some(status) = self.job.status() {
                        return Err(describe(status));
                    }
                    if let Some(call) = unsent
                        .is_empty()
                        .then(|| self.take_call(callers, limit))
                        .flatten()
                    {
                        return Ok(Said::Call(call));
                    }
                }
            }
        }
    }

    /// The program has no privileges, so this trusts no length.
    fn take_call(&mut self, callers: &UnixListener, limit: Duration) -> Option<Nested> {
        let mut caller = callers.accept().ok()?.0;
        let mut length = [0; 4];
        caller
            .set_read_timeout(Some(limit))
            .and_then(|()| caller.set_write_timeout(Some(limit)))
            .ok()?;
        caller
            .read_exact(&mut length)
            .ok()
            .filter(|()| u32::from_le_bytes(length) as usize <= 2 * LINE_BYTES_MAX)?;

        let call = wire::read_frame(&mut length.chain(&caller)).ok()?;
        self.caller = Some(caller);
        Some(call)
    }
}

fn why(error: io::Error) -> String {
    log::printable(&error.to_string())
}

impl Program for Lines {
    fn start(&mut self, command: &[String], limit: Duration) -> Result<(), String> {
        self.running = None;
        self.plan.command = command.into();
        let start = if self.resting.is_some() {
            Job::start_second
        } else {
            Job::start
        };
        let running = Running::new(|input, output| start(&self.plan, input.into(), output.into()));
        let running = self
            .running
            .insert(running.map_err(|error| format!("cannot start: {}", why(error)))?);
        let mut watch = Watch::new();
        let mut idle = 0;

        while idle < IDLE_POLLS_MIN && watch.passed() < limit {
            wait_for([running.job.fd()], IDLE_POLL_INTERVAL);
            if let Some(status) = running.job.status() {
                return Err(format!("{} at its start", describe(status)));
            }
            idle = if is_idle() { idle + 1 } else { 0 };
        }

        // Each caller would get the reply to the call before.
        if matches!((&running.output).read(&mut [0]), Ok(1..)) {
            self.running = None;
            return Err(
                "has written to its standard output before the first call; use standard error"
                    .into(),
            );
        }
        Ok(())
    }

    fn is_alive(&mut self) -> bool {
        self.running
            .take_if(|running| running.job.status().is_some());
        self.running.is_some()
    }

    fn tell(&mut self, heard: Heard<'_>, limit: Duration) -> Result<Said, String> {
        let running = self.running.as_mut().ok_or("has ended")?;
        let mut watch = Watch::new();
        let line = match heard {
            Heard::Line(line) => [line, b"\n"].concat(),
            Heard::Answer(answer) => {
                if let Some(mut caller) = running.caller.take()
                    && let Ok(frame) = wire::frame(answer)
                {
                    let _ = caller.write_all(&frame);
                }
                Vec::new()
            }
        };

        let said = running.converse(&line, &self.callers, &mut watch, limit);
        self.busy += watch.passed();
        said.inspect_err(|_| self.running = None)
    }

    fn set_aside(&mut self) -> bool {
        self.resting = self.running.take();
        self.resting.is_some()
    }

    fn take_back(&mut self) {
        self.running = self.resting.take();
    }

    fn busy(&self) -> Duration {
        self.busy
    }

    fn save(&mut self) -> Result<Vec<u8>, String> {
        let running = self.running.as_mut().ok_or("has ended")?;
        let bounds = Bounds {
            dir: None,
            addresses: &[],
        };
        let mut save = || {
            let halted = self
                .criu
                .dump(&running.job)
                .map_err(|error| bounds.inspect(running.job.pid, None).err().unwrap_or(error))?;
            let found = bounds.inspect(running.job.pid, Some(halted.pid()));

            // The end of the pipe shows as an error.
            let _ = (&running.output)
                .take(LINE_BYTES_MAX as u64)
                .read_to_end(&mut running.unread);
            halted.resume().and(found)?;

            let read = |entry: fs::DirEntry| {
                Ok((
                    entry.file_name().to_string_lossy().into_owned(),
                    fs::read(entry.path())?.into(),
                ))
            };
            let files = fs::read_dir(&self.criu.images)?
                .map(|entry| read(entry?))
                .collect::<io::Result<_>>()?;
            let [input, output, errors] = [
                running.input.as_fd(),
                running.output.as_fd(),
                io::stderr().as_fd(),
            ]
            .map(criu::label);
            let image = Image {
                files,
                pid: running.job.pid,
                labels: [input?, output?, errors?],
                unread: running.unread.clone().into(),
            };
            self.criu
                .clear()
                .and_then(|()| postcard::to_vec(&image).map_err(io::Error::other))
        };
        save().map_err(|error| format!("cannot be checkpointed: {}", why(error)))
    }

    fn restore(&mut self, image: &[u8]) -> Result<(), String> {
        self.running = None;
        let restore = || {
            let Image {
                files,
                pid,
                labels: [input, output, errors],
                unread,
            } = postcard::from_bytes(image).map_err(cluster::undecodable)?;
            self.criu
                .clear()
                .and_then(|()| lend_stderr(&self.plan.user))?;
            for (name, bytes) in &files {
                fs::write(self.criu.images.join(name.replace('/', "_")), bytes)?;
            }

            let running = Running::new(|its_input, its_output| {
                self.criu.restore(
                    pid,
                    &[
                        (&input, its_input.as_fd()),
                        (&output, its_output.as_fd()),
                        (&errors, io::stderr().as_fd()),
                    ],
                    || Ok(()),
                )
            });
            running.map(|running| Running {
                unread: unread.into(),
                ..running
            })
        };

        self.running =
            Some(restore().map_err(|error| format!("cannot be restored: {}", why(error)))?);
        Ok(())
    }
}
