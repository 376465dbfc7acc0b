//! Runs `pulsar` under `ptrace`, so that a test can stop it before one of its steps.
//!
//! A step is a request to the daemon, an `fsync` or a rename. The program starts a thread for each
//! request, so it is enough to follow its main thread.

use harness::LATE;
use harness::cluster::Output;
use nix::libc;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

const COMMAND_TIME_MAX: Duration = Duration::from_secs(120);
const STEP_CALLS: [libc::c_long; 4] = [
    libc::SYS_clone,
    libc::SYS_clone3,
    libc::SYS_fsync,
    libc::SYS_renameat2,
];
/// `PTRACE_GET_SYSCALL_INFO`, which not each C library names.
const GET_CALL: libc::c_long = 0x420e;
/// `PTRACE_SYSCALL_INFO_ENTRY`.
const ENTRY: u8 = 1;

/// The beginning of the kernel's `ptrace_syscall_info`.
#[repr(C)]
#[derive(Default)]
struct Call {
    op: u8,
    _arch: u32,
    _pointers: [u64; 2],
    number: u64,
}

pub(crate) struct Finished {
    pub output: Output,
    pub steps: usize,
}

enum Event {
    Stopped,
    Finished(Finished),
}

/// A command that runs. Dropping it lets the command continue.
pub(super) struct Running {
    events: Receiver<Event>,
    resume: Sender<()>,
    finished: Option<Finished>,
}

fn trace(request: libc::c_long, pid: libc::pid_t, address: usize, data: usize) -> io::Result<()> {
    // SAFETY: only `GET_CALL` writes to this process, and its caller passes a buffer with its size.
    let result = unsafe { libc::syscall(libc::SYS_ptrace, request, pid, address, data) };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

fn next_status(pid: libc::pid_t) -> libc::c_int {
    let mut status = 0;
    // SAFETY: the pointer is valid during the call.
    let result = unsafe { libc::waitpid(pid, &raw mut status, 0) };
    assert_eq!(result, pid, "waitpid: {}", io::Error::last_os_error());
    status
}

fn begins_step(pid: libc::pid_t) -> bool {
    let mut call = Call::default();
    let buffer = (&raw mut call).expose_provenance();
    trace(GET_CALL, pid, size_of::<Call>(), buffer).expect("the kernel describes the call");
    call.op == ENTRY && STEP_CALLS.contains(&(call.number as libc::c_long))
}

/// Follows a child that has stopped after its `exec`. Returns its exit code.
fn follow(pid: libc::pid_t, mut before_step: impl FnMut()) -> i32 {
    next_status(pid);
    let options = libc::PTRACE_O_TRACESYSGOOD | libc::PTRACE_O_TRACEEXEC | libc::PTRACE_O_EXITKILL;
    trace(libc::PTRACE_SETOPTIONS.into(), pid, 0, options as usize).expect("ptrace works");

    let mut signal = 0;
    loop {
        // This fails only if the child has died, and the wait then reports that.
        let _ = trace(libc::PTRACE_SYSCALL.into(), pid, 0, signal);
        signal = 0;
        let status = next_status(pid);
        if libc::WIFEXITED(status) {
            return libc::WEXITSTATUS(status);
        }
        if libc::WIFSIGNALED(status) {
            return -1;
        }

        match libc::WSTOPSIG(status) {
            stop if stop == libc::SIGTRAP | 0x80 => {
                if begins_step(pid) {
                    before_step();
                }
            }
            libc::SIGTRAP => {}
            other => signal = other as usize,
        }
    }
}

fn text_of(mut file: File) -> String {
    let mut text = String::new();
    file.rewind().expect("a file can seek");
    file.read_to_string(&mut text).expect("the output is text");
    text
}

/// Runs a command, and calls `before_step` with the number of each step while the command waits.
pub(crate) fn run_traced(mut command: Command, mut before_step: impl FnMut(usize)) -> Finished {
    let [text, errors] = [(); 2].map(|()| tempfile::tempfile().expect("a temporary file"));
    command.stdin(Stdio::null());
    command.stdout(text.try_clone().expect("a descriptor"));
    command.stderr(errors.try_clone().expect("a descriptor"));
    // SAFETY: the child makes one system call, and allocates nothing.
    unsafe { command.pre_exec(|| trace(libc::PTRACE_TRACEME.into(), 0, 0, 0)) };
    let pid = command.spawn().map(|child| child.id());

    let mut steps = 0;
    let code = follow(
        pid.expect("pulsar starts under ptrace").cast_signed(),
        || {
            before_step(steps);
            steps += 1;
        },
    );
    let output = Output {
        code,
        text: text_of(text),
        errors: text_of(errors),
    };
    Finished { output, steps }
}

impl Running {
    /// Starts a command. With `stop`, it stops after so many steps, until [`Running::resume`].
    pub(super) fn start(command: Command, stop: Option<usize>) -> Running {
        let (report, events) = channel();
        let (resume, resumed) = channel();
        std::thread::spawn(move || {
            let finished = run_traced(command, |steps| {
                if stop == Some(steps) && report.send(Event::Stopped).is_ok() {
                    let _ = resumed.recv();
                }
            });
            let _ = report.send(Event::Finished(finished));
        });
        Running {
            events,
            resume,
            finished: None,
        }
    }

    /// Waits until the command stops or ends. Returns false if the time has run out.
    pub(super) fn wait(&mut self, time: Duration) -> bool {
        if self.has_finished() {
            return true;
        }
        match self.events.recv_timeout(time) {
            Ok(Event::Stopped) => {}
            Ok(Event::Finished(finished)) => self.finished = Some(finished),
            Err(RecvTimeoutError::Timeout) => return false,
            Err(RecvTimeoutError::Disconnected) => panic!("cannot trace the command"),
        }
        true
    }

    /// Like `wait`, for a command that no stopped one can hold up.
    pub(super) fn wait_alone(&mut self) {
        let is_in_time = self.wait(COMMAND_TIME_MAX);
        assert!(is_in_time, "{LATE}a command took {COMMAND_TIME_MAX:?}");
    }

    /// Whether a wait has seen the end.
    pub(super) fn has_finished(&self) -> bool {
        self.finished.is_some()
    }

    pub(super) fn resume(&self) {
        let _ = self.resume.send(());
    }

    pub(super) fn finish(mut self) -> Finished {
        self.resume();
        loop {
            if let Some(finished) = self.finished.take() {
                return finished;
            }
            self.wait_alone();
        }
    }
}
